//! The API before and after the cluster version rises, in one running server.

use crate::testing::Harness;
use coracle_apimachinery::kubernetes::{self, Emulation};
use coracle_auth::Identity;
use coracle_store::{Op, Txn};
use serde_json::{Value, json};

const PODS: &str = "/api/v1/namespaces/default/pods";
const MERGE: [(&str, &str); 1] = [("content-type", "application/merge-patch+json")];
const APPLY: [(&str, &str); 1] = [("content-type", "application/apply-patch+yaml")];
const TABLE: [(&str, &str); 1] = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];

fn pod_with(field: &str, value: Value) -> Value {
    let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"},
        "spec": {"containers": [{"name": "c", "image": "i"}]}});
    pod["spec"][field] = value;
    pod
}

/// The minor version in `/version`, and in the header for nodes.
async fn reported(h: &Harness) -> [String; 3] {
    let version = h.get("/version").await.1;
    let to_node = h.raw_as(&Identity::node("n"), "GET", "/version", &[], String::new()).await;
    let header = to_node.headers()[kubernetes::SERVED_HEADER].to_str().unwrap();
    let in_tag = version["gitVersion"].as_str().unwrap().split('.').nth(1).unwrap();
    [version["minor"].as_str().unwrap(), in_tag, header].map(str::to_owned)
}

#[tokio::test]
async fn version_discovery_and_openapi_change_with_the_rise() {
    let (old, h) = (Emulation::on_this_thread(), Harness::new());
    let (storage, core) = ("/apis/storage.k8s.io/v1", "/openapi/v3/api/v1");
    let by_pool = "/apis/resource.k8s.io/v1/resourceslices?fieldSelector=spec.pool.name%3Da";
    assert_eq!(reported(&h).await, ["35"; 3]);
    assert!(!h.get(storage).await.1.to_string().contains("csinodes/status"));
    assert_eq!(h.get("/apis/storagemigration.k8s.io/v1/storageversionmigrations").await.0, 404);
    assert_eq!(h.get(by_pool).await.0, 400);
    let (index, document) = (h.get("/openapi/v3").await.1, h.get(core).await.1.to_string());
    assert!(document.contains("\"workloadRef\"") && !document.contains("\"evictionResponders\""));
    drop(old);
    assert_eq!(reported(&h).await, ["37"; 3]);
    assert!(h.get(storage).await.1.to_string().contains("csinodes/status"));
    assert_eq!(h.get(by_pool).await.0, 200);
    assert_ne!(h.get("/openapi/v3").await.1["paths"]["api/v1"], index["paths"]["api/v1"]);
    let document = h.get(core).await.1.to_string();
    assert!(!document.contains("\"workloadRef\"") && document.contains("\"evictionResponders\""));
}

#[tokio::test]
async fn a_field_is_unknown_in_the_versions_that_lack_it() {
    let (old, h) = (Emulation::on_this_thread(), Harness::new());
    let create = format!("{PODS}?dryRun=All&fieldValidation=Strict");
    let apply = format!("{PODS}/p?dryRun=All&fieldManager=m");
    let removed = pod_with("workloadRef", json!({"name": "a", "podGroup": "b"}));
    let added = pod_with("schedulingGroup", json!({"podGroupName": "a"}));
    let (code, created) = h.post(&create, removed.clone()).await;
    assert!(code == 201 && created["spec"]["workloadRef"].is_null(), "{created}");
    let (code, refused) = h.post(&create, added.clone()).await;
    assert!(code == 400 && refused.to_string().contains("unknown field"), "{refused}");
    assert!(h.send("PATCH", &apply, &APPLY, added.clone()).await.1.to_string().contains("not declared in schema"));
    drop(old);
    assert_eq!((h.post(&create, removed).await.0, h.post(&create, added).await.0), (400, 201));
}

#[tokio::test]
async fn a_stored_pod_with_a_removed_field_can_be_updated() {
    let (h, key) = (Harness::new(), "/registry/core/pods/default/p");
    assert_eq!(h.post(PODS, pod_with("hostname", json!("p"))).await.0, 201);
    let mut pod: Value =
        serde_json::from_slice(&h.server.backend().get(key.as_bytes()).unwrap().unwrap().value).unwrap();
    pod["spec"]["workloadRef"] = json!({"name": "a", "podGroup": "b"});
    let put = Op::Put { key: key.into(), value: pod.to_string().into(), lease: 0 };
    h.server.backend().txn(Txn { then: vec![put], ..Txn::default() }).await.unwrap();
    let (code, patched) =
        h.send("PATCH", &format!("{PODS}/p"), &MERGE, json!({"metadata": {"labels": {"a": "b"}}})).await;
    assert_eq!((code, &patched["metadata"]["generation"]), (200, &json!(1)), "{patched}");
}

#[tokio::test]
async fn a_default_that_comes_with_the_rise_is_no_change_of_a_stored_object() {
    let (old, h) = (Emulation::on_this_thread(), Harness::new());
    let labels = json!({"a": "b"});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let set = json!({"selector": {"matchLabels": labels}, "template": template});
    let objects = [
        ("/apis/apps/v1/namespaces/default/statefulsets", set, "/spec/updateStrategy/rollingUpdate/maxUnavailable"),
        ("/apis/storage.k8s.io/v1/csidrivers", json!({}), "/spec/preventPodSchedulingIfMissing"),
    ];
    let mut stored = Vec::new();
    for (path, spec, default) in &objects {
        let (code, created) = h.post(path, json!({"metadata": {"name": "x"}, "spec": spec})).await;
        assert!(code == 201 && created.pointer(default).is_none(), "{created}");
        stored.push(created);
    }
    drop(old);
    for ((path, _, default), before) in objects.iter().zip(stored) {
        let label = json!({"metadata": {"labels": {"c": "d"}}});
        let (code, after) = h.send("PATCH", &format!("{path}/x"), &MERGE, label).await;
        assert!(code == 200 && after.pointer(default).is_some(), "{after}");
        assert_eq!(after["metadata"]["generation"], before["metadata"]["generation"]);
        assert_eq!(after["spec"]["template"], before["spec"]["template"]);
    }
}

#[tokio::test]
async fn a_csi_node_gets_a_status_without_storage_health() {
    let (old, h) = (Emulation::on_this_thread(), Harness::new());
    let nodes = "/apis/storage.k8s.io/v1/csinodes";
    let (code, created) = h.post(nodes, json!({"metadata": {"name": "n"}, "spec": {"drivers": []}})).await;
    assert!(code == 201 && created.get("status").is_none(), "{created}");
    let patch = json!({"metadata": {"labels": {"a": "b"}}, "status": {"storageHealth": [{"name": "d"}]}});
    let status = format!("{nodes}/n/status");
    assert_eq!(h.send("PATCH", &status, &MERGE, patch.clone()).await.0, 404);
    drop(old);
    let (code, patched) = h.send("PATCH", &status, &MERGE, patch).await;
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
