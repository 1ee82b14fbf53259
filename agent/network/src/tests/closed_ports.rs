//! What is read from a firewall's rules, against what the kernel does with a connection.

use super::*;
use crate::diagnosis::Firewalls;

/// What a ruleset does to TCP port 80.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Port {
    Open,
    Closed,
    /// Closed to the client, but perhaps not to others.
    Restricted,
}

use Port::{Closed, Open, Restricted};

/// Arguments of iptables after `-P INPUT DROP` and `-N own`.
const IPTABLES: [(Port, &str); 12] = [
    (Closed, "-A INPUT -i lo -j ACCEPT; -A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT"),
    (Closed, "-A INPUT -m state --state ESTABLISHED -j ACCEPT; -A INPUT -p udp --dport 80 -j ACCEPT"),
    (Closed, "-A INPUT -j own; -A own -m addrtype --dst-type LOCAL -j RETURN; -A own -j DROP"),
    (Closed, "-A INPUT -p tcp -m multiport --dports 22,81:443 -j ACCEPT; -A INPUT -p tcp ! --syn -j ACCEPT"),
    (Closed, "-P INPUT ACCEPT; -A INPUT -j own; -A own ! -i lo -p tcp --dport 80 -m comment --comment x -j REJECT"),
    (Closed, "-A INPUT -g own; -A INPUT -j ACCEPT"),
    (Open, "-A INPUT -j own; -A own -p tcp -m multiport --dports 22,70:90 -j ACCEPT"),
    (Open, "-A INPUT -p tcp ! --syn -j ACCEPT; -A INPUT -i wir+ -m conntrack --ctstate NEW -p tcp --syn -j ACCEPT"),
    (Open, "-A INPUT -p tcp ! --dport 22 -m limit --limit 100/s -j ACCEPT"),
    (Open, "-P INPUT ACCEPT; -A INPUT -p tcp --dport 23 -j DROP; -A INPUT -m mark --mark 1 -j DROP"),
    (Open, "-P INPUT ACCEPT; -A INPUT -i unused -j DROP; -A INPUT -p tcp"),
    (Restricted, "-A INPUT -p tcp --dport 80 -m mark --mark 1 -j ACCEPT"),
];

/// For IPv4 only.
const IPTABLES_ADDRESSES: [(Port, &str); 7] = [
    (Closed, "-A INPUT -s 10.43.0.0/16 -j ACCEPT; -A INPUT -s 10.42.0.0/15 -j ACCEPT"),
    (Restricted, "-A INPUT -s 10.0.0.0/8 -j ACCEPT"),
    (Closed, "-A INPUT -s 10.42.3.0/25 -j ACCEPT"),
    (Closed, "-A INPUT -s 10.42.0.0/16 -j ACCEPT; -A INPUT -d 224.0.0.0/4 -j ACCEPT"),
    (Open, "-A INPUT -s 192.0.2.0/24 -j ACCEPT"),
    (Open, "-A INPUT ! -s 10.42.0.0/16 -d 192.0.2.1 -j ACCEPT"),
    (Restricted, "-A INPUT -s 198.51.100.0/24 -p tcp --dport 80 -j ACCEPT"),
];

/// The rules of a chain whose policy is to drop. The chain `web` accepts ports 80 and 443.
const NFTABLES: [(Port, &str); 15] = [
    (Closed, "ip saddr 10.43.0.0/16 accept; ip saddr 10.42.0.0/15 accept; ip saddr 10.42.0.7 accept"),
    (Closed, "ct state { established, related } accept; iif lo accept; tcp dport 22 accept"),
    (Closed, "ct state vmap { established : accept, invalid : drop }; ct status dnat accept"),
    (Closed, "tcp dport { 1-79, 81-65535 } accept; meta l4proto { icmp, udp } accept; tcp dport 81-90 accept"),
    (Closed, "iifname vmap { lo : accept, unused : jump web }; iifname cv* accept; ip saddr 10.42.0.0/16 accept"),
    (Closed, "tcp dport 80 log counter reject; accept"),
    (Closed, "meta nfproto ipv6 jump web; ip6 daddr fe80::/64 accept"),
    (Open, "iifname vmap { lo : accept, wire : goto web }"),
    (Open, "tcp dport { 22, 70-90 } accept"),
    (Open, "ct state established accept; tcp dport != { 22, 23 } ct state new accept"),
    (Open, "ip protocol . tcp dport { tcp . 80, tcp . 22 } accept"),
    (Open, "ip saddr vmap { 192.0.2.2 : jump web }"),
    (Open, "ct state established accept; fib saddr . iif oif missing drop; tcp flags syn / fin,syn,rst,ack jump web"),
    (Restricted, "ip saddr { 198.51.100.1, 203.0.113.0/24 } jump web"),
    (Restricted, "ip saddr 192.0.2.2 drop; accept"),
];

struct Lan {
    node: Space,
    client: Space,
    target: String,
}

impl Lan {
    fn new(ipv6: bool) -> Self {
        let (node, client) = (Space::new(), Space::new());
        [&node, &client].into_iter().for_each(Space::without_duplicate_address_detection);
        node.wire("wire", &client, "wire".into());
        let [own, other] = if ipv6 { ["2001:db8::1/64", "2001:db8::2/64"] } else { ["192.0.2.1/24", "192.0.2.2/24"] };
        node.address("wire", own);
        client.address("wire", other);
        let target = if ipv6 { "[2001:db8::1]:80" } else { "192.0.2.1:80" }.to_owned();
        node.serve(target.parse().unwrap(), "host");
        client.ask(&target).unwrap();
        Self { node, client, target }
    }

    fn remedy(&self, peer: Option<&str>) -> Option<String> {
        let peer = peer.map(|peer| peer.parse().unwrap());
        let cluster = ["10.42.0.0/16", "10.43.0.0/16"].map(|range| range.parse().unwrap());
        self.node.run(move || Firewalls::closed_port(80, "tcp", peer, &cluster))
    }

    fn expect(&self, port: Port, rules: &str) {
        let remedy = self.remedy(None);
        assert_eq!(remedy.is_some(), port == Closed, "{rules}: {remedy:?}");
        if port != Open {
            assert!(self.client.probe(&self.target).is_err(), "{rules}");
        }
        remedy.iter().flat_map(|all| all.split("; ")).for_each(|command| drop(self.node.command(command)));
        if port != Restricted {
            assert!(self.client.ask(&self.target).is_ok() && self.remedy(None).is_none(), "{rules}: {remedy:?}");
        }
    }
}

#[test]
fn iptables_is_blamed_only_for_what_it_drops() {
    if !is_root() {
        return;
    }
    for program in ["iptables-nft", "iptables-legacy", "ip6tables-legacy"] {
        let ipv6 = program.starts_with("ip6");
        let lan = Lan::new(ipv6);
        // Neighbour discovery passes the chain too.
        let start = format!("-F; -X; -P INPUT DROP; -N own; -A INPUT -p {} -j ACCEPT", if ipv6 { 58 } else { 1 });
        for (port, rules) in IPTABLES.iter().chain(IPTABLES_ADDRESSES.iter().filter(|_| !ipv6)) {
            for arguments in start.split("; ").chain(rules.split("; ")) {
                lan.node.command(&format!("{program} -w {arguments}"));
            }
            lan.expect(*port, &format!("{program} {rules}"));
        }
    }
}

#[test]
fn nftables_is_blamed_only_for_what_it_drops() {
    if !is_root() {
        return;
    }
    let lan = Lan::new(false);
    let load = |flags: &str, rules: &str| {
        lan.node.command("nft flush ruleset");
        lan.node.command(&format!(
            "nft table inet own {{ {flags} chain web {{ tcp dport {{ 80, 443 }} accept; }}; \
             chain input {{ type filter hook input priority 0; policy drop; {rules}; }}; }}"
        ));
    };
    for (port, rules) in NFTABLES {
        load("", rules);
        lan.expect(port, rules);
    }
    // A neighbour's address decides; that of a machine behind a router may be translated.
    let blamed = ["192.0.2.2", "192.0.2.3", "198.51.100.1"].map(|peer| lan.remedy(Some(peer)).is_some());
    assert_eq!(blamed, [true, false, false]);
    load("flags dormant;", "drop");
    lan.expect(Open, "dormant");
}

#[test]
fn a_rule_for_more_than_the_pods_may_admit_clients() {
    if !is_root() {
        return;
    }
    for program in ["iptables-nft", "iptables-legacy"] {
        let lan = Lan::new(false);
        lan.node.command(&format!("{program} -w -P INPUT DROP"));
        for (prefix, is_closed) in [(17, true), (16, true), (12, false), (8, false)] {
            lan.node.command(&format!("{program} -w -F"));
            lan.node.command(&format!("{program} -w -A INPUT -s 10.0.0.0/{prefix} -j ACCEPT"));
            let remedy =
                lan.node.run(|| Firewalls::closed_to_clients(80, &[], &["10.0.0.0/16".parse().unwrap()], None));
            assert_eq!(remedy.is_some(), is_closed, "{program} /{prefix}");
        }
    }
}

#[test]
fn an_open_vpn_admits_peers_but_no_clients() {
    if !is_root() {
        return;
    }
    let lan = Lan::new(false);
    lan.node.wire("vpn", &lan.client, "vpn".into());
    lan.node.address("vpn", "203.0.113.1/24");
    lan.client.address("vpn", "203.0.113.2/24");
    lan.node.command("iptables-nft -A INPUT ! -i vpn -j DROP");
    let is_closed = |node_ip: &str| {
        let node_ips = [node_ip.parse().unwrap()];
        lan.node.run(move || Firewalls::closed_to_clients(80, &node_ips, &[], None)).is_some()
    };
    assert_eq!([is_closed("192.0.2.1"), is_closed("203.0.113.1")], [true, false]);
    lan.node.command("ip route add default via 192.0.2.2 dev wire onlink");
    assert!(is_closed("203.0.113.1"));
    assert_eq!(lan.remedy(Some("198.51.100.1")), None);
}
