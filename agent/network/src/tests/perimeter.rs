//! Machines that are no members of the cluster.

use std::io::ErrorKind::TimedOut;

use super::cluster::{Cluster, Families, at, can_vxlan, node_object};
use super::policy::{assert_arrives, bind, vxlan_packet};
use super::*;

/// Has a machine route the ranges of pods and Services to a node.
fn route_to(machine: &Space, node: [&str; 2]) {
    for (range, via) in [("10.42.0.0/15", node[0]), ("fd42::/15", node[1])] {
        machine.command(&format!("ip route add {range} via {via}"));
    }
}

/// Publishes a pod by a Service of each family, with the node ports 30080 and 30081.
fn publish(host: &Host, ips: &[IpAddr]) {
    for (number, (ip, cluster_ip)) in ips.iter().zip(["10.43.0.50", "fd43::50"]).enumerate() {
        let (name, ports) = (format!("s{number}"), format!(r#""ports":[{{"port":80,"nodePort":3008{number}}}]"#));
        host.service(&name, &format!(r#""clusterIP":"{cluster_ip}","externalIPs":["203.0.113.5"],{ports}"#));
        host.slice(&name, TO_8080, &[(&ip.to_string(), "n1")]);
    }
    host.settle();
}

/// Gives the first node a second link with one other machine, which routes the cluster's ranges there.
fn add_lan(cluster: &Cluster, ipv4: &str, ipv6: &str) -> Space {
    let (node, machine) = (&cluster.hosts[0].node, Space::new());
    machine.without_duplicate_address_detection();
    node.wire("lan", &machine, "lan".into());
    for (space, number) in [(node, 1), (&machine, 2)] {
        space.address("lan", &format!("{ipv4}{number}/24"));
        space.address("lan", &format!("{ipv6}{number}/64"));
    }
    route_to(&machine, [&format!("{ipv4}1"), &format!("{ipv6}1")]);
    machine
}

/// Lets forged packets reach our rules, and waits until those know the second link.
fn disable_reverse_path_filter(cluster: &Cluster) {
    cluster.hosts[0].node.run(|| {
        for link in ["all", "wire", "lan"] {
            std::fs::write(format!("/proc/sys/net/ipv4/conf/{link}/rp_filter"), "0").unwrap();
        }
    });
    cluster.hosts[0].overlay.send(overlay::Input::Disturbed);
    cluster.settle();
}

#[test]
fn a_public_network_reaches_only_what_is_published_and_a_private_one_everything() {
    if !can_vxlan() {
        return;
    }
    for (instance, backend) in [("0000c1a", OverlayBackend::Vxlan), ("0000c1b", OverlayBackend::HostGw)] {
        let cluster = Cluster::new(instance, backend, Families::Both, 2);
        cluster.tell_all();
        let (host, stranger) = (&cluster.hosts[0], &cluster.outside);
        let port = HostPort { protocol: Protocol::Tcp, host_ip: None, host_port: 81, container_port: 8080 };
        let (_pod, ips) = host.pod_of_all_families("a", vec![port]);
        let (_far, far) = cluster.hosts[1].pod("b", Vec::new());
        publish(host, &ips);
        host.proxy.send(Input::Overlay(host.overlay.informer()));
        host.service("added", r#""clusterIP":"10.44.0.50","ports":[{"port":80}]"#);
        host.slice("added", TO_8080, &[(&ips[0].to_string(), "n1")]);
        route_to(stranger, ["192.0.2.1", "2001:db8::1"]);
        let neighbour = add_lan(&cluster, "192.168.1.", "2001:db8:1::");
        stranger.command("ip route add default via 192.0.2.1");
        neighbour.command("ip route add default via 192.168.1.1");
        cluster.settle();

        for to in ["192.0.2.1:30080", "[2001:db8::1]:30081", "192.0.2.1:81", "[2001:db8::1]:81", "203.0.113.5:80"] {
            assert_eq!(stranger.ask(to).unwrap().0, "a", "{backend}: {to}");
        }
        let services = ["10.43.0.50:80", "[fd43::50]:80", "10.44.0.50:80"].map(str::to_owned);
        for to in [at(ips[0], 8080), at(ips[1], 8080), at(far, 8080)].iter().chain(&services) {
            assert!(neighbour.ask(to).is_ok(), "{backend}: {to}");
            assert_eq!(stranger.probe(to), Err(TimedOut), "{backend}: {to}");
        }
    }
}

#[test]
fn with_cni_plug_ins_only_cluster_ips_are_closed_to_a_public_network() {
    if !can_vxlan() {
        return;
    }
    let cluster = Cluster::new("0000c1h", OverlayBackend::Vxlan, Families::Both, 1);
    cluster.tell_all();
    let (host, stranger) = (&cluster.hosts[0], &cluster.outside);
    let (pod, ips) = host.pod_of_all_families("a", Vec::new());
    publish(host, &ips);
    route_to(stranger, ["192.0.2.1", "2001:db8::1"]);
    let neighbour = add_lan(&cluster, "192.168.1.", "fd00:1::");
    std::fs::create_dir(host.config.agent_dir.join("cni")).unwrap();
    std::fs::write(host.config.agent_dir.join("cni/active"), "").unwrap();
    host.overlay.send(overlay::Input::Disturbed);
    cluster.settle();
    for (ip, service) in ips.iter().zip(["10.43.0.50:80", "[fd43::50]:80"]) {
        assert!(stranger.ask(&at(ip, 8080)).is_ok() && neighbour.ask(service).is_ok() && pod.ask(service).is_ok());
        assert_eq!(stranger.probe(service), Err(TimedOut));
    }
    assert!(host.nft().contains("goto tunnel"), "the idle VXLAN link stays closed");
}

#[test]
fn forged_sources_do_not_pass_an_uplink() {
    if !can_vxlan() {
        return;
    }
    let cluster = Cluster::new("0000c1c", OverlayBackend::Vxlan, Families::Both, 1);
    cluster.notify(&node_object(2, &["198.51.100.2".into()], &["10.42.2.0/24".into(), "fd42:0:0:2::/64".into()]));
    cluster.tell_all();
    let (host, stranger) = (&cluster.hosts[0], &cluster.outside);
    let (pod, ips) = host.pod_of_all_families("a", Vec::new());
    let neighbour = add_lan(&cluster, "192.168.1.", "2001:db8:1::");
    route_to(stranger, ["192.0.2.1", "2001:db8::1"]);
    disable_reverse_path_filter(&cluster);
    let victim = bind(&pod, "[::]:9000");
    for (machine, source, arrives) in [
        (&neighbour, "172.16.0.9", true),
        (&neighbour, "fd00:9::9", true),
        (&neighbour, "10.42.2.9", false),
        (&neighbour, "fd42:0:0:2::9", false),
        (&neighbour, "203.0.113.9", false),
        (&neighbour, "2001:db8:1::9", true),
        (stranger, "2001:db8:1::9", false),
        (stranger, "172.16.0.9", false),
        (stranger, "fd00:9::9", false),
        (stranger, "10.42.2.9", false),
        (stranger, "10.42.77.9", false),
        (stranger, "fd42:0:0:2::9", false),
    ] {
        machine.address("lo", &ipnet::IpNet::from(source.parse::<IpAddr>().unwrap()).to_string());
        bind(machine, &at(source, 0)).send_to(b"?", (ips[usize::from(source.contains(':'))], 9000)).unwrap();
        assert_arrives(&victim, arrives);
    }
}

#[test]
fn a_public_link_admits_a_private_network_while_a_route_leads_there() {
    if !can_vxlan() {
        return;
    }
    let cluster = Cluster::new("0000c1i", OverlayBackend::Vxlan, Families::Both, 1);
    cluster.tell_all();
    let (host, router) = (&cluster.hosts[0], &cluster.outside);
    let (_pod, ips) = host.pod_of_all_families("a", Vec::new());
    for (pod, subnet, client, node, gateway) in [
        (ips[0], "172.16.0.0/24", "172.16.0.9", "192.0.2.1", "192.0.2.200"),
        (ips[1], "fd00:9::/64", "fd00:9::9", "2001:db8::1", "2001:db8::200"),
    ] {
        host.node.command(&format!("ip route add default via {gateway}"));
        router.address("lo", &ipnet::IpNet::from(client.parse::<IpAddr>().unwrap()).to_string());
        router.command(&format!("ip route add {pod} via {node} src {client}"));
        assert_eq!(router.probe(&at(pod, 8080)), Err(TimedOut));
        host.node.command(&format!("ip route add {subnet} via {gateway}"));
        until("the client is admitted", || router.probe(&at(pod, 8080)).is_ok());
        host.node.command(&format!("ip route delete {subnet}"));
        until("the client is refused", || router.probe(&at(pod, 8080)) == Err(TimedOut));
    }
}

#[test]
fn a_service_does_not_lead_a_peers_packets_into_the_tunnel() {
    if !can_vxlan() {
        return;
    }
    let cluster = Cluster::new("0000c1j", OverlayBackend::Vxlan, Families::Both, 1);
    cluster.notify(&node_object(2, &["192.0.2.200".into()], &["10.42.2.0/24".into()]));
    cluster.tell_all();
    let (pod, ip) = cluster.hosts[0].pod("a", Vec::new());
    cluster.service("s", r#""clusterIP":"10.43.0.50","ports":[{"port":80,"protocol":"UDP","nodePort":30080}]"#);
    cluster.slice("s", r#"{"port":8472,"protocol":"UDP"}"#, &[("192.0.2.1", "n1")]);
    cluster.settle();
    let (victim, packet) = (bind(&pod, "[::]:9000"), vxlan_packet("10.42.2.9".parse().unwrap(), ip));
    for (port, arrives) in [(8472, true), (30080, false)] {
        bind(&cluster.outside, "192.0.2.200:0").send_to(&packet, at("192.0.2.1", port)).unwrap();
        assert_arrives(&victim, arrives);
    }
}

#[test]
fn tunnel_packets_pass_only_from_the_current_addresses_of_peers() {
    if !can_vxlan() {
        return;
    }
    let mut cluster = Cluster::new("0000c1d", OverlayBackend::Vxlan, Families::Both, 1);
    cluster.tell_all();
    let (pod, ip) = cluster.hosts[0].pod("a", Vec::new());
    // The reverse path filter would hide whether the packets of an unknown node have passed.
    cluster.hosts[0].node.command("ip route add 10.42.0.0/17 dev co4-0000c1d1 proto static");
    let victim = bind(&pod, "[::]:9000");
    let sender = bind(&cluster.outside, "192.0.2.200:0");
    let packet = vxlan_packet("10.42.2.9".parse().unwrap(), ip);
    let check = |arrives| {
        sender.send_to(&packet, "192.0.2.1:8472").unwrap();
        assert_arrives(&victim, arrives);
    };
    let place = |cluster: &Cluster, address: &str| {
        cluster.notify(&node_object(2, &[address.into()], &["10.42.2.0/24".into()]));
        cluster.settle();
    };
    check(false);
    for (address, arrives) in [("192.0.2.200", true), ("192.0.2.201", false), ("192.0.2.200", true)] {
        place(&cluster, address);
        check(arrives);
    }
    cluster.notify(&Event::Deleted(object("n2", "{}")));
    cluster.settle();
    check(false);

    let host = &mut cluster.hosts[0];
    host.node.command("nft flush ruleset");
    check(false);
    let table = names::perimeter_table("0000c1d1") + "\n";
    until("the table is back", || host.node.command("nft list tables").contains(&table));
    host.stop();
    check(false);
    host.restart(|_| check(false));

    // An earlier release has left links and routes, but no table.
    host.overlay.send(overlay::Input::Node(Event::Synced));
    cluster.tell_all();
    place(&cluster, "192.0.2.200");
    let host = &mut cluster.hosts[0];
    host.stop();
    host.node.command(&format!("nft delete table inet {}", table.trim()));
    host.restart(|_| {
        check(true);
        cluster.outside.address("wire", "192.0.2.201/24");
        bind(&cluster.outside, "192.0.2.201:0").send_to(&packet, "192.0.2.1:8472").unwrap();
        assert_arrives(&victim, false);
    });
}

#[test]
fn a_neighbour_cannot_be_imitated_on_a_second_link_that_is_public() {
    if !can_vxlan() {
        return;
    }
    let cluster = Cluster::new("0000c1g", OverlayBackend::Vxlan, Families::Both, 1);
    cluster.notify(&node_object(2, &["192.0.2.200".into()], &["10.42.2.0/24".into(), "fd42:0:0:2::/64".into()]));
    cluster.tell_all();
    let (pod, ips) = cluster.hosts[0].pod_of_all_families("a", Vec::new());
    let stranger = add_lan(&cluster, "198.51.100.", "2001:db8:1::");
    route_to(&cluster.outside, ["192.0.2.1", "2001:db8::1"]);
    stranger.address("lo", "192.0.2.200/32");
    disable_reverse_path_filter(&cluster);
    let victim = bind(&pod, "[::]:9000");
    let packet = vxlan_packet("10.42.2.9".parse().unwrap(), ips[0]);
    for (machine, node, arrives) in [(&cluster.outside, "192.0.2.1", true), (&stranger, "198.51.100.1", false)] {
        bind(machine, "192.0.2.200:0").send_to(&packet, at(node, 8472)).unwrap();
        assert_arrives(&victim, arrives);
        machine.address("lo", "fd42:0:0:2::9/128");
        bind(machine, "[fd42:0:0:2::9]:0").send_to(b"?", (ips[1], 9000)).unwrap();
        assert_arrives(&victim, arrives);
    }
}

#[test]
fn golden_table_after_a_new_link() {
    if !can_vxlan() {
        return;
    }
    let cluster = Cluster::new("0000c1e", OverlayBackend::Vxlan, Families::Both, 2);
    cluster.tell_all();
    let _lan = add_lan(&cluster, "198.51.100.", "2001:db8:1::");
    let node = &cluster.hosts[0].node;
    let list = || node.command(&format!("nft list table inet {}", names::perimeter_table("0000c1e1")));
    until("the new link is public", || list().contains("\"lan\""));
    cluster.settle();
    // The order of the sets depends on when each Node arrived, and only a kernel with IPsec has the rule for it.
    let table = list();
    let chains = table.lines().skip_while(|line| !line.starts_with("\tchain"));
    let rules: String = chains.filter(|line| !line.contains("ipsec")).flat_map(|line| [line, "\n"]).collect();
    coracle_golden::check("src/perimeter/golden/table.txt", &rules);
}

#[test]
fn flannels_identifier_is_filtered_only_during_a_migration() {
    if !can_vxlan() {
        return;
    }
    let cluster = Cluster::new("0000c1f", OverlayBackend::Vxlan, Families::V4, 1);
    let (pod, _) = cluster.hosts[0].pod("a", Vec::new());
    cluster.tell_all();
    let receiver = bind(&cluster.outside, "0.0.0.0:8472");
    let annotations = serde_json::json!({
        "migration.coracle.io/pending": "",
        "flannel.alpha.coreos.com/backend-data": r#"{"VNI": 1, "VtepMAC": "02:00:00:00:00:02"}"#,
        "flannel.alpha.coreos.com/public-ip": "192.0.2.200",
    });
    let node = serde_json::json!({"metadata": {"name": "n2", "annotations": annotations}}).to_string();
    for (event, arrives) in [(Event::Applied(object("n2", &node)), false), (Event::Deleted(object("n2", "{}")), true)] {
        cluster.notify(&event);
        cluster.settle();
        until("the rules follow", || cluster.hosts[0].nft().contains("@th,96,24 0x1 goto forwarded-tunnel") != arrives);
        bind(&pod, "0.0.0.0:0").send_to(&[8, 0, 0, 0, 0, 0, 1, 0], "192.0.2.200:8472").unwrap();
        assert_arrives(&receiver, arrives);
    }
}
