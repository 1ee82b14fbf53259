//! The API on a loopback port of every node, for network plug-ins that start before Services work.
//!
//! Bytes are relayed unchanged, so clients verify the server and authenticate themselves.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use coracle_agent::servers::Pool;
use coracle_common::findings::{Code, Finding, Findings};
use coracle_common::overlay::OverlayBackend;
use coracle_http::listener::Connections;
use coracle_http::places::{ConnectionLimits, ConnectionSlot};
use coracle_kubelet::AgentConfig;
use coracle_tasks::Task;
use futures::FutureExt;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

/// That of k3s.
const DEFAULT_PORT: u16 = 6444;
/// The relay never learns who a client is, so all connections keep the lowest rank.
const CONNECTIONS: ConnectionLimits = ConnectionLimits { handshakes: 256, callers: 0, members: 0 };
const BIND_RETRY_DELAY: Duration = Duration::from_secs(2);
const FINDING: Code = Code::LocalApiPortUnavailable;

/// Where connections lead.
#[derive(Clone)]
pub enum Upstream {
    /// The listener of this process.
    Own(SocketAddr),
    /// The server that the agent uses.
    Pool(Pool),
}

/// Serves `port` until `shutdown`. Without one, only a node whose network or service proxy is replaced listens.
pub fn start(port: Option<u16>, config: &AgentConfig, upstream: Upstream, shutdown: &CancellationToken) {
    let is_needed = config.backend == OverlayBackend::None || !config.service_proxy;
    let is_free = |port: &u16| *port != 0 && !matches!(&upstream, Upstream::Own(own) if own.port() == *port);
    if let Some(port) = port.or(is_needed.then_some(DEFAULT_PORT)).filter(is_free) {
        let task = Task::ServerPool.until(shutdown).about(FINDING.as_str());
        coracle_tasks::spawn(task.run((port, upstream, config.findings.clone()), serve));
    }
}

async fn serve((port, upstream, findings): (u16, Upstream, Findings)) {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let socket = loop {
        let what = match TcpListener::bind(address).await {
            Ok(socket) => break socket,
            Err(error) => format!("cannot serve the API on {address}: {error}"),
        };
        findings.set(FINDING, Some(Finding::new(what, "set lb-server-port to a free port, or to 0 for none")));
        tokio::time::sleep(BIND_RETRY_DELAY).await;
    };
    findings.set(FINDING, None);
    tracing::info!(%address, "relaying the API on the loopback address; lb-server-port: 0 turns that off");
    let handler = |client: TcpStream, _: SocketAddr, _: Arc<ConnectionSlot>| {
        let upstream = upstream.clone();
        async move {
            if let Err(error) = upstream.relay(client).await {
                tracing::debug!(%error, "connection to the local API port failed");
            }
        }
        .boxed()
    };
    Connections::new(CONNECTIONS).accept(&socket, &handler).await;
}

impl Upstream {
    async fn relay(self, mut client: TcpStream) -> anyhow::Result<()> {
        let (mut server, replaced) = match self {
            Self::Own(mut address) => {
                if address.ip().is_unspecified() {
                    address.set_ip(Ipv4Addr::LOCALHOST.into());
                }
                (TcpStream::connect(address).await?, std::future::pending::<()>().boxed())
            }
            Self::Pool(pool) => pool.connect_tcp().await?,
        };
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        tokio::select! {
            copied = tokio::io::copy_bidirectional(&mut client, &mut server) => Ok(copied.map(drop)?),
            () = replaced => Ok(()),
        }
    }
}
