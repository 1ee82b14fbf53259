//! The nodes that this one cannot reach at their own addresses, which are behind NAT or a firewall, or only in clear. Pure.
//!
//! Such an address may lead to another machine from here, or even to this one. The node's address on the overlay is unique and
//! takes the path of its pods, so it replaces the other wherever the name of the node is known. The connections of the machine
//! itself are never diverted, because they carry the overlay.
//!
//! An endpoint can arrive before its Node, or before the path to that node. It is withheld meanwhile if it may need encryption.
//! The same holds while a node changes its address, and its Node, its path and its pods do not agree yet.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use coracle_apimachinery::address::is_private;
use coracle_apimachinery::client::watch::Event;
use coracle_common::overlay::OverlayBackend;
use coracle_common::overlay::paths::{Encryption, Path, PeerPath};
use coracle_common::overlay::scope::Scope;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::nodes::Node;
use crate::overlay::plan::overlay_address;

/// The own address of a node, and its address of the same family on the overlay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Detour {
    pub address: IpAddr,
    pub overlay: IpAddr,
}

/// The addresses that are replaced. It has no node while this one reaches its peers at their own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Detours {
    pub(crate) by_node: BTreeMap<String, Vec<Detour>>,
    /// The addresses that several nodes have.
    pub(crate) shared: BTreeSet<IpAddr>,
    /// How the other nodes may reach this one in turn.
    pub(crate) own: Vec<Detour>,
    /// It is `None` without an overlay, and then no node can get a detour.
    pub(crate) overlay: Option<Overlay>,
}

/// What shows whether an address may still get a detour.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Overlay {
    pub pod_ranges: PodRanges,
    scope: Scope,
    own_addresses: Vec<IpAddr>,
    /// The nodes that are known to have a detour, or to need none.
    decided: BTreeSet<String>,
    /// Those of the other nodes that have a path.
    addresses: BTreeMap<String, Addresses>,
}

/// The addresses that the pods of a node can have, according to its Node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Addresses {
    machine: Vec<IpAddr>,
    /// The internal addresses, if Coracle's agent runs there.
    of_agent: Vec<IpAddr>,
    pods: PodRanges,
}

impl Addresses {
    /// Whether a pod with this address shows that the node is moving. A virtual kubelet's pods have other addresses for good, and so
    /// do `hostNetwork` pods if a cloud lists no internal address of their family.
    fn contradict(&self, ip: IpAddr) -> bool {
        let has_family = self.of_agent.iter().any(|known| known.is_ipv6() == ip.is_ipv6());
        has_family && !self.machine.contains(&ip) && !self.pods.contains(ip)
    }
}

/// Ranges on an overlay, whose addresses never get a detour.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "Vec<String>", try_from = "Vec<String>")]
pub struct PodRanges(pub Vec<IpNet>);

impl PodRanges {
    /// Whether one of them has the address.
    pub fn contains(&self, ip: IpAddr) -> bool {
        self.0.iter().any(|range| range.contains(&ip))
    }
}

impl From<PodRanges> for Vec<String> {
    fn from(ranges: PodRanges) -> Self {
        ranges.0.iter().map(ToString::to_string).collect()
    }
}

impl TryFrom<Vec<String>> for PodRanges {
    type Error = ipnet::AddrParseError;

    fn try_from(texts: Vec<String>) -> Result<Self, Self::Error> {
        texts.iter().map(|text| text.parse()).collect::<Result<_, _>>().map(Self)
    }
}

impl Detours {
    /// The address that leads to `ip` on a node.
    pub fn resolve(&self, node: &str, ip: IpAddr) -> IpAddr {
        let mut detours = self.by_node.get(node).into_iter().flatten();
        detours.find(|detour| detour.address == ip).map_or(ip, |detour| detour.overlay)
    }

    /// The own address of the node whose detour leads to `overlay`.
    pub(crate) fn replaced_by(&self, overlay: IpAddr) -> Option<IpAddr> {
        self.by_node.values().flatten().find(|detour| detour.overlay == overlay).map(|detour| detour.address)
    }

    /// Only the detours around addresses that may lead to another machine. Nothing is withheld.
    pub(crate) fn only_ambiguous(&self) -> Self {
        let mut by_node = self.by_node.clone();
        for (node, detours) in &mut by_node {
            detours.retain(|detour| self.is_ambiguous(node, detour.address));
        }
        Self { by_node, shared: self.shared.clone(), ..Self::default() }
    }

    /// Whether an address is outside the pod ranges of an overlay, so that it may be a node's own.
    pub(crate) fn may_replace(&self, ip: IpAddr) -> bool {
        self.overlay.as_ref().is_some_and(|overlay| !overlay.pod_ranges.contains(ip))
    }

    /// Whether an endpoint on a node must wait, because it could be reached in clear or on another machine.
    ///
    /// Only the primary address of a pod (`is_of_pod`) has to agree with the Node. Other endpoints may name any address for good.
    pub(crate) fn withholds(&self, node: &str, ip: IpAddr, is_of_pod: bool) -> bool {
        let Some(overlay) = self.overlay.as_ref().filter(|_| self.may_replace(ip)) else { return false };
        let is_covered = |own: &IpAddr| own.is_ipv6() == ip.is_ipv6() && overlay.scope.covers(*own, ip);
        let needs_encryption = overlay.own_addresses.iter().any(is_covered);
        if is_of_pod && overlay.addresses.get(node).is_some_and(|known| known.contradict(ip)) {
            return needs_encryption || self.by_node.contains_key(node);
        }
        needs_encryption && !overlay.decided.contains(node)
    }

    /// Whether a machine that responds at this address of a node may be another one.
    pub(crate) fn is_ambiguous(&self, node: &str, ip: IpAddr) -> bool {
        self.by_node.contains_key(node) && (is_private(ip) || self.shared.contains(&ip))
    }
}

/// Derives the [`Detours`] from the Nodes and the paths to them.
pub(crate) struct Tracker {
    own_name: String,
    backend: OverlayBackend,
    /// The cluster has the switch `relay`.
    pub is_enabled: bool,
    /// The pairs that need encryption.
    pub scope: Scope,
    /// The cluster's ranges, while an overlay carries them.
    pub pod_ranges: Option<PodRanges>,
    /// This node's addresses at the start, which count until its Node is known.
    first_addresses: Vec<IpAddr>,
    nodes: BTreeMap<String, Vec<Detour>>,
    addresses: BTreeMap<String, Addresses>,
    /// The nodes that still run k3s, which get no path.
    pending: BTreeSet<String>,
    /// What the list in progress has not shown yet.
    unseen: BTreeSet<String>,
    current: Detours,
}

impl Tracker {
    pub fn new(own_name: String, backend: OverlayBackend, first_addresses: Vec<IpAddr>) -> Self {
        Self {
            own_name,
            backend,
            is_enabled: false,
            scope: Scope::default(),
            pod_ranges: None,
            first_addresses,
            nodes: BTreeMap::new(),
            addresses: BTreeMap::new(),
            pending: BTreeSet::new(),
            unseen: BTreeSet::new(),
            current: Detours::default(),
        }
    }

    /// Takes an event of the Nodes, and returns whether their addresses may have changed.
    pub fn take(&mut self, event: &Event) -> bool {
        match event {
            Event::Restarted => {
                self.unseen.extend(self.nodes.keys().cloned());
                false
            }
            Event::Synced => {
                let gone = std::mem::take(&mut self.unseen);
                self.nodes.retain(|name, _| !gone.contains(name));
                self.addresses.retain(|name, _| !gone.contains(name));
                self.pending.retain(|name| !gone.contains(name));
                true
            }
            Event::Applied(object) => {
                self.unseen.remove(&object.name);
                let Ok(node) = Node::parse(&object.json) else { return false };
                let detours = detours_of(&node);
                let is_pending_changed = if node.is_pending {
                    self.pending.insert(object.name.clone())
                } else {
                    self.pending.remove(&object.name)
                };
                let of_agent = if node.encrypts { node.internal_ips.clone() } else { Vec::new() };
                let machine = [node.internal_ips, node.external_ips].concat();
                let addresses = Addresses { machine, of_agent, pods: PodRanges(node.pod_cidrs) };
                let has_moved = self.addresses.insert(object.name.clone(), addresses.clone()) != Some(addresses);
                let are_detours_changed = self.nodes.insert(object.name.clone(), detours.clone()) != Some(detours);
                are_detours_changed || has_moved || is_pending_changed
            }
            Event::Deleted(object) => {
                self.pending.remove(&object.name);
                self.addresses.remove(&object.name);
                self.nodes.remove(&object.name).is_some()
            }
        }
    }

    /// Returns the detours if they have changed.
    pub fn update(&mut self, paths: &BTreeMap<String, PeerPath>) -> Option<Detours> {
        let own = self.nodes.get(&self.own_name).cloned().unwrap_or_default();
        let mut next = Detours { overlay: self.overlay(&own, paths), ..Detours::default() };
        for (name, path) in paths {
            if let Some(peer) = self.nodes.get(name)
                && (self.is_encrypted(path) || (self.is_enabled && self.needs_detour(name, peer, path, &own)))
            {
                next.by_node.insert(name.clone(), peer.clone());
            }
        }
        if !next.by_node.is_empty() {
            let mut seen = BTreeSet::new();
            let addresses = self.nodes.values().flatten().map(|detour| detour.address);
            next.shared.extend(addresses.filter(|address| !seen.insert(*address)));
        }
        // With WireGuard, a peer may see or assume a NAT that this node cannot see, and then only that peer takes a detour.
        let has_wireguard_peer = self.backend == OverlayBackend::WireguardNative && !paths.is_empty();
        if (self.is_enabled && has_wireguard_peer) || !next.by_node.is_empty() {
            next.own = own;
        }
        if next == self.current {
            return None;
        }
        self.current.clone_from(&next);
        Some(next)
    }

    fn overlay(&self, own: &[Detour], paths: &BTreeMap<String, PeerPath>) -> Option<Overlay> {
        let pod_ranges = self.pod_ranges.clone()?;
        let own_addresses = if own.is_empty() {
            self.first_addresses.clone()
        } else {
            own.iter().map(|detour| detour.address).collect()
        };
        let mut decided: BTreeSet<String> = self.pending.iter().chain([&self.own_name]).cloned().collect();
        let mut addresses = BTreeMap::new();
        for (name, path) in paths {
            let Some((detours, known)) = self.nodes.get(name).zip(self.addresses.get(name)) else { continue };
            // With `wireguard-native`, a path may lead to the address of a NAT, and is always encrypted.
            let is_outdated =
                self.backend == OverlayBackend::Vxlan && path.address.is_some_and(|ip| !known.machine.contains(&ip));
            if !detours.is_empty() && !is_outdated {
                decided.insert(name.clone());
            }
            addresses.insert(name.clone(), known.clone());
        }
        Some(Overlay { pod_ranges, scope: self.scope, own_addresses, decided, addresses })
    }

    /// Traffic to the pods of a node's own network then shares the encryption. With the backend `wireguard-native`, a peer of an
    /// earlier release accepts a detour only while the switch is on.
    fn is_encrypted(&self, path: &PeerPath) -> bool {
        let is_accepted = self.is_enabled || self.backend == OverlayBackend::Vxlan;
        is_accepted && path.needs_encryption && path.encryption > Some(Encryption::None)
    }

    fn needs_detour(&self, name: &str, peer: &[Detour], path: &PeerPath, own: &[Detour]) -> bool {
        let has = |address: IpAddr| peer.iter().any(|detour| detour.address == address);
        if path.path.uses_relay() || own.iter().any(|detour| has(detour.address)) {
            return true;
        }
        if path.path != Path::Direct {
            // The silence of a node does not show that its address has become usable.
            return self.current.by_node.contains_key(name);
        }
        let is_peer_behind_nat = path.address.is_some_and(|address| !has(address));
        self.assumes_nat(own, peer) || (self.backend == OverlayBackend::WireguardNative && is_peer_behind_nat)
    }

    /// A public peer would see a private node at the address of its NAT, which it does not know as a node's.
    fn assumes_nat(&self, node: &[Detour], peer: &[Detour]) -> bool {
        let is_in_private_network = |node: &[Detour]| node.iter().any(|detour| is_private(detour.address));
        self.backend == OverlayBackend::WireguardNative && is_in_private_network(node) && !is_in_private_network(peer)
    }
}

fn detours_of(node: &Node) -> Vec<Detour> {
    let detours = node.pod_cidrs.iter().filter_map(|range| {
        let address = node.tunnel_ip(range.addr().is_ipv6(), false)?;
        Some(Detour { address, overlay: overlay_address(*range) })
    });
    detours.collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use coracle_apimachinery::client::watch::RawObject;
    use serde_json::json;

    use super::*;
    use crate::overlay::encryption::FEATURE;

    const NODES: [(&str, &str); 5] = [
        ("here", "192.168.1.10"),
        ("twin", "192.168.1.10"),
        ("home", "192.168.1.11"),
        ("office", "172.16.0.2"),
        ("vps", "198.51.100.1"),
    ];

    pub fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    /// The pod ranges are numbered in the order of [`NODES`].
    pub fn events() -> impl Iterator<Item = Event> {
        NODES.into_iter().enumerate().map(|(number, (name, address))| applied(name, number, address))
    }

    fn applied(name: &str, number: usize, address: &str) -> Event {
        let addresses = json!([{"type": "InternalIP", "address": address}]);
        with_status(name, number, &json!({"addresses": addresses, "declaredFeatures": [FEATURE]}))
    }

    fn with_status(name: &str, number: usize, status: &serde_json::Value) -> Event {
        let node = json!({"spec": {"podCIDR": format!("10.42.{number}.0/24")}, "status": status});
        let json = node.to_string().into();
        Event::Applied(RawObject { namespace: String::new(), name: name.into(), uid: String::new(), json })
    }

    fn tracker(backend: OverlayBackend) -> Tracker {
        let mut tracker = Tracker::new("here".into(), backend, Vec::new());
        tracker.is_enabled = true;
        events().for_each(|event| assert!(tracker.take(&event)));
        tracker
    }

    fn entry(node: &str, path: Path, address: &str) -> (String, PeerPath) {
        let address = Some(ip(address));
        (
            node.into(),
            PeerPath {
                path,
                address,
                round_trip_micros: None,
                obstacle: None,
                server: None,
                encryption: None,
                needs_encryption: false,
            },
        )
    }

    /// The detours of the node `here` while all others are relayed.
    pub fn relayed() -> Detours {
        let paths = NODES[1..].iter().map(|(name, address)| entry(name, Path::Relayed, address)).collect();
        tracker(OverlayBackend::Vxlan).update(&paths).unwrap()
    }

    /// The detours of the node `here` while `vps` joins: before its Node, before its path, and with an encrypted path.
    pub fn joining() -> [Detours; 3] {
        let mut tracker = Tracker::new("here".into(), OverlayBackend::Vxlan, vec![ip("192.168.1.10")]);
        tracker.pod_ranges = Some(PodRanges(vec!["10.42.0.0/16".parse().unwrap()]));
        let unknown = tracker.update(&BTreeMap::new()).unwrap();
        events().for_each(|event| assert!(tracker.take(&event)));
        tracker.update(&BTreeMap::new());
        let without_path = tracker.current.clone();
        let (name, path) = entry("vps", Path::Checking, "198.51.100.1");
        let path = PeerPath { encryption: Some(Encryption::Tls), needs_encryption: true, ..path };
        [unknown, without_path, tracker.update(&[(name, path)].into()).unwrap()]
    }

    #[test]
    fn only_what_may_need_encryption_is_withheld() {
        let [unknown, ..] = joining();
        assert!(unknown.withholds("vps", ip("198.51.100.1"), false));
        for (node, address) in [("vps", "10.42.4.7"), ("home", "192.168.1.11"), ("here", "198.51.100.1")] {
            assert!(!unknown.withholds(node, ip(address), true), "{address} on {node}");
        }
        let mut tracker = tracker(OverlayBackend::Vxlan);
        let withholds = |tracker: &mut Tracker| {
            tracker.update(&BTreeMap::new());
            tracker.current.withholds("k3s", ip("198.51.100.9"), true)
        };
        assert!(!withholds(&mut tracker), "there is no overlay");
        tracker.pod_ranges = Some(PodRanges(Vec::new()));
        assert!(withholds(&mut tracker));
        tracker.scope = Scope::None;
        assert!(!withholds(&mut tracker), "the encryption is off");
        tracker.scope = Scope::Public;
        let json = json!({"metadata": {"annotations": {"migration.coracle.io/pending": ""}}}).to_string().into();
        tracker.take(&Event::Applied(RawObject {
            namespace: String::new(),
            name: "k3s".into(),
            uid: String::new(),
            json,
        }));
        assert!(!withholds(&mut tracker), "flannel cannot encrypt");
    }

    #[test]
    fn a_pod_on_a_host_that_moves_is_withheld_until_its_node_and_its_path_agree() {
        let (old, new) = ("192.168.1.11", "203.0.113.7");
        let mut tracker = tracker(OverlayBackend::Vxlan);
        // The node's range lies outside those that this node has started with.
        tracker.pod_ranges = Some(PodRanges(vec!["10.42.0.0/24".parse().unwrap()]));
        let private = BTreeMap::from([entry("home", Path::Direct, old)]);
        let before = tracker.update(&private).unwrap();
        assert!(before.withholds("home", ip(new), true));
        assert!(!before.withholds("home", ip(new), false), "a manual endpoint may have any address");
        assert!(!before.withholds("home", ip("192.168.1.12"), true), "the pair stays private");

        assert!(tracker.take(&applied("home", 2, new)));
        assert!(tracker.update(&private).unwrap().withholds("home", ip(new), true));

        let (name, path) = entry("home", Path::Direct, new);
        let path = PeerPath { encryption: Some(Encryption::Wireguard), needs_encryption: true, ..path };
        let after = tracker.update(&[(name, path)].into()).unwrap();
        assert_eq!(after.resolve("home", ip(new)), ip("10.42.2.1"));
        for (address, is_withheld) in [(new, false), (old, true), ("10.42.2.7", false)] {
            assert_eq!(after.withholds("home", ip(address), true), is_withheld, "{address}");
        }
    }

    #[test]
    fn a_pod_whose_address_its_node_never_lists_is_not_withheld() {
        for (kind, features, pod, is_withheld) in [
            ("InternalIP", vec![FEATURE], "172.16.0.4", true),
            ("InternalIP", vec![], "172.16.0.4", false),
            ("ExternalIP", vec![FEATURE], "172.16.0.4", false),
            ("InternalIP", vec![FEATURE], "2001:db8::4", false),
        ] {
            let mut tracker = tracker(OverlayBackend::Vxlan);
            tracker.pod_ranges = Some(PodRanges(vec!["10.42.0.0/16".parse().unwrap()]));
            let status =
                json!({"addresses": [{"type": kind, "address": "198.51.100.1"}], "declaredFeatures": features});
            tracker.take(&with_status("vps", 4, &status));
            let detours = tracker.update(&[entry("vps", Path::Relayed, "198.51.100.1")].into()).unwrap();
            assert_eq!(detours.withholds("vps", ip(pod), true), is_withheld, "{pod} on {status}");
        }
    }

    #[test]
    fn only_private_addresses_of_these_nodes_are_ambiguous() {
        let detours = relayed().only_ambiguous();
        assert_eq!(detours.resolve("home", ip("192.168.1.11")), ip("10.42.2.1"));
        assert_eq!(detours.resolve("vps", ip("198.51.100.1")), ip("198.51.100.1"));
        assert!(!joining()[0].only_ambiguous().withholds("vps", ip("198.51.100.1"), true));
    }

    #[test]
    fn only_the_own_address_of_the_named_node_is_replaced() {
        let detours = relayed();
        assert_eq!(detours.resolve("twin", ip("192.168.1.10")), ip("10.42.1.1"));
        assert_eq!(detours.resolve("here", ip("192.168.1.10")), ip("192.168.1.10"));
        assert_eq!(detours.resolve("twin", ip("10.42.1.7")), ip("10.42.1.7"));
    }

    #[test]
    fn a_detour_lasts_until_the_node_is_reached_at_its_address() {
        let mut tracker = tracker(OverlayBackend::Vxlan);
        for (path, has_detour) in [
            (Path::Unreachable, false),
            (Path::Relayed, true),
            (Path::RelayLost, true),
            (Path::Unreachable, true),
            (Path::Direct, false),
        ] {
            tracker.update(&[entry("home", path, "192.168.1.11")].into());
            assert_eq!(tracker.current != Detours::default(), has_detour, "{path:?}");
        }
    }

    #[test]
    fn wireguard_through_nat_needs_detours_at_both_ends() {
        for (backend, node, address, has_detour) in [
            (OverlayBackend::WireguardNative, "home", "192.168.1.11", false),
            (OverlayBackend::WireguardNative, "home", "198.51.100.2", true),
            (OverlayBackend::WireguardNative, "vps", "198.51.100.1", true),
            (OverlayBackend::Vxlan, "vps", "198.51.100.1", false),
        ] {
            let detours = tracker(backend).update(&[entry(node, Path::Direct, address)].into());
            assert_eq!(detours.unwrap_or_default().by_node.contains_key(node), has_detour, "{node} at {address}");
        }
    }

    #[test]
    fn a_wireguard_node_accepts_detours_although_it_sees_no_nat() {
        let paths = BTreeMap::from([entry("office", Path::Direct, "172.16.0.2")]);
        let mut tracker = tracker(OverlayBackend::WireguardNative);
        for (name, address, overlay) in [("here", "192.168.1.10", "10.42.0.1"), ("vps", "198.51.100.1", "10.42.4.1")] {
            tracker.own_name = name.into();
            let own = vec![Detour { address: ip(address), overlay: ip(overlay) }];
            assert_eq!(tracker.update(&paths), Some(Detours { own, ..Detours::default() }), "{name}");
        }
        tracker.is_enabled = false;
        assert_eq!(tracker.update(&paths), Some(Detours::default()));
    }

    #[test]
    fn an_encrypted_pair_has_a_detour_also_without_the_switch() {
        for (encryption, has_detour) in [(Encryption::Wireguard, true), (Encryption::None, false)] {
            let mut tracker = tracker(OverlayBackend::Vxlan);
            tracker.is_enabled = false;
            let (name, path) = entry("vps", Path::Direct, "198.51.100.1");
            let path = PeerPath { encryption: Some(encryption), needs_encryption: true, ..path };
            assert_eq!(tracker.update(&[(name, path)].into()).is_some(), has_detour, "{encryption:?}");
        }
    }

    #[test]
    fn a_node_with_only_an_external_address_has_a_detour() {
        let (address, pod_cidrs) = (ip("198.51.100.1"), vec!["10.42.1.0/24".parse().unwrap()]);
        let node = Node { external_ips: vec![address], pod_cidrs, ..Node::default() };
        assert_eq!(detours_of(&node), [Detour { address, overlay: ip("10.42.1.1") }]);
    }

    #[test]
    fn a_cluster_without_the_switch_has_no_detours() {
        let mut tracker = tracker(OverlayBackend::Vxlan);
        let paths = BTreeMap::from([entry("twin", Path::Checking, "192.168.1.10")]);
        assert!(tracker.update(&paths).is_some());
        tracker.is_enabled = false;
        assert_eq!(tracker.update(&paths), Some(Detours::default()));
    }
}
