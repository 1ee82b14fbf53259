//! The rules for pods and programs of a node that connect to the external address of a node. Pure.
//!
//! That address may belong to a router which sends nothing back inside. The ports of routes and the node ports are therefore served
//! without it, as those of load balancers are. Clients outside the cluster never meet these rules, and keep their addresses.

use std::collections::BTreeMap;
use std::net::IpAddr;

use coracle_apimachinery::address::not_endpoint;

use super::desired::{ElementKey, NodeFacts, address_key, target};
use super::machine::Machine;
use super::model::{EXTERNAL_FRONTENDS_MAX, Slice};
use super::tables::Map;
use crate::netlink::route::octets;
use crate::nft::{ElementData, Family};

/// The elements of [`Map::ExternalAddresses`].
pub(super) fn addresses(machine: &Machine, node: &NodeFacts) -> impl Iterator<Item = (ElementKey, ElementData)> {
    let all = machine.nodes.external.keys().flat_map(|name| of_node(machine, name));
    all.filter(|ip| node.families.contains(&Family::of(*ip)))
        .map(|ip| ((Family::of(ip), Map::ExternalAddresses, octets(ip)), ElementData::None))
}

/// The elements of [`Map::OwnProxy`] and [`Map::OtherProxies`], given the slices of the ingress proxy's Service. A node that is no
/// endpoint may have another program on these ports. All proxies serve the same routes, so the nearest one is taken.
pub(super) fn routes<'a>(
    slices: impl Iterator<Item = &'a Slice>,
    machine: &Machine,
    node: &NodeFacts,
) -> BTreeMap<ElementKey, ElementData> {
    let mut elements = BTreeMap::new();
    for slice in slices {
        let own = slice.endpoints.iter().find(|endpoint| endpoint.local);
        for endpoint in slice.endpoints.iter().filter(|endpoint| node.families.contains(&Family::of(endpoint.ip))) {
            let (map, to) = match own {
                Some(own) => (Map::OwnProxy, own.ip),
                None if endpoint.is_withheld(&node.detours) => continue,
                None => (Map::OtherProxies, endpoint.resolve(&node.detours)),
            };
            let external = of_node(machine, endpoint.node.as_deref().unwrap_or_default());
            let external = external.filter(|ip| Family::of(*ip) == Family::of(to));
            for (ip, port) in external.flat_map(|ip| slice.ports.iter().map(move |port| (ip, port))) {
                if elements.len() == EXTERNAL_FRONTENDS_MAX {
                    return elements;
                }
                let key = (Family::of(ip), map, address_key(ip, port.protocol, port.port));
                elements.insert(key, ElementData::Value(target(to, port.port)));
            }
        }
    }
    elements
}

/// An address that is also an internal one needs no router. A node writes its own addresses, so it must not take those of a pod,
/// of a Service or of a cloud's metadata service.
fn of_node<'a>(machine: &'a Machine, name: &str) -> impl Iterator<Item = IpAddr> + use<'a> {
    machine.nodes.external.get(name).into_iter().flatten().copied().filter(|ip| {
        let is_of_cluster = machine.nodes.internal.contains(ip) || machine.ranges.iter().any(|it| it.contains(ip));
        !is_of_cluster && not_endpoint(*ip).is_empty()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_cannot_claim_a_pods_a_loopback_or_a_link_local_address() {
        let mut machine = Machine { ranges: vec!["10.42.0.0/16".parse().unwrap()], ..Machine::default() };
        let claimed = ["10.42.1.2", "127.0.0.1", "169.254.7.7", "fe80::1", "203.0.113.1"];
        machine.nodes.external.insert("n".into(), claimed.map(|ip| ip.parse().unwrap()).into());
        assert_eq!(of_node(&machine, "n").map(|ip| ip.to_string()).collect::<Vec<_>>(), ["203.0.113.1"]);
    }
}
