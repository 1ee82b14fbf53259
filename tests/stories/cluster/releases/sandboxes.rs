//! Sandboxes keep the routes that they were created with, and those of both releases work together under both.

use std::path::PathBuf;

use super::super::agents::node_is;
use super::super::hosts::{Cluster, Role};
use super::super::pod_routes::{WebPod, machine_reaches};
use crate::assert_eventually;
use crate::harness::run;

const NODES: [usize; 2] = [0, 1];

/// A pod, with its node, its Service and the routes that it began with.
struct Sandbox {
    pod: WebPod,
    host: usize,
    service: String,
    routes: String,
}

impl Sandbox {
    fn gateway(&self) -> &str {
        self.routes.strip_prefix("default via ").unwrap().split(' ').next().unwrap()
    }
}

fn create(cluster: &Cluster, host: usize, name: &str) -> Sandbox {
    let pod = WebPod::start(cluster, host, name);
    let routes = pod.ip_command("route");
    let [service, _] = pod.expose(cluster);
    Sandbox { pod, host, service, routes }
}

fn switch_to(cluster: &mut Cluster, program: Option<&PathBuf>) {
    for host in NODES {
        if cluster.hosts[host].runs() {
            cluster.hosts[host].stop();
        }
        cluster.hosts[host].program = program.cloned();
        cluster.start(host);
        assert_eventually!(300, "the machine is ready", cluster.hosts[host].coracle(&["ready"]));
        node_is(cluster, 0, host, "True");
    }
}

fn all_reach_all(cluster: &Cluster, sandboxes: &[Sandbox]) {
    for to in sandboxes {
        machine_reaches(cluster, to.host, &to.pod.url());
        for from in sandboxes {
            from.pod.reaches(&to.pod.url());
            from.pod.reaches(&to.service);
        }
    }
}

fn assert_unchanged(sandboxes: &[Sandbox]) {
    for sandbox in sandboxes {
        assert_eq!(sandbox.pod.ip_command("route"), sandbox.routes, "{}", sandbox.pod.name);
    }
}

/// The agent restores the node's route to the pod by attaching it again.
fn provoke_repair(cluster: &Cluster, sandbox: &Sandbox) {
    run(cluster.hosts[sandbox.host].command("ip").args(["route", "delete", &sandbox.pod.ip]));
    machine_reaches(cluster, sandbox.host, &sandbox.pod.url());
}

/// Whether a machine has the rules that admit tunnel packets only from its peers.
fn lists_peers(cluster: &Cluster, host: usize) -> bool {
    let rules = run(cluster.hosts[host].command("nft").args(["list", "ruleset"])).stdout;
    String::from_utf8_lossy(&rules).contains("@peers-v4")
}

#[test]
#[ignore = "needs the binary of the last release in PREVIOUS_BIN: tests/run previous-release"]
fn sandboxes_of_both_releases_work_together_after_an_upgrade_and_a_rollback() {
    let previous = super::previous_binary();
    let mut cluster = Cluster::empty();
    let [server, agent] = [Role::Server, Role::Agent].map(|role| cluster.add(role, &[]));
    switch_to(&mut cluster, Some(&previous));
    let mut sandboxes = vec![create(&cluster, server, "old"), create(&cluster, agent, "old-far")];

    switch_to(&mut cluster, None);
    sandboxes.extend([create(&cluster, server, "new"), create(&cluster, agent, "new-far")]);
    assert_eq!([sandboxes[2].gateway(), sandboxes[3].gateway()], ["10.42.0.1", "10.42.1.1"]);
    let vpn = WebPod::start(&cluster, server, "vpn");
    vpn.route_through_tunnel();
    let reach_the_tunnelled = |cluster: &Cluster, sandboxes: &[Sandbox]| {
        machine_reaches(cluster, server, &vpn.url());
        sandboxes.iter().for_each(|sandbox| sandbox.pod.reaches(&vpn.url()));
    };
    provoke_repair(&cluster, &sandboxes[0]);
    all_reach_all(&cluster, &sandboxes);
    reach_the_tunnelled(&cluster, &sandboxes);
    assert_unchanged(&sandboxes);
    assert!(lists_peers(&cluster, server));

    switch_to(&mut cluster, Some(&previous));
    sandboxes.push(create(&cluster, server, "rolled-back"));
    assert!(!lists_peers(&cluster, server), "the previous release would not admit a node that joins");
    assert_eq!(sandboxes[4].gateway(), sandboxes[0].gateway());
    all_reach_all(&cluster, &sandboxes);
    reach_the_tunnelled(&cluster, &sandboxes);
    assert_unchanged(&sandboxes);
    let status = super::super::state_files::output(&cluster.hosts[server], &["status", "-o", "json"]);
    assert!(!status.contains("network-"), "the previous release objects to the network: {status}");
    // The previous release adds its own routes to a sandbox that it repairs.
    provoke_repair(&cluster, &sandboxes[2]);
    all_reach_all(&cluster, &sandboxes);

    switch_to(&mut cluster, None);
    all_reach_all(&cluster, &sandboxes);
    reach_the_tunnelled(&cluster, &sandboxes);
    let restarts =
        cluster.kubectl(0, &["get", "pods", "-o", "jsonpath={.items[*].status.containerStatuses[0].restartCount}"]);
    assert_eq!(restarts.unwrap(), "0 0 0 0 0 0");

    cluster.hosts[agent].stop();
    run(cluster.hosts[agent]
        .command(&previous)
        .arg("uninstall")
        .arg("--data-dir")
        .arg(cluster.hosts[agent].data_dir()));
    let addresses = String::from_utf8(run(cluster.hosts[agent].command("ip").arg("address")).stdout).unwrap();
    assert!(!addresses.contains("10.42."), "the previous release uninstalls the gateway: {addresses}");
    assert!(!lists_peers(&cluster, agent));
}
