//! What the kernel is to hold so that pods of all nodes reach each other. Pure: nodes in, links, routes, neighbours and
//! forwarding entries out, and the difference to what the kernel holds.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use coracle_apimachinery::defaults::RelayMode;
use coracle_apimachinery::ordering::Gather;
use coracle_common::overlay::scope::{Scope, is_local};
use coracle_common::overlay::{OverlayBackend, VXLAN_PORT};
use ipnet::IpNet;

use super::super::names;
use super::super::netlink::route::{Mac, Route};
use super::super::netlink::vxlan::Vxlan;
use super::super::nodes::Node;
use super::direct::{Neighbour, Neighbours, probe_source};
use super::encryption::{self, Policy, Protection};
use super::paths::targets::{Target, targets};
use super::probe::Peer;

/// Network identifier of all our VXLAN links: "co". Not flannel's 1, which may run on the same machine.
pub const VNI: u32 = 0x636f;
/// UDP port of all VXLAN links.
pub const PORT: u16 = VXLAN_PORT;
/// Ranges that are probed for a direct route. Each keeps an entry in the kernel's neighbour table, which holds 1,024 by default.
const NEIGHBOURS_MAX: usize = 500;
/// Less than this cannot carry IPv6 (RFC 8200 section 5). WireGuard's own packets are fragmented where that does not fit.
const WIREGUARD_MTU_MIN: u32 = 1280;

/// Which addresses of the machines carry a packet. What travels inside may be of the other family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Underlay {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl Underlay {
    /// Both.
    pub const ALL: [Self; 2] = [Self::V4, Self::V6];

    /// Whether it is IPv6.
    pub fn is_ipv6(self) -> bool {
        self == Self::V6
    }

    fn of(range: IpNet) -> [Self; 2] {
        // The range's own family first.
        if range.addr().is_ipv6() { [Self::V6, Self::V4] } else { [Self::V4, Self::V6] }
    }
}

/// What is known of this node from the start.
#[derive(Debug, Clone)]
pub struct Own {
    /// The instance, for names.
    pub instance_id: String,
    /// `metadata.name`.
    pub node_name: String,
    /// Own addresses, at most one per family, with the MTU of their links.
    pub addresses: Vec<(IpAddr, u32)>,
    /// How.
    pub backend: OverlayBackend,
    /// `--flannel-external-ip`.
    pub prefers_external: bool,
    /// `--cluster-cidr`.
    pub cluster_cidrs: Vec<IpNet>,
    /// The subnets of the own addresses, with their links. Empty without direct routing.
    pub segments: Vec<(u32, IpNet)>,
    /// The ranges that are proven to be reachable directly through these machines.
    pub direct: BTreeSet<(IpNet, IpAddr)>,
    /// What the administrator has decided.
    pub policy: Policy,
    /// The ranges for which the relay was chosen.
    pub relayed: BTreeSet<IpNet>,
    /// The overlay addresses that VXLAN carries pod traffic to, each with the address of its machine.
    pub in_clear: BTreeSet<(IpAddr, IpAddr)>,
    /// The WireGuard link of a VXLAN cluster has its key and its port.
    pub has_wireguard: bool,
    /// A pair has needed encryption since the start. Packets for its pods must not take the default route after its Node is gone.
    pub has_encrypted: bool,
}

impl Own {
    /// The other nodes that direct packets can be addressed to.
    pub fn peers<'a>(&'a self, nodes: &'a BTreeMap<String, Node>) -> impl Iterator<Item = &'a Node> {
        nodes.values().filter(move |node| node.name != self.node_name && !self.is_twin(nodes, node))
    }

    /// Whether direct packets for another Node would lead to this machine. It is either a former name of this machine, or
    /// another machine behind NAT.
    pub fn is_twin(&self, nodes: &BTreeMap<String, Node>, node: &Node) -> bool {
        if !node.internal_ips.iter().any(|ip| self.addresses.iter().any(|(own, _)| own == ip)) {
            return false;
        }
        let this = nodes.get(&self.node_name);
        let external = this.map(|this| this.external_ips.as_slice()).unwrap_or_default();
        let keys = this.and_then(|this| this.public_key).zip(node.public_key);
        let has_other_key = keys.is_some_and(|(ours, theirs)| ours != theirs);
        match self.backend {
            OverlayBackend::WireguardNative => node.external_ips == external && !has_other_key,
            _ => node.external_ips == external || !self.prefers_external,
        }
    }

    /// Whether the datagrams of the backend `wireguard-native` for a node go through the relay.
    pub fn relays(&self, node: &Node) -> bool {
        self.may_relay(Protection::Wireguard) && node.pod_cidrs.iter().any(|range| self.relayed.contains(range))
    }

    /// Whether a pair may use the relay.
    pub fn may_relay(&self, protection: Protection) -> bool {
        match self.policy.relay {
            RelayMode::On => true,
            RelayMode::EncryptionOnly => self.backend == OverlayBackend::Vxlan && !protection.is_clear(),
            RelayMode::Off => false,
        }
    }

    /// Remembers the paths of a plan, which the next one does not leave without a proof.
    pub fn record(&mut self, desired: &Desired) {
        let is_relayed = |range: &&IpNet| matches!(desired.ways.get(*range), Some(PeerRoute::Relay { .. }));
        self.relayed.extend(desired.targets.keys().filter(is_relayed).copied());
        self.in_clear = desired.links.values().flat_map(|link| machines(&link.neighbours, &link.forwarding)).gather();
        self.has_encrypted |= desired.targets.values().any(|target| target.needs_encryption);
    }

    /// Takes a target that [awaits a proof](Target::awaits_proof) and has responded.
    pub fn take_proof(&mut self, target: &Target) {
        let Some(machine) = target.address else { return };
        let entry = (overlay_address(target.range), machine);
        if target.protection.is_clear() {
            self.in_clear.insert(entry);
        } else {
            self.in_clear.remove(&entry);
        }
    }

    /// Whether VXLAN carries pod traffic to a range at its machine's present address.
    pub fn sends_in_clear(&self, peer: &Node, range: IpNet) -> bool {
        self.machine(peer, range).is_some_and(|(_, machine)| self.in_clear.contains(&(overlay_address(range), machine)))
    }

    /// The family and the address of the machine to which VXLAN would send the packets for one of its ranges.
    pub fn machine(&self, peer: &Node, range: IpNet) -> Option<(Underlay, IpAddr)> {
        let mut shared = Underlay::of(range).into_iter().filter(|underlay| self.address(*underlay).is_some());
        shared.find_map(|it| Some((it, peer.tunnel_ip(it.is_ipv6(), self.prefers_external)?)))
    }

    /// The own address of a family, with the MTU of its link.
    pub fn address(&self, underlay: Underlay) -> Option<(IpAddr, u32)> {
        self.addresses.iter().copied().find(|(ip, _)| ip.is_ipv6() == underlay.is_ipv6())
    }
}

/// One link with everything on it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    /// The link itself.
    pub vxlan: Vxlan,
    /// Addresses of this node on it: what the node itself sends to pods of other nodes comes from them.
    pub addresses: BTreeSet<IpAddr>,
    /// The other nodes' addresses on it, and their hardware addresses.
    pub neighbours: BTreeMap<IpAddr, Mac>,
    /// Which machine has which hardware address.
    pub forwarding: BTreeMap<Mac, IpAddr>,
}

/// Each neighbour of a VXLAN link with the address of its machine.
pub fn machines(neighbours: &BTreeMap<IpAddr, Mac>, forwarding: &BTreeMap<Mac, IpAddr>) -> Vec<(IpAddr, IpAddr)> {
    neighbours.iter().filter_map(|(gateway, mac)| Some((*gateway, *forwarding.get(mac)?))).collect()
}

/// The WireGuard link, without its keys and peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WireguardLink {
    /// MTU in bytes.
    pub mtu: u32,
    /// As [`Link::addresses`].
    pub addresses: BTreeSet<IpAddr>,
    /// Packets arrive on it while the routes to their senders lead elsewhere.
    pub has_other_paths: bool,
}

/// A way to a range of pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerRoute {
    /// Through the overlay's link to that node's address on it.
    Link(Underlay, IpAddr),
    /// Directly to the machine.
    Machine(IpAddr),
    /// Directly to the machine, from this node's address on the overlay.
    Direct(Neighbour),
    /// Through the WireGuard link, which drops what it has no key for.
    Wireguard,
    /// Into the relay's link.
    Relay {
        /// That of VXLAN, so that a change of path does not affect connections.
        mtu: u32,
    },
    /// Pods that do not exist: those that do have routes of their own.
    Nowhere,
}

/// What the kernel is to hold.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Desired {
    /// At most one link per family underneath.
    pub links: BTreeMap<Underlay, Link>,
    /// With that backend, or if a pair of a VXLAN cluster needs encryption.
    pub wireguard: Option<WireguardLink>,
    /// The ranges that are probed for a direct route.
    pub neighbours: Neighbours,
    /// The ranges for which a path is chosen.
    pub targets: BTreeMap<IpNet, Target>,
    /// Ranges of pods.
    pub ways: BTreeMap<IpNet, PeerRoute>,
    /// Nodes and ranges that cannot be reached, with the reason.
    pub unreachable: BTreeSet<(String, IpNet, &'static str)>,
}

/// The address of a node on the overlay: the first of its range, which no pod gets.
pub fn overlay_address(range: IpNet) -> IpAddr {
    match range.network() {
        IpAddr::V4(ip) => std::net::Ipv4Addr::from_bits(ip.to_bits().wrapping_add(1)).into(),
        IpAddr::V6(ip) => std::net::Ipv6Addr::from_bits(ip.to_bits().wrapping_add(1)).into(),
    }
}

/// Works out what the kernel is to hold, given all nodes by name (this one too, once it is registered).
pub fn desired(own: &Own, nodes: &BTreeMap<String, Node>) -> Desired {
    let mut out = Desired::default();
    let ranges = nodes.get(&own.node_name).map(|node| node.pod_cidrs.as_slice()).unwrap_or_default();
    let is_metered = nodes.get(&own.node_name).is_some_and(|node| node.is_metered);
    for range in ranges {
        out.ways.insert(*range, PeerRoute::Nowhere);
    }
    if own.backend == OverlayBackend::Vxlan {
        out.links = own_links(own, ranges, nodes);
    }
    for peer in own.peers(nodes) {
        let protection = encryption::protection(own, nodes, peer);
        for range in &peer.pod_cidrs {
            if out.ways.contains_key(range) {
                continue;
            }
            match own.backend {
                OverlayBackend::Vxlan => {
                    if let Some(route) = encrypted_route(&out, own, peer, *range, protection) {
                        out.ways.insert(*range, route);
                    } else {
                        through_link(&mut out, own, peer, *range);
                        beside_link(&mut out, own, ranges, peer, *range, is_metered || peer.is_metered);
                    }
                }
                OverlayBackend::HostGw => match peer.internal_ip(range.addr().is_ipv6()) {
                    Some(ip) => drop(out.ways.insert(*range, PeerRoute::Machine(ip))),
                    None => drop(out.unreachable.insert((
                        peer.name.clone(),
                        *range,
                        "the node has no InternalIP of the range's family, which host-gw needs",
                    ))),
                },
                OverlayBackend::WireguardNative => drop(out.ways.insert(*range, PeerRoute::Wireguard)),
                OverlayBackend::None => {}
            }
        }
    }
    out.targets = targets(own, nodes, &out);
    if own.backend == OverlayBackend::WireguardNative || own.has_wireguard {
        out.wireguard = Some(wireguard_link(own, nodes));
    }
    if is_sealed(own, &out, !ranges.is_empty()) {
        // Without a link, or for a node that is not known, packets would take the default route unencrypted.
        for cluster in &own.cluster_cidrs {
            out.ways.entry(*cluster).or_insert(PeerRoute::Nowhere);
        }
    }
    if own.policy.scope != Scope::None {
        withhold_unproven(&mut out, own);
    }
    through_relay(&mut out, &own.relayed);
    out
}

/// Whether the rest of the cluster's range is unreachable, so that no packet for an encrypted peer takes the default route.
/// A private cluster may share the range with networks behind its router.
fn is_sealed(own: &Own, out: &Desired, has_ranges: bool) -> bool {
    match own.backend {
        OverlayBackend::WireguardNative => true,
        OverlayBackend::Vxlan if has_ranges && own.policy.scope != Scope::None => {
            let is_public = own.addresses.iter().all(|(ip, _)| !is_local(*ip));
            is_public || own.has_encrypted || out.targets.values().any(|target| target.needs_encryption)
        }
        _ => false,
    }
}

/// In a VXLAN cluster the link takes the largest packets of running pods, and the kernel fragments the datagrams that they make.
pub fn wireguard_link(own: &Own, nodes: &BTreeMap<String, Node>) -> WireguardLink {
    let has_other_paths = own.backend == OverlayBackend::Vxlan;
    let mtus = own.addresses.iter().map(|(ip, mtu)| mtu.saturating_sub(own.backend.overhead(ip.is_ipv6())));
    let mtu = if has_other_paths { mtus.max() } else { mtus.min() };
    let ranges = nodes.get(&own.node_name).into_iter().flat_map(|node| &node.pod_cidrs);
    let addresses = ranges.copied().map(overlay_address).collect();
    WireguardLink { mtu: mtu.unwrap_or_default().max(WIREGUARD_MTU_MIN), addresses, has_other_paths }
}

fn own_links(own: &Own, ranges: &[IpNet], nodes: &BTreeMap<String, Node>) -> BTreeMap<Underlay, Link> {
    let link = |underlay: Underlay| {
        let ipv6 = underlay.is_ipv6();
        let (local, mtu) = own.address(underlay)?;
        // All nodes are on flannel's network until the last has left k3s.
        let flannel = nodes.values().filter(|node| node.is_pending).find_map(|node| node.flannel_link(ipv6));
        let former = flannel.and_then(|_| nodes.get(&own.node_name)?.flannel_link(ipv6));
        let vxlan = Vxlan {
            name: names::overlay_link(&own.instance_id, ipv6),
            alias: names::link_alias(&own.instance_id, "overlay"),
            mac: former.map_or_else(|| names::overlay_mac(&own.node_name, ipv6), |link| link.mac),
            vni: flannel.map_or(VNI, |link| link.vni),
            port: PORT,
            local,
            mtu: mtu.saturating_sub(own.backend.overhead(ipv6)),
        };
        // Both links may carry both families; the same address on two links is no harm, as neither has its subnet.
        let addresses = ranges.iter().map(|range| overlay_address(*range)).collect();
        let link = Link { vxlan, addresses, neighbours: BTreeMap::new(), forwarding: BTreeMap::new() };
        Some((underlay, link))
    };
    Underlay::ALL.into_iter().filter_map(link).gather()
}

fn through_link(out: &mut Desired, own: &Own, peer: &Node, range: IpNet) {
    let address = |underlay: Underlay| peer.tunnel_ip(underlay.is_ipv6(), own.prefers_external);
    let Some((underlay, machine)) = own.machine(peer, range) else {
        let why = if Underlay::ALL.map(address) == [None; 2] || own.addresses.is_empty() {
            "the node has no address"
        } else {
            "the two nodes have no address family in common"
        };
        out.unreachable.insert((peer.name.clone(), range, why));
        return;
    };
    let Some(link) = out.links.get_mut(&underlay) else { return };
    let flannel = peer.flannel_link(underlay.is_ipv6()).filter(|_| link.vxlan.vni != VNI);
    let mac = flannel.map_or_else(|| names::overlay_mac(&peer.name, underlay.is_ipv6()), |link| link.mac);
    let machine = flannel.filter(|_| peer.is_pending).map_or(machine, |link| link.machine);
    let gateway = overlay_address(range);
    link.neighbours.insert(gateway, mac);
    link.forwarding.insert(mac, machine);
    out.ways.insert(range, PeerRoute::Link(underlay, gateway));
}

/// The route of a range whose pair is encrypted. A running pair waits for the proof of WireGuard on the relay, or else where it is.
fn encrypted_route(out: &Desired, own: &Own, peer: &Node, range: IpNet, protection: Protection) -> Option<PeerRoute> {
    match protection {
        Protection::Unneeded | Protection::Missing => None,
        Protection::Wireguard if !own.sends_in_clear(peer, range) => Some(PeerRoute::Wireguard),
        Protection::Wireguard if !own.may_relay(protection) => None,
        Protection::Wireguard | Protection::Relay => Some(relay_route(&out.links, range).unwrap_or(PeerRoute::Nowhere)),
    }
}

fn relay_route(links: &BTreeMap<Underlay, Link>, range: IpNet) -> Option<PeerRoute> {
    let link = Underlay::of(range).into_iter().find_map(|underlay| links.get(&underlay))?;
    Some(PeerRoute::Relay { mtu: link.vxlan.mtu })
}

/// A private address behind a router may belong to another site, and packets for it would leave this one. Without its neighbour
/// entry the kernel queues the packets for such a node until it has responded to a probe, which needs only the forwarding entry.
fn withhold_unproven(out: &mut Desired, own: &Own) {
    for target in out.targets.values_mut().filter(|target| target.protection == Protection::Unneeded) {
        let Some(((underlay, _), machine)) = target.hop.zip(target.address) else { continue };
        let gateway = overlay_address(target.range);
        let is_in_subnet = own.segments.iter().any(|(_, subnet)| subnet.contains(&machine));
        target.awaits_proof = !is_in_subnet && !own.in_clear.contains(&(gateway, machine));
        if let Some(link) = out.links.get_mut(&underlay).filter(|_| target.awaits_proof) {
            link.neighbours.remove(&gateway);
        }
    }
}

/// Replaces the routes of a VXLAN cluster. Forwarding entries stay, for the probes of the direct path.
fn through_relay(out: &mut Desired, relayed: &BTreeSet<IpNet>) {
    for target in out.targets.values().filter(|target| relayed.contains(&target.range) && target.may_relay) {
        let Some(route) = relay_route(&out.links, target.range) else { continue };
        out.ways.insert(target.range, route);
        out.unreachable.retain(|(_, range, _)| *range != target.range);
    }
}

/// Makes a range that VXLAN reaches a neighbour if its node is in our subnet, and routes it directly once that is proven.
fn beside_link(out: &mut Desired, own: &Own, own_ranges: &[IpNet], peer: &Node, range: IpNet, is_metered: bool) {
    let neighbour = || {
        let machine = peer.internal_ip(range.addr().is_ipv6())?;
        let (link, _) = own.segments.iter().find(|(_, subnet)| subnet.contains(&machine))?;
        let own_range = *own_ranges.iter().find(|own| own.addr().is_ipv6() == machine.is_ipv6())?;
        probe_source(own_range).and(probe_source(range))?;
        Some(Neighbour { range, machine, link: *link, own_range, is_metered })
    };
    let fits = !peer.is_pending && out.ways.contains_key(&range) && out.neighbours.len() < NEIGHBOURS_MAX;
    let Some(neighbour) = neighbour().filter(|_| fits) else { return };
    let is_direct = own.direct.contains(&(range, neighbour.machine));
    out.neighbours.insert(neighbour, is_direct);
    let destinations = probe_source(range).map(IpNet::from).into_iter().chain(is_direct.then_some(range));
    out.ways.extend(destinations.map(|to| (to, PeerRoute::Direct(neighbour))));
}

impl Desired {
    /// The routes, given the indexes of the links. Ways over links that could not be made are left out.
    pub fn routes(
        &self,
        own: &Own,
        indexes: &BTreeMap<Underlay, u32>,
        wireguard: Option<u32>,
        relay: Option<u32>,
    ) -> Vec<Route> {
        let source_for = |range: &IpNet, addresses: &BTreeSet<IpAddr>| {
            addresses.iter().copied().find(|ip| ip.is_ipv6() == range.addr().is_ipv6())
        };
        let route = |(range, way): (&IpNet, &PeerRoute)| match way {
            PeerRoute::Nowhere => Some(Route::nowhere(*range)),
            PeerRoute::Machine(ip) => {
                let source = own.addresses.iter().map(|(own, _)| *own).find(|own| own.is_ipv6() == ip.is_ipv6());
                Some(Route { via: Some(*ip), source, ..Route::by(0, *range) })
            }
            PeerRoute::Direct(Neighbour { machine, link, own_range, .. }) => {
                // The source is an address of the VXLAN links.
                let source = Some(overlay_address(*own_range));
                (!indexes.is_empty()).then(|| Route { via: Some(*machine), source, ..Route::by(*link, *range) })
            }
            PeerRoute::Wireguard => {
                let source = source_for(range, &self.wireguard.as_ref()?.addresses);
                Some(Route { source, ..Route::by(wireguard?, *range) })
            }
            PeerRoute::Relay { mtu } => {
                let source = Some(overlay_address(self.targets.get(range)?.own_range));
                Some(Route { via: Some(overlay_address(*range)), source, mtu: Some(*mtu), ..Route::by(relay?, *range) })
            }
            PeerRoute::Link(underlay, gateway) => {
                let source = source_for(range, &self.links.get(underlay)?.addresses);
                Some(Route { via: Some(*gateway), source, ..Route::by(*indexes.get(underlay)?, *range) })
            }
        };
        self.ways.iter().filter_map(route).collect()
    }
}

impl Desired {
    /// The nodes that are reached through links, as the probe asks them.
    pub fn peers(&self, nodes: &BTreeMap<String, Node>) -> BTreeSet<Peer> {
        let peer = |node: &Node, range: &IpNet| {
            let Some(PeerRoute::Link(underlay, overlay)) = self.ways.get(range) else { return None };
            let machine = node.internal_ip(underlay.is_ipv6()).filter(|_| !node.is_pending)?;
            let mtu = self.links.get(underlay)?.vxlan.mtu;
            Some(Peer { node: node.name.clone(), machine, overlay: *overlay, mtu })
        };
        nodes.values().flat_map(|node| node.pod_cidrs.iter().filter_map(move |range| peer(node, range))).gather()
    }
}

/// Whether a route that the kernel holds is the one that was asked for: the kernel names the device where we did not.
pub fn is_same(found: &Route, wanted: &Route) -> bool {
    let device = wanted.device == 0 || found.device == wanted.device;
    device
        && (found.to, found.via, found.unreachable) == (wanted.to, wanted.via, wanted.unreachable)
        && (wanted.source.is_none() || found.source == wanted.source)
        && (wanted.mtu.is_none() || found.mtu == wanted.mtu)
}

/// Whether a route of ours is the overlay's: one to another node, not to a pod of this one and not to the Services.
pub fn is_overlay_route(route: &Route, clusters: &[IpNet]) -> bool {
    !is_pod_route(route) && clusters.iter().any(|cluster| cluster.contains(&route.to))
}

/// Whether a route of ours leads to a pod of this node.
pub fn is_pod_route(route: &Route) -> bool {
    route.to.prefix_len() == route.to.max_prefix_len() && route.via.is_none()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub fn own(backend: OverlayBackend, addresses: &[&str]) -> Own {
        let addresses = addresses.iter().map(|ip| (ip.parse().unwrap(), 1500)).collect();
        Own {
            instance_id: "0123abcd".into(),
            node_name: "a".into(),
            addresses,
            backend,
            prefers_external: false,
            cluster_cidrs: vec![net("10.42.0.0/16")],
            segments: Vec::new(),
            direct: BTreeSet::new(),
            policy: Policy { scope: Scope::None, relay: RelayMode::Off },
            relayed: BTreeSet::new(),
            in_clear: BTreeSet::new(),
            has_wireguard: false,
            has_encrypted: false,
        }
    }

    pub fn nodes(all: &[(&str, &[&str], &[&str])]) -> BTreeMap<String, Node> {
        let node = |(name, ips, cidrs): &(&str, &[&str], &[&str])| Node {
            name: (*name).to_owned(),
            internal_ips: ips.iter().map(|ip| ip.parse().unwrap()).collect(),
            pod_cidrs: cidrs.iter().map(|cidr| cidr.parse().unwrap()).collect(),
            ..Node::default()
        };
        all.iter().map(node).map(|node| (node.name.clone(), node)).collect()
    }

    pub fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    pub fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn each_family_goes_over_its_own_link_and_over_the_other_one_where_a_machine_has_only_that() {
        let ranges: &[&str] = &["10.42.1.0/24", "fd42:0:0:1::/64"];
        let nodes = nodes(&[
            ("a", &["192.0.2.1", "2001:db8::1"], &["10.42.0.0/24", "fd42::/64"]),
            ("b", &["192.0.2.2", "2001:db8::2"], ranges),
            ("c", &["192.0.2.3"], &["10.42.2.0/24", "fd42:0:0:2::/64"]),
        ]);
        let desired = desired(&own(OverlayBackend::Vxlan, &["192.0.2.1", "2001:db8::1"]), &nodes);
        assert_eq!(desired.ways[&net("10.42.0.0/24")], PeerRoute::Nowhere);
        assert_eq!(desired.ways[&net("10.42.1.0/24")], PeerRoute::Link(Underlay::V4, ip("10.42.1.1")));
        assert_eq!(desired.ways[&net("fd42:0:0:1::/64")], PeerRoute::Link(Underlay::V6, ip("fd42:0:0:1::1")));
        assert_eq!(desired.ways[&net("fd42:0:0:2::/64")], PeerRoute::Link(Underlay::V4, ip("fd42:0:0:2::1")));
        let (v4, v6) = (&desired.links[&Underlay::V4], &desired.links[&Underlay::V6]);
        assert_eq!((v4.vxlan.mtu, v6.vxlan.mtu), (1450, 1430));
        assert_eq!(v4.forwarding[&names::overlay_mac("c", false)], ip("192.0.2.3"));
        assert_eq!(v6.forwarding.len(), 1);
        assert_eq!(v4.neighbours.len(), 3, "b's IPv4 and both of c");
        assert!(desired.unreachable.is_empty());
    }

    #[test]
    fn machines_without_a_common_family_are_reported_and_an_old_name_of_this_machine_is_passed_over() {
        let nodes = nodes(&[
            ("a", &["192.0.2.1"], &["10.42.0.0/24"]),
            ("former", &["192.0.2.1"], &["10.42.9.0/24"]),
            ("six", &["2001:db8::2"], &["10.42.1.0/24"]),
        ]);
        let desired = desired(&own(OverlayBackend::Vxlan, &["192.0.2.1"]), &nodes);
        assert_eq!(desired.ways.keys().copied().collect::<Vec<_>>(), [net("10.42.0.0/24")]);
        let reported: Vec<_> = desired.unreachable.iter().map(|(node, ..)| node.as_str()).collect();
        assert_eq!(reported, ["six"]);
    }

    #[test]
    fn host_gw_is_routes_alone_and_none_is_nothing_but_the_own_range() {
        let nodes = nodes(&[
            ("a", &["192.0.2.1"], &["10.42.0.0/24"]),
            ("b", &["192.0.2.2"], &["10.42.1.0/24", "fd42:0:0:1::/64"]),
        ]);
        let own_gw = own(OverlayBackend::HostGw, &["192.0.2.1"]);
        let direct = desired(&own_gw, &nodes);
        assert!(direct.links.is_empty());
        assert_eq!(direct.ways[&net("10.42.1.0/24")], PeerRoute::Machine(ip("192.0.2.2")));
        assert_eq!(direct.unreachable.len(), 1, "IPv6 cannot go by an IPv4 machine");
        let routes = direct.routes(&own_gw, &BTreeMap::new(), None, None);
        assert_eq!(routes[1].source, Some(ip("192.0.2.1")));
        let found = Route { device: 7, ..routes[1] };
        assert!(is_same(&found, &routes[1]), "the kernel has found the device");
        let none = desired(&own(OverlayBackend::None, &["192.0.2.1"]), &nodes);
        assert_eq!(none.ways.len(), 1);
    }

    #[test]
    fn without_the_wireguard_link_no_packet_of_a_pod_leaves_the_node() {
        let nodes = nodes(&[("a", &["192.0.2.1"], &["10.42.0.0/24"]), ("b", &["192.0.2.2"], &["10.42.1.0/24"])]);
        let own = own(OverlayBackend::WireguardNative, &["192.0.2.1"]);
        let desired = desired(&own, &nodes);
        let nowhere = ["10.42.0.0/16", "10.42.0.0/24"].map(|range| Route::nowhere(net(range)));
        assert_eq!(desired.routes(&own, &BTreeMap::new(), None, None), nowhere);
        let encrypted = Route { source: Some(ip("10.42.0.1")), ..Route::by(7, net("10.42.1.0/24")) };
        assert_eq!(desired.routes(&own, &BTreeMap::new(), Some(7), None)[2..], [encrypted]);
        assert_eq!((desired.wireguard.unwrap().mtu, desired.links.len()), (1420, 0));
    }

    #[test]
    fn external_addresses_tell_apart_machines_that_share_an_internal_one() {
        let mut nodes =
            nodes(&[("a", &["192.168.1.2"], &["10.42.0.0/24"]), ("b", &["192.168.1.2"], &["10.42.1.0/24"])]);
        nodes.get_mut("b").unwrap().external_ips = vec![ip("203.0.113.2")];
        let own = Own { prefers_external: true, ..own(OverlayBackend::Vxlan, &["192.168.1.2"]) };
        let forwarding = &desired(&own, &nodes).links[&Underlay::V4].forwarding;
        assert_eq!(forwarding.values().collect::<Vec<_>>(), [&ip("203.0.113.2")]);
    }

    #[test]
    fn a_proof_counts_only_for_its_machine_and_only_in_the_subnet() {
        let nodes = nodes(&[
            ("a", &["192.0.2.1"], &["10.42.0.0/24"]),
            ("far", &["198.51.100.1"], &["10.42.1.0/24"]),
            ("moved", &["192.0.2.3"], &["10.42.2.0/24"]),
            ("proven", &["192.0.2.4"], &["10.42.3.0/24"]),
        ]);
        let proofs = [("10.42.1.0/24", "198.51.100.1"), ("10.42.2.0/24", "192.0.2.2"), ("10.42.3.0/24", "192.0.2.4")];
        let direct = proofs.map(|(range, machine)| (net(range), ip(machine))).into();
        let own =
            Own { segments: vec![(2, net("192.0.2.1/24"))], direct, ..own(OverlayBackend::Vxlan, &["192.0.2.1"]) };
        let ways = desired(&own, &nodes).ways.into_iter().filter(|(_, way)| matches!(way, PeerRoute::Direct(_)));
        let expected = ["10.42.2.255/32", "10.42.3.0/24", "10.42.3.255/32"].map(net);
        assert_eq!(ways.map(|(to, _)| to).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn only_ranges_within_the_cluster_are_the_overlays() {
        let clusters = [net("10.42.0.0/16")];
        for (to, ours) in
            [("10.42.1.0/24", true), ("10.42.1.7/32", false), ("10.43.0.0/16", false), ("0.0.0.0/0", false)]
        {
            assert_eq!(is_overlay_route(&Route::by(1, net(to)), &clusters), ours, "{to}");
        }
    }

    #[test]
    fn links_have_the_identity_of_flannels_until_no_node_is_pending() {
        let node = |name: &str, number: u8, is_pending: bool| {
            let annotations = serde_json::json!({
                "flannel.alpha.coreos.com/backend-data": format!(r#"{{"VNI":1,"VtepMAC":"02:00:00:00:00:0{number}"}}"#),
                "flannel.alpha.coreos.com/public-ip": format!("198.51.100.{number}"),
                (coracle_apimachinery::migration::PENDING): is_pending.then_some("true"),
            });
            let json = serde_json::json!({
                "metadata": {"name": name, "annotations": annotations}, "spec": {"podCIDR": format!("10.42.{number}.0/24")},
                "status": {"addresses": [{"type": "InternalIP", "address": format!("192.0.2.{number}")}]},
            });
            (name.to_owned(), Node::parse(json.to_string().as_bytes()).unwrap())
        };
        let own = Own { segments: vec![(2, net("192.0.2.1/24"))], ..own(OverlayBackend::Vxlan, &["192.0.2.1"]) };
        let plan =
            |is_pending| desired(&own, &[node("a", 1, false), node("b", 2, false), node("c", 3, is_pending)].into());
        let (mixed, moved, mac) = (plan(true), plan(false), |number: u8| [2, 0, 0, 0, 0, number]);
        let link = &mixed.links[&Underlay::V4];
        assert_eq!((link.vxlan.vni, link.vxlan.mac, mixed.neighbours.len()), (1, mac(1), 1));
        assert_eq!(link.forwarding, BTreeMap::from([(mac(2), ip("192.0.2.2")), (mac(3), ip("198.51.100.3"))]));
        let link = &moved.links[&Underlay::V4];
        assert_eq!((link.vxlan.vni, link.vxlan.mac, moved.neighbours.len()), (VNI, names::overlay_mac("a", false), 2));
        assert_eq!(link.forwarding[&names::overlay_mac("c", false)], ip("192.0.2.3"));
    }
}
