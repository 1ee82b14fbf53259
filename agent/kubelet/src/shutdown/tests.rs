use serde_json::{Value, json};

use super::*;
use crate::testing::TestNode;

fn spec(name: &str, mut spec: Value) -> Value {
    let hook = json!({"preStop": {"exec": {"command": ["flush"]}}});
    spec["containers"] = json!([{"name": name, "image": "app", "lifecycle": hook}]);
    spec
}

#[tokio::test(start_paused = true)]
async fn ordinary_pods_stop_before_critical_ones_and_all_start_again_with_the_next_agent() {
    let node = TestNode::new();
    node.start("dns", spec("dns", json!({"priority": 2_000_000_000})));
    node.start("web", spec("web", json!({"terminationGracePeriodSeconds": 3600})));
    node.start("quick", spec("quick", json!({"terminationGracePeriodSeconds": 5})));
    node.runtime.ignores_signals("web");
    node.until("running", |node| node.runtime.running_containers().len() == 3).await;
    let before = node.runtime.calls().len();

    execute(&node.context, &node.statuses, REQUEST).await;
    let calls = node.runtime.calls().split_off(before);
    let at = |call: &str| calls.iter().position(|one| one == call).unwrap_or_else(|| panic!("{call}: {calls:?}"));
    assert!(at("exec web flush") < at("stop web 20") && at("stop web 20") < at("exec dns flush"));
    assert!(at("stop quick 5") < at("stop dns 10"));
    assert_eq!(node.context.config.findings.list()[0].what, "node is shutting down");
    let shown = node.status("web");
    assert_eq!((shown.phase.as_deref(), status::has_running_container(&shown)), (Some("Running"), false));

    node.start("late", spec("late", json!({})));
    tokio::time::sleep(Duration::from_secs(600)).await;
    assert_eq!((node.runtime.ready_sandboxes(), node.runtime.running_containers().len()), (0, 0));

    let node = node.restart();
    node.until("running again", |node| node.runtime.running_containers().len() == 4).await;
    node.until("restarted once", |node| node.status("web").container_statuses.unwrap()[0].restart_count == 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_full_stop_grants_each_pod_its_own_period_and_leaves_storage_drivers_to_the_next_request() {
    let node = TestNode::new();
    let driver = json!({"name": "driver", "image": "app", "securityContext": {"privileged": true}});
    node.start("driver", json!({"containers": [driver]}));
    node.start("dns", spec("dns", json!({"priority": 2_000_000_000})));
    node.start("db", spec("db", json!({"terminationGracePeriodSeconds": 300})));
    node.runtime.ignores_signals("db");
    node.until("running", |node| node.runtime.running_containers().len() == 3).await;

    execute(&node.context, &node.statuses, FULL_REQUEST).await;
    assert_eq!(node.runtime.running_containers(), ["driver"]);
    execute(&node.context, &node.statuses, REQUEST).await;
    let (mut calls, expected) = (node.runtime.calls(), ["stop db 300", "stop dns 30", "stop driver 30"]);
    calls.retain(|call| expected.contains(&call.as_str()));
    assert_eq!(calls, expected);
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_cannot_restart_fails_as_disrupted() {
    let node = TestNode::new();
    node.start("job", spec("job", json!({"restartPolicy": "Never"})));
    node.until("running", |node| node.runtime.running_containers() == ["job"]).await;
    execute(&node.context, &node.statuses, REQUEST).await;
    let shown = node.status("job");
    assert_eq!((shown.phase.as_deref(), shown.reason.as_deref()), (Some("Failed"), Some("Terminated")));
    assert!(shown.conditions.unwrap().iter().any(|condition| condition.type_ == "DisruptionTarget"));
}

#[tokio::test(start_paused = true)]
async fn a_deletion_under_way_gets_no_more_than_the_shutdown_period() {
    let node = TestNode::new();
    node.start("p", spec("p", json!({})));
    node.runtime.ignores_signals("p");
    node.until("running", |node| node.runtime.running_containers() == ["p"]).await;
    node.api.delete_pod("p", 3600);
    node.until("stopping", |node| node.runtime.calls().contains(&"exec p flush".to_owned())).await;
    execute(&node.context, &node.statuses, REQUEST).await;
    assert!(node.runtime.running_containers().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_lost_its_sandbox_between_its_containers_and_never_restarts_fails() {
    let node = TestNode::new();
    let (init, main) = (json!([{"name": "i", "image": "app"}]), json!([{"name": "c", "image": "missing/app"}]));
    node.runtime.exits_at_once("i", Some(0));
    node.start("p", json!({"restartPolicy": "Never", "initContainers": init, "containers": main}));
    node.until("pulling", |node| node.api.events().iter().any(|event| event.contains("missing/app"))).await;
    node.runtime.lose_sandboxes();
    node.until("failed", |node| node.status("p").phase.as_deref() == Some("Failed")).await;
}

#[tokio::test(start_paused = true)]
async fn a_full_stop_does_not_wait_for_the_report_of_a_storage_driver() {
    let node = TestNode::new();
    let driver = json!({"name": "driver", "image": "app", "securityContext": {"privileged": true}});
    node.start("driver", json!({"containers": [driver]}));
    node.until("running", |node| node.runtime.running_containers() == ["driver"]).await;
    let start = tokio::time::Instant::now();
    execute(&node.context, &node.statuses, FULL_REQUEST).await;
    assert!(start.elapsed() < REPORT_TIMEOUT, "{:?} of paused time", start.elapsed());
}
