//! The cluster DNS has no pods. Services of `kube-system` that select those of CoreDNS get the nodes instead, for the metrics port only.
//! While some machines still run k3s, their kube-proxy also needs endpoints for port 53.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use coracle_apimachinery::address::not_endpoint;
use coracle_apimachinery::client::{Informer, Object, Subscription};
use coracle_apimachinery::metrics::{DNS_METRICS_ANNOTATION, DNS_METRICS_PORT};
use coracle_apimachinery::migration::PENDING;
use coracle_apimachinery::selector::Labels;
use coracle_controller_runtime::Queue;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;

use super::backend::{BackendPort, Ports, ServicePod, ServiceSpec, backend_port};
use crate::node::condition;

const NAMESPACE: &str = "kube-system";
const FLANNEL_BACKEND: &str = "flannel.alpha.coreos.com/backend-type";
const PORT: i32 = 53;
/// Where the responder listens. Port 53 of a node's own address belongs to the host.
const LISTEN_PORT: i32 = 10253;

fn selects_dns(service: &Object) -> bool {
    let selector = service.selector.as_deref().filter(|one| !one.is_empty() && service.key.namespace() == NAMESPACE);
    selector.is_some_and(|selector| selector.matches(&Labels::from_pairs([("k8s-app", "kube-dns")])))
}

/// `None` for a node that does not serve the port.
fn addresses(node: &Object) -> Option<Vec<String>> {
    let node: Node = node.decode().ok()?;
    node.metadata.annotations.as_ref()?.get(DNS_METRICS_ANNOTATION)?;
    internal_addresses(node)
}

fn internal_addresses(node: Node) -> Option<Vec<String>> {
    let internal = node.status?.addresses?.into_iter().filter(|one| one.type_ == "InternalIP").map(|one| one.address);
    Some(internal.filter(|ip| ip.parse().is_ok_and(|ip| not_endpoint(ip).is_empty())).collect())
}

/// Always ready, so that a node that is down is a target that is down.
pub fn responders(service: &Object, spec: &ServiceSpec, nodes: &Informer) -> Vec<ServicePod> {
    if !selects_dns(service) {
        return Vec::new();
    }
    let number = i32::from(DNS_METRICS_PORT);
    let named = [(("metrics".to_owned(), "TCP".to_owned()), number)].into();
    let mut ports = spec.ports.iter().filter_map(|port| backend_port(port, &named));
    let Some(port) = ports.find(|port| port.port == number && port.protocol == "TCP") else { return Vec::new() };
    let ports = Ports([port].into());
    let nodes: Vec<Arc<Object>> = nodes.read().iter().cloned().collect();
    let responder = |node: &Arc<Object>| {
        let (ips, node) = (addresses(node)?, Some(node.key.name().to_owned()));
        Some(ServicePod { ips, node, serving: true, ports: ports.clone(), ..ServicePod::default() })
    };
    nodes.iter().filter_map(responder).collect()
}

fn is_pending(node: &Object) -> bool {
    node.mentions(PENDING) && node.decode().is_ok_and(|node| crate::node::is_pending(&node))
}

/// Where a node that has moved accepts the queries of pending ones. Firewalls between machines let flannel's traffic pass, but
/// other plug-ins may not route a node's pod range.
fn query_endpoint(node: Node) -> Option<(Vec<String>, i32)> {
    condition(&node, "Ready").filter(|ready| ready.status == "True" && !crate::node::is_pending(&node))?;
    if node.metadata.annotations.as_ref().is_none_or(|all| !all.contains_key(FLANNEL_BACKEND)) {
        return Some((internal_addresses(node)?, LISTEN_PORT));
    }
    let ranges = node.spec?.pod_cidrs?.into_iter().filter_map(|range| range.parse::<IpNet>().ok());
    Some((ranges.map(|range| range.network().to_string()).collect(), PORT))
}

/// The endpoints of port 53; none unless a node is pending.
pub fn for_pending_nodes(service: &Object, spec: &ServiceSpec, nodes: &Informer) -> Vec<ServicePod> {
    if !selects_dns(service) || !nodes.read().iter().any(|node| is_pending(node)) {
        return Vec::new();
    }
    let ports = spec.ports.iter().filter_map(|port| backend_port(port, &Default::default()));
    let ports: Vec<BackendPort> = ports.filter(|port| port.port == PORT).collect();
    let nodes: Vec<Arc<Object>> = nodes.read().iter().cloned().collect();
    let endpoint = |node: &Arc<Object>| {
        let (ips, port) = query_endpoint(node.decode().ok()?).filter(|_| !ports.is_empty())?;
        let ports = Ports(ports.iter().map(|one| BackendPort { port, ..one.clone() }).collect());
        Some(ServicePod { ips, node: Some(node.key.name().to_owned()), serving: true, ports, ..ServicePod::default() })
    };
    nodes.iter().filter_map(endpoint).collect()
}

/// Enqueues those Services when a node's part in them changes.
pub fn enqueue(queue: &Arc<Queue>, services: &Arc<Informer>, nodes: &Arc<Informer>) -> Subscription {
    let (queue, services) = (queue.clone(), services.clone());
    let pending = AtomicUsize::new(0);
    nodes.subscribe(move |delta| {
        let [was, is] = [&delta.old, &delta.new].map(|node| usize::from(node.as_deref().is_some_and(is_pending)));
        pending.fetch_add(is, Ordering::Relaxed);
        let is_migrating = pending.fetch_sub(was, Ordering::Relaxed) > 0;
        if is_migrating || delta.old.as_deref().and_then(addresses) != delta.new.as_deref().and_then(addresses) {
            for service in services.read().namespace(NAMESPACE).filter(|service| selects_dns(service)) {
                queue.add(service.key.clone());
            }
        }
    })
}
