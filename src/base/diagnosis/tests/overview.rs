//! The counts of nodes and namespaces.

use super::*;
use crate::Readiness;

#[test]
fn a_deployment_counts_once_and_what_has_ended_does_not_count() {
    let mut world = World::shop();
    world.application("api", 2).crash("api-1").set(Kind::Deployment, "api", json!({"status": {"readyReplicas": 1}}));
    world.set(Kind::Job, "once", json!({})).set(Kind::Pod, "once-0", json!({"status": {"phase": "Succeeded"}}));
    world.set(Kind::Deployment, "stopped", json!({"spec": {"replicas": 0}}));
    world.set(Kind::Node, "n1", json!({"metadata": {"labels": {"node-role.kubernetes.io/control-plane": "true"}}}));
    world.set(Kind::Node, "n2", json!({"status": {"conditions": [condition("Ready", "Unknown", "", "")]}}));
    let overview = world.snapshot(None).overview().unwrap();
    let nodes: Vec<_> = overview.nodes.iter().map(|it| (&*it.name, it.is_ready, it.is_server, it.pods)).collect();
    assert_eq!(nodes, [("n1", true, true, 3), ("n2", false, false, 0)]);
    let namespaces: Vec<_> = overview.namespaces.iter().map(|it| (&*it.name, it.workloads, it.pods)).collect();
    assert_eq!(namespaces, [("shop", Readiness { ready: 1, total: 2 }, Readiness { ready: 2, total: 3 })]);
}

#[test]
fn nothing_is_counted_that_is_known_only_in_part() {
    let mut world = World::shop();
    assert_eq!(world.snapshot(Some("shop")).overview().unwrap().nodes, []);
    world.forbidden.push(Kind::Pod);
    assert_eq!(world.snapshot(None).overview(), None);
}
