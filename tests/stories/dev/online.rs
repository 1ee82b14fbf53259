//! Clusters that reach other machines through their host.

use std::io::{Read, Write};
use std::net::{TcpListener, UdpSocket};

use super::machine::{Machine, assert_same};
use crate::harness::{Host, run};

/// A second network behind the machine, whose packets the machine did not route before.
const SECOND_NETWORK: &str = "
touch /run/behind
unshare --net=/run/behind true
ip link add eth1 type veth peer name eth0 netns /run/behind
ip address add 192.0.2.1/24 dev eth1
ip link set eth1 up
nsenter --net=/run/behind sh -ec 'ip address add 192.0.2.2/24 dev eth0; ip link set eth0 up; ip route add default via 192.0.2.1'
until ip -o link show eth1 | grep -q 'state UP'; do sleep 0.05; done
";

/// Responds to each HTTP request with the address of its client.
fn serve_client_addresses(listener: TcpListener) {
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let _ = client.read(&mut [0; 1024]);
            let _ = write!(client, "HTTP/1.0 200 OK\r\n\r\n{}", client.peer_addr().unwrap().ip());
        }
    });
}

/// A resolver on the machine's loopback address, for which every name has the address 203.0.113.7.
fn serve_dns(host: &Host) {
    let socket = host.namespace.network().run(|| UdpSocket::bind("127.0.0.53:53").unwrap());
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((_, client)) = socket.recv_from(&mut query) {
            let question_end = 12 + query[12..].iter().position(|byte| *byte == 0).unwrap() + 5;
            let header = [0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0];
            let answer = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 203, 0, 113, 7];
            let _ = socket.send_to(&[&query[..2], &header, &query[12..question_end], &answer].concat(), client);
        }
    });
}

/// Returns the URL of a web server on the machine's LAN.
fn neighbour(host: &Host) -> String {
    let listener = host.listen_outside("0.0.0.0:80");
    serve_client_addresses(listener);
    format!("http://{}/", host.outside_address)
}

fn ping_from_lan(host: &Host, address: &str) -> bool {
    run(host.outside("ip").args(["route", "replace", address, "via", &host.address]));
    host.outside("busybox").args(["ping", "-c", "1", "-W", "1", address]).output().unwrap().status.success()
}

#[test]
fn clusters_reach_the_lan_which_reaches_neither_them_nor_anything_new() {
    let host = Host::new();
    let machine = Machine::on(&host);
    let url = neighbour(&host);
    serve_dns(&host);
    machine.run(SECOND_NETWORK);
    machine.run("ip route add 10.213.0.0/24 dev eth1");
    let before = machine.state();

    machine.run("coracle dev up one & coracle dev up two; wait $!");

    assert_eq!(machine.run("ip -o link | grep -c cdev; nft list tables | wc -l"), "2\n2");
    assert_eq!(machine.clusters()[0]["nodes"][0]["address"], "10.213.1.1");
    machine.assert_fails("coracle dev cut server-1", "one-server-1, two-server-1");
    machine.run("kubectl --context coracle-one run web --image coracle.local/hello");
    assert_eq!(machine.eventually(&format!("kubectl --context coracle-one exec web -- wget {url}")), host.address);
    let resolved = machine.run("coracle dev exec two-server-1 busybox nslookup -type=a example.test 10.43.0.10");
    assert!(resolved.contains("203.0.113.7"), "{resolved}");
    machine.run("busybox ping -c 1 -W 5 10.213.15.2");
    assert!(!ping_from_lan(&host, "10.213.15.2"), "the LAN has reached a cluster");
    assert!(!ping_from_lan(&host, "192.0.2.2"), "the machine has become a router");

    let fetch = format!("coracle dev exec two-server-1 curl -fsS --max-time 2 {url}");
    machine.run("coracle dev down one");
    machine.run(&fetch);
    machine.run("nft flush ruleset");
    machine.eventually(&format!("{fetch} | grep -Fx {}", host.address));
    machine.run("coracle dev down two");
    machine.assert_no_trace_of("two", &before);
}

#[test]
fn a_cluster_passes_the_firewall_of_docker_and_leaves_it_the_forwarding_that_it_turns_on() {
    let host = Host::new();
    let machine = Machine::on(&host);
    let url = neighbour(&host);
    machine.run(SECOND_NETWORK);
    machine.run("iptables-nft -P FORWARD DROP; iptables-nft -A FORWARD -s 192.0.2.0/24 -j ACCEPT");
    machine.run("iptables-nft -A FORWARD -d 192.0.2.0/24 -j ACCEPT");
    let rules = machine.run("iptables-nft -S");

    machine.run("coracle dev up --no-wait");
    assert_eq!(machine.run(&format!("coracle dev exec server-1 curl -fsS --max-time 30 {url}")), host.address);

    machine.run("echo 1 >/proc/sys/net/ipv4/ip_forward");
    crate::assert_eventually!(60, "routing", ping_from_lan(&host, "192.0.2.2").then_some(()).ok_or(String::new()));
    machine.run("nft 'table inet own { chain forward { type filter hook forward priority 0; policy drop; }; }'");
    machine.eventually("coracle dev ls 2>&1 | grep 'inet own forward'");

    machine.run("nft delete table inet own; coracle dev down");
    assert!(ping_from_lan(&host, "192.0.2.2"), "forwarding was turned off");
    assert_same(&rules, &machine.run("iptables-nft -S"));
}
