//! Records the Services that have a port when routes first need it, and removes each when it gives the port up.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use coracle_apimachinery::client::resource::{NODES, SERVICES};
use coracle_apimachinery::client::{Api, Informer, Key, Object, PatchKind};
use coracle_apimachinery::ingress_ports::{HOLDERS_ANNOTATION, Holder, NAMESPACE, PortHolders, SERVICE};
use coracle_apimachinery::ordering::{Gather, Order};
use coracle_controller_runtime::{Controller, Next, Queue, Reconcile, ReconcileError, Term};
use futures::future::{BoxFuture, FutureExt};
use k8s_openapi::api::core::v1::Service;
use serde_json::json;

use super::{addresses_of_all, enqueue_all, ingress, is_load_balancer};

/// Holders of all ports together, which keeps the record within the limit of annotations.
const HOLDERS_MAX: usize = 2048;

/// `uses_nodes`: load balancers get the nodes' addresses.
pub(super) fn start(term: &Term, uses_nodes: bool) {
    let (queue, services, nodes) =
        (Arc::new(Queue::default()), term.informers.of(&SERVICES), term.informers.of(&NODES));
    term.start(Controller {
        name: "port-holders",
        subscriptions: vec![enqueue_all(&queue, &services)],
        queue,
        concurrency: 1,
        needs: vec![services.clone(), nodes.clone()],
        reconcile: Arc::new(Holders { api: term.api("service-controller"), services, nodes, uses_nodes }),
    });
}

/// The proxy's Service with its record.
pub(super) fn stored(services: &Informer) -> Option<(Service, PortHolders)> {
    let service: Service = services.get(&Key::new(NAMESPACE, SERVICE))?.decode().ok()?;
    let annotation = service.metadata.annotations.as_ref().and_then(|all| all.get(HOLDERS_ANNOTATION));
    let holders = PortHolders::parse(annotation.map(String::as_str));
    Some((service, holders))
}

pub(super) fn tcp_ports(service: &Service) -> impl Iterator<Item = u16> {
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    let tcp = ports.filter(|port| port.protocol.as_deref().is_none_or(|protocol| protocol == "TCP"));
    tcp.filter_map(|port| u16::try_from(port.port).ok())
}

/// Builds the next record from one Service at a time.
struct Tally<'a> {
    stored: &'a PortHolders,
    node_addresses: BTreeSet<IpAddr>,
    uses_nodes: bool,
    /// Has an entry for each port of the routes.
    next: BTreeMap<u16, Vec<Holder>>,
}

impl Tally<'_> {
    fn add(&mut self, service: &Service) {
        let (Some(spec), Some(uid)) = (&service.spec, &service.metadata.uid) else { return };
        let external: Vec<IpAddr> = spec.external_ips.iter().flatten().filter_map(|ip| ip.parse().ok()).collect();
        if external.is_empty() && !is_load_balancer(service) {
            return;
        }
        // A load balancer has no address while its nodes or its local endpoints are not ready.
        let is_on_nodes = self.uses_nodes && is_load_balancer(service) && spec.load_balancer_class.is_none()
            || ingress(service).iter().chain(&external).any(|ip| self.node_addresses.contains(ip));
        let most = HOLDERS_MAX / self.next.len().max(1);
        for port in tcp_ports(service) {
            let Some(holders) = self.next.get_mut(&port) else { continue };
            let holder = |address| Holder { uid: uid.clone(), address };
            match self.stored.0.get(&port) {
                Some(known) => holders.extend(known.iter().filter(|holder| holder.uid == *uid).cloned()),
                None if is_on_nodes => holders.push(holder(None)),
                None => holders.extend(external.iter().take(most).map(|ip| holder(Some(*ip)))),
            }
            holders.order_by_key(|holder| holder.address.is_some());
            holders.truncate(most);
        }
    }

    /// Keeps the ports of a Service that cannot be decoded, because it would never get them back.
    fn keep(&mut self, uid: &str) {
        let most = HOLDERS_MAX / self.next.len().max(1);
        for (port, holders) in &mut self.next {
            let Some(known) = self.stored.0.get(port) else { continue };
            holders.extend(known.iter().filter(|holder| holder.uid == uid).cloned());
            holders.order_by_key(|holder| holder.address.is_some());
            holders.truncate(most);
        }
    }
}

struct Holders {
    api: Api,
    services: Arc<Informer>,
    nodes: Arc<Informer>,
    uses_nodes: bool,
}

impl Holders {
    async fn sync(&self) -> Result<Next, ReconcileError> {
        let Some((own, stored)) = stored(&self.services) else { return Ok(Next::Done) };
        let next: BTreeMap<_, _> = tcp_ports(&own).map(|port| (port, Vec::new())).gather();
        if next == stored.0 {
            return Ok(Next::Done);
        }
        let has_same_ports = next.keys().eq(stored.0.keys());
        let node_addresses = if has_same_ports { BTreeSet::new() } else { addresses_of_all(&self.nodes) };
        let is_exposed =
            |object: &&Arc<Object>| object.mentions("\"LoadBalancer\"") || object.mentions("\"externalIPs\"");
        let mut exposed: Vec<Arc<Object>> = self.services.read().iter().filter(is_exposed).cloned().collect();
        exposed.order_by_key(|object| object.created);
        let mut tally = Tally { stored: &stored, node_addresses, uses_nodes: self.uses_nodes, next };
        for object in &exposed {
            match crate::isolation::decode::<Service>(&SERVICES, object) {
                Ok(service) => tally.add(&service),
                Err(_) => tally.keep(&object.uid),
            }
        }
        if tally.next != stored.0 {
            let annotations = json!({HOLDERS_ANNOTATION: serde_json::to_string(&tally.next)?});
            // The version keeps an outdated cache from deciding on a port twice.
            let metadata = json!({"resourceVersion": own.metadata.resource_version, "annotations": annotations});
            let (key, patch) = (Key::new(NAMESPACE, SERVICE), json!({"metadata": metadata}));
            self.api.patch(&SERVICES, &key, "status", PatchKind::Merge, &patch).await?;
        }
        Ok(Next::Done)
    }
}

impl Reconcile for Holders {
    fn reconcile<'a>(&'a self, _: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.sync().boxed()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    const NODE: &str = "192.0.2.1";

    /// Whether a Service has port 80 of a node after these versions of it. The routes arrive during the first.
    fn is_admitted_after(specs: &[&Value]) -> bool {
        let (mut stored, node) = (PortHolders::default(), NODE.parse::<IpAddr>().unwrap());
        for spec in specs {
            let next = [(80, Vec::new())].into();
            let mut tally = Tally { stored: &stored, node_addresses: [node].into(), uses_nodes: true, next };
            tally.add(&serde_json::from_value(json!({"metadata": {"uid": "u"}, "spec": spec})).unwrap());
            stored = PortHolders::parse(Some(&serde_json::to_string(&tally.next).unwrap()));
        }
        stored.admits(80, "team", "u", Some(node))
    }

    #[test]
    fn a_service_precedes_the_routes_only_on_a_port_that_it_has_had_since_before_them() {
        let balancer = |port: u16| json!({"type": "LoadBalancer", "ports": [{"port": port}]});
        let external = |ip: &str| json!({"externalIPs": [ip], "ports": [{"port": 80}]});
        let foreign = json!({"type": "LoadBalancer", "loadBalancerClass": "other", "ports": [{"port": 80}]});
        let internal = json!({"ports": [{"port": 80}]});
        for claim in [&balancer(80), &external(NODE)] {
            assert!(is_admitted_after(&[claim, claim]));
            assert!(!is_admitted_after(&[claim, &internal, claim]));
            for earlier in [&balancer(81), &external("203.0.113.9"), &foreign, &internal] {
                assert!(!is_admitted_after(&[earlier, claim]), "{earlier}");
            }
        }
    }

    #[test]
    fn an_undecodable_service_keeps_only_its_own_ports() {
        let holder = |uid: &str| Holder { uid: uid.to_owned(), address: None };
        let mut stored = PortHolders::default();
        stored.0.insert(80, vec![holder("bad"), holder("gone")]);
        let next = [(80, Vec::new()), (443, Vec::new())].into();
        let mut tally = Tally { stored: &stored, node_addresses: BTreeSet::new(), uses_nodes: true, next };
        tally.keep("bad");
        assert_eq!(tally.next, BTreeMap::from([(80, vec![holder("bad")]), (443, Vec::new())]));
    }
}
