//! The requests to a node about its copies, through `nodes/proxy`, and whether it can hold another.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::resource::NODES;
use coracle_apimachinery::client::{ApiError, Backoff, JSON};
use coracle_common::overlay::direct::{self, NoDirectPath};
use coracle_common::overlay::paths::PeerPath;
use coracle_common::routes::NODE_PATHS;
use coracle_volume_types::replicated::{
    Action, COPY_PATH, OVERVIEW_PATH, Order, Overview, Replica, Report, Request, WATCH_MAX,
};
use http::Method;
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

use super::signals::Signals;
use crate::cluster::Cluster;
use crate::node::bounded;

/// A frozen primary waits for this once in each pass while its peer is dead.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
const OVERVIEW_TIMEOUT: Duration = Duration::from_secs(5);
const ORDER_TIMEOUT: Duration = Duration::from_secs(60);
/// For orders whose duration depends on the size of the volume.
const LONG_ORDER_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Between two polls, so that a node whose state flaps causes a bounded number of passes.
const POLL_PAUSE: Duration = Duration::from_millis(100);
const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

/// A copy for which a node is sought.
pub(crate) struct NewCopy<'a> {
    pub bytes: u64,
    /// The node of the other copy.
    pub peer: Option<&'a str>,
    /// The nodes with copies of the volumes that share its pods.
    pub preferred: &'a [String],
}

/// The texts leave out the cause, which differs from one attempt to the next and would be written to the status each time.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    #[error("node {0} does not respond")]
    Timeout(String),
    #[error("node {0} does not respond")]
    Failed(String, #[source] ApiError),
    #[error("node {0} runs a release without replicated volumes")]
    Unsupported(String),
    #[error("node {0} sends a response that cannot be decoded")]
    Undecodable(String, #[source] serde_json::Error),
    #[error("node {node}: {message}")]
    Refused { node: String, message: String },
}

/// Why a node cannot hold a copy.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unfit {
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("node {node} lacks room for {} MiB", .bytes.div_ceil(1 << 20))]
    NoRoom { node: String, bytes: u64 },
    #[error("nodes {peer} and {node} have no direct path: {cause}")]
    NoPath { node: String, peer: String, cause: NoDirectPath },
}

impl Unfit {
    /// Whether the node may be fit, and only fails to respond.
    pub(super) fn is_silence(&self) -> bool {
        matches!(self, Self::Request(RequestError::Timeout(_) | RequestError::Failed(..)))
    }
}

impl Cluster {
    pub(crate) async fn report(&self, volume: &str, replica: &Replica) -> Result<Report, RequestError> {
        self.exchange(volume, replica, None, REPORT_TIMEOUT).await
    }

    /// Returns the report that follows a successful order.
    pub(super) async fn order(&self, volume: &str, replica: &Replica, order: Order) -> Result<Report, RequestError> {
        let is_long = matches!(
            order.action,
            Action::Create { .. } | Action::Extend { .. } | Action::Resize | Action::Remove { .. }
        );
        let limit = if is_long { LONG_ORDER_TIMEOUT } else { ORDER_TIMEOUT };
        let report = self.exchange(volume, replica, Some(order), limit).await?;
        match &report.failure {
            Some(message) => Err(RequestError::Refused { node: replica.node.clone(), message: bounded(message) }),
            None => Ok(report),
        }
    }

    async fn exchange(
        &self,
        volume: &str,
        replica: &Replica,
        order: Option<Order>,
        limit: Duration,
    ) -> Result<Report, RequestError> {
        let request = Request { volume: volume.to_owned(), id: replica.id.clone(), order };
        let body =
            serde_json::to_vec(&request).map_err(|error| RequestError::Failed(replica.node.clone(), error.into()))?;
        self.proxy(Method::POST, &replica.node, COPY_PATH, body, limit).await
    }

    pub(super) async fn overview(&self, node: &str) -> Result<Overview, RequestError> {
        self.proxy(Method::GET, node, OVERVIEW_PATH, Vec::new(), OVERVIEW_TIMEOUT).await
    }

    async fn proxy<T: DeserializeOwned>(
        &self,
        method: Method,
        node: &str,
        target: &str,
        body: Vec<u8>,
        limit: Duration,
    ) -> Result<T, RequestError> {
        let path = format!("{}/proxy{target}", NODES.object("", node));
        match timeout(limit, self.api.send(method, &path, JSON, body)).await {
            Ok(Ok(body)) => coracle_apimachinery::json::from_slice(&body)
                .map_err(|error| RequestError::Undecodable(node.to_owned(), error)),
            Ok(Err(error)) if error.is_not_found() && self.has_node(node) => {
                Err(RequestError::Unsupported(node.to_owned()))
            }
            Ok(Err(error)) => Err(RequestError::Failed(node.to_owned(), error)),
            Err(_) => Err(RequestError::Timeout(node.to_owned())),
        }
    }

    /// Whether the node can hold the copy. Its pods are not considered.
    pub(crate) async fn require_fit(&self, node: &str, copy: &NewCopy<'_>) -> Result<(), Unfit> {
        let overview = self.overview(node).await?;
        if let Some(message) = overview.obstacle {
            return Err(RequestError::Refused { node: node.to_owned(), message: bounded(&message) }.into());
        }
        if overview.free_bytes < copy.bytes {
            return Err(Unfit::NoRoom { node: node.to_owned(), bytes: copy.bytes });
        }
        let Some(peer) = copy.peer else { return Ok(()) };
        let paths: BTreeMap<String, PeerPath> =
            self.proxy(Method::GET, node, NODE_PATHS.path, Vec::new(), OVERVIEW_TIMEOUT).await?;
        // An unreadable Node has no address.
        let [own, other] = [node, peer].map(|name| self.node(name).unwrap_or_default());
        match direct::obstacle(&own, &other, |_, _| None, paths.get(peer)) {
            Some(cause) => Err(Unfit::NoPath { node: node.to_owned(), peer: peer.to_owned(), cause }),
            None => Ok(()),
        }
    }
}

/// Wakes the volumes of a node when one of its copies changes, when it stops responding, and when it responds again.
pub(super) async fn poll(cluster: Arc<Cluster>, signals: Arc<Signals>, node: String) {
    let (mut digest, mut backoff) = (None, POLL_BACKOFF);
    loop {
        let target = digest.map_or(OVERVIEW_PATH.to_owned(), |digest| format!("{OVERVIEW_PATH}?since={digest}"));
        let response = cluster.proxy(Method::GET, &node, &target, Vec::new(), WATCH_MAX + OVERVIEW_TIMEOUT).await;
        let latest = response.ok().map(|overview: Overview| overview.digest);
        if std::mem::replace(&mut digest, latest) != latest {
            signals.wake_volumes_of(&node);
        }
        if latest.is_some() {
            backoff.reset();
            sleep(POLL_PAUSE).await;
        } else {
            sleep(backoff.delay()).await;
        }
    }
}
