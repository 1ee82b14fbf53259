//! Hosts whose iptables drop, with the real programs of both kinds.

use std::io::ErrorKind::TimedOut;

use tokio_util::sync::CancellationToken;

use super::*;
use crate::policy::{Source, testing};

/// A firewall as Docker and ufw leave it, with jumps that our rules must not disturb.
const HOSTS_RULES: [&str; 9] = [
    "-P INPUT DROP",
    "-P FORWARD DROP",
    "-N OWN",
    "-A INPUT -i lo -j ACCEPT",
    "-A INPUT -j OWN",
    "-A FORWARD -i unused",
    "-A FORWARD -j OWN",
    "-A OWN -i unused -c 7 700 -j DROP",
    "-A OWN -p tcp --dport 2222 -j ACCEPT",
];

fn pods_work_behind_a_firewall(instance: &'static str, iptables: &str, ip6tables: &str) {
    let world = World::new(instance);
    let run = |program: &str, arguments: &str| world.node.command(&format!("{program} -w {arguments}"));
    let ((a, _), b) = (world.pod("a", Vec::new()), world.unreported_pod("n/b"));
    let b_ip = b.ips[0];
    // A second neighbour, between which and the first the host is not to forward.
    let other = Space::new();
    world.node.wire("lan", &other, "wire".into());
    world.node.address("lan", "198.51.100.1/24");
    other.address("wire", "198.51.100.2/24");
    other.command("ip route add default via 198.51.100.1");
    world.client.command(&format!("ip route add default via {NODE}"));
    other.serve("198.51.100.2:8080".parse().unwrap(), "other");
    for port in [8080, 2222] {
        world.node.serve(format!("{NODE}:{port}").parse().unwrap(), "host");
    }
    for (name, number, endpoint) in [("pod", 1, &*b_ip.to_string()), ("host", 2, NODE), ("far", 3, "198.51.100.2")] {
        let ports = format!(r#""ports":[{{"port":80,"protocol":"TCP","nodePort":3000{number}}}]"#);
        world.service(name, &format!(r#""type":"NodePort","clusterIP":"10.43.0.5{number}",{ports}"#));
        world.slice(name, TO_8080, &[(endpoint, "me")]);
    }
    world.settle();
    world.client.ask("198.51.100.2:8080").unwrap();

    let shutdown = CancellationToken::new();
    let mut config = world.config.clone();
    config.cluster_cidrs.push("fd42::/56".parse().unwrap());
    for rule in HOSTS_RULES {
        run(iptables, rule);
        run(ip6tables, rule);
    }
    let before = [iptables, ip6tables].map(|program| run(program, "-S"));
    assert_eq!(a.probe(&format!("{b_ip}:8080")), Err(TimedOut));
    let stop = shutdown.clone();
    world.node.run(move || crate::firewall::start(&config, stop).unwrap());

    let listed = [iptables, ip6tables].map(|program| run(program, "-S").replace(instance, "ID"));
    coracle_golden::check("src/firewall/golden/rules.txt", &listed.concat());
    assert!(run(iptables, "-v -S OWN").contains("-c 7 700"), "counters are kept");
    for (from, to, name) in [
        (&a, &*format!("{b_ip}:8080"), "pod"),
        (&a, "198.51.100.2:8080", "other"),
        (&a, "10.43.0.51:80", "pod"),
        (&a, "10.43.0.52:80", "host"),
        (&world.node, &format!("{b_ip}:8080"), "pod"),
        (&world.client, "192.0.2.1:30001", "pod"),
        (&world.client, "192.0.2.1:30003", "other"),
        (&world.client, "192.0.2.1:2222", "host"),
    ] {
        assert_eq!(from.ask(to).map(|(found, _)| found).as_deref(), Ok(name), "{to}");
    }
    assert_eq!(world.client.probe("198.51.100.2:8080"), Err(TimedOut), "not the cluster's traffic");
    assert_eq!(a.probe("192.0.2.1:8080"), Err(TimedOut), "a closed port of the host");
    let deny = testing::policy("n/b", testing::yaml("podSelector: {matchLabels: {app: b}}, policyTypes: [Ingress]"));
    world.send(Source::Policies, Event::Applied(deny));
    world.await_policies();
    assert_eq!(a.probe(&format!("{b_ip}:8080")), Err(TimedOut), "NetworkPolicies still drop");

    let complete = run(iptables, "-S");
    run(iptables, "-D FORWARD 2");
    until("the rule is back", || run(iptables, "-S") == complete);
    shutdown.cancel();
    // The keeper may still be in the check that its own repair has caused. Uninstalling ends its process first.
    until("only the host's rules remain", || {
        let folder = world.config.agent_dir.clone();
        world.node.run(move || crate::firewall::remove(instance, &folder).unwrap());
        [iptables, ip6tables].map(|program| run(program, "-S")) == before
    });
}

#[test]
fn pods_work_behind_iptables_nft() {
    if is_root() {
        pods_work_behind_a_firewall("0000f001", "iptables-nft", "ip6tables-nft");
    }
}

#[test]
fn pods_work_behind_iptables_legacy() {
    if is_root() {
        pods_work_behind_a_firewall("0000f002", "iptables-legacy", "ip6tables-legacy");
    }
}
