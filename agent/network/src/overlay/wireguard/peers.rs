//! Which peers the WireGuard link needs, and where they are tried. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, SystemTime};

use coracle_apimachinery::ordering::{Gather, Order};
use coracle_common::overlay::WIREGUARD_PORT;

use super::discovery::Contact;
use crate::netlink::wireguard::{Change, Device, Peer};
use crate::nodes::Node;
use crate::overlay::encryption::{Protection, protection};
use crate::overlay::plan::Own;

/// Seconds. Keeps the mapping in a NAT open, and makes the kernel start a handshake with each new peer.
const KEEPALIVE: u16 = 25;
/// WireGuard's Reject-After-Time: a peer that is reachable has completed a handshake within it.
const SESSION_LIFETIME: Duration = Duration::from_secs(180);

/// What the relay means for the endpoint of a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detour {
    /// Its datagrams go to the proxy at this address.
    Relayed(SocketAddr),
    /// No server relays to it, so WireGuard's own search applies.
    RelayLost,
    /// It has left the relay for this endpoint.
    Returning(SocketAddr),
}

/// What follows from the nodes.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Removals come last, so that a range moves to its new key without a gap.
    pub changes: Vec<Change>,
    /// Nodes that are left out because another node has their key.
    pub duplicates: Vec<String>,
}

/// The changes that give `device` the other nodes as peers. With `try_next`, silent peers move on to their next address.
pub fn plan(
    own: &Own,
    nodes: &BTreeMap<String, Node>,
    device: &Device,
    detours: &BTreeMap<String, Detour>,
    now: SystemTime,
    try_next: bool,
) -> Plan {
    let has_ranges = |peer: &Peer, node: &Node| node.pod_cidrs.iter().any(|range| peer.allowed.contains(range));
    let encrypted = own.peers(nodes).filter(|node| protection(own, nodes, node) == Protection::Wireguard);
    let mut others: Vec<_> = encrypted.filter_map(|node| Some((node.public_key?, node))).collect();
    // A node that copies a key must not displace its owner.
    others.order_by_key(|(key, node)| !device.peers.get(key).is_some_and(|peer| has_ranges(peer, node)));
    let (mut plan, mut keys) = (Plan::default(), BTreeSet::new());
    for (key, node) in others {
        if device.public_key == Some(key) || !keys.insert(key) {
            plan.duplicates.push(node.name.clone());
            continue;
        }
        let found = device.peers.get(&key);
        // Only the entry of its former key knows where a node behind NAT is.
        let known = found.or_else(|| device.peers.values().find(|peer| has_ranges(peer, node) && is_alive(peer, now)));
        let detour = detours.get(&node.name).copied();
        let endpoint = endpoint(known, &candidates(own, node), detour, now, try_next);
        let endpoint = endpoint.filter(|endpoint| found.is_none_or(|peer| peer.endpoint != Some(*endpoint)));
        // The relay has no UDP mapping to keep open.
        let keepalive = if matches!(detour, Some(Detour::Relayed(_))) { 0 } else { KEEPALIVE };
        let allowed = node.pod_cidrs.iter().copied().collect();
        let wanted = Peer { endpoint, allowed, keepalive, handshake: None };
        if endpoint.is_some() || found.is_none_or(|peer| peer.allowed != wanted.allowed || peer.keepalive != keepalive)
        {
            plan.changes.push(Change::Peer(key, wanted));
        }
    }
    plan.changes.extend(device.peers.keys().filter(|key| !keys.contains(*key)).copied().map(Change::Remove));
    plan
}

/// What the search for direct paths needs to know of the other nodes.
pub(super) fn contacts(
    own: &Own,
    nodes: &BTreeMap<String, Node>,
    device: &Device,
    detours: &BTreeMap<String, Detour>,
    now: SystemTime,
) -> BTreeMap<String, Contact> {
    let is_metered = nodes.get(&own.node_name).is_some_and(|node| node.is_metered);
    let contact = |node: &Node| {
        let alive = device.peers.get(&node.public_key?).filter(|peer| is_alive(peer, now));
        let observed = match detours.get(&node.name) {
            Some(Detour::Relayed(_)) => None,
            Some(Detour::Returning(direct)) => Some(*direct),
            Some(Detour::RelayLost) | None => alive.and_then(|peer| peer.endpoint).filter(|it| !is_proxy(*it)),
        };
        let contact = Contact {
            range: *node.pod_cidrs.first()?,
            published: candidates(own, node),
            observed,
            is_relayed: own.relays(node),
            is_metered: is_metered || node.is_metered,
        };
        Some((node.name.clone(), contact))
    };
    own.peers(nodes).filter_map(contact).gather()
}

/// Where the datagrams for a peer are to go.
fn endpoint(
    known: Option<&Peer>,
    candidates: &[SocketAddr],
    detour: Option<Detour>,
    now: SystemTime,
    try_next: bool,
) -> Option<SocketAddr> {
    let current = known.and_then(|peer| peer.endpoint);
    let is_silent = !known.is_some_and(|peer| is_alive(peer, now));
    match detour {
        Some(Detour::Relayed(proxy)) => Some(proxy),
        Some(Detour::Returning(direct)) if is_silent || current.is_none_or(is_proxy) => Some(direct),
        // The proxy has closed, or belonged to an earlier process.
        None if current.is_some_and(is_proxy) => candidates.first().copied(),
        _ if current.is_none() || try_next && is_silent => {
            let next = candidates.iter().skip_while(|one| Some(**one) != current).nth(1);
            next.or(candidates.first()).copied()
        }
        _ => current,
    }
}

fn is_proxy(endpoint: SocketAddr) -> bool {
    endpoint.ip().is_loopback()
}

/// A clock that was set back errs towards keeping an endpoint.
fn is_alive(peer: &Peer, now: SystemTime) -> bool {
    peer.handshake.is_some_and(|at| now.duration_since(at).unwrap_or_default() < SESSION_LIFETIME)
}

/// The addresses at which a node may be reachable from here, the preferred one first.
fn candidates(own: &Own, node: &Node) -> Vec<SocketAddr> {
    let (internal, external) = (&node.internal_ips, &node.external_ips);
    let (first, second) = if own.prefers_external { (external, internal) } else { (internal, external) };
    let is_usable = |ip: &&IpAddr| own.addresses.iter().any(|(own, _)| own.is_ipv6() == ip.is_ipv6() && own != *ip);
    let mut seen = BTreeSet::new();
    let usable = first.iter().chain(second).filter(is_usable).filter(|ip| seen.insert(**ip));
    usable.map(|ip| SocketAddr::new(*ip, WIREGUARD_PORT)).collect()
}

#[cfg(test)]
mod tests {
    use coracle_common::overlay::OverlayBackend;

    use super::*;
    use crate::netlink::wireguard::PublicKey;
    use crate::overlay::plan::tests::{nodes, own};

    const NOW: SystemTime = SystemTime::UNIX_EPOCH;
    const KEY: PublicKey = PublicKey([1; 32]);

    fn cluster() -> (Own, BTreeMap<String, Node>) {
        let mut nodes = nodes(&[
            ("a", &["192.0.2.1"], &["10.42.0.0/24"]),
            ("keyless", &["192.0.2.3"], &["10.42.3.0/24"]),
            ("nat", &["192.168.1.2", "fd00::2"], &["10.42.1.0/24"]),
        ]);
        let nat = nodes.get_mut("nat").unwrap();
        (nat.public_key, nat.external_ips) = (Some(KEY), vec![[203, 0, 113, 2].into()]);
        (own(OverlayBackend::WireguardNative, &["192.0.2.1"]), nodes)
    }

    fn peer(endpoint: &str, handshake: Option<SystemTime>) -> Peer {
        let allowed = ["10.42.1.0/24".parse().unwrap()].into();
        Peer { endpoint: endpoint.parse().ok(), allowed, keepalive: KEEPALIVE, handshake }
    }

    fn device(peer: Peer) -> Device {
        Device { peers: [(KEY, peer)].into(), ..Device::default() }
    }

    #[test]
    fn the_addresses_of_a_silent_peer_are_tried_in_turn_and_a_learnt_one_is_kept() {
        let (mut own, nodes) = cluster();
        let (internal, external, learnt) = ("192.168.1.2:51820", "203.0.113.2:51820", "203.0.113.2:4000");
        let set = |endpoint| vec![Change::Peer(KEY, peer(endpoint, None))];
        for (found, now, try_next, expected) in [
            (Device::default(), NOW, false, set(internal)),
            (device(peer(internal, None)), NOW, false, vec![]),
            (device(peer(internal, None)), NOW, true, set(external)),
            (device(peer(external, None)), NOW, true, set(internal)),
            (device(peer(learnt, Some(NOW))), NOW, true, vec![]),
            (device(peer(learnt, Some(NOW))), NOW + SESSION_LIFETIME, true, set(internal)),
        ] {
            assert_eq!(plan(&own, &nodes, &found, &BTreeMap::new(), now, try_next).changes, expected, "{found:?}");
        }
        own.prefers_external = true;
        assert_eq!(plan(&own, &nodes, &Device::default(), &BTreeMap::new(), NOW, false).changes, set(external));
    }

    #[test]
    fn a_new_key_inherits_the_endpoint_before_the_old_one_goes() {
        let ((own, mut nodes), new) = (cluster(), PublicKey([2; 32]));
        nodes.get_mut("nat").unwrap().public_key = Some(new);
        let changes =
            plan(&own, &nodes, &device(peer("203.0.113.2:4000", Some(NOW))), &BTreeMap::new(), NOW, false).changes;
        assert_eq!(changes, [Change::Peer(new, peer("203.0.113.2:4000", None)), Change::Remove(KEY)]);
    }

    #[test]
    fn the_endpoint_follows_the_relay_and_never_stays_at_a_closed_proxy() {
        let (own, nodes) = cluster();
        let [proxy, internal, punched] = ["127.0.0.1:4000", "192.168.1.2:51820", "203.0.113.2:4000"];
        let relayed = Some(Detour::Relayed(proxy.parse().unwrap()));
        let returning = Some(Detour::Returning(punched.parse().unwrap()));
        for (current, detour, now, expected) in [
            (punched, relayed, NOW, Some(Peer { keepalive: 0, ..peer(proxy, None) })),
            (proxy, returning, NOW, Some(peer(punched, None))),
            (internal, returning, NOW, None),
            (proxy, None, NOW, Some(peer(internal, None))),
            (proxy, Some(Detour::RelayLost), NOW, None),
            (punched, Some(Detour::RelayLost), NOW, None),
            (proxy, Some(Detour::RelayLost), NOW + SESSION_LIFETIME, Some(peer(internal, None))),
        ] {
            let detours = BTreeMap::from_iter(detour.map(|detour| ("nat".to_owned(), detour)));
            let changes = plan(&own, &nodes, &device(peer(current, Some(NOW))), &detours, now, true).changes;
            assert_eq!(changes, Vec::from_iter(expected.map(|peer| Change::Peer(KEY, peer))), "{current}, {detour:?}");
        }
    }

    #[test]
    fn a_copied_key_does_not_displace_its_owner() {
        let (own, mut nodes) = cluster();
        nodes.get_mut("keyless").unwrap().public_key = Some(KEY);
        let plan = plan(&own, &nodes, &device(peer("203.0.113.2:4000", Some(NOW))), &BTreeMap::new(), NOW, false);
        assert_eq!(plan, Plan { changes: vec![], duplicates: vec!["keyless".into()] });
    }
}
