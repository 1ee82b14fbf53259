//! What a write of the status changes in the metadata.

use crate::testing::Harness;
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
