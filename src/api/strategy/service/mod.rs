//! Services: families and addresses that follow from each other, and what a Service must not say.
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`families`] | IP families: what is inferred, what may change |
//! | [`validation`] | faults with upstream's texts |
//! | [`allocation`] | cluster addresses (as `IPAddress` objects) and node ports |

pub mod allocation;
pub mod families;
pub mod validation;

use std::collections::{HashMap, HashSet};

use coracle_apimachinery::json::text_at;
use coracle_apimachinery::names;
use serde_json::{Map, Value, json};

use super::value::{each_mut, int, list, object_mut};
use super::{Context, NameRule, Strategy, warnings};

/// The annotation that turns topology-aware routing on.
pub(crate) const TOPOLOGY_MODE: &str = "service.kubernetes.io/topology-mode";
/// Its deprecated name.
pub(crate) const TOPOLOGY_HINTS: &str = "service.kubernetes.io/topology-aware-hints";

/// Services.
pub static SERVICE: Strategy = Strategy {
    warnings: warnings::network::service,
    status_warnings: warnings::network::load_balancer,
    prepare_create,
    prepare_update,
    validate_create: validation::create,
    validate_update: validation::update,
    stricter: validation::stricter,
    allocate: Some(allocation::allocate),
    reservations: Some(allocation::reservations),
    names: NameRule::Service,
    create_on_update: true,
    ..Strategy::DEFAULT
};

/// What is wrong with the name of a Service. It may begin with a digit (KEP-5311).
pub fn name_faults(name: &str) -> Vec<String> {
    names::dns1123_label(name)
}

/// Whether the Service has cluster addresses: all but ExternalName.
pub(crate) fn has_cluster_ip(spec: &Value) -> bool {
    text_at(spec, "/type") != "ExternalName"
}

pub(crate) fn is_headless(spec: &Value) -> bool {
    text_at(spec, "/clusterIP") == "None"
}

/// Whether the Service's ports get node ports.
pub(crate) fn wants_node_ports(spec: &Value) -> bool {
    match text_at(spec, "/type") {
        "NodePort" => true,
        "LoadBalancer" => spec.get("allocateLoadBalancerNodePorts").and_then(Value::as_bool).unwrap_or(true),
        _ => false,
    }
}

/// Whether the Service may have node ports, allocated or named.
fn allows_node_ports(spec: &Value) -> bool {
    matches!(text_at(spec, "/type"), "NodePort" | "LoadBalancer")
}

/// Whether traffic from outside the cluster reaches the Service.
fn is_exposed(spec: &Value) -> bool {
    allows_node_ports(spec) || (text_at(spec, "/type") == "ClusterIP" && !list(spec, "/externalIPs").is_empty())
}

fn is_balancer(spec: &Value) -> bool {
    text_at(spec, "/type") == "LoadBalancer"
}

fn has_health_check(spec: &Value) -> bool {
    is_balancer(spec) && text_at(spec, "/externalTrafficPolicy") == "Local"
}

fn prepare_create(context: &Context<'_>, new: &mut Value) {
    new["status"] = json!({"loadBalancer": {}});
    let spec = &mut new["spec"];
    families::synchronize(spec, None);
    // A fault is reported by the validation, which does this again.
    drop(families::init(spec, None, &context.services.families()));
}

fn prepare_update(context: &Context<'_>, new: &mut Value, old: &Value) {
    if context.subresource == "status" {
        return;
    }
    let spec = object_mut(new, "spec");
    let old_spec = &old["spec"];
    let is_external = |kind: &str| kind == "ExternalName";
    let (now, before) = (is_external(&text_of(spec, "type")), is_external(text_at(old_spec, "/type")));
    if !now && !before {
        families::keep_addresses(spec, old_spec);
    }

    if now {
        // Defaulted for this type once, and of no use to it.
        spec.remove("internalTrafficPolicy");
    }
    if now && !before {
        families::drop_fields(spec, old_spec);
    }
    let spec = &mut new["spec"];
    keep_node_ports(spec, old_spec);
    drop_type_dependent(spec, old_spec);
    families::synchronize(spec, Some(old_spec));
    // A fault is reported by the validation, which does this again.
    drop(families::init(spec, Some(old_spec), &context.services.families()));
    if !is_balancer(spec) {
        object_mut(new, "status").remove("loadBalancer");
    }
}

fn text_of(spec: &Map<String, Value>, key: &str) -> String {
    spec.get(key).and_then(Value::as_str).unwrap_or_default().to_owned()
}

/// A port that names no node port keeps the one that it had under its name; so does the health check.
fn keep_node_ports(spec: &mut Value, old: &Value) {
    if !allows_node_ports(spec) || !allows_node_ports(old) {
        return;
    }
    let used = node_ports(spec);
    let had: HashMap<&str, i64> =
        list(old, "/ports").iter().filter_map(|port| Some((text_at(port, "/name"), int(port, "/nodePort")?))).collect();
    each_mut(spec, "ports[]", &mut |port| {
        let kept = had.get(text_at(port, "/name")).copied();
        if let Some(kept) = kept.filter(|kept| port.is_object() && port["nodePort"].is_null() && !used.contains(kept)) {
            port["nodePort"] = json!(kept);
        }
    });
    if has_health_check(spec) && has_health_check(old) && spec["healthCheckNodePort"].is_null() {
        spec["healthCheckNodePort"] = old["healthCheckNodePort"].clone();
    }
}

fn node_ports(spec: &Value) -> HashSet<i64> {
    list(spec, "/ports").iter().filter_map(|port| int(port, "/nodePort")).collect()
}

/// What only another type has, and the client did not touch, goes with the change of type.
fn drop_type_dependent(spec: &mut Value, old: &Value) {
    if !allows_node_ports(spec) && node_ports(spec).is_subset(&node_ports(old)) {
        each_mut(spec, "ports[]", &mut |port| drop(port.as_object_mut().map(|port| port.remove("nodePort"))));
    }
    for (key, applies) in [
        ("healthCheckNodePort", has_health_check(spec)),
        ("allocateLoadBalancerNodePorts", is_balancer(spec)),
        ("loadBalancerClass", is_balancer(spec)),
        ("externalTrafficPolicy", is_exposed(spec)),
    ] {
        if !applies && spec[key] == old[key] {
            spec[key] = Value::Null;
        }
    }
}
