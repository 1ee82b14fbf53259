//! The node of a server whose damaged store waits for a majority of the others. It serves its cached pods as in a partition. The
//! store and the port stay closed, so the server neither votes nor changes the damaged files.

use std::convert::Infallible;
use std::sync::Arc;

use anyhow::Context;
use coracle_agent::Access;
use coracle_agent::join::holder::Holder;
use coracle_apimachinery::client::Client;
use coracle_apimachinery::status::Status;
use coracle_auth::pki::{CLUSTER_KEY, ClusterKey};
use coracle_common::join::holder::Provenance;
use coracle_host::key_generation::KeyGeneration;
use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use crate::encryption::node_cache;
use crate::keys::Keyring;
use crate::lifecycle::STOP_TIMEOUT;
use crate::{Settings, damage, holder, own_node};

/// Whether this machine was the last to run the node. Without the store, nothing else can show that it is not a copy.
pub(crate) fn is_allowed(settings: &Settings) -> bool {
    let last = Holder::open(&settings.data_dir);
    settings.agent
        && last.last_name() == Some(&settings.node.name)
        && matches!(last.provenance(), Provenance::Running | Provenance::Rebooted)
        && !settings.data_dir.join(holder::PODS_REFUSED).exists()
}

/// Runs the node until `stop` completes or the other servers have decided. Returns whether the server must start again.
pub(crate) async fn run(settings: &Settings, stop: BoxFuture<'_, ()>) -> anyhow::Result<bool> {
    let keys = Keyring::cached(&settings.data_dir)?.context("the copy of the cluster's keys is missing")?;
    let key = ClusterKey::load(&settings.data_dir.join(CLUSTER_KEY))?.context("the cluster key is missing")?;
    let config = own_node::config(settings, node_cache::seal(Arc::new(keys).into(), Arc::new(key)));
    let client = Client::new(tower::service_fn(|_| {
        std::future::ready(Ok::<_, Infallible>(Status::unavailable("the store is damaged").into_response()))
    }));
    let access = Access { client, link: None, servers: None, keys: KeyGeneration::default() };
    let shutdown = CancellationToken::new();
    let mut node = Box::pin(coracle_agent::run(config, access, shutdown.clone()));
    let decided = Box::pin(async {
        damage::others_accept(settings).await;
        coracle_node::restart::wait(&settings.node.findings).await;
    });
    let must_restart = tokio::select! {
        ended = &mut node => return ended.map(|()| false).context("run the node of a server with a damaged store"),
        () = stop => false,
        () = decided => true,
    };
    shutdown.cancel();
    if tokio::time::timeout(STOP_TIMEOUT, node).await.is_err() {
        tracing::warn!("the node did not stop in time");
    }
    Ok(must_restart)
}
