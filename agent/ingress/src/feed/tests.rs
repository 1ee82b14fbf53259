use std::sync::Arc;

use bytes::Bytes;
use coracle_apimachinery::client::watch::{Event, RawObject};
use coracle_routes::table::Name;
use coracle_routes::{Kind, Objects};
use serde_json::{Value, json};

use super::content::Content;
use super::endpoints::Endpoints;
use super::hub::{Reader, Shared};
use super::{Changes, Mirror};

fn object(namespace: &str, name: &str, mut object: Value) -> Arc<Value> {
    object["metadata"]["namespace"] = namespace.into();
    object["metadata"]["name"] = name.into();
    Arc::new(object)
}

fn enabled() -> Objects {
    let mut objects = Objects::default();
    objects.insert(Kind::Service, object("kube-system", "coracle-ingress", json!({})));
    objects
}

fn text(objects: &Objects) -> String {
    let lines = Content::of(objects, &Content::default()).lines;
    lines.values().map(|(_, line)| String::from_utf8_lossy(line)).collect()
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
    let text = text(&objects);
    assert!(text.contains("Y2E=") && !text.contains("dG9rZW4="), "{text}");
}

#[test]
fn a_namespace_over_its_limit_loses_only_its_own_objects() {
    let mut objects = enabled();
    for name in ["a", "b", "c", "d", "e"] {
        objects.insert(Kind::Ingress, object("large", name, json!({"spec": "x".repeat(1 << 20)})));
    }
    for namespace in ["large", "small"] {
        objects.insert(Kind::Service, object(namespace, "web", json!({})));
    }
    let content = Content::of(&objects, &Content::default());
    assert_eq!(Vec::from_iter(content.over_limit), ["large"]);
    assert!(content.lines.contains_key("services. small/web") && !content.lines.contains_key("services. large/web"));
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
    assert!(commit(&mut mirror, &format!("reset\n{}commit\n", with_status("1"))).has_objects);
    assert_eq!(mirror.objects().get(Kind::Ingress, &Name::new("shop", "web")).unwrap()["spec"], json!({"rules": []}));
    let added = commit(&mut mirror, "+ endpoints shop/web {\"http\":[\"10.42.0.2:80\"]}\nunknown\ncommit\n");
    assert_eq!((added.has_objects, added.endpoints.values().flatten().count()), (false, 1));
    let again = commit(&mut mirror, &format!("reset\n{}commit\n", with_status("2")));
    assert_eq!((again.has_objects, Vec::from_iter(again.endpoints.into_values())), (false, vec![vec![]]));
    assert!(commit(&mut mirror, "- ingresses.networking.k8s.io shop/web\ncommit\n").has_objects);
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
    let set = |value: usize| shared.commit(vec![("k n/a".into(), Some(Bytes::from(format!("+ k n/a {value}\n"))))]);
    let mut reader = Reader::new(shared.clone());
    set(0);
    assert_eq!(reader.next().await, "reset\n+ k n/a 0\ncommit\n");
    [0, 1].into_iter().for_each(set);
    assert_eq!(reader.next().await, "+ k n/a 1\ncommit\n");
    (2..=99).for_each(set);
    assert_eq!(reader.next().await, "reset\n+ k n/a 99\ncommit\n");
}
