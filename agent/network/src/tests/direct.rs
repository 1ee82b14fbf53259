//! Direct routes between nodes on one segment.

use std::net::IpAddr;

use super::cluster::{Cluster, Families, at, can_vxlan};
use super::*;

/// Two nodes with a strict `rp_filter`, and a pod on each.
struct Pair {
    cluster: Cluster,
    pods: Vec<(Space, Vec<IpAddr>)>,
}

impl Pair {
    /// `direct`: which nodes try direct routes. One that does not behaves as an earlier version.
    fn new(instance: &str, families: Families, direct: &[usize], prepare: impl FnOnce(&Cluster)) -> Self {
        let cluster = Cluster::with_direct_routing(instance, families, 2, direct);
        for host in &cluster.hosts {
            host.node.run(|| std::fs::write("/proc/sys/net/ipv4/conf/all/rp_filter", "1").unwrap());
        }
        prepare(&cluster);
        cluster.tell_all();
        Self { pods: cluster.pods(), cluster }
    }

    /// For each family and direction.
    fn direct(&self) -> Vec<bool> {
        let of = |from: usize| {
            let route = move |ip| self.cluster.hosts[from].node.command(&format!("ip route get {ip}"));
            self.pods[1 - from].1.iter().map(move |ip| route(ip).contains("dev wire"))
        };
        of(0).chain(of(1)).collect()
    }

    fn await_routes(&self, direct: bool) {
        until(&format!("direct routes: {direct}"), || self.direct().iter().all(|is| *is == direct));
        self.assert_connected();
    }

    fn assert_connected(&self) {
        for (from, to) in [(0, 1), (1, 0)] {
            for (source, destination) in self.pods[from].1.iter().zip(&self.pods[to].1) {
                assert_eq!(self.pods[from].0.ask(&at(destination, 8080)).unwrap().1, source.to_string());
            }
        }
    }
}

/// As a cloud does, the switch drops what a machine sends from an address that is not its own.
fn filter_sources(cluster: &Cluster, pods: &str) {
    cluster.switch.command("nft add table netdev cloud");
    cluster.switch.command("nft add chain netdev cloud in { type filter hook ingress device port1 priority 0 ; }");
    cluster.switch.command(&format!("nft add rule netdev cloud in ip saddr {pods} counter drop"));
}

#[test]
fn neighbours_route_directly_and_pods_see_the_same_sources() {
    if !can_vxlan() {
        return;
    }
    let pair = Pair::new("0000d1a", Families::Both, &[1, 2], |_| ());
    let cluster = &pair.cluster;
    cluster.service("web", &format!(r#""type":"NodePort","clusterIP":"10.43.0.50",{TCP_80}"#));
    cluster.slice("web", TO_8080, &[(&pair.pods[1].1[0].to_string(), "n2")]);
    pair.await_routes(true);
    cluster.settle();
    for host in &cluster.hosts {
        host.node.command("nft add table inet test");
        host.node.command("nft add chain inet test in { type filter hook prerouting priority 0 ; }");
        host.node.command("nft add rule inet test in udp dport 8472 drop");
    }
    pair.assert_connected();
    assert_eq!(cluster.outside.ask("192.0.2.1:30080").unwrap().1, "10.42.1.1");
    for (pod, seen) in pair.pods[1].1.iter().zip(["10.42.1.1", "fd42:0:0:1::1"]) {
        assert_eq!(cluster.hosts[0].node.ask(&at(pod, 8080)).unwrap().1, seen);
    }
    let Host { node, network, proxy, overlay, config, directory } = { pair }.cluster.hosts.remove(0);
    drop((network, proxy, overlay));
    until("the teardown leaves no route", || {
        teardown(&config.instance_id, directory.path()).is_empty()
            && !node.command("ip route").contains("10.42.")
            && !node.command("ip -6 route").contains("fd42:")
    });
}

#[test]
fn a_segment_that_filters_sources_keeps_vxlan_also_when_it_starts_later() {
    if !can_vxlan() {
        return;
    }
    let pair = Pair::new("0000d1b", Families::V4, &[1, 2], |cluster| filter_sources(cluster, "10.42.0.0/16"));
    let switch = &pair.cluster.switch;
    until("probes are dropped", || !switch.command("nft list ruleset").contains("packets 0 "));
    pair.await_routes(false);
    switch.command("nft delete table netdev cloud");
    pair.await_routes(true);
    filter_sources(&pair.cluster, "10.42.0.0/16");
    pair.await_routes(false);
}

#[test]
fn a_segment_that_passes_only_icmp_and_vxlan_keeps_vxlan() {
    if !can_vxlan() {
        return;
    }
    let pair = Pair::new("0000d1e", Families::V4, &[1, 2], |cluster| {
        filter_sources(cluster, "10.42.0.0/16");
        cluster.switch.command("nft insert rule netdev cloud in ip protocol icmp accept");
    });
    until("probes are dropped", || !pair.cluster.switch.command("nft list ruleset").contains("packets 0 "));
    pair.await_routes(false);
}

#[test]
fn a_machine_that_starts_to_masquerade_its_link_returns_to_vxlan() {
    if !can_vxlan() {
        return;
    }
    let pair = Pair::new("0000d1f", Families::Both, &[1, 2], |_| ());
    pair.await_routes(true);
    let router = &pair.cluster.hosts[0].node;
    router.command("nft add table inet router");
    router.command("nft add chain inet router out { type nat hook postrouting priority 100 ; }");
    router.command("nft add rule inet router out oifname wire masquerade");
    pair.await_routes(false);
}

#[test]
fn a_node_that_does_not_respond_is_reached_by_vxlan() {
    if !can_vxlan() {
        return;
    }
    let pair = Pair::new("0000d1c", Families::V4, &[1], |cluster| {
        let node = &cluster.hosts[1].node;
        node.command("nft add table ip test");
        node.command("nft add chain ip test in { type filter hook prerouting priority 0 ; }");
        node.command("nft add rule ip test in ip saddr 10.42.1.255 counter");
    });
    until("offers arrive", || !pair.cluster.hosts[1].node.command("nft list table ip test").contains("packets 0 "));
    assert_eq!(pair.direct(), [false; 2]);
    pair.assert_connected();
}

#[test]
fn direct_routes_outlive_the_agent_but_not_a_firewall_that_filters_forwarding() {
    if !can_vxlan() {
        return;
    }
    let mut pair = Pair::new("0000d1d", Families::V4, &[1, 2], |_| ());
    pair.await_routes(true);
    // The restarted node has no list of Nodes yet, so only its kernel responds.
    pair.cluster.hosts[1].restart(|_| ());
    let first = &pair.cluster.hosts[0].node;
    first.command("nft add table ip test");
    first.command("nft add chain ip test in { type filter hook prerouting priority 0 ; }");
    first.command(
        "nft add rule ip test in icmp type destination-unreachable ip saddr 10.42.2.1 ip daddr 10.42.1.1 counter",
    );
    until("two checks succeed", || first.command("nft list table ip test").contains("packets 2 "));
    assert_eq!(pair.direct(), [true; 2]);
    pair.cluster.hosts[1].overlay.send(overlay::Input::Node(Event::Synced));
    pair.cluster.tell_all();
    assert_eq!(pair.direct(), [true; 2], "the routes are adopted");
    first.command("nft add chain ip test forward { type filter hook forward priority 0 ; }");
    first.command("nft add rule ip test forward iifname wire drop");
    pair.await_routes(false);
}
