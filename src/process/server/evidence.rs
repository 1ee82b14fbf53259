//! Connects the collection of [evidence](coracle_common::evidence) to this server's API and peers.

use std::sync::Arc;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::client::Resource;
use coracle_apimachinery::names;
use coracle_apimachinery::reading::Partial;
use coracle_apimachinery::status::Status;
use coracle_apiserver::transport::protocols::Protocols;
use coracle_common::endpoint::CallError;
use coracle_common::evidence::volume::NodeVolume;
use coracle_common::evidence::{CLUSTER_BYTES, Evidence, MACHINE_BYTES};
use coracle_common::routes;
use coracle_http::server::respond;
use coracle_status::evidence::{self, ServerRequest};
use coracle_status::network::Probes;
use coracle_storage::objects::Objects;
use coracle_volume_operations::inventory::{self, Visitor};
use futures::FutureExt;
use http::{Response, StatusCode};

use crate::admin::Admin;

/// What this server itself has observed. Each part of a server that has evidence adds it here.
fn own(admin: &Admin) -> Evidence {
    Evidence { refusals: admin.api.refusals(None), ..Evidence::default() }
}

/// Serves the evidence of the cluster to clients, and that of this server to the other servers.
pub(crate) fn attach(admin: &Admin, protocols: &Protocols) {
    let for_peers = Arc::new(admin.clone());
    let for_clients = for_peers.clone();
    let of_own = move || encoded(own(&for_peers), MACHINE_BYTES);
    protocols.on_path(routes::PEER_EVIDENCE.path, Arc::new(move |_, _, _| std::future::ready(of_own()).boxed()));
    admin.api.serve_evidence(Box::new(move |namespace| of_cluster(for_clients.clone(), namespace).boxed()));
}

/// Requests the evidence that is outdated from the nodes and servers.
pub(crate) async fn refresh(admin: &Admin, probes: Probes) {
    let shared = Arc::new(admin.clone());
    let request: ServerRequest = Arc::new(move |id| of_server(shared.clone(), id).boxed());
    let objects = Objects::new(admin.cluster.node.store().clone());
    evidence::refresh(&admin.for_status(), request, Arc::new(move || node_volumes(&objects)), probes).await;
}

fn node_volumes(objects: &Objects) -> Option<Vec<NodeVolume>> {
    // The diagnosis itself reports the objects that cannot be read.
    let scan = |kind: &Resource, namespace: &str, visit: Visitor<'_>| {
        objects.scan_of(kind, namespace).raw(visit).map(Partial::skip_unreadable)
    };
    let records = inventory::records(&scan).ok()?;
    Some(inventory::volumes(&scan, "").ok()?.iter().filter_map(|volume| volume.expectation(&records)).collect())
}

async fn of_server(admin: Arc<Admin>, id: u64) -> Result<Evidence, CallError> {
    let cluster = &admin.cluster;
    if id == cluster.node.id() {
        return Ok(own(&admin));
    }
    let member = cluster.node.members().into_iter().find(|member| member.id == id).ok_or(CallError::NotConnected)?;
    evidence::OF_SERVER.send(cluster.peers.to(id, &member.address)).await
}

async fn of_cluster(admin: Arc<Admin>, namespace: Option<String>) -> Result<Response<Body>, Status> {
    if let Some(name) = namespace.as_deref().filter(|name| !names::dns1123_label(name).is_empty()) {
        let message = format!("namespace {name:?}: expected lower-case letters, digits and hyphens");
        return Err(Status::bad_request(message));
    }
    refresh(&admin, Probes::Fresh).await;
    let merge = move || encoded(evidence::current(&admin.for_status(), namespace.as_deref()), CLUSTER_BYTES);
    coracle_tasks::spawn_blocking(merge).await.map_err(Status::internal)
}

fn encoded(evidence: Evidence, bytes: usize) -> Response<Body> {
    respond(StatusCode::OK, "application/json", evidence.encode(bytes).into())
}
