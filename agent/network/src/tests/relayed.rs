//! Pairs without a direct path, with a relay that passes datagrams within the process.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use coracle_apimachinery::defaults::RelayMode;
use coracle_common::overlay::paths::{Obstacle, Path, PeerPath};
use coracle_common::overlay::scope::Scope;
use coracle_relay::transport::{Channel, Relay, Route, Transport};
use nix::sys::socket::{setsockopt, sockopt};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::cluster::{Cluster, Families, at, can_vxlan, node_object};
use super::*;
use crate::overlay::encryption::Policy;
use crate::overlay::paths::Selector;
use crate::reachability::{PodNetwork, Reachability};

const NAMES: [&str; 2] = ["n1", "n2"];
const TIMEOUT: Option<Duration> = Some(Duration::from_secs(60));

#[derive(Default)]
struct Server {
    is_down: AtomicBool,
    largest_datagram: AtomicUsize,
}

struct Connection {
    server: Arc<Server>,
    from: &'static str,
    to: Relay,
}

impl Transport for Connection {
    fn send(&self, _node: &str, channel: Channel, payload: &[u8]) {
        if !self.server.is_down.load(Ordering::Relaxed) {
            self.server.largest_datagram.fetch_max(payload.len(), Ordering::Relaxed);
            self.to.deliver(self.from, channel as u8, payload);
        }
    }

    fn route(&self, _node: &str) -> Route {
        Route::Through("server:6443".into())
    }
}

/// Two nodes with a strict `rp_filter`, and a pod on each.
struct Pair {
    selectors: Vec<(DropGuard, JoinHandle<()>)>,
    cluster: Cluster,
    pods: Vec<(Space, Vec<IpAddr>)>,
    server: Arc<Server>,
}

/// The addresses of the test machines count as public.
pub fn without_encryption(may_relay: bool) -> overlay::Input {
    let relay = if may_relay { RelayMode::On } else { RelayMode::Off };
    overlay::Input::Policy(Policy { scope: Scope::None, relay })
}

fn start_selector(host: &Host) -> (DropGuard, JoinHandle<()>) {
    let backend = Box::new(overlay::paths::vxlan::Vxlan::new(&host.config));
    let mut selector = Selector::new(&host.config, backend, host.overlay.informer());
    let stop = CancellationToken::new();
    let guard = stop.clone().drop_guard();
    let run = move || {
        block_on(stop.run_until_cancelled(selector.run()));
    };
    (guard, host.node.run(move || std::thread::spawn(run)))
}

impl Pair {
    fn new(instance: &str, families: Families) -> Self {
        let cluster = Cluster::new(instance, OverlayBackend::Vxlan, families, 2);
        let server = Arc::new(Server::default());
        for (index, host) in cluster.hosts.iter().enumerate() {
            host.node.run(|| std::fs::write("/proc/sys/net/ipv4/conf/all/rp_filter", "1").unwrap());
            let to = cluster.hosts[1 - index].config.relay.clone();
            host.config.relay.attach(Arc::new(Connection { server: server.clone(), from: NAMES[index], to }));
        }
        cluster.tell_all();
        let selectors = cluster.hosts.iter().map(start_selector).collect();
        let pair = Self { selectors, pods: cluster.pods(), cluster, server };
        pair.await_paths(Path::Direct);
        pair.set_switch(true);
        pair
    }

    /// As behind NAT, the first node can send VXLAN but receives none.
    fn relayed(instance: &str, families: Families) -> Self {
        let pair = Self::new(instance, families);
        pair.block("udp dport 8472");
        pair.await_routes("cor-");
        pair.await_paths(Path::Relayed);
        pair
    }

    fn set_switch(&self, is_on: bool) {
        self.cluster.hosts.iter().for_each(|host| host.overlay.send(without_encryption(is_on)));
    }

    fn block(&self, packets: &str) {
        let node = &self.cluster.hosts[0].node;
        node.command("nft add table inet test; add chain inet test in { type filter hook input priority 0 ; }");
        node.command(&format!("nft add rule inet test in {packets} drop"));
    }

    fn unblock(&self) {
        self.cluster.hosts[0].node.command("nft delete table inet test");
    }

    /// Also has the path probed, as `reachability` would.
    fn path(&self, from: usize) -> Option<PeerPath> {
        let host = &self.cluster.hosts[from];
        host.config.paths.retry(NAMES[1 - from]);
        host.network.paths().borrow().get(NAMES[1 - from]).cloned()
    }

    fn await_path(&self, from: usize, path: Path) {
        until(&format!("{} reports {path:?}", NAMES[from]), || self.path(from).is_some_and(|peer| peer.path == path));
    }

    fn await_paths(&self, path: Path) {
        (0..2).for_each(|from| self.await_path(from, path));
    }

    /// For each family.
    fn routes(&self, from: usize) -> Vec<String> {
        let route = |ip: &IpAddr| self.cluster.hosts[from].node.command(&format!("ip route get {ip}"));
        self.pods[1 - from].1.iter().map(route).collect()
    }

    fn await_routes(&self, link: &str) {
        until(&format!("all routes lead to {link}"), || {
            self.path(0);
            (0..2).flat_map(|from| self.routes(from)).all(|route| route.contains(link))
        });
    }

    fn assert_connected(&self) {
        for (from, to) in [(0, 1), (1, 0)] {
            for (source, destination) in self.pods[from].1.iter().zip(&self.pods[to].1) {
                assert_eq!(self.pods[from].0.ask(&at(destination, 8080)).unwrap().1, source.to_string());
            }
        }
    }

    /// A socket in each pod, the first connected to the second.
    fn sockets(&self, family: usize) -> [UdpSocket; 2] {
        let sockets = [0, 1].map(|pod: usize| {
            let ip = self.pods[pod].1[family];
            self.pods[pod].0.run(move || UdpSocket::bind((ip, 0)).unwrap())
        });
        sockets.iter().for_each(|socket| socket.set_read_timeout(TIMEOUT).unwrap());
        sockets[0].connect(sockets[1].local_addr().unwrap()).unwrap();
        sockets
    }

    fn stop_second_selector(&mut self) {
        let (guard, thread) = self.selectors.remove(1);
        drop(guard);
        thread.join().unwrap();
    }
}

#[test]
fn a_relayed_pair_keeps_source_addresses_and_carries_offloaded_packets() {
    if !can_vxlan() {
        return;
    }
    let pair = Pair::relayed("0000e1a", Families::Both);
    pair.assert_connected();
    assert_eq!(pair.path(1).unwrap().obstacle, Some(Obstacle::OneWay));
    let cluster = &pair.cluster;
    cluster.service("web", &format!(r#""type":"NodePort","clusterIP":"10.43.0.50",{TCP_80}"#));
    cluster.slice("web", TO_8080, &[(&pair.pods[1].1[0].to_string(), "n2")]);
    cluster.settle();
    assert_eq!(cluster.outside.ask("192.0.2.1:30080").unwrap().1, "10.42.1.1");

    for (family, &ip) in pair.pods[1].1.iter().enumerate() {
        let listener = pair.pods[1].0.run(move || TcpListener::bind((ip, 9000)).unwrap());
        let mut client = pair.pods[0].0.run(move || TcpStream::connect((ip, 9000)).unwrap());
        let content = b"0123456".repeat(500_000);
        let sent = content.clone();
        std::thread::spawn(move || client.write_all(&sent).unwrap());
        let (mut stream, _) = listener.accept().unwrap();
        stream.set_read_timeout(TIMEOUT).unwrap();
        let mut received = Vec::new();
        stream.read_to_end(&mut received).unwrap();
        assert!(received == content, "the stream to {ip} was changed");

        let [sender, receiver] = pair.sockets(family);
        let mut buffer = [0; 8000];
        sender.send(&[1; 5000]).unwrap();
        assert_eq!(receiver.recv(&mut buffer).unwrap(), 5000, "fragments pass");
        setsockopt(&sender, sockopt::UdpGsoSegment, &1000).unwrap();
        sender.send(&[1; 2500]).unwrap();
        assert_eq!([(); 3].map(|()| receiver.recv(&mut buffer).unwrap()), [1000, 1000, 500]);
    }
    assert!(pair.server.largest_datagram.load(Ordering::Relaxed) > 3000, "TCP segments travel in batches");
}

#[test]
fn a_pair_that_needs_encryption_stays_on_a_dead_relay_although_vxlan_would_work() {
    if !can_vxlan() {
        return;
    }
    let pair = Pair::new("0000e2d", Families::Both);
    let policy = Policy { scope: Scope::Public, relay: RelayMode::On };
    pair.cluster.hosts.iter().for_each(|host| host.overlay.send(overlay::Input::Policy(policy)));
    pair.await_routes("cor-");
    pair.assert_connected();
    pair.server.is_down.store(true, Ordering::Relaxed);
    pair.await_paths(Path::RelayLost);
    pair.pods[0].0.probe(&at(pair.pods[1].1[0], 8080)).unwrap_err();
    assert_eq!(pair.cluster.hosts[0].node.command("bridge fdb show dev co4-0000e2d1"), "");
    pair.set_switch(true);
    pair.await_paths(Path::Direct);
    pair.assert_connected();
}

#[test]
fn a_private_node_outside_the_own_subnets_gets_pod_traffic_once_its_kernel_has_responded() {
    if !can_vxlan() {
        return;
    }
    // The machines share an IPv6 link. Without direct routing, a node knows none of its subnets.
    let cluster = Cluster::new("0000e2e", OverlayBackend::Vxlan, Families::V6, 2);
    let near = &cluster.hosts[0];
    near.overlay.send(overlay::Input::Policy(Policy { scope: Scope::Public, relay: RelayMode::Off }));
    cluster.tell_all();
    let pods = cluster.pods();
    let far_pod = at(pods[1].1[0], 8080);
    pods[0].0.probe(&far_pod).unwrap_err();
    let (guard, thread) = start_selector(near);
    until("the pods reach each other", || pods[0].0.probe(&far_pod).is_ok());
    drop(guard);
    thread.join().unwrap();
}

#[test]
fn lost_pings_move_a_pair_whose_machines_still_respond() {
    if !can_vxlan() {
        return;
    }
    let pair = Pair::new("0000e2c", Families::V4);
    let host = &pair.cluster.hosts[0];
    host.node.command("nft add table ip count; add chain ip count in { type filter hook input priority 0 ; }");
    host.node.command("nft add rule ip count in icmp type echo-reply icmp sequence 0xc07a counter");
    let config = host.config.clone();
    let _reachability = host.node.run(move || {
        let mut pings = Reachability::new("n1".into(), Arc::new(|_, _| ()), config.findings, config.paths);
        pings.take(&node_object(2, &["192.0.2.2".into()], &["10.42.2.0/24".into()]), PodNetwork::Overlay);
        pings
    });
    until("a confirming ping is answered", || !host.node.command("nft list table ip count").contains("packets 0 "));
    pair.block("udp dport 8472");
    pair.assert_connected();
}

#[test]
fn a_sender_learns_the_smaller_mtu_of_a_relayed_node() {
    if !can_vxlan() {
        return;
    }
    let pair = Pair::relayed("0000e1b", Families::Both);
    pair.assert_connected();
    let far = &pair.cluster.hosts[1];
    far.node.command("ip link set wire mtu 1370");
    far.node.command(&format!("ip link set {} mtu 1300", names::link(&far.config.instance_id, "uid-b")));
    until("the route follows the link", || pair.routes(1)[0].contains("mtu 1320"));
    for (family, ip) in pair.pods[1].1.iter().enumerate() {
        let [sender, _receiver] = pair.sockets(family);
        sender.send(&[1; 1380]).unwrap();
        until("the pod knows the MTU", || pair.pods[0].0.command(&format!("ip route get {ip}")).contains("mtu 1300"));
    }
}

#[test]
fn a_pair_returns_to_the_direct_path_without_losing_a_packet() {
    if !can_vxlan() {
        return;
    }
    let pair = Pair::relayed("0000e1c", Families::V4);
    pair.assert_connected();
    let [sender, receiver] = pair.sockets(0);
    let stop = CancellationToken::new();
    let guard = stop.clone().drop_guard();
    let traffic = std::thread::spawn(move || {
        while !stop.is_cancelled() {
            sender.send(&[1]).unwrap();
            let (_, source) = receiver.recv_from(&mut [0]).unwrap();
            receiver.send_to(&[2], source).unwrap();
            sender.recv(&mut [0]).unwrap();
        }
    });
    pair.unblock();
    pair.await_routes("co4-");
    drop(guard);
    traffic.join().unwrap();
}

#[test]
fn only_the_family_without_a_direct_path_is_relayed_and_only_while_the_switch_is_on() {
    if !can_vxlan() {
        return;
    }
    let pair = Pair::new("0000e1d", Families::Both);
    let links = || pair.cluster.hosts[0].node.command("ip link");
    assert!(!links().contains("cor-"));
    pair.block("ip protocol icmp");
    pair.block("meta nfproto ipv6 udp dport 8472");
    pair.await_paths(Path::Relayed);
    pair.assert_connected();
    assert!(pair.routes(0)[0].contains("co4-"), "a firewall against ICMP is no reason to relay");
    pair.set_switch(false);
    pair.await_paths(Path::RelayOff);
    assert!(pair.routes(0)[1].contains("co6-"));
    assert!(!links().contains("cor-"));
}

#[test]
fn machines_with_the_same_address_or_without_a_common_family_are_relayed() {
    if !can_vxlan() {
        return;
    }
    for (instance, address, obstacle) in
        [("0000e1e", "192.0.2.1", Obstacle::SameAddress), ("0000e1f", "2001:db8::2", Obstacle::NoCommonFamily)]
    {
        let pair = Pair::new(instance, Families::V4);
        let far = &pair.cluster.hosts[1];
        pair.cluster.switch.command("ip link set port2 nomaster");
        far.node.command(&format!("ip address add {address} dev wire"));
        far.network.set_node_ips(&[address.parse().unwrap()]);
        pair.cluster.notify(&node_object(2, &[address.to_owned()], &["10.42.2.0/24".to_owned()]));
        pair.await_paths(Path::Relayed);
        assert_eq!(pair.cluster.settle(), BTreeSet::new());
        pair.assert_connected();
        assert_eq!(pair.path(0).unwrap().obstacle, Some(obstacle));
    }
}

#[test]
fn relayed_routes_outlive_a_restart_without_a_server_but_not_the_teardown() {
    if !can_vxlan() {
        return;
    }
    let mut pair = Pair::relayed("0000e2a", Families::V4);
    pair.server.is_down.store(true, Ordering::Relaxed);
    pair.stop_second_selector();
    pair.cluster.hosts[1].restart(|_| ());
    pair.set_switch(true);
    let far = &pair.cluster.hosts[1];
    for n in [1, 2] {
        let node = node_object(n, &[format!("192.0.2.{n}")], &[format!("10.42.{n}.0/24")]);
        far.overlay.send(overlay::Input::Node(node));
    }
    far.overlay.send(overlay::Input::Node(Event::Synced));
    pair.selectors.push(start_selector(far));
    pair.await_path(1, Path::RelayLost);
    assert!(pair.routes(1)[0].contains("cor-"), "no packet goes to whoever has that address");
    pair.server.is_down.store(false, Ordering::Relaxed);
    pair.assert_connected();

    pair.stop_second_selector();
    let Host { node, network, proxy, overlay, config, directory } = pair.cluster.hosts.remove(1);
    drop((network, proxy, overlay));
    node.wait_for_workers();
    assert!(teardown(&config.instance_id, directory.path()).is_empty());
    assert!(!node.command("ip link").contains("cor-"));
    assert!(!node.command("ip route").contains("10.42."));
}

#[test]
fn a_node_that_was_rolled_back_is_reached_directly_again() {
    if !can_vxlan() {
        return;
    }
    let mut pair = Pair::relayed("0000e2b", Families::Both);
    pair.stop_second_selector();
    pair.cluster.hosts[1].overlay.send(without_encryption(false));
    pair.unblock();
    pair.await_path(0, Path::Direct);
    pair.assert_connected();
}
