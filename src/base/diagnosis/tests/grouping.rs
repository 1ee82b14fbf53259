//! One cause is one finding, and what was not seen is not called healthy.

use coracle_common::findings::{Code, Finding, Reference, Severity};
use serde_json::json;

use super::{World, condition, summary};
use crate::Kind::*;

#[test]
fn a_dead_node_is_one_finding() {
    let mut world = World::shop();
    world.application("api", 40).crash("api-3");
    world.set(Node, "n1", json!({"status": {"conditions": [condition("Ready", "Unknown", "", "silent")]}}));
    let conditions = [condition("PodScheduled", "False", "Unschedulable", "1 Insufficient cpu")];
    world.set(
        Pod,
        "api-7",
        json!({"spec": {"nodeName": ""}, "status": {"phase": "Pending", "conditions": conditions}}),
    );
    for namespace in [None, Some("shop")] {
        let report = world.snapshot(namespace).diagnose();
        assert_eq!(summary(&report), ["node-unreachable Node/n1"]);
        let kinds: Vec<&str> = report.findings[0].affected.iter().map(|it| it.kind.as_str()).collect();
        assert_eq!(kinds[..7], ["Ingress", "Ingress", "Service", "Service", "Deployment", "Deployment", "Pod"]);
        assert_eq!(kinds.len(), 6 + 41);
    }
    assert!(world.snapshot(Some("elsewhere")).diagnose().findings.is_empty());
}

#[test]
fn a_node_that_an_isolated_server_misses_shows_that_failover_is_suspended() {
    for (reason, expected) in [("ServerIsolated", true), ("NodeStatusUnknown", false)] {
        let mut world = World::shop();
        world.set(Node, "n1", json!({"status": {"conditions": [condition("Ready", "Unknown", reason, "silent")]}}));
        let report = world.snapshot(None).diagnose();
        assert_eq!(summary(&report), ["node-unreachable Node/n1"]);
        assert_eq!(report.findings[0].what.contains("failover is suspended"), expected, "{reason}");
    }
}

#[test]
fn replicas_share_a_finding_and_many_findings_hide_no_other_kind() {
    let mut world = World::shop();
    let pulling = json!({"state": {"waiting": {"reason": "ErrImagePull", "message": "not found"}}});
    world.application("api", 12).crash("web-0");
    (0..12).for_each(|index| _ = world.container(&format!("api-{index}"), "Pending", pulling.clone()));
    assert_eq!(world.found(), ["image-unavailable Deployment/api", "crash-loop Deployment/web"]);
    for name in (0..80).map(|index| format!("a{index}")) {
        world.application(&name, 1).container(&format!("{name}-0"), "Pending", pulling.clone());
    }
    let shown = world.report().shortened();
    assert_eq!(summary(&shown)[49..], ["crash-loop Deployment/web", "more-findings"]);
    assert_eq!(shown.findings[50].what, "32 more problems");
}

#[test]
fn a_claim_is_the_cause_of_what_waits_for_it() {
    let mut world = World::shop();
    let spec = json!({"nodeName": "", "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]});
    world.set(Pod, "web-0", json!({"spec": spec, "status": {"phase": "Pending", "conditions": []}}));
    assert_eq!(world.found(), ["claim-missing Deployment/web"]);
    world.set(
        PersistentVolumeClaim,
        "data",
        json!({"spec": {"storageClassName": "gp2"}, "status": {"phase": "Pending"}}),
    );
    world.set(Deployment, "web", json!({"status": {"readyReplicas": 0}}));
    assert_eq!(world.found(), ["storage-class-missing PersistentVolumeClaim/data"]);
    assert_eq!(world.report().findings[0].severity, Severity::Critical);
}

#[test]
fn the_pods_of_a_webhook_are_the_cause_of_what_it_refuses_unless_it_refuses_them() {
    let mut world = World::shop();
    let service = json!({"namespace": "shop", "name": "web"});
    world.set(
        ValidatingWebhookConfiguration,
        "w",
        json!({"webhooks": [{"name": "h", "clientConfig": {"service": service}}]}),
    );
    world.set(MutatingWebhookConfiguration, "namesake", json!({"webhooks": [{"name": "h"}]}));
    let failure =
        [condition("ReplicaFailure", "True", "", "failed calling webhook \"h\": Post https://web.shop.svc:443")];
    let refused = json!({"spec": {"replicas": 1}, "status": {"replicas": 0, "conditions": failure}});
    world.application("api", 0).set(ReplicaSet, "api-r", refused.clone()).crash("web-0");
    assert_eq!(world.found(), ["crash-loop Deployment/web"]);
    assert!(world.report().findings[0].affected.iter().any(|it| it.name == "api"));
    world.remove(Pod).set(ReplicaSet, "web-r", refused);
    assert_eq!(world.found(), ["webhook-unavailable ValidatingWebhookConfiguration/w"]);
}

#[test]
fn the_leaders_findings_are_shown_once() {
    let mut world = World::shop();
    let annotations = json!({"nginx.ingress.kubernetes.io/auth-secret": "users", "coracle.io/ingress-addresses": ""});
    world.set(Ingress, "web", json!({"metadata": {"annotations": annotations}}));
    let closed = Finding::coded(Code::RouteClosed, "closed", "").about(Ingress.named("shop", "web").to_reference());
    world.route_findings = Some(vec![closed.clone().related_to(Reference::new("v1", "Secret", "shop", "users"))]);
    assert_eq!(world.found(), ["secret-missing Ingress/web"]);
    world.set(Secret, "users", json!({}));
    assert_eq!(world.found(), ["route-closed Ingress/web"]);
    let foreign = Finding::coded(Code::RouteClosed, "", "").about(Ingress.named("other", "web").to_reference());
    world.route_findings = Some(vec![foreign.related_to(Reference::new("v1", "Secret", "shop", "keys"))]);
    assert_eq!(world.snapshot(Some("shop")).diagnose().findings, []);
    world.route_findings = None;
    assert_eq!(world.report().unchecked[0].subject, "routes");
}

#[test]
fn what_cannot_be_read_is_unchecked_and_not_missing() {
    let mut world = World::shop();
    world.set(Pod, "web-0", json!({"spec": {"volumes": [{"name": "v", "secret": {"secretName": "keys"}}]}}));
    world.forbidden = vec![Secret, Service, Node, StorageClass, APIService];
    let report = world.snapshot(Some("shop")).diagnose();
    let subjects: Vec<&str> = report.unchecked.iter().map(|it| it.subject.as_str()).collect();
    assert_eq!((report.findings.len(), subjects), (0, vec!["nodes", "secrets", "services"]));
    let report = World::shop().set(Pod, "web-0", json!({"spec": {"containers": 7}})).report();
    assert_eq!((report.findings.len(), &*report.unchecked[0].subject), (0, "pods"));
}

#[test]
fn overlapping_selectors_cost_a_bounded_number_of_comparisons() {
    let mut world = World::shop();
    world.application("web", 600);
    (0..600)
        .for_each(|index| _ = world.set(Service, &format!("s{index}"), json!({"spec": {"selector": {"app": "web"}}})));
    assert_eq!(world.report().unchecked[0].subject, "selectors");
}

#[test]
fn a_tenant_causes_no_finding_about_other_objects_and_hides_none() {
    let mut world = World::shop();
    let metadata = json!({"namespace": "other", "ownerReferences": super::controller(Namespace, "shop")});
    world.set(Pod, "odd", json!({"metadata": {"namespace": "odd"}, "spec": {"containers": 7}}));
    world
        .set(Pod, "p", json!({"metadata": metadata, "spec": {"nodeName": "n1", "containers": [{"name": "c"}]}}))
        .crash("p");
    world.set(Service, "web", json!({"spec": {"selector": {"app": "wbe"}}}));
    assert_eq!(world.found(), ["selector-mismatch Service/web", "crash-loop Pod/p"]);
    assert!(world.snapshot(Some("shop")).diagnose().unchecked.is_empty());
    assert_eq!(world.report().unchecked[0].objects, [Namespace.named("", "odd").to_reference()]);
}

#[test]
fn a_node_publishes_no_command_and_no_code_of_the_rules() {
    let forged = Finding::coded(Code::SecretMissing, "broken", "run").with_command("reboot".to_owned());
    let annotations = json!({"coracle.io/findings": serde_json::to_string(&[forged]).unwrap()});
    let report = World::shop().set(Node, "n2", json!({"metadata": {"annotations": annotations}})).report();
    assert_eq!((summary(&report), &report.findings[0].command), (vec!["unclassified Node/n2".to_owned()], &None));
    assert_eq!(report.findings[0].remedy, "node n2 suggests: run: reboot");
}
