//! Requests to a node, through `nodes/proxy`.

use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::client::JSON;
use coracle_apimachinery::client::resource::NODES;
use coracle_volume_types::deleted::{self, DeletedVolume};
use coracle_volume_types::{Action, FailureKind, Place, Reply, Request, Survey, WORK};
use futures::FutureExt;
use futures::future::BoxFuture;
use http::Method;

use crate::cluster::{Cluster, Failure, Outcome};
use crate::job::DEADLINE;
use crate::refusal::Refusal;

/// Of requests that do little. The others end with their workspace.
const QUICK_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a node gets to dial a broken link again.
const REDIAL_DELAY: Duration = Duration::from_secs(3);
/// Characters of a node's message that are kept.
const MESSAGE_MAX: usize = 1000;

/// A workspace on a node.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Workspace {
    pub node: String,
    pub name: String,
    /// Those of its places, and of their hidden folders.
    pub paths: Vec<String>,
    pub folders: Vec<String>,
}

/// A folder as its node sees it.
pub(crate) struct Found {
    pub path: String,
    pub exists: bool,
    pub inode: Option<u64>,
    pub free_bytes: Option<u64>,
}

impl Cluster {
    /// Sends bytes to one of the paths of [`coracle_volume_types`].
    pub async fn send(&self, node: &str, target: &str, body: Bytes) -> Outcome<Bytes> {
        let path = format!("{}/proxy/coracle/local-path/{target}", NODES.object("", node));
        self.api.client().send(Method::POST, &path, JSON, body).await.map_err(|error| match error.code() {
            Some(404) => Failure::Refused(Refusal::NoNode(node.to_owned())),
            _ => Failure::Interrupted(format!("node {node} does not respond: {error}")),
        })
    }

    pub async fn call(&self, node: &str, workspace: &str, action: Action) -> Outcome<Reply> {
        let is_quick =
            matches!(action, Action::Renew | Action::Inspect { .. } | Action::SetAside { .. } | Action::Examine { .. });
        let request = serde_json::to_vec(&Request { workspace: workspace.to_owned(), action })?;
        let timeout = if is_quick { QUICK_TIMEOUT } else { Duration::MAX };
        let response = tokio::time::timeout(timeout, self.send(node, WORK, request.into())).await;
        let response = response.map_err(|_| Failure::Interrupted(format!("node {node} does not respond")))??;
        let (kind, message) = match coracle_apimachinery::json::from_slice(&response)? {
            Reply::Failed { kind, message } => (kind, bounded(&message)),
            reply => return Ok(reply),
        };
        Err(match kind {
            FailureKind::Lost => Failure::Interrupted(format!("node {node}: {message}")),
            FailureKind::InUse => Failure::InUse(format!("node {node}: {message}")),
            FailureKind::Hook => Failure::Hook(message),
            FailureKind::Other => Failure::Refused(Refusal::ByNode { node: node.to_owned(), message }),
        })
    }

    pub async fn work(&self, workspace: &Workspace, action: Action) -> Outcome<Reply> {
        let is_move = matches!(action, Action::Send { .. } | Action::Receive);
        let call = self.call(&workspace.node, &workspace.name, action).boxed();
        // An administrator attends to a move, which may take any time.
        if is_move { call.await } else { within(DEADLINE.unsigned_abs(), &workspace.node, call).await }
    }

    pub async fn inspect(&self, node: &str, place: Place) -> Outcome<Found> {
        self.call(node, "", Action::Inspect { place }).await.and_then(found)
    }

    /// Fails if the node lacks the repository's directory. Returns its free bytes, which a bucket lacks.
    pub async fn inspect_repository(&self, location: &str, node: &str) -> Outcome<Option<u64>> {
        let Some((base, folder)) = location.rsplit_once('/').filter(|(base, _)| base.starts_with('/')) else {
            return Ok(None);
        };
        let found = self.inspect(node, Place { base: base.to_owned(), folder: folder.to_owned() }).await?;
        if !found.exists {
            return Err(Refusal::NotMounted { node: node.to_owned(), path: location.to_owned() }.into());
        }
        Ok(found.free_bytes)
    }

    /// The data of deleted volumes that the node keeps.
    pub async fn deleted_volumes(&self, node: &str) -> Outcome<Vec<DeletedVolume>> {
        let path = format!("{}/proxy/coracle/local-path/{}", NODES.object("", node), deleted::PATH);
        match tokio::time::timeout(QUICK_TIMEOUT, self.api.get_path(&path)).await {
            Ok(Ok(body)) => Ok(coracle_apimachinery::json::from_slice(&body)?),
            Ok(Err(error)) => Err(error.into()),
            Err(_) => Err(Failure::Interrupted(format!("node {node} does not respond"))),
        }
    }

    pub async fn survey(&self, workspace: &Workspace, places: Vec<Place>) -> Outcome<Vec<Survey>> {
        let count = places.len();
        match self.work(workspace, Action::Survey { places }).await? {
            Reply::Surveyed(surveys) if surveys.len() == count => Ok(surveys),
            _ => Err(unexpected()),
        }
    }

    /// The condition Ready lags behind a node's death, and behind its return after a restore.
    pub async fn responds(&self, node: &str) -> bool {
        self.inspect(node, probe()).await.is_ok()
    }

    /// One failed request does not show that a ready node is lost.
    pub async fn is_silent(&self, node: &str) -> bool {
        if self.responds(node).await {
            return false;
        }
        if !self.is_ready(node) {
            return true;
        }
        tokio::time::sleep(REDIAL_DELAY).await;
        !self.responds(node).await
    }

    /// The first of the `preferred` nodes that responds, or else any.
    pub async fn any_node(&self, preferred: &[&str]) -> Outcome<String> {
        let all = self.node_names();
        for node in preferred.iter().copied().chain(all.iter().map(String::as_str)) {
            if self.is_ready(node) && self.responds(node).await {
                return Ok(node.to_owned());
            }
        }
        Err(Failure::Interrupted("no node is ready to run restic".to_owned()))
    }
}

/// Bounds work by the leader's clock, since a node can report progress forever.
pub(crate) async fn within<T>(limit: Duration, node: &str, work: BoxFuture<'_, Outcome<T>>) -> Outcome<T> {
    let late = |_| Refusal::NodeTooSlow { node: node.to_owned(), minutes: limit.as_secs() / 60 };
    tokio::time::timeout(limit, work).await.map_err(late)?
}

/// A place that every node can inspect.
pub(crate) fn probe() -> Place {
    Place { base: String::new(), folder: "probe".to_owned() }
}

pub(crate) fn found(reply: Reply) -> Outcome<Found> {
    match reply {
        Reply::Found { path, inode, free_bytes } => Ok(Found { path, free_bytes, exists: inode.is_some(), inode }),
        _ => Err(unexpected()),
    }
}

pub(crate) fn unexpected() -> Failure {
    Failure::Refused(Refusal::UnexpectedReply)
}

pub(crate) fn bounded(text: &str) -> String {
    text.chars().take(MESSAGE_MAX).collect()
}
