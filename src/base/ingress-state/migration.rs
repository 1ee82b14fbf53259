//! The ports of routes on machines that still run k3s. ServiceLB's pods are gone there, so their kube-proxy forwards the ports instead.

use coracle_apimachinery::client::{Informer, Object};
use coracle_apimachinery::json::{items, text};
use coracle_apimachinery::load_balancer::SOURCE_RANGES_ANNOTATION;
use coracle_apimachinery::migration::PENDING;
use coracle_common::ingress::NAMESPACE;
use coracle_routes::cluster::NAME;
use coracle_routes::table::Name;
use coracle_routes::{Kind, Objects};
use serde_json::{Value, json};

/// While a node has this label, ServiceLB runs only on such nodes.
pub const ENABLED: &str = "svccontroller.k3s.cattle.io/enablelb";

/// The addresses of the pending nodes on which ServiceLB ran.
pub fn addresses(nodes: &Informer) -> Vec<String> {
    let (nodes, mut found) = (nodes.read(), Vec::new());
    let is_enabled = |node: &Object| node.labels.get(ENABLED) == Some("true");
    let is_restricted = nodes.iter().any(|node| is_enabled(node));
    for node in nodes.iter().filter(|node| node.mentions(PENDING) && (!is_restricted || is_enabled(node))) {
        let node: Value = node.decode().unwrap_or_default();
        if node["metadata"]["annotations"][PENDING].is_string() {
            let ips = items(&node["status"]["addresses"]).filter(|one| text(one, "type").ends_with("IP"));
            found.extend(ips.map(|one| text(one, "address").to_owned()));
        }
    }
    found
}

/// The Service with those addresses, and the ports of `traefik` among the `wanted` ones.
///
/// Forwarding hides the client's address, so there is none where access may depend on that.
pub fn service(objects: &Objects, wanted: &[Value], addresses: &[String]) -> Option<Value> {
    let traefik = wanted.iter().find(|it| !addresses.is_empty() && it["metadata"]["name"] == NAME)?;
    let values = &objects.cluster().services["default"];
    // An administrator may have edited the Service instead of the values.
    let stored = objects.get(Kind::Service, &Name::new(NAMESPACE, NAME))?;
    let is_open = values["spec"]["type"] == "LoadBalancer"
        && values["spec"]["loadBalancerClass"].is_null()
        && values["spec"]["externalTrafficPolicy"] != "Local"
        && stored["spec"]["externalTrafficPolicy"] != "Local"
        && values["spec"]["loadBalancerSourceRanges"][0].is_null()
        && values["annotations"][SOURCE_RANGES_ANNOTATION].is_null();
    let port =
        |it: &Value| json!({"name": it["name"], "port": it["port"], "targetPort": it["targetPort"], "protocol": "TCP"});
    let ports: Value = items(&traefik["spec"]["ports"]).map(port).collect();
    let spec = json!({"ipFamilyPolicy": "PreferDualStack", "externalIPs": addresses, "ports": ports});
    is_open.then(
        || json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "traefik-migration"}, "spec": spec}),
    )
}
