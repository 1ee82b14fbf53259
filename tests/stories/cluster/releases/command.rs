//! `coracle upgrade` from the previous release to this one, back, and again, under the load of a [`Fleet`].

use std::collections::BTreeSet;

use super::super::hosts::{Cluster, Role};
use super::super::pod_routes::WebPod;
use super::super::upgrade::fleet::{AGENTS, Fleet, SERVERS};
use super::super::upgrade::publisher::Publisher;
use super::super::upgrade::{add, agents, installed, restarts, upgrade};
use super::served::{self, items, read};
use super::stored::{self, Resources};
use super::workloads::{self, Inventory};
use crate::assert_eventually;

/// The agent that keeps the previous release.
const OLD_AGENT: &str = "a3";

#[test]
#[ignore = "needs the binary of the last release in PREVIOUS_BIN: tests/run previous-release"]
fn a_cluster_of_the_previous_release_is_upgraded_rolled_back_upgraded_and_finalized() {
    let mut fleet = Fleet::published_by(Publisher::after(super::previous_binary()));
    let release = fleet.publisher.release("0.2.0");
    served::forget_strict_validation(&fleet.cluster);
    stored::create(&fleet.cluster);
    let resources = stored::resources(&fleet.cluster);
    let mut inventory = Inventory::of(&fleet.cluster);
    check(&fleet.cluster, &resources, &mut inventory, "previous");

    for (stage, argument, phase, version) in [
        ("upgraded", release.as_str(), "upgraded", "0.2.0"),
        ("rolled-back", "--rollback", "rolledBack", "0.1.0"),
        ("repeated", release.as_str(), "upgraded", "0.2.0"),
    ] {
        fleet.run(&[argument]).unwrap();
        fleet.settles(phase, version);
        check(&fleet.cluster, &resources, &mut inventory, stage);
    }

    // The command visits every machine that it knows, but one that joins later keeps its binary.
    let old_agent = add(&mut fleet.cluster, &fleet.publisher, Role::Agent, &[]);
    assert_eq!(fleet.cluster.hosts[old_agent].name, OLD_AGENT);
    assert_eventually!(300, "the DaemonSet has a pod on the new agent", {
        let ready = fleet.cluster.kubectl(0, &["get", "daemonset", "web", "-o", "jsonpath={.status.numberReady}"])?;
        if ready == "6" { Ok(()) } else { Err(ready) }
    });
    inventory.advance(&fleet.cluster, "after an agent has joined", Some("Pod/web-"));

    let restarts_before = restarts(&fleet.cluster);
    assert_eventually!(60, "the upgrade is finalized", upgrade(&fleet.cluster.hosts[0], &["--finalize"]));
    check(&fleet.cluster, &resources, &mut inventory, "finalized");
    scaling_adds_no_revision(&fleet.cluster, &inventory);
    for host in SERVERS.into_iter().chain(AGENTS).chain([old_agent]) {
        fleet.cluster.hosts[host].assert_alive();
    }
    assert_eq!(restarts(&fleet.cluster), restarts_before, "a machine has restarted for the new version");
    fleet.finish();
}

#[test]
#[ignore = "needs the binary of the last release in PREVIOUS_BIN: tests/run previous-release"]
fn a_server_and_an_agent_keep_their_pods_through_an_upgrade_a_rollback_and_finalizing() {
    let (publisher, mut cluster) = (Publisher::after(super::previous_binary()), Cluster::empty());
    let machines = [Role::Server, Role::Agent].map(|role| add(&mut cluster, &publisher, role, &[]));
    let [near, far] = machines.map(|host| WebPod::start(&cluster, host, &cluster.hosts[host].name));
    let (server, release) = (&cluster.hosts[0], publisher.release("0.2.0"));
    let containers = super::containers(&cluster);
    for (argument, version) in [(release.as_str(), "0.2.0"), ("--rollback", "0.1.0"), (release.as_str(), "0.2.0")] {
        if argument == release {
            assert_eventually!(120, "the cluster is healthy", upgrade(server, &[argument, "--dry-run"]));
        }
        upgrade(server, &[argument]).unwrap();
        for host in &cluster.hosts {
            assert_eq!(installed(host.program.as_ref().unwrap()), version, "{}", host.name);
        }
        served::assert_current(&cluster);
        near.reaches(&far.url());
        assert_eq!(super::containers(&cluster), containers, "after {argument}");
    }
    super::finalize(&cluster);
    super::runs_a_new_pod(&cluster, "a1");
}

#[test]
#[ignore = "needs the binary of the last release in PREVIOUS_BIN: tests/run previous-release"]
fn the_previous_release_returns_if_no_agent_reaches_the_new_server() {
    agents::a_server_that_no_agent_reaches_is_taken_back(&Publisher::after(super::previous_binary()));
}

/// The updates make the controllers visit each workload. They have done so when the workloads created afterwards are ready.
fn check(cluster: &Cluster, resources: &Resources, inventory: &mut Inventory, stage: &str) {
    println!("== {stage}");
    served::assert_current(cluster);
    let upgraded = SERVERS.into_iter().chain(AGENTS).map(|host| cluster.hosts[host].name.as_str());
    let expected: BTreeSet<&str> = upgraded.collect();
    assert_eventually!(120, format!("the nodes that declare features are {expected:?}"), {
        let nodes = read(cluster, 0, "/api/v1/nodes")?;
        let declaring = items(&nodes, "items").iter().filter(|node| node["status"]["declaredFeatures"][0].is_string());
        let mut found: BTreeSet<&str> = declaring.map(|node| node["metadata"]["name"].as_str().unwrap()).collect();
        // Whether it declares any depends on its release.
        found.remove(OLD_AGENT);
        if found == expected { Ok(()) } else { Err(format!("{found:?}")) }
    });
    assert_eq!(resources - &stored::resources(cluster), Resources::new(), "{stage}: these are not served any more");
    stored::update_everything(cluster, stage);
    workloads::create(cluster, stage);
    inventory.advance(cluster, stage, Some(stage));
}

/// For templates that were hashed by the previous release, and by this one.
fn scaling_adds_no_revision(cluster: &Cluster, before: &Inventory) {
    for stage in ["previous", "upgraded"] {
        for kind in ["deployment", "statefulset"] {
            let workload = format!("{kind}/{kind}-{stage}");
            cluster.kubectl(0, &["scale", &workload, "--replicas=3"]).unwrap();
            workloads::wait_for_rollout(cluster, &workload);
        }
    }
    assert_eq!(Inventory::of(cluster).revisions(), before.revisions());
}
