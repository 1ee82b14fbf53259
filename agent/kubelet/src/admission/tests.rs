//! Pods that name their node, on a node without a kernel.

use serde_json::{Value, json};
use tokio::time::Instant;

use super::*;
use crate::testing::TestNode;

const CRITICAL: i32 = 2_000_000_000;

/// A node with two CPUs and room for 50 pods.
fn node(object: &Value) -> TestNode {
    let node = TestNode::new();
    limit(&node, "2");
    set_node(&node, object);
    node
}

fn limit(node: &TestNode, cpu: &str) {
    node.context.node.write().allocatable =
        serde_json::from_value(json!({"cpu": cpu, "memory": "1Gi", "pods": "50"})).unwrap();
}

fn set_node(node: &TestNode, object: &Value) {
    let mut object = object.clone();
    object["metadata"]["name"] = json!("node");
    node.api.put("/api/v1/nodes/node", object);
}

/// A specification whose one container has the name of its pod.
fn spec(name: &str, mut spec: Value, mut container: Value) -> Value {
    (container["name"], container["image"]) = (json!(name), json!("app"));
    spec["containers"] = json!([container]);
    spec
}

fn cpu(amount: &str) -> Value {
    json!({"resources": {"requests": {"cpu": amount}}})
}

/// `Running`, or the reason of the refusal.
async fn outcome(node: &TestNode, name: &str) -> String {
    node.until("judged", |node| matches!(node.status(name).phase.as_deref(), Some("Running" | "Failed"))).await;
    let status = node.status(name);
    status.reason.or(status.phase).unwrap()
}

async fn verdict(node: &TestNode, name: &str, pod: Value, container: Value) -> String {
    node.start(name, spec(name, pod, container));
    outcome(node, name).await
}

#[tokio::test(start_paused = true)]
async fn selector_and_affinity_are_checked_against_the_labels_of_the_moment() {
    let node = node(&json!({"metadata": {"labels": {"disk": "ssd", "cores": "8"}}}));
    let selector = |value: &str| json!({"nodeSelector": {"disk": value}});
    assert_eq!(verdict(&node, "a", selector("ssd"), json!({})).await, "Running");
    assert_eq!(verdict(&node, "b", selector("tape"), json!({})).await, "NodeAffinity");
    let message = "Pod was rejected: Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector";
    assert_eq!(node.status("b").message.unwrap(), message);
    let rule = |key: &str, operator: &str, value: &str| json!([{"key": key, "operator": operator, "values": [value]}]);
    for (name, terms, expected) in [
        ("c", json!([{"matchExpressions": rule("cores", "Gt", "4")}]), "Running"),
        ("d", json!([{"matchExpressions": rule("cores", "Lt", "4")}]), "NodeAffinity"),
        ("e", json!([{"matchFields": rule("metadata.name", "In", "other")}]), "NodeAffinity"),
        ("f", json!([{}, {"matchFields": rule("metadata.name", "In", "node")}]), "Running"),
    ] {
        let required = json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}});
        assert_eq!(verdict(&node, name, json!({"affinity": {"nodeAffinity": required}}), json!({})).await, expected);
    }
    set_node(&node, &json!({"metadata": {"labels": {"disk": "tape"}}}));
    assert_eq!(verdict(&node, "g", selector("tape"), json!({})).await, "Running");
}

#[tokio::test(start_paused = true)]
async fn only_a_no_execute_taint_needs_a_toleration() {
    let taints = json!([{"key": "a", "effect": "NoSchedule"}, {"key": "b", "value": "1", "effect": "NoExecute"}]);
    let node = node(&json!({"spec": {"taints": taints}}));
    for (name, toleration, expected) in [
        ("a", json!({"key": "b", "value": "1", "effect": "NoExecute"}), "Running"),
        ("b", json!({"key": "b", "operator": "Exists"}), "Running"),
        ("c", json!({"key": "b", "value": "2"}), "TaintToleration"),
        ("d", json!({"key": "a", "operator": "Exists"}), "TaintToleration"),
        ("e", json!({"operator": "Exists", "effect": "NoSchedule"}), "TaintToleration"),
    ] {
        assert_eq!(verdict(&node, name, json!({"tolerations": [toleration]}), json!({})).await, expected, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn overhead_huge_pages_and_advertised_resources_count() {
    let node = node(&json!({"status": {"allocatable": {"example.com/gpu": "1"}}}));
    let wants = |name: &str| json!({"resources": {"requests": {name: "1"}, "limits": {name: "1"}}});
    assert_eq!(verdict(&node, "a", json!({}), wants("example.com/gpu")).await, "Running");
    assert_eq!(verdict(&node, "b", json!({}), wants("example.com/gpu")).await, "OutOfexample.com/gpu");
    assert_eq!(verdict(&node, "c", json!({}), wants("example.com/licence")).await, "Running");
    assert_eq!(verdict(&node, "d", json!({}), wants("hugepages-2Mi")).await, "OutOfhugepages-2Mi");
    assert_eq!(verdict(&node, "e", json!({"overhead": {"cpu": "1"}}), cpu("1500m")).await, "OutOfcpu");
    assert!(node.status("e").message.unwrap().ends_with("cpu, requested: 2500, used: 0, capacity: 2000"));
    assert_eq!(verdict(&node, "f", json!({"resources": {"requests": {"cpu": "3"}}}), json!({})).await, "OutOfcpu");
    assert_eq!(verdict(&node, "g", json!({}), cpu("2")).await, "Running", "refused pods hold nothing");
}

#[test]
fn an_extended_resource_that_a_claim_provides_is_not_counted() {
    let spec = spec("c", json!({}), json!({"resources": {"requests": {"example.com/gpu": "1"}}}));
    let pod = |status: Value| -> Pod { serde_json::from_value(json!({"spec": spec, "status": status})).unwrap() };
    let mapping = json!({"containerName": "c", "resourceName": "example.com/gpu", "requestName": "r"});
    let claimed =
        pod(json!({"extendedResourceClaimStatus": {"resourceClaimName": "made", "requestMappings": [mapping]}}));
    assert_eq!([request(&pod(json!({})), "example.com/gpu"), request(&claimed, "example.com/gpu")], [1, 0]);
}

#[tokio::test(start_paused = true)]
async fn what_the_node_cannot_do_is_refused_with_an_event() {
    let node = node(&json!({}));
    assert_eq!(verdict(&node, "b", json!({"os": {"name": "windows"}}), json!({})).await, "PodOSNotSupported");
    let port = |port: u16, protocol| json!({"ports": [{"containerPort": 80, "hostPort": port, "protocol": protocol}]});
    assert_eq!(verdict(&node, "c", json!({}), port(OVERLAY_PORT, "UDP")).await, "NodePorts");
    assert_eq!(verdict(&node, "d", json!({}), port(OVERLAY_PORT, "TCP")).await, "Running");
    let metadata = json!({"name": "e", "namespace": "default", "uid": "e", "labels": {"kubernetes.io/os": "windows"}});
    node.api.put(
        "/api/v1/namespaces/default/pods/e",
        json!({"metadata": metadata, "spec": spec("e", json!({}), json!({}))}),
    );
    assert_eq!(outcome(&node, "e").await, "PodOSSelectorNodeLabelDoesNotMatch");
    let event = "PodOSNotSupported: Failed to admit pod";
    node.until("reported", |node| node.api.events().iter().any(|known| known.starts_with(event))).await;
}

#[tokio::test(start_paused = true)]
async fn a_host_port_is_given_once_and_again_when_its_pod_has_stopped() {
    let node = node(&json!({}));
    let port = |ip: &str, protocol: &str| json!({"ports": [{"containerPort": 80, "hostPort": 80, "hostIP": ip, "protocol": protocol}]});
    assert_eq!(verdict(&node, "a", json!({}), port("10.0.0.1", "TCP")).await, "Running");
    assert_eq!(verdict(&node, "b", json!({}), port("", "TCP")).await, "NodePorts");
    assert_eq!(verdict(&node, "c", json!({}), port("10.0.0.2", "TCP")).await, "Running");
    assert_eq!(verdict(&node, "d", json!({}), port("", "UDP")).await, "Running");
    node.runtime.ignores_signals("a");
    node.api.remove("/api/v1/namespaces/default/pods/a");
    assert_eq!(verdict(&node, "e", json!({}), port("10.0.0.1", "TCP")).await, "Running");
    assert_eq!(node.runtime.running_containers(), ["c", "d", "e"]);
}

#[tokio::test(start_paused = true)]
async fn a_restart_judges_the_pods_that_came_meanwhile_and_none_that_run() {
    let node = node(&json!({"metadata": {"labels": {"disk": "ssd"}}}));
    assert_eq!(verdict(&node, "z", json!({"nodeSelector": {"disk": "ssd"}}), cpu("2")).await, "Running");
    let node = node.restart();
    limit(&node, "1");
    set_node(&node, &json!({}));
    // It is listed first.
    assert_eq!(verdict(&node, "a", json!({}), cpu("500m")).await, "OutOfcpu");
    assert_eq!((outcome(&node, "z").await, node.runtime.running_containers()), ("Running".into(), vec!["z".into()]));
}

#[tokio::test(start_paused = true)]
async fn a_critical_pod_starts_when_its_victims_have_stopped() {
    let node = node(&json!({}));
    for (name, amount) in [("large", "1500m"), ("small", "500m")] {
        assert_eq!(verdict(&node, name, json!({}), cpu(amount)).await, "Running");
    }
    let critical = json!({"priority": CRITICAL});
    assert_eq!(verdict(&node, "huge", critical.clone(), cpu("3")).await, "UnexpectedAdmissionError");
    let misplaced = json!({"priority": CRITICAL, "nodeSelector": {"a": "b"}});
    assert_eq!(verdict(&node, "misplaced", misplaced, cpu("1")).await, "NodeAffinity");
    node.runtime.ignores_signals("large");
    let begun = Instant::now();
    assert_eq!(verdict(&node, "critical", critical, cpu("1")).await, "Running");
    assert_eq!(node.runtime.running_containers(), ["critical", "small"]);
    assert!(begun.elapsed().as_secs() >= 30, "the victim has its grace period");
    node.until("reported", |node| node.status("large").reason.as_deref() == Some("Preempting")).await;
    assert!(node.status("large").conditions.unwrap().iter().any(|condition| condition.type_ == "DisruptionTarget"));
}

#[test]
fn victims_are_of_the_lowest_class_and_as_small_as_will_do() {
    let pod = |name: &str, pod: Value, container: Value| -> Pod {
        serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec(name, pod, container)})).unwrap()
    };
    let guaranteed = json!({"resources": {"limits": {"cpu": "2", "memory": "1Mi"}}});
    let pods = [
        pod("guaranteed", json!({}), guaranteed),
        pod("one", json!({}), cpu("1")),
        pod("half", json!({}), cpu("500m")),
        pod("idle", json!({}), json!({})),
        pod("peer", json!({"priority": CRITICAL}), cpu("500m")),
    ];
    let others: Vec<_> = pods.iter().collect();
    let victims = |amount: &str, slots: &str| {
        let allocatable = resource::from_json(Some(&json!({"cpu": "4", "pods": slots})));
        let situation =
            Situation { node: None, allocatable: &allocatable, pressure: Pressure::default(), others: &others };
        let victims = admit(&pod("new", json!({"priority": CRITICAL}), cpu(amount)), &situation).ok()?;
        Some(victims.into_iter().map(containers::name).collect::<Vec<_>>().join(" "))
    };
    assert_eq!(victims("400m", "9").unwrap(), "half");
    assert_eq!(victims("1200m", "9").unwrap(), "one half");
    assert_eq!(victims("2", "9").unwrap(), "guaranteed");
    assert_eq!(victims("0", "5").unwrap(), "idle");
    assert_eq!(victims("4", "9"), None);
}
