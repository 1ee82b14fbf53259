//! Sequences of decisions. An address is written as its link, its IP and its properties.

use std::time::{Duration, Instant};

use ipnet::IpNet;

use super::choice::{Candidate, Choice, Evidence, Lifetime, Observed};

const DOCKER: &str = "docker0 172.17.0.1";
const UPLINK: &str = "eth1 172.31.0.2 default";
const LAN: &str = "eth0 192.0.2.7";

struct Node {
    choice: Choice,
    is_only_server: bool,
    start: Instant,
}

impl Node {
    fn new() -> Node {
        Node { choice: Choice::default(), is_only_server: false, start: Instant::now() }
    }

    fn in_cluster() -> Node {
        let mut node = Node::new();
        assert_eq!(node.at(0, &[DOCKER, "eth0 192.0.2.7 default reached=0"]), "192.0.2.7");
        node
    }

    fn upgraded(known: &str) -> Node {
        Node { choice: Choice::expecting(known.parse().ok()), ..Node::new() }
    }

    fn restart(&mut self) {
        self.choice = serde_json::from_slice(&serde_json::to_vec(&self.choice).unwrap()).unwrap();
    }

    fn at(&mut self, second: u64, machine: &[&str]) -> String {
        let machine: Vec<Candidate> = machine.iter().map(|text| self.candidate(text)).collect();
        let now = self.start + Duration::from_secs(second);
        let observed =
            Observed { machine: &machine, families: &[false, true], is_only_server: self.is_only_server, now };
        self.choice = self.choice.next(&observed);
        let published = self.choice.published();
        assert_eq!(self.choice.next(&observed).published(), published, "the decision is stable");
        published.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
    }

    fn candidate(&self, text: &str) -> Candidate {
        let words: Vec<&str> = text.split(' ').collect();
        let reached = text.split_once("reached=").map(|(_, at)| self.start + Duration::from_secs(at.parse().unwrap()));
        let usual_prefix = if words[1].contains(':') { 64 } else { 24 };
        let network: IpNet = words[1].parse().or_else(|_| format!("{}/{usual_prefix}", words[1]).parse()).unwrap();
        Candidate {
            link: words[0].to_owned(),
            ip: network.addr(),
            network,
            lifetime: match words.get(2).copied() {
                Some("temporary") => Lifetime::Temporary,
                Some("deprecated") => Lifetime::Deprecated,
                _ => Lifetime::Stable,
            },
            has_carrier: !words.contains(&"unplugged"),
            is_tunnel: words[0] == "tun0",
            is_default: words.contains(&"default"),
            evidence: reached.map(|at| Evidence { first: at, last: at }),
        }
    }
}

#[test]
fn another_link_is_not_adopted_without_new_evidence() {
    let mut node = Node::in_cluster();
    for second in [5, 50, 5000] {
        assert_eq!(node.at(second, &[DOCKER, UPLINK, "tun0 100.64.0.1 reached=1"]), "192.0.2.7");
    }
    assert_eq!(node.at(5001, &[DOCKER, UPLINK, "eth0 198.51.100.9"]), "198.51.100.9");
}

#[test]
fn a_boot_waits_for_the_lease_or_for_evidence() {
    for (late, expected) in [(LAN, "192.0.2.7"), ("eth2 198.51.100.9 reached=2", "198.51.100.9")] {
        let mut node = Node::in_cluster();
        node.restart();
        assert_eq!(node.at(1, &[DOCKER, UPLINK]), "");
        assert!(node.choice.is_pending());
        assert_eq!(node.at(2, &[DOCKER, UPLINK, late]), expected);
        assert!(!node.choice.is_pending());
    }
}

#[test]
fn a_boot_without_a_saved_choice_waits_for_the_known_subnet_for_a_while() {
    for (second, late, expected) in [
        (2, LAN, "192.0.2.7"),
        (2, "eth0 192.0.2.8", "192.0.2.8"),
        (2, "eth2 198.51.100.9 reached=2", "198.51.100.9"),
        (120, "eth2 198.51.100.9", ""),
        (121, "eth2 198.51.100.9", "172.31.0.2"),
    ] {
        let mut node = Node::upgraded("192.0.2.7");
        assert_eq!(node.at(1, &[DOCKER, UPLINK]), "");
        assert!(node.choice.is_pending());
        assert_eq!(node.at(second, &[DOCKER, UPLINK, late]), expected);
    }
}

#[test]
fn an_upgrade_does_not_keep_the_bridge_that_an_earlier_version_chose() {
    assert_eq!(Node::upgraded("172.17.0.1").at(0, &[DOCKER, "eth0 192.0.2.7 default"]), "192.0.2.7");
}

#[test]
fn a_floating_address_does_not_replace_a_lease() {
    for floating in ["eth0 192.0.2.6/32", "eth0 192.0.2.6/32 default", "eth0 192.0.2.6/32 reached=1"] {
        for (is_only_server, meanwhile) in [(false, "192.0.2.7"), (true, "172.17.0.1")] {
            let mut node = Node { is_only_server, ..Node::in_cluster() };
            assert_eq!(node.at(1, &[floating, DOCKER]), "192.0.2.7");
            assert_eq!(node.at(50, &[floating, DOCKER]), meanwhile);
            node.restart();
            assert_eq!(node.at(51, &[floating, DOCKER, "eth0 192.0.2.99"]), "192.0.2.99");
        }
    }
}

#[test]
fn a_lease_may_be_a_single_address() {
    let mut node = Node::in_cluster();
    assert_eq!(node.at(1, &["eth0 198.51.100.9/32 default reached=1"]), "198.51.100.9");
    assert_eq!(node.at(2, &["eth0 198.51.100.10/32"]), "198.51.100.10");
}

#[test]
fn a_node_moves_on_evidence_and_returns_even_after_a_restart() {
    let wireless = "wlan0 198.51.100.9 default reached=1";
    for (back, expected) in [(LAN, "192.0.2.7"), ("eth0 192.0.2.8 reached=99", "192.0.2.8")] {
        let mut node = Node::in_cluster();
        assert_eq!(node.at(1, &["eth0 192.0.2.7 unplugged", wireless]), "192.0.2.7");
        assert_eq!(node.at(11, &["eth0 192.0.2.7 unplugged", wireless]), "198.51.100.9");
        node.restart();
        assert_eq!(node.at(99, &[back, wireless]), expected);
    }
}

#[test]
fn the_default_route_corrects_a_guess_for_good() {
    let mut node = Node::new();
    node.at(0, &[DOCKER]);
    let lan = "eth0 192.0.2.7 default reached=1";
    assert_eq!(node.at(1, &[DOCKER, lan]), "192.0.2.7");
    assert_eq!(node.at(2, &["docker0 172.17.0.1 reached=2", lan]), "192.0.2.7");
}

#[test]
fn connections_over_another_link_replace_an_address_only_while_it_is_lost() {
    let mut node = Node::new();
    let machine = ["eth0 192.0.2.7 default", "virbr0 192.168.122.1 reached=0"];
    assert_eq!(node.at(0, &machine), "192.0.2.7");
    assert_eq!(node.at(500, &machine), "192.0.2.7");
    let outage = ["virbr0 192.168.122.1 reached=501"];
    node.at(501, &outage);
    assert_eq!(node.at(511, &outage), "192.168.122.1");
    assert_eq!(node.at(512, &machine), "192.0.2.7");
}

#[test]
fn a_restart_follows_a_confirmed_default_route_except_into_a_tunnel() {
    for (link, expected) in [("tun0", "192.0.2.7"), ("eth1", "100.64.0.1")] {
        let mut node = Node::in_cluster();
        let other = format!("{link} 100.64.0.1 default reached=100");
        node.restart();
        assert_eq!(node.at(140, &[LAN, &other]), "192.0.2.7");
        assert_eq!(node.at(160, &[LAN, &other]), expected);
        assert_eq!(node.at(170, &["eth0 192.0.2.7 reached=170", &other]), "192.0.2.7");
    }
}

#[test]
fn a_lone_machine_uses_what_it_has_and_returns() {
    let mut node = Node::new();
    assert_eq!(node.at(0, &["virbr0 192.168.122.1"]), "192.168.122.1");
    assert_eq!(node.at(1, &["virbr0 192.168.122.1", "eth0 192.0.2.7 default"]), "192.0.2.7");
    assert_eq!(node.at(2, &[LAN, UPLINK]), "192.0.2.7");
    assert_eq!(node.at(2, &[LAN, "tun0 100.64.0.1 default"]), "192.0.2.7");
    assert_eq!(node.at(3, &[DOCKER]), "192.0.2.7");
    assert_eq!(node.at(13, &[DOCKER]), "172.17.0.1");
    assert_eq!(node.at(14, &[DOCKER, LAN]), "192.0.2.7");
}

#[test]
fn the_only_server_has_an_address_for_its_own_pods_during_an_outage() {
    for (guess, ip) in [(DOCKER, "172.17.0.1"), (UPLINK, "172.31.0.2")] {
        let mut node = Node { is_only_server: true, ..Node::in_cluster() };
        assert_eq!(node.at(1, &[guess]), "192.0.2.7");
        assert_eq!(node.at(11, &[guess]), ip);
        assert_eq!(node.choice.awaited().unwrap().1, "eth0");
        assert_eq!(node.at(45, &[guess, LAN]), "192.0.2.7");
        assert_eq!(node.choice.awaited(), None);
    }
}

#[test]
fn the_only_server_returns_to_a_new_lease_without_a_default_route() {
    let mut node = Node { is_only_server: true, ..Node::in_cluster() };
    node.at(1, &[DOCKER]);
    assert_eq!(node.at(11, &[DOCKER]), "172.17.0.1");
    assert_eq!(node.at(45, &[DOCKER, "eth0 192.0.2.8"]), "192.0.2.8");
}

#[test]
fn the_only_server_boots_with_any_address_and_returns() {
    for (guess, ip) in [(DOCKER, "172.17.0.1"), (UPLINK, "172.31.0.2")] {
        for (lease, expected) in [(LAN, "192.0.2.7"), ("eth0 192.0.2.8 default", "192.0.2.8")] {
            let mut node = Node { is_only_server: true, ..Node::in_cluster() };
            node.restart();
            assert_eq!(node.at(1, &[guess]), ip);
            assert_eq!(node.at(2, &[lease, guess]), expected);
        }
    }
}

#[test]
fn a_late_ipv6_family_gets_the_stable_address_of_its_prefix() {
    let mut node = Node::in_cluster();
    let private = "eth0 2001:db8::abcd temporary default reached=1";
    let machine = [LAN, private, "eth0 2001:db8::abcc deprecated", "eth0 fd00::7", "eth0 2001:db8::7"];
    assert_eq!(node.at(1, &machine), "192.0.2.7 2001:db8::7");
    assert_eq!(node.at(99, &[LAN, "eth0 fd00::7", "eth0 2001:db8::7 deprecated"]), "192.0.2.7 2001:db8::7");
}
