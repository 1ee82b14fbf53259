//! Applications with ready pods whose requests fail.

use coracle_common::evidence::Evidence;
use coracle_common::evidence::responses::{Cause, Confirmation, Failures, Responses};
use serde_json::json;

use super::{World, ago, summary};
use crate::{Kind, Snapshot, Target};

const PROBLEM: [&str; 1] = ["requests-failing Deployment/web"];
const NONE: [&str; 0] = [];

/// What one node reports about `web` after 90 s of errors.
fn failing() -> Responses {
    let confirmation = Some(Confirmation { status: 500, cause: Cause::Response });
    Responses {
        namespace: "shop".into(),
        service: "web".into(),
        route_kind: "Ingress".into(),
        route: "web".into(),
        requests: 9,
        errors: 9,
        failures: Some(Failures { first: 90, last: 0, status: 500, confirmation, is_front_only: false }),
        ..Responses::default()
    }
}

fn changed(change: fn(&mut Failures)) -> Responses {
    let mut entry = failing();
    change(entry.failures.as_mut().unwrap());
    entry
}

fn observed(world: &World, responses: Vec<Responses>) -> Snapshot {
    let mut snapshot = world.snapshot(None);
    snapshot.add_evidence(Evidence { responses, ..Evidence::default() });
    snapshot
}

fn found(world: &World, responses: Vec<Responses>) -> Vec<String> {
    summary(&observed(world, responses).diagnose())
}

fn deployment(name: &str) -> Target {
    Target::Object { kind: Kind::Deployment, namespace: "shop".into(), name: name.into() }
}

#[test]
fn failing_requests_are_a_problem_of_their_workload_and_quote_its_log() {
    let mut world = World::shop();
    world.application("other", 1);
    let mut snapshot = observed(&world, vec![failing()]);
    let log = snapshot.logs().pop().unwrap();
    snapshot.add_log(log, "OperationalError: readonly database\nGET / 500 Internal Server Error\n");
    let report = snapshot.trace(&deployment("web")).unwrap().report;
    assert_eq!(summary(&report), PROBLEM);
    let expected = "deployment shop/web has failed its requests through ingress shop/web for 90 s without a success: \
                    it responds with 500; its log has: OperationalError: readonly database";
    assert_eq!(report.findings[0].what, expected);
    let affected: Vec<String> = report.findings[0].affected.iter().map(ToString::to_string).collect();
    assert_eq!(affected, ["ingress shop/web", "service shop/web"]);
    assert_eq!(report.traffic.unwrap()[0].totals.requests, 9);

    let other = snapshot.trace(&deployment("other")).unwrap().report;
    assert_eq!(summary(&other), NONE);
    assert_eq!(other.traffic, Some(Vec::new()));
    assert_eq!(world.report().traffic, None);
}

#[test]
fn failures_must_last_and_be_confirmed() {
    let world = World::shop();
    assert_eq!(found(&world, vec![changed(|it| it.last = 31)]), NONE);
    let elsewhere = |age| Responses { last_success: Some(age), failures: None, ..failing() };
    assert_eq!(found(&world, vec![failing(), elsewhere(59)]), NONE);
    assert_eq!(found(&world, vec![failing(), elsewhere(60)]), PROBLEM);
    let mut unconfirmed = changed(|it| (it.confirmation, it.last) = (None, 20));
    assert_eq!(found(&world, vec![unconfirmed.clone()]), ["advice requests-failing Deployment/web"]);
    unconfirmed.failures = unconfirmed.failures.map(|it| Failures { first: 500, last: 301, ..it });
    assert_eq!(found(&world, vec![unconfirmed]), NONE);
    assert_eq!(found(&world, vec![changed(|it| (it.first, it.last) = (400, 300))]), PROBLEM);
    let without_visitors = changed(|it| (it.first, it.last) = (2000, 1800));
    assert_eq!(found(&world, vec![without_visitors]), ["advice requests-failing Deployment/web"]);
}

#[test]
fn a_connection_that_times_out_has_another_remedy_than_one_that_is_refused() {
    for (status, remedy) in [(502, "listen on 0.0.0.0"), (504, "backend protocol")] {
        let mut entry = failing();
        entry.failures.as_mut().unwrap().confirmation = Some(Confirmation { status, cause: Cause::Connection });
        let report = observed(&World::shop(), vec![entry]).diagnose();
        assert!(report.findings[0].remedy.contains(remedy), "{}", report.findings[0].remedy);
    }
}

#[test]
fn neither_a_new_pod_nor_a_workload_without_pods_is_blamed() {
    let mut world = World::shop();
    let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": ago(30)});
    world.set(Kind::Pod, "web-0", json!({"status": {"conditions": [ready]}}));
    assert_eq!(found(&world, vec![failing()]), NONE);
    world.remove(Kind::Pod).application("web", 0);
    assert_eq!(found(&world, vec![failing()]), ["advice requests-failing Deployment/web"]);
}

#[test]
fn only_a_fault_on_the_way_of_the_requests_explains_them() {
    let mut world = World::shop();
    world.listening = vec![1];
    assert_eq!(found(&world, vec![failing()]), ["target-port-mismatch Service/web"]);

    let mut world = World::shop();
    world.set(Kind::Service, "web", json!({"spec": {"type": "LoadBalancer"}}));
    world.application("web", 2).crash("web-1");
    let expected = [PROBLEM[0], "crash-loop Deployment/web", "load-balancer-pending Service/web"];
    assert_eq!(found(&world, vec![failing()]), expected);
}

#[test]
fn a_backend_without_pods_is_a_problem_of_its_service_or_route() {
    let mut world = World::shop();
    let authentication = Responses { service: String::new(), is_authentication: true, ..failing() };
    assert_eq!(found(&world, vec![authentication]), ["requests-failing Ingress/web"]);
    world.set(Kind::Service, "web", json!({"spec": {"selector": null}}));
    let labels = json!({"kubernetes.io/service-name": "web"});
    world.set(Kind::EndpointSlice, "web", json!({"metadata": {"labels": labels}, "endpoints": [{}]}));
    assert_eq!(found(&world, vec![failing()]), ["requests-failing Service/web"]);
}
