//! Every case of the cyclonus generator, on two nodes and in both families. `tests/cyclonus` prints the cases and what cyclonus
//! expects of them.
//!
//! A probe is the first packet of a connection, sent and received on raw sockets: nothing waits for a timeout, and SCTP needs no
//! support in the kernel. Probes have no valid checksum, so they get no reply and never become established connections.

use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::os::fd::FromRawFd;

use serde_json::{Value, json};

use super::cluster::Cluster;
use super::*;
use crate::policy::{Source, testing};

const PROTOCOLS: [(&str, i32); 3] =
    [("TCP", libc::IPPROTO_TCP), ("UDP", libc::IPPROTO_UDP), ("SCTP", libc::IPPROTO_SCTP)];
const PORTS: [u16; 2] = [80, 81];
const SOURCE_PORT: u16 = 40_000;

/// A raw socket of a pod, for one family and protocol.
struct Probe {
    ip: IpAddr,
    protocol: &'static str,
    socket: UdpSocket,
}

impl Probe {
    fn open(space: &Space, ip: IpAddr, (protocol, number): (&'static str, i32)) -> Self {
        let family = if ip.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
        // SAFETY: no pointers are passed.
        let fd = space.run(move || unsafe { libc::socket(family, libc::SOCK_RAW | libc::SOCK_NONBLOCK, number) });
        assert!(fd >= 0);
        // SAFETY: the descriptor is open and has no other owner.
        Self { ip, protocol, socket: unsafe { UdpSocket::from_raw_fd(fd) } }
    }

    fn send(&self, to: IpAddr, port: u16) {
        let rest: &[u16] = match self.protocol {
            "TCP" => &[0, 1, 0, 0, 0x5002, 1024, 1, 0],                 // SYN
            "SCTP" => &[0, 0, 0, 0, 0x100, 20, 0, 1, 1, 0, 1, 1, 0, 1], // INIT
            _ => &[8, 1],
        };
        let packet: Vec<u8> = [SOURCE_PORT, port].iter().chain(rest).flat_map(|word| word.to_be_bytes()).collect();
        self.socket.send_to(&packet, (to, 0)).unwrap();
    }

    fn receive(&self) -> Option<String> {
        let mut packet = [0; 128];
        let (_, from) = self.socket.recv_from(&mut packet).ok()?;
        let header = &packet[if self.ip.is_ipv4() { 20 } else { 0 }..];
        Some(format!("{} {} {} {}", from.ip(), self.ip, self.protocol, u16::from_be_bytes([header[2], header[3]])))
    }
}

fn entries(map: &Value) -> impl Iterator<Item = (&String, &Value)> {
    map.as_object().unwrap().iter()
}

fn ip(pod: &Value) -> IpAddr {
    pod["IP"].as_str().unwrap().parse().unwrap()
}

fn node<'a>(cluster: &'a Cluster, pod: &Value) -> &'a Host {
    &cluster.hosts[pod["Number"].as_u64().unwrap() as usize % 2]
}

fn deliver(cluster: &Cluster, step: &Value) {
    let named = |protocol: &str, port| json!({ "name": format!("serve-{port}-{protocol}").to_lowercase(), "protocol": protocol, "port": port });
    let ports: Value = PROTOCOLS.iter().flat_map(|(protocol, _)| PORTS.map(|port| named(protocol, port))).collect();
    let namespaces = entries(&step["Namespaces"]).map(|(name, labels)| testing::namespace(name, labels.clone()));
    let pods = entries(&step["Pods"]).map(|(key, pod)| {
        testing::pod_with_ports(
            key,
            pod["Labels"].clone(),
            &node(cluster, pod).config.node_name,
            &[ip(pod)],
            ports.clone(),
        )
    });
    let policies = entries(&step["Policies"]).map(|(key, policy)| testing::policy(key, policy["spec"].clone()));
    // It selects no pod, and keeps the table in existence.
    let idle = testing::policy("idle/idle", json!({ "ingress": [] }));
    cluster.list(Source::Namespaces, namespaces.collect());
    cluster.list(Source::Pods, pods.collect());
    cluster.list(Source::Policies, policies.chain([idle]).collect());
}

/// Returns the numbers of probes sent and allowed.
fn check(step: &Value, probes: &[Probe]) -> (usize, usize) {
    let ips: Vec<IpAddr> = entries(&step["Pods"]).map(|(_, pod)| ip(pod)).collect();
    let mut sent = 0;
    for probe in probes.iter().filter(|probe| ips.contains(&probe.ip)) {
        for to in ips.iter().filter(|to| **to != probe.ip) {
            sent += PORTS.map(|port| probe.send(*to, port)).len();
        }
    }
    let expected: BTreeSet<String> = serde_json::from_value(step["Allowed"].clone()).unwrap();
    let mut arrived = BTreeSet::new();
    until(&format!("allowed probes of case {} arrive", step["Case"]), || {
        arrived.extend(probes.iter().flat_map(|probe| std::iter::from_fn(|| probe.receive())));
        arrived.is_superset(&expected)
    });
    assert_eq!(&arrived - &expected, BTreeSet::new(), "not denied in case {}", step["Case"]);
    (sent, arrived.len())
}

#[test]
#[ignore = "needs Go: tests/run network-policy"]
fn packets_pass_exactly_where_cyclonus_expects() {
    let steps = std::fs::read_to_string(std::env::var("CYCLONUS_STEPS").unwrap()).unwrap();
    let cluster = Cluster::for_policies("0000a10", 2).unwrap();
    for host in &cluster.hosts {
        host.node.run(|| std::fs::write("/proc/sys/net/netfilter/nf_conntrack_checksum", "0").unwrap());
    }
    cluster.policy("idle", "ingress: []");
    let handles = || cluster.hosts.iter().map(Host::table_handle).collect::<Vec<_>>();
    let before = handles();
    let (mut spaces, mut probes, mut cases, mut total) = (BTreeMap::new(), Vec::new(), BTreeSet::new(), (0, 0));
    for step in steps.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()) {
        for (key, pod) in entries(&step["Pods"]) {
            spaces.entry(key.clone()).or_insert_with(|| {
                let space = Space::new();
                let ips = node(&cluster, pod).attach_labelled(key, &space);
                assert!(ips.contains(&ip(pod)), "{key} has {ips:?}");
                probes.extend(ips.iter().flat_map(|ip| PROTOCOLS.map(|protocol| Probe::open(&space, *ip, protocol))));
                space
            });
        }
        deliver(&cluster, &step);
        let (sent, allowed) = check(&step, &probes);
        total = (total.0 + sent, total.1 + allowed);
        cases.insert(step["Case"].to_string());
    }
    assert_eq!(handles(), before, "changes are incremental");
    assert!(!cases.is_empty());
    println!("{} cases, {} steps, {} probes, {} allowed", cases.len(), steps.lines().count(), total.0, total.1);
}
