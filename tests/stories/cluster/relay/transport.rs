//! The relay's connections on real sockets. Times are printed, and the unit tests of `coracle-relay` assert them.

use std::net::UdpSocket;
use std::time::{Duration, Instant};

use super::{Cluster, Connection, Nat, Role, WebPod, agent_behind, any_port, path_is, pods_on, public_servers};
use crate::assert_eventually;

/// A socket in each pod, connected to the other.
fn sockets(pods: &[WebPod; 2]) -> [UdpSocket; 2] {
    let sockets = pods.each_ref().map(|pod| pod.inside(|| UdpSocket::bind(any_port(pod)).unwrap()));
    for (socket, other) in sockets.iter().zip(sockets.iter().rev()) {
        socket.connect(other.local_addr().unwrap()).unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    }
    sockets
}

fn recovers_from(event: &str, pods: &[WebPod; 2]) {
    let begin = Instant::now();
    let [client, server] = sockets(pods);
    let passes = |from: &UdpSocket, to: &UdpSocket| from.send(&[1]).and_then(|_| to.recv(&mut [0]));
    assert_eventually!(120, format!("an echo returns after {event}"), {
        passes(&client, &server).and_then(|_| passes(&server, &client)).map_err(|error| error.to_string())
    });
    println!("{event}: {:?}", begin.elapsed());
}

fn metric(cluster: &Cluster, path: &str, series: &str) -> u64 {
    let text = cluster.kubectl(0, &["get", "--raw", path]).unwrap();
    text.lines().find_map(|line| line.strip_prefix(series)).unwrap().trim().parse().unwrap()
}

#[test]
#[ignore = "three servers"]
fn datagrams_pass_after_a_new_address_and_without_a_majority_of_servers() {
    let mut cluster = public_servers(3, &["--disable-agent"]);
    let home = cluster.site(Nat::PortPreserving);
    let agents = [agent_behind(&mut cluster, Nat::Random), cluster.add_at(home, Role::Agent, &[])];
    let pods = pods_on(&mut cluster, agents);
    recovers_from("the start", &pods);
    cluster.change_public_address(home);
    recovers_from("a new public address", &pods);
    let row = path_is(&cluster, "a1", "a2", "relayed");
    let mut servers = cluster.servers();
    servers.sort_by_key(|server| row["server"] != cluster.hosts[*server].api().to_string());
    cluster.hosts[servers[0]].freeze();
    recovers_from("a frozen server", &pods);
    cluster.hosts[servers[1]].kill9();
    recovers_from("the death of a second server", &pods);
    cluster.hosts[servers[0]].kill9();
}

#[test]
#[ignore = "fills a thin link"]
fn a_node_outlasts_a_flood_on_its_thin_link_and_a_renewal_but_not_its_revocation() {
    let mut cluster = public_servers(1, &[]);
    let home = cluster.site(Nat::PortPreserving);
    let agent = cluster.add_at(home, Role::Agent, &[]);
    let pods = pods_on(&mut cluster, [agent, 0]);
    let connection = Connection::open(&pods[0], &pods[1]);
    // The buffer holds half a minute of traffic.
    let modem = "qdisc add dev eth0 root tbf rate 256kbit burst 4kb limit 1mb";
    assert!(cluster.hosts[home.router].command("tc").args(modem.split(' ')).status().unwrap().success());
    connection.echoes();

    let [sender, _receiver] = sockets(&pods);
    let mut slowest = Duration::ZERO;
    std::thread::scope(|scope| {
        let flood = scope.spawn(|| {
            for _ in 0..5000 {
                sender.send(&[0; 1200]).unwrap();
                std::thread::sleep(Duration::from_millis(2));
            }
        });
        while !flood.is_finished() {
            let begin = Instant::now();
            cluster.kubectl(0, &["get", "--raw", "/api/v1/nodes/a1/proxy/healthz"]).unwrap();
            slowest = slowest.max(begin.elapsed());
        }
    });
    println!("the slowest request to the node during the flood: {slowest:?}");
    let drops = "coracle_relay_client_dropped_datagrams_total{reason=\"congestion\"}";
    assert!(metric(&cluster, "/api/v1/nodes/a1/proxy/metrics", drops) > 1000);

    cluster.hosts[agent].coracle(&["certificate", "rotate"]).unwrap();
    recovers_from("a new certificate", &pods);
    assert!(metric(&cluster, "/metrics", "coracle_relay_connections") >= 2);
    cluster.hosts[0].coracle(&["node", "revoke", "a1"]).unwrap();
    assert_eventually!(60, "only the server's own node is connected", {
        let count = metric(&cluster, "/metrics", "coracle_relay_connections");
        if count == 1 { Ok(()) } else { Err(count.to_string()) }
    });
}
