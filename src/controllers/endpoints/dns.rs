//! The cluster DNS has no pods. Services of `kube-system` that select those of CoreDNS get the nodes instead, for the metrics port only.

use std::sync::Arc;

use coracle_apimachinery::address::not_endpoint;
use coracle_apimachinery::client::{Informer, Object, Subscription};
use coracle_apimachinery::metrics::{DNS_METRICS_ANNOTATION, DNS_METRICS_PORT};
use coracle_apimachinery::selector::Labels;
use coracle_controller_runtime::Queue;
use k8s_openapi::api::core::v1::Node;

use super::backend::{Ports, ServicePod, ServiceSpec, backend_port};

const NAMESPACE: &str = "kube-system";

fn selects_dns(service: &Object) -> bool {
    let selector = service.selector.as_deref().filter(|one| !one.is_empty() && service.key.namespace() == NAMESPACE);
    selector.is_some_and(|selector| selector.matches(&Labels::from_pairs([("k8s-app", "kube-dns")])))
}

/// `None` for a node that does not serve the port.
fn addresses(node: &Object) -> Option<Vec<String>> {
    let node: Node = node.decode().ok()?;
    node.metadata.annotations?.get(DNS_METRICS_ANNOTATION)?;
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

/// Enqueues those Services when a node's part in them changes.
pub fn enqueue(queue: &Arc<Queue>, services: &Arc<Informer>, nodes: &Arc<Informer>) -> Subscription {
    let (queue, services) = (queue.clone(), services.clone());
    nodes.subscribe(move |delta| {
        if delta.old.as_deref().and_then(addresses) != delta.new.as_deref().and_then(addresses) {
            for service in services.read().namespace(NAMESPACE).filter(|service| selects_dns(service)) {
                queue.add(service.key.clone());
            }
        }
    })
}
