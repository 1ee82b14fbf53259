//! What a write of the status changes in the metadata, and what its stricter rules refuse.

use crate::testing::Harness;
use coracle_auth::Identity;
use serde_json::{Value, json};

const MERGE: [(&str, &str); 1] = [("content-type", "application/merge-patch+json")];

#[tokio::test]
async fn a_finalizer_is_added_and_removed_through_the_status() {
    let (h, collection) = (Harness::new(), "/api/v1/namespaces/default/resourcequotas");
    let (url, status) = (format!("{collection}/q"), format!("{collection}/q/status"));
    assert_eq!(h.post(collection, json!({"metadata": {"name": "q"}})).await.0, 201);
    let (_, held) = h.send("PATCH", &status, &MERGE, json!({"metadata": {"finalizers": ["a.io/a"]}})).await;
    assert_eq!(held["metadata"]["finalizers"], json!(["a.io/a"]));
    assert_eq!(h.send("DELETE", &url, &[], Value::Null).await.0, 200);
    assert_eq!(h.get(&url).await.0, 200);
    assert_eq!(h.send("PATCH", &status, &MERGE, json!({"metadata": {"finalizers": null}})).await.0, 200);
    assert_eq!(h.get(&url).await.0, 404);
}

#[tokio::test]
async fn stricter_rules_refuse_users_and_nodes() {
    let url = "/api/v1/namespaces/default/pods/p/status";
    for caller in &[Identity::apiserver(), Identity::node("n")] {
        let h = Harness::new();
        assert_eq!(h.post("/api/v1/nodes", json!({"metadata": {"name": "n"}})).await.0, 201);
        let spec = json!({"nodeName": "n", "restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]});
        assert_eq!(h.post(super::PODS, json!({"metadata": {"name": "p"}, "spec": spec})).await.0, 201);
        let state = |state: Value| json!({"status": {"containerStatuses": [{"name": "c", "state": state}]}});
        assert_eq!(h.send("PATCH", url, &MERGE, state(json!({"terminated": {"exitCode": 1}}))).await.0, 200);
        let response = h.raw_as(caller, "PATCH", url, &MERGE, state(json!({"running": {}})).to_string()).await;
        assert_eq!(response.status().as_u16(), 422);
        let class = json!({"status": {"qosClass": "Guaranteed"}});
        assert_eq!(h.send_as(caller, "PATCH", url, &MERGE, class).await.0, 422);
        assert_eq!(h.get(url).await.1["status"]["qosClass"], "BestEffort");
    }
}
