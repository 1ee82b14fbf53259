//! Connections and API requests of pods that have failed.

use coracle_common::evidence::Evidence;
use coracle_common::evidence::connection::{Connection, Outcome, Peer};
use coracle_common::evidence::refusal::{Refusal, Request};
use serde_json::json;

use super::{World, ago, summary};
use crate::{Kind, Report, Snapshot, Target};

const NONE: [&str; 0] = [];
const CRASH: &str = "crash-loop Deployment/web";
const DB: &str = "10.42.0.3";
const DB_SERVICE: &str = "10.43.0.3";

/// `web`, and `db`, which has no route.
fn world() -> World {
    let mut world = World::shop();
    world.application("db", 1).remove(Kind::Ingress);
    world.set(Kind::Pod, "db-0", json!({"status": {"podIP": DB}}));
    world.set(Kind::Service, "db", json!({"spec": {"clusterIP": DB_SERVICE}}));
    world
}

fn isolate(world: &mut World, app: &str, direction: &str) {
    let spec = json!({"podSelector": {"matchLabels": {"app": app}}, "policyTypes": [direction]});
    world.set(Kind::NetworkPolicy, app, json!({"spec": spec}));
}

fn connection(outcome: Outcome, address: &str, port: u16) -> Connection {
    let peer = if address == DB { Peer::Pod } else { Peer::Other };
    let (namespace, pod, protocol) = ("shop".into(), "web-0".into(), "TCP".into());
    Connection { namespace, pod, address: address.into(), peer, protocol, port, outcome, age: 21 }
}

fn observed(world: &World, evidence: Evidence) -> Snapshot {
    let mut snapshot = world.snapshot(None);
    snapshot.add_evidence(evidence);
    snapshot
}

fn after(world: &World, entry: &Connection) -> Report {
    observed(world, Evidence { failed_connections: vec![entry.clone()], ..Evidence::default() }).diagnose()
}

fn refusal(verb: &str, resource: &str) -> Refusal {
    let request = Request {
        account: "default".into(),
        pod: "web-0".into(),
        verb: verb.into(),
        version: "v1".into(),
        resource: resource.into(),
        scope: "shop".into(),
        ..Request::default()
    };
    Refusal { namespace: "shop".into(), request, is_unknown_kind: false, count: 1, age: 21 }
}

fn refused(world: &World, refusals: &[Refusal]) -> Report {
    observed(world, Evidence { refusals: refusals.to_vec(), ..Evidence::default() }).diagnose()
}

#[test]
fn a_drop_names_its_policy_and_is_advice_unless_the_client_fails() {
    let mut world = world();
    let entry = connection(Outcome::DroppedAtDestination, DB, 8080);
    assert_eq!(summary(&after(&world, &entry)), NONE, "the policy is gone");
    isolate(&mut world, "db", "Ingress");
    let report = after(&world, &entry);
    assert_eq!(summary(&report), ["advice connection-dropped Deployment/web"]);
    let expected = "deployment shop/web cannot connect to TCP port 8080 of deployment shop/db: \
                    no ingress rule of networkpolicy shop/db allows it";
    assert_eq!(report.findings[0].what, expected);
    let old = Connection { age: 121, ..entry.clone() };
    assert_eq!(summary(&after(&world, &old)), NONE);

    world.crash("web-0");
    let report = after(&world, &entry);
    assert_eq!(summary(&report), ["connection-dropped Deployment/web"]);
    assert!(report.findings[0].what.contains("keeps crashing"));
    assert_eq!(summary(&after(&world, &old)), [CRASH], "the run that failed began later");
    let end = json!({"exitCode": 1, "startedAt": ago(125), "finishedAt": ago(120)});
    let state = json!({"waiting": {"reason": "CrashLoopBackOff"}});
    world.container("web-0", "Running", json!({"state": state, "lastState": {"terminated": end}}));
    assert_eq!(summary(&after(&world, &old)), ["connection-dropped Deployment/web"]);
}

#[test]
fn an_attempt_of_an_earlier_pod_or_with_a_known_cause_explains_nothing() {
    let mut world = world();
    let entry = connection(Outcome::NoPod, "10.42.0.99", 0);
    assert_eq!(summary(&after(&world, &entry)), ["advice address-unused Deployment/web"]);
    assert_eq!(summary(&after(&world, &connection(Outcome::NoPod, DB, 0))), NONE);
    let waiting = json!({"state": {"waiting": {"reason": "CreateContainerConfigError"}}});
    let found = summary(&after(world.clone().container("web-0", "Pending", waiting), &entry));
    assert_eq!(found, ["container-config-invalid Deployment/web", "advice address-unused Deployment/web"]);
    world.set(Kind::Pod, "web-0", json!({"metadata": {"creationTimestamp": ago(5)}}));
    assert_eq!(summary(&after(&world, &entry)), NONE);
}

#[test]
fn dropped_queries_are_reported_once() {
    let mut world = world();
    isolate(&mut world, "web", "Egress");
    let entry = Connection { peer: Peer::Dns, ..connection(Outcome::EgressDropped, "10.43.0.10", 53) };
    assert_eq!(summary(&after(&world, &entry)), ["advice dns-denied NetworkPolicy/web"]);
    world.crash("web-0");
    assert_eq!(summary(&after(&world, &entry))[0], "connection-dropped Deployment/web");
    world.set(Kind::NetworkPolicy, "web", json!({"spec": {"egress": [{"to": [{"podSelector": {}}]}]}}));
    assert_eq!(summary(&after(&world, &entry)), ["dns-denied NetworkPolicy/web"]);
}

#[test]
fn a_stranger_who_is_kept_out_explains_no_failure() {
    let mut world = world();
    isolate(&mut world, "web", "Ingress");
    let from_node = connection(Outcome::IngressDropped, "10.42.0.1", 8080);
    assert_eq!(summary(&after(&world, &from_node)), ["advice connection-dropped Deployment/web"]);
    assert_eq!(summary(&after(&world, &Connection { protocol: "UDP".into(), ..from_node })), NONE);
    world.crash("web-0");
    let found = |port| summary(&after(&world, &connection(Outcome::IngressDropped, "192.0.2.7", port)));
    assert_eq!(found(8080), [CRASH, "advice connection-dropped Deployment/web"]);
    assert_eq!(found(22), [CRASH]);
}

#[test]
fn a_refused_connection_leads_to_the_port_or_the_fault_of_its_service() {
    let mut world = world();
    let entry = connection(Outcome::NoService, DB_SERVICE, 80);
    assert_eq!(summary(&after(&world, &entry)), NONE);
    let mut idle = world.clone();
    idle.remove(Kind::Pod).application("web", 1).application("db", 0).remove(Kind::Ingress);
    assert_eq!(summary(&after(&idle, &entry)), ["advice address-unused Deployment/web"]);
    let report = after(&world, &Connection { port: 8080, ..entry.clone() });
    let expected = "deployment shop/web connects to TCP port 8080 of service shop/db, which has only TCP port 80";
    assert_eq!(report.findings[0].what, expected);
    world.crash("web-0");
    assert_eq!(summary(&after(&world, &entry)), ["address-unused Deployment/web"]);
    world.crash("db-0");
    assert_eq!(summary(&after(&world, &entry)), ["crash-loop Deployment/db"]);
}

#[test]
fn the_advice_about_a_backend_is_shown_with_a_caller_that_fails() {
    let found = |world: &World| {
        let stale = Connection { pod: "db-0".into(), ..connection(Outcome::NoPod, "10.42.0.99", 0) };
        let calls = vec![connection(Outcome::Connected, DB_SERVICE, 80)];
        let snapshot = observed(world, Evidence { calls, failed_connections: vec![stale], ..Evidence::default() });
        let web = Target::Object { kind: Kind::Deployment, namespace: "shop".into(), name: "web".into() };
        summary(&snapshot.trace(&web).unwrap().report)
    };
    assert_eq!(found(&world()), NONE);
    assert_eq!(found(world().crash("web-0")), [CRASH, "advice address-unused Deployment/db"]);
}

#[test]
fn a_refusal_names_the_account_and_the_rule_that_would_allow_it() {
    let mut world = world();
    let refusals = [refusal("watch", "pods"), refusal("list", "pods"), refusal("list", "*"), refusal("get", "a]\n")];
    let report = refused(&world, &refusals);
    assert_eq!(summary(&report), ["advice api-request-refused Deployment/web"]);
    let finding = &report.findings[0];
    let actions = "account default may not list pods in the namespace shop, watch pods in the namespace shop";
    assert!(finding.what.ends_with(actions), "{}", finding.what);
    let rule = r#"to a Role in shop with {apiGroups: [""], resources: [pods], verbs: [list, watch]}"#;
    assert!(finding.remedy.ends_with(rule), "{}", finding.remedy);
    assert_eq!(summary(&refused(world.crash("web-0"), &refusals)), ["api-request-refused Deployment/web"]);
}

#[test]
fn a_refused_look_at_the_namespace_explains_only_a_log_that_mentions_it() {
    let mut world = world();
    world.crash("web-0");
    for (line, expected) in [
        ("Error from server (NotFound): pods \"db\" not found", CRASH),
        ("Error from server (Forbidden): namespaces is forbidden", "api-request-refused Deployment/web"),
    ] {
        let mut snapshot =
            observed(&world, Evidence { refusals: vec![refusal("get", "namespaces")], ..Evidence::default() });
        let log = snapshot.logs().pop().unwrap();
        snapshot.add_log(log, line);
        assert_eq!(summary(&snapshot.diagnose())[0], expected);
    }
}

#[test]
fn a_refusal_ends_with_its_pod_and_belongs_to_the_account_if_it_has_none() {
    let mut entry = refusal("list", "pods");
    entry.request.pod = "replaced".into();
    assert_eq!(summary(&refused(&world(), &[entry.clone()])), NONE);
    entry.request.pod.clear();
    assert_eq!(summary(&refused(&world(), &[entry])), ["advice api-request-refused ServiceAccount/default"]);
}

#[test]
fn an_unknown_kind_explains_a_failure_but_the_search_for_a_group_does_not() {
    let unknown = |resource| [Refusal { is_unknown_kind: true, ..refusal("list", resource) }];
    let advice = "advice api-kind-unknown Deployment/web";
    let mut world = world();
    assert_eq!(summary(&refused(&world, &unknown("widgets"))), [advice]);
    assert_eq!(summary(&refused(&world, &unknown(""))), NONE);
    world.crash("web-0");
    assert_eq!(summary(&refused(&world, &unknown("widgets"))), ["api-kind-unknown Deployment/web"]);
    assert_eq!(summary(&refused(&world, &unknown(""))), [CRASH, advice]);
}
