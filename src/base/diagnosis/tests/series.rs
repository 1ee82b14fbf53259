//! Applications that are not healthy although no fault is confirmed: errors beside successes, refused pages, and errors in logs.

use serde_json::{Value, json};

use super::{World, merge, summary};
use crate::{Kind, Report};

fn series(status: u16, errors: u64, requests: u64) -> Value {
    json!({"first": 100, "last": 2, "status": status, "errors": errors, "requests": requests})
}

/// `patch` completes the responses of `web`. Without one, it has had no request.
fn report(world: &World, patch: Option<Value>, log: &str) -> Report {
    let responses = patch.map(|patch| {
        let mut entry = json!({"namespace": "shop", "service": "web", "routeKind": "Ingress", "route": "web"});
        merge(&mut entry, patch);
        entry
    });
    let mut snapshot = world.snapshot(Some("shop"));
    snapshot.read_ready_logs();
    snapshot.add_evidence(serde_json::from_value(json!({"responses": Vec::from_iter(responses)})).unwrap());
    for wanted in snapshot.logs() {
        snapshot.add_log(wanted, log);
    }
    snapshot.diagnose()
}

fn advice(patch: Option<Value>, log: &str) -> String {
    let findings = report(&World::shop(), patch, log).findings;
    assert!(findings.iter().all(|finding| !finding.is_problem()), "a client must not cause a problem: {findings:?}");
    findings.iter().map(|it| format!("{}: {}", it.what, it.remedy)).collect()
}

#[test]
fn a_lasting_share_of_server_errors_is_advice_that_quotes_the_log() {
    let with = |series: Value| Some(json!({"lastSuccess": 1, "serverErrors": series}));
    let found = advice(with(series(502, 19, 39)), "[error] api could not be resolved");
    assert!(
        found.contains("19 of the last 39 have got a server error, lately 502; its log has: [error] api"),
        "{found}"
    );
    for patch in [
        json!({"requests": 1000}),
        json!({"errors": 4, "requests": 4}),
        json!({"first": 30}),
        json!({"first": 200, "last": 70}),
    ] {
        let mut rare = series(502, 19, 39);
        merge(&mut rare, patch);
        assert_eq!(advice(with(rare), "error"), "");
    }
}

#[test]
fn a_refused_front_page_needs_an_error_in_the_log_and_no_success() {
    let with = |status| Some(json!({"frontPageErrors": series(status, 9, 9)}));
    let error = "[error] directory index of \"/html/\" is forbidden";
    assert!(advice(with(403), error).contains("its front page gives 403; its log has: [error] directory index"));
    assert_eq!(advice(with(403), "a login is required"), "");
    let missing = "[error] open() \"/html/.env\" failed (2: No such file or directory), client: 10.42.0.1";
    assert_eq!(advice(with(404), missing), "");
    assert!(advice(with(403), &format!("{error}\n{missing}")).contains("directory index"));
    let denied = "[error] open() \"/html/index.html\" failed (13: Permission denied), client: 10.42.0.1";
    assert!(advice(with(403), denied).contains("Permission denied"));
    assert_eq!(advice(Some(json!({"lastSuccess": 50, "frontPageErrors": series(404, 9, 20)})), error), "");
    assert!(advice(with(400), "").contains("set the route's backend protocol to HTTPS"));
    assert!(advice(with(301), "").contains("a redirect to itself"));
}

#[test]
fn refused_uploads_name_the_limit() {
    let found = advice(Some(json!({"lastSuccess": 1, "largeBodies": series(413, 3, 90)})), "");
    assert!(found.contains("3 requests refused with 413") && found.contains("proxy-body-size"), "{found}");
    assert_eq!(advice(Some(json!({"lastSuccess": 1, "largeBodies": series(413, 3, 900)})), ""), "");
}

#[test]
fn a_workload_without_visitors_is_judged_by_an_error_that_it_repeats() {
    let repeat = |line: &str| (1..=3).map(|second| format!("10:00:0{second} [{second}7] {line}\n")).collect::<String>();
    let log = repeat("FATAL:  password authentication failed for user \"app\"");
    assert!(
        advice(None, &log).contains("keeps logging an error: 10:00:03 [37] FATAL:  password authentication failed")
    );
    assert_eq!(advice(Some(json!({"lastSuccess": 1})), &log), "");
    assert_eq!(advice(None, &repeat("batch done, errors=0, failed=0")), "");
    assert_eq!(advice(None, &repeat("A IN shop.test. NOERROR qr,aa,rd")), "");
    let different = ["one", "two", "three"].map(|text| json!({"level": "error", "msg": text, "time": 1}).to_string());
    assert_eq!(advice(None, &different.join("\n")), "");
    assert_eq!(advice(None, "ERROR one\nERROR two\nERROR three\nERROR three"), "");
    assert_eq!(World::shop().snapshot(Some("shop")).logs(), [], "only a command reads the logs of ready pods");
}

#[test]
fn a_refused_address_in_the_log_is_named_with_its_target_port() {
    let mut world = World::shop();
    world.application("fpm", 1);
    world.set(Kind::Service, "fpm", json!({"spec": {"clusterIP": "10.43.0.3"}}));
    let log = "[error] connect() failed (111: Connection refused), upstream: \"fastcgi://10.43.0.3:80\"";
    let report = report(&world, Some(json!({"serverErrors": series(502, 9, 9)})), log);
    let what = &report.findings[0].what;
    assert!(
        what.ends_with("; that address is service shop/fpm, whose pods must listen on its targetPort 8080"),
        "{what}"
    );
}

#[test]
fn a_log_without_an_error_is_not_said_to_have_one() {
    let log = "10.42.0.1 - - \"GET / HTTP/1.1\" 500 2539";
    let found = advice(Some(json!({"serverErrors": series(500, 9, 9)})), log);
    assert!(!found.contains("its log has") && found.contains("open the page, which may show the error"), "{found}");
}

#[test]
fn a_selector_that_also_matches_a_client_is_named_without_a_probe() {
    let mut world = World::shop();
    world.listening.clear();
    world
        .application("php", 1)
        .objects
        .retain(|(kind, it)| ![Kind::Service, Kind::Ingress].contains(kind) || it["metadata"]["name"] == "web");
    let containers = json!([{"name": "c", "ports": [{"containerPort": 80}]}]);
    world.set(Kind::Pod, "php-0", json!({"metadata": {"labels": {"app": "web"}}, "spec": {"containers": containers}}));
    assert_eq!(summary(&world.snapshot(None).diagnose()), ["advice selector-mismatch Service/web"]);
}

#[test]
fn a_service_is_not_pointed_at_a_workload_that_has_its_own() {
    let mut world = World::shop();
    let spec = json!({"selector": {"name": "frontend"}, "ports": [{"port": 80}], "clusterIP": "10.43.0.9"});
    world.set(Kind::Service, "frontend", json!({"spec": spec}));
    let findings = world.report().findings;
    assert!(findings[0].remedy.starts_with("deploy the application in this namespace"), "{findings:?}");
}
