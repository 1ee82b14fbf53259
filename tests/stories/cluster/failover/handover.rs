//! Short outages, after which a cluster is no worse off than if it had done nothing.

use std::time::Duration;

use serde_json::json;

use super::{Cluster, Role, await_ready, node_is, placement, unplug, workload};
use crate::assert_eventually;

fn site(agents: usize) -> Cluster {
    let mut cluster = Cluster::of(1, 0, &[]);
    for _ in 0..agents {
        let agent = cluster.add(Role::Agent, &[]);
        cluster.start(agent);
    }
    (0..=agents).for_each(|host| node_is(&mut cluster, 0, host, "True"));
    cluster
}

/// Waits until the pods are on these nodes, in alphabetical order. `?` follows the node of a pod that is not ready.
fn await_pods(cluster: &Cluster, name: &str, expected: &str) {
    assert_eventually!(120, format!("{name} is on {expected}"), {
        let pods = placement(cluster, 0, name)?.into_iter();
        let mut nodes: Vec<String> = pods.map(|(node, is_ready)| if is_ready { node } else { node + "?" }).collect();
        nodes.sort();
        if nodes.join(" ") == expected { Ok(()) } else { Err(nodes.join(" ")) }
    });
}

fn kubectl(cluster: &Cluster, line: &str) -> String {
    cluster.kubectl(0, &line.split(' ').collect::<Vec<_>>()).unwrap()
}

#[test]
fn a_pod_outlasts_a_replacement_that_is_not_ready_and_the_spread_returns_within_the_budget() {
    let cluster = site(2);
    // Only the first pod passes its gate.
    let gated = json!({"template": {"spec": {"readinessGates": [{"conditionType": "example.com/open"}]}}});
    for name in ["gated", "shrunk"] {
        cluster.apply(0, &workload("Deployment", name, "a1", &gated));
        await_pods(&cluster, name, "a1?");
    }
    let first = kubectl(&cluster, "get pods -l app=gated -o name");
    let open = json!({"status": {"conditions": [{"type": "example.com/open", "status": "True"}]}});
    kubectl(&cluster, &format!("patch {first} --subresource=status -p {open}"));
    let spread = json!({"replicas": 3, "template": {"spec": {"affinity": null, "terminationGracePeriodSeconds": 1}}});
    for name in ["web", "guarded"] {
        cluster.apply(0, &workload("Deployment", name, "", &spread));
        await_pods(&cluster, name, "a1 a2 s1");
    }
    kubectl(&cluster, "create pdb guarded --selector=app=guarded --min-available=4");
    await_pods(&cluster, "gated", "a1");

    kubectl(&cluster, "cordon a2");
    unplug(&cluster, 1);
    await_pods(&cluster, "web", "a2 s1 s1");
    await_pods(&cluster, "guarded", "a2 s1 s1");
    await_pods(&cluster, "gated", "a1? s1?");
    kubectl(&cluster, "scale deployment shrunk --replicas=0");
    await_pods(&cluster, "shrunk", "");

    cluster.switch.heal();
    await_pods(&cluster, "gated", "a1");
    assert!(kubectl(&cluster, "get pods -l app=gated -o name").contains(&first));
    await_pods(&cluster, "web", "a1 a2 s1");
    await_pods(&cluster, "guarded", "a1 a2 s1 s1");
    // The eviction is tried every two seconds.
    std::thread::sleep(Duration::from_secs(3));
    assert_eq!(placement(&cluster, 0, "guarded").unwrap().len(), 4);
    kubectl(&cluster, "delete pdb guarded");
    await_pods(&cluster, "guarded", "a1 a2 s1");
    assert_eventually!(60, "no mark is left", {
        let conditions = kubectl(&cluster, "get pods -o jsonpath={..conditions[*].type}");
        if conditions.contains("Handover") { Err(conditions) } else { Ok(()) }
    });
}

#[test]
#[ignore = "takes two minutes"]
fn a_server_that_is_cut_off_touches_no_pod_even_if_the_agents_return_one_by_one() {
    let mut cluster = site(2);
    let impatient = json!([{"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 1}]);
    for (name, extra) in [("web", json!({})), ("impatient", json!({"template": {"spec": {"tolerations": impatient}}}))]
    {
        cluster.apply(0, &workload("Deployment", name, "a1", &extra));
        await_ready(&cluster, 0, name, |node| node == "a1");
    }
    let state = "get pods -o jsonpath={..metadata.name}{..deletionTimestamp}{..conditions[*].lastTransitionTime}";
    let before = kubectl(&cluster, state);
    unplug(&cluster, 0);
    unplug(&cluster, 1);
    (1..3).for_each(|agent| node_is(&mut cluster, 0, agent, "Unknown"));
    cluster.switch.heal();
    unplug(&cluster, 1);
    std::thread::sleep(Duration::from_secs(20));
    cluster.switch.heal();
    (1..3).for_each(|agent| node_is(&mut cluster, 0, agent, "True"));
    assert_eq!(kubectl(&cluster, state), before);
}

#[test]
#[ignore = "takes a minute"]
fn one_of_two_machines_starts_a_replacement_and_stops_nothing() {
    let cluster = site(1);
    cluster.apply(0, &workload("Deployment", "web", "a1", &json!({})));
    await_pods(&cluster, "web", "a1");
    unplug(&cluster, 0);
    await_pods(&cluster, "web", "a1? s1");
    std::thread::sleep(Duration::from_secs(10));
    cluster.switch.heal();
    await_pods(&cluster, "web", "a1");
}
