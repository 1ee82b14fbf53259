//! NodeDeclaredFeatureValidator: a pod asks nothing of its node that the node cannot do.
//!
//! Upstream checks only updates, because its kubelet rejects a new pod that it cannot run. An agent of an earlier release would
//! ignore the fields instead, so a pod that bypasses the scheduler's filter is refused here.

use coracle_apimachinery::json;
use coracle_apimachinery::node_features::{Features, Kubelet};
use coracle_apimachinery::status::Status;

use super::{Request, World};

/// Refuses an update, a new pod with a node, or a binding that needs a feature which the node lacks.
pub fn validate(world: &World, request: &Request<'_>) -> Result<(), Status> {
    if request.resource != "pods" || !request.group.is_empty() {
        return Ok(());
    }
    let node = request.object["spec"]["nodeName"].as_str().unwrap_or_default();
    match (request.subresource, request.old) {
        ("" | "resize", Some(old)) if request.updates() && !node.is_empty() => {
            if old["spec"] == request.object["spec"] {
                return Ok(());
            }
            let old = json::from_value(old).map_err(Status::internal)?;
            let new = json::from_value(&*request.object).map_err(Status::internal)?;
            check_update(world, request, node, Features::of_update(&old, &new))
        }
        ("", _) if request.creates() && !node.is_empty() => {
            let pod = json::from_value(&*request.object).map_err(Status::internal)?;
            check_placement(world, request, node, Features::of_pod(&pod))
        }
        // The built-in scheduler has checked the node.
        ("binding", _) if request.creates() && !request.identity.is_control_loop() => {
            let Some(pod) = world.get("", "pods", request.namespace, request.display_name())? else { return Ok(()) };
            let node = request.object["target"]["name"].as_str().unwrap_or_default();
            check_placement(world, request, node, Features::of_pod(&pod))
        }
        _ => Ok(()),
    }
}

fn check_update(world: &World, request: &Request<'_>, node: &str, needed: Features) -> Result<(), Status> {
    if needed.is_empty() {
        return Ok(());
    }
    let kubelet = kubelet(world, node)?.ok_or_else(|| request.forbidden(format!("node {node:?} not found")))?;
    refuse_missing(request, "pod update", node, kubelet, needed)
}

fn check_placement(world: &World, request: &Request<'_>, node: &str, needed: Features) -> Result<(), Status> {
    if needed.is_empty() {
        return Ok(());
    }
    let outdated = kubelet(world, node)?.filter(|kubelet| kubelet.is_outdated_agent);
    outdated.map_or(Ok(()), |kubelet| refuse_missing(request, "pod", node, kubelet, needed))
}

fn kubelet(world: &World, name: &str) -> Result<Option<Kubelet>, Status> {
    Ok(world.get("", "nodes", "", name)?.as_ref().map(Kubelet::of))
}

fn refuse_missing(
    request: &Request<'_>,
    subject: &str,
    node: &str,
    kubelet: Kubelet,
    needed: Features,
) -> Result<(), Status> {
    let missing = kubelet.missing(needed);
    if missing.is_empty() {
        return Ok(());
    }
    let advice = if kubelet.is_outdated_agent { "; upgrade its agent" } else { "" };
    Err(request
        .forbidden(format!("{subject} requires features {missing} which are not available on node {node:?}{advice}")))
}
