//! Routes and node ports at external addresses, which nothing in these networks has or forwards.

use std::io::ErrorKind::TimedOut;

use super::cluster::{Cluster, Families, at, can_vxlan};
use super::*;
use crate::nodes::AddressTracker;
use serde_json::json;

/// The addresses of node `n`: internal and external, each in IPv4 and IPv6.
fn addresses(n: usize) -> [[String; 2]; 2] {
    [["192.0.2.", "2001:db8::"], ["203.0.113.", "2001:db8:e::"]].map(|kind| kind.map(|prefix| format!("{prefix}{n}")))
}

/// Three nodes, of which the first two have an ingress proxy on port 80.
fn cluster(instance: &str) -> Cluster {
    let cluster = Cluster::new(instance, OverlayBackend::Vxlan, Families::Both, 3);
    cluster.tell_all();
    let (mut tracker, mut nodes) = (AddressTracker::default(), None);
    for n in 1..=3 {
        let typed = ["InternalIP", "ExternalIP"].into_iter().zip(addresses(n));
        let all: Vec<_> = typed.flat_map(|(kind, ips)| ips.map(|ip| json!({"type": kind, "address": ip}))).collect();
        let node = json!({"status": {"addresses": all}});
        nodes = tracker.take(&Event::Applied(object(&format!("n{n}"), &node.to_string())));
    }
    let proxy::model::Key { namespace, name } = ingress::own_service();
    let applied = |name: &str, json: serde_json::Value| {
        Event::Applied(RawObject { namespace: namespace.clone(), ..object(name, &json.to_string()) })
    };
    let metadata = json!({"namespace": namespace, "labels": {"kubernetes.io/service-name": name}});
    let ports = json!([{"port": 80}]);
    for (host, proxy) in cluster.hosts.iter().zip(["first", "second", "no proxy"]) {
        host.node.serve("[::]:80".parse().unwrap(), proxy);
        host.node.command("ip route add default via 192.0.2.200");
        host.node.command("ip route add default via 2001:db8::200");
        let spec = json!({"clusterIPs": ["10.43.0.80", "fd43::80"], "ports": ports});
        host.proxy.send(Input::Service(applied(&name, json!({"metadata": metadata, "spec": spec}))));
        for (index, family) in ["IPv4", "IPv6"].into_iter().enumerate() {
            let endpoints = [1, 2].map(|n| json!({"addresses": [addresses(n)[0][index]], "nodeName": format!("n{n}")}));
            let slice = json!({"metadata": metadata, "addressType": family, "ports": ports, "endpoints": endpoints});
            host.proxy.send(Input::Slice(applied(family, slice)));
        }
        host.settle();
        host.proxy.send(Input::Nodes(nodes.clone().unwrap()));
    }
    cluster.settle();
    cluster
}

#[test]
fn pods_and_nodes_reach_routes_and_node_ports_at_the_external_addresses_of_nodes() {
    if !can_vxlan() {
        return;
    }
    let cluster = cluster("0000c2a");
    let pods = cluster.pods();
    cluster.service("web", &format!(r#""clusterIP":"10.43.0.50",{TCP_80}"#));
    cluster.slice("web", TO_8080, &[(&pods[1].1[0].to_string(), "n2")]);
    cluster.settle();
    for (node, proxies) in [(0, ["first", "first"]), (2, ["first", "second"])] {
        for client in [&pods[node].0, &cluster.hosts[node].node] {
            for (n, proxy) in [1, 2].into_iter().zip(proxies) {
                let [_, external] = addresses(n);
                assert_eq!(client.ask(&at(&external[0], 30080)).unwrap().0, "b");
                for ip in external {
                    assert_eq!(client.ask(&at(&ip, 80)).unwrap().0, proxy, "from node {node} to {ip}");
                }
            }
            for other in ["203.0.113.3:80", "203.0.113.1:22"] {
                assert_eq!(client.probe(other), Err(TimedOut), "{other} is left to the router");
            }
        }
    }
}

#[test]
fn a_route_to_an_external_address_does_not_come_from_the_node() {
    if !can_vxlan() {
        return;
    }
    let cluster = cluster("0000c2b");
    for host in &cluster.hosts {
        // A socket belongs to the file system user of the thread that has opened it.
        host.node.run(|| nix::unistd::setfsuid(coracle_common::ingress::USER_ID.into()));
    }
    let seen = |to| cluster.hosts[0].node.ask(to).unwrap().1;
    assert_eq!([seen("203.0.113.2:80"), seen("[2001:db8:e::2]:80")], ["::ffff:203.0.113.2", "2001:db8:e::2"]);
    assert_eq!(cluster.hosts[2].node.probe("203.0.113.2:80"), Err(TimedOut));
}
