//! A finding belongs to what it harms, explains only what depends on it, and its remedy is that of the cause.

use coracle_common::findings::{Code, Finding, Severity};
use serde_json::json;

use super::situations::check;
use super::{World, ago, condition, summary};
use crate::Kind::{self, *};
use crate::cluster::Cluster;
use crate::faults::Fault;
use crate::{Report, Target, rules};

/// The application `web`, whose route Coracle serves and whose node has published the finding.
fn on_node_with(finding: Finding) -> World {
    let mut world = World::shop();
    let annotations = json!({"coracle.io/findings": serde_json::to_string(&[finding]).unwrap()});
    world.set(Node, "n1", json!({"metadata": {"annotations": annotations}}));
    world.set(Ingress, "web", json!({"metadata": {"annotations": {"coracle.io/ingress-addresses": ""}}}));
    world
}

/// The findings of the chain, and the state of its node.
fn traced(world: &World, kind: Kind, name: &str) -> Vec<String> {
    let namespace = kind.named("shop", name).namespace.to_owned();
    let trace = world.snapshot(None).trace(&Target::Object { kind, namespace, name: name.to_owned() }).unwrap();
    let nodes = trace.links.iter().filter(|link| link.object.kind == "Node");
    summary(&trace.report).into_iter().chain(nodes.map(|link| link.state.as_str().to_owned())).collect()
}

#[test]
fn a_warning_of_a_node_is_not_a_problem_of_its_applications() {
    let mut world = on_node_with(Finding::coded(Code::SecretsSwappable, "", ""));
    assert_eq!(traced(&world, Deployment, "web"), ["ok"]);
    assert_eq!(traced(&world, Node, "n1"), ["secrets-swappable Node/n1", "broken"]);
    assert_eq!(world.found(), ["secrets-swappable Node/n1"]);
    assert_eq!(traced(world.crash("web-0"), Deployment, "web"), ["crash-loop Deployment/web", "ok"]);
    let world = on_node_with(Finding::coded(Code::PeerUnreachable, "", ""));
    assert_eq!(traced(&world, Deployment, "web"), ["advice peer-unreachable Node/n1", "ok"]);
    let world = on_node_with(Finding { blocking: true, ..Finding::coded(Code::DiskReadOnly, "", "") });
    assert_eq!(traced(&world, Deployment, "web"), ["disk-read-only Node/n1", "broken"]);
}

#[test]
fn a_broken_proxy_is_a_problem_only_of_what_it_publishes() {
    let mut world = on_node_with(Finding::coded(Code::IngressProxyFailed, "", ""));
    assert_eq!(traced(&world, Deployment, "web"), ["ingress-proxy-failed Node/n1", "broken"]);
    // Another controller may serve the route of this one.
    assert_eq!(traced(world.application("api", 1), Deployment, "api"), ["advice ingress-proxy-failed Node/n1", "ok"]);
    assert_eq!(traced(world.remove(Ingress), Deployment, "web"), ["ok"]);
}

#[test]
fn a_node_under_pressure_explains_only_the_evictions_that_it_has_caused() {
    let evicted = |message: &str| {
        let mut world = World::shop();
        let conditions = [condition("Ready", "True", "", ""), condition("DiskPressure", "True", "", "")];
        world.set(Node, "n1", json!({"status": {"conditions": conditions}}));
        let status = json!({"phase": "Failed", "reason": "Evicted", "message": message});
        world.set(Pod, "lone", json!({"spec": {"nodeName": "n1"}, "status": status}));
        world
    };
    let world = evicted("The node was low on resource: ephemeral-storage. ");
    assert_eq!(traced(&world, Pod, "lone"), ["node-pressure Node/n1", "broken"]);
    assert_eq!(traced(&world, Deployment, "web"), ["advice node-pressure Node/n1", "ok"]);
    let world = evicted("Usage of EmptyDir volume \"v\" exceeds the limit \"1Mi\". ");
    assert_eq!(world.found(), ["node-pressure Node/n1", "pod-evicted Pod/lone"]);
    let growth = "claim log keeps growing beyond its 1 MiB and holds 30 MiB. Its data is kept.";
    let world = evicted(&format!("The node was low on resource: ephemeral-storage. The volume of {growth} "));
    assert_eq!(world.found(), ["node-pressure Node/n1", "pod-evicted Pod/lone"]);
    let report = world.report();
    let what = format!("pod shop/lone was stopped by the node n1, whose disk is nearly full: the volume of {growth}");
    assert_eq!(report.findings[1].what, what);
    assert!(report.findings[1].remedy.starts_with("delete files in that volume"), "{:?}", report.findings[1]);
}

#[test]
fn a_missing_external_address_breaks_neither_a_route_nor_a_webhook() {
    let mut world = World::shop();
    world.set(Service, "web", json!({"spec": {"type": "LoadBalancer"}}));
    let hook = json!({"name": "h", "clientConfig": {"service": {"namespace": "shop", "name": "web"}}});
    world.set(ValidatingWebhookConfiguration, "w", json!({"webhooks": [hook]}));
    assert_eq!(world.found(), ["load-balancer-pending Service/web"]);
    assert_eq!(*world.report().findings[0].affected, []);
}

#[test]
fn the_remedy_for_a_probe_depends_on_how_it_fails() {
    let refused = "dial tcp 10.42.0.2:80: connect: connection refused";
    let logs = "logs web-0 -c c";
    for (port, result, remedy, command) in [
        (8080, "HTTP probe failed with statuscode: 503", "the program itself reports a fault", logs),
        (8080, "HTTP probe failed with statuscode: 404", "set the probe's path", "edit"),
        (8080, "HTTP probe failed with statuscode: 401", "needs no login", "edit"),
        (8080, "Get \"http://10.42.0.2\": context deadline exceeded", "what the program waits for", logs),
        (8080, refused, "the program does not listen there", logs),
        (3000, refused, "which declares 8080", "edit"),
    ] {
        let probe = json!({"httpGet": {"port": port}});
        let container =
            json!({"name": "c", "ports": [{"containerPort": 8080}], "readinessProbe": probe, "livenessProbe": probe});
        let spec = json!({"spec": {"containers": [container]}});
        for text in [remedy, command] {
            check(&["readiness-probe-failing Deployment/web"], text, |it| {
                it.set(Pod, "web-0", spec.clone()).warn(
                    "web-0",
                    "Unhealthy",
                    &format!("Readiness probe failed: {result}"),
                );
                it.container("web-0", "Running", json!({"state": {"running": {"startedAt": ago(900)}}}))
            });
            check(&["liveness-probe-failing Deployment/web"], text, |it| {
                it.set(Pod, "web-0", spec.clone()).warn(
                    "web-0",
                    "Unhealthy",
                    &format!("Liveness probe failed: {result}"),
                );
                it.crash("web-0").warn("web-0", "Killing", "Container c failed liveness probe, will be restarted")
            });
        }
    }
}

/// The report with one observation of each of these kinds about every pod of `web`.
fn suspected(world: &World, codes: &[Code]) -> Report {
    let snapshot = world.snapshot(None);
    let cluster = Cluster::new(&snapshot);
    let mut faults = rules::apply(&cluster);
    for (code, pod) in codes.iter().flat_map(|code| snapshot.pods.iter().map(move |pod| (*code, pod))) {
        let owner = cluster.owner(pod);
        let symptom = faults.symptom(pod.id(), owner);
        faults.suspect(Fault::new(code, owner, "is odd", "correct the cause"), symptom);
    }
    Report::new(&cluster, faults.resolve(&cluster))
}

#[test]
fn an_observation_is_advice_unless_it_explains_a_failure() {
    let codes = [Code::ConnectionDropped, Code::ApiRequestRefused];
    let mut world = World::shop();
    world.application("web", 3);
    assert_eq!(summary(&suspected(&world, &codes[..1])), ["advice connection-dropped Deployment/web"]);
    let report = suspected(world.crash("web-1"), &codes);
    assert_eq!(summary(&report), ["connection-dropped Deployment/web", "advice api-request-refused Deployment/web"]);
    let finding = &report.findings[0];
    assert!(
        finding.what.starts_with("deployment shop/web is odd; as a likely result, it keeps crashing"),
        "{finding:?}"
    );
    assert_eq!((&*finding.remedy, finding.severity), ("correct the cause", Severity::Warning));
    assert_eq!(*finding.affected, [Pod.named("shop", "web-1").to_reference()]);
    // A program that never ran has not failed because of anything that was observed.
    let pulling = json!({"lastState": null, "state": {"waiting": {"reason": "ErrImagePull"}}});
    let report = suspected(world.container("web-1", "Pending", pulling), &codes[..1]);
    assert_eq!(summary(&report), ["image-unavailable Deployment/web", "advice connection-dropped Deployment/web"]);
}

#[test]
fn a_machine_without_evidence_is_unchecked_with_the_cause() {
    let mut snapshot = crate::Snapshot::new(super::NOW, Some("shop"));
    let evidence = serde_json::json!({"missing": [{"machine": "n2", "cause": "no response within 10 s"}]});
    snapshot.add_evidence(serde_json::from_value(evidence).unwrap());
    let gap = snapshot.diagnose().unchecked.pop().unwrap();
    assert_eq!([gap.subject, gap.reason], ["the evidence of n2", "no response within 10 s"]);
    assert_eq!(gap.objects, [coracle_common::findings::Reference::node("n2")]);
}
