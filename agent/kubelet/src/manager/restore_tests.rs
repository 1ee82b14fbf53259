//! A restore brings back a pod that the node is still ending, or whose successor runs.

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

/// The pod's only container has its name.
fn start_with_claim(node: &TestNode, name: &str) {
    let claim = json!({"spec": {"volumeName": "pv", "accessModes": ["ReadWriteOnce"]}, "status": {"phase": "Bound"}});
    node.api.put("/api/v1/namespaces/default/persistentvolumeclaims/data", claim);
    node.api.put("/api/v1/persistentvolumes/pv", json!({"spec": {"local": {"path": node.context.config.data_dir}}}));
    let container = json!({"name": name, "image": "app", "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "data"}});
    node.start(name, json!({"terminationGracePeriodSeconds": 30, "containers": [container], "volumes": [volume]}));
}

async fn runs_alone(node: &TestNode, name: &str) {
    node.until(name, |node| node.runtime.running_containers().iter().any(|it| it == name)).await;
    assert_eq!(node.runtime.running_containers(), [name], "{:#?}", node.runtime.calls());
}

#[tokio::test(start_paused = true)]
async fn a_restored_pod_waits_until_its_successor_has_left_their_claim() {
    for restarts in [false, true] {
        let mut node = TestNode::new();
        start_with_claim(&node, "first");
        node.until("running", |node| node.status("first").phase.as_deref() == Some("Running")).await;
        let restore = node.api.snapshot();
        node.api.delete_pod("first", 30);
        node.until("gone", |node| node.api.pod("first").is_none() && node.runtime.is_empty()).await;
        start_with_claim(&node, "second");
        runs_alone(&node, "second").await;
        node.runtime.ignores_signals("second");
        tokio::time::sleep(Duration::from_secs(5)).await;

        restore();
        if restarts {
            node = node.restart();
        }
        runs_alone(&node, "first").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_pod_waits_until_one_that_the_api_has_lost_has_left_their_claim() {
    let node = TestNode::new();
    start_with_claim(&node, "first");
    runs_alone(&node, "first").await;
    node.runtime.ignores_signals("first");
    node.api.remove("/api/v1/namespaces/default/pods/first");
    start_with_claim(&node, "second");
    runs_alone(&node, "second").await;
}
