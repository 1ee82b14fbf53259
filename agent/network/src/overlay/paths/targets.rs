//! The pod ranges of other nodes that need a path. Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;

use coracle_common::overlay::OverlayBackend;
use coracle_common::overlay::paths::Obstacle;
use ipnet::IpNet;

use crate::netlink::route::Mac;
use crate::nodes::Node;
use crate::overlay::encryption::{self, Protection};
use crate::overlay::plan::{Desired, Own, PeerRoute, Underlay, overlay_address};

/// One pod range of another node. With VXLAN each family can take another link, and so has a path of its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// The name of the node.
    pub node: String,
    /// Its pods.
    pub range: IpNet,
    /// This node's pods of the same family.
    pub own_range: IpNet,
    /// The address of its machine.
    pub address: Option<IpAddr>,
    /// The VXLAN link that leads there, and the node's hardware address on it.
    pub hop: Option<(Underlay, Mac)>,
    /// Why no direct path can exist.
    pub obstacle: Option<Obstacle>,
    /// It has a proven route without VXLAN, which takes precedence over the relay.
    pub is_on_segment: bool,
    /// The pair is within the scope of encryption.
    pub needs_encryption: bool,
    /// What keeps its traffic from the wire.
    pub protection: Protection,
    /// The pair may use the relay now.
    pub may_relay: bool,
    /// The probes take a path that pod traffic takes only after a response: VXLAN through a router, or WireGuard instead of VXLAN.
    pub awaits_proof: bool,
    /// Its Node is ready.
    pub is_ready: bool,
    /// One of the two nodes is metered.
    pub is_metered: bool,
}

/// The targets, given the direct routes. A Node with this machine's address is one too, since only the relay can show whether it
/// is another machine or a former name of this one.
pub fn targets(own: &Own, nodes: &BTreeMap<String, Node>, direct: &Desired) -> BTreeMap<IpNet, Target> {
    let mut targets = BTreeMap::new();
    let Some(this) = nodes.get(&own.node_name) else { return targets };
    let is_vxlan = own.backend == OverlayBackend::Vxlan;
    let ranges_per_node = match own.backend {
        OverlayBackend::Vxlan => 2,
        OverlayBackend::WireguardNative => 1,
        OverlayBackend::HostGw | OverlayBackend::None => return targets,
    };
    for node in nodes.values().filter(|node| node.name != this.name && !node.is_pending) {
        let Some(first_address) = node.internal_ips.first().or(node.external_ips.first()) else { continue };
        let is_twin = own.is_twin(nodes, node);
        let needs_encryption = !is_twin && encryption::is_needed(own, nodes, node);
        let protection = if is_twin { Protection::Unneeded } else { encryption::protection(own, nodes, node) };
        for &range in node.pod_cidrs.iter().take(ranges_per_node) {
            let own_range = this.pod_cidrs.iter().find(|own| own.addr().is_ipv6() == range.addr().is_ipv6());
            let Some(&own_range) = own_range else { continue };
            let route = direct.ways.get(&range);
            let obstacle = match route {
                Some(PeerRoute::Nowhere) => continue,
                Some(_) if !is_twin => None,
                None if is_vxlan && is_twin => Some(Obstacle::SameAddress),
                None if is_vxlan => Some(Obstacle::NoCommonFamily),
                _ => continue,
            };
            let hop = hop(direct, range);
            let machine = own.machine(node, range).filter(|_| is_vxlan).map(|(_, machine)| machine);
            let is_on_segment = matches!(route, Some(PeerRoute::Direct(_)));
            targets.entry(range).or_insert(Target {
                node: node.name.clone(),
                range,
                own_range,
                address: Some(machine.unwrap_or(*first_address)),
                hop,
                obstacle,
                is_on_segment,
                needs_encryption,
                protection,
                may_relay: own.may_relay(protection) && !is_on_segment,
                awaits_proof: protection == Protection::Wireguard && hop.is_some(),
                is_ready: node.is_ready,
                is_metered: node.is_metered || this.is_metered,
            });
        }
    }
    targets
}

fn hop(direct: &Desired, range: IpNet) -> Option<(Underlay, Mac)> {
    let gateway = overlay_address(range);
    direct.links.iter().find_map(|(underlay, link)| Some((*underlay, *link.neighbours.get(&gateway)?)))
}

/// The target whose range has this address.
pub fn containing(targets: &BTreeMap<IpNet, Target>, ip: IpAddr) -> Option<&Target> {
    let (range, target) = targets.range(..=IpNet::from(ip)).next_back()?;
    range.contains(&ip).then_some(target)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::overlay::plan::desired;
    use crate::overlay::plan::tests::{nodes, own};

    #[test]
    fn nodes_without_a_direct_route_are_targets_and_are_routed_once_they_are_relayed() {
        let nodes = nodes(&[
            ("a", &["192.168.1.2"], &["10.42.0.0/24"]),
            ("far", &["198.51.100.1"], &["10.42.1.0/24"]),
            ("six", &["2001:db8::2"], &["10.42.2.0/24"]),
            ("thief", &["198.51.100.2"], &["10.42.0.0/24"]),
            ("twin", &["192.168.1.2"], &["10.42.3.0/24"]),
        ]);
        let mut own = own(OverlayBackend::Vxlan, &["192.168.1.2"]);
        let direct = desired(&own, &nodes);
        let found: Vec<_> = direct.targets.values().map(|target| (target.node.as_str(), target.obstacle)).collect();
        let expected = [("far", None), ("six", Some(Obstacle::NoCommonFamily)), ("twin", Some(Obstacle::SameAddress))];
        assert_eq!(found, expected);

        own.relayed = direct.targets.keys().copied().collect();
        assert_eq!(desired(&own, &nodes), direct, "the switch is off");
        own.policy.relay = coracle_apimachinery::defaults::RelayMode::On;
        let relayed = desired(&own, &nodes);
        for range in &own.relayed {
            assert_eq!(relayed.ways[range], PeerRoute::Relay { mtu: 1450 });
        }
        assert!(relayed.unreachable.is_empty());
        assert_eq!(relayed.links, direct.links, "the direct path can still be probed");
    }
}
