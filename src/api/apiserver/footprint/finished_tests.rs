use super::tests::{MERGE, PODS, allow, with_limit};
use super::*;
use crate::testing::Harness;
use coracle_auth::Identity;
use serde_json::Value;

/// A pod that weighs about 52 kB, so that 80 fill the smallest limit.
fn pod(number: usize) -> Value {
    json!({"metadata": {"name": format!("p{number:03}"), "annotations": {"a": "x".repeat(50_000)}},
        "spec": {"containers": [{"name": "c", "image": "i"}]}})
}

/// Creates a pod and ends it. Returns the code of the creation.
async fn run(h: &Harness, caller: &Identity, number: usize) -> u16 {
    let (code, _) = h.send_as(caller, "POST", PODS, &[], pod(number)).await;
    h.send("PATCH", &format!("{PODS}/p{number:03}/status"), &MERGE, json!({"status": {"phase": "Succeeded"}})).await;
    code
}

/// The numbers of the first 100 pods that exist.
fn remaining(h: &Harness) -> Vec<usize> {
    let key = |number: usize| Bytes::from(format!("/registry/core/pods/default/p{number:03}"));
    (0..100).filter(|number| h.server.backend().get(&key(*number)).unwrap().is_some()).collect()
}

async fn with_finished(count: usize) -> (Harness, Identity) {
    let (h, _) = with_limit("4Mi").await;
    allow(&h, "ann").await;
    for number in 0..count {
        assert_eq!(run(&h, &Identity::apiserver(), number).await, 201);
    }
    (h, Identity::in_process("ann", &[]))
}

/// A pod that weighs about 600 kB.
fn large_pod(number: usize) -> Value {
    let mut pod = pod(number);
    pod["metadata"]["annotations"]["a"] = json!("x".repeat(200_000));
    pod
}

#[tokio::test(start_paused = true)]
async fn finished_pods_stay_until_the_limit_and_then_no_creation_fails() {
    for caller in [Identity::in_process("ann", &[]), Identity::task("system:apiserver")] {
        let (h, _) = with_finished(2).await;
        h.send("PATCH", &format!("{PODS}/p000"), &MERGE, json!({"metadata": {"finalizers": ["a.test/b"]}})).await;
        for number in 2..100 {
            assert_eq!(run(&h, &caller, number).await, 201, "{number}");
            let count = remaining(&h).len();
            assert!(((number + 1).min(78)..=84).contains(&count), "{count} after {number}");
        }
        let left = remaining(&h);
        assert_eq!(left, [0].into_iter().chain(left[1]..100).collect::<Vec<_>>());
        assert_eq!(h.server.footprints().findings(), []);
        let (_, events) = h.get("/api/v1/namespaces/default/events").await;
        assert_eq!(events["items"][0]["reason"], "NamespaceNearlyFull");
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_that_stores_nothing_deletes_nothing() {
    let (h, ann) = with_finished(78).await;
    assert_eq!(h.send_as(&ann, "POST", &format!("{PODS}?dryRun=All"), &[], large_pod(99)).await.0, 201);
    for _ in 0..10 {
        assert_eq!(h.send_as(&ann, "POST", PODS, &[], pod(0)).await.0, 409);
    }
    assert_eq!(h.send_as(&ann, "POST", PODS, &[], large_pod(0)).await.0, 409);
    // It would fit only without the pods that finished last.
    let mut huge = pod(99);
    huge["spec"]["containers"][0]["args"] = json!(["x".repeat(1_010_000)]);
    assert_eq!(h.send_as(&ann, "POST", PODS, &[], huge).await.0, 403);
    assert_eq!(remaining(&h).len(), 78);
}

#[tokio::test(start_paused = true)]
async fn pods_that_the_administrator_keeps_make_no_room() {
    let (h, ann) = with_finished(78).await;
    h.server.footprints().keep_finished_pods();
    assert_eq!(h.send_as(&ann, "POST", PODS, &[], large_pod(99)).await.0, 403);
    assert_eq!(remaining(&h).len(), 78);
}

#[tokio::test(start_paused = true)]
async fn pods_that_admission_protects_are_skipped_and_give_no_credit() {
    let (h, ann) = with_finished(78).await;
    let group = "/apis/admissionregistration.k8s.io/v1";
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"], "operations": ["DELETE"]});
    let policy = json!({"metadata": {"name": "keep"}, "spec": {"matchConstraints": {"resourceRules": [rule]},
        "validations": [{"expression": "oldObject.metadata.name.startsWith('p05')"}]}});
    assert_eq!(h.post(&format!("{group}/validatingadmissionpolicies"), policy).await.0, 201);
    let binding = json!({"metadata": {"name": "keep"}, "spec": {"policyName": "keep", "validationActions": ["Deny"]}});
    assert_eq!(h.post(&format!("{group}/validatingadmissionpolicybindings"), binding).await.0, 201);
    assert_eq!(h.send_as(&ann, "POST", PODS, &[], large_pod(100)).await.0, 201);
    assert_eq!(h.send_as(&ann, "POST", PODS, &[], large_pod(101)).await.0, 403);
    assert_eq!(remaining(&h), (0..50).chain(60..78).collect::<Vec<_>>());
}

/// The pod and the final status of a Tekton task with five steps, each with the mounts and arguments that Tekton adds.
fn task_pod() -> (Value, Value) {
    let image = format!("registry.example.com/pipeline/builder@sha256:{}", "0".repeat(64));
    let folders = ["tools", "downward", "creds", "workspace", "home", "results", "steps"];
    let volumes = folders.map(|name| json!({"name": format!("tekton-internal-{name}"), "emptyDir": {}}));
    let mounts =
        folders.map(|name| json!({"name": format!("tekton-internal-{name}"), "mountPath": format!("/tekton/{name}")}));
    let steps = ["prepare", "clone", "build", "test", "push"];
    let containers = steps.map(|name| {
        json!({"name": name, "image": image, "command": ["/tekton/tools/entrypoint"], "volumeMounts": mounts,
            "args": vec!["/tekton/steps/argument"; 18], "env": [{"name": "HOME", "value": "/tekton/home"}],
            "resources": {"requests": {"cpu": "0", "memory": "0", "ephemeral-storage": "0"}}})
    });
    let labels: Value = (0..6).map(|n| (format!("tekton.dev/label-{n}"), "build-and-push")).collect();
    let owner = json!({"apiVersion": "tekton.dev/v1", "kind": "TaskRun", "name": "task", "uid": "0".repeat(36)});
    let pod = json!({"metadata": {"name": "task", "labels": labels, "annotations": labels, "ownerReferences": [owner]},
        "spec": {"restartPolicy": "Never", "containers": containers, "volumes": volumes}});
    let time = "2026-01-01T00:00:00Z";
    let id = format!("containerd://{}", "0".repeat(64));
    let end = json!({"exitCode": 0, "reason": "Completed", "startedAt": time, "finishedAt": time, "containerID": id,
        "message": "x".repeat(80)});
    let statuses = steps.map(|name| {
        json!({"name": name, "image": image, "imageID": image, "containerID": id, "state": {"terminated": end},
            "volumeMounts": mounts})
    });
    let conditions = ["PodScheduled", "PodReadyToStartContainers", "Initialized", "ContainersReady", "Ready"]
        .map(|name| json!({"type": name, "status": "False", "reason": "PodCompleted", "lastTransitionTime": time}));
    (pod, json!({"status": {"phase": "Succeeded", "conditions": conditions, "containerStatuses": statuses}}))
}

#[tokio::test]
async fn the_default_limit_holds_as_many_finished_pods_of_a_pipeline_as_upstream_keeps() {
    let h = Harness::new();
    let (pod, status) = task_pod();
    assert_eq!(h.post(PODS, pod).await.0, 201);
    let (code, pod) = h.send("PATCH", &format!("{PODS}/task/status"), &MERGE, status).await;
    assert_eq!(code, 200, "{pod}");
    let weight = Form::Pod.weigh(pod.to_string().as_bytes());
    println!("{weight:?}");
    assert!(weight.stored > 22_000, "{weight:?}");
    let limit = census::limit(h.server.backend().store(), "default", weight).unwrap();
    assert!(limit.divided_by(12_500).covers(weight), "{weight:?}");
}
