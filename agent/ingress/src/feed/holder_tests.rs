//! Which node gets which Secret.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use coracle_apimachinery::client::watch::RawObject;
use coracle_ingress_state::report::NodeReport;
use coracle_routes::table::Name;
use coracle_routes::withheld::{Credentials, public_part};
use coracle_routes::{Kind, Objects, Options, self_signed};
use serde_json::{Value, json};

use super::holders::{Placement, decide};
use super::lines::{Audience, Line, Reader, Shared, raise};
use super::nodes::{Node, Selection};
use super::uses::Uses;
use super::{Authority, Mirror};

const HASH: &str = "{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=";

struct Pods;

impl Authority for Pods {
    fn own_node(&self) -> Option<&str> {
        None
    }

    fn is_server(&self, _: &str) -> bool {
        false
    }

    fn is_ordinary_pod(&self, _: &str, name: &str) -> bool {
        name.starts_with("ordinary")
    }

    fn is_upgrading(&self) -> bool {
        false
    }

    fn options(&self) -> Options {
        Options::default()
    }
}

pub(super) fn add(objects: &mut Objects, kind: Kind, name: &str, mut object: Value) {
    let (namespace, name) = name.split_once('/').unwrap_or(("shop", name));
    object["metadata"]["namespace"] = namespace.into();
    object["metadata"]["name"] = name.into();
    objects.insert(kind, Arc::new(object));
}

fn secret(entries: &[(&str, &str)]) -> Value {
    let data = entries.iter().map(|(key, value)| ((*key).to_owned(), BASE64_STANDARD.encode(value).into()));
    json!({"data": Value::Object(data.collect())})
}

/// A certificate and its key.
fn pem(host: &str) -> (String, String) {
    let made = rcgen::generate_simple_self_signed([host.to_owned()]).unwrap();
    (made.cert.pem(), made.signing_key.serialize_pem())
}

/// An Ingress with a Service of the same name.
pub(super) fn publish(objects: &mut Objects, name: &str, url: &str, tls: Option<&str>, annotations: &[(&str, &str)]) {
    let (host, path) = url.split_at(url.find('/').unwrap());
    let backend = json!({"service": {"name": name, "port": {"number": 80}}});
    let rule = json!({"host": host, "http": {"paths": [{"path": path, "pathType": "Prefix", "backend": backend}]}});
    let mut ingress = json!({"spec": {"rules": [rule]}});
    ingress["spec"]["tls"] = tls.iter().map(|secret| json!({"secretName": secret})).collect();
    for (key, value) in annotations {
        ingress["metadata"]["annotations"][format!("nginx.ingress.kubernetes.io/{key}")] = (*value).into();
    }
    add(objects, Kind::Ingress, name, ingress);
    add(objects, Kind::Service, name, json!({"spec": {"ports": [{"port": 80}]}}));
}

fn cluster() -> Objects {
    let mut objects = Objects::default();
    for (name, host) in [("shop-tls", "shop.test"), ("wildcard", "*.apps.test"), ("client", "client")] {
        let (chain, key) = pem(host);
        add(&mut objects, Kind::Secret, name, secret(&[("tls.crt", &chain), ("tls.key", &key), ("ca.crt", &chain)]));
    }
    let (chain, key) = pem("any");
    let generated = secret(&[(self_signed::FALLBACK, &chain), (self_signed::KEY, &key)]);
    add(&mut objects, Kind::Secret, &self_signed::secret().to_string(), generated);
    add(&mut objects, Kind::Secret, "users", secret(&[("auth", &format!("ann:{HASH}"))]));
    add(&mut objects, Kind::Service, "login", json!({"spec": {"ports": [{"port": 80}]}}));
    publish(&mut objects, "front", "shop.test/", Some("shop-tls"), &[("auth-url", "http://login.shop.svc/")]);
    publish(&mut objects, "admin", "shop.test/admin", None, &[("auth-type", "basic"), ("auth-secret", "users")]);
    publish(&mut objects, "first", "a.apps.test/", Some("wildcard"), &[]);
    let mutual = [("backend-protocol", "HTTPS"), ("proxy-ssl-secret", "shop/client")];
    publish(&mut objects, "covered", "b.apps.test/", None, &mutual);
    publish(&mut objects, "catch-all", "/other", None, &[]);
    objects
}

pub(super) fn node() -> Node {
    let report = NodeReport { ports: [(443, None)].into(), certificate: Some(String::new()), takes_over: true };
    Node { report: Some(report), ..Node::default() }
}

/// The holders of each Secret while each of `services` has a pod on a node of its name.
pub(super) fn holders(
    mut objects: Objects,
    services: &[&str],
    nodes: Vec<(&str, Node)>,
    is_upgrading: bool,
) -> Vec<String> {
    let (all, mut uses) = (objects.origins(), Uses::new(Options::default()));
    uses.update(&mut objects, &all);
    let place = |name: &&str| Placement { service: Name::new("shop", name), nodes: [(*name).to_owned()].into() };
    let placements: Vec<Placement> = services.iter().map(place).collect();
    let nodes: BTreeMap<Name, Node> = nodes.into_iter().map(|(name, node)| (Name::new("", name), node)).collect();
    let decided = decide(&uses.needs(), placements.iter(), &Selection::new(&nodes, None), is_upgrading);
    let mark = |secret| if decided.unheld.contains(secret) { " unheld" } else { "" };
    let all = decided.holders.iter();
    all.map(|(secret, it)| format!("{} {:?}{}", secret.name, Vec::from_iter(&it.all), mark(secret))).collect()
}

#[test]
fn a_secret_goes_to_the_nodes_whose_backends_it_serves() {
    let services = ["front", "admin", "first", "covered", "catch-all", "login"];
    let expected = [
        r#"coracle-self-signed ["catch-all"]"#,
        r#"client ["covered"]"#,
        r#"shop-tls ["admin", "front"]"#,
        r#"users ["admin"]"#,
        r#"wildcard ["covered", "first"]"#,
    ];
    assert_eq!(holders(cluster(), &services, vec![("s1", Node { is_server: true, ..node() })], false), expected);
}

#[test]
fn an_idle_node_keeps_what_no_other_proxy_can_serve_only_during_an_upgrade() {
    let users = |services: &[&str], mut nodes: Vec<(&str, Node)>, is_upgrading| {
        nodes.push(("idle", node()));
        holders(cluster(), services, nodes, is_upgrading).into_iter().find(|line| line.starts_with("users")).unwrap()
    };
    let (alone, unheld) = (r#"users ["admin"]"#, r#"users ["admin"] unheld"#);
    assert_eq!(users(&["admin"], vec![("admin", node())], true), alone);
    assert_eq!(users(&["admin"], vec![("admin", Node::default())], false), unheld);
    assert_eq!(users(&["admin"], vec![("admin", Node::default())], true), r#"users ["admin", "idle"] unheld"#);
    assert_eq!(users(&[], vec![], true), "users []");
    let server = |label: Option<&str>| Node { is_server: true, label: label.map(Into::into), ..Node::default() };
    assert_eq!(users(&["admin"], vec![("s1", server(None))], true), alone);
    assert_eq!(users(&["admin"], vec![("s1", server(Some("false")))], false), unheld);
}

#[test]
fn without_a_server_an_unused_default_certificate_follows_the_backends() {
    let mut objects = Objects::default();
    let (chain, key) = pem("shop.test");
    add(&mut objects, Kind::Secret, "shop-tls", secret(&[("tls.crt", &chain), ("tls.key", &key)]));
    let generated = secret(&[(self_signed::FALLBACK, &chain), (self_signed::KEY, &key)]);
    add(&mut objects, Kind::Secret, &self_signed::secret().to_string(), generated);
    publish(&mut objects, "front", "shop.test/", Some("shop-tls"), &[]);
    let found = holders(objects, &["front"], vec![("front", node()), ("idle", node())], false);
    assert_eq!(found, [r#"coracle-self-signed ["front"]"#, r#"shop-tls ["front"]"#]);
}

#[test]
fn static_pods_and_endpoints_without_pods_entitle_no_node() {
    let endpoint = |node: &str, pod: &str| json!({"nodeName": node, "targetRef": {"kind": "Pod", "name": pod}});
    let endpoints =
        [endpoint("a1", "web"), endpoint("a2", "static-a2"), endpoint("a3", "ordinary-a3"), json!({"nodeName": "a4"})];
    let slice = json!({"metadata": {"labels": {"kubernetes.io/service-name": "web"}}, "endpoints": endpoints});
    let object =
        RawObject { namespace: "shop".into(), name: "web".into(), uid: String::new(), json: slice.to_string().into() };
    assert_eq!(Vec::from_iter(Placement::read(&object, &Pods).unwrap().nodes), ["a1", "a3"]);
}

#[test]
fn the_public_part_of_a_secret_has_only_certificates() {
    let (chain, key) = pem("shop.test");
    let part = public_part(&secret(&[("tls.crt", &format!("{key}{chain}")), ("tls.key", &key), ("ann", HASH)]));
    assert_eq!(Vec::from_iter(part["data"].as_object().unwrap().keys()), ["tls.crt", "tls.key"]);
    let read = |key: &str| BASE64_STANDARD.decode(part["data"][key].as_str().unwrap()).unwrap();
    let sent = String::from_utf8(read("tls.crt")).unwrap();
    assert_eq!(sent.replace('\n', ""), chain.replace('\n', ""));
    assert_eq!(read("tls.key"), b"\xffwithheld");
}

#[test]
fn a_node_without_secrets_compiles_the_same_routes_and_sees_what_it_lacks() {
    let (whole, mut mirror) = (cluster(), Mirror::default());
    for origin in whole.origins() {
        let object = whole.get(origin.kind, &origin.name).unwrap();
        let sent = if origin.kind == Kind::Secret { public_part(object) } else { object.clone() };
        mirror.objects.set(&origin, Some(&sent));
    }
    let describe = |objects: &Objects, is_withheld: bool| {
        let (table, mut lines) = (coracle_routes::compile(objects, &Options::default()).table, Vec::new());
        for site in &table.ports[&443].sites {
            lines.extend(
                site.certificates.iter().map(|it| format!("{} {}", it.secret, it.is_withheld() == is_withheld)),
            );
            for route in site.hosts.iter().flat_map(|host| &host.rules).map(|rule| &rule.route) {
                let Credentials { all, withheld } = Credentials::of(&route.filters, &route.backends);
                assert_eq!(withheld, if is_withheld { all.clone() } else { BTreeSet::new() });
                lines.push(format!("{} {} {all:?}", route.origin.name, route.backends.len()));
            }
        }
        lines
    };
    assert_eq!(describe(&mirror.objects, true), describe(&whole, false));
}

#[tokio::test]
async fn a_secret_arrives_and_leaves_with_the_entitlement() {
    let shared = Arc::new(Shared::new());
    let set = |holder: &str, value: &str| {
        let text = coracle_routes::Packed::from(format!("+ k n/a {value}\n"));
        shared
            .commit(vec![("k n/a".into(), Some(Line::restricted(text, [holder.into()].into(), "+ k n/a 0\n".into())))]);
    };
    let [mut a1, mut a2] = ["a1", "a2"].map(|name| Reader::new(shared.clone(), Audience::Node(name.into())));
    set("a1", "1");
    raise(&shared.has_grants);
    assert_eq!(a1.next().await, "reset\n+ k n/a 1\ncommit\n");
    assert_eq!(a2.next().await, "reset\n+ k n/a 0\ncommit\n");
    set("a1", "2");
    set("a2", "3");
    assert_eq!(a1.next().await, "+ k n/a 2\ncommit\n");
    assert_eq!(a1.next().await, "+ k n/a 0\ncommit\n");
    assert_eq!(a2.next().await, "+ k n/a 3\ncommit\n");
}
