//! A node on its own: runs the agent against any API server, with a client certificate of `system:node:NODE_NAME`, until it is
//! interrupted.
//!
//! `node SERVER CA CERTIFICATE KEY DATA_DIR NODE_NAME SHIM HELLO`: SERVER is `host:port`, the next three are PEM files, SHIM and
//! HELLO are the programs that the `coracle` binary carries inside. The server's certificate must have the name `kubernetes`. The
//! API server cannot reach such a node (no logs, no exec).

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use coracle_agent::servers::{Dialer, NodeIdentity, Pool, ServerList, Servers};
use coracle_agent::{Access, run};
use coracle_common::dns::resolve::Resolver;
use coracle_common::link::node_link;
use coracle_kubelet::AgentConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_util::sync::CancellationToken;

fn main() -> anyhow::Result<()> {
    // Containers are made by this program run again.
    coracle_runtime::helper_main_if_requested();
    tracing_subscriber::fmt().with_env_filter(tracing_subscriber::EnvFilter::from_default_env()).init();
    tokio::runtime::Runtime::new()?.block_on(node())
}

fn certificates(path: &str) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let read = CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
    read.with_context(|| format!("read {path}"))
}

async fn node() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [server, ca, certificate, key, data_dir, node_name, shim, hello] = arguments.as_slice() else {
        bail!("usage: node SERVER CA CERTIFICATE KEY DATA_DIR NODE_NAME SHIM HELLO");
    };
    let _ = coracle_http::tls::provider().install_default();
    let identity = NodeIdentity::default();
    let key = PrivateKeyDer::from_pem_file(key).with_context(|| format!("read {key}"))?;
    identity.set(certificates(certificate)?, &key)?;
    let dialer = Dialer::new(&certificates(ca)?, identity, Resolver::new("/etc/resolv.conf".into()))?;
    let list = ServerList::open(Path::new(data_dir), Some(server.clone()));
    let pool = Pool::new(Servers::new(list, dialer, None));
    let mut config = AgentConfig::new(PathBuf::from(data_dir), node_name.clone());
    config.shim = Box::leak(std::fs::read(shim).context("read the shim")?.into_boxed_slice());
    config.hello = Box::leak(std::fs::read(hello).context("read the hello program")?.into_boxed_slice());
    let shutdown = CancellationToken::new();
    tokio::spawn(pool.clone().run(shutdown.clone()));
    let (_link, listener) = node_link();
    let access = Access { client: pool.client(), link: Some(listener), servers: None, keys: Default::default() };
    let stop = shutdown.clone();
    tokio::spawn(async move {
        let _ = tokio::signal::ctrl_c().await;
        stop.cancel();
    });
    run(config, access, shutdown).await?;
    Ok(())
}
