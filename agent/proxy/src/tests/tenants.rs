//! What the routes and clients of one namespace can do to others.

use std::sync::Arc;

use coracle_apimachinery::regexp;
use coracle_common::ingress::{NAMESPACE, SERVICE};
use coracle_routes::condition::Condition;
use coracle_routes::filter::{Filter, HeaderChanges, PathChange};
use coracle_routes::table::{Name, PathMatch, Pattern, Route, Target};
use http::{HeaderValue, StatusCode};
use parking_lot::Mutex;

use super::support::*;
use crate::{Options, clients, queue};

fn expensive() -> Pattern {
    Pattern(regexp::compile("^/.*0[01]{1000}x").unwrap())
}

fn zeros(count: usize) -> String {
    format!("/{}x", "0".repeat(count))
}

#[tokio::test]
async fn a_request_that_is_too_expensive_to_match_reaches_no_other_rule() {
    let stage = Stage::new(route(vec![])).await;
    let mut protected = rule("", route(vec![Filter::Respond(StatusCode::FORBIDDEN)]));
    protected.matches.path = PathMatch::Regex(expensive());
    stage.rules(vec![protected, rule("", route(vec![]))]);
    let irregular = (0..900).fold("/".to_owned(), |path, number| format!("{path}{number:b}"));
    for (path, status) in [(zeros(500), 200), (zeros(1001), 403), (irregular, 503)] {
        check(&stage.get(&path).await, status, &[]);
    }
    let _full: Vec<_> = (0..queue::MAX_JOBS).map(|_| stage.proxy.0.matching.join("shop")).collect();
    check(&stage.get(&zeros(500)).await, 503, &[]);
    check(&stage.get(&zeros(10)).await, 200, &[]);
}

#[tokio::test]
async fn the_rewrites_of_a_request_share_its_steps() {
    let rewrite =
        Filter::RewritePath(PathChange::Regex { pattern: expensive(), replacement: "${0}y".into(), whole: true });
    let stage = Stage::new(route(vec![rewrite.clone()])).await;
    check(&stage.get(&zeros(1001)).await, 200, &["0xy "]);
    stage.rules(vec![rule("", route(vec![rewrite; 6]))]);
    check(&stage.get(&zeros(1001)).await, 503, &[]);
}

#[tokio::test]
async fn a_route_back_to_the_proxy_passes_no_allowlist_as_the_node() {
    let node = "127.0.0.1/32".parse().unwrap();
    let stage = Stage::with(Options { forwarded_headers_from: vec![node], ..Options::default() }, route(vec![])).await;
    let proxies = Target::Service { service: Name::new(NAMESPACE, SERVICE), port_name: "http".into() };
    stage.proxy.0.resolver.nodes.observe(&proxies, &[stage.address]);
    stage.endpoints("node", &[stage.address]);
    let set = [
        (clients::HEADER, "127.0.0.1"),
        (crate::headers::X_FORWARDED_FOR, "127.0.0.1"),
        (http::header::CONNECTION, "coracle-clients"),
    ];
    let set = set.map(|(name, value)| (name, HeaderValue::from_static(value))).into();
    let disguise = vec![
        Filter::RequestHeaders(HeaderChanges { set, ..HeaderChanges::default() }),
        Filter::RewritePath(PathChange::Strip(vec!["/again".into()])),
    ];
    stage.rules(vec![
        rule("/again", Route { backends: vec![backend("node")], ..route(disguise) }),
        rule("", route(vec![Filter::AllowSources(vec![node, "192.0.2.1/32".parse().unwrap()])])),
    ]);
    for line in ["GET /", "GET /again/", "GET /again/again/"] {
        check(&stage.send(line, "X-Forwarded-For: 192.0.2.1\r\n\r\n").await, 200, &["!coracle-clients"]);
        check(&stage.send(line, "X-Forwarded-For: 192.0.2.2\r\n\r\n").await, 403, &[]);
    }
}

#[tokio::test]
async fn the_access_log_escapes_control_and_bidirectional_characters() {
    let log = Arc::new(Mutex::new(String::new()));
    let sink = log.clone();
    let options =
        Options { access_log: Some(Arc::new(move |line: &str| sink.lock().push_str(line))), ..Options::default() };
    let stage = Stage::with(options, route(vec![])).await;
    stage.get("/é\u{9b}2J\u{202e}").await;
    eventually(|| !log.lock().is_empty()).await;
    let line = log.lock().clone();
    assert!(line.contains(r#""/é\u009b2J\u202e""#), "{line:?}");
}

#[tokio::test]
async fn an_earlier_client_evades_no_rule_for_addresses() {
    let stage = Stage::new(route(Vec::new())).await;
    for (blocked, direct, passed_on) in
        [("127.0.0.0/8", 418, 403), ("192.0.2.0/24", 200, 403), ("10.0.0.0/8", 200, 200)]
    {
        let mut block = rule("/", route(vec![Filter::Respond(StatusCode::IM_A_TEAPOT)]));
        block.matches.condition = Some(Condition::Client(vec![blocked.parse().unwrap()]).into());
        stage.rules(vec![block, rule("/", route(Vec::new()))]);
        check(&stage.get("/").await, direct, &[]);
        check(&stage.send("GET /", "Coracle-Clients: 192.0.2.1\r\n\r\n").await, passed_on, &[]);
    }
}
