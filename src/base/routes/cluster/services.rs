//! The Services in `kube-system` that lead to entry points: those of Traefik's chart, and those that select its pods.

use std::collections::BTreeSet;

use coracle_apimachinery::defaults::NAMESPACE;
use coracle_apimachinery::json::{items, text};
use coracle_apimachinery::load_balancer::SOURCE_RANGES_ANNOTATION;
use ipnet::IpNet;
use serde_json::{Value, json};

use super::entry_point::ranges;
use super::{EntryPoint, NAME, PRIVATE_PORTS_START, members, merge};
use crate::gateway::PRIVATE_PORTS;
use crate::objects::{Kind, Objects};
use crate::resolve::port_number;

/// Marks the Services that stand for those of the chart. Its value is a hash of what the leader has written.
pub const LABEL: &str = coracle_apimachinery::ingress_ports::TRAEFIK_LABEL;
/// Its value on a Service that k3s's Traefik had, which stays as it is until the values change.
pub const ADOPTED: &str = "adopted";
/// The key of the Service `traefik`.
pub(super) const DEFAULT: &str = "default";
pub(super) const POD_LABELS: [(&str, &str); 2] =
    [("app.kubernetes.io/name", NAME), ("app.kubernetes.io/instance", "traefik-kube-system")];
/// The fields of `spec` that the API refuses without the type LoadBalancer.
pub const BALANCER_FIELDS: [&str; 4] =
    ["loadBalancerSourceRanges", "loadBalancerClass", "allocateLoadBalancerNodePorts", "healthCheckNodePort"];

/// Where the addresses of load balancers come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Balancer {
    /// They are the nodes' own, which the proxies serve without a Service.
    Nodes,
    Pool,
    /// Another controller, such as MetalLB.
    External,
}

/// The metadata and `spec` of each Service in the chart's value `service`.
pub(super) fn of_values(service: &Value) -> Value {
    let mut all = json!({});
    let further = members(&service["additionalServices"]).map(|(key, it)| (key.as_str(), it));
    let internal = service.get("internal").map(|it| ("internal", it));
    for (key, values) in further.chain(internal).chain([(DEFAULT, service)]).filter(|(_, it)| it["enabled"] != false) {
        let mut one = json!({"annotations": {}, "labels": {}, "spec": {"type": "LoadBalancer"}});
        for (from, to) in [("annotations", "annotations"), ("annotationsTCP", "annotations"), ("labels", "labels")] {
            for (name, value) in members(&values[from]).filter(|(_, value)| !value.is_null()) {
                one[to][name] = value.as_str().map_or_else(|| value.to_string(), str::to_owned).into();
            }
        }
        let is_field = |name: &str| {
            name == "type" || ["loadBalancer", "external", "ipFamil"].iter().any(|it| name.starts_with(it))
        };
        for (name, value) in members(values).filter(|(name, _)| is_field(name)).chain(members(&values["spec"])) {
            if !value.is_null() && *value != "" && *value != json!([]) && name != "selector" {
                one["spec"][name] = value.clone();
            }
        }
        all[key.to_lowercase()] = one;
    }
    all
}

/// Whether a Service has its ports on an address outside the cluster.
pub(super) fn has_address(service: &Value) -> bool {
    service["spec"]["type"] == "LoadBalancer" || !service["spec"]["externalIPs"][0].is_null()
}

/// Whether the key of an annotation or label selects the address, pool or network of a load balancer.
pub(crate) fn selects_address(key: &str) -> bool {
    let key = key.to_ascii_lowercase().replace('-', "");
    ["loadbalancer", "metallb", "kubevip", "lbipam", "purelb", "openelb"].iter().any(|word| key.contains(word))
}

/// The chart's Services that need an address of their own, which [`Balancer::Nodes`] cannot give.
pub fn needing_address(objects: &Objects) -> Vec<String> {
    let needs = |(key, it): &(&String, &Value)| {
        let (spec, mut annotations) = (&it["spec"], members(&it["annotations"]));
        let requests = *key != DEFAULT
            || !spec["loadBalancerIP"].is_null()
            || annotations.any(|(key, _)| selects_address(key))
            || exposed(objects, key).any(|entry| entry.port != entry.public);
        requests && spec["type"] == "LoadBalancer" && spec["loadBalancerClass"].is_null()
    };
    members(&objects.cluster().services).filter(needs).map(|(key, _)| name(key)).collect()
}

/// The chart's Services. The first of them also gets the `ports` of the other routes on the shared addresses.
pub fn wanted(objects: &Objects, balancer: Balancer, ports: &BTreeSet<u16>) -> Vec<Value> {
    let (cluster, needing, mut wanted) = (objects.cluster(), needing_address(objects), Vec::new());
    for (key, values) in members(&cluster.services).filter(|_| !cluster.has_traefik) {
        let (name, mut spec) = (name(key), json!({"ipFamilyPolicy": "PreferDualStack"}));
        merge(&mut spec, &values["spec"]);
        let is_balanced = match balancer {
            Balancer::Nodes => false,
            Balancer::Pool => needing.contains(&name),
            Balancer::External => true,
        };
        if spec["type"] == "LoadBalancer" && !is_balanced && spec["loadBalancerClass"].is_null() {
            let has_node_ports = exposed(objects, key).any(|entry| entry.node_port != 0);
            spec["type"] = if has_node_ports { "NodePort" } else { "ClusterIP" }.into();
        }
        let (is_balancer, is_inside) = (spec["type"] == "LoadBalancer", spec["type"] == "ClusterIP");
        if let Some(spec) = spec.as_object_mut() {
            spec.retain(|field, _| is_balancer || !BALANCER_FIELDS.contains(&field.as_str()));
            // Local keeps the client's address.
            let policy = spec.remove("externalTrafficPolicy").unwrap_or_else(|| "Local".into());
            if !is_inside || spec.contains_key("externalIPs") {
                spec.insert("externalTrafficPolicy".to_owned(), policy);
            }
        }
        let mut list = Vec::new();
        for entry in exposed(objects, key) {
            // The name of a container's port has at most 15 characters.
            let target = if entry.name.len() > 15 { json!(entry.container_port) } else { json!(entry.name) };
            let mut port = json!({"name": entry.name, "port": entry.public, "targetPort": target, "protocol": "TCP"});
            if entry.node_port != 0 && !is_inside {
                port["nodePort"] = entry.node_port.into();
            }
            list.push(port);
        }
        for &port in ports.range(..PRIVATE_PORTS.start()).filter(|_| is_balancer && key == DEFAULT) {
            if entries(objects).all(|entry| entry.port != port) && list.iter().all(|known| known["port"] != port) {
                list.push(json!({"name": format!("tcp-{port}"), "port": port, "protocol": "TCP"}));
            }
        }
        if !list.is_empty() {
            spec["ports"] = list.into();
            wanted.push(
                json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata(&name, values), "spec": spec}),
            );
        }
    }
    wanted
}

/// With that of k3s's release, by which Helm adopts the Service for a real Traefik instead of failing.
pub(super) fn metadata(name: &str, values: &Value) -> Value {
    let mut metadata = json!({"name": name, "labels": values["labels"], "annotations": values["annotations"]});
    for (key, value) in POD_LABELS.into_iter().chain([("app.kubernetes.io/managed-by", "Helm")]) {
        metadata["labels"][key] = value.into();
    }
    metadata["annotations"]["meta.helm.sh/release-name"] = NAME.into();
    metadata["annotations"]["meta.helm.sh/release-namespace"] = NAMESPACE.into();
    metadata
}

/// Whether the leader has written a Service, and no other manager has taken it over.
pub fn is_own(service: &Value) -> bool {
    // The author of a Gateway chooses the labels of its Service, but not the name.
    text(&service["metadata"], "name").starts_with(NAME)
        && service["metadata"]["labels"][LABEL].is_string()
        && service["spec"]["selector"].is_null()
}

/// The stored Services whose endpoints are the proxies.
pub fn leading(objects: &Objects) -> Vec<&Value> {
    let cluster = objects.cluster();
    let selects = |service: &Value| {
        let mut selector = members(&service["spec"]["selector"]).peekable();
        selector.peek().is_some()
            && selector.all(|(key, value)| POD_LABELS.iter().any(|it| key == it.0 && value == it.1))
    };
    let names = objects.names(Kind::Service).filter(|name| name.namespace == NAMESPACE && !cluster.has_traefik);
    let services = names.filter_map(|name| objects.get(Kind::Service, name));
    services.filter(|it| is_own(it) || selects(it)).collect()
}

/// The ports of such a Service by name, each with the port of the nodes that it leads to.
pub fn targets<'a>(objects: &Objects, service: &'a Value) -> Vec<(&'a str, u16)> {
    let target = |port: &'a Value| {
        let (name, target) = (text(port, "name"), &port["targetPort"]);
        let shared = port_number(target).filter(|number| is_own(service) && name == format!("tcp-{number}"));
        let entry = entries(objects).find(|entry| *target == *entry.name || *target == entry.container_port);
        Some((name, shared.or(entry.map(|entry| entry.port))?))
    };
    items(&service["spec"]["ports"]).filter(|port| port["protocol"] == "TCP").filter_map(target).collect()
}

/// The peers outside the cluster that some Service admits to an entry point; `None` is all. The proxies enforce it, because their
/// ports are open without a Service.
pub fn sources(objects: &Objects, entry: &EntryPoint) -> Option<Vec<IpNet>> {
    let cluster = objects.cluster();
    if entry.host_port != 0 && entry.port < PRIVATE_PORTS_START {
        return None;
    }
    let mut services = leading(objects);
    services.retain(|it| !is_own(it) && targets(objects, it).iter().any(|(_, port)| *port == entry.port));
    services.extend(entry.exposed_by.iter().map(|key| &cluster.services[key]));
    let mut sources = Vec::new();
    for service in services.into_iter().filter(|it| has_address(it) || it["spec"]["type"] == "NodePort") {
        let annotated = service.get("metadata").unwrap_or(service)["annotations"].get(SOURCE_RANGES_ANNOTATION);
        let listed: Vec<_> = items(&service["spec"]["loadBalancerSourceRanges"]).chain(annotated).collect();
        listed.first()?;
        sources.extend(listed.into_iter().filter_map(|range| ranges(range.as_str()?).ok()).flatten());
    }
    Some(sources)
}

/// The entry point of the metrics, if anything leads to it. Otherwise its port stays closed, and nothing is counted.
pub fn scraped(objects: &Objects) -> Option<&EntryPoint> {
    let entry = objects.cluster().metrics_entry.as_ref()?;
    let leads = |service: &Value| targets(objects, service).iter().any(|(_, port)| *port == entry.port);
    (entry.host_port != 0 || leading(objects).into_iter().any(leads)).then_some(entry)
}

fn entries(objects: &Objects) -> impl Iterator<Item = &EntryPoint> {
    objects.cluster().all_entry_points.iter().chain(&objects.cluster().metrics_entry)
}

fn exposed<'a>(objects: &'a Objects, key: &'a str) -> impl Iterator<Item = &'a EntryPoint> {
    entries(objects).filter(move |entry| entry.exposed_by.iter().any(|other| other == key))
}

fn name(key: &str) -> String {
    if key == DEFAULT { NAME.to_owned() } else { format!("{NAME}-{key}") }
}
