//! WireGuard through NAT and through the relay. `tests/run wireguard` runs these stories in user-mode Linux.

use std::net::UdpSocket;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use super::hosts::{Cluster, Role};
use super::pod_routes::{WebPod, field};
use super::relay::addresses::reaches_host_listener;
use super::relay::encryption::{SWITCH_OFF, Sites, previous};
use super::relay::{
    Connection, NO_WIREGUARD, agent_behind, any_port, datagrams_pass, path_is, pods_on, public_servers,
};
use super::sites::Nat;
use super::switch::Weather;
use crate::assert_eventually;
use crate::harness::ip;

pub(super) const BACKEND: &str = "--flannel-backend=wireguard-native";
const BLOCK_UDP: &str =
    "table ip blocked { chain forward { type filter hook forward priority 0; meta l4proto udp drop; }; }";
/// WireGuard then carries small packets, but not the largest ones of pods.
const DROP_FRAGMENTS: &str = "table ip closed { chain prerouting { type filter hook prerouting priority -450; \
    ip frag-off & 0x3fff != 0 drop; }; }";
const OPEN: &str = "delete table ip closed";
const UNBLOCK_UDP: &str = "delete table ip blocked";
/// Without an input filter, an early probe leaves a conntrack entry. The rule for the TTL stands for two routers of a provider.
const CLASHING_ROUTER: &str = "flush chain ip router input; table ip provider { chain prerouting { \
    type filter hook prerouting priority -400; iifname eth0 ip ttl < 3 drop; }; }";

/// Datagrams that go back and forth between two pods, so that some are always under way.
struct Traffic {
    is_ending: Arc<AtomicBool>,
    /// Returns how many datagrams are left at the end.
    client: JoinHandle<usize>,
}

impl Traffic {
    const DATAGRAMS: usize = 8;

    fn start(from: &WebPod, to: &WebPod) -> Traffic {
        let [client, server] = [from, to].map(|pod| {
            let socket = pod.inside(|| UdpSocket::bind(any_port(pod)).unwrap());
            socket.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
            socket
        });
        client.connect(server.local_addr().unwrap()).unwrap();
        std::thread::spawn(move || {
            while let Ok((_, source)) = server.recv_from(&mut [0]) {
                server.send_to(&[0], source).unwrap();
            }
        });
        for _ in 0..Self::DATAGRAMS {
            client.send(&[0]).unwrap();
        }
        let is_ending = Arc::new(AtomicBool::new(false));
        let flag = is_ending.clone();
        let client = std::thread::spawn(move || {
            while !flag.load(Ordering::Relaxed) && client.recv(&mut [0]).is_ok() {
                // This spreads the datagrams over the round trip.
                std::thread::sleep(Duration::from_millis(10));
                client.send(&[0]).unwrap();
            }
            (0..Self::DATAGRAMS).take_while(|_| client.recv(&mut [0]).is_ok()).count()
        });
        Traffic { is_ending, client }
    }

    fn assert_no_loss(self) {
        self.is_ending.store(true, Ordering::Relaxed);
        assert_eq!(self.client.join().unwrap(), Self::DATAGRAMS);
    }
}

fn rotate_key(cluster: &Cluster, host: usize) {
    let host = &cluster.hosts[host];
    let path = r"jsonpath={.metadata.annotations.coracle\.io/wireguard-public-key}";
    let key = || cluster.kubectl(0, &["get", "node", &host.name, "-o", path]);
    let old = key().unwrap();
    std::fs::remove_file(host.data_dir().join("agent/wireguard.key")).unwrap();
    assert_eventually!(120, "the node publishes a new key", if key()? == old { Err(old.clone()) } else { Ok(()) });
}

#[test]
#[ignore = "needs a kernel with WireGuard"]
fn two_homes_with_the_same_address_connect_directly_despite_clashing_routers() {
    let mut cluster = public_servers(1, &[BACKEND, "--disable-agent"]);
    let homes = [Nat::PortPreserving; 2].map(|nat| cluster.site(nat));
    for home in homes {
        cluster.hosts[home.router].nft(CLASHING_ROUTER);
    }
    let agents = homes.map(|home| cluster.add_at(home, Role::Agent, &[]));
    let [first, second] = pods_on(&mut cluster, agents);
    let connection = Connection::open(&first, &second);
    path_is(&cluster, "a1", "a2", "direct");
    rotate_key(&cluster, agents[0]);
    connection.echoes();
    cluster.hosts[agents[1]].kill9();
    cluster.start(agents[1]);
    path_is(&cluster, "a1", "a2", "direct");
    for host in [0, agents[0], agents[1]] {
        cluster.hosts[host].kill9();
    }
    connection.echoes();
    datagrams_pass(&first, &second);
}

#[test]
#[ignore = "needs a kernel with WireGuard"]
fn an_observed_port_opens_a_double_nat_also_after_its_address_has_changed() {
    let mut cluster = public_servers(1, &[BACKEND]);
    let carrier = cluster.site(Nat::PortPreserving);
    cluster.hosts[carrier.router]
        .nft("insert rule ip router postrouting oifname eth0 udp sport 51820 masquerade to :40000");
    let home = cluster.site_behind(carrier, Nat::PortPreserving);
    let agents = [cluster.add_at(home, Role::Agent, &[]), agent_behind(&mut cluster, Nat::PortPreserving)];
    let [first, second] = pods_on(&mut cluster, agents);
    let connection = Connection::open(&first, &second);
    path_is(&cluster, "a1", "a2", "direct");
    cluster.change_public_address(carrier);
    connection.echoes();
    path_is(&cluster, "a1", "a2", "direct");
    cluster.hosts[0].kill9();
    connection.echoes();
}

#[test]
#[ignore = "needs a kernel with WireGuard"]
fn a_host_listener_is_reached_behind_a_nat_that_only_the_other_node_sees() {
    let mut cluster = public_servers(1, &[BACKEND, "--disable-agent"]);
    let office = cluster.site(Nat::PortPreserving);
    let lab = cluster.site_behind(office, Nat::PortPreserving);
    let agents = [office, lab].map(|site| cluster.add_at(site, Role::Agent, &[]));
    let [outer, _] = pods_on(&mut cluster, agents);
    path_is(&cluster, "a1", "a2", "direct");
    reaches_host_listener(&cluster, &outer, agents[1]);
}

#[test]
#[ignore = "needs a kernel with WireGuard"]
fn a_site_without_udp_is_relayed_across_new_keys_and_restarts() {
    let mut cluster = public_servers(1, &[BACKEND]);
    let agents = [Nat::Random, Nat::TcpOnly].map(|nat| agent_behind(&mut cluster, nat));
    let [first, second] = pods_on(&mut cluster, agents);
    let connection = Connection::open(&first, &second);
    datagrams_pass(&first, &second);
    rotate_key(&cluster, agents[1]);
    connection.echoes();
    for host in [agents[1], 0] {
        cluster.hosts[host].kill9();
        cluster.start(host);
        connection.echoes();
    }
    path_is(&cluster, "a1", "a2", "relayed");
    path_is(&cluster, "s1", "a2", "relayed");
    path_is(&cluster, "s1", "a1", "direct");
}

#[test]
#[ignore = "needs a kernel with WireGuard"]
fn a_node_behind_a_random_nat_returns_to_the_direct_path_without_loss() {
    let mut cluster = public_servers(1, &[BACKEND, "--disable-agent"]);
    let home = cluster.site(Nat::Random);
    let agents = [cluster.add_at(home, Role::Agent, &[]), cluster.add(Role::Agent, &[])];
    let [first, second] = pods_on(&mut cluster, agents);
    let connection = Connection::open(&first, &second);
    cluster.hosts[home.router].nft(BLOCK_UDP);
    connection.echoes();
    path_is(&cluster, "a1", "a2", "relayed");
    // Datagrams from the relay then arrive after the first direct ones.
    for host in [home.router, agents[1]] {
        cluster.weather(0, host, Weather { delay: Duration::from_millis(50), ..Weather::default() });
    }
    let traffic = Traffic::start(&first, &second);
    cluster.hosts[home.router].nft(UNBLOCK_UDP);
    path_is(&cluster, "a1", "a2", "direct");
    connection.echoes();
    cluster.hosts[0].kill9();
    connection.echoes();
    traffic.assert_no_loss();
}

#[test]
#[ignore = "needs a kernel with WireGuard"]
fn a_public_pair_of_a_default_cluster_uses_wireguard_while_that_carries_its_largest_packets() {
    Sites::new(true, None).stay_unreadable(|sites, pods| {
        let router = &sites.cluster.hosts[sites.router];
        assert!(pods.segment_size() <= 1500 - 60 - 40, "a segment needs fragments");
        for obstacle in [NO_WIREGUARD, DROP_FRAGMENTS] {
            router.nft(obstacle);
            sites.path_is("relayed", "tls");
            pods.assert_connected();
            router.nft(OPEN);
            sites.path_is("direct", "wireguard");
        }
    });
}

#[test]
#[ignore = "needs a kernel with WireGuard"]
fn a_default_cluster_mixes_wireguard_through_nat_with_a_clear_private_pair() {
    let mut cluster = public_servers(1, &[]);
    cluster.hosts[0].nft(OPEN);
    let home = cluster.site(Nat::Random);
    let [a1, a2] = [home; 2].map(|site| cluster.add_at(site, Role::Agent, &[]));
    let [public, first, second] = pods_on(&mut cluster, [0, a1, a2]);
    assert_eq!(path_is(&cluster, "s1", "a1", "direct")["encryption"], "wireguard");
    assert_eq!(path_is(&cluster, "a1", "a2", "direct")["encryption"], "none");
    reaches_host_listener(&cluster, &public, a1);
    rotate_key(&cluster, a1);
    let connections = [&public, &second].map(|pod| Connection::open(pod, &first));
    path_is(&cluster, "s1", "a1", "direct");
    cluster.hosts[0].kill9();
    connections.iter().for_each(Connection::echoes);
}

#[test]
#[ignore = "needs a kernel with WireGuard"]
fn two_ipv6_links_make_a_dual_stack_pair_use_wireguard() {
    let mut cluster = Cluster::empty();
    let families = ["--cluster-cidr=10.42.0.0/16,fd42::/56", "--service-cidr=10.43.0.0/16,fd43::/112"];
    let hosts = [cluster.add(Role::Server, &families), cluster.add(Role::Agent, &[])];
    for host in hosts {
        let namespace = &cluster.hosts[host].namespace;
        ip(&format!("-n {namespace} addr add 2001:db8:{host}::1/64 dev eth0 nodad"));
        ip(&format!("-n {namespace} route add 2001:db8::/32 dev eth0"));
    }
    cluster.start(0);
    cluster.wait_ready(0);
    let [first, second] = pods_on(&mut cluster, hosts);
    assert_eq!(path_is(&cluster, "s1", "a1", "direct")["encryption"], "wireguard");
    datagrams_pass(&first, &second);
    first.reaches(&format!("http://[{}]:8080/", field(&cluster, "pod/a1", ".status.podIPs[1].ip")));
}

#[test]
#[ignore = "needs a kernel with WireGuard, and PREVIOUS_BIN"]
fn an_upgrade_moves_a_running_pair_to_wireguard_and_a_rollback_to_the_relay() {
    let mut sites = Sites::new(true, previous());
    let pods = sites.join();
    sites.upgrade(&pods);
    pods.assert_connected();
    sites.path_is("relayed", "tls");
}

#[test]
#[ignore = "needs a kernel with WireGuard"]
fn without_the_relay_a_running_pair_keeps_its_path_until_wireguard_passes_and_never_returns() {
    let mut sites = Sites::new(true, None);
    sites.annotate(SWITCH_OFF);
    sites.annotate("coracle.io/pod-encryption=none");
    let pods = sites.join();
    let router = &sites.cluster.hosts[sites.router];
    router.nft(NO_WIREGUARD);
    sites.annotate("coracle.io/pod-encryption-");
    sites.is_exposed();
    pods.assert_connected();
    router.nft(OPEN);
    sites.path_is("direct", "wireguard");
    pods.assert_connected();
    router.nft(NO_WIREGUARD);
    sites.path_is("none", "wireguard");
}

#[test]
#[ignore = "needs a kernel with WireGuard, and PREVIOUS_BIN"]
fn a_relayed_node_that_is_rolled_back_stays_reachable() {
    let previous = std::env::var_os("PREVIOUS_BIN").expect("PREVIOUS_BIN names the previous release");
    let mut cluster = public_servers(1, &[BACKEND, "--disable-agent"]);
    let home = cluster.site(Nat::Random);
    cluster.hosts[home.router].nft(BLOCK_UDP);
    let agents = [cluster.add_at(home, Role::Agent, &[]), cluster.add(Role::Agent, &[])];
    let [first, second] = pods_on(&mut cluster, agents);
    Connection::open(&first, &second).echoes();
    cluster.hosts[agents[1]].stop();
    cluster.hosts[agents[1]].program = Some(previous.into());
    cluster.start(agents[1]);
    cluster.hosts[home.router].nft(UNBLOCK_UDP);
    assert_eventually!(400, "the pods reach each other", first.fetch(&second.url()));
}
