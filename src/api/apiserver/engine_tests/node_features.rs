//! Pods and resizes that their node could not carry out.

use coracle_apimachinery::{kubernetes, node_features};
use serde_json::{Value, json};

use crate::testing::Harness;

const PODS: &str = "/api/v1/namespaces/default/pods";

/// The nodes `new` and `old` with two CPUs each; `old` runs an agent of the previous release.
async fn cluster() -> Harness {
    let h = Harness::new();
    let nodes = [("new", kubernetes::GIT_VERSION, node_features::declared()), ("old", "v1.35.4+coracle", Vec::new())];
    for (name, version, declared) in nodes {
        let status = json!({"allocatable": {"cpu": "2"}, "nodeInfo": {"kubeletVersion": version},
            "declaredFeatures": declared});
        let (code, node) = h.post("/api/v1/nodes", json!({"metadata": {"name": name}, "status": status})).await;
        assert_eq!(code, 201, "{node}");
    }
    h
}

async fn create(h: &Harness, name: &str, spec: Value) -> (u16, Value) {
    h.post(PODS, json!({"metadata": {"name": name}, "spec": spec})).await
}

async fn resize(h: &Harness, name: &str, spec: Value) -> (u16, Value) {
    let headers = [("content-type", "application/strategic-merge-patch+json")];
    h.send("PATCH", &format!("{PODS}/{name}/resize"), &headers, json!({"spec": spec})).await
}

fn requesting(name: &str, cpu: &str) -> Value {
    json!([{"name": name, "image": "i", "resources": {"requests": {"cpu": cpu}}}])
}

#[tokio::test]
async fn an_outdated_agent_gets_no_pod_whose_fields_it_would_ignore() {
    let h = cluster().await;
    let rule = json!({"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [1]}});
    let containers = json!([{"name": "c", "image": "i", "restartPolicy": "Never", "restartPolicyRules": [rule]}]);
    for (node, expected) in [("old", 403), ("new", 201)] {
        let (code, response) = create(&h, node, json!({"nodeName": node, "containers": containers})).await;
        assert_eq!(code, expected, "{response}");
    }
    assert_eq!(create(&h, "p", json!({"containers": containers})).await.0, 201);
    for (node, expected) in [("old", 403), ("new", 201)] {
        let binding = json!({"metadata": {"name": "p"}, "target": {"name": node}});
        let (code, response) = h.post(&format!("{PODS}/p/binding"), binding).await;
        assert_eq!(code, expected, "{response}");
    }
}

#[tokio::test]
async fn an_init_container_is_resized_only_on_a_node_that_declares_it() {
    let h = cluster().await;
    for (node, expected) in [("new", 200), ("old", 403)] {
        let spec =
            json!({"nodeName": node, "containers": requesting("c", "1"), "initContainers": requesting("i", "1")});
        assert_eq!(create(&h, node, spec).await.0, 201);
        let (code, response) = resize(&h, node, json!({"initContainers": requesting("i", "2")})).await;
        let names_it = response.to_string().contains("requires features InPlacePodVerticalScalingInitContainers");
        assert_eq!((code, names_it), (expected, expected == 403), "{response}");
    }
}

#[tokio::test]
async fn a_resize_beyond_the_node_is_refused() {
    let h = cluster().await;
    assert_eq!(create(&h, "p", json!({"nodeName": "new", "containers": requesting("c", "1")})).await.0, 201);
    let too_large = json!({"containers": requesting("c", "3")});
    let (code, refusal) = resize(&h, "p", too_large).await;
    assert_eq!((code, &refusal["details"]["causes"][0]["reason"]), (403, &json!("NodeCapacity")), "{refusal}");
    assert!(refusal.to_string().contains("allocatable resources: cpu, requested: 3000, allocatable: 2000"));
}
