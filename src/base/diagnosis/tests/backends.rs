//! A web server in front of an API in front of a database, of which only the first has a route.

use serde_json::{Value, json};

use super::{World, merge, summary};
use crate::{Kind, Report, Target};

const SYMPTOM: &str = "requests-failing Deployment/web";
const NGINX: &str = "10.42.0.1 - - [04/Jan/2027:10:00:00 +0000] \"GET / HTTP/1.1\" 500 21";

fn world() -> World {
    let mut world = World::shop();
    world.application("api", 1).application("db", 1).remove(Kind::Ingress).application("web", 1);
    for (name, number) in [("api", 3), ("db", 4)] {
        world.set(Kind::Pod, &format!("{name}-0"), json!({"status": {"podIP": format!("10.42.0.{number}")}}));
        world.set(Kind::Service, name, json!({"spec": {"clusterIP": format!("10.43.0.{number}")}}));
    }
    world
}

fn isolate(world: &mut World, app: &str, direction: &str) {
    let dns = json!([{"ports": [{"port": 53, "protocol": "UDP"}, {"port": 53}]}]);
    let spec = json!({"podSelector": {"matchLabels": {"app": app}}, "policyTypes": [direction], "egress": dns});
    world.set(Kind::NetworkPolicy, app, json!({"spec": spec}));
}

fn connection(pod: &str, outcome: &str, address: &str, peer: &str) -> Value {
    json!({"namespace": "shop", "pod": pod, "outcome": outcome, "address": address, "peer": peer, "protocol": "TCP", "port": 80})
}

fn responses(service: &str, status: u16, cause: &str) -> Value {
    let failures = json!({"first": 90, "status": status, "confirmation": {"status": status, "cause": cause}});
    json!({"namespace": "shop", "service": service, "routeKind": "Ingress", "route": service, "failures": failures})
}

/// The report about `web`, whose requests fail. `logs` are by `POD/CONTAINER`, and are read only if the rules request them.
fn report(world: &World, patch: Value, logs: &[(&str, &str)]) -> Report {
    let calls =
        [connection("web-0", "connected", "10.43.0.3", "other"), connection("api-0", "connected", "10.42.0.4", "pod")];
    let mut evidence = json!({"responses": [responses("web", 500, "response")], "calls": calls});
    merge(&mut evidence, patch);
    let web = Target::Object { kind: Kind::Deployment, namespace: "shop".into(), name: "web".into() };
    let mut snapshot = world.snapshot(None);
    snapshot.set_focus(web.clone());
    snapshot.quote_output();
    snapshot.add_evidence(serde_json::from_value(evidence).unwrap());
    for log in snapshot.logs() {
        let own = format!("{}/{}", log.pod, log.container);
        let is_read = |name: &str| name == own || (log.since_seconds.is_none() && name == format!("{own} long ago"));
        if let Some((_, tail)) = logs.iter().find(|(name, _)| is_read(name)) {
            snapshot.add_log(log, tail);
        }
    }
    snapshot.trace(&web).unwrap().report
}

#[test]
fn the_error_of_a_backend_or_of_another_container_is_quoted() {
    let logs = [("web-0/c", NGINX), ("api-0/c", "KeyError: 'DB_HOST'"), ("db-0/c", "LOG: checkpoint complete")];
    let found = report(&world(), json!({}), &logs);
    assert_eq!(summary(&found), [SYMPTOM]);
    let what = &found.findings[0].what;
    assert!(what.ends_with("; it depends on deployment shop/api, whose log has: KeyError: 'DB_HOST'"), "{what}");
    let what = &report(&world(), json!({"calls": []}), &logs).findings[0].what;
    assert!(!what.contains("KeyError"), "{what}");
    let old = [("web-0/c long ago", "Error: its own"), ("api-0/c long ago", "create_uring failed")];
    let what = &report(&world(), json!({}), &old).findings[0].what;
    assert!(what.ends_with("its log has: Error: its own"), "{what}");

    let mut world = world();
    world.set(Kind::Pod, "web-0", json!({"spec": {"containers": [{"name": "c"}, {"name": "php"}]}}));
    let what = &report(&world, json!({}), &[("web-0/php", "PHP Fatal error: no class")]).findings[0].what;
    assert!(what.ends_with("; the log of container php has: PHP Fatal error: no class"), "{what}");
}

#[test]
fn a_full_volume_explains_the_failures_of_those_that_depend_on_it() {
    let mut world = world();
    let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    world.set(Kind::Pod, "db-0", json!({"spec": {"volumes": volumes}}));
    world.set(Kind::PersistentVolumeClaim, "data", json!({"status": {"phase": "Bound"}}));
    let full = json!([{"namespace": "shop", "pod": "db-0", "medium": "claim", "volume": "data", "capacity": 1 << 30}]);
    let found = report(&world, json!({"volumes": full}), &[]);
    assert_eq!(summary(&found), ["full-volumes PersistentVolumeClaim/data"]);
    let what = &found.findings[0].what;
    assert!(what.contains("as a likely result, deployment shop/web has failed its requests"), "{what}");
    assert_eq!(summary(&report(&world, json!({"volumes": full, "calls": []}), &[])), [SYMPTOM]);
}

#[test]
fn a_failed_connection_of_a_backend_explains_the_failure_of_its_caller() {
    let failed = |outcome, address, peer| json!({"failedConnections": [connection("api-0", outcome, address, peer)]});
    let mut isolated = world();
    isolate(&mut isolated, "api", "Egress");
    let dropped = ["connection-dropped Deployment/api"];
    assert_eq!(summary(&report(&isolated, failed("egressDropped", "10.42.0.4", "pod"), &[])), dropped);
    let outside = || failed("egressDropped", "192.0.2.1", "other");
    assert_eq!(summary(&report(&isolated, outside(), &[])), [SYMPTOM, "advice connection-dropped Deployment/api"]);
    assert_eq!(summary(&report(&isolated, outside(), &[("api-0/c", "TimeoutError: timed out")])), dropped);

    let found = report(world().crash("db-0"), failed("noService", "10.43.0.4", "other"), &[]);
    assert_eq!(summary(&found), ["crash-loop Deployment/db"]);
}

#[test]
fn a_diagnosis_without_logs_keeps_the_failure_of_a_caller_beside_that_of_its_backend() {
    let mut snapshot = world().crash("api-0").snapshot(None);
    let calls = [connection("web-0", "connected", "10.43.0.3", "other")];
    let evidence = json!({"responses": [responses("web", 500, "response")], "calls": calls});
    snapshot.add_evidence(serde_json::from_value(evidence).unwrap());
    assert!(summary(&snapshot.diagnose()).iter().any(|it| it == SYMPTOM));
    snapshot.quote_output();
    assert_eq!(summary(&snapshot.diagnose()), ["crash-loop Deployment/api"]);
}

#[test]
fn a_backend_whose_own_requests_fail_is_the_cause_unless_only_its_route_is_wrong() {
    let found = |status, cause| {
        let both = [responses("web", 500, "response"), responses("api", status, cause)];
        summary(&report(&world(), json!({"responses": both}), &[]))
    };
    assert_eq!(found(500, "response"), ["requests-failing Deployment/api"]);
    assert_eq!(found(502, "handshake"), [SYMPTOM]);
}

#[test]
fn a_throttled_backend_explains_only_timeouts_and_a_killed_worker_only_while_it_is_recent() {
    let mut world = world();
    let container = json!({"name": "c", "resources": {"limits": {"cpu": "10m", "memory": "64Mi"}}});
    world.set(Kind::Pod, "api-0", json!({"spec": {"containers": [container]}}));
    let entry = |age: u64, observed: Value| json!([{"namespace": "shop", "pod": "api-0", "container": "c", "age": age, "observed": observed}]);
    let throttled = |status| {
        let throttling = entry(0, json!({"percent": 99, "seconds": 90}));
        let patch = json!({"throttling": throttling, "responses": [responses("web", status, "response")]});
        summary(&report(&world, patch, &[]))
    };
    assert_eq!(throttled(504), ["cpu-throttled Deployment/api"]);
    assert_eq!(throttled(500), [SYMPTOM]);
    let killed = |age| summary(&report(&world, json!({"kills": entry(age, json!({"occasions": 1}))}), &[]));
    assert_eq!(killed(10), ["processes-killed Deployment/api"]);
    assert_eq!(killed(3000), [SYMPTOM]);
}

#[test]
fn an_attempt_that_is_often_harmless_does_not_explain_an_error_about_something_else() {
    let mut world = world();
    isolate(&mut world, "web", "Egress");
    let request = json!({"account": "default", "pod": "web-0", "verb": "list", "resource": "pods"});
    let dropped = json!({"failedConnections": [connection("web-0", "egressDropped", "192.0.2.1", "other")]});
    let refused = json!({"refusals": [{"namespace": "shop", "request": request}]});
    for (evidence, code, error) in [
        (dropped, "connection-dropped", "Error: connect ETIMEDOUT"),
        (refused, "api-request-refused", "failed to wait for caches to sync"),
    ] {
        let found = |tail| summary(&report(&world, evidence.clone(), &[("web-0/c", tail)]));
        let finding = format!("{code} Deployment/web");
        assert_eq!(found(error), [finding.as_str()]);
        assert_eq!(found(NGINX), [finding.as_str()]);
        assert_eq!(found("SyntaxError: unexpected token"), [SYMPTOM, format!("advice {finding}").as_str()]);
    }
}

#[test]
fn the_crash_of_one_replica_does_not_hide_why_the_requests_of_the_others_fail() {
    let mut world = world();
    world.application("web", 2).crash("web-1");
    let found =
        report(&world, json!({"failedConnections": [connection("web-0", "noPod", "10.42.0.99", "other")]}), &[]);
    assert_eq!(summary(&found), ["address-unused Deployment/web", "crash-loop Deployment/web"]);
}
