//! Calls to an application with replicas on all nodes, while one machine is gone and the cluster has not noticed yet.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use coracle_common::instance::Instance;
use coracle_node::lock::DataDirLock;
use serde_json::json;

use super::agents::node_is;
use super::figures::print_times;
use super::hosts::{Cluster, Role};
use super::switch::{Weather, inside};
use crate::assert_eventually;
use crate::environment::number;

const TIMEOUT: Duration = Duration::from_secs(60);
const SERVICE: &str = "10.43.0.80:80";
const LOST: &str = "a node does not respond";

/// Three servers and some agents, each with a pod that is named after it. No node becomes NotReady during a story.
fn site(agents: usize) -> Cluster {
    let mut cluster = Cluster::of(3, 0, &["--node-monitor-grace-period=1h"]);
    for _ in 0..agents {
        let agent = cluster.add(Role::Agent, &[]);
        cluster.start(agent);
    }
    let pod = |node: &String| {
        let spec = json!({"nodeName": node, "containers": [{"name": "c", "image": "coracle.local/hello"}]});
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": node, "labels": {"app": "web"}}, "spec": spec})
    };
    let mut items: Vec<_> = cluster.hosts.iter().map(|host| pod(&host.name)).collect();
    let spec =
        json!({"clusterIP": "10.43.0.80", "selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8080}]});
    items.push(json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": spec}));
    let spec = json!({"defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}});
    items.push(
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "web"}, "spec": spec}),
    );
    for host in 0..cluster.hosts.len() {
        node_is(&mut cluster, 0, host, "True");
    }
    cluster.apply(0, &json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string());
    (0..cluster.hosts.len()).for_each(|host| await_all(&cluster, host));
    cluster
}

fn ways(cluster: &Cluster, host: usize) -> [SocketAddr; 2] {
    [SERVICE.parse().unwrap(), (cluster.hosts[host].address, 80).into()]
}

/// Returns the name of the pod that has responded.
fn get(stream: &mut TcpStream) -> std::io::Result<String> {
    stream.write_all(b"GET / HTTP/1.1\r\nHost: web.test\r\n\r\n")?;
    let mut text = String::new();
    while !(text.contains("Hello from") && text.ends_with('\n')) {
        let mut part = [0; 1024];
        let length = stream.read(&mut part)?;
        text.push_str(&String::from_utf8_lossy(&part[..length]));
        if length == 0 || !text.starts_with("HTTP/1.1 200") {
            return Err(std::io::Error::other(text));
        }
    }
    Ok(text.split_whitespace().last().unwrap().to_owned())
}

fn call(to: SocketAddr, timeout: Duration) -> std::io::Result<(String, TcpStream)> {
    let mut stream = TcpStream::connect_timeout(&to, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    Ok((get(&mut stream)?, stream))
}

/// The pods that respond to many calls at once, none of which may fail.
fn responders(cluster: &Cluster, from: usize, to: SocketAddr, timeout: Duration) -> Result<BTreeSet<String>, String> {
    // A pod accepts 64 connections, and each ingress proxy keeps its own open.
    let calls = [(); 20].map(|()| inside(&cluster.hosts[from].namespace, move || call(to, timeout)));
    let results = calls.map(|call| call.join().unwrap());
    results.into_iter().map(|result| result.map(|(pod, _)| pod).map_err(|error| format!("{to}: {error}"))).collect()
}

fn await_all(cluster: &Cluster, from: usize) {
    for to in ways(cluster, from) {
        assert_eventually!(120, "all pods respond", {
            let pods = responders(cluster, from, to, Duration::from_secs(3))?;
            if pods.len() == cluster.hosts.len() { Ok(()) } else { Err(format!("{pods:?}")) }
        });
    }
}

/// Ends the process and the pods of a machine, and empties its `/run`.
pub(super) fn reset(data_dir: &Path) {
    if let Some(pid) = DataDirLock::holder(data_dir) {
        let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::SIGKILL);
    }
    assert_eventually!(
        60,
        "the process ends",
        DataDirLock::holder(data_dir).map_or(Ok(()), |pid| Err(pid.to_string()))
    );
    let instance = Instance::of(data_dir);
    let errors = coracle_runtime::purge(&instance.run_dir(), &instance.scoped_name());
    assert!(errors.is_empty(), "{errors:?}");
}

pub(super) fn unplug(cluster: &Cluster, host: usize) -> Vec<usize> {
    let others: Vec<_> = (0..cluster.hosts.len()).filter(|other| *other != host).collect();
    cluster.part(&[host], &others);
    others
}

fn connection_to(cluster: &Cluster, from: usize, pod: usize) -> TcpStream {
    let name = cluster.hosts[pod].name.clone();
    let calls = std::iter::repeat_with(|| call(SERVICE.parse().unwrap(), TIMEOUT).unwrap());
    inside(&cluster.hosts[from].namespace, move || calls.take(200).find(|(pod, _)| *pod == name).unwrap().1)
        .join()
        .unwrap()
}

#[test]
fn no_call_fails_and_connections_last_until_their_endpoint_is_removed() {
    let mut cluster = site(0);
    let dead = cluster.wait_leader();
    let (alive, restarted) = ((dead + 1) % 3, (dead + 2) % 3);
    let (name, mut kept) = (cluster.hosts[dead].name.clone(), connection_to(&cluster, alive, dead));

    // These begin before any node has noticed, so they depend on being repeated elsewhere.
    unplug(&cluster, dead);
    std::thread::scope(|scope| {
        for to in ways(&cluster, alive) {
            let cluster = &cluster;
            scope.spawn(move || assert_eq!(responders(cluster, alive, to, Duration::from_secs(30)).unwrap().len(), 2));
        }
    });
    cluster.switch.heal();
    await_all(&cluster, alive);
    assert_eq!(get(&mut kept).unwrap(), name);

    // Its kernel still responds, and its pod serves.
    cluster.hosts[restarted].kill9();
    cluster.cut(dead, alive);
    assert_eventually!(60, "the node is lost again", {
        let log = cluster.hosts[alive].log();
        if log.matches(LOST).count() >= 2 { Ok(()) } else { Err(log) }
    });
    assert_eq!(responders(&cluster, alive, SERVICE.parse().unwrap(), TIMEOUT).unwrap().len(), 2);
    cluster.start(restarted);
    unplug(&cluster, dead);
    assert_eventually!(120, "the pod is removed", {
        cluster.kubectl(alive, &["delete", "pod", &name, "--force", "--ignore-not-found", "--request-timeout=5s"])
    });
    assert_eq!(get(&mut kept).unwrap_err().kind(), ErrorKind::ConnectionReset);
}

/// The measurement in docs/figures.md: when the last call began that took more than half a second, and how many failed.
#[test]
#[ignore = "takes minutes"]
fn figures() {
    let mut cluster = site(1);
    let cases = ["power cut", "cable", "frozen"].map(|fault| ["leader", "follower", "agent"].map(|role| (fault, role)));
    let mut affected = [Vec::new(), Vec::new()];
    let mut successes = Vec::new();
    for (fault, role) in cases.concat().repeat(2) {
        let leader = cluster.wait_leader();
        let dead =
            [leader, (leader + 1) % 3, 3][["leader", "follower", "agent"].iter().position(|it| *it == role).unwrap()];
        // The failure may come at any point of the nodes' rounds.
        std::thread::sleep(Duration::from_millis(4000 + rand::random_range(0..1000)));
        let (from, begun) = (unplug(&cluster, dead)[0], Instant::now());
        match fault {
            "power cut" => reset(&cluster.hosts[dead].data_dir()),
            "frozen" => cluster.hosts[dead].freeze(),
            _ => {}
        }
        let mut calls = Vec::new();
        while begun.elapsed() < Duration::from_secs(8) {
            calls.push(ways(&cluster, from).map(|to| {
                inside(&cluster.hosts[from].namespace, move || {
                    (begun.elapsed(), call(to, TIMEOUT / 6).is_ok(), begun.elapsed())
                })
            }));
            std::thread::sleep(Duration::from_millis(20));
        }
        let calls: Vec<_> = calls.into_iter().map(|both| both.map(|call| call.join().unwrap())).collect();
        for (at, times) in affected.iter_mut().enumerate() {
            let slow =
                calls.iter().map(|both| both[at]).filter(|(start, _, end)| *end - *start > Duration::from_millis(500));
            times.push(slow.map(|call| call.0).max().unwrap_or_default());
        }
        successes.extend(calls.iter().flatten().map(|call| call.1));
        cluster.switch.heal();
        if fault != "cable" {
            cluster.hosts[dead].kill9();
            cluster.start(dead);
        }
        (0..4).for_each(|host| await_all(&cluster, host));
    }
    let failed = successes.iter().filter(|has_succeeded| !**has_succeeded).count();
    let title = format!("time until the last slow call begins ({failed} of {} calls failed)", successes.len());
    print_times(&title, ["to a Service", "through an Ingress"].into_iter().zip(affected));
}

#[test]
#[ignore = "takes half an hour"]
fn loss_delay_busy_cores_and_restarts_raise_no_alarm() {
    let mut cluster = site(1);
    let end = Instant::now() + Duration::from_secs_f64(60.0 * number("MINUTES", 30.0));
    for (from, to) in (0..4).flat_map(|from| (0..4).map(move |to| (from, to))).filter(|(from, to)| from != to) {
        cluster.weather(from, to, Weather { loss: 0.05, delay: Duration::from_millis(200), cut: false });
    }
    for _ in 0..number("BUSY_THREADS", std::thread::available_parallelism().unwrap().get()) {
        std::thread::spawn(move || while Instant::now() < end {});
    }
    for host in (0..4).cycle().take_while(|_| Instant::now() < end) {
        cluster.hosts[host].stop();
        std::thread::sleep(Duration::from_secs(5));
        cluster.start(host);
        std::thread::sleep(Duration::from_secs(40));
    }
    let alarms = |cluster: &Cluster| cluster.hosts.iter().map(|host| host.log().matches(LOST).count()).sum::<usize>();
    assert_eq!(alarms(&cluster), 0);
    unplug(&cluster, 3);
    assert_eventually!(
        60,
        "a real failure is noticed",
        Some(alarms(&cluster)).filter(|count| *count >= 3).ok_or(String::new())
    );
}
