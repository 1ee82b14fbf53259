//! `/metrics`: those of API server, store and process; with `?component=controller-manager` or `?component=scheduler` what upstream's
//! other two processes serve on ports of their own. Each figure is in one of them only, so that nobody who scrapes all three sees
//! anything twice.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::metrics::Text;
use coracle_apimachinery::status::Status;
use coracle_apiserver::routing::query::Query;
use coracle_apiserver::{ApiServer, metrics};
use coracle_common::exposition::Format;
use coracle_controller_runtime::INFORMER_USER;
use coracle_http::server::respond;
use coracle_node::metrics::{Component, Member, SLIS_PATH, port, process};
use coracle_raft::Node;
use futures::FutureExt;
use http::{Request, Response, StatusCode, Uri};

use super::admin::Admin;
use super::finding_counts::FindingCounts;
use super::identities;
use super::volumes::Volumes;

/// Serves them all.
pub fn attach(admin: &Admin) {
    let api = &admin.api;
    let volumes = Arc::new(Volumes::new(&admin.cluster, &admin.settings));
    let sources = (api.clone(), admin.cluster.node.clone(), FindingCounts::new(admin.clone()), volumes);
    let handler = Arc::new(move |request: Request<Body>| {
        let ((api, node, findings, volumes), uri) = (sources.clone(), request.uri().clone());
        let format = Format::accepted(request.headers());
        async move { answer(&api, &node, &findings, &volumes, &uri, format).await }.boxed()
    });
    api.add_path("/metrics", handler.clone());
    api.add_path(SLIS_PATH, handler);
}

async fn answer(
    api: &ApiServer,
    node: &Node,
    findings: &FindingCounts,
    volumes: &Volumes,
    uri: &Uri,
    format: Format,
) -> Response<Body> {
    let mut text = format.text();
    match Query::parse(uri.query()).get("component").unwrap_or_default() {
        // Also every escaped spelling of the other path, for which alone the caller may be authorized.
        _ if uri.path() != "/metrics" => api.health().write_metrics(&mut text),
        "" | "apiserver" => {
            findings.write(&mut text).await;
            metrics::write(&mut text, &api.registry().snapshot());
            text.append(&api.flow().metrics());
            coracle_admission::metrics::write(&mut text, api.admission().manifests());
            coracle_storage::metrics::write(&mut text, node);
            crate::divergence::write_metrics(&mut text, node);
            coracle_relay::metrics::HUB.write(&mut text);
            coracle_backup::metrics::write(&mut text);
            volumes.write_metrics(&mut text).await;
            coracle_upgrade::metrics::write(&mut text, node);
            process::write(&mut text);
        }
        "controller-manager" => coracle_controller_runtime::metrics::write(&mut text),
        "scheduler" => coracle_scheduler::metrics::write(&mut text),
        other => {
            let why = format!("component {other:?}: expected apiserver, controller-manager or scheduler");
            return Status::bad_request(why).into_response();
        }
    }
    respond(StatusCode::OK, format.media_type(), format.encode(text).into())
}

struct Store(Node);

impl Member for Store {
    fn address(&self) -> Option<IpAddr> {
        let own = self.0.members().into_iter().find(|member| member.id == self.0.id())?;
        Some(own.address.parse::<SocketAddr>().ok()?.ip())
    }

    fn write(&self, text: &mut Text) {
        coracle_storage::metrics::write_member(text, &self.0);
    }
}

/// Keeps the ports of controller manager, scheduler and store.
pub fn start_ports(api: &ApiServer, node: &Node, settings: &coracle_node::NodeSettings) {
    let client_for = identities::client_for(api);
    for (component, user) in [
        (Component::ControllerManager, INFORMER_USER),
        (Component::Scheduler, coracle_scheduler::USER),
        (Component::Store(Box::new(Store(node.clone()))), INFORMER_USER),
    ] {
        port::Port::new(component, settings, client_for(user)).start(&api.shutdown());
    }
}
