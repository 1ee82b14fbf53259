//! `pods?view=network`: what a node must know of all pods to enforce NetworkPolicies, and nothing else of them.
//!
//! Lists and watches in this view are authorized as the subresource `pods/network`, so a node's credential does not read the
//! environment, commands or annotations of other nodes' pods. A watch omits changes that the view does not show.

use crate::routing::call::Call;
use crate::routing::negotiate::{self, Accepted, View};
use coracle_apimachinery::json::items;
use coracle_apimachinery::status::Status;
use serde_json::{Value, json};

/// The value of the parameter `view`, and the subresource in RBAC rules.
pub const NAME: &str = "network";

/// Format and view of a list or watch. A call that was authorized for this view gets it whatever it accepts.
///
/// # Errors
/// 406 when nothing fits; 400 for a field selector in this view, which would reveal the fields that it tests.
pub fn negotiate(call: &Call<'_>) -> Result<Accepted, Status> {
    if !call.info.is_network_view {
        return negotiate::negotiate(call.headers, true);
    }
    match call.info.field_selector.as_str() {
        "" => Ok(Accepted { view: View::Network, ..Accepted::PLAIN }),
        selector => Err(Status::bad_request(format!("fieldSelector {selector:?}: must be empty with view={NAME}"))),
    }
}

/// A pod in this view. One that uses its node's network or has ended has no addresses of its own.
pub fn project(pod: &Value) -> Value {
    let (spec, status) = (&pod["spec"], &pod["status"]);
    let has_addresses = spec["hostNetwork"] != true && status["phase"] != "Succeeded" && status["phase"] != "Failed";
    let ips: Value = items(&status["podIPs"]).filter(|_| has_addresses).map(|one| one["ip"].clone()).collect();
    let sidecars = items(&spec["initContainers"]).filter(|container| container["restartPolicy"] == "Always");
    let ports: Value = (items(&spec["containers"]).chain(sidecars))
        .flat_map(|container| items(&container["ports"]))
        .filter(|port| port["name"].is_string())
        .map(|port| json!({ "name": port["name"], "protocol": port["protocol"], "port": port["containerPort"] }))
        .collect();
    let shown = ["name", "namespace", "uid", "resourceVersion", "labels", "creationTimestamp", "deletionTimestamp"];
    let metadata: Value = shown.into_iter().filter_map(|key| Some((key, pod["metadata"].get(key)?.clone()))).collect();
    json!({ "metadata": metadata, "network": { "nodeName": spec["nodeName"], "ips": ips, "ports": ports } })
}
