use std::sync::Arc;

use coracle_apimachinery::client::watch::{Event, RawObject};
use coracle_routes::table::Name;
use coracle_routes::{Kind, Objects, Packed, References};
use serde_json::{Value, json};

use super::content::Content;
use super::endpoints::Endpoints;
use super::lines::{Audience, Reader, Shared};
use super::{Changes, Mirror};

fn object(namespace: &str, name: &str, mut object: Value) -> Arc<Value> {
    object["metadata"]["namespace"] = namespace.into();
    object["metadata"]["name"] = name.into();
    Arc::new(object)
}

pub(super) fn enabled() -> Objects {
    let mut objects = Objects::default();
    objects.insert(Kind::Service, object("kube-system", "coracle-ingress", json!({})));
    objects
}

fn with_backend() -> Value {
    json!({"defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}})
}

pub(super) fn text(objects: &Objects) -> String {
    let lines = Content::default().update(&mut objects.clone(), &References::of(objects), &mut objects.origins());
    lines.values().flatten().map(|line| String::from_utf8_lossy(&line.text()).into_owned()).collect()
}

fn commit(mirror: &mut Mirror, text: &str) -> Changes {
    text.lines().filter_map(|line| mirror.apply(line)).last().unwrap()
}

#[test]
fn nothing_is_sent_while_ingress_is_disabled() {
    let mut objects = Objects::default();
    objects.insert(Kind::Secret, object("shop", "tls", json!({"data": {"tls.key": "a2V5"}})));
    assert_eq!(text(&objects), "");
}

#[test]
fn a_route_cannot_export_the_token_of_a_service_account() {
    let mut objects = enabled();
    let applied = json!({"annotations": {"kubectl.kubernetes.io/last-applied-configuration": "dG9rZW4="}});
    let data = json!({"token": "dG9rZW4=", "ca.crt": "Y2E="});
    let secret = json!({"metadata": applied, "type": "kubernetes.io/service-account-token", "data": data});
    objects.insert(Kind::Secret, object("shop", "robot", secret));
    let annotations = json!({"nginx.ingress.kubernetes.io/auth-secret": "robot", "nginx.ingress.kubernetes.io/auth-secret-type": "auth-map"});
    objects.insert(
        Kind::Ingress,
        object("shop", "web", json!({"metadata": {"annotations": annotations}, "spec": with_backend()})),
    );
    let text = text(&objects);
    assert!(text.contains("Y2E=") && !text.contains("dG9rZW4="), "{text}");
}

#[test]
fn only_the_keys_that_routes_read_are_sent() {
    let mut objects = enabled();
    let data = json!({"tls.crt": "crt!", "tls.key": "key!", "password": "password!"});
    objects.insert(
        Kind::Secret,
        object("shop", "mixed", json!({"metadata": {"annotations": {"copy": "password!"}}, "data": data})),
    );
    let pinned = json!({"metadata": {"annotations": {"nginx.ingress.kubernetes.io/proxy-ssl-secret": "mixed"}},
        "spec": with_backend()});
    for (ingress, has_key) in [(pinned, false), (json!({"spec": {"tls": [{"secretName": "mixed"}]}}), true)] {
        objects.insert(Kind::Ingress, object("shop", "web", ingress));
        assert_eq!(["crt!", "key!", "password!"].map(|value| text(&objects).contains(value)), [true, has_key, false]);
    }
}

#[test]
fn a_namespace_over_its_limit_loses_only_its_own_objects() {
    let (mut objects, large) = (enabled(), "x".repeat(1 << 20));
    let ingress = |path: &str, note: &str| {
        let path =
            json!({"path": path, "pathType": "Exact", "backend": {"service": {"name": "web", "port": {"number": 80}}}});
        json!({"metadata": {"annotations": {"coracle.io/note": note}}, "spec": {"rules": [{"http": {"paths": [path]}}]}})
    };
    for (name, note) in [("a", &large[..]), ("b", &large), ("c", &large), ("d", &large), ("e", "")] {
        objects.insert(Kind::Ingress, object("large", name, ingress(&format!("/{name}"), note)));
    }
    for namespace in ["large", "small"] {
        objects.insert(Kind::Service, object(namespace, "web", json!({"spec": {"ports": [{"port": 80}]}})));
    }
    let mut mirror = Mirror::default();
    commit(&mut mirror, &format!("{}commit\n", text(&objects)));
    let table = coracle_routes::compile(&mirror.objects, &Default::default()).table;
    let backends = table.ports[&80].sites[0].hosts[0].rules.iter().map(|rule| rule.route.backends.len());
    assert_eq!(Vec::from_iter(backends), [1, 1, 1, 0, 1]);

    objects.insert(Kind::Ingress, object("large", "d", ingress(&large.repeat(4), "")));
    let text = text(&objects);
    assert!(text.contains("services. small/web") && !text.contains("services. large/web"));
}

#[test]
fn endpoints_statuses_and_reconnects_compile_nothing() {
    let with_status = |status: &str| {
        let mut objects = enabled();
        let ingress = json!({"metadata": {"resourceVersion": status}, "spec": {"rules": []}, "status": status});
        objects.insert(Kind::Ingress, object("shop", "web", ingress));
        text(&objects)
    };
    let mut mirror = Mirror::default();
    assert!(!commit(&mut mirror, &format!("reset\n{}commit\n", with_status("1"))).objects.is_empty());
    assert_eq!(mirror.objects.get(Kind::Ingress, &Name::new("shop", "web")).unwrap()["spec"], json!({"rules": []}));
    let added = commit(&mut mirror, "+ endpoints shop/web {\"http\":[\"10.42.0.2:80\"]}\nunknown\ncommit\n");
    assert_eq!((!added.objects.is_empty(), added.endpoints.values().flatten().count()), (false, 1));
    let again = commit(&mut mirror, &format!("reset\n{}commit\n", with_status("2")));
    assert_eq!((!again.objects.is_empty(), Vec::from_iter(again.endpoints.into_values())), (false, vec![vec![]]));
    assert!(!commit(&mut mirror, "- ingresses.networking.k8s.io shop/web\ncommit\n").objects.is_empty());
}

#[test]
fn terminating_endpoints_serve_only_while_none_is_ready() {
    let mut endpoints = Endpoints::default();
    let mut set = |name: &str, ip: &str, is_ready: bool| {
        let slice = json!({
            "metadata": {"namespace": "shop", "labels": {"kubernetes.io/service-name": "web"}},
            "addressType": "IPv4",
            "ports": [{"name": "http", "port": 80}, {"name": "dns", "port": 53, "protocol": "UDP"}],
            "endpoints": [{"addresses": [ip], "conditions": {"ready": is_ready, "serving": true, "terminating": !is_ready}}],
        });
        let json = slice.to_string().into();
        endpoints.apply(Event::Applied(RawObject {
            namespace: "shop".into(),
            name: name.into(),
            uid: String::new(),
            json,
        }));
        endpoints.line(&Name::new("shop", "web")).unwrap()
    };
    assert_eq!(set("a", "10.42.0.2", false), "+ endpoints shop/web {\"http\":[\"10.42.0.2:80\"]}\n");
    assert_eq!(set("b", "10.42.0.3", true), "+ endpoints shop/web {\"http\":[\"10.42.0.3:80\"]}\n");
    endpoints.apply(Event::Restarted);
    endpoints.apply(Event::Synced);
    assert_eq!(endpoints.line(&Name::new("shop", "web")), None);
}

#[tokio::test]
async fn a_node_that_falls_behind_gets_the_whole_map_again() {
    let shared = Arc::new(Shared::new());
    let set = |value: usize| shared.commit(vec![("k n/a".into(), Some(Packed::from(format!("+ k n/a {value}\n"))))]);
    let mut reader = Reader::new(shared.clone(), Audience::Unrestricted);
    set(0);
    assert_eq!(reader.next().await, "reset\n+ k n/a 0\ncommit\n");
    [0, 1].into_iter().for_each(set);
    assert_eq!(reader.next().await, "+ k n/a 1\ncommit\n");
    (2..=99).for_each(set);
    assert_eq!(reader.next().await, "reset\n+ k n/a 99\ncommit\n");
}
