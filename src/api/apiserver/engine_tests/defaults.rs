//! What the admission plug-ins for defaults add to the objects of a request.

use serde_json::{Value, json};

use crate::testing::Harness;

const NOT_READY: &str = "node.kubernetes.io/not-ready";
const UNREACHABLE: &str = "node.kubernetes.io/unreachable";

const PODS: &str = "/api/v1/namespaces/default/pods";

fn pod(mut spec: Value) -> Value {
    spec["containers"] = json!([{ "name": "c", "image": "i" }]);
    json!({ "metadata": { "generateName": "p" }, "spec": spec })
}

#[tokio::test]
async fn a_pod_keeps_its_own_toleration_and_gets_the_missing_one() {
    let own = json!({ "key": NOT_READY, "operator": "Exists" });
    let (_, created) = Harness::new().post(PODS, pod(json!({ "tolerations": [own] }))).await;
    let added = json!({ "key": UNREACHABLE, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300 });
    assert_eq!(created["spec"]["tolerations"], json!([own, added]));
}

#[tokio::test]
async fn a_new_node_is_tainted_and_passes_its_zone_to_its_pods() {
    let h = Harness::new();
    let labels = json!({ "topology.kubernetes.io/zone": "z", "other": "x" });
    let (_, node) = h.post("/api/v1/nodes", json!({ "metadata": { "name": "n", "labels": labels } })).await;
    assert_eq!(node["spec"]["taints"], json!([{ "key": NOT_READY, "effect": "NoSchedule" }]));
    let (_, created) = h.post(PODS, pod(json!({ "nodeName": "n" }))).await;
    assert_eq!(created["metadata"]["labels"], json!({ "topology.kubernetes.io/zone": "z" }));
}

#[tokio::test]
async fn a_runtime_class_adds_to_a_pod_and_refuses_what_contradicts_it() {
    let h = Harness::new();
    let class = json!({ "metadata": { "name": "vm" }, "handler": "vm", "overhead": { "podFixed": { "cpu": "1" } },
            "scheduling": { "nodeSelector": { "kvm": "yes" } } });
    assert_eq!(h.post("/apis/node.k8s.io/v1/runtimeclasses", class).await.0, 201);
    let (_, created) = h.post(PODS, pod(json!({ "runtimeClassName": "vm" }))).await;
    assert_eq!(created["spec"]["overhead"]["cpu"], "1");
    assert_eq!(created["spec"]["nodeSelector"]["kvm"], "yes");
    for (spec, why) in [
        (json!({ "runtimeClassName": "none" }), "not found"),
        (json!({ "overhead": { "cpu": "1" } }), "without corresponding RuntimeClass"),
        (json!({ "runtimeClassName": "vm", "overhead": { "cpu": "2" } }), "doesn't match"),
        (json!({ "runtimeClassName": "vm", "nodeSelector": { "kvm": "no" } }), "conflict"),
    ] {
        let (code, status) = h.post(PODS, pod(spec)).await;
        assert!(code == 403 && status["message"].as_str().unwrap().contains(why), "{status}");
    }
}
