//! The nodes that this one cannot reach at their own addresses, which are behind NAT or a firewall, or only in clear. Pure.
//!
//! Such an address may lead to another machine from here, or even to this one. The node's address on the overlay is unique and
//! takes the path of its pods, so it replaces the other wherever the name of the node is known. The connections of the machine
//! itself are never diverted, because they carry the overlay.

use std::net::IpAddr;

use coracle_apimachinery::address::is_private;
use coracle_apimachinery::client::watch::Event;
use coracle_apimachinery::collections::{OrdMap, OrdSet};
use coracle_common::overlay::OverlayBackend;

use crate::nodes::Node;
use crate::overlay::paths::{Encryption, Path, PeerPath};
use crate::overlay::plan::overlay_address;

/// The own address of a node, and its address of the same family on the overlay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Detour {
    pub address: IpAddr,
    pub overlay: IpAddr,
}

/// The addresses that are replaced. It has no node while this one reaches its peers at their own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Detours {
    pub(crate) by_node: OrdMap<String, Vec<Detour>>,
    /// The addresses that several nodes have.
    pub(crate) shared: OrdSet<IpAddr>,
    /// How the other nodes may reach this one in turn.
    pub(crate) own: Vec<Detour>,
}

impl Detours {
    /// The address that leads to `ip` on a node.
    pub fn resolve(&self, node: &str, ip: IpAddr) -> IpAddr {
        let mut detours = self.by_node.get(node).into_iter().flatten();
        detours.find(|detour| detour.address == ip).map_or(ip, |detour| detour.overlay)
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
    nodes: OrdMap<String, Vec<Detour>>,
    /// What the list in progress has not shown yet.
    unseen: OrdSet<String>,
    current: Detours,
}

impl Tracker {
    pub fn new(own_name: String, backend: OverlayBackend) -> Self {
        Self {
            own_name,
            backend,
            is_enabled: false,
            nodes: OrdMap::new(),
            unseen: OrdSet::new(),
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
                true
            }
            Event::Applied(object) => {
                self.unseen.remove(&object.name);
                let Ok(node) = Node::parse(&object.json) else { return false };
                let detours = detours_of(&node);
                self.nodes.insert(object.name.clone(), detours.clone()) != Some(detours)
            }
            Event::Deleted(object) => self.nodes.remove(&object.name).is_some(),
        }
    }

    /// Returns the detours if they have changed.
    pub fn update(&mut self, paths: &OrdMap<String, PeerPath>) -> Option<Detours> {
        let own = self.nodes.get(&self.own_name).cloned().unwrap_or_default();
        let mut next = Detours::default();
        for (name, path) in paths {
            if let Some(peer) = self.nodes.get(name)
                && (self.is_encrypted(path) || (self.is_enabled && self.needs_detour(name, peer, path, &own)))
            {
                next.by_node.insert(name.clone(), peer.clone());
            }
        }
        if !next.by_node.is_empty() {
            let mut seen = OrdSet::new();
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
        NODES.into_iter().enumerate().map(|(number, (name, address))| {
            let node = json!({
                "spec": {"podCIDR": format!("10.42.{number}.0/24")},
                "status": {"addresses": [{"type": "InternalIP", "address": address}]},
            });
            let json = node.to_string().into();
            Event::Applied(RawObject { namespace: String::new(), name: name.into(), uid: String::new(), json })
        })
    }

    fn tracker(backend: OverlayBackend) -> Tracker {
        let mut tracker = Tracker::new("here".into(), backend);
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
        let paths = OrdMap::from([entry("office", Path::Direct, "172.16.0.2")]);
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
        let paths = OrdMap::from([entry("twin", Path::Checking, "192.168.1.10")]);
        assert!(tracker.update(&paths).is_some());
        tracker.is_enabled = false;
        assert_eq!(tracker.update(&paths), Some(Detours::default()));
    }
}
