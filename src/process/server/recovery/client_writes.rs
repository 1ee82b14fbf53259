//! When a client last changed the cluster. This is the evidence that a majority was in use after a missing server was reset.
//!
//! The objects cannot show that: a deletion leaves none, and controllers write whenever a server is missing. So each server
//! notes the requests that it accepts. While a member is missing, the note is also stored under an ordinary key, which
//! survives restarts and compaction. No request waits for that.

use std::convert::Infallible;
use std::sync::LazyLock;
use std::time::Duration;

use coracle_apimachinery::body::Body;
use coracle_apiserver::ApiServer;
use coracle_apiserver::routing::query::Query;
use coracle_apiserver::routing::request::RequestInfo;
use coracle_auth::Identity;
use coracle_common::routes;
use coracle_raft::Node;
use coracle_store::{Op, Txn};
use futures::future::BoxFuture;
use http::{Request, Response};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;
use tower::Service;

use super::moment::Moment;

const KEY: &str = "/coracle/client-write";
const STORE_INTERVAL: Duration = Duration::from_secs(1);
/// On a slow disk or link, the pause after storing a note is this many times as long as storing it took.
const PAUSE_FACTOR: u32 = 10;
/// A member that is still reachable this long after a write was not reset before it.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// The last write that this process accepted.
static ACCEPTED: LazyLock<watch::Sender<Option<Note>>> = LazyLock::new(|| watch::Sender::new(None));

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Note {
    server: u64,
    revision: u64,
    moment: Moment,
}

/// The last write of a client, as a server reports it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LastWrite {
    pub revision: u64,
    pub age: Option<Duration>,
    /// The reporting server accepted it, so the age comes from the clocks of one machine.
    pub is_first_hand: bool,
}

pub(super) fn last(node: &Node) -> Option<LastWrite> {
    let accepted = ACCEPTED.borrow().clone();
    let note = stored(node).into_iter().chain(accepted).max_by_key(|note| note.revision)?;
    Some(LastWrite { revision: note.revision, age: note.moment.age(), is_first_hand: note.server == node.id() })
}

fn stored(node: &Node) -> Option<Note> {
    serde_json::from_slice(&node.store().get(KEY.as_bytes()).ok()??.value).ok()
}

/// Notes a change that this server has just made for a user.
pub(crate) fn note_accepted(node: &Node) {
    ACCEPTED.send_replace(Some(Note { server: node.id(), revision: node.store().revision(), moment: Moment::now() }));
}

/// Serves a request from the network. Those of the built-in controllers do not pass here.
pub(crate) fn serve(
    api: &ApiServer,
    node: &Node,
    request: Request<Body>,
) -> BoxFuture<'static, Result<Response<Body>, Infallible>> {
    if !is_client_write(&request) {
        return api.clone().call(request);
    }
    let node = node.clone();
    let before = node.store().revision();
    let response = api.clone().call(request);
    Box::pin(async move {
        let response = response.await;
        if node.store().revision() > before && response.as_ref().is_ok_and(|response| response.status().is_success()) {
            note_accepted(&node);
        }
        response
    })
}

fn is_client_write(request: &Request<Body>) -> bool {
    let is_node = |identity: &Identity| identity.user().as_node().is_some();
    if request.method().is_safe() || request.extensions().get::<Identity>().is_some_and(is_node) {
        return false;
    }
    let path = request.uri().path();
    if let Some(command) = path.strip_prefix(routes::ADMIN_PREFIX) {
        let changes = [
            "certificates/rotation",
            "kubeconfigs",
            "members",
            "nodes",
            "secrets-encrypt",
            "tokens",
            "upgrade/finalize",
        ];
        return changes.iter().any(|prefix| command.starts_with(prefix));
    }
    let query = Query::parse(request.uri().query());
    let Ok(info) = RequestInfo::new(request.method(), path, &query) else { return false };
    let is_transient = matches!(
        (info.group, info.resource),
        ("", "events")
            | ("events.k8s.io" | "coordination.k8s.io" | "authentication.k8s.io" | "authorization.k8s.io", _)
    );
    let keeps_spec = matches!(info.subresource, "status" | "token" | "proxy" | "exec" | "attach" | "portforward");
    info.is_resource && !is_transient && !keeps_spec && query.get("dryRun").is_none()
}

/// Stores the notes while a member is missing. It has no timer while no client writes.
pub(crate) async fn run(node: Node) {
    let mut accepted = ACCEPTED.subscribe();
    loop {
        let note = accepted.borrow_and_update().clone();
        let members = node.members();
        let is_new = |note: &Note| stored(&node).is_none_or(|stored| stored.revision < note.revision);
        let is_recent = |note: &Note| note.moment.age().is_some_and(|age| age < DETECTION_TIMEOUT);
        let lacks_member = members.iter().any(|member| node.latency(member.id).is_none());
        let begin = Instant::now();
        match note.filter(is_new) {
            Some(note) if lacks_member => {
                if let Err(error) = store(&node, &note).await {
                    tracing::debug!(%error, "failed to record the last write of a client");
                    tokio::time::sleep(STORE_INTERVAL).await;
                    continue;
                }
            }
            Some(note) if is_recent(&note) => {}
            _ => {
                // The sender is a static.
                let _ = accepted.changed().await;
                continue;
            }
        }
        tokio::time::sleep((PAUSE_FACTOR * begin.elapsed()).clamp(STORE_INTERVAL, DETECTION_TIMEOUT)).await;
    }
}

async fn store(node: &Node, note: &Note) -> anyhow::Result<()> {
    let put = Op::Put { key: KEY.into(), value: serde_json::to_vec(note)?.into(), lease: 0 };
    node.txn(Txn { then: vec![put], ..Txn::default() }).await?;
    // The commit index reaches the disks with the next entry. A member that restarts without a leader applies no further.
    node.txn(Txn::default()).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_changes_by_clients_count() {
        for (method, path, expected) in [
            ("POST", "/api/v1/namespaces/a/secrets", true),
            ("DELETE", "/api/v1/namespaces/a/pods/status", true),
            ("PATCH", "/apis/apps/v1/namespaces/a/deployments/b/scale", true),
            ("POST", "/apis/example.com/v1/events", true),
            ("POST", "/coracle/v1/kubeconfigs/revoke", true),
            ("POST", "/coracle/v1/upgrade/finalize", true),
            ("POST", "/coracle/v1/snapshots/save", false),
            ("GET", "/api/v1/namespaces/a/secrets", false),
            ("POST", "/api/v1/namespaces/a/secrets?dryRun=All", false),
            ("PUT", "/api/v1/namespaces/a/pods/b/status", false),
            ("POST", "/api/v1/namespaces/a/events", false),
            ("PUT", "/apis/coordination.k8s.io/v1/namespaces/a/leases/b", false),
            ("POST", "/apis/authentication.k8s.io/v1/tokenreviews", false),
        ] {
            let mut request = Request::builder().method(method).uri(path).body(Body::empty()).unwrap();
            assert_eq!(is_client_write(&request), expected, "{method} {path}");
            request.extensions_mut().insert(Identity::node("a"));
            assert!(!is_client_write(&request), "a node: {method} {path}");
        }
    }
}
