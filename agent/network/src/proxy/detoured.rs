//! The rules for pods that connect to the address of a node that has a [detour](crate::detours). Pure.
//!
//! Such a connection names no node, and the pod may mean a device of its own network. Only the ports that the cluster is known to
//! serve are therefore diverted, and within a subnet of this machine only the metrics ports. Those of an address that several
//! nodes have are refused, because a scraper would record the response under the name of each.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use coracle_apimachinery::address::is_private;
use coracle_apimachinery::metrics::{DNS_METRICS_PORT, KUBELET_PORT};

use super::desired::{ElementKey, address_key, target};
use super::machine::{Machine, Port};
use super::model::{Endpoint, Key, Slice};
use super::tables::Map;
use crate::Protocol;
use crate::detours::{Detours, PodRanges};
use crate::netlink::route::octets;
use crate::nft::{ElementData, Family};

/// Ports times endpoints at the addresses of nodes, in one namespace.
const NAMESPACE_PORTS_MAX: usize = 4096;

/// The endpoints that the ingress proxy takes from the service proxy instead of its feed, which names no nodes.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct DetouredServices {
    /// It is `None` without an overlay, where no address gets a detour.
    pub pod_ranges: Option<PodRanges>,
    /// All slices of each Service that has an endpoint outside those ranges. Their addresses are already replaced.
    pub slices: BTreeMap<Key, Vec<Slice>>,
}

/// The ports of endpoints at the addresses of nodes.
#[derive(Debug, Default)]
pub(super) struct HostEndpoints {
    /// Those of the nodes with detours.
    remote: BTreeSet<(IpAddr, Port)>,
    /// The UDP ports of this node that are ready.
    pub own: BTreeSet<Port>,
}

/// Whether an endpoint is at either end of a detour, or could be after a change of the Nodes or of the paths.
pub(super) fn may_be_on_host(endpoint: &Endpoint, detours: &Detours) -> bool {
    detours.may_replace(endpoint.ip) || is_on_host(endpoint, detours)
}

/// Whether an endpoint is at either end of a detour.
fn is_on_host(endpoint: &Endpoint, detours: &Detours) -> bool {
    if endpoint.local {
        return detours.own.iter().any(|detour| detour.address == endpoint.ip);
    }
    endpoint.resolve(detours) != endpoint.ip
}

impl HostEndpoints {
    pub fn new<'a>(slices: impl Iterator<Item = &'a Slice>, detours: &Detours) -> Self {
        let mut found = Self::default();
        let mut counts = BTreeMap::<&str, usize>::new();
        for slice in slices {
            let count = counts.entry(&slice.service.namespace).or_default();
            let endpoints = slice.endpoints.iter().filter(|endpoint| is_on_host(endpoint, detours));
            let pairs = endpoints.flat_map(|endpoint| slice.ports.iter().map(move |port| (endpoint, port)));
            for (endpoint, port) in pairs.take(NAMESPACE_PORTS_MAX - *count) {
                *count += 1;
                if !endpoint.local {
                    found.remote.insert((endpoint.ip, (port.protocol, port.port)));
                } else if endpoint.serving && port.protocol == Protocol::Udp {
                    found.own.insert((port.protocol, port.port));
                }
            }
        }
        found
    }

    /// The elements of [`Map::Detours`] and [`Map::DetouredNodes`], and the refused ports in [`Map::NoEndpoints`].
    pub fn elements(&self, detours: &Detours, machine: &Machine) -> BTreeMap<ElementKey, ElementData> {
        let mut elements = BTreeMap::new();
        let mut overlays = BTreeMap::new();
        let metrics = [KUBELET_PORT, DNS_METRICS_PORT];
        for detour in detours.by_node.values().flatten() {
            let ip = detour.address;
            if detours.shared.contains(&ip) {
                // The pods of a DaemonSet mean their own node by its address.
                if is_private(ip) && !detours.own.iter().any(|own| own.address == ip) {
                    elements.extend(metrics.map(|port| (refusal_key(ip, port), ElementData::None)));
                }
                continue;
            }
            elements.extend(metrics.map(|port| element(detour.address, (Protocol::Tcp, port), detour.overlay)));
            if !machine.shadowed.contains(&detour.address) {
                elements.insert(node_key(detour.address), ElementData::None);
                overlays.insert(detour.address, detour.overlay);
            }
        }
        elements.extend(self.remote.iter().filter_map(|(ip, port)| Some(element(*ip, *port, *overlays.get(ip)?))));
        elements.extend(detours.own.iter().map(|detour| (node_key(detour.overlay), ElementData::None)));
        // A UDP socket on all addresses responds from the overlay address, so only one on the node's address is translated.
        for detour in &detours.own {
            let listeners = &machine.sockets.listeners;
            let bound =
                self.own.iter().filter(|port| listeners.get(*port).is_some_and(|at| at.contains(&detour.address)));
            elements.extend(bound.map(|port| element(detour.overlay, *port, detour.address)));
        }
        elements
    }
}

fn node_key(ip: IpAddr) -> ElementKey {
    (Family::of(ip), Map::DetouredNodes, octets(ip))
}

fn refusal_key(ip: IpAddr, port: u16) -> ElementKey {
    (Family::of(ip), Map::NoEndpoints, address_key(ip, Protocol::Tcp, port))
}

fn element(from: IpAddr, (protocol, port): Port, to: IpAddr) -> (ElementKey, ElementData) {
    ((Family::of(from), Map::Detours, address_key(from, protocol, port)), ElementData::Value(target(to, port)))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::desired::NodeFacts;
    use super::super::model::Service;
    use super::super::plan::Plan;
    use super::*;
    use crate::detours::tests::{ip, joining, relayed};

    const PORT: Port = (Protocol::Udp, 53);

    fn key() -> Key {
        Key { namespace: "default".into(), name: "s".into() }
    }

    fn plan_with(endpoints: &Value) -> Plan {
        let mut plan = Plan::new(NodeFacts { families: vec![Family::Ip], ..NodeFacts::default() });
        let ports = json!([{"port": 53, "protocol": "UDP"}]);
        let service = json!({"spec": {"clusterIP": "10.43.0.5", "ports": ports}});
        let slice = json!({
            "metadata": {"namespace": "default", "labels": {
                "kubernetes.io/service-name": "s",
                "endpointslice.kubernetes.io/managed-by": "endpointslice-controller.k8s.io",
            }},
            "addressType": "IPv4", "ports": ports, "endpoints": endpoints,
        });
        plan.set_service(&key(), Service::parse(service.to_string().as_bytes()).unwrap());
        plan.set_slice(&key(), Slice::parse(slice.to_string().as_bytes(), "here").unwrap());
        plan.take();
        plan
    }

    fn plan_on_all_nodes() -> Plan {
        let nodes =
            [("here", "192.168.1.10"), ("twin", "192.168.1.10"), ("home", "192.168.1.11"), ("office", "172.16.0.2")];
        let mut plan =
            plan_with(&json!(nodes.map(|(node, address)| json!({"addresses": [address], "nodeName": node}))));
        plan.set_detours(relayed());
        plan
    }

    fn targets(plan: &mut Plan) -> Vec<String> {
        plan.take().datagrams.into_values().flatten().map(|(ip, port)| format!("{ip}:{port}")).collect()
    }

    fn diverts(plan: &mut Plan, from: &str, port: Port, to: &str) -> bool {
        let (key, value) = element(ip(from), port, ip(to));
        plan.everything().new.elements.get(&key) == Some(&value)
    }

    #[test]
    fn a_service_reaches_each_of_the_nodes_that_share_an_address() {
        let mut plan = plan_on_all_nodes();
        assert_eq!(targets(&mut plan), ["10.42.1.1:53", "10.42.2.1:53", "10.42.3.1:53", "192.168.1.10:53"]);
        assert_eq!(plan.detoured_services().slices[&key()][0].endpoints[1].ip, ip("10.42.1.1"));
        plan.set_detours(Detours::default());
        assert_eq!(targets(&mut plan), ["172.16.0.2:53", "192.168.1.10:53", "192.168.1.11:53"]);
        assert!(plan.detoured_services().slices.is_empty());
        assert!(!plan.everything().new.elements.keys().any(|key| matches!(key.1, Map::Detours | Map::DetouredNodes)));
    }

    #[test]
    fn an_endpoint_that_precedes_its_node_or_its_path_is_not_reached_in_clear() {
        let on_node = json!({"addresses": ["198.51.100.1"], "nodeName": "vps"});
        let moved = json!({"addresses": ["198.51.100.2"], "nodeName": "vps"});
        let mut plan = plan_with(&json!([on_node, moved, {"addresses": ["203.0.113.9"]}]));
        let expected: [&[&str]; 3] = [&["203.0.113.9"], &["203.0.113.9"], &["10.42.4.1", "203.0.113.9"]];
        for (detours, expected) in joining().into_iter().zip(expected) {
            plan.set_detours(detours);
            let services = plan.detoured_services();
            let of_ingress = services.slices[&key()][0].endpoints.iter().map(|endpoint| endpoint.ip.to_string());
            assert_eq!(Vec::from_iter(of_ingress), expected);
            plan.take();
            let elements = plan.everything().new.elements;
            let is_target =
                |address: &&str| elements.values().any(|data| *data == ElementData::Value(target(ip(address), 53)));
            let of_pods = ["10.42.4.1", "198.51.100.1", "198.51.100.2", "203.0.113.9"].into_iter().filter(is_target);
            assert_eq!(Vec::from_iter(of_pods), expected);
        }
    }

    #[test]
    fn pods_keep_reaching_the_devices_of_their_own_network() {
        let mut plan = plan_on_all_nodes();
        plan.set_machine(Machine { shadowed: [ip("192.168.1.11")].into(), ..Machine::default() });
        let kubelet = (Protocol::Tcp, KUBELET_PORT);
        assert!(diverts(&mut plan, "172.16.0.2", PORT, "10.42.3.1"));
        assert!(diverts(&mut plan, "192.168.1.11", kubelet, "10.42.2.1"));
        assert!(!diverts(&mut plan, "192.168.1.11", PORT, "10.42.2.1"));
        assert!(!diverts(&mut plan, "192.168.1.10", kubelet, "10.42.1.1"));
        plan.set_slice(&key(), None);
        assert!(!diverts(&mut plan, "172.16.0.2", PORT, "10.42.3.1"));
    }

    #[test]
    fn a_scrape_is_refused_at_an_address_of_several_other_nodes() {
        let mut plan = plan_on_all_nodes();
        let mut detours = relayed();
        detours.shared.insert(ip("192.168.1.11"));
        plan.set_detours(detours);
        plan.take();
        let elements = plan.everything().new.elements;
        for (address, is_refused) in [("192.168.1.11", true), ("192.168.1.10", false), ("172.16.0.2", false)] {
            for port in [KUBELET_PORT, DNS_METRICS_PORT] {
                assert_eq!(elements.contains_key(&refusal_key(ip(address), port)), is_refused, "{address}:{port}");
            }
        }
    }

    #[test]
    fn only_a_udp_socket_on_the_nodes_address_is_translated() {
        let mut plan = plan_on_all_nodes();
        assert!(plan.exposed_ports().contains(&PORT));
        for (bound, is_translated) in [("0.0.0.0", false), ("192.168.1.10", true)] {
            let mut machine = Machine::default();
            machine.sockets.listeners.insert(PORT, [ip(bound)].into());
            plan.set_machine(machine);
            assert_eq!(diverts(&mut plan, "10.42.0.1", PORT, "192.168.1.10"), is_translated, "{bound}");
        }
    }

    #[test]
    fn a_server_is_reached_through_its_port_forward() {
        let mut plan = plan_with(&json!([{"addresses": ["192.168.1.10"]}]));
        plan.set_forwards([("192.168.1.10:53".parse().unwrap(), "198.51.100.2:5353".parse().unwrap())].into());
        assert_eq!(targets(&mut plan), ["198.51.100.2:5353"]);
    }
}
