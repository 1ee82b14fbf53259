//! Pod traffic between nodes that have no direct path. `tests/run relay` runs the stories that are marked `ignore`.

pub(super) mod addresses;
pub(super) mod encryption;
mod transport;

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use serde_json::{Value, json};

use super::agents::node_is;
use super::hosts::{Cluster, Role};
use super::pod_routes::{WebPod, machine_reaches};
use super::sites::Nat;
use crate::assert_eventually;
use crate::harness::binary;

/// This only detects a hang. It allows for TCP's backoff after an outage.
const STREAM_TIMEOUT: Duration = Duration::from_secs(240);
/// The bytes of the IPv4 and UDP headers.
const HEADERS: usize = 28;
/// A firewall outside the machine, which `coracle status` does not see. It stops VXLAN and direct routes.
const FIREWALL: &str = "table ip outside { chain prerouting { type filter hook prerouting priority -400; \
    iifname eth0 udp dport 8472 drop; iifname eth0 ip daddr 10.42.0.0/16 drop; }; }";

/// A pair with a public node then takes the relay on any kernel.
pub(super) const NO_WIREGUARD: &str = "table ip closed { chain prerouting { type filter hook prerouting priority -400; \
    udp dport 51820 drop; }; }";

pub(super) fn public_servers(count: usize, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::internet();
    for _ in 0..count {
        let server = cluster.add(Role::Server, flags);
        if !flags.contains(&super::wireguard::BACKEND) {
            cluster.hosts[server].nft(NO_WIREGUARD);
        }
        cluster.start(server);
        cluster.wait_ready(server);
    }
    cluster
}

pub(super) fn agent_behind(cluster: &mut Cluster, nat: Nat) -> usize {
    let site = cluster.site(nat);
    cluster.add_at(site, Role::Agent, &[])
}

/// Starts the hosts that do not run yet, and on each a pod with the name of its node.
pub(super) fn pods_on<const N: usize>(cluster: &mut Cluster, hosts: [usize; N]) -> [WebPod; N] {
    for host in hosts {
        if !cluster.hosts[host].runs() {
            cluster.start(host);
        }
    }
    let server = cluster.founder();
    hosts.map(|host| {
        node_is(cluster, server, host, "True");
        WebPod::start(cluster, host, &cluster.hosts[host].name)
    })
}

/// The output of `coracle status` on the first server, also if it has problems.
fn status_text(cluster: &Cluster, format: &str) -> String {
    let server = &cluster.hosts[cluster.founder()];
    let mut command = server.command(binary());
    command.args(["status", "-o", format, "--data-dir"]).arg(server.data_dir());
    String::from_utf8(command.output().unwrap().stdout).unwrap()
}

fn status(cluster: &Cluster) -> Result<Value, String> {
    serde_json::from_str(&status_text(cluster, "json")).map_err(|error| error.to_string())
}

fn row(status: &Value, from: &str, to: &str, path: &str) -> Result<Value, String> {
    let mut rows = status["paths"]["rows"].as_array().into_iter().flatten();
    let found = rows.find(|row| row["node"] == to && row["from"].as_array().unwrap().contains(&json!(from)));
    let is_complete =
        |row: &Value| path != "relayed" || (row["server"].is_string() && row["roundTripMicroseconds"].is_u64());
    found.filter(|row| row["path"] == path && is_complete(row)).cloned().ok_or_else(|| status["paths"].to_string())
}

/// Waits until both directions have that path, and returns the row of the first.
pub(super) fn path_is(cluster: &Cluster, from: &str, to: &str, path: &str) -> Value {
    assert_eventually!(180, format!("the path between {from} and {to} is {path}"), {
        let status = status(cluster)?;
        row(&status, to, from, path)?;
        row(&status, from, to, path)
    })
}

fn finding(cluster: &Cluster, list: &str, code: &str) -> Result<Value, String> {
    let status = status(cluster).unwrap();
    let found = status[list].as_array().unwrap().iter().find(|finding| finding["code"] == code);
    found.cloned().ok_or_else(|| status[list].to_string())
}

fn nothing_is_wrong(cluster: &Cluster) {
    assert_eventually!(120, "the status has no problem", {
        let status = status(cluster)?;
        if status["problems"] == json!([]) { Ok(()) } else { Err(status["problems"].to_string()) }
    });
}

pub(super) fn any_port(pod: &WebPod) -> SocketAddr {
    SocketAddr::new(pod.ip.parse::<IpAddr>().unwrap(), 0)
}

/// A TCP connection from a pod to an echo server in another.
pub(super) struct Connection(TcpStream);

impl Connection {
    /// Also asserts that the server sees the client's own address.
    pub(super) fn open(from: &WebPod, to: &WebPod) -> Connection {
        let (listener, client) = assert_eventually!(120, format!("{} connects to {}", from.name, to.name), {
            let listener = to.inside(|| TcpListener::bind(any_port(to)).unwrap());
            let address = listener.local_addr().unwrap();
            let client = from.inside(|| TcpStream::connect_timeout(&address, Duration::from_secs(2)));
            Ok((listener, client.map_err(|error| error.to_string())?))
        });
        let (server, source) = listener.accept().unwrap();
        assert_eq!(source, client.local_addr().unwrap());
        std::thread::spawn(move || std::io::copy(&mut &server, &mut &server));
        client.set_read_timeout(Some(STREAM_TIMEOUT)).unwrap();
        client.set_write_timeout(Some(STREAM_TIMEOUT)).unwrap();
        Connection(client)
    }

    /// Sends enough for many full-size segments.
    pub(super) fn echoes(&self) {
        let sent: Vec<u8> = (0..=250).cycle().take(256 << 10).collect();
        let mut received = vec![0; sent.len()];
        std::thread::scope(|scope| {
            scope.spawn(|| (&self.0).write_all(&sent).unwrap());
            (&self.0).read_exact(&mut received).unwrap();
        });
        assert!(received == sent, "the echo differs");
    }
}

/// Datagrams that fill the MTU or need fragments arrive, and so does the ICMP error of a closed port.
pub(super) fn datagrams_pass(from: &WebPod, to: &WebPod) {
    let [sender, receiver] = [from, to].map(|pod| {
        let socket = pod.inside(|| UdpSocket::bind(any_port(pod)).unwrap());
        socket.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
        socket
    });
    sender.connect(receiver.local_addr().unwrap()).unwrap();
    let links: Value = serde_json::from_str(&from.ip_command("-json link show eth0")).unwrap();
    let mtu = usize::try_from(links[0]["mtu"].as_u64().unwrap()).unwrap();
    let mut buffer = vec![0; 1 << 16];
    for size in [1, mtu - HEADERS, mtu - HEADERS + 1, 20_000] {
        let sent = vec![7; size];
        assert_eventually!(60, format!("a datagram of {size} bytes arrives"), {
            sender.send(&sent).unwrap();
            let length = receiver.recv(&mut buffer).map_err(|error| error.to_string())?;
            if buffer[..length] == sent { Ok(()) } else { Err(format!("{length} other bytes")) }
        });
    }
    let route = from.ip_command(&format!("route get {}", to.ip));
    assert!(!route.contains("mtu"), "the path's MTU is below the pod's: {route}");
    drop(receiver);
    assert_eventually!(60, "the closed port is reported", {
        match sender.send(&[0]).and_then(|_| sender.recv(&mut buffer)) {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

#[test]
fn pods_in_two_homes_with_the_same_address_reach_each_other() {
    let mut cluster = public_servers(1, &["--disable-agent"]);
    let agents = [Nat::PortPreserving, Nat::TcpOnly].map(|nat| agent_behind(&mut cluster, nat));
    assert_eq!(cluster.hosts[agents[0]].address, cluster.hosts[agents[1]].address);
    let [first, second] = pods_on(&mut cluster, agents);
    Connection::open(&first, &second).echoes();
    datagrams_pass(&second, &first);
    let row = path_is(&cluster, "a1", "a2", "relayed");
    assert_eq!(row["server"], cluster.hosts[0].api().to_string());
    assert_eq!(row["reason"], "both machines have the same address");
}

#[test]
#[ignore = "six nodes"]
fn all_kinds_of_sites_form_one_pod_network_and_neighbours_stay_direct() {
    let mut cluster = public_servers(1, &[]);
    let home = cluster.site(Nat::PortPreserving);
    let carrier = cluster.site(Nat::Random);
    let double = cluster.site_behind(carrier, Nat::PortPreserving);
    let [a1, a2, a3] = [home, home, double].map(|site| cluster.add_at(site, Role::Agent, &[]));
    let [a4, a5] = [Nat::Random, Nat::TcpOnly].map(|nat| agent_behind(&mut cluster, nat));
    let pods = pods_on(&mut cluster, [0, a1, a2, a3, a4, a5]);
    for to in &pods {
        let [service, _] = to.expose(&cluster);
        for from in pods.iter().filter(|from| from.name != to.name) {
            Connection::open(from, to).echoes();
            datagrams_pass(from, to);
            from.reaches(&service);
        }
    }
    path_is(&cluster, "a1", "a2", "direct");
    // The address of a4 leads from a2 to a1.
    path_is(&cluster, "a2", "a4", "relayed");
    nothing_is_wrong(&cluster);
    let text = status_text(&cluster, "table");
    assert!(text.contains("relayed by s1"), "{text}");
}

#[test]
#[ignore = "waits for denied connections"]
fn a_public_server_publishes_a_pod_at_home_and_policies_see_the_true_sources() {
    let mut cluster = public_servers(1, &[]);
    let [a1, a2] = [Nat::PortPreserving, Nat::Random].map(|nat| agent_behind(&mut cluster, nat));
    let visitor = cluster.add(Role::Client, &[]);
    let [web, allowed] = pods_on(&mut cluster, [a1, a2]);
    let denied = WebPod::start(&cluster, a2, "denied");
    let [service, node_port] = web.expose(&cluster);
    cluster.kubectl(0, &["create", "ingress", "web", "--rule=/*=a1:80"]).unwrap();
    machine_reaches(&cluster, visitor, &node_port);
    machine_reaches(&cluster, visitor, &format!("http://{}/", cluster.hosts[0].address));
    machine_reaches(&cluster, a2, &service);
    denied.reaches(&service);

    let spec = json!({"podSelector": {"matchLabels": {"app": "a1"}},
        "ingress": [{"from": [{"podSelector": {"matchLabels": {"app": "a2"}}}]}]});
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "web"}, "spec": spec});
    cluster.apply(0, &policy.to_string());
    assert_eventually!(60, "the other pod is denied", denied.fetch(&service).map_or(Ok(()), Err));
    allowed.reaches(&service);
    denied.fetch(&web.url()).unwrap_err();
    cluster.fetch(visitor, &node_port).unwrap_err();
}

#[test]
#[ignore = "waits for reconnections"]
fn a_connection_outlasts_a_new_public_address_and_restarts() {
    let mut cluster = public_servers(1, &[]);
    let home = cluster.site(Nat::PortPreserving);
    let agent = cluster.add_at(home, Role::Agent, &[]);
    let [public, private] = pods_on(&mut cluster, [0, agent]);
    let connection = Connection::open(&public, &private);
    cluster.change_public_address(home);
    connection.echoes();
    for host in [agent, 0] {
        cluster.hosts[host].kill9();
        cluster.start(host);
        connection.echoes();
    }
    path_is(&cluster, "s1", "a1", "relayed");
}

#[test]
#[ignore = "three servers"]
fn a_connection_outlasts_the_silence_and_the_death_of_the_relaying_server() {
    let mut cluster = public_servers(3, &["--disable-agent"]);
    let agents = [Nat::PortPreserving, Nat::Random].map(|nat| agent_behind(&mut cluster, nat));
    let [first, second] = pods_on(&mut cluster, agents);
    let connection = Connection::open(&first, &second);
    let relaying = |cluster: &Cluster| {
        let row = path_is(cluster, "a1", "a2", "relayed");
        cluster.servers().into_iter().find(|it| row["server"] == cluster.hosts[*it].api().to_string()).unwrap()
    };
    cluster.part(&[relaying(&cluster)], &Vec::from_iter(0..cluster.hosts.len()));
    connection.echoes();
    cluster.switch.heal();
    let server = relaying(&cluster);
    cluster.hosts[server].kill9();
    connection.echoes();
}

#[test]
#[ignore = "waits for probes of the direct path"]
fn a_connection_moves_to_the_relay_and_returns_to_the_direct_path() {
    let mut cluster = Cluster::of(1, 0, &[]);
    let agent = cluster.add(Role::Agent, &[]);
    let [first, second] = pods_on(&mut cluster, [0, agent]);
    let connection = Connection::open(&first, &second);
    path_is(&cluster, "s1", "a1", "direct");

    cluster.hosts[agent].nft(FIREWALL);
    connection.echoes();
    path_is(&cluster, "s1", "a1", "relayed");

    cluster.hosts[agent].nft("delete table ip outside");
    path_is(&cluster, "s1", "a1", "direct");
    cluster.hosts[0].kill9();
    connection.echoes();
}

#[test]
#[ignore = "waits for failed probes"]
fn an_upgraded_cluster_relays_a_private_pair_only_while_the_switch_of_its_finding_is_on() {
    let mut cluster = Cluster::of(1, 0, &[]);
    cluster
        .kubectl(0, &["annotate", "--overwrite", "namespace/kube-system", "defaults.coracle.io/relay=encryption-only"])
        .unwrap();
    let agent = cluster.add(Role::Agent, &[]);
    cluster.hosts[agent].nft(FIREWALL);
    let [first, second] = pods_on(&mut cluster, [0, agent]);
    let found = assert_eventually!(120, "the switch is named", finding(&cluster, "problems", "relay-off"));
    first.fetch(&second.url()).unwrap_err();

    let command = found["command"].as_str().unwrap().strip_prefix("kubectl ").unwrap();
    cluster.kubectl(0, &Vec::from_iter(command.split(' '))).unwrap();
    first.reaches(&second.url());
    nothing_is_wrong(&cluster);

    cluster.kubectl(0, &Vec::from_iter(command.replace("=true", "=false").split(' '))).unwrap();
    path_is(&cluster, "s1", "a1", "none");
    first.fetch(&second.url()).unwrap_err();
    second.fetch(&first.url()).unwrap_err();
}

#[test]
#[ignore = "three nodes"]
fn a_server_behind_a_port_forward_relays_between_its_home_and_another() {
    let mut cluster = Cluster::internet();
    let home = cluster.site(Nat::PortPreserving);
    let external = cluster.public_address(home);
    let server = cluster.add_at(home, Role::Server, &[&format!("--node-external-ip={external}")]);
    cluster.forward_port(home, "tcp", 6443, server);
    cluster.start(server);
    cluster.wait_ready(server);
    let near = cluster.add_at(home, Role::Agent, &[]);
    let far = agent_behind(&mut cluster, Nat::Random);
    let token = cluster.token("agent-token");
    cluster.hosts[far].flags = vec![format!("--server=https://{external}:6443"), format!("--token={token}")];
    let [on_server, near, far] = pods_on(&mut cluster, [server, near, far]);
    Connection::open(&far, &on_server).echoes();
    Connection::open(&near, &far).echoes();
    nothing_is_wrong(&cluster);
}
