//! What the API reports of its version, and objects that were stored under Kubernetes 1.35.

use crate::testing::Harness;
use coracle_apimachinery::kubernetes;
use coracle_auth::Identity;
use coracle_store::{Op, Txn};
use serde_json::{Value, json};

const PODS: &str = "/api/v1/namespaces/default/pods";
const MERGE: [(&str, &str); 1] = [("content-type", "application/merge-patch+json")];
const TABLE: [(&str, &str); 1] = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];

fn pod_with(field: &str, value: Value) -> Value {
    let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"},
        "spec": {"containers": [{"name": "c", "image": "i"}]}});
    pod["spec"][field] = value;
    pod
}

/// Changes an object in the store, past the API.
async fn edit_stored(h: &Harness, key: &'static str, edit: impl FnOnce(&mut Value)) {
    let row = h.server.backend().get(key.as_bytes()).unwrap().unwrap();
    let mut object: Value = serde_json::from_slice(&row.value).unwrap();
    edit(&mut object);
    let put = Op::Put { key: key.into(), value: object.to_string().into(), lease: 0 };
    h.server.backend().txn(Txn { then: vec![put], ..Txn::default() }).await.unwrap();
}

#[tokio::test]
async fn clients_and_nodes_are_told_the_same_version() {
    let (h, minor) = (Harness::new(), kubernetes::MINOR.to_string());
    assert_eq!(h.get("/version").await.1["minor"], minor);
    let to_node = h.raw_as(&Identity::node("n"), "GET", "/version", &[], String::new()).await;
    assert_eq!(to_node.headers()["coracle-kubernetes-minor"], minor);
}

#[tokio::test]
async fn a_removed_field_is_unknown() {
    let (h, create) = (Harness::new(), format!("{PODS}?dryRun=All&fieldValidation=Strict"));
    let removed = pod_with("workloadRef", json!({"name": "a", "podGroup": "b"}));
    let added = pod_with("schedulingGroup", json!({"podGroupName": "a"}));
    assert_eq!((h.post(&create, removed).await.0, h.post(&create, added).await.0), (400, 201));
}

#[tokio::test]
async fn a_stored_pod_with_a_removed_field_can_be_updated() {
    let h = Harness::new();
    assert_eq!(h.post(PODS, pod_with("hostname", json!("p"))).await.0, 201);
    let reference = json!({"name": "a", "podGroup": "b"});
    edit_stored(&h, "/registry/core/pods/default/p", |pod| pod["spec"]["workloadRef"] = reference).await;
    let (code, patched) =
        h.send("PATCH", &format!("{PODS}/p"), &MERGE, json!({"metadata": {"labels": {"a": "b"}}})).await;
    assert_eq!((code, &patched["metadata"]["generation"]), (200, &json!(1)), "{patched}");
}

#[tokio::test]
async fn a_default_that_came_later_is_no_change_of_a_stored_object() {
    let (h, labels) = (Harness::new(), json!({"a": "b"}));
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let set = json!({"selector": {"matchLabels": labels}, "template": template});
    for (path, key, spec, default) in [
        (
            "/apis/apps/v1/namespaces/default/statefulsets",
            "/registry/apps/statefulsets/default/x",
            set,
            "/spec/updateStrategy/rollingUpdate/maxUnavailable",
        ),
        (
            "/apis/storage.k8s.io/v1/csidrivers",
            "/registry/storage.k8s.io/csidrivers/x",
            json!({}),
            "/spec/preventPodSchedulingIfMissing",
        ),
    ] {
        let (code, before) = h.post(path, json!({"metadata": {"name": "x"}, "spec": spec})).await;
        assert_eq!(code, 201, "{before}");
        let (parent, name) = default.rsplit_once('/').unwrap();
        edit_stored(&h, key, |object| {
            object.pointer_mut(parent).unwrap().as_object_mut().unwrap().remove(name).unwrap();
        })
        .await;
        let label = json!({"metadata": {"labels": {"c": "d"}}});
        let (code, after) = h.send("PATCH", &format!("{path}/x"), &MERGE, label).await;
        assert_eq!((code, &after["spec"]), (200, &before["spec"]), "{after}");
        assert_eq!(after["metadata"]["generation"], before["metadata"]["generation"]);
    }
}

#[tokio::test]
async fn the_notation_of_an_empty_list_is_no_change_of_an_immutable_spec() {
    let (h, claims) = (Harness::new(), "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims");
    let claim =
        |name: &str, requests: Value| json!({"metadata": {"name": name}, "spec": {"devices": {"requests": requests}}});
    for name in ["old", "new"] {
        assert_eq!(h.post(claims, claim(name, json!([]))).await.0, 201);
    }
    let key = "/registry/resource.k8s.io/resourceclaims/default/old";
    edit_stored(&h, key, |claim| claim["spec"]["devices"]["requests"] = json!([])).await;
    for (name, sent, stored) in [("old", Value::Null, json!([])), ("new", json!([]), Value::Null)] {
        let (code, patched) = h.send("PATCH", &format!("{claims}/{name}"), &MERGE, claim(name, sent)).await;
        assert_eq!((code, &patched["spec"]["devices"]["requests"]), (200, &stored), "{patched}");
    }
}

#[tokio::test]
async fn a_csi_node_gets_a_status_without_storage_health() {
    let (h, nodes) = (Harness::new(), "/apis/storage.k8s.io/v1/csinodes");
    let (code, created) = h.post(nodes, json!({"metadata": {"name": "n"}, "spec": {"drivers": []}})).await;
    assert_eq!(code, 201, "{created}");
    edit_stored(&h, "/registry/storage.k8s.io/csinodes/n", |node| drop(node.as_object_mut().unwrap().remove("status")))
        .await;
    let patch = json!({"metadata": {"labels": {"a": "b"}}, "status": {"storageHealth": [{"name": "d"}]}});
    let (code, patched) = h.send("PATCH", &format!("{nodes}/n/status"), &MERGE, patch).await;
    assert_eq!((code, &patched["status"], &patched["metadata"]["labels"]), (200, &json!({}), &Value::Null));
}

#[tokio::test]
async fn a_table_marks_only_the_storage_class_that_claims_get() {
    let (h, classes) = (Harness::new(), "/apis/storage.k8s.io/v1/storageclasses");
    // The newest wins, and in the same second the first by name.
    for name in ["b", "a"] {
        let metadata = json!({"name": name, "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}});
        assert_eq!(h.post(classes, json!({"metadata": metadata, "provisioner": "example.com/disk"})).await.0, 201);
    }
    let rows = h.send("GET", classes, &TABLE, Value::Null).await.1["rows"].take();
    assert_eq!(json!([rows[0]["cells"][0], rows[1]["cells"][0]]), json!(["a (default)", "b"]));
}

#[tokio::test]
async fn an_empty_table_of_definitions_has_null_rows() {
    let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    assert_eq!(Harness::new().send("GET", path, &TABLE, Value::Null).await.1.get("rows"), Some(&Value::Null));
}
