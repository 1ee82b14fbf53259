use coracle_apimachinery::defaults::POD_ENCRYPTION;
use ipnet::IpNet;
use serde_json::json;

use super::*;
use crate::netlink::wireguard::PublicKey;
use crate::overlay::plan::tests::{ip, net, nodes, own};
use crate::overlay::plan::{PeerRoute, desired};

const RELAY: PeerRoute = PeerRoute::Relay { mtu: 1450 };

fn range() -> IpNet {
    net("10.42.1.0/24")
}

fn vxlan() -> PeerRoute {
    PeerRoute::Link(Underlay::V4, ip("10.42.1.1"))
}

/// Two current nodes with WireGuard.
fn pair(ours: &[&str], theirs: &[&str], relay: RelayMode) -> (Own, BTreeMap<String, Node>) {
    let mut nodes = nodes(&[("a", ours, &["10.42.0.0/24"]), ("b", theirs, &["10.42.1.0/24"])]);
    let peer = nodes.get_mut("b").unwrap();
    peer.encrypts = true;
    peer.public_key = Some(PublicKey([1; 32]));
    let policy = Policy { scope: Scope::Public, relay };
    (Own { policy, has_wireguard: true, ..own(OverlayBackend::Vxlan, ours) }, nodes)
}

fn public_pair(relay: RelayMode) -> (Own, BTreeMap<String, Node>) {
    pair(&["198.51.100.1"], &["203.0.113.1"], relay)
}

#[test]
fn only_private_addresses_and_one_ipv6_link_need_no_encryption() {
    for (a, b, is_covered) in [
        ("10.0.0.1", "192.168.1.1", false),
        ("172.31.0.1", "100.127.0.1", false),
        ("fd00::1", "fd01::1", false),
        ("2001:db8:0:1::1", "2001:db8:0:1::2", false),
        ("2001:db8:0:1::1", "2001:db8:0:2::1", true),
        ("fd00::1", "2001:db8::1", true),
        ("192.168.1.1", "198.51.100.1", true),
        ("198.51.100.1", "198.51.100.2", true),
        ("10.0.0.1", "172.32.0.1", true),
        ("100.64.0.1", "100.128.0.1", true),
    ] {
        for (a, b) in [(ip(a), ip(b)), (ip(b), ip(a))] {
            assert_eq!(Scope::Public.covers(a, b), is_covered, "{a} and {b}");
            assert!(Scope::All.covers(a, b));
            assert!(!Scope::None.covers(a, b));
        }
    }
}

#[test]
fn an_unknown_scope_is_an_error_and_counts_as_the_default() {
    let namespace = |value: &str| json!({"metadata": {"annotations": {POD_ENCRYPTION: value}}});
    assert_eq!(Scope::of(&namespace("all")), Ok(Scope::All));
    assert_eq!(Scope::of(&namespace("none")), Ok(Scope::None));
    assert_eq!(Scope::of(&namespace("no")).unwrap_err().to_string(), r#"expected public, all or none, but found "no""#);
    assert_eq!(Policy::of(&namespace("no")), Policy { scope: Scope::Public, relay: RelayMode::EncryptionOnly });
}

#[test]
fn every_address_that_would_carry_a_range_counts() {
    let (own, mut nodes) = pair(&["10.0.0.1", "2001:db8:1::1"], &["10.0.1.1", "2001:db8:2::1"], RelayMode::On);
    assert!(!is_needed(&own, &nodes, &nodes["b"]));
    nodes.get_mut("b").unwrap().pod_cidrs.push(net("fd42:0:0:1::/64"));
    assert!(is_needed(&own, &nodes, &nodes["b"]));
    nodes.get_mut("b").unwrap().is_pending = true;
    assert!(!is_needed(&own, &nodes, &nodes["b"]), "flannel cannot encrypt");

    for name in ["a", "b"] {
        let (own, mut nodes) = pair(&["10.0.0.1"], &["10.0.1.1"], RelayMode::On);
        nodes.get_mut(name).unwrap().external_ips = vec![ip("203.0.113.1")];
        assert!(!is_needed(&own, &nodes, &nodes["b"]));
        nodes.get_mut(name).unwrap().internal_ips.clear();
        assert!(is_needed(&own, &nodes, &nodes["b"]), "{name} has only an external address");
    }
}

#[test]
fn a_public_pair_stays_clear_only_without_any_means() {
    let current: fn(&mut Node) = |_| {};
    let starting: fn(&mut Node) = |node| node.public_key = None;
    let without: fn(&mut Node) = |node| node.lacks_wireguard = true;
    let earlier: fn(&mut Node) = |node| *node = Node { public_key: None, encrypts: false, ..node.clone() };
    for (number, (peer, has_wireguard, expected)) in [
        (current, true, [Protection::Wireguard; 3]),
        (starting, true, [Protection::Relay, Protection::Relay, Protection::Wireguard]),
        (without, true, [Protection::Relay, Protection::Relay, Protection::Missing]),
        (current, false, [Protection::Relay, Protection::Relay, Protection::Missing]),
        (earlier, true, [Protection::Relay, Protection::Missing, Protection::Missing]),
    ]
    .into_iter()
    .enumerate()
    {
        let found = [RelayMode::On, RelayMode::EncryptionOnly, RelayMode::Off].map(|relay| {
            let (own, mut nodes) = public_pair(relay);
            peer(nodes.get_mut("b").unwrap());
            protection(&Own { has_wireguard, ..own }, &nodes, &nodes["b"])
        });
        assert_eq!(found, expected, "row {number}");
    }
}

#[test]
fn an_encrypted_pair_has_no_clear_path_even_without_its_links() {
    for (has_wireguard, route) in [(false, RELAY), (true, PeerRoute::Wireguard)] {
        let (own, nodes) = pair(&["198.51.100.1"], &["198.51.100.2"], RelayMode::On);
        let own = Own { has_wireguard, segments: vec![(2, net("198.51.100.1/24"))], ..own };
        let plan = desired(&own, &nodes);
        assert_eq!(plan.ways[&range()], route);
        assert_eq!(plan.links[&Underlay::V4].forwarding, BTreeMap::new());
        assert_eq!(plan.neighbours, BTreeMap::new());
        assert_eq!(plan.wireguard.as_ref().map(|link| link.mtu), has_wireguard.then_some(1450));
        let routes = plan.routes(&own, &BTreeMap::new(), None, None);
        let unreachable = routes.iter().filter(|route| route.unreachable).map(|route| route.to);
        assert_eq!(Vec::from_iter(unreachable), ["10.42.0.0/16", "10.42.0.0/24"].map(net));
    }
}

#[test]
fn a_running_pair_takes_wireguard_only_after_its_proof() {
    for (relay, meanwhile) in [(RelayMode::On, RELAY), (RelayMode::EncryptionOnly, RELAY), (RelayMode::Off, vxlan())] {
        let (mut own, nodes) = public_pair(relay);
        own.in_clear.insert((ip("10.42.1.1"), ip("203.0.113.1")));
        for _ in 0..2 {
            let plan = desired(&own, &nodes);
            assert_eq!(plan.ways[&range()], meanwhile, "{relay:?}");
            own.record(&plan);
        }
        assert_eq!(may_send_in_clear(&own, &nodes, &nodes["b"]), relay == RelayMode::Off);
        if relay == RelayMode::Off {
            own.take_proof(&desired(&own, &nodes).targets[&range()]);
        } else {
            own.relayed.clear();
        }
        assert_eq!(desired(&own, &nodes).ways[&range()], PeerRoute::Wireguard, "{relay:?}");
        assert!(!may_send_in_clear(&own, &nodes, &nodes["b"]));
    }
}

#[test]
fn a_private_address_behind_a_router_gets_no_pod_traffic_until_its_node_has_responded() {
    let (mut own, mut nodes) = pair(&["192.168.1.2"], &["192.168.2.2"], RelayMode::On);
    let is_open =
        |own: &Own, nodes: &BTreeMap<String, Node>| !desired(own, nodes).links[&Underlay::V4].neighbours.is_empty();
    assert!(!is_open(&own, &nodes));
    let plan = desired(&own, &nodes);
    assert_eq!(plan.ways[&range()], vxlan());
    assert!(!plan.ways.contains_key(&net("10.42.0.0/16")));
    own.take_proof(&plan.targets[&range()]);
    assert!(is_open(&own, &nodes));
    nodes.get_mut("b").unwrap().internal_ips = vec![ip("192.168.3.2")];
    assert!(!is_open(&own, &nodes));
    own.segments = vec![(2, net("192.168.1.2/16"))];
    assert!(is_open(&own, &nodes));
}
