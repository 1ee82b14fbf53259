//! Causes that another finding would hide, or give the wrong remedy for.

use serde_json::{Value, json};

use super::situations::check;
use super::{World, ago, condition, controller};
use crate::Kind::*;
use crate::{LinkState, Target};

const PENDING: [&str; 1] = ["claim-pending PersistentVolumeClaim/data"];

fn claim<'w>(world: &'w mut World, mode: &str, size: &str) -> &'w mut World {
    let spec =
        json!({"storageClassName": "manual", "accessModes": [mode], "resources": {"requests": {"storage": size}}});
    world.set(PersistentVolumeClaim, "data", json!({"spec": spec, "status": {"phase": "Pending"}}))
}

fn volume(world: &mut World, patch: Value) -> &mut World {
    let spec = json!({"storageClassName": "manual", "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}});
    world.set(PersistentVolume, "disk", json!({"spec": spec, "status": {"phase": "Available"}}));
    world.set(PersistentVolume, "disk", patch)
}

fn unscheduled<'w>(world: &'w mut World, pod: &str, message: &str) -> &'w mut World {
    let status = json!({"phase": "Pending", "conditions": [condition("PodScheduled", "False", "", message)]});
    world.set(Pod, pod, json!({"spec": {"nodeName": ""}, "status": status}))
}

fn waiting<'w>(world: &'w mut World, message: &str) -> &'w mut World {
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    unscheduled(world, "web-0", message).set(Pod, "web-0", json!({"spec": {"volumes": volumes}}))
}

#[test]
fn a_volume_of_the_class_is_named_with_its_difference() {
    let taken = json!({"spec": {"claimRef": {"namespace": "shop", "name": "old"}}, "status": {"phase": "Bound"}});
    for (mode, size, patch, text) in [
        ("ReadWriteMany", "1Gi", json!({}), "disk offers ReadWriteOnce, not ReadWriteMany"),
        ("ReadWriteOnce", "2000Mi", json!({}), "disk holds 1Gi, not 2000Mi"),
        ("ReadWriteOnce", "1Gi", json!({"spec": {"volumeMode": "Block"}}), "volumeMode Block, not Filesystem"),
        ("ReadWriteOnce", "1024Mi", taken.clone(), "disk belongs to pvc shop/old"),
    ] {
        check(&PENDING, text, |it| volume(claim(it, mode, size), patch));
    }
    check(&["storage-class-missing PersistentVolumeClaim/data"], "", |it| {
        let provisioned = json!({"metadata": {"annotations": {"pv.kubernetes.io/provisioned-by": "csi"}}});
        volume(claim(it, "ReadWriteOnce", "1Gi"), taken).set(PersistentVolume, "disk", provisioned)
    });
    check(&PENDING, "not 2Gi; no volume matches, and the provisioner csi", |it| {
        volume(claim(it, "ReadWriteOnce", "2Gi"), json!({})).set(StorageClass, "manual", json!({"provisioner": "csi"}))
    });
}

#[test]
fn a_class_without_provisioner_needs_a_volume_once_a_pod_waits() {
    let class = |mode| json!({"provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": mode});
    check(&PENDING, "| create a PersistentVolume", |it| {
        claim(it, "ReadWriteOnce", "2Gi").set(StorageClass, "manual", class("Immediate"))
    });
    let mut world = World::shop();
    volume(claim(&mut world, "ReadWriteOnce", "2Gi"), json!({}));
    assert_eq!(world.set(StorageClass, "manual", class("WaitForFirstConsumer")).found(), [""; 0]);
    waiting(&mut world, "2 node(s) didn't find available persistent volumes to bind.");
    assert_eq!(world.found(), PENDING);
    assert_eq!(claim(&mut world, "ReadWriteOnce", "1Gi").found(), ["unschedulable Deployment/web"]);
}

#[test]
fn a_claim_that_waits_for_replication_names_the_cause() {
    let class = json!({"provisioner": "rancher.io/local-path", "parameters": {"copies": "2"}});
    check(&["volume-not-replicated PersistentVolumeClaim/data"], "three voters", |it| {
        claim(it, "ReadWriteOnce", "1Gi").set(StorageClass, "manual", class.clone());
        it.warn("data", "ProvisioningFailed", "replication needs three voters")
    });
}

#[test]
fn a_pod_whose_volume_is_being_converted_is_not_to_be_edited() {
    let mut world = World::shop();
    waiting(&mut world, "persistentvolumeclaim \"data\" is being created, restored, moved or converted");
    world.set(PersistentVolumeClaim, "data", json!({"status": {"phase": "Bound"}}));
    assert_eq!(world.found(), [""; 0]);
}

#[test]
fn a_replicated_volume_that_does_not_serve_is_the_cause_for_its_workload() {
    for (health, seconds, detail, code) in [
        ("undecided", 60, "", "volume-undecided"),
        ("interrupted", 60, "", "volume-interrupted"),
        ("interrupted", 20, "", "advice volume-interrupted"),
        ("converting", 60, "no room", "volume-not-replicated"),
        ("converting", 60, "", "advice volume-not-replicated"),
    ] {
        let mut world = World::shop();
        let status = json!({"health": health, "since": ago(seconds), "detail": detail}).to_string();
        volume(&mut world, json!({"metadata": {"annotations": {"coracle.io/replication-status": status}}}));
        world.set(PersistentVolumeClaim, "data", json!({"spec": {"volumeName": "disk"}, "status": {"phase": "Bound"}}));
        waiting(&mut world, "1 node(s) didn't match PersistentVolume's node affinity");
        assert_eq!(world.found(), [format!("{code} PersistentVolumeClaim/data")]);
        assert!(world.report().findings[0].affected.contains(&Deployment.named("shop", "web").to_reference()));
        let deferred = json!({"metadata": {"annotations": {"coracle.io/replication-deferred": "true"}}});
        assert_eq!(world.set(PersistentVolume, "disk", deferred).found(), ["unschedulable Deployment/web"]);
    }
}

#[test]
fn a_claim_that_is_being_cloned_leaves_its_workload_pending() {
    let mut world = World::shop();
    let cloning = |age| json!({"metadata": {"creationTimestamp": ago(3000)}, "involvedObject": {"uid": "data"}, "type": "Normal", "reason": "Cloning", "lastTimestamp": ago(age)});
    let stalled = json!({"readyReplicas": 0, "conditions": [condition("Progressing", "False", "", "")]});
    waiting(claim(&mut world, "ReadWriteOnce", "1Gi"), "binding volumes: context deadline exceeded");
    world.set(StorageClass, "manual", json!({"provisioner": "p"})).set(Deployment, "web", json!({"status": stalled}));
    assert_eq!(world.set(Event, "e", cloning(901)).found(), PENDING);
    assert_eq!(world.set(Event, "e", cloning(600)).found(), [""; 0]);
    assert_eq!(world.report().pending, [Deployment.named("shop", "web").to_reference()]);
    assert_eq!(world.warn("data", "ProvisioningFailed", "disk full").found(), PENDING);
    assert_eq!(world.set(Event, "e", cloning(5)).found(), [""; 0]);
}

#[test]
fn a_broken_job_of_an_earlier_template_is_to_be_deleted() {
    let template = |image| json!({"template": {"spec": {"containers": [{"name": "c", "image": image}]}}});
    for (policy, image, code, text) in [
        ("Forbid", "i:2", "cronjob-not-running", "delete job run"),
        ("Allow", "i:2", "image-unavailable", "delete job run"),
        ("Forbid", "i:1", "image-unavailable", "edit cronjob backup"),
    ] {
        check(&[&format!("{code} CronJob/backup")], text, |it| {
            let spec =
                json!({"schedule": "0 3 * * *", "concurrencyPolicy": policy, "jobTemplate": {"spec": template(image)}});
            it.set(CronJob, "backup", json!({"spec": spec, "status": {"active": [{}]}}));
            let metadata = json!({"ownerReferences": controller(CronJob, "backup")});
            it.set(Job, "run", json!({"metadata": metadata, "spec": template("i:1"), "status": {"active": 1}}));
            it.set(Pod, "web-0", json!({"metadata": {"ownerReferences": controller(Job, "run")}}));
            it.container("web-0", "Pending", json!({"state": {"waiting": {"reason": "ErrImagePull"}}}))
        });
    }
}

#[test]
fn a_short_starting_deadline_is_a_problem_once_it_is_certain() {
    let cron = |seconds, zone: Option<&str>| json!({"spec": {"schedule": "* * * * *", "startingDeadlineSeconds": seconds, "timeZone": zone}});
    let problem = ["cronjob-not-running CronJob/backup"];
    check(&problem, "startingDeadlineSeconds is 0", |it| it.set(CronJob, "backup", cron(0, None)));
    check(&problem, "startingDeadlineSeconds is 5", |it| it.set(CronJob, "backup", cron(5, Some("UTC"))));
    check(&["advice cronjob-not-running CronJob/backup"], "may miss", |it| it.set(CronJob, "backup", cron(9, None)));
    check(&[], "", |it| it.set(CronJob, "backup", cron(10, None)));
}

#[test]
fn a_peer_that_matches_nothing_may_lack_a_namespace_selector() {
    let from = |peer: Value| json!({"spec": {"podSelector": {}, "policyTypes": ["Ingress"], "ingress": [{}, {"from": [peer]}]}});
    let app = |name| json!({"matchLabels": {"app": name}});
    check(&["advice selects-no-pod NetworkPolicy/p"], "add a namespaceSelector", |it| {
        it.set(NetworkPolicy, "p", from(json!({"podSelector": app("front")})))
    });
    for peer in [json!({"podSelector": app("web")}), json!({"podSelector": app("front"), "namespaceSelector": {}})] {
        check(&[], "", |it| it.set(NetworkPolicy, "p", from(peer)));
    }
}

#[test]
fn a_pod_whose_port_gives_no_result_is_not_called_ok() {
    let mut world = World { listening: Vec::new(), ..World::shop() };
    let target = Target::Url { is_https: false, host: "web.test".into(), port: 80, path: "/".into() };
    let trace = world.snapshot(None).trace(&target).unwrap();
    assert_eq!(trace.links.iter().find(|link| link.object.name == "web-0").unwrap().state, LinkState::Unchecked);
    let reason = &trace.report.unchecked[0].reason;
    assert!(reason.contains("port 8080 of pod shop/web-0") && !reason.contains("64"), "{reason}");
    (0..64).for_each(|index| _ = world.application(&format!("app{index}"), 1));
    assert!(world.report().unchecked[0].reason.contains("at most 64"));
}

fn autoscaler(reason: &str, message: &str) -> Value {
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    json!({"spec": {"scaleTargetRef": target}, "status": {"conditions": [condition("ScalingActive", "False", reason, message)]}})
}

#[test]
fn two_autoscalers_of_one_target_are_one_finding() {
    check(&["autoscaler-conflict HorizontalPodAutoscaler/b"], "delete horizontalpodautoscaler b", |it| {
        it.set(HorizontalPodAutoscaler, "a", autoscaler("AmbiguousSelector", ""));
        it.set(HorizontalPodAutoscaler, "b", autoscaler("AmbiguousSelector", ""))
    });
}

#[test]
fn a_missing_metrics_api_is_named() {
    for (reason, api) in [("FailedGetPodsMetric", "custom"), ("FailedGetExternalMetric", "external")] {
        let text = format!("metric hits: nothing serves the API {api}.metrics.k8s.io |");
        check(&["autoscaler-metric-missing HorizontalPodAutoscaler/a"], &text, |it| {
            let message = "unable to get metric hits: the API server returned 404: 404 page not found";
            it.set(HorizontalPodAutoscaler, "a", autoscaler(reason, message))
        });
    }
}

#[test]
fn a_stuck_update_is_told_from_an_outage() {
    let revision = |number| json!({"metadata": {"annotations": {"deployment.kubernetes.io/revision": number}}});
    let mut world = World::shop();
    world.set(Deployment, "web", revision("2")).set(ReplicaSet, "web-r", revision("1"));
    let new = json!({"metadata": {"ownerReferences": controller(Deployment, "web")}, "status": {"replicas": 1}});
    world.set(ReplicaSet, "new", revision("2")).set(ReplicaSet, "new", new);
    world.set(Pod, "new-0", json!({"metadata": {"ownerReferences": controller(ReplicaSet, "new")}}));
    let finding = unscheduled(&mut world, "new-0", "2 Insufficient cpu.").report().findings.remove(0);
    assert!(finding.what.ends_with("cpu; only the update is stuck, and earlier replicas still serve"), "{finding:?}");
    assert!(["maxSurge: 0", "rollout undo"].iter().all(|it| finding.remedy.contains(it)), "{finding:?}");
    assert!(finding.remedy.ends_with(": coracle kubectl -n shop edit deployment web"), "{finding:?}");
    let remedy = unscheduled(&mut world, "new-0", "node affinity/selector").report().findings.remove(0).remedy;
    assert!(remedy.contains("rollout undo") && !remedy.contains("maxSurge"), "{remedy}");
    world.set(ReplicaSet, "web-r", json!({"status": {"readyReplicas": 0}}));
    assert!(!world.report().findings[0].what.contains("still serve"));
}

#[test]
fn a_readiness_probe_is_shown_with_its_port_and_path() {
    check(&["readiness-probe-failing Deployment/web"], "(port 8080, path /healthz)", |it| {
        let probe = json!({"httpGet": {"port": 8080, "path": "/healthz?token=a"}});
        it.set(Pod, "web-0", json!({"spec": {"containers": [{"name": "c", "readinessProbe": probe}]}}));
        it.container("web-0", "Running", json!({"state": {"running": {"startedAt": ago(900)}}}))
    });
}

#[test]
fn a_migration_is_shown_until_it_is_finished_with_the_nodes_that_are_missing() {
    use coracle_apimachinery::migration;
    let marked = |key: &str, value: &str| json!({"metadata": {"annotations": {key: value}}});
    check(&["node-not-migrated Node/n2"], "migrate --status", |it| {
        it.set(Node, "n2", marked(migration::PENDING, "true"))
    });
    check(&["advice migration-unfinished Namespace/kube-system"], "k3s v1.35.1+k3s1", |it| {
        it.set(Namespace, "kube-system", marked(migration::FROM, "v1.35.1+k3s1"))
    });
}

#[test]
fn the_prefix_of_containerd_is_advised_once_where_grafanas_collector_lacks_it() {
    let found = |image: &str, id: &str| {
        let mut world = World::shop();
        world.set(DaemonSet, "logs", json!({}));
        let pod = json!({
            "metadata": {"ownerReferences": controller(DaemonSet, "logs")},
            "spec": {"nodeName": "n1", "containers": [{"name": "c", "image": image}]},
            "status": {"phase": "Running", "conditions": [condition("Ready", "True", "", "")],
                "containerStatuses": [{"name": "c", "ready": true, "containerID": id}]},
        });
        world.set(Pod, "logs-a", pod.clone()).set(Pod, "logs-b", pod).found()
    };
    for image in ["grafana/alloy", "mirror:5000/grafana/alloy:v1.8.1", "docker.io/grafana/agent@sha256:0"] {
        assert_eq!(found(image, "coracle://1"), ["advice collector-needs-id-prefix DaemonSet/logs"], "{image}");
    }
    assert_eq!(found("grafana/alloy", "containerd://1"), [""; 0]);
    assert_eq!(found("grafana/alloy-operator:1", "coracle://1"), [""; 0]);
}

#[test]
fn the_advice_on_ids_lasts_while_a_container_on_the_node_of_a_collector_has_the_old_prefix() {
    let running = |id: &str, age: i64| {
        let status =
            json!({"name": "c", "ready": true, "containerID": id, "state": {"running": {"startedAt": ago(age)}}});
        json!({"status": {"containerStatuses": [status]}})
    };
    let collector = json!({
        "metadata": {"ownerReferences": controller(DaemonSet, "logs")},
        "spec": {"nodeName": "n1", "containers": [{"name": "c", "image": "grafana/alloy"}]},
        "status": {"phase": "Running", "conditions": [condition("Ready", "True", "", "")]},
    });
    let mut world = World::shop();
    world.set(Pod, "logs-a", collector).set(Pod, "logs-a", running("containerd://1", 1000));
    for (age, advises_setting) in [(2000, false), (900, true)] {
        let report = world.set(Pod, "web-0", running("coracle://2", age)).report();
        let remedy = &report.findings[0].remedy;
        assert!(remedy.ends_with("such as shop/web-0"), "{remedy}");
        assert_eq!(remedy.contains("container-id-prefix"), advises_setting, "{remedy}");
    }
    assert_eq!(world.set(Pod, "web-0", json!({"spec": {"nodeName": "n2"}})).found(), [""; 0]);
}
