//! PodResizeValidator: a resize that its node could never grant is refused, instead of staying `Infeasible`.

use coracle_apimachinery::quantity::Quantity;
use coracle_apimachinery::resource::{self, PodResources, ResourceList};
use coracle_apimachinery::status::Status;
use serde_json::{Value, json};

use super::{Request, World};

/// Refuses a resize on a node that is too small or does not run Linux.
pub fn validate(world: &World, request: &Request<'_>) -> Result<(), Status> {
    let applies = request.is_sub("", "pods", "resize") && request.updates();
    let Some(old) = request.old.filter(|_| applies) else { return Ok(()) };
    let spec = &request.object["spec"];
    let name = spec["nodeName"].as_str().unwrap_or_default();
    let Some(spec) = spec.as_object().filter(|_| !name.is_empty() && *spec != old["spec"]) else { return Ok(()) };
    let Some(node) = world.get::<Value>("", "nodes", "", name)? else {
        return Err(request.forbidden(format!("node {name:?} not found")));
    };
    let refuse = |why: String, cause: &str| Err(request.forbidden(why).with_causes(vec![json!({"reason": cause})]));
    if let Some(os) = node["metadata"]["labels"]["kubernetes.io/os"].as_str().filter(|os| *os != "linux") {
        let why = format!("pod resize is only supported on linux nodes, node {name:?} is {os:?}");
        return refuse(why, "UnsupportedPlatform");
    }
    let allocatable = resource::from_json(node["status"].get("allocatable"));
    let short = shortages(&PodResources::from_json_spec(spec).requests(), &allocatable);
    if short.is_empty() {
        return Ok(());
    }
    refuse(format!("node didn't have enough allocatable resources: {}", short.join("; ")), "NodeCapacity")
}

fn shortages(requests: &ResourceList, allocatable: &ResourceList) -> Vec<String> {
    let shortage = |name: &str, shown: fn(&Quantity) -> i64| {
        let [wanted, all] = [requests, allocatable].map(|list| list.get(name).copied().unwrap_or_default());
        (wanted > all).then(|| format!("{name}, requested: {}, allocatable: {}", shown(&wanted), shown(&all)))
    };
    shortage("cpu", Quantity::milli_value).into_iter().chain(shortage("memory", Quantity::value)).collect()
}
