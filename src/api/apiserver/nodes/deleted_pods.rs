//! The [logs of deleted pods](coracle_common::deleted_pods), which only their nodes keep. A server supplies the namespace's uid.

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::client::query_escape;
use coracle_apimachinery::ordering::Order;
use coracle_apimachinery::status::Status;
use coracle_auth::Identity;
use coracle_common::deleted_pods::{DeletedPod, List, Namespace, NodePurge, PODS_MAX, Purge, Route};
use coracle_common::routes;
use coracle_http::server::respond;
use coracle_storage::objects::{self, Metadata};
use futures::FutureExt;
use http::{HeaderMap, Request, Response, StatusCode};
use serde::Serialize;

use super::fan_out::{all_nodes, fan_out};
use crate::ApiServer;
use crate::routing::query::Query;
use crate::subresource::connect;

/// A list of [`PODS_MAX`] names of namespaces fits.
const NAMES_BYTES_MAX: usize = 64 << 10;

/// Lets nodes check the namespaces of their deleted pods.
pub fn attach(server: &ApiServer) {
    let shared = server.clone();
    let handler = move |request: Request<Body>| {
        let server = shared.clone();
        async move { living(&server, request.into_body()).await.unwrap_or_else(Status::into_response) }.boxed()
    };
    server.add_path(routes::KUBELET_NAMESPACES.path, Arc::new(handler));
}

/// Responds to a caller who may `get` or `delete` the logs of the route's pod, or of all pods in its namespace.
pub(crate) async fn answer(
    server: &ApiServer,
    identity: &Identity,
    verb: &str,
    route: Route<'_>,
    query: &Query<'_>,
) -> Result<Response<Body>, Status> {
    let namespace = find(server, route.namespace)?;
    let mut selection = namespace.ok_or_else(|| Status::not_found("", "namespaces", route.namespace))?.query();
    if !route.pod.is_empty() {
        selection = format!("{selection}&pod={}", query_escape(route.pod));
    }
    if route.is_log {
        return log(server, identity, route, &selection, query).await;
    }
    if let Some(workload) = query.get("workload") {
        if !workload.contains('/') {
            return Err(Status::bad_request(format!("workload {workload:?}: expected KIND/NAME, such as Job/backup")));
        }
        selection = format!("{selection}&workload={}", query_escape(workload));
    }
    if verb == "delete" {
        return encoded(&purge(server, route.namespace, &selection).await?);
    }
    let mut list = List::default();
    let receive = |node: &str, pods| add(&mut list, node, pods);
    let missing = fan_out(server, all_nodes(server)?, routes::NODE_DELETED_PODS, &selection, receive).await;
    encoded(&List { missing_nodes: missing, ..list })
}

async fn purge(server: &ApiServer, namespace: &str, selection: &str) -> Result<Purge, Status> {
    // An outdated store would lack new nodes, and would show deleted pods as existing.
    server.backend().barrier().await?;
    let exists = |pod: &DeletedPod| {
        let stored = server.authorizer().objects().get::<Metadata>("", "pods", namespace, &pod.name).ok().flatten();
        stored.is_some_and(|Metadata { metadata }| metadata.uid == pod.uid && metadata.deletion_timestamp.is_none())
    };
    let mut purge = Purge::default();
    let receive = |node: &str, NodePurge { purged, present }| {
        let (existing, terminating) = present.into_iter().partition(exists);
        add(&mut purge.purged, node, purged);
        add(&mut purge.existing, node, existing);
        add(&mut purge.terminating, node, terminating);
    };
    let missing = fan_out(server, all_nodes(server)?, routes::NODE_PURGED_PODS, selection, receive).await;
    purge.purged.missing_nodes = missing;
    Ok(purge)
}

fn add(list: &mut List, node: &str, pods: Vec<DeletedPod>) {
    list.items.extend(pods.into_iter().take(PODS_MAX).map(|pod| DeletedPod { node: node.to_owned(), ..pod }));
    list.items.order_by_key(|pod| pod.age_seconds);
    list.omitted += list.items.len().saturating_sub(PODS_MAX);
    list.items.truncate(PODS_MAX);
}

/// A stream has no seat in flow control, so it must not cause a request to every node.
async fn log(
    server: &ApiServer,
    identity: &Identity,
    route: Route<'_>,
    selection: &str,
    query: &Query<'_>,
) -> Result<Response<Body>, Status> {
    let required = |name: &str| {
        let missing = || Status::bad_request(format!("{name} is missing: expected that of a listed pod"));
        query.get(name).filter(|value| !value.is_empty()).ok_or_else(missing)
    };
    let (uid, node) = (query_escape(required("uid")?), required("node")?);
    connect::check_log_options(query, route.pod)?;
    let mut parameters = connect::log_parameters(query);
    parameters.push(format!("container={}", query_escape(query.get("container").unwrap_or_default())));
    let path = format!("{}{uid}?{selection}&{}", routes::NODE_DELETED_POD_LOG.prefix(), parameters.join("&"));
    let log = connect::open_log(server, identity, route.namespace, node, &path, HeaderMap::new()).await?;
    Ok(respond(StatusCode::OK, "text/plain", log))
}

async fn living(server: &ApiServer, body: Body) -> Result<Response<Body>, Status> {
    let body = body.collect(NAMES_BYTES_MAX).await.map_err(Status::too_large)?;
    let names: BTreeSet<String> =
        serde_json::from_slice(&body).map_err(|_| Status::bad_request("expected a list of names"))?;
    // The node removes the logs of every namespace that is left out, so an outdated store must not respond.
    server.check_open()?;
    server.backend().barrier().await?;
    let mut found = Vec::new();
    for name in &names {
        found.extend(find(server, name)?);
    }
    encoded(&found)
}

/// The namespace, unless it is being deleted.
fn find(server: &ApiServer, name: &str) -> Result<Option<Namespace>, Status> {
    let row = server.authorizer().objects().row("", "namespaces", "", name).map_err(Status::internal)?;
    let Some(row) = row else { return Ok(None) };
    let Metadata { metadata } = objects::decode(&row).map_err(Status::internal)?;
    let namespace = Namespace { name: metadata.name, uid: metadata.uid, revision: row.create_revision };
    Ok(metadata.deletion_timestamp.is_none().then_some(namespace))
}

fn encoded(value: &impl Serialize) -> Result<Response<Body>, Status> {
    Ok(respond(StatusCode::OK, "application/json", serde_json::to_vec(value).map_err(Status::internal)?.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_keeps_the_latest_pods_of_all_nodes_under_their_true_node() {
        let pod = |age_seconds| DeletedPod { age_seconds, node: "claimed".to_owned(), ..DeletedPod::default() };
        let mut list = List::default();
        add(&mut list, "busy", (1..=PODS_MAX as u64).rev().map(pod).collect());
        add(&mut list, "quiet", vec![pod(9000), pod(0)]);
        assert_eq!(list.items.len(), PODS_MAX);
        assert_eq!(list.omitted, 2);
        assert_eq!([&list.items[0].node, &list.items[1].node], ["quiet", "busy"]);
    }
}
