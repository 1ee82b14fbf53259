//! Whatever uses the own addresses of nodes, while these are unreachable or equal.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};

use super::super::dead_machine::unplug;
use super::super::failover::{await_ready, placement, workload};
use super::super::hosts::{Cluster, Role};
use super::super::pod_routes::{WebPod, field};
use super::super::sites::Nat;
use super::super::switch::inside;
use super::{agent_behind, pods_on, public_servers};
use crate::assert_eventually;

fn kubectl(cluster: &Cluster, words: &str) -> Result<String, String> {
    cluster.kubectl(cluster.founder(), &Vec::from_iter(words.split(' ')))
}

fn responds(expected: &str, request: impl Fn() -> Result<String, String>) {
    assert_eventually!(90, format!("the response has {expected:?}"), {
        let response = request()?;
        if response.contains(expected) { Ok(()) } else { Err(response) }
    });
}

/// Starts the pod `host-NODE`, which serves port 8080 of its machine.
fn host_pod(cluster: &Cluster, node: &str) {
    let name = format!("host-{node}");
    let container = json!({"name": "c", "image": "coracle.local/hello", "env": [{"name": "HOSTNAME", "value": name}]});
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": "host", "node": node}},
        "spec": {"hostNetwork": true, "nodeName": node, "containers": [container]},
    });
    cluster.apply(cluster.founder(), &pod.to_string());
}

/// Creates a Service for the pod of [`host_pod`], and returns its cluster IP and port.
pub(super) fn expose(cluster: &Cluster, node: &str, name: &str, flags: &str) -> String {
    kubectl(cluster, &format!("expose pod host-{node} --name={name} --port=80 {flags}")).unwrap();
    field(cluster, &format!("service/{name}"), ".spec.clusterIP") + ":80"
}

/// Serves the name of a machine over HTTP, on its own address only.
fn serve_name(cluster: &Cluster, host: usize, port: u16) {
    let host = &cluster.hosts[host];
    let address = (host.address, port);
    let listener = inside(&host.namespace, move || TcpListener::bind(address).unwrap()).join().unwrap();
    let response = format!("HTTP/1.0 200 OK\r\n\r\nmachine {}", host.name);
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).for_each(drop);
            let _ = stream.write_all(response.as_bytes());
        }
    });
}

/// A pod reaches, through a Service, a process that listens only on the address of a machine.
pub fn reaches_host_listener(cluster: &Cluster, from: &WebPod, host: usize) {
    let node = &cluster.hosts[host].name;
    host_pod(cluster, node);
    serve_name(cluster, host, 9100);
    let bound = expose(cluster, node, "bound", "--target-port=9100");
    responds(&format!("machine {node}"), || from.fetch(&format!("http://{bound}/")));
}

fn serve_echo(cluster: &Cluster, host: usize, address: (Ipv4Addr, u16)) {
    let socket = inside(&cluster.hosts[host].namespace, move || UdpSocket::bind(address).unwrap()).join().unwrap();
    std::thread::spawn(move || {
        let mut buffer = [0; 16];
        while let Ok((length, sender)) = socket.recv_from(&mut buffer) {
            let _ = socket.send_to(&buffer[..length], sender);
        }
    });
}

fn echo(from: &WebPod, to: &str) -> std::io::Result<String> {
    let socket = from.inside(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))?;
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    socket.connect(to)?;
    socket.send(b"echo")?;
    let mut buffer = [0; 16];
    let length = socket.recv(&mut buffer)?;
    Ok(String::from_utf8_lossy(&buffer[..length]).into_owned())
}

#[test]
#[ignore = "three nodes with ingress proxies"]
fn services_ingress_and_the_api_tell_host_pods_with_the_same_address_apart() {
    let mut cluster = public_servers(1, &[]);
    let [first, second] = [Nat::Random; 2].map(|nat| agent_behind(&mut cluster, nat));
    let [public, at_home, _] = pods_on(&mut cluster, [0, first, second]);
    for node in ["a1", "a2"] {
        host_pod(&cluster, node);
        let service = expose(&cluster, node, node, "--target-port=8080");
        kubectl(&cluster, &format!("create ingress {node} --rule=/{node}={node}:80")).unwrap();
        let name = format!("host-{node}");
        for pod in [&public, &at_home] {
            responds(&name, || pod.fetch(&format!("http://{service}/")));
        }
        for host in [0, first] {
            responds(&name, || cluster.fetch(host, &format!("http://{service}/")));
            responds(&name, || cluster.fetch(host, &format!("http://{}/{node}", cluster.hosts[host].address)));
        }
        responds(&name, || kubectl(&cluster, &format!("get --raw /api/v1/namespaces/default/services/{node}/proxy/")));
        responds(node, || kubectl(&cluster, &format!("top node {node}")));
    }
    let both = expose(&cluster, "a1", "both", "--target-port=8080 --selector=app=host");
    assert_eventually!(90, "both pods respond", {
        let names = (0..8).map(|_| public.fetch(&format!("http://{both}/"))).collect::<Result<BTreeSet<_>, _>>()?;
        if names.len() == 2 { Ok(()) } else { Err(format!("{names:?}")) }
    });

    reaches_host_listener(&cluster, &at_home, second);
    for (ip, port) in [(Ipv4Addr::UNSPECIFIED, 7001), (cluster.hosts[second].address, 7002)] {
        serve_echo(&cluster, second, (ip, port));
        let service = expose(&cluster, "a2", &format!("udp-{port}"), &format!("--protocol=UDP --target-port={port}"));
        responds("echo", || echo(&at_home, &service).map_err(|error| error.to_string()));
    }
}

/// A public server, `a1` and a device in one home, and `a2` with the address of that device in another.
/// It returns the two agents, the device and the router of `a2`.
fn homes_with_a_stranger(flags: &[&str]) -> (Cluster, [usize; 4]) {
    let mut cluster = public_servers(1, flags);
    let [near, far] = [Nat::Random; 2].map(|nat| cluster.site(nat));
    let [first, device] = [Role::Agent, Role::Client].map(|role| cluster.add_at(near, role, &[]));
    let [_, second] = [Role::Client, Role::Agent].map(|role| cluster.add_at(far, role, &[]));
    assert_eq!(cluster.hosts[device].address, cluster.hosts[second].address);
    (cluster, [first, second, device, far.router])
}

#[test]
#[ignore = "three nodes"]
fn pods_scrape_the_addresses_of_all_nodes_and_still_reach_their_own_network() {
    let (mut cluster, [first, second, device, _]) = homes_with_a_stranger(&[]);
    let pods = pods_on(&mut cluster, [0, first, second]);
    for pod in &pods {
        for host in [0, first, second] {
            responds("coredns_", || pod.fetch(&format!("http://{}:9153/metrics", cluster.hosts[host].address)));
        }
    }
    let [public, at_home, _] = &pods;
    let address = cluster.hosts[second].address;
    host_pod(&cluster, "a2");
    let service = expose(&cluster, "a2", "exporter", "--target-port=8080 --type=LoadBalancer");
    for port in ["80", "8080", field(&cluster, "service/exporter", ".spec.ports[0].nodePort").as_str()] {
        responds("host-a2", || public.fetch(&format!("http://{address}:{port}/")));
    }
    responds("host-a2", || at_home.fetch(&format!("http://{service}/")));
    for port in [80, 8080] {
        serve_name(&cluster, device, port);
        let response = at_home.fetch(&format!("http://{address}:{port}/")).unwrap();
        assert_eq!(response, format!("machine {}", cluster.hosts[device].name));
    }
}

#[test]
#[ignore = "waits for a failover"]
fn a_dead_machine_fails_over_despite_a_stranger_and_a_stopped_agent_does_not() {
    let (mut cluster, [first, dead, _, router]) =
        homes_with_a_stranger(&["--node-monitor-grace-period=1h", "--failover-after=15s"]);
    let stopped = agent_behind(&mut cluster, Nat::Random);
    let pods = pods_on(&mut cluster, [0, first, dead, stopped]);
    for observer in &pods[..2] {
        pods[2..].iter().for_each(|pod| observer.reaches(&pod.url()));
    }
    for (name, node) in [("web", "a2"), ("serving", "a3")] {
        cluster.apply(0, &workload("Deployment", name, node, &json!({})));
        await_ready(&cluster, 0, name, |found| found == node);
    }
    let sighting = |cluster: &Cluster, node: &str| {
        kubectl(cluster, &format!("get --raw /api/v1/nodes/a1/proxy/coracle/peers/{node}"))
    };
    for node in ["a2", "a3"] {
        responds("responds", || sighting(&cluster, node));
    }
    kubectl(&cluster, "cordon a3").unwrap();
    cluster.hosts[stopped].kill9();
    // The observer itself has the address of this node.
    responds("relayLost", || sighting(&cluster, "a3"));
    unplug(&cluster, router);
    await_ready(&cluster, 0, "web", |node| node != "a2");
    assert_eq!(placement(&cluster, 0, "serving").unwrap(), [("a3".to_owned(), true)]);
}

#[test]
#[ignore = "three machines"]
fn a_server_without_a_node_behind_a_port_forward_serves_pods_and_moves_their_volumes() {
    let mut cluster = Cluster::internet();
    let home = cluster.site(Nat::Random);
    let public = cluster.public_address(home);
    let server = cluster.add_at(home, Role::Server, &["--disable-agent", &format!("--node-external-ip={public}")]);
    cluster.forward_port(home, "tcp", 6443, server);
    cluster.start(server);
    cluster.wait_ready(server);
    let neighbour = cluster.add_at(home, Role::Agent, &[]);
    let elsewhere = cluster.site(Nat::Random);
    let token = format!("--token={}", cluster.token("agent-token"));
    let remote = cluster.add_at(elsewhere, Role::Agent, &[&format!("--server=https://{public}:6443"), &token]);
    assert_eq!(cluster.hosts[remote].address, cluster.hosts[server].address);
    for pod in pods_on(&mut cluster, [neighbour, remote]) {
        responds("ok", || pod.fetch("--insecure https://10.43.0.1/readyz"));
    }
    host_pod(&cluster, "a2");
    responds("host-a2", || kubectl(&cluster, "get --raw /api/v1/namespaces/default/pods/host-a2:8080/proxy/"));

    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
    let claim =
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"}, "spec": spec});
    cluster.apply(server, &claim.to_string());
    let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    cluster.apply(server, &workload("Deployment", "db", "a1", &json!({"template": {"spec": {"volumes": volumes}}})));
    await_ready(&cluster, server, "db", |node| node == "a1");
    let file = || {
        let spec: Value = serde_json::from_str(&field(&cluster, "pv", ".items[0].spec")).unwrap();
        PathBuf::from(spec["local"]["path"].as_str().unwrap()).join("file")
    };
    std::fs::write(file(), "content").unwrap();
    cluster.hosts[server].coracle(&["volume", "move", "data", "--to", "a2"]).unwrap();
    await_ready(&cluster, server, "db", |node| node == "a2");
    assert!(file().starts_with(cluster.hosts[remote].data_dir()));
    assert_eq!(std::fs::read_to_string(file()).unwrap(), "content");
}
