//! An admitted pod cannot be turned into one that would have been refused, nor be changed by another node.

use crate::testing::Harness;
use serde_json::{Value, json};

const PODS: &str = "/api/v1/namespaces/default/pods";

async fn patch(h: &Harness, url: &str, change: Value) -> (u16, Value) {
    h.send("PATCH", url, &[("content-type", "application/strategic-merge-patch+json")], change).await
}

async fn with_pod(spec: Value) -> Harness {
    let h = Harness::new();
    let (code, pod) = h.post(PODS, json!({"metadata": {"name": "p"}, "spec": spec})).await;
    assert_eq!(code, 201, "{pod}");
    h
}

#[tokio::test]
async fn pod_security_checks_every_update_that_runs_another_program() {
    let containers = |name: &str, image: &str| json!([{"name": name, "image": image}]);
    let h = with_pod(json!({"hostPID": true, "schedulingGates": [{"name": "gate"}],
        "containers": containers("c", "old"), "initContainers": containers("i", "old")}))
    .await;
    let url = |subresource: &str| format!("{PODS}/p{subresource}");
    let debug = |name: &str| json!({"spec": {"ephemeralContainers": containers(name, "old")}});
    assert_eq!(patch(&h, &url("/ephemeralcontainers"), debug("before")).await.0, 200);
    let level = json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "baseline"}}});
    assert_eq!(patch(&h, "/api/v1/namespaces/default", level).await.0, 200);
    for (subresource, change, expected) in [
        ("", json!({"spec": {"containers": containers("c", "new")}}), 403),
        ("", json!({"spec": {"initContainers": containers("i", "new")}}), 403),
        ("/ephemeralcontainers", debug("after"), 403),
        ("", json!({"metadata": {"labels": {"a": "b"}}}), 200),
        ("", json!({"spec": {"activeDeadlineSeconds": 60, "nodeSelector": {"a": "b"}}}), 200),
        ("", json!({"spec": {"schedulingGates": null}}), 200),
        ("/status", json!({"spec": {"containers": containers("c", "new")}}), 200),
    ] {
        let (code, response) = patch(&h, &url(subresource), change.clone()).await;
        assert_eq!(code, expected, "{subresource} {change}: {response}");
    }
    assert_eq!(h.get(&url("")).await.1["spec"]["containers"][0]["image"], "old");
}

#[tokio::test]
async fn ephemeral_containers_count_against_the_limit_of_a_pod() {
    let h = with_pod(json!({"containers": [{"name": "c", "image": "i"}]})).await;
    let add = async |names: std::ops::Range<u32>| {
        let containers: Vec<_> = names.map(|n| json!({"name": format!("e{n}"), "image": "i"})).collect();
        patch(&h, &format!("{PODS}/p/ephemeralcontainers"), json!({"spec": {"ephemeralContainers": containers}})).await
    };
    assert_eq!(add(0..255).await.0, 200);
    let (code, refusal) = add(255..256).await;
    assert!(code == 422 && refusal.to_string().contains("257 containers; the limit is 256"), "{refusal}");
}

#[tokio::test]
async fn a_binding_adds_only_what_an_update_could_add() {
    let h = with_pod(json!({"containers": [{"name": "c", "image": "i"}]})).await;
    let large = json!({"metadata": {"annotations": {"first": "x".repeat(200 << 10)}}});
    assert_eq!(patch(&h, &format!("{PODS}/p"), large).await.0, 200);
    let bind = async |mut metadata: Value| {
        metadata["name"] = json!("p");
        h.post(&format!("{PODS}/p/binding"), json!({"metadata": metadata, "target": {"name": "n"}})).await
    };
    for (metadata, expected) in [
        (json!({"labels": {"a b": "c"}}), "metadata.labels: Invalid value: \"a b\""),
        (json!({"labels": {"a": "b\nc"}}), "metadata.labels: Invalid value"),
        (json!({"annotations": {"a b": ""}}), "metadata.annotations: Invalid value: \"a b\""),
        (json!({"annotations": {"second": "x".repeat(200 << 10)}}), "metadata.annotations: Too long"),
        (
            json!({"annotations": {"container.apparmor.security.beta.kubernetes.io/c": "unconfined"}}),
            "may not add AppArmor",
        ),
        (json!({"annotations": {"kubernetes.io/config.mirror": "x"}}), "may not add mirror pod"),
        (json!({"annotations": {"controller.kubernetes.io/pod-deletion-cost": "x"}}), "must be a 32bit integer"),
    ] {
        let (code, status) = bind(metadata).await;
        assert!(code == 422 && status["message"].as_str().unwrap().contains(expected), "{expected}: {code} {status}");
    }
    assert_eq!(bind(json!({"labels": {"a": "b"}, "annotations": {"c": "d"}})).await.0, 201);
    let metadata = &h.get(&format!("{PODS}/p")).await.1["metadata"];
    assert_eq!((&metadata["labels"], &metadata["annotations"]["c"]), (&json!({"a": "b"}), &json!("d")));
}

#[tokio::test]
async fn a_node_changes_only_its_own_objects() {
    let h = with_pod(json!({"nodeName": "other", "containers": [{"name": "c", "image": "i"}]})).await;
    for name in ["own", "other"] {
        assert_eq!(h.post("/api/v1/nodes", json!({"metadata": {"name": name}})).await.0, 201);
    }
    let (node, pod) = (coracle_auth::Identity::node("own"), format!("{PODS}/p"));
    let label = |key: &str| json!({"metadata": {"labels": {key: "x"}}});
    let mirror = json!({"metadata": {"name": "m", "annotations": {"kubernetes.io/config.mirror": "x"}},
        "spec": {"nodeName": "other", "containers": [{"name": "c", "image": "i"}]}});
    for (method, url, body, expected) in [
        ("PATCH", "/api/v1/nodes/own", label("a"), 200),
        ("PATCH", "/api/v1/nodes/own", label("node-restriction.kubernetes.io/a"), 403),
        ("PATCH", "/api/v1/nodes/other", label("a"), 403),
        ("PATCH", "/api/v1/nodes/other/status", json!({"status": {"phase": "Terminated"}}), 403),
        ("PATCH", &format!("{pod}/status"), json!({"status": {"phase": "Failed"}}), 403),
        (
            "POST",
            &format!("{pod}/eviction"),
            json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "p"}}),
            403,
        ),
        ("POST", PODS, mirror, 403),
        ("DELETE", &pod, Value::Null, 403),
    ] {
        let media_type = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        let (code, response) = h.send_as(&node, method, url, &[("content-type", media_type)], body).await;
        assert_eq!(code, expected, "{method} {url}: {response}");
    }
}
