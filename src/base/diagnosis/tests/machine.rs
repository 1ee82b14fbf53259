//! What the kubelet's evidence explains, and what it does not.

use coracle_common::evidence::Evidence;
use serde_json::{Value, json};

use super::{World, ago, summary};
use crate::{Kind, Snapshot};

const NONE: [&str; 0] = [];

/// The snapshot with one entry about the pod `web-0`, as a node sends it.
fn observed(world: &World, kind: &str, mut entry: Value) -> Snapshot {
    super::merge(&mut entry, json!({"namespace": "shop", "pod": "web-0", "container": "c"}));
    let mut snapshot = world.snapshot(None);
    snapshot.add_evidence(serde_json::from_value::<Evidence>(json!({kind: [entry]})).unwrap());
    snapshot
}

fn found(world: &World, kind: &str, entry: Value) -> Vec<String> {
    summary(&observed(world, kind, entry).diagnose())
}

fn limited() -> World {
    let container = json!({"name": "c", "image": "i:1", "ports": [{"containerPort": 8080}],
        "resources": {"limits": {"cpu": "15m", "memory": "64Mi"}}, "livenessProbe": {"httpGet": {"port": 8080}},
        "envFrom": [{"secretRef": {"name": "db"}}]});
    let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    let claim = json!({"spec": {"resources": {"requests": {"storage": "1Gi"}}}, "status": {"phase": "Bound"}});
    let mut world = World::shop();
    world.set(Kind::Secret, "db", json!({})).set(Kind::PersistentVolumeClaim, "data", claim);
    world.set(Kind::Service, "web", json!({"spec": {"clusterIP": "10.43.0.5"}}));
    world.set(Kind::Pod, "web-0", json!({"spec": {"containers": [container], "volumes": volumes}}));
    world
}

fn crashing() -> World {
    limited().crash("web-0").clone()
}

fn killed_by_probe(failure: &str) -> World {
    let mut world = crashing();
    world.warn("web-0", "Unhealthy", &format!("Liveness probe failed: {failure}"));
    world.warn("web-0", "Killing", "Container c failed liveness probe, will be restarted");
    world
}

#[test]
fn throttling_is_advice_unless_a_run_was_too_slow_for_its_probe() {
    let entry =
        |seconds: u64, has_ended: bool| json!({"observed": {"percent": 98, "seconds": seconds, "hasEnded": has_ended}});
    assert_eq!(found(&limited(), "throttling", entry(15, false)), NONE);
    assert_eq!(found(&limited(), "throttling", entry(90, false)), ["advice cpu-throttled Deployment/web"]);
    assert_eq!(found(&crashing(), "throttling", entry(15, true)), ["crash-loop Deployment/web"]);

    let slow = killed_by_probe("dial tcp 10.42.0.2:8080: connect: connection refused");
    let report = observed(&slow, "throttling", entry(15, true)).diagnose();
    assert_eq!(summary(&report), ["cpu-throttled Deployment/web"]);
    assert!(report.findings[0].what.contains("CPU limit of 15m"), "{}", report.findings[0].what);
    let probe = ["liveness-probe-failing Deployment/web"];
    assert_eq!(found(&slow, "throttling", entry(15, false)), probe);
    assert_eq!(found(&killed_by_probe("HTTP probe failed with statuscode: 404"), "throttling", entry(15, true)), probe);
    let mut replaced = slow;
    replaced.set(Kind::Pod, "web-0", json!({"metadata": {"creationTimestamp": ago(100)}}));
    assert_eq!(found(&replaced, "throttling", json!({"age": 200, "observed": {"hasEnded": true}})), probe);
}

#[test]
fn killed_processes_are_a_problem_while_they_recur() {
    let found = |occasions: u64, age: u64| {
        found(&limited(), "kills", json!({"age": age, "observed": {"processes": 9, "occasions": occasions}}))
    };
    assert_eq!(found(1, 10), ["advice processes-killed Deployment/web"]);
    assert_eq!(found(3, 10), ["processes-killed Deployment/web"]);
    assert_eq!(found(3, 1000), ["advice processes-killed Deployment/web"]);
}

#[test]
fn a_full_claim_is_a_problem_of_its_namespace_and_explains_a_crash_only_without_any_room() {
    let entry =
        |available: u64| json!({"medium": "claim", "volume": "data", "capacity": 1_u64 << 40, "available": available});
    let full = "full-volumes PersistentVolumeClaim/data";
    assert_eq!(found(&limited(), "volumes", entry(0)), [full]);
    assert_eq!(found(&crashing(), "volumes", entry(0)), [full]);
    assert_eq!(found(&crashing(), "volumes", entry(1 << 30)), ["crash-loop Deployment/web", full]);
    assert_eq!(found(&limited(), "volumes", json!({"medium": "claim", "volume": "of-another-pod"})), NONE);
}

#[test]
fn a_missing_volume_is_a_problem_without_a_pod_and_its_command_fits_its_backups() {
    let mut world = World::shop();
    for name in ["a", "b", "c", "new"] {
        world.set(
            Kind::PersistentVolumeClaim,
            name,
            json!({"spec": {"volumeName": name}, "status": {"phase": "Bound"}}),
        );
    }
    let entries = [("a", "a", true), ("b", "b", true), ("c", "c", false), ("new", "earlier", true)];
    let entries = entries.map(|(claim, volume, has_backup)| {
        json!({"namespace": "shop", "claim": claim, "volume": volume, "isProvisioned": true, "hasBackup": has_backup})
    });
    let mut snapshot = world.snapshot(None);
    snapshot.add_evidence(serde_json::from_value(json!({"missingVolumes": entries})).unwrap());
    let report = snapshot.diagnose();
    assert_eq!(summary(&report), ["a", "b", "c"].map(|name| format!("volume-missing PersistentVolumeClaim/{name}")));
    assert!(report.findings[0].remedy.ends_with("coracle volume restore shop/a shop/b"), "{:?}", report.findings[0]);
    assert!(report.findings[2].remedy.ends_with("coracle volume restore shop/c --empty"), "{:?}", report.findings[2]);
}

#[test]
fn a_pod_on_a_replaced_machine_gets_the_restore_at_once() {
    let missing = "volume-missing PersistentVolumeClaim/data";
    let refusal = "is empty on this new machine: mount its disk, or run `coracle volume restore shop/data`";
    for phase in ["Pending", "Running"] {
        let mut world = limited();
        world.container("web-0", phase, json!({"state": {"waiting": {"reason": "ContainerCreating"}}}));
        let unready = json!({"type": "Ready", "status": "False", "lastTransitionTime": ago(22)});
        world.set(Kind::Pod, "web-0", json!({"status": {"conditions": [unready]}}));
        let report = world.warn("web-0", "FailedMount", refusal).report();
        assert_eq!(summary(&report), [missing], "{phase}");
        assert_eq!(report.findings[0].command.as_deref(), Some("coracle volume restore shop/data"));
    }
    assert_eq!(limited().warn("web-0", "FailedMount", refusal).found(), NONE);

    let mut world = crashing();
    world.set(Kind::PersistentVolumeClaim, "data", json!({"spec": {"volumeName": "pv"}}));
    assert_eq!(found(&world, "missingVolumes", json!({"claim": "data", "volume": "pv", "hasBackup": true})), [missing]);
}

#[test]
fn a_claim_that_cannot_grow_does_not_hide_why_its_pod_waits() {
    let mut world = limited();
    world.container("web-0", "Pending", json!({"state": {"waiting": {"reason": "InvalidImageName"}}}));
    let cause = world.found().remove(0);
    let failure = super::condition("ControllerResizeError", "True", "Infeasible", "");
    world.set(Kind::PersistentVolumeClaim, "data", json!({"status": {"conditions": [failure]}}));
    let found = world.found();
    assert!(found.contains(&cause), "{found:?}");
    assert!(found.contains(&"claim-resize-failing PersistentVolumeClaim/data".to_owned()), "{found:?}");
}

#[test]
fn a_full_volume_of_the_pod_is_advice_unless_the_pod_fails() {
    for medium in ["memory", "sharedMemory"] {
        assert_eq!(found(&limited(), "volumes", json!({"medium": medium})), ["advice pod-volume-full Deployment/web"]);
        assert_eq!(found(&crashing(), "volumes", json!({"medium": medium})), ["pod-volume-full Deployment/web"]);
    }
    assert_eq!(found(&limited(), "volumes", json!({"medium": "disk"})), NONE);
    assert_eq!(found(&crashing(), "volumes", json!({"medium": "disk"})), ["pod-volume-full Deployment/web"]);
}

#[test]
fn nothing_explains_a_probe_whose_path_is_wrong() {
    let world = killed_by_probe("HTTP probe failed with statuscode: 404");
    let expected = ["liveness-probe-failing Deployment/web", "advice pod-volume-full Deployment/web"];
    assert_eq!(found(&world, "volumes", json!({"medium": "memory"})), expected);
}

#[test]
fn a_peculiar_start_explains_a_crash_only_with_the_matching_complaint() {
    let newlines = json!([{"variable": "PASSWORD", "secret": "db", "key": "password"}]);
    for (start, healthy, failing) in [
        (json!({"foreignPlatform": "linux/s390x"}), "", "crash-loop, advice image-architecture"),
        (json!({"foreignPlatform": "linux/s390x", "complaints": ["format"]}), "", "image-architecture"),
        (json!({"complaints": ["format"]}), "", "image-architecture"),
        (json!({"overridden": ["WEB_PORT"]}), "advice service-variable", "service-variable"),
        (json!({"rejected": ["WEB_PORT"]}), "", "service-variable"),
        (json!({"newlines": newlines}), "advice secret-newline", "crash-loop, advice secret-newline"),
        (json!({"newlines": newlines, "complaints": ["value"]}), "advice secret-newline", "secret-newline"),
        (json!({"complaints": ["value", "future"]}), "", "crash-loop"),
        (json!({"complaints": ["sharedMemory"]}), "", "pod-volume-full"),
    ] {
        let codes =
            |world| found(&world, "starts", json!({"observed": start})).join(", ").replace(" Deployment/web", "");
        assert_eq!(codes(limited()), healthy, "{start}");
        assert_eq!(codes(crashing()), failing, "{start}");
    }
}

#[test]
fn a_log_that_the_caller_has_read_counts_as_a_complaint() {
    for (line, expected) in [
        ("ValueError: invalid literal for int(): 'tcp://10.43.0.5:80'", "service-variable Deployment/web"),
        ("ValueError: invalid literal for int(): 'tcp://10.43.0.6:80'", "crash-loop Deployment/web"),
        ("ERROR: could not resize shared memory segment: No space left on device", "pod-volume-full Deployment/web"),
    ] {
        let mut snapshot = crashing().snapshot(None);
        snapshot.add_evidence(Evidence::default());
        let log = snapshot.logs().pop().unwrap();
        snapshot.add_log(log, line);
        assert_eq!(summary(&snapshot.diagnose()), [expected], "{line}");
    }
}
