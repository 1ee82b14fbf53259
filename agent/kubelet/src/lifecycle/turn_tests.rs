use serde_json::{Value, json};

use super::*;
use crate::testing::TestNode;
use crate::worker::event::PodFailure;

const LONG: Duration = Duration::from_secs(60);

fn path(name: &str) -> String {
    format!("/api/v1/namespaces/default/pods/{name}")
}

/// A node with the claim `data`.
fn with_claim(mode: &str) -> TestNode {
    let node = TestNode::new();
    let claim = json!({"spec": {"volumeName": "pv", "accessModes": [mode]}, "status": {"phase": "Bound"}});
    node.api.put("/api/v1/namespaces/default/persistentvolumeclaims/data", claim);
    let volume = json!({"spec": {"local": {"path": node.context.config.data_dir}}});
    node.api.put("/api/v1/persistentvolumes/pv", volume);
    node
}

/// A node on which the unmarked pod `old` of the Deployment `db` runs, as one of an earlier release does.
async fn serving(mode: &str) -> TestNode {
    let node = with_claim(mode);
    create(&node, "old", |pod| pod["metadata"]["annotations"] = json!({}));
    runs(&node, &["old"]).await;
    node
}

/// Creates a marked pod of that Deployment, whose container has the pod's name.
fn create(node: &TestNode, name: &str, change: impl FnOnce(&mut Value)) {
    let owner =
        json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "db-1", "uid": "set", "controller": true});
    let mut pod = json!({
        "metadata": {"name": name, "namespace": "default", "uid": format!("uid-{name}"), "generation": 1,
            "labels": {"pod-template-hash": "1"}, "annotations": {(turns::MARK): "db"}, "ownerReferences": [owner]},
        "spec": {"nodeName": "node", "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}],
            "containers": [{"name": name, "image": "app", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}]},
        "status": {"phase": "Pending"}});
    change(&mut pod);
    node.api.put(&path(name), pod);
}

async fn runs(node: &TestNode, names: &[&str]) {
    node.until(&format!("only {names:?} run"), |node| node.runtime.running_containers() == names).await;
}

fn reason(node: &TestNode, name: &str) -> Option<String> {
    node.status(name).container_statuses?.pop()?.state?.waiting?.reason
}

async fn waits(node: &TestNode, name: &str, expected: &str) {
    node.until(expected, |node| reason(node, name).as_deref() == Some(expected)).await;
}

/// Fails if another container runs before `old` has ended.
async fn hands_over(node: &TestNode, successor: &str) {
    let has_started = |node: &TestNode| {
        let running = node.runtime.running_containers();
        assert!(running.len() <= 1, "{running:?}");
        running == [successor]
    };
    node.until("the successor runs", has_started).await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_starts_when_the_processes_of_its_predecessor_are_gone() {
    for end in ["deletion", "forced deletion", "eviction", "deletion without an agent"] {
        let mut node = serving("ReadWriteOnce").await;
        node.runtime.ignores_signals("old");
        create(&node, "new", |pod| pod["spec"]["initContainers"] = json!([{"name": "init", "image": "app"}]));
        waits(&node, "new", turns::WAITING).await;
        sleep(LONG).await;
        assert_eq!(node.runtime.running_containers(), ["old"], "{end}");
        match end {
            "deletion" => node.api.delete_pod("old", 30),
            "forced deletion" => drop(node.api.remove(&path("old"))),
            "eviction" => {
                let failure =
                    PodFailure { reason: "Evicted".into(), message: String::new(), grace: None, is_disruption: true };
                node.statuses.read().get("uid-old").unwrap().fail.send(failure).unwrap();
            }
            _ => {
                node = node.restart();
                node.api.remove(&path("old"));
            }
        }
        hands_over(&node, "init").await;
        waits(&node, "new", "PodInitializing").await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_turn_outlasts_a_crash_and_a_reboot() {
    let node = serving("ReadWriteOnce").await;
    create(&node, "new", |_| {});
    waits(&node, "new", turns::WAITING).await;
    for _ in 0..3 {
        node.runtime.exit("old", 1);
        hands_over(&node, "old").await;
    }
    node.runtime.lose_sandboxes();
    let node = node.restart();
    hands_over(&node, "old").await;
    sleep(LONG).await;
    assert_eq!(node.runtime.running_containers(), ["old"]);
}

#[tokio::test(start_paused = true)]
async fn of_two_waiting_pods_one_gets_the_turn() {
    let node = serving("ReadWriteOnce").await;
    for name in ["a", "b"] {
        create(&node, name, |_| {});
        waits(&node, name, turns::WAITING).await;
    }
    node.api.delete_pod("old", 1);
    node.until("gone", |node| node.api.pod("old").is_none() && !node.runtime.running_containers().is_empty()).await;
    sleep(LONG).await;
    assert_eq!(node.runtime.running_containers().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_cannot_start_neither_asks_for_the_turn_nor_takes_it() {
    let secret = json!({"name": "s", "secret": {"secretName": "absent"}});
    let own = json!({"name": "v", "persistentVolumeClaim": {"claimName": "data"}});
    let mounts = json!([{"name": "s", "mountPath": "/s"}]);
    for (second, volumes) in [
        (json!({"name": "c", "image": "missing/app"}), json!([own])),
        (json!({"name": "c", "image": "app", "envFrom": [{"secretRef": {"name": "absent"}}]}), json!([own])),
        (json!({"name": "c", "image": "app", "securityContext": {"runAsNonRoot": true}}), json!([own])),
        (json!({"name": "c", "image": "app", "volumeMounts": mounts}), json!([own, secret])),
    ] {
        let node = serving("ReadWriteOnce").await;
        create(&node, "broken", |pod| {
            pod["spec"]["containers"].as_array_mut().unwrap().push(second.clone());
            pod["spec"]["volumes"] = volumes;
        });
        node.until("failed", |node| node.api.events().iter().any(|event| event.starts_with("Failed"))).await;
        node.api.delete_pod("old", 1);
        node.until("gone", |node| node.api.pod("old").is_none()).await;
        sleep(LONG).await;
        create(&node, "replacement", |_| {});
        hands_over(&node, "replacement").await;
        assert!(!node.api.events().iter().any(|event| event.starts_with(turns::WAITING)), "{second}");
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_drain_the_pod_of_a_stuck_update_leaves_the_turn_to_the_one_that_works() {
    let node = with_claim("ReadWriteOnce");
    create(&node, "broken", |pod| pod["spec"]["containers"][0]["image"] = json!("missing/app"));
    waits(&node, "broken", "ImagePullBackOff").await;
    create(&node, "working", |_| {});
    runs(&node, &["working"]).await;
}

#[tokio::test(start_paused = true)]
async fn an_init_container_may_create_a_missing_secret_unless_another_pod_runs() {
    let node = serving("ReadWriteOnce").await;
    create(&node, "new", |pod| {
        pod["spec"]["initContainers"] = json!([{"name": "init", "image": "app"}]);
        pod["spec"]["containers"][0]["envFrom"] = json!([{"secretRef": {"name": "generated"}}]);
    });
    waits(&node, "new", "CreateContainerConfigError").await;
    node.api.delete_pod("old", 1);
    hands_over(&node, "init").await;
}

#[tokio::test(start_paused = true)]
async fn a_container_may_create_a_secret_that_its_sibling_reads() {
    let node = with_claim("ReadWriteOnce");
    create(&node, "new", |pod| {
        let reader = json!({"name": "reader", "image": "app", "envFrom": [{"secretRef": {"name": "generated"}}]});
        pod["spec"]["containers"].as_array_mut().unwrap().push(reader);
    });
    runs(&node, &["new"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_has_waited_starts_with_current_files() {
    let node = serving("ReadWriteOnce").await;
    let set = |text: &str| node.api.put("/api/v1/namespaces/default/configmaps/c", json!({"data": {"key": text}}));
    set("before");
    create(&node, "new", |pod| {
        pod["spec"]["volumes"].as_array_mut().unwrap().push(json!({"name": "c", "configMap": {"name": "c"}}));
        let container = &mut pod["spec"]["containers"][0];
        container["volumeMounts"].as_array_mut().unwrap().push(json!({"name": "c", "mountPath": "/c"}));
        // The hook holds back the refresh that follows the start.
        container["lifecycle"] = json!({"postStart": {"sleep": {"seconds": 600}}});
    });
    waits(&node, "new", turns::WAITING).await;
    set("after");
    node.api.delete_pod("old", 1);
    hands_over(&node, "new").await;
    let file = node.context.volumes.pods_dir.join("uid-new/volumes/kubernetes.io~configmap/c/key");
    assert_eq!(std::fs::read_to_string(file).unwrap(), "after");
}

#[tokio::test(start_paused = true)]
async fn images_are_pulled_once_and_a_waiting_pod_lets_backups_pause_the_other() {
    let node = serving("ReadWriteOnce").await;
    create(&node, "new", |pod| pod["spec"]["containers"][0]["imagePullPolicy"] = json!("Always"));
    waits(&node, "new", turns::WAITING).await;
    sleep(LONG).await;
    let users =
        coracle_volumes::pauses::Users { namespace: "default".into(), claims: vec!["data".into()], uids: Vec::new() };
    assert!(node.context.volumes.pauses.begin(users).is_some());
    node.api.delete_pod("old", 1);
    hands_over(&node, "new").await;
    let count = |start: &str| node.api.events().iter().filter(|event| event.starts_with(start)).count();
    node.until("both starts are recorded", |_| count("Started") == 2).await;
    assert_eq!(count("Pulling"), 1);
    assert_eq!(count(turns::WAITING), 1);
}

#[tokio::test(start_paused = true)]
async fn intended_sharing_is_not_held() {
    type Change = fn(&mut Value);
    let changes: [(&str, Change); 5] = [
        ("ReadWriteMany", |_| {}),
        ("ReadOnlyMany", |_| {}),
        ("ReadWriteOnce", |pod| pod["metadata"]["annotations"] = json!({})),
        ("ReadWriteOnce", |pod| pod["metadata"]["annotations"][turns::MARK] = json!("other")),
        ("ReadWriteOnce", |pod| pod["spec"]["containers"][0]["volumeMounts"][0]["readOnly"] = json!(true)),
    ];
    for (mode, change) in changes {
        let node = serving(mode).await;
        create(&node, "new", change);
        runs(&node, &["new", "old"]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiting_pod_starts_when_it_loses_its_mark() {
    let node = serving("ReadWriteOnce").await;
    create(&node, "new", |_| {});
    waits(&node, "new", turns::WAITING).await;
    let mut pod = node.api.get(&path("new")).unwrap();
    pod["metadata"]["annotations"] = json!({});
    node.api.put(&path("new"), pod);
    runs(&node, &["new", "old"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_starts_soon_after_a_long_wait_for_its_replicated_volume() {
    // A retry with a long delay may come in time by chance.
    for _ in 0..5 {
        let node = with_claim("ReadWriteOnce");
        let path = "/api/v1/persistentvolumes/pv";
        let mounted = node.api.get(path).unwrap();
        node.api.put(path, json!({"spec": {"hostPath": {"path": "/run/coracle-replicated/pvc-of-a-test/data"}}}));
        create(&node, "db", |_| {});
        tokio::time::sleep(Duration::from_secs(150)).await;
        assert!(node.runtime.running_containers().is_empty());
        node.api.put(path, mounted);
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert_eq!(node.runtime.running_containers(), ["db"]);
    }
}
