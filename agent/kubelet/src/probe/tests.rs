//! Probes and hooks in the life of a pod, on a node without a kernel. The clock is paused.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use crate::testing::TestNode;

fn exec(command: &str) -> Value {
    json!({"exec": {"command": command.split(' ').collect::<Vec<_>>()}})
}

/// Starts the pod `p` with this container `a`.
fn start(node: &TestNode, mut container: Value) {
    (container["name"], container["image"]) = (json!("a"), json!("app"));
    node.start("p", json!({"containers": [container]}));
}

fn count(node: &TestNode, call: &str) -> usize {
    node.runtime.calls().iter().filter(|known| *known == call).count()
}

fn is_ready(node: &TestNode) -> bool {
    node.status("p").container_statuses.iter().flatten().any(|status| status.ready)
}

fn has_event(node: &TestNode, start: &str) -> bool {
    node.api.events().iter().any(|event| event.starts_with(start))
}

#[tokio::test(start_paused = true)]
async fn a_command_sees_the_literal_variables_of_its_container() {
    let node = TestNode::new();
    let env =
        json!([{"name": "A", "value": "1"}, {"name": "B", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}]);
    start(&node, json!({"env": env, "readinessProbe": exec("test $(A)/$(B)/$(C)/$$(A)")}));
    node.until("ready", is_ready).await;
    assert_eq!(count(&node, "exec a test 1//$(C)/$(A)"), 1, "{:?}", node.runtime.calls());
}

#[tokio::test(start_paused = true)]
async fn a_probe_that_cannot_run_is_reported_and_decides_nothing() {
    let node = TestNode::new();
    let probe = json!({"httpGet": {"port": "absent"}, "failureThreshold": 1});
    start(&node, json!({"livenessProbe": probe, "readinessProbe": probe}));
    sleep(Duration::from_secs(100)).await;
    assert_eq!((count(&node, "start a"), is_ready(&node)), (1, false));
    assert!(has_event(&node, "Unhealthy: Liveness probe errored and resulted in unknown state"));
}

#[tokio::test(start_paused = true)]
async fn a_failure_of_the_runtime_leaves_a_probed_container_running_and_ready() {
    let node = TestNode::new();
    start(&node, json!({"livenessProbe": exec("true"), "readinessProbe": exec("true")}));
    node.until("ready", is_ready).await;
    node.runtime.fail("exec a", Some("the profile cannot be loaded"));
    sleep(Duration::from_secs(100)).await;
    assert!(has_event(&node, "Unhealthy: Liveness probe errored and resulted in unknown state"));
    assert_eq!(count(&node, "start a"), 1);
    assert!(is_ready(&node));
}

#[tokio::test(start_paused = true)]
async fn a_probe_keeps_its_times_and_thresholds() {
    let node = TestNode::new();
    let liveness = json!({"exec": {"command": ["sleep", "5"]}, "initialDelaySeconds": 50, "periodSeconds": 20,
        "timeoutSeconds": 4, "failureThreshold": 2, "terminationGracePeriodSeconds": 7});
    let readiness = json!({"exec": {"command": ["sleep", "2"]}, "timeoutSeconds": 3, "successThreshold": 3});
    start(&node, json!({"livenessProbe": liveness, "readinessProbe": readiness}));
    // Seconds since the last row; then readiness, attempts of the liveness probe, and kills.
    for (wait, expected) in [(20, (false, 0, 0)), (25, (true, 0, 0)), (20, (true, 1, 0)), (15, (false, 2, 1))] {
        sleep(Duration::from_secs(wait)).await;
        assert_eq!((is_ready(&node), count(&node, "exec a sleep 5"), count(&node, "stop a 7")), expected);
    }
    assert!(has_event(&node, "Unhealthy: Liveness probe failed: command timed out: \"sleep 5\" timed out after 4s"));
}

#[tokio::test(start_paused = true)]
async fn a_new_agent_does_not_repeat_the_startup_probe() {
    let node = TestNode::new();
    start(&node, json!({"startupProbe": exec("started"), "livenessProbe": exec("alive")}));
    node.until("ready", is_ready).await;
    node.runtime.fail("exec a started", Some("no longer"));
    let node = node.restart();
    sleep(Duration::from_secs(100)).await;
    assert_eq!((count(&node, "exec a started"), count(&node, "start a")), (1, 1));
    assert!(count(&node, "exec a alive") > 5);
}

#[tokio::test(start_paused = true)]
async fn a_container_is_neither_probed_nor_running_before_its_post_start_hook_has_ended() {
    let node = TestNode::new();
    start(&node, json!({"lifecycle": {"postStart": {"sleep": {"seconds": 100}}}, "livenessProbe": exec("alive")}));
    sleep(Duration::from_secs(90)).await;
    assert_eq!(node.runtime.running_containers(), ["a"]);
    assert_eq!((node.status("p").phase.unwrap(), count(&node, "exec a alive")), ("Pending".to_owned(), 0));
    sleep(Duration::from_secs(20)).await;
    assert!(is_ready(&node) && count(&node, "exec a alive") > 0);
}

#[tokio::test(start_paused = true)]
async fn a_container_that_fails_its_hook_gets_the_grace_period_of_its_pod() {
    let node = TestNode::new();
    // A hook over TCP always fails.
    let container = json!({"name": "a", "image": "app", "lifecycle": {"postStart": {"tcpSocket": {"port": 80}}}});
    node.start("p", json!({"terminationGracePeriodSeconds": 9, "containers": [container]}));
    node.until("refused", |node| has_event(node, "FailedPostStartHook") && count(node, "stop a 9") > 0).await;
}

#[tokio::test(start_paused = true)]
async fn probes_rest_during_a_pause_and_a_stop_interrupts_it() {
    let node = TestNode::new();
    let liveness = json!({"exec": {"command": ["sleep", "5"]}, "initialDelaySeconds": 30, "failureThreshold": 1});
    start(&node, json!({"livenessProbe": liveness}));
    sleep(Duration::from_secs(10)).await;
    let users = coracle_volumes::pauses::Users { uids: vec!["uid-p".to_owned()], ..Default::default() };
    let pause = node.context.volumes.pauses.begin(users).unwrap();
    sleep(Duration::from_secs(300)).await;
    assert_eq!((count(&node, "exec a sleep 5"), count(&node, "start a"), pause.is_interrupted()), (0, 1, false));
    node.api.delete_pod("p", 30);
    node.until("the pause is interrupted", |_| pause.is_interrupted()).await;
}
