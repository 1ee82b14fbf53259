//! `--api-address`: one address for clients and joining machines, whichever server is lost.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use http::Method;
use serde_json::Value;

use super::agents::node_is;
use super::client::Client;
use super::figures::print_times;
use super::hosts::{Cluster, Host, Role};
use super::network_policy::Pod;
use crate::assert_eventually;
use crate::harness::{binary, run};

const ADDRESSES: [&str; 2] = ["10.80.0.200", "fd80::200"];
const FLAG: &str = "--api-address=fd80::200,10.80.0.200";
const FAULTS: [&str; 4] = ["stop", "kill", "freeze", "partition"];

fn output(host: &Host, program: &str, args: &[&str]) -> String {
    String::from_utf8(host.command(program).args(args).output().unwrap().stdout).unwrap()
}

/// Adds a machine with addresses of both families. Servers after the first join through the API address.
fn add(cluster: &mut Cluster, role: Role, flags: &[&str]) -> usize {
    let index = cluster.add(role, flags);
    let address = format!("fd80::{}/64", index + 1);
    run(cluster.hosts[index].command("ip").args(["addr", "add", &address, "dev", "eth0", "nodad"]));
    if index > 0 && role != Role::Client {
        let token = format!("--token={}", cluster.token("token"));
        cluster.hosts[index].flags.extend([format!("--server=https://{}:6443", ADDRESSES[0]), token]);
    }
    if role != Role::Client {
        cluster.start(index);
    }
    index
}

/// Three servers without nodes, of which only the first has the flag, and a client.
fn cluster() -> (Cluster, usize) {
    let mut cluster = Cluster::empty();
    for flags in [&["--disable-agent", FLAG][..], &["--disable-agent"], &["--disable-agent"]] {
        let server = add(&mut cluster, Role::Server, flags);
        cluster.wait_ready(server);
    }
    let client = add(&mut cluster, Role::Client, &[]);
    (cluster, client)
}

/// `coracle status -o json`, which fails when there are problems.
pub(super) fn status(host: &Host) -> Value {
    let mut command = host.command(binary());
    let output = command.args(["status", "-o", "json", "--data-dir"]).arg(host.data_dir()).output().unwrap();
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

/// The server that a new connection to `ip` leads to. The client verifies that its certificate has the address.
async fn responder(client: &mut Client, ip: IpAddr) -> Option<String> {
    client.turn_to(SocketAddr::new(ip, 6443));
    let (_, members) = client.call(Method::GET, "/coracle/v1/members", None).await.ok()?;
    // A follower reports only its own reachability, a leader that of all.
    let known: Vec<&Value> = members.as_array()?.iter().filter(|member| member["reachable"].is_boolean()).collect();
    let own = known.iter().find(|member| known.len() == 1 || member["leader"] == true)?;
    own["name"].as_str().map(str::to_owned)
}

/// Waits until both addresses lead from a machine to one server other than `lost`.
fn holder(cluster: &Cluster, from: usize, lost: Option<usize>) -> usize {
    assert_eventually!(60, "both addresses lead to one server", {
        let mut client = Client::new(cluster.credential(), cluster.hosts[0].api());
        client.timeout = Duration::from_millis(1500);
        let [first, second] = ADDRESSES.map(|ip| ip.parse().unwrap());
        let both = move || async move { (responder(&mut client, first).await, responder(&mut client, second).await) };
        let names = cluster.client(from, both).join().unwrap();
        let found = cluster.hosts.iter().position(|host| Some(&host.name) == names.0.as_ref());
        found.filter(|found| names.0 == names.1 && Some(*found) != lost).ok_or_else(|| format!("{names:?}"))
    })
}

/// Applies a fault to the holder; returns the time until the client had a response from the next one.
fn measure(cluster: &mut Cluster, from: usize, old: usize, fault: &str) -> Duration {
    let (credential, name) = (cluster.credential(), cluster.hosts[old].name.clone());
    let done = Arc::new(AtomicBool::new(false));
    let is_done = done.clone();
    let watcher = cluster.client(from, move || async move {
        // Attempts overlap, so that a lost SYN does not add its timeout to the result.
        let mut attempts = tokio::task::JoinSet::new();
        loop {
            let (credential, ip) = (credential.clone(), ADDRESSES[0].parse().unwrap());
            attempts.spawn(async move {
                (responder(&mut Client::new(credential, SocketAddr::new(ip, 6443)), ip).await, Instant::now())
            });
            tokio::time::sleep(Duration::from_millis(25)).await;
            while let Some(attempt) = attempts.try_join_next() {
                match attempt.unwrap() {
                    (Some(other), at) if other != name => return at,
                    _ => {}
                }
            }
            if is_done.load(Ordering::Relaxed) {
                return Instant::now();
            }
        }
    });
    let begin = Instant::now();
    inflict(cluster, old, fault);
    holder(cluster, from, Some(old));
    done.store(true, Ordering::Relaxed);
    watcher.join().unwrap().saturating_duration_since(begin)
}

/// Applies one of [`FAULTS`] to a server.
fn inflict(cluster: &mut Cluster, server: usize, fault: &str) {
    match fault {
        "stop" => cluster.hosts[server].stop(),
        "kill" => cluster.hosts[server].kill9(),
        "freeze" => cluster.hosts[server].freeze(),
        // The client still reaches the holder, which must give the address up by itself.
        _ => cluster.part(&[server], &cluster.servers()),
    }
}

/// Checks that the old holder has given the address up, and brings it back into the cluster.
fn recover(cluster: &mut Cluster, old: usize, fault: &str) {
    if fault == "freeze" {
        cluster.hosts[old].kill9();
    }
    assert_eventually!(60, "the old holder has no rules left", {
        let rules = output(&cluster.hosts[old], "nft", &["list", "ruleset"]);
        if rules.is_empty() { Ok(()) } else { Err(rules) }
    });
    if fault == "kill" {
        holder(cluster, old, Some(old));
    }
    cluster.switch.heal();
    if !cluster.hosts[old].runs() {
        cluster.start(old);
    }
    cluster.wait_ready(old);
}

#[test]
fn the_address_follows_a_server_with_a_majority() {
    let (mut cluster, client) = cluster();
    for host in 0..=client {
        holder(&cluster, host, None);
        assert!(!output(&cluster.hosts[host], "ip", &["address"]).contains(ADDRESSES[0]));
    }
    let command = cluster.hosts[2].coracle(&["token", "create", "--print-join-command"]).unwrap();
    assert!(command.starts_with("coracle agent --server https://10.80.0.200:6443 --token K10"), "{command}");

    for fault in FAULTS {
        let old = holder(&cluster, client, None);
        inflict(&mut cluster, old, fault);
        holder(&cluster, client, Some(old));
        recover(&mut cluster, old, fault);
    }

    // The leader loses its link to the IPv6 subnet, and assigns that address to a follower.
    let leader = holder(&cluster, client, None);
    let own = format!("fd80::{}/64", leader + 1);
    run(cluster.hosts[leader].command("ip").args(["addr", "del", &own, "dev", "eth0"]));
    let name = &cluster.hosts[leader].name;
    assert_eventually!(60, "a follower announces it, and status shows the reason", {
        let view = status(&cluster.hosts[(leader + 1) % 3])["apiAddresses"][1].clone();
        let is_shown = view["ineligible"][name] == "no link of this machine is on its subnet";
        if is_shown && view["holder"].is_string() && view["holder"] != *name { Ok(()) } else { Err(view.to_string()) }
    });
    assert_eventually!(60, "the follower is reached", {
        let mut command = cluster.hosts[client].command("curl");
        let result = command.args(["-ksf", "--max-time", "2", "https://[fd80::200]:6443/ping"]).output().unwrap();
        if result.stdout == b"pong" { Ok(()) } else { Err(result.status.to_string()) }
    });
    assert_eventually!(60, "the text of status shows both", {
        let mut command = cluster.hosts[leader].command(binary());
        let result = command.arg("status").arg("--data-dir").arg(cluster.hosts[leader].data_dir()).output().unwrap();
        let text = String::from_utf8(result.stdout).unwrap();
        let is_shown = text.contains("API      10.80.0.200, announced by s") && text.contains("is on its subnet");
        if is_shown { Ok(()) } else { Err(text) }
    });
}

#[test]
fn an_agent_joins_through_the_address_and_pods_reach_it() {
    let mut cluster = Cluster::empty();
    let server = add(&mut cluster, Role::Server, &[FLAG]);
    cluster.wait_ready(server);
    let agent = add(&mut cluster, Role::Agent, &[]);
    for host in [server, agent] {
        node_is(&mut cluster, server, host, "True");
        let pod = Pod::start(&cluster, host, &cluster.hosts[host].name);
        let ping = ["curl", "-ksSf", "--noproxy", "*", "--max-time", "2", "https://10.80.0.200:6443/ping"];
        assert_eventually!(60, "the pod reaches the address", pod.exits_with(0, &ping));
    }
    let path = r#"jsonpath={.items[*].status.addresses[?(@.type=="InternalIP")].address}"#;
    assert_eq!(cluster.kubectl(server, &["get", "nodes", "-o", path]).unwrap(), "10.80.0.2 10.80.0.1");

    cluster.hosts[server].stop();
    cluster.hosts[server].flags = vec!["--api-address=10.80.0.2".to_owned()];
    cluster.start(server);
    let log = cluster.hosts[server].wait_for_end(60);
    assert!(log.contains("10.80.0.2 is the address of a1"), "{log}");
}

#[test]
fn an_address_in_use_is_refused_or_reported() {
    let mut cluster = Cluster::empty();
    let server = cluster.add(Role::Server, &["--disable-agent", "--api-address=10.80.0.1"]);
    let other = cluster.add(Role::Client, &[]);
    cluster.start(server);
    let log = cluster.hosts[server].wait_for_end(60);
    assert!(log.contains("--api-address 10.80.0.1: the link eth0 of this machine has the address"), "{log}");

    cluster.hosts[server].flags[1] = "--api-address=10.80.0.2".to_owned();
    cluster.start(server);
    cluster.wait_ready(server);
    assert_eventually!(60, "status reports the other machine", {
        let status = status(&cluster.hosts[server]);
        let is_reported = status["problems"].to_string().contains("uses the API address 10.80.0.2; no server");
        if is_reported && status["apiAddresses"][0]["holder"].is_null() { Ok(()) } else { Err(status.to_string()) }
    });
    cluster.readdress(other, super::hosts::moved(2));
    assert_eventually!(60, "the server takes it once it is free", {
        let view = status(&cluster.hosts[server])["apiAddresses"][0].clone();
        if view["holder"] == "s1" { Ok(()) } else { Err(view.to_string()) }
    });
    cluster.hosts[server].kill9();
    cluster.hosts[server].coracle(&["uninstall", "--yes"]).unwrap();
    assert_eq!(output(&cluster.hosts[server], "nft", &["list", "ruleset"]), "");
}

/// The measurement in docs/figures.md.
#[test]
#[ignore = "takes two minutes"]
fn figures() {
    let (mut cluster, client) = cluster();
    let mut times: [Vec<Duration>; FAULTS.len()] = Default::default();
    // In turns: a server needs seconds to reconnect after a partition, and a second one would leave no majority.
    for _ in 0..10 {
        for (fault, took) in FAULTS.into_iter().zip(&mut times) {
            let old = holder(&cluster, client, None);
            took.push(measure(&mut cluster, client, old, fault));
            recover(&mut cluster, old, fault);
        }
    }
    print_times("fault", FAULTS.into_iter().zip(times));
}
