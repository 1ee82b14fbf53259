//! The ports of replicated volumes. A server of the node stands in for the kernel's socket.

use std::io::ErrorKind::TimedOut;

use tokio_util::sync::CancellationToken;

use super::cluster::{Cluster, Families, at, can_vxlan, node_object};
use super::*;
use crate::replication::{PORTS, ReplicationError};

const PORT: u16 = *PORTS.start();

fn address(host: &Host) -> IpAddr {
    host.network.replication().address().unwrap()
}

/// Lets the first two nodes replicate, and returns where the first one listens.
fn pair(cluster: &Cluster) -> String {
    cluster.tell_all();
    let (first, second) = (&cluster.hosts[0], &cluster.hosts[1]);
    for (host, peer) in [(first, second), (second, first)] {
        block_on(host.network.replication().admit(&[(PORT, address(peer))])).unwrap();
    }
    let copy = at(address(first), PORT);
    first.node.serve(copy.parse().unwrap(), "copy");
    copy
}

/// With `host-gw`, a socket that is not bound has the machine's address.
fn send_from_gateway(host: &Host, to: IpAddr, via: &str) {
    host.node.command(&format!("ip route add {to} via {via} src {} proto static", address(host)));
}

#[test]
fn only_the_peer_reaches_a_port() {
    if !can_vxlan() {
        return;
    }
    for (instance, backend, families, machine) in [
        ("0000d1a", OverlayBackend::Vxlan, Families::V4, "192.0.2.1"),
        ("0000d1b", OverlayBackend::Vxlan, Families::V6, "2001:db8::1"),
        ("0000d1c", OverlayBackend::HostGw, Families::V4, "192.0.2.1"),
    ] {
        let cluster = Cluster::new(instance, backend, families, 3);
        let copy = pair(&cluster);
        let [own, peer, third] = &cluster.hosts[..] else { panic!("three nodes") };
        if backend == OverlayBackend::HostGw {
            send_from_gateway(peer, address(own), machine);
        }
        let port = HostPort { protocol: Protocol::Tcp, host_ip: None, host_port: PORT, container_port: 8080 };
        let (_holder, _) = own.pod("a", vec![port]);
        let (far, _) = peer.pod("b", Vec::new());
        cluster.settle();
        assert_eq!(peer.node.ask(&copy).unwrap(), ("copy".to_owned(), address(peer).to_string()), "{backend}");

        own.detach("a");
        let (other, _) = own.pod("c", Vec::new());
        cluster.settle();
        cluster.outside.command(&format!("ip route add {} via {machine}", address(own)));
        for client in [&other, &far, &third.node, &cluster.outside] {
            assert_eq!(client.probe(&copy), Err(TimedOut), "{backend}");
        }
    }
}

#[test]
fn a_node_port_does_not_lend_the_peers_address() {
    if !can_vxlan() {
        return;
    }
    let cluster = Cluster::new("0000d1d", OverlayBackend::Vxlan, Families::V4, 2);
    pair(&cluster);
    cluster.hosts[0].node.serve("10.42.1.1:8080".parse().unwrap(), "host");
    cluster.service("s", &format!(r#""clusterIP":"10.43.0.50",{TCP_80}"#));
    cluster.slice("s", TO_8080, &[("10.42.1.1", "n1")]);
    cluster.settle();
    assert_eq!(cluster.outside.ask("192.0.2.2:30080").unwrap().1, "10.42.2.1", "other ports see the peer's address");
    cluster.slice("s", &format!(r#"{{"port":{PORT}}}"#), &[("10.42.1.1", "n1")]);
    cluster.settle();
    for node_port in ["192.0.2.1:30080", "192.0.2.2:30080"] {
        assert_eq!(cluster.outside.probe(node_port), Err(TimedOut), "{node_port}");
    }
    assert!(cluster.hosts[1].node.probe("10.43.0.50:80").is_err());
}

#[test]
fn the_rules_outlast_a_flush_and_the_process_and_end_with_the_last_peer() {
    if !can_vxlan() {
        return;
    }
    let mut cluster = Cluster::new("0000d1e", OverlayBackend::Vxlan, Families::V4, 3);
    let copy = pair(&cluster);
    let check = |cluster: &Cluster| {
        assert_eq!(cluster.hosts[1].node.ask(&copy).unwrap().0, "copy");
        assert_eq!(cluster.hosts[2].node.probe(&copy), Err(TimedOut));
    };
    let host = &cluster.hosts[0];
    let saved = host.directory.path().join("nftables.conf");
    std::fs::write(&saved, host.node.command("nft list ruleset")).unwrap();
    Space::new().command(&format!("nft -f {}", saved.display()));
    host.node.command("nft flush ruleset");
    let table = names::perimeter_table("0000d1e1") + "\n";
    until("the table is back", || host.node.command("nft list tables").contains(&table));
    cluster.settle();
    cluster.hosts[0].stop();
    check(&cluster);
    cluster.hosts[0].restart(|host| host.overlay.send(overlay::Input::Node(Event::Restarted)));
    for number in 1..=3 {
        let node = node_object(number, &[format!("192.0.2.{number}")], &[format!("10.42.{number}.0/24")]);
        cluster.hosts[0].overlay.send(overlay::Input::Node(node));
    }
    cluster.hosts[0].overlay.send(overlay::Input::Node(Event::Synced));
    cluster.settle();
    check(&cluster);

    block_on(cluster.hosts[0].network.replication().admit(&[])).unwrap();
    assert!(!cluster.hosts[0].nft().contains("replica"));
}

#[test]
fn the_default_route_never_carries_a_tunnelled_peers_traffic() {
    if !can_vxlan() {
        return;
    }
    let mut cluster = Cluster::new("0000d1f", OverlayBackend::Vxlan, Families::V4, 1);
    cluster.notify(&node_object(2, &["198.51.100.2".into()], &["10.42.2.0/24".into()]));
    cluster.tell_all();
    cluster.outside.address("lo", "10.42.2.1/32");
    cluster.outside.address("lo", "10.42.3.1/32");
    cluster.outside.serve(at("0.0.0.0", PORT).parse().unwrap(), "router");
    let host = &mut cluster.hosts[0];
    block_on(host.network.replication().admit(&[(PORT, "10.42.2.1".parse().unwrap())])).unwrap();
    host.stop();
    host.node.command("ip link delete co4-0000d1f1");
    host.node.command("ip route add default via 192.0.2.200");
    // The perimeter would drop the response anyway, so only the router can tell.
    cluster.outside.command("nft add table ip seen");
    cluster.outside.command("nft add chain ip seen input { type filter hook input priority 0; }");
    for ip in ["10.42.2.1", "10.42.3.1"] {
        cluster.outside.command(&format!("nft add rule ip seen input ip daddr {ip} counter"));
    }
    let is_unseen = |ip: &str| {
        let _ = cluster.hosts[0].node.probe(&at(ip, PORT));
        cluster.outside.command("nft list table ip seen").contains(&format!("{ip} counter packets 0 "))
    };
    until("other packets reach the router", || !is_unseen("10.42.3.1"));
    assert!(is_unseen("10.42.2.1"));
}

#[test]
fn the_hosts_iptables_admit_the_ports_only_while_there_is_a_peer() {
    if !can_vxlan() {
        return;
    }
    let cluster = Cluster::new("0000d1g", OverlayBackend::Vxlan, Families::V4, 2);
    let host = &cluster.hosts[0];
    host.node.command("iptables-nft -A INPUT -p tcp -j DROP");
    let (config, shutdown) = (host.config.clone(), CancellationToken::new());
    let _running = shutdown.clone().drop_guard();
    host.node.run(move || crate::firewall::start(&config, shutdown).unwrap());
    let is_open = || host.node.command("iptables-nft -S").contains("--dport 28672:28927");
    assert!(!is_open());
    let copy = pair(&cluster);
    until("the ports are open", is_open);
    assert_eq!(cluster.hosts[1].node.ask(&copy).unwrap().0, "copy");
    block_on(host.network.replication().admit(&[])).unwrap();
    until("the ports are closed", || !is_open());
}

#[test]
fn bad_pairs_and_foreign_networks_are_refused() {
    if !is_root() {
        return;
    }
    let world = World::new("0000d1h1");
    let replication = world.network.replication();
    let refusal = |port, peer: &str| block_on(replication.admit(&[(port, peer.parse().unwrap())])).unwrap_err();
    assert_eq!(
        refusal(30_080, "10.42.2.1").to_string(),
        "30080 is not a port for replication: expected 28672 to 28927"
    );
    for peer in ["10.42.0.7", CLIENT, "fd42::1"] {
        assert!(matches!(refusal(PORT, peer), ReplicationError::Peer(_)), "{peer}");
    }
    std::fs::create_dir(world.config.agent_dir.join("cni")).unwrap();
    std::fs::write(world.config.agent_dir.join("cni/active"), "").unwrap();
    assert!(matches!(replication.address(), Err(ReplicationError::ForeignNetwork)));
}
