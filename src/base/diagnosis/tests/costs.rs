//! What a diagnosis holds and compares grows with what the rules read, and no namespace uses up the share of another.

use coracle_common::findings::Reference;
use serde_json::{Value, json};

use super::{World, ago, condition, controller, merge, summary};
use crate::allowance::NAMESPACE_EXCESS;
use crate::cluster::Cluster;
use crate::{Kind, Snapshot, Target, Unchecked, rules};

/// A pod in the namespace `busy`, with everything that differs between real replicas.
fn replica(index: i64) -> Value {
    let name = format!("web-5d8f7c9b64-{index:05}");
    let time = ago(100 + index);
    let conditions = ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"]
        .map(|kind| json!({"type": kind, "status": "True", "lastTransitionTime": time}));
    let token =
        json!({"name": format!("kube-api-access-{index}"), "projected": {"sources": [{"serviceAccountToken": {}}]}});
    let running = json!({"name": "c", "ready": true, "containerID": format!("coracle://{index}"), "state": {"running": {"startedAt": time}}});
    let completed = json!({"name": "i", "state": {"terminated": {"exitCode": 0, "finishedAt": time}}});
    json!({
        "metadata": {"namespace": "busy", "name": name, "uid": name, "creationTimestamp": time, "labels": {"app": "web"},
            "ownerReferences": controller(Kind::ReplicaSet, "web-5d8f7c9b64")},
        "spec": {"nodeName": format!("n{index}"), "volumes": [token], "initContainers": [{"name": "i"}], "containers": [{"name": "c"}]},
        "status": {"phase": "Running", "podIP": format!("fd00::{index}"), "conditions": conditions,
            "containerStatuses": [running], "initContainerStatuses": [completed]},
    })
}

/// Returns by how many bytes the snapshot has grown.
fn add(snapshot: &mut Snapshot, kind: Kind, object: &Value) -> usize {
    let before = snapshot.allowance.bytes();
    snapshot.add(kind, object.to_string().as_bytes());
    snapshot.allowance.bytes() - before
}

fn busy() -> [Reference; 1] {
    [Kind::Namespace.named("", "busy").to_reference()]
}

#[test]
fn a_healthy_replica_takes_a_few_bytes_and_its_events_take_none() {
    let mut snapshot = World::shop().snapshot(None);
    add(&mut snapshot, Kind::Pod, &replica(0));
    for pod in (1..100).map(replica) {
        let bytes = add(&mut snapshot, Kind::Pod, &pod);
        assert!(bytes <= 256, "{bytes}");
        let event = json!({"metadata": pod["metadata"], "involvedObject": pod["metadata"], "reason": "Pulled"});
        assert_eq!(add(&mut snapshot, Kind::Event, &event), 0);
    }
    assert!(std::ptr::eq(&*snapshot.pods[1].spec, &*snapshot.pods[100].spec));
    assert!(std::ptr::eq(&*snapshot.pods[1].status, &*snapshot.pods[100].status));
}

#[test]
fn the_bulk_of_a_large_pod_is_not_kept() {
    let long = "x".repeat(200_000);
    let patches = [
        json!({"metadata": {"annotations": {"coracle.io/findings": long, "kubernetes.io/ingress.class": long}}}),
        json!({"metadata": {"managedFields": [{"manager": long}]}}),
        json!({"metadata": {"ownerReferences": vec![json!({"name": "o"}); 5000]}}),
        json!({"spec": {"containers": [{"name": "c", "env": vec![json!({"name": "N", "value": "v"}); 5000]}]}}),
        json!({"spec": {"volumes": vec![json!({"name": "v", "emptyDir": {}}); 5000]}}),
        json!({"status": {"message": long}}),
        json!({"status": {"conditions": vec![condition("Ready", "False", "", ""); 5000]}}),
    ];
    for (index, patch) in patches.into_iter().enumerate() {
        let mut pod = replica(0);
        merge(&mut pod, patch);
        let bytes = add(&mut Snapshot::default(), Kind::Pod, &pod);
        assert!((1..=4096).contains(&bytes), "patch {index}: {bytes}");
    }
}

#[test]
fn a_namespace_of_large_objects_is_one_unchecked_entry() {
    let mut snapshot = World::shop().crash("web-0").snapshot(None);
    let large = |index: i64| {
        let mut pod = replica(index);
        pod["spec"]["containers"] = vec![json!({"name": index.to_string()}); 2000].into();
        pod
    };
    let bytes: usize = (0..40).map(|index| add(&mut snapshot, Kind::Pod, &large(index))).sum();
    assert!(bytes <= NAMESPACE_EXCESS + 40 * 4096, "{bytes}");
    assert_eq!(add(&mut snapshot, Kind::Pod, &large(39)), 0);
    assert_ne!(add(&mut snapshot, Kind::Pod, &replica(40)), 0);
    let mut neighbour = large(41);
    neighbour["metadata"]["namespace"] = "other".into();
    assert_ne!(add(&mut snapshot, Kind::Pod, &neighbour), 0);
    let report = snapshot.diagnose();
    assert_eq!(summary(&report), ["crash-loop Deployment/web"]);
    assert_eq!(report.unchecked.len(), 1);
    assert_eq!(report.unchecked[0].objects, busy());
}

#[test]
fn a_namespace_of_broken_pods_has_a_bounded_number_of_findings() {
    let mut snapshot = World::shop().snapshot(None);
    for (index, namespace) in std::iter::repeat_n("busy", 2000).chain(["other"]).enumerate() {
        let metadata = json!({"namespace": namespace, "name": format!("p{index}"), "creationTimestamp": ago(900)});
        add(&mut snapshot, Kind::Pod, &json!({"metadata": metadata}));
    }
    let report = snapshot.diagnose();
    assert_eq!(report.findings.len(), 501);
    assert_eq!(report.pending, []);
    let may_hide =
        |kind: Kind| Unchecked::may_hide(&report.unchecked[0].subject, &kind.named("busy", "a").to_reference());
    assert_eq!([Kind::Pod, Kind::Deployment].map(may_hide), [true, false]);
    assert_eq!(report.unchecked[0].objects, busy());
    assert_eq!(summary(&report.shortened())[49], "unschedulable Pod/p2000");
    let target = Target::Object { kind: Kind::Pod, namespace: "busy".into(), name: "p1999".into() };
    snapshot.set_focus(target.clone());
    assert_eq!(summary(&snapshot.trace(&target).unwrap().report), ["unschedulable Pod/p1999"]);
}

#[test]
fn namespaces_take_turns_among_the_pending_objects() {
    let mut snapshot = World::shop().snapshot(None);
    for (index, namespace) in std::iter::repeat_n("busy", 100).chain(["other"]).enumerate() {
        add(&mut snapshot, Kind::Pod, &json!({"metadata": {"namespace": namespace, "name": format!("p{index}")}}));
    }
    assert_eq!(snapshot.diagnose().shortened().pending[1].namespace, "other");
}

#[test]
fn ten_times_the_applications_take_ten_times_the_comparisons() {
    let comparisons = |count: usize| {
        let mut world = World::default();
        for index in 0..count {
            world.application(&format!("a{index}"), 3);
        }
        let snapshot = world.snapshot(None);
        let cluster = Cluster::new(&snapshot);
        rules::apply(&cluster);
        cluster.namespaces["shop"].comparisons.get()
    };
    assert_ne!(comparisons(5), 0);
    assert_eq!(comparisons(50), 10 * comparisons(5));
}
