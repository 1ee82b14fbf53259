//! What the router between two sites with public addresses can read. `cluster::wireguard` runs the same steps with WireGuard.

use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, getsockopt, recv, setsockopt, socket, sockopt,
};
use nix::sys::time::TimeVal;
use serde_json::json;

use super::super::hosts::Host;
use super::super::switch::inside;
use super::addresses::{expose, reaches_host_listener};
use super::{Cluster, Connection, Nat, Role, WebPod, datagrams_pass, finding, nothing_is_wrong, pods_on, row, status};
use crate::assert_eventually;
use crate::harness::run;

const SECRET: &[u8] = b"salary-list-of-march";
const BEACON_PORT: u16 = 9999;
const SETTING: &str = "coracle.io/pod-encryption";
/// The switch of the relay in a cluster that is older than it, and after the administrator has turned it off.
pub(in super::super) const SWITCH_MISSING: &str = "defaults.coracle.io/relay-";
pub(in super::super) const SWITCH_OFF: &str = "defaults.coracle.io/relay=false";

/// Counts the packets on the links of a router, until it is dropped.
struct Capture(Arc<Counts>);

#[derive(Default)]
struct Counts {
    all: AtomicUsize,
    readable: AtomicUsize,
}

impl Capture {
    fn start(router: &Host) -> Capture {
        let open = || socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::EthAll);
        let wire = inside(&router.namespace, open).join().unwrap().unwrap();
        setsockopt(&wire, sockopt::RcvBufForce, &(16 << 20)).unwrap();
        setsockopt(&wire, sockopt::ReceiveTimeout, &TimeVal::new(1, 0)).unwrap();
        let counts = Arc::new(Counts::default());
        let shared = Arc::downgrade(&counts);
        std::thread::spawn(move || {
            // The datagrams with the secret are short.
            let mut packet = [0; 256];
            while let Some(counts) = shared.upgrade() {
                let Ok(length) = recv(wire.as_raw_fd(), &mut packet, MsgFlags::empty()) else { continue };
                let is_readable = packet[..length].windows(SECRET.len()).any(|window| window == SECRET);
                counts.readable.fetch_add(usize::from(is_readable), Ordering::SeqCst);
                counts.all.fetch_add(1, Ordering::SeqCst);
            }
        });
        Capture(counts)
    }

    fn readable(&self) -> usize {
        self.0.readable.load(Ordering::SeqCst)
    }

    fn assert_unreadable(&self, during: &str) {
        assert!(self.0.all.load(Ordering::SeqCst) > 0, "the router saw no packet {during}");
        assert_eq!(self.readable(), 0, "the router read pod traffic {during}");
    }

    fn await_readable(&self) {
        let before = self.readable();
        assert_eventually!(60, "the router reads pod traffic", {
            if self.readable() > before { Ok(()) } else { Err(format!("{before} packets so far")) }
        });
    }
}

/// Sends the secret from a pod to the pod ranges of the first three nodes, whether they exist or not, until it is dropped.
struct Beacon {
    _socket: Arc<UdpSocket>,
}

impl Beacon {
    fn start(pod: &WebPod) -> Beacon {
        // A closed port would use up the pod's rate of ICMP errors, which `datagrams_pass` needs.
        let socket = Arc::new(pod.inside(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, BEACON_PORT)).unwrap()));
        let shared = Arc::downgrade(&socket);
        std::thread::spawn(move || {
            while let Some(socket) = shared.upgrade() {
                for node in 0..3 {
                    let _ = socket.send_to(SECRET, (Ipv4Addr::new(10, 42, node, 2), BEACON_PORT));
                }
                std::thread::sleep(Duration::from_millis(50));
            }
        });
        Beacon { _socket: socket }
    }
}

/// The server `s1` and the agent `a1` in different public networks.
pub(in super::super) struct Sites {
    pub cluster: Cluster,
    pub router: usize,
    agent: usize,
    /// Another program has WireGuard's port on the agent, so that a story without WireGuard runs on any kernel.
    occupant: Option<UdpSocket>,
}

/// A pod on each node, which sends the secret all the time.
pub(in super::super) struct Pods {
    pods: [WebPod; 2],
    connection: Connection,
    _beacons: [Beacon; 2],
}

impl Pods {
    /// The largest TCP segment of a new connection.
    pub fn segment_size(&self) -> u32 {
        getsockopt(&Connection::open(&self.pods[0], &self.pods[1]).0, sockopt::TcpMaxSeg).unwrap()
    }

    pub fn assert_connected(&self) {
        self.connection.echoes();
        datagrams_pass(&self.pods[0], &self.pods[1]);
        datagrams_pass(&self.pods[1], &self.pods[0]);
    }
}

pub(in super::super) fn previous() -> Option<PathBuf> {
    Some(std::env::var_os("PREVIOUS_BIN").expect("PREVIOUS_BIN names the previous release").into())
}

impl Sites {
    /// Starts the server. Both hosts run `program`, or else the binary under test.
    pub fn new(has_wireguard: bool, program: Option<PathBuf>) -> Sites {
        let mut cluster = Cluster::internet();
        let server = cluster.add(Role::Server, &[]);
        let site = cluster.routed_site(server);
        let agent = cluster.add_at(site, Role::Agent, &[]);
        let occupy = || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 51820)).unwrap();
        let occupant = (!has_wireguard).then(|| inside(&cluster.hosts[agent].namespace, occupy).join().unwrap());
        cluster.hosts[server].program.clone_from(&program);
        cluster.hosts[agent].program = program;
        cluster.start(server);
        cluster.wait_ready(server);
        Sites { cluster, router: site.router, agent, occupant }
    }

    pub fn annotate(&self, annotation: &str) {
        self.cluster.kubectl(0, &["annotate", "--overwrite", "namespace/kube-system", annotation]).unwrap();
    }

    /// Starts a pod on the server, and then lets the agent join.
    pub fn join(&mut self) -> Pods {
        let [near] = pods_on(&mut self.cluster, [0]);
        let first = Beacon::start(&near);
        let [far] = pods_on(&mut self.cluster, [self.agent]);
        let beacons = [first, Beacon::start(&far)];
        Pods { connection: Connection::open(&near, &far), pods: [near, far], _beacons: beacons }
    }

    /// Waits until `coracle status` shows both directions so.
    pub fn path_is(&self, path: &str, encryption: &str) {
        assert_eventually!(180, format!("the path is {path}, with the encryption {encryption}"), {
            let status = status(&self.cluster)?;
            let rows = [row(&status, "s1", "a1", path)?, row(&status, "a1", "s1", path)?];
            if rows.iter().all(|row| row["encryption"] == encryption) { Ok(()) } else { Err(format!("{rows:?}")) }
        });
    }

    fn is_encrypted(&self) {
        if self.occupant.is_some() { self.path_is("relayed", "tls") } else { self.path_is("direct", "wireguard") }
    }

    pub fn is_exposed(&self) {
        self.path_is("direct", "none");
        assert_eventually!(60, "that is a problem", finding(&self.cluster, "problems", "overlay-unencrypted"));
    }

    fn restart(&mut self, host: usize, program: Option<PathBuf>) {
        self.cluster.hosts[host].kill9();
        self.cluster.hosts[host].program = program;
        self.cluster.start(host);
    }

    /// Joins the agent, restarts both nodes, and calls `change_path` while the router listens.
    pub fn stay_unreadable(&mut self, change_path: impl FnOnce(&Self, &Pods)) -> Pods {
        let capture = Capture::start(&self.cluster.hosts[self.router]);
        let pods = self.join();
        capture.assert_unreadable("during the join");
        self.is_encrypted();
        pods.assert_connected();
        nothing_is_wrong(&self.cluster);
        capture.assert_unreadable("during traffic");

        for host in [self.agent, 0] {
            self.restart(host, None);
            pods.connection.echoes();
            self.is_encrypted();
        }
        // A reboot also loses the links, and with them the routes to other nodes.
        self.cluster.hosts[self.agent].kill9();
        let script = "for link in $(ip -o link | grep -o ': co[4wr]-[0-9a-f]*' | cut -c3-); do ip link del $link; done";
        run(self.cluster.hosts[self.agent].command("sh").args(["-ec", script]));
        self.cluster.start(self.agent);
        pods.connection.echoes();
        self.is_encrypted();
        capture.assert_unreadable("during a restart");

        change_path(self, &pods);
        self.is_encrypted();
        pods.assert_connected();
        capture.assert_unreadable("during a change of path");

        self.annotate(&format!("{SETTING}=none"));
        capture.await_readable();
        self.path_is("direct", "none");
        pods.connection.echoes();
        nothing_is_wrong(&self.cluster);
        pods
    }

    /// Upgrades both nodes from the previous release, and rolls the agent back. The connection of the pods outlasts that.
    pub fn upgrade(&mut self, pods: &Pods) {
        Capture::start(&self.cluster.hosts[self.router]).await_readable();
        for host in [0, self.agent] {
            self.restart(host, None);
            pods.connection.echoes();
        }
        self.is_encrypted();
        let capture = Capture::start(&self.cluster.hosts[self.router]);
        pods.assert_connected();
        capture.assert_unreadable("after the upgrade");
        self.restart(self.agent, previous());
    }
}

#[test]
#[ignore = "waits for restarts"]
fn the_router_between_public_nodes_reads_nothing_until_the_administrator_says_so() {
    let mut sites = Sites::new(false, None);
    let pods = sites.stay_unreadable(|sites, pods| {
        // Only the relay fails, and VXLAN would still pass.
        let router = &sites.cluster.hosts[sites.router];
        router.nft("table ip cut { chain forward { type filter hook forward priority 0; tcp dport 6443 drop; }; }");
        for _ in 0..5 {
            pods.pods[0].fetch(&pods.pods[1].url()).unwrap_err();
        }
        router.nft("delete table ip cut");
    });
    sites.annotate(&format!("{SETTING}-"));
    sites.is_encrypted();
    sites.annotate(SWITCH_OFF);
    sites.is_exposed();
    pods.assert_connected();
}

#[test]
#[ignore = "needs PREVIOUS_BIN"]
fn an_upgrade_encrypts_a_running_pair_and_a_rollback_keeps_it_on_the_relay() {
    let mut sites = Sites::new(false, previous());
    let pods = sites.join();
    sites.upgrade(&pods);
    pods.assert_connected();
    sites.path_is("relayed", "tls");
}

#[test]
#[ignore = "needs PREVIOUS_BIN"]
fn an_upgrade_encrypts_without_the_switch_and_a_rollback_returns_to_vxlan() {
    let mut sites = Sites::new(false, previous());
    sites.annotate(SWITCH_MISSING);
    let pods = sites.join();
    sites.upgrade(&pods);
    sites.is_exposed();
    pods.assert_connected();
}

#[test]
#[ignore = "waits for restarts"]
fn a_service_leads_to_a_host_pod_through_the_encryption_also_during_restarts() {
    let mut sites = Sites::new(false, None);
    let [near, _] = pods_on(&mut sites.cluster, [0, sites.agent]);
    reaches_host_listener(&sites.cluster, &near, sites.agent);
    let capture = Capture::start(&sites.cluster.hosts[sites.router]);
    let service = expose(&sites.cluster, "a1", "beacon", "--protocol=UDP --target-port=9999");
    let (_running, stopped) = mpsc::channel::<()>();
    // Each datagram has a new socket, so that it meets the current rules.
    let send = move || {
        while stopped.recv_timeout(Duration::from_millis(5)) == Err(RecvTimeoutError::Timeout) {
            let _ = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).and_then(|socket| socket.send_to(SECRET, &service));
        }
    };
    near.inside(move || drop(std::thread::spawn(send)));
    for _ in 0..3 {
        sites.restart(0, None);
        sites.is_encrypted();
    }
    capture.assert_unreadable("during a restart");
    sites.annotate(&format!("{SETTING}=none"));
    capture.await_readable();
}

#[test]
#[ignore = "two nodes with ingress proxies"]
fn an_ingress_never_reaches_a_new_endpoint_on_a_host_in_clear() {
    let mut sites = Sites::new(false, None);
    let [near, _] = pods_on(&mut sites.cluster, [0, sites.agent]);
    let cluster = &sites.cluster;
    reaches_host_listener(cluster, &near, sites.agent);
    let spec = json!({"ports": [{"port": 80}]});
    cluster.apply(
        0,
        &json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": spec}).to_string(),
    );
    cluster.kubectl(0, &["create", "ingress", "web", "--rule=/*=web:80"]).unwrap();
    let capture = Capture::start(&cluster.hosts[sites.router]);
    let url = format!("http://{}/{}", cluster.hosts[0].address, str::from_utf8(SECRET).unwrap());
    let on_node = |node: &str| json!([{"addresses": [cluster.hosts[sites.agent].address], "nodeName": node}]);
    // The endpoint of a node that is joining can arrive before the Node.
    let steps = [(on_node("a1"), true), (json!([]), false), (on_node("a1"), true), (on_node("joining"), false)];
    for (endpoints, is_served) in steps {
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
            "metadata": {"name": "web", "labels": {"kubernetes.io/service-name": "web"}},
            "ports": [{"name": "", "port": 9100}], "endpoints": endpoints,
        });
        cluster.apply(0, &slice.to_string());
        assert_eventually!(90, format!("the proxy follows {endpoints}"), {
            let response = cluster.fetch(0, &url);
            assert_eq!(capture.readable(), 0, "the router read a request for {endpoints}");
            let is_of_agent = response.as_ref().is_ok_and(|text| text == "machine a1");
            if is_of_agent == is_served { Ok(()) } else { Err(format!("{response:?}")) }
        });
    }
    sites.annotate(&format!("{SETTING}=none"));
    assert_eventually!(90, "the endpoint needs no encryption", cluster.fetch(0, &url));
    assert_eventually!(
        60,
        "the router reads the request",
        if capture.readable() > 0 { Ok(()) } else { Err("no packet has the secret".to_owned()) }
    );
}

#[test]
#[ignore = "three nodes"]
fn nothing_readable_leaves_a_home_for_a_public_node_or_for_another_private_network() {
    let mut cluster = super::public_servers(1, &[]);
    let [home, carrier] = [Nat::PortPreserving; 2].map(|nat| cluster.site(nat));
    let other = cluster.site_behind(carrier, Nat::PortPreserving);
    let [first, second] = [home, other].map(|site| cluster.add_at(site, Role::Agent, &[]));
    let capture = Capture::start(&cluster.hosts[home.router]);
    let [public, near] = pods_on(&mut cluster, [0, first]);
    let _beacon = Beacon::start(&near);
    let [far] = pods_on(&mut cluster, [second]);
    for pod in [&public, &far] {
        Connection::open(&near, pod).echoes();
    }
    capture.assert_unreadable("during the joins");
}

#[test]
#[ignore = "waits for a change of path"]
fn one_setting_encrypts_a_private_pair() {
    let mut cluster = Cluster::of(1, 0, &[]);
    let agent = cluster.add(Role::Agent, &[]);
    let [first, second] = pods_on(&mut cluster, [0, agent]);
    let connection = Connection::open(&first, &second);
    let sites = Sites { cluster, router: agent, agent, occupant: None };
    sites.path_is("direct", "none");
    nothing_is_wrong(&sites.cluster);

    sites.cluster.hosts[agent].nft(super::NO_WIREGUARD);
    sites.annotate(&format!("{SETTING}=all"));
    sites.path_is("relayed", "tls");
    connection.echoes();

    let mistyped = ["annotate", "--overwrite", "namespace/kube-system", &format!("{SETTING}=ALL")];
    let refusal = sites.cluster.kubectl(0, &mistyped).unwrap_err();
    assert!(refusal.contains(r#""ALL": supported values: "all", "none", "public""#), "{refusal}");
    sites.path_is("relayed", "tls");
}
