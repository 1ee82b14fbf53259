//! The rules for pods and programs of a node that connect to the external address of a node. Pure.
//!
//! That address may belong to a router which sends nothing back inside. The ports of routes and the node ports are therefore served
//! without it, as those of load balancers are. Clients outside the cluster never meet these rules, and keep their addresses.

use std::net::IpAddr;

use coracle_apimachinery::collections::OrdMap;

use super::desired::{ElementKey, NodeFacts, address_key, target};
use super::model::{EXTERNAL_FRONTENDS_MAX, Slice};
use super::tables::Map;
use crate::netlink::route::octets;
use crate::nft::{ElementData, Family};
use crate::nodes::Addresses;

/// The elements of [`Map::ExternalAddresses`].
pub(super) fn addresses(nodes: &Addresses, node: &NodeFacts) -> impl Iterator<Item = (ElementKey, ElementData)> {
    let all = nodes.external.keys().flat_map(|name| of_node(nodes, name));
    all.filter(|ip| node.families.contains(&Family::of(*ip)))
        .map(|ip| ((Family::of(ip), Map::ExternalAddresses, octets(ip)), ElementData::None))
}

/// The elements of [`Map::OwnProxy`] and [`Map::OtherProxies`], given the slices of the ingress proxy's Service. A node that is no
/// endpoint may have another program on these ports. All proxies serve the same routes, so the nearest one is taken.
pub(super) fn routes<'a>(
    slices: impl Iterator<Item = &'a Slice>,
    nodes: &Addresses,
    node: &NodeFacts,
) -> OrdMap<ElementKey, ElementData> {
    let mut elements = OrdMap::new();
    for slice in slices {
        let own = slice.endpoints.iter().find(|endpoint| endpoint.local);
        for endpoint in slice.endpoints.iter().filter(|endpoint| node.families.contains(&Family::of(endpoint.ip))) {
            let (map, to) = match own {
                Some(own) => (Map::OwnProxy, own.ip),
                None => (Map::OtherProxies, endpoint.resolve(&node.detours)),
            };
            let external = of_node(nodes, endpoint.node.as_deref().unwrap_or_default());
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

/// An address that is also an internal one needs no router.
fn of_node<'a>(nodes: &'a Addresses, name: &str) -> impl Iterator<Item = IpAddr> + use<'a> {
    nodes.external.get(name).into_iter().flatten().copied().filter(|ip| !nodes.internal.contains(ip))
}
