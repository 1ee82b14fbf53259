//! Resizes of pods as a whole and of init containers, on a node without a kernel.

use std::time::Duration;

use coracle_apimachinery::conditions::find;
use coracle_runtime::ContainerFilter;
use coracle_runtime::fake::CrashPoint;
use coracle_runtime::memory_qos::MemoryQos;
use serde_json::{Value, json};

use crate::testing::TestNode;

const PATH: &str = "/api/v1/namespaces/default/pods/p";

fn sized(cpu: &str, memory: &str) -> Value {
    json!({"requests": {"cpu": cpu, "memory": memory}, "limits": {"cpu": cpu, "memory": memory}})
}

/// Starts the pod on a node with two CPUs, and waits for its first container.
async fn started(spec: Value) -> TestNode {
    started_on(TestNode::new(), spec).await
}

async fn started_on(node: TestNode, spec: Value) -> TestNode {
    node.context.node.write().allocatable =
        serde_json::from_value(json!({"cpu": "2", "memory": "1Gi", "pods": "9"})).unwrap();
    node.start("p", spec);
    node.until("started", |node| !node.runtime.running_containers().is_empty()).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    node
}

fn resize(node: &TestNode, pointer: &str, resources: Value) {
    let mut pod = node.api.get(PATH).unwrap();
    *pod.pointer_mut(pointer).unwrap() = resources;
    pod["metadata"]["generation"] = json!(pod["metadata"]["generation"].as_i64().unwrap() + 1);
    node.api.put(PATH, pod);
}

fn shown(node: &TestNode) -> Value {
    json!(node.status("p"))
}

fn reason(node: &TestNode, condition: &str) -> Option<String> {
    Some(find(&node.status("p").conditions, condition)?.reason.clone().unwrap_or_default())
}

fn count(node: &TestNode, call: &str) -> usize {
    node.runtime.calls().iter().filter(|known| *known == call).count()
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_resized_as_a_whole_with_the_containers_that_inherit_its_limits() {
    let own = json!({"name": "own", "image": "app", "resources": sized("100m", "32Mi")});
    let containers = json!([{"name": "heir", "image": "app"}, own]);
    let node = started(json!({"resources": sized("500m", "128Mi"), "containers": containers})).await;
    assert_eq!(shown(&node)["resources"], sized("500m", "128Mi"));
    resize(&node, "/spec/resources", sized("1", "256Mi"));
    node.until("resized", |node| shown(node)["resources"] == sized("1", "256Mi")).await;
    assert_eq!(shown(&node)["allocatedResources"], json!({"cpu": "1", "memory": "256Mi"}));
    assert_eq!(["update heir", "update own", "start heir"].map(|call| count(&node, call)), [1, 0, 1]);
    resize(&node, "/spec/resources", sized("3", "256Mi"));
    node.until("refused", |node| reason(node, "PodResizePending").as_deref() == Some("Infeasible")).await;
    assert_eq!(shown(&node)["allocatedResources"]["cpu"], "1");
}

#[tokio::test(start_paused = true)]
async fn a_pod_shows_its_old_limits_until_its_cgroup_has_the_new_ones() {
    let container = json!({"name": "c", "image": "app", "resources": sized("100m", "32Mi")});
    let node = started(json!({"resources": sized("500m", "128Mi"), "containers": [container]})).await;
    node.runtime.fail("update s1", Some("busy"));
    resize(&node, "/spec/resources", sized("250m", "128Mi"));
    node.until("failed", |node| reason(node, "PodResizeInProgress").as_deref() == Some("Error")).await;
    assert_eq!(shown(&node)["resources"], sized("500m", "128Mi"));
    node.runtime.fail("update s1", None);
    node.until("done", |node| reason(node, "PodResizeInProgress").is_none()).await;
    assert_eq!(shown(&node)["resources"], sized("250m", "128Mi"));
}

#[tokio::test(start_paused = true)]
async fn a_running_init_container_is_resized_in_place() {
    let init = json!({"name": "init", "image": "app", "resources": sized("100m", "32Mi")});
    let node = started(json!({"initContainers": [init], "containers": [{"name": "c", "image": "app"}]})).await;
    resize(&node, "/spec/initContainers/0/resources", sized("200m", "64Mi"));
    node.until("resized", |node| shown(node)["initContainerStatuses"][0]["resources"] == sized("200m", "64Mi")).await;
    assert_eq!(["update init", "update s1", "start init"].map(|call| count(&node, call)), [1, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_new_pod_gets_the_cpu_period_of_its_node_and_keeps_it() {
    let node = TestNode::configured(|config| config.cpu_period = 10_000);
    node.start("p", json!({"containers": [{"name": "c", "image": "app", "resources": sized("500m", "32Mi")}]}));
    node.until("started", |node| count(node, "start c") == 1).await;
    let node = node.restart();
    node.runtime.exit("c", 1);
    node.until("restarted", |node| !node.runtime.running_containers().is_empty()).await;
    let pod = node.runtime.sandbox_config("p").unwrap().linux.resources;
    for cgroup in [pod, node.runtime.container_config("c").unwrap().linux.resources] {
        assert_eq!((cgroup.cpu_period, cgroup.cpu_quota), (Some(10_000), Some(5000)));
    }
}

#[tokio::test(start_paused = true)]
async fn each_stage_of_a_resize_has_its_event() {
    let node = started(json!({"containers": [{"name": "c", "image": "app", "resources": sized("1", "32Mi")}]})).await;
    for cpu in ["2", "3"] {
        resize(&node, "/spec/containers/0/resources", sized(cpu, "32Mi"));
        tokio::time::sleep(Duration::from_secs(5)).await;
    }
    let events: Vec<_> = node.api.events().into_iter().filter(|event| event.starts_with("Resize")).collect();
    let summary = r#"{"containers":[{"name":"c","resources":{"limits":{"cpu":"2","memory":"32Mi"},"requests":{"cpu":"2","memory":"32Mi"}}}],"generation":2}"#;
    let [begin, end, refusal] = &events[..] else { panic!("{events:#?}") };
    assert_eq!(*begin, format!("ResizeStarted: Pod resize started: {summary}"));
    assert_eq!(*end, format!("ResizeCompleted: Pod resize completed: {summary}"));
    assert!(
        refusal.starts_with("ResizeInfeasible") && refusal.contains(r#""generation":3,"error":"Node"#),
        "{refusal}"
    );
}

#[tokio::test(start_paused = true)]
async fn memory_qos_follows_a_resize_of_the_request_alone() {
    let settings = MemoryQos { throttling_factor: Some(0.5), protects_requests: true };
    let node = TestNode::configured(|config| config.reserves.memory_qos = settings);
    let resources = json!({"requests": {"memory": "10Mi"}, "limits": {"memory": "50Mi"}});
    let node = started_on(node, json!({"containers": [{"name": "c", "image": "app", "resources": resources}]})).await;
    let files = async || {
        let runtime = &node.context.runtime;
        let pod = runtime.pod_sandbox_status("s1").await.unwrap().resources.unified;
        let own = runtime.list_containers(&ContainerFilter::default()).await.unwrap().remove(0).resources.unified;
        [&pod["memory.low"], &own["memory.low"], &own["memory.high"]].map(|bytes| bytes.parse::<u64>().unwrap() >> 20)
    };
    assert_eq!(files().await, [10, 10, 30]);
    resize(&node, "/spec/containers/0/resources/requests/memory", json!("30Mi"));
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!((files().await, count(&node, "update c")), ([30, 30, 40], 1));
}

#[tokio::test(start_paused = true)]
async fn memory_qos_does_not_resize_a_starting_sidecar_that_needs_a_restart() {
    let node = TestNode::configured(|config| config.reserves.memory_qos.protects_requests = true);
    let sidecar = json!({"name": "s", "image": "app", "restartPolicy": "Always", "resources": sized("1", "32Mi"),
        "resizePolicy": [{"resourceName": "cpu", "restartPolicy": "RestartContainer"}],
        "startupProbe": {"exec": {"command": ["started"]}, "initialDelaySeconds": 30}});
    let node =
        started_on(node, json!({"initContainers": [sidecar], "containers": [{"name": "c", "image": "app"}]})).await;
    resize(&node, "/spec/initContainers/0/resources", sized("2", "32Mi"));
    tokio::time::sleep(Duration::from_secs(120)).await;
    assert_eq!((count(&node, "update s"), count(&node, "start s")), (0, 2));
}

fn never_restarted() -> Value {
    let policy = json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
    let container = json!({"name": "c", "image": "app", "resources": sized("1", "32Mi"), "resizePolicy": policy});
    json!({"restartPolicy": "Never", "containers": [container]})
}

fn runs_again(node: &TestNode, restarts: i32) -> bool {
    let status = node.status("p");
    assert_eq!(status.phase.as_deref(), Some("Running"));
    let containers = status.container_statuses.unwrap();
    !containers.is_empty() && containers.iter().all(|one| one.ready && one.restart_count >= restarts)
}

#[tokio::test(start_paused = true)]
async fn a_replacement_outlasts_a_failed_pull_and_a_restart_delay() {
    let node = started(never_restarted()).await;
    resize(&node, "/spec/containers/0/image", json!("missing/app"));
    tokio::time::sleep(Duration::from_secs(60)).await;
    let reason = &shown(&node)["containerStatuses"][0]["state"]["waiting"]["reason"];
    assert!(!runs_again(&node, 1) && reason.is_string(), "{}", shown(&node));
    for restarts in 1..4 {
        resize(&node, "/spec/containers/0/image", json!(format!("app:{restarts}")));
        tokio::time::sleep(Duration::from_secs(2)).await;
        for _ in (0..100).take_while(|_| !runs_again(&node, restarts)) {
            tokio::time::sleep(Duration::from_secs(5)).await;
        }
        assert!(runs_again(&node, restarts), "{}", shown(&node));
    }
    node.runtime.exit("c", 1);
    node.until("ended", |node| node.status("p").phase.as_deref() == Some("Failed")).await;
}

#[tokio::test(start_paused = true)]
async fn a_replacement_outlasts_the_agent() {
    for moment in [CrashPoint::Before, CrashPoint::After] {
        // The kill, the pod's new limits, the creation and the start.
        for call in 0..4 {
            let node = started(never_restarted()).await;
            node.runtime.crash_at(call, moment);
            resize(&node, "/spec/containers/0/resources", sized("1", "64Mi"));
            node.until("dead", |node| node.runtime.is_dead()).await;
            node.restart().until("replaced", |node| runs_again(node, 1)).await;
        }
    }
}
