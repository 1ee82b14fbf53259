//! A restore brings back a pod that the node is still ending.

use std::time::Duration;

use serde_json::json;

use crate::testing::TestNode;

async fn a_restored_pod_runs_again(delete: impl FnOnce(&TestNode)) {
    let node = TestNode::new();
    let containers = json!([{"name": "slow", "image": "app"}, {"name": "quick", "image": "app"}]);
    node.start("p", json!({"terminationGracePeriodSeconds": 30, "containers": containers}));
    node.until("running", |node| node.status("p").phase.as_deref() == Some("Running")).await;
    node.runtime.ignores_signals("slow");
    tokio::time::sleep(Duration::from_secs(5)).await;
    let restore = node.api.snapshot();

    delete(&node);
    node.until("stopping", |node| node.runtime.calls().iter().any(|call| call.starts_with("stop slow"))).await;
    restore();
    tokio::time::sleep(Duration::from_secs(120)).await;

    assert_eq!(node.runtime.running_containers().len(), 2, "{:#?}", node.runtime.calls());
    assert_eq!(node.status("p").phase.as_deref(), Some("Running"));
}

#[tokio::test(start_paused = true)]
async fn in_its_grace_period() {
    a_restored_pod_runs_again(|node| node.api.delete_pod("p", 30)).await;
}

#[tokio::test(start_paused = true)]
async fn after_the_watch_has_reported_its_deletion() {
    a_restored_pod_runs_again(|node| drop(node.api.remove("/api/v1/namespaces/default/pods/p"))).await;
}

#[tokio::test(start_paused = true)]
async fn after_only_a_write_of_its_status_has_shown_its_deletion() {
    a_restored_pod_runs_again(|node| {
        node.api.remove_unreported("p");
        node.runtime.exit("quick", 1);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_orphaned_mirror_is_removed_although_a_restore_undoes_its_first_deletion() {
    let node = TestNode::new();
    node.api.undo_next_deletion();
    let annotations = json!({"kubernetes.io/config.mirror": "gone"});
    let metadata = json!({"name": "m", "namespace": "default", "uid": "m", "annotations": annotations});
    node.api.put("/api/v1/namespaces/default/pods/m", json!({"metadata": metadata, "spec": {"containers": []}}));
    tokio::time::sleep(Duration::from_secs(120)).await;
    assert!(node.api.pod("m").is_none());
}
