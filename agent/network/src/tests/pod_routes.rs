//! Pods that read and change their own routes, as VPN clients do.

use super::cluster::{Cluster, Families, at, can_vxlan};
use super::*;
use crate::netlink::changes::ROUTING_GROUPS;
use crate::netlink::route::NextHop;
use crate::netlink::rule::may_divert;
use crate::netlink::{Header, Socket};

const OUTSIDE: [&str; 2] = ["192.0.2.200", "2001:db8::200"];
const NODE_IPS: [&str; 2] = ["192.0.2.1", "2001:db8::1"];
const GATEWAYS: [&str; 2] = ["10.42.1.1", "fd42:0:0:1::1"];

/// The commands after `ip -4` or `ip -6` by which clients make `tun0` the default route, and those that undo them.
const TUNNELS: [(&str, &[&str], &[&str]); 3] = [
    (
        "OpenVPN with def1",
        &["route add LOWER dev tun0", "route add UPPER dev tun0"],
        &["route delete LOWER", "route delete UPPER"],
    ),
    ("OpenVPN without def1", &["route replace default dev tun0"], &["route replace default via GATEWAY"]),
    (
        "wg-quick",
        &[
            "route add default dev tun0 table 51820",
            "rule add not fwmark 51820 table 51820",
            "rule add table main suppress_prefixlength 0",
        ],
        &["rule delete table 51820", "rule delete table main suppress_prefixlength 0", "route flush table 51820"],
    ),
];

fn in_both_families(pod: &Space, commands: &[&str]) {
    for (family, lower, upper, gateway) in
        [("-4", "0.0.0.0/1", "128.0.0.0/1", GATEWAYS[0]), ("-6", "::/1", "8000::/1", GATEWAYS[1])]
    {
        for command in commands {
            let command = command.replace("LOWER", lower).replace("UPPER", upper).replace("GATEWAY", gateway);
            pod.command(&format!("ip {family} {command}"));
        }
    }
}

fn add_tunnel_link(pod: &Space) {
    pod.command("ip tuntap add tun0 mode tun");
    pod.command("ip link set tun0 up");
}

fn lines(space: &Space, command: &str) -> Vec<String> {
    space.command(command).lines().map(|line| line.trim().to_owned()).collect()
}

fn sees(client: &Space, server: &str, source: &str) {
    until(&format!("{server} sees {source}"), || client.probe(server).is_ok_and(|(_, seen)| seen == source));
}

#[test]
fn a_pod_has_the_routes_of_flannel_and_resolves_no_neighbour() {
    if !is_root() {
        return;
    }
    let cluster = Cluster::new("0000f01", OverlayBackend::HostGw, Families::Both, 1);
    cluster.tell_all();
    let host = &cluster.hosts[0];
    let (a, _) = host.pod_of_all_families("a", Vec::new());
    let (_b, b_ips) = host.pod_of_all_families("b", Vec::new());
    assert!(a.command("ip -4 -o address show dev eth0").contains("inet 10.42.1.2/24 brd 10.42.1.255 "));
    let ipv4 = [
        "default via 10.42.1.1 dev eth0",
        "10.42.0.0/16 via 10.42.1.1 dev eth0",
        "10.42.1.0/24 dev eth0 proto kernel scope link src 10.42.1.2",
    ];
    assert_eq!(lines(&a, "ip -4 route"), ipv4);
    let ipv6 = a.command("ip -6 route");
    for route in ["fd42:0:0:1::/64 dev eth0 ", "fd42::/56 via fd42:0:0:1::1 ", "default via fd42:0:0:1::1 "] {
        assert!(ipv6.contains(route), "{route} in {ipv6}");
    }
    for ip in &b_ips {
        assert_eq!(a.ask(&at(ip, 8080)).unwrap().0, "b");
    }
    let resolved = a.command("ip neighbour show nud reachable nud stale nud incomplete");
    assert_eq!(resolved.lines().find(|line| !line.starts_with("fe80:")), None);

    in_both_families(&a, &["route add default via GATEWAY dev eth0 table 200"]);
    a.command("ip route add 198.51.100.7 via 10.42.1.1");
    a.command("ip route add 2001:db8:7::7 via fd42:0:0:1::1");
    // Kill switches copy the subnet into a table of their own.
    a.command("ip route add 10.42.1.0/24 dev eth0 table 128");
    a.command("ip rule add table 128");
    assert_eq!(a.ask(&at(b_ips[0], 8080)).unwrap().0, "b");
    let delay = format!("/proc/sys/net/ipv4/neigh/{}/proxy_delay", names::link("0000f011", "uid-a"));
    assert_eq!(host.node.run(|| std::fs::read_to_string(delay).unwrap()), "0\n");
}

#[test]
fn a_pod_that_has_flushed_its_neighbours_finds_them_again() {
    if !is_root() {
        return;
    }
    let cluster = Cluster::new("0000f10", OverlayBackend::HostGw, Families::Both, 1);
    cluster.tell_all();
    let host = &cluster.hosts[0];
    let (a, a_ips) = host.pod_of_all_families("a", Vec::new());
    let (_b, b_ips) = host.pod_of_all_families("b", Vec::new());
    a.command("ip neighbour flush nud all");
    for (from, to) in a_ips.iter().zip(&b_ips) {
        sees(&a, &at(to, 8080), &from.to_string());
    }
}

#[test]
fn the_rules_of_a_transparent_proxy_apply_to_clients_on_the_same_node() {
    if !is_root() {
        return;
    }
    let world = World::new("0000f014");
    let (pod, _) = world.pod("a", Vec::new());
    pod.command("ip rule add fwmark 1337 table 133");
    pod.command("ip route add local default dev lo table 133");
    for client in ["10.42.0.0", "10.42.0.1", "10.42.0.200"] {
        let route = pod.command(&format!("ip route get {client} mark 1337"));
        assert!(route.starts_with(&format!("local {client} dev lo")), "{route}");
    }
}

#[test]
fn a_narrower_route_of_the_pod_applies_within_its_subnet() {
    if !is_root() {
        return;
    }
    let world = World::new("0000f015");
    let (pod, _) = world.pod("a", Vec::new());
    add_tunnel_link(&pod);
    pod.command("ip route add 10.42.0.9/32 dev tun0");
    assert!(pod.command("ip route get 10.42.0.9").contains("dev tun0"));
    assert!(pod.command("ip route get 10.42.0.10").contains("via 10.42.0.1 "));
}

#[test]
fn only_the_nodes_side_is_repaired_for_a_pod_with_its_own_network_stack() {
    if !is_root() {
        return;
    }
    let world = World::new("0000f016");
    let [(first, ip), (second, _)] = ["a", "b"].map(|name| world.pod(name, Vec::new()));
    // This is how gVisor takes a link over.
    first.command("ip address flush dev eth0");
    second.command("ip address flush dev eth0");

    world.node.command(&format!("ip route delete {ip}"));
    until("the route is back", || world.node.command(&format!("ip route show {ip}")).contains("src 10.42.0.1"));
    assert!(!first.command("ip address show dev eth0").contains("inet "));

    let setting = format!("net.ipv4.conf.{}.proxy_arp", names::link("0000f016", "uid-b"));
    world.node.command(&format!("sysctl -w {setting}=0"));
    until("proxy ARP is back", || world.node.command(&format!("sysctl -n {setting}")).trim() == "1");
}

#[test]
fn proxy_arp_is_turned_on_again() {
    if !is_root() {
        return;
    }
    let world = World::new("0000f011");
    let (a, a_ip) = world.pod("a", Vec::new());
    let (_b, b_ip) = world.pod("b", Vec::new());
    a.command("ip rule delete priority 32765");
    world.node.command(&format!("sysctl -w net.ipv4.conf.{}.proxy_arp=0", names::link("0000f011", "uid-a")));
    sees(&a, &at(b_ip, 8080), &a_ip.to_string());
}

#[test]
fn a_pod_whose_default_route_is_another_pod_cannot_leave_the_cluster() {
    if !is_root() {
        return;
    }
    let world = World::new("0000f012");
    let (pod, ip) = world.pod("a", Vec::new());
    let (_router, router) = world.pod("router", Vec::new());
    world.service("a", &format!(r#""type":"NodePort","clusterIP":"10.43.0.50",{TCP_80}"#));
    world.slice("a", TO_8080, &[(&ip.to_string(), "me")]);
    let outside = at(CLIENT, 8080);
    world.client.serve(outside.parse().unwrap(), "outside");

    // The hidden client shows that the node has read the route.
    pod.command(&format!("ip route add 192.0.2.0/24 via {router}"));
    sees(&world.client, "192.0.2.1:30080", "10.42.0.1");
    assert_eq!(pod.probe(&outside), Err(std::io::ErrorKind::TimedOut));
    pod.command("ip route delete 192.0.2.0/24");
    sees(&pod, &outside, NODE);
    sees(&world.client, "192.0.2.1:30080", CLIENT);

    pod.command("ip route delete default");
    sees(&world.client, "192.0.2.1:30080", "10.42.0.1");
    pod.command(&format!("ip route add default via {router} metric 10"));
    let list = "nft list set ip coracle-0000f012 confined";
    until("the pod is confined", || world.node.command(list).contains(&ip.to_string()));
    pod.command("nft flush ruleset");
    assert_eq!(pod.probe(&outside), Err(std::io::ErrorKind::TimedOut));
    sees(&pod, &at(router, 8080), &ip.to_string());
    sees(&pod, "10.43.0.50:80", "10.42.0.1");
    sees(&world.client, "192.0.2.1:30080", "10.42.0.1");

    pod.command("ip route add default via 10.42.0.1");
    sees(&pod, &outside, NODE);
}

#[test]
fn no_packet_of_a_route_through_another_pod_leaves_a_pod_that_can_change_its_routes() {
    if !is_root() {
        return;
    }
    let mut world = World::new("0000f018");
    let (_router, router) = world.pod("router", Vec::new());
    let pod = Space::new();
    let ips = world.request(PodNetworkRequest {
        uid: "uid-a".into(),
        namespace: "n".into(),
        name: "a".into(),
        labels: Default::default(),
        annotations: Default::default(),
        can_route: true,
        netns: pod.path.clone(),
        host_ports: Vec::new(),
    });
    let outside = at(CLIENT, 8080);
    world.client.serve(outside.parse().unwrap(), "outside");
    sees(&pod, &outside, NODE);
    // Without the agent, no scan can be what stops the packets.
    world.stop();
    pod.command("ip rule add table 7 priority 7");
    let (near, far) = (router.to_string(), "10.42.9.9 dev eth0 onlink".to_owned());
    for (route, via) in
        [("192.0.2.0/24", &near), ("default table 7", &near), ("128.0.0.0/1", &near), ("192.0.2.0/25", &far)]
    {
        pod.command(&format!("ip route add {route} via {via}"));
        let sent = pod.run(|| std::net::UdpSocket::bind("0.0.0.0:0").unwrap().send_to(&[0], at(CLIENT, 9)));
        assert_eq!(sent.unwrap_err().kind(), std::io::ErrorKind::PermissionDenied, "{route}");
        sees(&pod, &at(router, 8080), &ips[0].to_string());
        pod.command(&format!("ip route delete {route}"));
        sees(&pod, &outside, NODE);
    }
}

#[test]
fn the_search_for_a_next_hop_reads_a_limited_number_of_routes() {
    if !is_root() {
        return;
    }
    let world = World::new("0000f013");
    let (pod, _) = world.pod("a", Vec::new());
    let read = pod.run(|| {
        let read = std::cell::Cell::new(0);
        let count = |_: &NextHop| {
            read.set(read.get() + 1);
            false
        };
        assert_eq!(Socket::route().unwrap().find_next_hop(2, count).unwrap(), None);
        read.get()
    });
    assert_eq!(read, 2);
}

#[test]
fn all_clients_reach_a_pod_whose_default_route_is_a_tunnel() {
    if !can_vxlan() {
        return;
    }
    for (instance, backend) in [("0000f02", OverlayBackend::Vxlan), ("0000f03", OverlayBackend::HostGw)] {
        let cluster = Cluster::new(instance, backend, Families::Both, 2);
        cluster.tell_all();
        let node = &cluster.hosts[0].node;
        let (vpn, ips) = cluster.hosts[0].pod_of_all_families("vpn", Vec::new());
        let others = [0, 1].map(|host| cluster.hosts[host].pod_of_all_families("other", Vec::new()));
        let spec = r#""type":"NodePort","clusterIP":"10.43.0.50","clusterIPs":["10.43.0.50","fd43::50"]"#;
        cluster.service("vpn", &format!("{spec},{TCP_80}"));
        add_tunnel_link(&vpn);
        for (family, service) in ["10.43.0.50:80", "[fd43::50]:80"].into_iter().enumerate() {
            cluster.slice("vpn", TO_8080, &[(&ips[family].to_string(), "n1")]);
            cluster.settle();
            let (pod, node_port) = (at(ips[family], 8080), at(NODE_IPS[family], 30080));
            for (name, up, down) in TUNNELS {
                println!("{backend}, {name}, {pod}");
                in_both_families(&vpn, up);
                assert_eq!(node.ask(&pod), Ok(("vpn".into(), GATEWAYS[family].into())), "a probe");
                for (other, from) in &others {
                    assert_eq!(other.ask(&pod), Ok(("vpn".into(), from[family].to_string())));
                    assert_eq!(other.ask(service), Ok(("vpn".into(), from[family].to_string())));
                }
                sees(node, service, GATEWAYS[family]);
                sees(&cluster.outside, &node_port, GATEWAYS[family]);
                in_both_families(&vpn, down);
                sees(&cluster.outside, &node_port, OUTSIDE[family]);
            }
        }
    }
}

#[test]
fn a_pod_with_a_tunnel_reaches_itself_and_keeps_its_routes_through_a_repair_and_a_restart() {
    if !is_root() {
        return;
    }
    let mut world = World::new("0000f004");
    let (vpn, ip) = world.pod("vpn", Vec::new());
    let notify = |world: &Host| {
        world.service("vpn", &format!(r#""type":"NodePort","clusterIP":"10.43.0.50",{TCP_80}"#));
        world.slice("vpn", TO_8080, &[(&ip.to_string(), "me")]);
    };
    notify(&world);
    add_tunnel_link(&vpn);
    vpn.command("ip route replace default dev tun0");
    vpn.command("ip route add 10.43.0.0/16 via 10.42.0.1");
    let routes = vpn.command("ip route");
    sees(&vpn, "10.43.0.50:80", "10.42.0.1");
    sees(&world.node, "127.0.0.1:30080", "10.42.0.1");

    world.node.command("ip link delete cos-0000f004");
    sees(&world.node, &at(ip, 8080), "10.42.0.1");
    assert_eq!(vpn.command("ip route"), routes);

    world.restart(notify);
    sees(&world.client, "192.0.2.1:30080", "10.42.0.1");

    // Responses now bypass a link that has no address, so nothing needs to be hidden.
    vpn.command("ip route add default via 10.42.0.1 dev eth0 table 200");
    vpn.command(&format!("ip rule add from {ip} table 200 priority 100"));
    sees(&world.client, "192.0.2.1:30080", CLIENT);
}

#[test]
fn a_tunnel_for_the_network_of_a_client_does_not_cut_it_off_and_a_bridge_hides_nobody() {
    if !is_root() {
        return;
    }
    let world = World::new("0000f017");
    let (vpn, ip) = world.pod("vpn", Vec::new());
    world.service("vpn", &format!(r#""type":"NodePort","clusterIP":"10.43.0.50",{TCP_80}"#));
    world.slice("vpn", TO_8080, &[(&ip.to_string(), "me")]);
    vpn.command("ip link add docker0 up type bridge");
    vpn.command("ip address add 172.17.0.1/16 dev docker0");
    add_tunnel_link(&vpn);
    vpn.command("ip address add 100.64.0.2/32 dev tun0");
    vpn.command(&format!("ip route add {CLIENT} dev tun0"));
    sees(&world.client, "192.0.2.1:30080", "10.42.0.1");
    vpn.command("ip link delete tun0");
    sees(&world.client, "192.0.2.1:30080", CLIENT);
}

#[test]
fn a_pod_whose_tunnel_has_ended_sees_its_clients_again() {
    if !is_root() {
        return;
    }
    let world = World::new("0000f007");
    let (vpn, ip) = world.pod("vpn", Vec::new());
    world.service("vpn", &format!(r#""type":"NodePort","clusterIP":"10.43.0.50",{TCP_80}"#));
    world.slice("vpn", TO_8080, &[(&ip.to_string(), "me")]);
    vpn.command("ip tuntap add tun0 mode tun");
    // The kernel reports none of the IPv4 routes that it deletes in these cases.
    vpn.command("sysctl -w net.ipv6.conf.tun0.disable_ipv6=1");
    for end in ["ip link set tun0 down", "ip address flush dev tun0", "ip link delete tun0"] {
        println!("{end}");
        vpn.command("ip link set tun0 up");
        vpn.command("ip address replace 10.8.0.2/24 dev tun0");
        vpn.command("ip route add 128.0.0.0/1 via 10.8.0.1");
        sees(&world.client, "192.0.2.1:30080", "10.42.0.1");
        vpn.command(end);
        sees(&world.client, "192.0.2.1:30080", CLIENT);
    }
}

#[test]
fn only_the_notifications_of_pods_ask_for_a_scan() {
    if !is_root() {
        return;
    }
    let world = World::new("0000f009");
    let (pod, _) = world.pod("a", Vec::new());
    let mut socket = world.node.run(|| Socket::route().unwrap());
    socket.subscribe_to_peers().unwrap();
    for group in ROUTING_GROUPS {
        socket.subscribe(group).unwrap();
    }
    let marker = [198, 51, 100, 7];
    for (space, asks) in [(&world.node, false), (&pod, true)] {
        space.command("ip route add blackhole 198.51.100.7");
        let mut verdict = None;
        while verdict.is_none() {
            let each = |header: &Header, payload: &[u8]| {
                if payload.windows(marker.len()).any(|bytes| bytes == marker) {
                    verdict = Some(may_divert(header, payload, &[], &BTreeSet::new()));
                }
            };
            socket.receive(each).unwrap();
        }
        assert_eq!(verdict, Some(asks));
    }
}

#[test]
fn a_lost_gateway_is_restored_as_the_source_of_the_routes_to_pods() {
    if !is_root() {
        return;
    }
    let cluster = Cluster::new("0000f08", OverlayBackend::HostGw, Families::Both, 1);
    cluster.tell_all();
    let node = &cluster.hosts[0].node;
    let (_pod, ips) = cluster.hosts[0].pod_of_all_families("a", Vec::new());
    node.command("ip link set cos-0000f081 down");
    until("the address is back", || node.command("ip address show dev cos-0000f081").contains("fd42:0:0:1::1/128"));
    for (ip, gateway) in ips.iter().zip(GATEWAYS) {
        let route = format!("ip -{} route show {ip}", if ip.is_ipv4() { 4 } else { 6 });
        until("the route has its source", || node.command(&route).contains(&format!("src {gateway} ")));
        sees(node, &at(*ip, 8080), gateway);
    }
}

#[test]
fn the_gateway_goes_with_the_last_pod_of_a_former_range() {
    if !is_root() {
        return;
    }
    let world = World::new("0000f005");
    let (_old, old_ip) = world.pod("old", Vec::new());
    world.network.set_pod_cidrs(&["10.42.7.0/24".parse().unwrap()]).unwrap();
    let (_new, new_ip) = world.pod("new", Vec::new());
    sees(&world.node, &at(old_ip, 8080), "10.42.0.1");
    world.detach("old");
    until("another node can have the range", || !world.node.command("ip address").contains("10.42.0.1/"));
    sees(&world.node, &at(new_ip, 8080), "10.42.7.1");
}

#[test]
fn the_ingress_proxy_has_an_address_in_the_pod_range() {
    if !is_root() {
        return;
    }
    let world = World::new("0000f006");
    let (pod, ip) = world.pod("web", Vec::new());
    pod.command("ip neighbour flush nud all");
    let user = coracle_common::ingress::USER_ID;
    world.settle();
    let seen = world.node.command(&format!("setpriv --reuid={user} busybox nc -w 60 {ip} 8080"));
    assert_eq!(seen, "web 10.42.0.0");
}
