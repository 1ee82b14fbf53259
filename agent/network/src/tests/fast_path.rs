//! Connections on the fast path. A node's count of forwarded packets shows which path they take.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::sync::{PoisonError, RwLock, RwLockReadGuard};
use std::time::{Duration, Instant};

use nix::sys::socket::{setsockopt, sockopt};

use super::cluster::{Cluster, Families, at, can_vxlan};
use super::*;
use crate::netlink::Socket;
use crate::netlink::conntrack::{Connection, Tuple};
use crate::netlink::message::Batch;
use crate::policy::Source;

const SERVICE: &str = "10.43.0.50:80";
const ROUND_TRIPS: u64 = 200;
/// A netfilter program ends the fast path in all network namespaces, so the test that attaches one runs alone.
static MACHINE: RwLock<()> = RwLock::new(());

/// Two nodes, the pods `a` and `b` on them, and a Service that leads to another port of `b`.
struct Pair {
    cluster: Cluster,
    pods: [Space; 2],
    ips: [IpAddr; 2],
    listener: TcpListener,
    _turn: Option<RwLockReadGuard<'static, ()>>,
}

/// The client's and the server's end of a connection.
struct Ends([TcpStream; 2]);

impl Pair {
    /// `direct` has the nodes that try direct routes. Returns `None` if this machine cannot run the test.
    fn new(instance: &str, direct: &[usize]) -> Option<Self> {
        Self::in_turn(instance, direct, Some(MACHINE.read().unwrap_or_else(PoisonError::into_inner)))
    }

    fn in_turn(instance: &str, direct: &[usize], turn: Option<RwLockReadGuard<'static, ()>>) -> Option<Self> {
        if !can_vxlan() || !has_tcx() {
            return None;
        }
        let cluster = Cluster::with_direct_routing(instance, Families::V4, 2, direct);
        cluster.tell_all();
        cluster.hosts.iter().for_each(|host| host.network.allow_fast_path(true));
        let pods = [Space::new(), Space::new()];
        let ips = [0, 1].map(|node| cluster.hosts[node].attach_labelled(["n/a", "n/b"][node], &pods[node])[0]);
        cluster.service("web", r#""clusterIP":"10.43.0.50","ports":[{"port":80,"protocol":"TCP"}]"#);
        cluster.slice("web", TO_8080, &[(&ips[1].to_string(), "n2")]);
        cluster.settle();
        for node in direct {
            let route = || cluster.hosts[node - 1].node.command(&format!("ip route get {}", ips[2 - node]));
            until("the route is direct", || route().contains("dev wire"));
        }
        let listener = pods[1].run(|| TcpListener::bind("0.0.0.0:8080").unwrap());
        Some(Self { cluster, pods, ips, listener, _turn: turn })
    }

    fn node(&self, index: usize) -> &Space {
        &self.cluster.hosts[index].node
    }

    fn connect(&self, to: &str) -> Ends {
        let to: std::net::SocketAddr = to.parse().unwrap();
        let client = self.pods[0].run(move || TcpStream::connect(to).unwrap());
        let ends = [client, self.listener.accept().unwrap().0];
        for end in &ends {
            end.set_nodelay(true).unwrap();
            end.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        }
        Ends(ends)
    }

    /// For each node, how many packets the ordinary path forwards during `work`.
    fn forwarded(&self, work: impl FnOnce()) -> [u64; 2] {
        let count = || [0, 1].map(|node| self.node(node).run(crate::fast_path::forwarded_packets));
        let before = count();
        work();
        let after = count();
        [0, 1].map(|node| after[node] - before[node])
    }

    /// Keeps the connection busy until, on each node, all of its packets or none take the fast path.
    #[track_caller]
    fn await_paths(&self, ends: &Ends, is_fast: [bool; 2]) {
        let mut quiet_since = Instant::now();
        until(&format!("fast paths: {is_fast:?}"), || {
            (0..2).for_each(|node| self.node(node).run(wake_trigger));
            ends.make_up_for(&mut quiet_since);
            let counts = self.forwarded(|| (0..ROUND_TRIPS).for_each(|_| ends.exchange(100)));
            let findings: Vec<_> = self.cluster.hosts.iter().flat_map(|host| host.config.findings.list()).collect();
            println!("forwarded {counts:?}, with {findings:?}");
            (0..2).all(|node| if is_fast[node] { counts[node] == 0 } else { counts[node] >= 2 * ROUND_TRIPS })
        });
    }

    fn fast_connection(&self, to: &str) -> Ends {
        let ends = self.connect(to);
        self.await_paths(&ends, [true; 2]);
        ends
    }

    /// What the client's node has tracked of a connection, while that is established.
    fn tracked(&self, tuple: Tuple) -> Option<Connection> {
        self.node(0).run(move || Socket::netfilter().unwrap().established(&tuple).unwrap())
    }

    /// A counter of the pod's `/proc/net/snmp`.
    fn counter(&self, pod: usize, protocol: &str, name: &str) -> u64 {
        let table = self.pods[pod].run(|| std::fs::read_to_string("/proc/thread-self/net/snmp").unwrap());
        let lines: Vec<_> = table.lines().filter(|line| line.starts_with(&format!("{protocol}:"))).collect();
        lines[0].split(' ').zip(lines[1].split(' ')).find(|(found, _)| *found == name).unwrap().1.parse().unwrap()
    }
}

impl Ends {
    /// Sends so many bytes in each direction.
    fn exchange(&self, size: usize) {
        let sent: Vec<u8> = (0..=250).cycle().take(size).collect();
        for (mut from, mut to) in [(&self.0[0], &self.0[1]), (&self.0[1], &self.0[0])] {
            let mut received = vec![0; size];
            from.write_all(&sent).unwrap();
            to.read_exact(&mut received).unwrap();
            assert!(received == sent);
        }
    }

    /// A link is busy from a thousand packets a second. On a loaded machine the other steps of a wait take so long that a fixed
    /// number of round trips stays below that.
    fn make_up_for(&self, quiet_since: &mut Instant) {
        let round_trips = (4 * quiet_since.elapsed().as_millis()).min(10_000);
        (0..round_trips).for_each(|_| self.exchange(1));
        *quiet_since = Instant::now();
    }

    /// Sends more than any window in each direction.
    fn transfer(&self) {
        (0..2000).for_each(|_| self.exchange(8000));
    }

    fn tuple(&self) -> Tuple {
        let (from, to) = (self.0[0].local_addr().unwrap(), self.0[0].peer_addr().unwrap());
        Tuple {
            source: from.ip(),
            destination: to.ip(),
            protocol: 6,
            source_port: from.port(),
            destination_port: to.port(),
        }
    }
}

/// Any notification makes the trigger measure the node's rate, which it otherwise does every ten seconds.
fn wake_trigger() {
    let mut batch = Batch::new();
    batch.set_alias(1, "loopback");
    Socket::route().unwrap().apply(&mut batch).unwrap();
}

/// Has the kernel compute the checksums of what a link sends, so that the receiver verifies them.
fn compute_checksums(space: &Space, link: &'static str) {
    const SET_TX_CHECKSUM: u32 = 0x17;
    space.run(move || {
        let socket = std::net::UdpSocket::bind("0.0.0.0:0").unwrap().into();
        // SAFETY: this command has one value.
        unsafe { crate::overlay::paths::vxlan::offloads::ethtool(&socket, link, &mut [SET_TX_CHECKSUM, 0]) }.unwrap();
    });
}

#[test]
fn busy_connections_to_pods_and_services_take_the_fast_path_with_valid_checksums() {
    for (instance, direct) in [("0000f1a", &[][..]), ("0000f1b", &[1, 2])] {
        let Some(pair) = Pair::new(instance, direct) else { return };
        let connections = [at(pair.ips[1], 8080).as_str(), SERVICE].map(|to| pair.fast_connection(to));
        // First the nodes complete the checksums that they have adjusted, and then the pods send complete ones.
        for (spaces, link) in [([pair.node(0), pair.node(1)], "wire"), (pair.pods.each_ref(), "eth0")] {
            spaces.iter().for_each(|space| compute_checksums(space, link));
            for ends in &connections {
                pair.await_paths(ends, [true; 2]);
                ends.transfer();
            }
        }
        assert_eq!([0, 1].map(|pod| pair.counter(pod, "Tcp", "InCsumErrors")), [0; 2]);
    }
}

#[test]
fn conntrack_sees_the_end_of_a_connection() {
    let Some(pair) = Pair::new("0000f1c", &[]) else { return };
    for is_reset in [false, true] {
        let ends = pair.fast_connection(SERVICE);
        ends.transfer();
        let tuple = ends.tuple();
        until("the worker has checked the connection", || pair.tracked(tuple).unwrap().is_loose);
        let Ends([client, mut server]) = ends;
        setsockopt(&client, sockopt::Linger, &libc::linger { l_onoff: is_reset.into(), l_linger: 0 }).unwrap();
        drop(client);
        let expected = if is_reset { Err(ErrorKind::ConnectionReset) } else { Ok(0) };
        assert_eq!(server.read(&mut [0]).map_err(|error| error.kind()), expected);
        assert!(pair.tracked(tuple).is_none());
    }
}

#[test]
fn a_connection_between_isolated_pods_outlives_the_agent_with_its_full_timeout() {
    let Some(mut pair) = Pair::new("0000f1d", &[]) else { return };
    let ends = pair.fast_connection(SERVICE);
    pair.cluster.list(Source::Namespaces, vec![crate::policy::testing::namespace("n", serde_json::json!({}))]);
    for app in ["a", "b"] {
        pair.cluster.policy(app, "policyTypes: [Ingress, Egress]");
    }
    assert_eq!(pair.pods[0].probe(SERVICE), Err(ErrorKind::TimedOut));
    pair.await_paths(&ends, [true; 2]);
    ends.transfer();
    // The kernel's timeouts for unacknowledged data and for a closed window are five minutes.
    let has_full_timeout = |pair: &Pair| pair.tracked(ends.tuple()).unwrap().timeout > 3600;
    until("the worker has set the timeout", || has_full_timeout(&pair));

    pair.cluster.hosts[0].stop();
    pair.await_paths(&ends, [false, true]);
    ends.transfer();
    assert!(has_full_timeout(&pair));
}

#[test]
fn a_connection_that_conntrack_has_forgotten_leaves_the_fast_path() {
    let Some(pair) = Pair::new("0000f1e", &[]) else { return };
    let ends = pair.fast_connection(SERVICE);
    pair.cluster.slice("web", TO_8080, &[]);
    pair.cluster.settle();
    let flow = pair.tracked(ends.tuple()).unwrap().flow;
    pair.node(0).run(move || Socket::netfilter().unwrap().delete_flows([&flow].into_iter()).unwrap());
    until("the Service resets the connection", || (&ends.0[0]).write(b"x").is_err());
}

#[test]
fn rules_and_filters_of_the_host_see_all_packets() {
    let Some(pair) = Pair::new("0000f1f", &[1, 2]) else { return };
    let ends = pair.fast_connection(SERVICE);
    let pod_link = names::link(&pair.cluster.hosts[0].config.instance_id, "uid-n-a");
    let rule = |family: &str, hook: &str| {
        let chain = format!("chain own {{ type filter hook {hook} priority 0 ; counter ; }}");
        (format!("nft table {family} own {{ {chain} ; }}"), format!("nft delete table {family} own"))
    };
    let changes = [
        rule("ip", "prerouting"),
        rule("netdev", "egress device wire"),
        (format!("tc qdisc add dev {pod_link} ingress"), format!("tc qdisc del dev {pod_link} ingress")),
    ];
    for (change, undo) in changes {
        pair.node(0).command(&change);
        pair.await_paths(&ends, [false, true]);
        pair.node(0).command(&undo);
        pair.await_paths(&ends, [true; 2]);
    }
}

#[test]
fn a_foreign_firewall_is_a_finding_until_it_is_gone_or_the_switch_is_off() {
    let Some(pair) = Pair::new("0000f1s", &[]) else { return };
    let ends = pair.connect(SERVICE);
    let host = &pair.cluster.hosts[0];
    let await_finding = |is_expected: bool| {
        let mut quiet_since = Instant::now();
        until(&format!("there is a finding: {is_expected}"), || {
            pair.node(0).run(wake_trigger);
            ends.make_up_for(&mut quiet_since);
            (0..ROUND_TRIPS).for_each(|_| ends.exchange(100));
            host.config.findings.list().iter().any(|finding| finding.what.contains("firewall rules")) == is_expected
        });
    };
    pair.node(0).command("nft table ip own { chain own { type filter hook forward priority 0 ; counter ; } ; }");
    for is_on in [true, false, true] {
        host.network.allow_fast_path(is_on);
        await_finding(is_on);
    }
    pair.node(0).command("nft delete table ip own");
    await_finding(false);
}

#[test]
fn a_default_ipsec_policy_and_a_netfilter_program_end_the_fast_path_and_are_named() {
    let _alone = MACHINE.write().unwrap_or_else(PoisonError::into_inner);
    let Some(pair) = Pair::in_turn("0000f1i", &[], None) else { return };
    let ends = pair.fast_connection(SERVICE);
    let await_reason = |reason: &str| {
        until(reason, || {
            pair.node(0).run(wake_trigger);
            pair.cluster.hosts[0].config.findings.list().iter().any(|finding| finding.what.contains(reason))
        });
    };
    match pair.node(0).run(|| crate::bpf::attach_to_netfilter(proxy::tables::NF_FORWARD)) {
        Ok(_program) => {
            await_reason("netfilter program in eBPF");
            assert!(pair.forwarded(|| (0..ROUND_TRIPS).for_each(|_| ends.exchange(100)))[0] >= 2 * ROUND_TRIPS);
        }
        Err(error) => coracle_golden::skip(&format!("needs a kernel with netfilter programs: {error}")),
    }
    pair.await_paths(&ends, [true; 2]);

    pair.node(0).command("ip xfrm policy setdefault fwd block");
    await_reason("default IPsec policy");
    (&ends.0[0]).write_all(b"x").unwrap();
    ends.0[1].set_read_timeout(Some(Duration::from_millis(500))).unwrap();
    assert_eq!((&ends.0[1]).read(&mut [0]).map_err(|error| error.kind()), Err(ErrorKind::WouldBlock));
    pair.node(0).command("ip xfrm policy setdefault fwd accept");
    pair.fast_connection(SERVICE);
}

#[test]
fn the_switch_takes_effect_on_a_running_connection() {
    let Some(pair) = Pair::new("0000f1h", &[]) else { return };
    let ends = pair.fast_connection(SERVICE);
    for is_on in [false, true] {
        pair.cluster.hosts[0].network.allow_fast_path(is_on);
        pair.await_paths(&ends, [is_on, true]);
        ends.transfer();
    }
}

#[test]
fn the_ttl_the_mtu_and_routing_rules_apply() {
    let Some(pair) = Pair::new("0000f1g", &[]) else { return };
    let ends = pair.fast_connection(SERVICE);
    // Only the second node finds the TTL expired, provided that the first one has decremented it.
    ends.0[0].set_ttl(2).unwrap();
    (&ends.0[0]).write_all(b"x").unwrap();
    until("the TTL expires", || pair.counter(0, "Icmp", "InTimeExcds") > 0);
    ends.0[0].set_ttl(64).unwrap();
    (&ends.0[1]).read_exact(&mut [0]).unwrap();

    let node = pair.node(1);
    let route = node.command(&format!("ip route show {}", pair.ips[1]));
    node.command(&format!("ip route replace {} mtu 1300", route.trim()));
    until("the client learns the MTU", || {
        ends.exchange(8000);
        pair.counter(0, "Icmp", "InDestUnreachs") > 0
    });

    pair.await_paths(&ends, [true; 2]);
    node.command(&format!("ip rule add priority 1 to {} prohibit", pair.ips[1]));
    let errors = pair.counter(0, "Icmp", "InDestUnreachs");
    until("the rule refuses packets", || {
        (&ends.0[0]).write_all(b"x").unwrap();
        pair.counter(0, "Icmp", "InDestUnreachs") > errors
    });
}
