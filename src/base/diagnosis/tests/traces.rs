//! Chains from a URL or an object.

use serde_json::json;

use super::{World, summary};
use crate::Kind::{self, *};
use crate::{Link, Snapshot, Target, TraceError};

/// The links, then the findings.
fn follow(world: &World, target: &Target) -> Vec<String> {
    let trace = world.snapshot(None).trace(target).unwrap();
    let links =
        trace.links.iter().map(|link| format!("{}/{} {}", link.object.kind, link.object.name, link.state.as_str()));
    links.chain(summary(&trace.report)).collect()
}

fn url(host: &str, path: &str) -> Target {
    Target::Url { is_https: true, host: host.to_owned(), port: 443, path: path.to_owned() }
}

fn object(kind: Kind, name: &str) -> Target {
    Target::Object { kind, namespace: "shop".to_owned(), name: name.to_owned() }
}

#[test]
fn a_node_whose_evidence_is_missing_is_not_called_ok() {
    let last_links = |snapshot: &Snapshot| -> Vec<String> {
        let links = snapshot.trace(&object(Pod, "web-0")).unwrap().links;
        let line = |link: &Link| format!("{} {}: {}", link.object.name, link.state.as_str(), link.detail);
        links[links.len() - 2..].iter().map(line).collect()
    };
    let without_evidence_of = |machine: &str| {
        let mut snapshot = World::shop().snapshot(None);
        let evidence = json!({"missing": [{"machine": machine, "cause": "no response within 10 s"}]});
        snapshot.add_evidence(serde_json::from_value(evidence).unwrap());
        snapshot
    };
    let unseen = ["web-0 ok: Running", "n1 unchecked: Ready, but its evidence was not seen"];
    assert_eq!(last_links(&without_evidence_of("n1")), unseen);
    let machines = (2..30).chain([1]).map(|n| json!({"machine": format!("n{n}"), "cause": "no response"}));
    let mut many = World::shop().snapshot(None);
    many.add_evidence(serde_json::from_value(json!({"missing": Vec::from_iter(machines)})).unwrap());
    assert_eq!(last_links(&many), unseen);
    assert_eq!(many.missing_evidence.len(), 21);
    let mut snapshot = without_evidence_of("n2");
    assert_eq!(last_links(&snapshot), ["web-0 ok: Running", "n1 ok: Ready"]);
    snapshot.mark_evidence_unreadable("no response within 10 s");
    assert_eq!(last_links(&snapshot), unseen);
}

#[test]
fn a_url_leads_to_the_backend_of_its_path() {
    let mut world = World::shop();
    let path = |path, name| json!({"path": path, "pathType": "Prefix", "backend": {"service": {"name": name, "port": {"number": 80}}}});
    let rules = json!([{"host": "*.shop.test", "http": {"paths": [path("/", "web"), path("/cart", "cart"), path("/old", "gone")]}}]);
    world.application("cart", 1).crash("cart-0").remove(Ingress);
    world.set(Ingress, "shop", json!({"spec": {"rules": rules}}));
    let broken = [
        "Ingress/shop affected",
        "Service/cart affected",
        "Deployment/cart broken",
        "Pod/cart-0 affected",
        "Node/n1 ok",
        "crash-loop Deployment/cart",
    ];
    assert_eq!(follow(&world, &url("www.shop.test", "/cart/1?a=b")), broken);
    assert_eq!(follow(&world, &object(Deployment, "cart")), broken);
    let healthy = ["Ingress/shop ok", "Service/web ok", "Deployment/web ok", "Pod/web-0 ok", "Node/n1 ok"];
    assert_eq!(follow(&world, &url("WWW.shop.test", "/cartoon")), healthy);
    let missing = ["Ingress/shop broken", "Service/gone broken", "service-missing Ingress/shop"];
    assert_eq!(follow(&world, &url("www.shop.test", "/old")), missing);
    assert_eq!(follow(&world, &url("a.b.shop.test", "/")), ["no-route"]);
}

#[test]
fn traefiks_expressions_are_followed() {
    let mut world = World::shop();
    let routes = json!([{"match": "Host(`a.test`) && PathPrefix(`/app`) && !PathPrefix(`/x`)", "services": [{"name": "web", "port": 80}]}]);
    world.set(IngressRoute, "r", json!({"spec": {"routes": routes, "tls": {}}}));
    assert_eq!(follow(&world, &url("a.test", "/apple"))[..2], ["IngressRoute/r ok", "Service/web ok"]);
    assert_eq!(follow(&world, &url("a.test", "/x")), ["no-route IngressRoute/r"]);
}

#[test]
fn a_url_fails_for_what_is_no_fault_of_an_object() {
    let mut world = World::shop();
    world.remove(Pod).application("web", 0);
    assert_eq!(follow(&world, &url("web.test", "/")).last().unwrap(), "no-endpoints Deployment/web");
    assert_eq!(follow(&world, &object(Deployment, "web")).last().unwrap(), "Deployment/web ok");
}

#[test]
fn the_chain_of_a_workload_has_the_service_that_was_meant_for_it() {
    let mut world = World::shop();
    world.set(Service, "web", json!({"spec": {"selector": {"app": "wbe"}}}));
    assert_eq!(follow(&world, &object(Deployment, "web"))[..2], ["Service/web broken", "Deployment/web ok"]);
}

#[test]
fn a_target_is_missing_only_if_its_kind_was_read() {
    let mut world = World::shop();
    assert!(matches!(world.snapshot(None).trace(&object(Deployment, "gone")), Err(TraceError::NotFound(_))));
    world.forbidden = vec![HTTPRoute];
    assert_eq!(follow(&world, &url("other.test", "/")), ["advice no-route"]);
    assert_eq!(
        world.snapshot(None).trace(&object(Deployment, "web")).unwrap().report.unchecked[0].subject,
        "httproutes"
    );
    world.forbidden = vec![Deployment];
    assert!(matches!(world.snapshot(None).trace(&object(Deployment, "web")), Err(TraceError::Unreadable { .. })));
    assert_eq!(
        ["deploy", "Deployments.apps", "secret", ""].map(|word| Kind::parse(word).ok()),
        [Some(Deployment), Some(Deployment), None, None]
    );
}

#[test]
fn a_url_with_a_node_port_leads_to_its_service() {
    let mut world = World::shop();
    world.set(Service, "web", json!({"spec": {"ports": [{"port": 80, "targetPort": 8080, "nodePort": 30080}]}}));
    let target = Target::Url { is_https: false, host: "192.0.2.1".to_owned(), port: 30080, path: "/".to_owned() };
    assert_eq!(follow(&world, &target)[..2], ["Service/web ok", "Deployment/web ok"]);
}

#[test]
fn only_the_ports_of_the_chain_are_tried_and_missed() {
    let mut world = World::shop();
    world.application("api", 1).listening.clear();
    let mut snapshot = world.snapshot(None);
    snapshot.set_focus(url("api.test", "/"));
    let [probe] = snapshot.probes().try_into().unwrap();
    snapshot.observe(probe, crate::Outcome::Open);
    assert_eq!(snapshot.trace(&url("api.test", "/")).unwrap().report.unchecked, []);
    assert_eq!(snapshot.diagnose().unchecked[0].objects, [Service.named("shop", "web").to_reference()]);
}
