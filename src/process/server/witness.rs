//! `--witness`: a server that votes and keeps the log, but runs no controllers and takes no clients.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::ordering::Gather;
use coracle_apimachinery::status::Status;
use coracle_apiserver::ApiServer;
use coracle_auth::Identity;
use coracle_auth::identity::SYSTEM_MASTERS;
use coracle_common::routes;
use coracle_raft::Node;
use coracle_system_controllers::api_endpoints::{self, Absence};
use futures::future::{BoxFuture, FutureExt};
use http::{Request, Response};
use tower::Service;

/// Paths of the command line that need the links to nodes.
const NEED_NODES: [&str; 3] = ["certificates/rotation", "nodes/", "upgrade/"];
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The ids of the cluster's witnesses.
pub(crate) fn all(node: &Node) -> BTreeSet<u64> {
    api_endpoints::absent(node)
        .into_iter()
        .filter(|(_, absence)| *absence == Absence::Witness)
        .map(|(id, _)| id)
        .gather()
}

/// Whether this member has only witnesses beside it. One that is joining knows no members.
pub(crate) fn is_last(node: &Node) -> bool {
    let (members, witnesses) = (node.members(), all(node));
    !members.is_empty() && members.iter().all(|member| member.id == node.id() || witnesses.contains(&member.id))
}

/// Whenever this server is elected, makes a full server the leader as soon as that has its log.
pub(crate) async fn hand_over(node: Node) {
    let mut leader = node.leader();
    while leader.wait_for(|id| *id == Some(node.id())).await.is_ok() {
        // A fixed goal: over a slow link, the end of a growing log is never reached.
        let goal = node.members().into_iter().find(|member| member.id == node.id()).and_then(|own| own.matched);
        while *leader.borrow() == Some(node.id()) {
            let absent = api_endpoints::absent(&node);
            let members = node.members().into_iter();
            let ready: Vec<u64> =
                members.filter(|it| it.matched >= goal && !absent.contains_key(&it.id)).map(|it| it.id).collect();
            if node.transfer_leadership_to(&|id| ready.contains(&id)).await {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    // The store has stopped, which ends the process.
    std::future::pending().await
}

/// Serves the command line and monitoring. Nodes and load balancers get no readiness, so they choose another server.
pub(crate) fn serve(api: &ApiServer, request: Request<Body>) -> BoxFuture<'static, Result<Response<Body>, Infallible>> {
    let is_peer = |it: &Identity| {
        coracle_auth::pki::server_name::id_of_user(it.user()).is_some() || it.user().in_group(SYSTEM_MASTERS)
    };
    let is_served = match request.uri().path() {
        "/readyz" => request.extensions().get::<Identity>().is_some_and(is_peer),
        "/livez" | "/version" | "/metrics" => true,
        path => {
            path.strip_prefix(routes::ADMIN_PREFIX).is_some_and(|it| !NEED_NODES.iter().any(|no| it.starts_with(no)))
        }
    };
    if is_served {
        return api.clone().call(request);
    }
    let refusal = Status::unavailable("this server is a witness and takes no clients; use another server");
    std::future::ready(Ok(refusal.into_response())).boxed()
}
