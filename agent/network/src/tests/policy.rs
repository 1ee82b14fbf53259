//! NetworkPolicies with real packets.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use super::cluster::{Cluster, at};
use super::*;
use crate::policy::{Input, Source};

const FROM_WEB: &str = "ingress: [{from: [{podSelector: {matchLabels: {app: web}}}]}]";

fn ips(texts: &[&str]) -> Vec<IpAddr> {
    texts.iter().map(|text| text.parse().unwrap()).collect()
}

pub fn bind(space: &Space, address: &str) -> UdpSocket {
    let address: SocketAddr = address.parse().unwrap();
    space.run(move || UdpSocket::bind(address).unwrap())
}

/// Asserts whether `receiver` gets a datagram. Only one that is expected is waited for long.
#[track_caller]
pub fn assert_arrives(receiver: &UdpSocket, expected: bool) {
    receiver.set_read_timeout(Some(Duration::from_millis(if expected { 20_000 } else { 200 }))).unwrap();
    assert_eq!(receiver.recv(&mut [0; 64]).is_ok(), expected);
}

#[test]
fn golden_table_of_every_kind_of_rule() {
    let Some(cluster) = Cluster::for_policies("0000a00", 1) else { return };
    let (host, _db) = (&cluster.hosts[0], cluster.pod(0, "db"));
    assert!(!host.nft().contains("-policy-copy"), "no table without a policy");
    cluster.report(0, "web", "web", &ips(&["10.42.2.2", "fd42:0:0:2::2"]));
    cluster.policy("elsewhere", FROM_WEB);
    let handle = host.table_handle();
    let many: Vec<_> = (0..3000).map(|n| format!("{{ipBlock: {{cidr: 11.{}.{}.0/25}}}}", n / 256, n % 256)).collect();
    cluster.policy("db", &format!("egress: [{{to: [{}]}}]", many.join(",")));
    let rules = "ingress: [
        {from: [{podSelector: {matchLabels: {app: web}}}], ports: [{port: http}, {port: 5432}]},
        {ports: [{protocol: SCTP}, {protocol: UDP, port: 10, endPort: 20}, {protocol: UDP, port: 15, endPort: 30}]}],
      egress: [{to: [
        {ipBlock: {cidr: 0.0.0.0/0, except: [010.0.0.0/8, 169.254.169.254/32]}}, {ipBlock: {cidr: 10.1.0.0/16}},
        {ipBlock: {cidr: 'fd00::/8'}}]}]";
    cluster.policy("db", rules);
    assert_eq!(host.table_handle(), handle, "changes are incremental");
    // The head has the table's flags, which differ between kernels.
    let table = host.policy_table("-y");
    coracle_golden::check("src/policy/golden/table.txt", &table[table.find("\tset ").unwrap()..]);
    cluster.list(Source::Policies, Vec::new());
    // The guard table ends with its socket, of which a child of another test may hold a copy until it executes.
    until("the tables are deleted", || !host.nft().contains("-policy-copy"));
}

#[test]
fn policies_apply_across_nodes_and_behind_services_but_not_to_the_own_node_or_hairpin() {
    let Some(cluster) = Cluster::for_policies("0000a01", 2) else { return };
    let (db, web, other) = (cluster.pod(0, "db"), cluster.pod(1, "web"), cluster.pod(0, "other"));
    cluster.service("db", &format!(r#""type":"NodePort","clusterIP":"10.43.0.50",{TCP_80}"#));
    cluster.slice("db", TO_8080, &[(&db.ips[0].to_string(), "n1")]);
    cluster.settle();
    let service = ips(&["10.43.0.50"]);
    cluster.policy("db", &format!("{FROM_WEB}, egress: []"));
    cluster.policy("web", "egress: [{to: [{podSelector: {matchLabels: {app: db}}}], ports: [{port: http}]}]");
    cluster.policy("other", "egress: [{}]");
    web.reaches(&db.ips, 8080);
    web.reaches(&service, 80);
    web.is_denied(&db.ips, 8081);
    other.is_denied(&db.ips, 8080);
    other.is_denied(&service, 80);
    other.is_denied(&ips(&["192.0.2.1", "192.0.2.2"]), 30080);
    db.reaches(&service, 80);
    cluster.hosts[0].node.ask(&at(db.ips[0], 8081)).expect("probes pass");
    assert!(cluster.outside.probe("192.0.2.1:30080").is_err());
    cluster
        .policy("db", "ingress: [{from: [{ipBlock: {cidr: 192.0.2.200/32}}], ports: [{port: 8000, endPort: 8080}]}]");
    cluster.outside.ask("192.0.2.1:30080").unwrap();
}

#[test]
fn the_usual_rules_for_kube_dns_open_the_responder_and_nothing_else_of_the_node() {
    let Some(cluster) = Cluster::for_policies("0000a02", 1) else { return };
    let (pod, dns) = (cluster.pod(0, "a"), ips(&["10.43.0.10", "fd43::a"]));
    for address in ["[::]:53", "[::]:10253", "[::]:22"] {
        cluster.hosts[0].node.serve(address.parse().unwrap(), "node");
    }
    cluster.policy("a", "egress: []");
    pod.is_denied(&dns, 53);
    // The port that the responder listens on is not the one that policies mean.
    cluster.policy("a", "egress: [{ports: [{port: 1024, endPort: 65535}]}]");
    pod.is_denied(&dns, 53);
    pod.is_denied(&dns, crate::dns::LISTEN_PORT);
    for rule in [
        "ports: [{port: 53}]",
        "to: [{namespaceSelector: {}, podSelector: {matchLabels: {k8s-app: kube-dns}}}], ports: [{port: dns-tcp}]",
        "to: [{ipBlock: {cidr: 10.42.0.0/16}}, {ipBlock: {cidr: 'fd43::a/128'}}]",
        "to: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}}]",
    ] {
        cluster.policy("a", &format!("egress: [{{{rule}}}]"));
        pod.reaches(&dns, 53);
    }
    pod.is_denied(&dns, 22);
    pod.is_denied(&ips(&["192.0.2.1"]), 53);
}

/// A UDP datagram to port 9000, as the overlay would carry it to node `n1`.
pub fn vxlan_packet(from: IpAddr, to: IpAddr) -> Vec<u8> {
    let octets = netlink::route::octets;
    let mut ip = [vec![0x45, 0, 0, 28, 0, 0, 0, 0, 64, 17, 0, 0], octets(from), octets(to)].concat();
    let checksum = overlay::probe::checksum(&ip);
    ip[10..12].copy_from_slice(&checksum.to_be_bytes());
    let vxlan = [[8, 0, 0, 0], (overlay::plan::VNI << 8).to_be_bytes()].concat();
    let ethernet = [&names::overlay_mac("n1", false)[..], &names::overlay_mac("n2", false), &[8, 0]].concat();
    [vxlan, ethernet, ip, [7, 9000, 8, 0].map(u16::to_be_bytes).concat()].concat()
}

#[test]
fn forged_sources_forged_overlay_packets_and_link_local_addresses_get_around_nothing() {
    let Some(cluster) = Cluster::for_policies("0000a03", 2) else { return };
    let (db, web, evil) = (cluster.pod(0, "db"), cluster.pod(1, "web"), cluster.pod(1, "evil"));
    web.reaches(&db.ips, 8080);
    evil.space.command(&format!("ip addr add {} dev lo", web.ips[0]));
    evil.space.command(&format!("ip addr add {} dev lo nodad", web.ips[1]));
    evil.space.command("ip addr add fe80::bad/64 dev eth0 nodad");
    let link = evil.space.run(|| nix::net::if_::if_nametoindex("eth0").unwrap());
    let (victim, node) = (bind(&db.space, "[::]:9000"), bind(&cluster.hosts[1].node, "[::]:9000"));
    let send = |from: &str, to: &str, data: &[u8]| bind(&evil.space, from).send_to(data, to).unwrap();
    for is_open in [true, false] {
        if !is_open {
            cluster.policy("db", FROM_WEB);
        }
        for (forged, to) in web.ips.iter().zip(&db.ips) {
            send(&at(forged, 0), &at(to, 9000), b"forged");
            // `rp_filter` stops IPv4 also without a policy.
            assert_arrives(&victim, is_open && to.is_ipv6());
        }
        send(&at(evil.ips[0], 0), "192.0.2.1:8472", &vxlan_packet(web.ips[0], db.ips[0]));
        assert_arrives(&victim, false);
        if !is_open {
            cluster.policy("evil", "egress: []");
        }
        send(&format!("[fe80::bad%{link}]:0"), &format!("[ff02::1%{link}]:9000"), b"link-local");
        assert_arrives(&node, is_open);
    }
}

#[test]
fn a_new_pod_inherits_neither_rights_nor_connections_with_an_address() {
    let Some(cluster) = Cluster::for_policies("0000a04", 1) else { return };
    let host = &cluster.hosts[0];
    cluster.policy("db", FROM_WEB);
    let db = host.unreported_pod("n/db");
    // A range with one address for pods.
    host.network.set_pod_cidrs(&["10.42.1.8/30".parse().unwrap()]).unwrap();
    let query = |space: &Space| {
        let socket = bind(space, "10.42.1.10:7000");
        socket.send_to(b"?", at(db.ips[0], 8080)).unwrap();
        socket
    };
    assert_arrives(&query(&cluster.pod(0, "web").space), true);
    host.detach("n-web");
    assert_arrives(&query(&host.unreported_pod("n/evil").space), false);
}

#[test]
fn restarts_without_a_server_let_no_packet_through_and_keep_peers() {
    let Some(mut cluster) = Cluster::for_policies("0000a05", 2) else { return };
    let (db, web, evil) = (cluster.pod(0, "relabelled"), cluster.pod(1, "web"), cluster.pod(0, "evil"));
    cluster.policy("db", FROM_WEB);
    cluster.report(0, "relabelled", "db", &db.ips);
    let (victim, flood) = (bind(&db.space, "[::]:9000"), bind(&evil.space, "0.0.0.0:0"));
    std::thread::scope(|scope| {
        let restarts = scope.spawn(|| {
            for _ in 0..5 {
                cluster.hosts[0].restart(Host::await_policies);
            }
        });
        while !restarts.is_finished() {
            flood.send_to(b"?", (db.ips[0], 9000)).unwrap();
        }
    });
    assert_arrives(&victim, false);
    let new = cluster.hosts[0].unreported_pod("n/db");
    evil.is_denied(&new.ips[..1], 8080);
    web.reaches(&[db.ips, new.ips.clone()].concat(), 8080);
    // The server is back, and `web` was deleted meanwhile.
    cluster.list(Source::Pods, Vec::new());
    web.is_denied(&new.ips[..1], 8080);
}

#[test]
fn a_foreign_flush_has_no_lasting_effect_also_on_kernels_without_owned_tables() {
    let Some(cluster) = Cluster::for_policies("0000a06", 2) else { return };
    cluster.hosts[1].network.enforcer().worker.send(Input::Unprotected);
    cluster.policy("db", "egress: []");
    for host in &cluster.hosts {
        let db = host.unreported_pod("n/db");
        host.node.command("nft flush ruleset");
        until("the table is there", || host.node.command("nft list tables").contains("-policy-copy"));
        db.is_denied(&host.config.node_ips[..1], 22);
    }
}
