//! The action `RestartAllContainers`, on a node without a kernel.

use std::time::Duration;

use coracle_apimachinery::conditions::find;
use coracle_runtime::fake::CrashPoint;
use k8s_openapi::api::core::v1::ContainerStatus;
use serde_json::{Value, json};

use crate::lifecycle::restart_all::{CONDITION, REASON};
use crate::testing::TestNode;

/// Nothing in it restarts by its own policy, but for the sidecar. `source` restarts all unless it exits with 0.
fn spec(source: &str) -> Value {
    let rules = json!([{"action": "RestartAllContainers", "exitCodes": {"operator": "NotIn", "values": [0]}}]);
    let container = |name: &str, policy: &str| {
        let mut container = json!({"name": name, "image": "app", "restartPolicy": policy});
        if name == source {
            container["restartPolicyRules"] = rules.clone();
        }
        container
    };
    json!({"restartPolicy": "Never", "initContainers": [container("init", "Never"), container("sidecar", "Always")],
        "containers": [container("a", "Never"), container("b", "Never")]})
}

fn statuses(node: &TestNode) -> Vec<ContainerStatus> {
    let status = node.status("p");
    status.init_container_statuses.into_iter().chain(status.container_statuses).flatten().collect()
}

fn is_up(node: &TestNode, restarts: i32) -> bool {
    let all = statuses(node);
    all.len() == 4 && all.iter().all(|status| status.ready && status.restart_count == restarts)
}

async fn running(source: &str) -> TestNode {
    let node = TestNode::new();
    node.runtime.exits_at_once("init", Some(0));
    node.start("p", spec(source));
    node.until("running", |node| is_up(node, 0)).await;
    node
}

fn condition(node: &TestNode, kind: &str) -> String {
    find(&node.status("p").conditions, kind).map(|condition| condition.status.clone()).unwrap_or_default()
}

#[tokio::test(start_paused = true)]
async fn a_rule_restarts_all_containers_in_their_sandbox() {
    let node = running("a").await;
    assert_eq!(condition(&node, CONDITION), "False");
    node.runtime.ignores_signals("b");
    let before = node.runtime.calls().len();
    node.runtime.exit("a", 42);
    node.until("restarting", |node| condition(node, CONDITION) == "True").await;
    node.until("running again", |node| is_up(node, 1) && condition(node, CONDITION) == "False").await;
    let mut calls = node.runtime.calls().split_off(before);
    calls.retain(|call| !call.starts_with("create") && !call.starts_with("remove"));
    assert_eq!(calls, ["stop b 2", "stop sidecar 2", "start init", "start sidecar", "start a", "start b"]);
    for status in statuses(&node) {
        assert_eq!(status.last_state.unwrap().terminated.unwrap().reason.as_deref(), Some(REASON), "{}", status.name);
    }
}

#[tokio::test(start_paused = true)]
async fn an_agent_that_dies_anywhere_in_the_restart_is_replaced_without_a_trace() {
    for moment in [CrashPoint::Before, CrashPoint::After] {
        // Two stops and four removals.
        for call in 0..6 {
            let node = running("sidecar").await;
            tokio::time::sleep(Duration::from_secs(5)).await;
            let unaware = node.api.get("/api/v1/namespaces/default/pods/p").unwrap();
            node.runtime.crash_at(call, moment);
            node.runtime.exit("sidecar", 42);
            node.until("dead", |node| node.runtime.is_dead()).await;
            node.api.put("/api/v1/namespaces/default/pods/p", unaware);
            let node = node.restart();
            node.until("running again", |node| is_up(node, 1)).await;
            assert_eq!(node.runtime.running_containers(), ["a", "b", "sidecar"], "{call} {moment:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_sidecar_that_is_stopped_with_its_pod_restarts_nothing() {
    let node = running("sidecar").await;
    node.runtime.exit("a", 0);
    node.runtime.exit("b", 0);
    node.until("done", |node| node.status("p").phase.as_deref() == Some("Succeeded")).await;
    assert!(condition(&node, CONDITION) == "False" && node.runtime.running_containers().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_container_that_always_fails_restarts_its_pod_at_a_bounded_rate_and_leaves_few_files() {
    let node = TestNode::new();
    node.runtime.exits_at_once("init", Some(1));
    node.start("p", spec("init"));
    tokio::time::sleep(Duration::from_secs(21)).await;
    let starts = node.runtime.calls().iter().filter(|call| *call == "start init").count();
    assert!((9..=11).contains(&starts), "{starts}");
    assert_eq!(node.status("p").phase.as_deref(), Some("Pending"));
    let logs = node.context.log_dir(&node.api.pod("p").unwrap()).join("init");
    assert_eq!(std::fs::read_dir(logs).unwrap().count(), 2);
}
