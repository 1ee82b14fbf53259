//! Packets that are in the Service tables while the kernel commits a transaction.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use super::*;

/// A Service whose endpoint is outside the cluster, so that both addresses of a pod's packet change.
fn serve_from_outside(world: &World, protocol: &str, endpoints: &[&str]) {
    world.service("web", &format!(r#""clusterIP":"10.43.0.50","ports":[{{"port":80,"protocol":"{protocol}"}}]"#));
    let endpoints: Vec<_> = endpoints.iter().map(|ip| (*ip, "elsewhere")).collect();
    world.slice("web", &format!(r#"{{"port":8080,"protocol":"{protocol}"}}"#), &endpoints);
}

fn balance(world: &World, name: &str, port: u16, sources: &str, endpoint: IpAddr) {
    let service = serde_json::json!({
        "metadata": {"namespace": "n", "name": name},
        "spec": {
            "type": "LoadBalancer",
            "clusterIP": format!("10.43.0.{port}"),
            "loadBalancerSourceRanges": [sources],
            "ports": [{"port": port}],
        },
        "status": {"loadBalancer": {"ingress": [{"ip": NODE}]}},
    });
    world.proxy.send(Input::Service(Event::Applied(object(name, &service.to_string()))));
    world.slice(name, TO_8080, &[(&endpoint.to_string(), "me")]);
}

/// To a packet that meets a commit, a chain is effectively empty.
#[test]
fn a_packet_that_misses_the_first_pass_is_still_translated_and_checked() {
    if !is_root() {
        return;
    }
    let mut world = World::new("00000024");
    let (pod, pod_ip) = world.pod("a", Vec::new());
    world.client.serve("192.0.2.2:8080".parse().unwrap(), "outside");
    serve_from_outside(&world, "TCP", &[CLIENT]);
    balance(&world, "open", 81, "192.0.2.0/24", pod_ip);
    balance(&world, "closed", 82, "203.0.113.0/24", pod_ip);
    world.settle();
    world.stop();
    for chain in ["guard", "firewall-check", "firewall-check-output", "prerouting", "output", "postrouting"] {
        world.node.command(&format!("nft flush chain ip coracle-00000024 {chain}"));
    }

    for from in [&pod, &world.node] {
        assert_eq!(from.ask("10.43.0.50:80"), Ok(("outside".into(), NODE.into())));
    }
    for from in [&world.client, &world.node] {
        assert_eq!(from.ask("192.0.2.1:81").map(|(name, _)| name), Ok("a".into()));
        assert_eq!(from.probe("192.0.2.1:82"), Err(std::io::ErrorKind::TimedOut));
    }

    let private = world.node.run(|| UdpSocket::bind("0.0.0.0:9000").unwrap());
    pod.run(|| std::fs::write("/proc/sys/net/ipv4/conf/eth0/route_localnet", "1").unwrap());
    pod.command("ip address flush dev lo");
    let socket = pod.datagram_socket();
    socket.send_to(b"loopback", "127.0.0.1:9000").unwrap();
    socket.send_to(b"node", (NODE, 9000)).unwrap();
    let mut buffer = [0; 8];
    private.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let length = private.recv(&mut buffer).unwrap();
    assert_eq!(&buffer[..length], b"node");

    // Only the copy of the guard has kept the datagram out.
    world.node.command("nft flush chain ip coracle-00000024 guard-again");
    pod.datagram_socket().send_to(b"loopback", "127.0.0.1:9000").unwrap();
    let length = private.recv(&mut buffer).unwrap();
    assert_eq!(&buffer[..length], b"loopback");
}

/// Drops each datagram before its flow is recorded, so that all of them are the first of a connection.
const OBSERVER: &str = "
table ip observer {
    counter translated {}
    counter missed {}
    chain arriving {
        type filter hook prerouting priority 400
        udp dport 80 counter name missed drop
    }
    chain leaving {
        type filter hook postrouting priority 400
        udp dport 8080 ip saddr 192.0.2.1 counter name translated drop
        udp dport 8080 counter name missed drop
    }
}
";
const TRANSACTIONS: usize = 1000;

/// Prints how many datagrams of a flood miss their translation while `change` causes one transaction after the other.
pub(super) fn count_misses(instance: &str, what: &str, change: fn(&World, usize)) {
    let world = World::new(instance);
    let (pod, _) = world.pod("a", Vec::new());
    serve_from_outside(&world, "UDP", &[CLIENT]);
    world.settle();
    let file = world.directory.path().join("observer.nft");
    std::fs::write(&file, OBSERVER).unwrap();
    world.node.command(&format!("nft -f {}", file.display()));
    let socket = pod.datagram_socket();
    let service: SocketAddr = "10.43.0.50:80".parse().unwrap();
    std::thread::scope(|scope| {
        let changes = scope.spawn(|| {
            for round in 0..TRANSACTIONS {
                change(&world, round);
                world.settle();
            }
        });
        while !changes.is_finished() {
            socket.send_to(b"?", service).unwrap();
        }
    });
    let [translated, missed] = ["translated", "missed"].map(|counter| {
        let text = world.node.command(&format!("nft list counter ip observer {counter}"));
        text.split_whitespace().skip_while(|word| *word != "packets").nth(1).unwrap().parse::<u64>().unwrap()
    });
    assert!(translated > 0);
    println!("| untranslated connections during {TRANSACTIONS} {what} | {missed} of {} |", translated + missed);
}

/// Alternates between two endpoints and one.
pub(super) fn resize(world: &World, round: usize) {
    serve_from_outside(world, "UDP", &[CLIENT, "192.0.2.3"][..2 - round % 2]);
}
