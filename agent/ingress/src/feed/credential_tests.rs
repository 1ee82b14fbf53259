//! Which node gets the credentials that are written in routes, Middlewares and ConfigMaps.

use coracle_apimachinery::json::from_slice;
use coracle_routes::filter::Filter;
use coracle_routes::table::{Name, Route, Table};
use coracle_routes::withheld::{Credentials, secret_name};
use coracle_routes::{CONTROLLER, Kind, Objects, Options, cluster};
use serde_json::{Value, json};

use super::grants::public_line;
use super::holder_tests::{add, holders, node, publish};
use super::tests::{enabled, text};
use super::{Mirror, kinds, resource, split_key, split_line};

const TOKEN: &str = "4711";
const LOGIN: (&str, &str) = ("auth-url", "http://login.shop.svc/oauth2/auth");

/// A new cluster with the Services `api` and `login`.
fn shop() -> Objects {
    let mut objects = enabled();
    objects.insert(Kind::Settings, cluster::of_new_cluster(&json!({})).into());
    for name in ["api", "login"] {
        add(&mut objects, Kind::Service, name, json!({"spec": {"ports": [{"port": 80}]}}));
    }
    objects
}

fn with_annotations(annotations: &[(&str, &str)]) -> Objects {
    let mut objects = shop();
    publish(&mut objects, "api", "shop.test/", None, annotations);
    objects
}

fn annotate(mut objects: Objects, key: &str, value: &str) -> Objects {
    let mut ingress = objects.get(Kind::Ingress, &Name::new("shop", "api")).unwrap().clone();
    ingress["metadata"]["annotations"][key] = value.into();
    add(&mut objects, Kind::Ingress, "api", ingress);
    objects
}

fn with_config_map(data: &Value) -> Objects {
    let mut objects = with_annotations(&[LOGIN, ("auth-proxy-set-headers", "shop/token")]);
    add(&mut objects, Kind::ConfigMap, "token", json!({"data": data}));
    objects
}

fn with_middleware(kind: Kind, spec: &Value) -> Objects {
    let key = "traefik.ingress.kubernetes.io/router.middlewares";
    let mut objects = annotate(with_annotations(&[]), key, "shop-token@kubernetescrd");
    let metadata = json!({"annotations": {"kapp.k14s.io/original": spec.to_string()}});
    add(&mut objects, kind, "token", json!({"metadata": metadata, "spec": spec}));
    objects
}

fn with_rule(kind: Kind, rule: &Value) -> Objects {
    let mut objects = shop();
    add(&mut objects, Kind::GatewayClass, "/ours", json!({"spec": {"controllerName": CONTROLLER}}));
    let listeners = json!([{"name": "http", "port": 80, "protocol": "HTTP"}]);
    add(&mut objects, Kind::Gateway, "edge", json!({"spec": {"gatewayClassName": "ours", "listeners": listeners}}));
    let metadata = json!({"annotations": {"kapp.k14s.io/original": rule.to_string()}});
    let spec = json!({"parentRefs": [{"name": "edge"}], "rules": [rule]});
    add(&mut objects, kind, "api", json!({"metadata": metadata, "spec": spec}));
    objects
}

fn modifier(list: &str, name: &str) -> Value {
    json!([{"type": "RequestHeaderModifier", "requestHeaderModifier": {list: [{"name": name, "value": TOKEN}]}}])
}

/// The feed of a node that holds nothing.
fn public_text(objects: &Objects) -> String {
    let public = |line: &str| {
        let (named, name) = split_key(split_line(line)?.0)?;
        let secret = secret_name(kinds().find(|kind| resource(*kind) == named)?, &name)?;
        Some(String::from_utf8(public_line(&secret, line.as_bytes())?.text().to_vec()).unwrap())
    };
    text(objects).split_inclusive('\n').map(|line| public(line).unwrap_or_else(|| line.to_owned())).collect()
}

/// A feed as the previous release reads it, which does not know the mark.
fn without_marks(feed: &str) -> String {
    let lines = feed.lines().filter_map(split_line).map(|(key, json)| {
        let mut object: Value = from_slice(json.as_bytes()).unwrap();
        object.as_object_mut().unwrap().remove("withheld");
        format!("+ {key} {object}\n")
    });
    lines.collect()
}

fn table(feed: &str) -> Table {
    let mut mirror = Mirror::default();
    feed.lines().for_each(|line| drop(mirror.apply(line)));
    coracle_routes::compile(&mirror.objects, &Options::default()).table
}

fn route(feed: &str) -> Route {
    let table = table(feed);
    let mut rules = table.ports[&80].sites.iter().flat_map(|site| &site.hosts).flat_map(|host| &host.rules);
    Route::clone(&rules.find(|rule| rule.route.origin.name.name == "api").unwrap().route)
}

fn lacks(feed: &str) -> Vec<String> {
    let route = route(feed);
    Credentials::of(&route.filters, &route.backends).withheld.into_iter().map(|secret| secret.name).collect()
}

fn is_closed(feed: &str) -> bool {
    matches!(route(feed).filters.to_vec()[..], [Filter::Respond(status)] if status.is_server_error())
}

#[test]
fn a_credential_in_a_route_goes_only_to_the_nodes_of_its_backends() {
    const INGRESS: &str = "api:ingresses.networking.k8s.io";
    const MIDDLEWARE: &str = "token:middlewares.traefik.io";
    let request_headers = json!({"headers": {"customRequestHeaders": {"Authorization": TOKEN}}});
    let signs = json!({"headers": {"stsSeconds": 1, "sslProxyHeaders": {"X-Origin-Key": TOKEN}}});
    let forward_auth = json!({"forwardAuth": {"address": "http://login/verify?key=4711"}});
    let on_rule = json!({"filters": modifier("set", "Authorization"), "backendRefs": [{"name": "api", "port": 80}]});
    let on_backend = json!({"backendRefs": [{"name": "api", "port": 80, "filters": modifier("add", "X-Key")}]});
    for (objects, secret) in [
        (with_middleware(Kind::Middleware, &request_headers), MIDDLEWARE),
        (with_middleware(Kind::LegacyMiddleware, &request_headers), "token:middlewares.traefik.containo.us"),
        (with_middleware(Kind::Middleware, &signs), MIDDLEWARE),
        (with_middleware(Kind::Middleware, &forward_auth), MIDDLEWARE),
        (with_rule(Kind::HttpRoute, &on_rule), "api:httproutes.gateway.networking.k8s.io"),
        (with_rule(Kind::HttpRoute, &on_backend), "api:httproutes.gateway.networking.k8s.io"),
        (with_rule(Kind::GrpcRoute, &on_rule), "api:grpcroutes.gateway.networking.k8s.io"),
        (with_config_map(&json!({"X-Key": TOKEN, "X-Uri": "$request_uri"})), "token:configmaps."),
        (with_annotations(&[("auth-url", "http://login/auth?key=4711")]), INGRESS),
        (with_annotations(&[("auth-url", "http://login/auth/4711")]), INGRESS),
        (with_annotations(&[LOGIN, ("auth-snippet", "proxy_set_header Authorization \"Bearer 4711\";")]), INGRESS),
        (with_annotations(&[LOGIN, ("auth-request-redirect", "/?key=4711")]), INGRESS),
        (with_annotations(&[("rewrite-target", "/search?key=4711")]), INGRESS),
    ] {
        let (whole, public) = (text(&objects), public_text(&objects));
        assert!(format!("{:?}", route(&whole)).contains(TOKEN), "{whole}");
        assert_eq!(lacks(&whole), [""; 0], "{whole}");
        assert!(!public.contains(TOKEN), "{public}");
        assert_eq!(lacks(&public), [secret], "{public}");
        assert!(is_closed(&without_marks(&public)), "{public}");
        let found = holders(objects, &["api", "login"], vec![("api", node()), ("login", node())], false);
        assert_eq!(found, [format!(r#"{secret} ["api"]"#)], "{whole}");
    }
}

#[test]
fn a_route_without_credentials_goes_to_every_node() {
    let rule = json!({"filters": modifier("set", "X-Forwarded-Port"), "backendRefs": [{"name": "api", "port": 80}]});
    let snippet = ("auth-snippet", "proxy_set_header X-Original-URL $scheme://$http_host$request_uri;");
    for objects in [
        with_middleware(Kind::Middleware, &json!({"headers": {"sslProxyHeaders": {"X-Forwarded-Proto": "https"}}})),
        with_middleware(Kind::Middleware, &json!({"forwardAuth": {"address": "http://login/api/authz/forward-auth"}})),
        with_rule(Kind::HttpRoute, &rule),
        with_config_map(&json!({"X-Uri": "$request_uri"})),
        with_annotations(&[LOGIN, snippet, ("enable-modsecurity", "false")]),
    ] {
        let public = public_text(&objects);
        assert_eq!(public, text(&objects));
        assert_eq!(route(&public).backends.len(), 1, "{public}");
    }
}

#[test]
fn no_node_gets_a_value_that_routes_do_not_read() {
    let annotated = |key: &str| annotate(with_annotations(&[]), key, "Authorization: 4711");
    for (objects, closes) in [
        (annotated("nginx.ingress.kubernetes.io/configuration-snippet"), true),
        (annotated("nginx.ingress.kubernetes.io/server-snippet"), true),
        (annotated("nginx.org/location-snippets"), true),
        (annotated("ingress.kubernetes.io/custom-request-headers"), false),
        (annotated("nginx.ingress.kubernetes.io/mirror-target"), false),
        (annotated("gethomepage.dev/widget.key"), false),
        (with_middleware(Kind::Middleware, &json!({"plugin": {"bouncer": {"key": TOKEN}}})), true),
    ] {
        let whole = text(&objects);
        assert!(!whole.contains(TOKEN), "{whole}");
        assert_eq!(is_closed(&whole), closes, "{whole}");
    }
}

#[test]
fn no_node_gets_the_headers_of_a_health_check_or_the_annotations_of_other_tools() {
    let services = json!([{"name": "api", "port": 80, "healthCheck": {"headers": {"Authorization": TOKEN}}}]);
    let annotated = json!({"metadata": {"annotations": {"collectord.io/splunk-token": TOKEN}}});
    for (kind, name, object) in [
        (Kind::IngressRoute, "other", json!({"spec": {"routes": [{"match": "Host(`a.test`)", "services": services}]}})),
        (Kind::TraefikService, "other", json!({"spec": {"weighted": {"services": services}}})),
        (Kind::Gateway, "other", annotated.clone()),
        (Kind::Namespace, "/other", annotated),
    ] {
        let mut objects = with_annotations(&[]);
        add(&mut objects, kind, name, object);
        let whole = text(&objects);
        assert!(whole.contains(r#""name":"other""#), "{whole}");
        assert!(!whole.contains(TOKEN), "{whole}");
    }
}

#[test]
fn the_credentials_of_a_closed_route_go_to_no_agent() {
    for objects in [
        with_annotations(&[("auth-url", "http://ann:4711@login/auth")]),
        with_annotations(&[LOGIN, ("auth-snippet", "set $key 4711;")]),
        with_middleware(Kind::Middleware, &json!({"forwardAuth": {"address": "http://ann:4711@login/"}})),
        with_middleware(Kind::Middleware, &json!({"headers": {"customRequestHeader": {"X-Key": TOKEN}}})),
        with_middleware(Kind::Middleware, &json!({"basicAuth": {"users": ["ann:4711"]}})),
    ] {
        let public = public_text(&objects);
        assert!(is_closed(&text(&objects)), "{public}");
        assert!(!public.contains(TOKEN), "{public}");
        assert_eq!(lacks(&public).len(), 1, "{public}");
        assert_eq!(holders(objects, &["api"], vec![("api", node())], false), [""; 0]);
    }
}

#[test]
fn a_withheld_guard_does_not_open_a_stream() {
    for (spec, streams) in [
        (json!({"forwardAuth": {"address": "http://login/?key=4711"}}), 0),
        (json!({"headers": {"customRequestHeaders": {"X-Key": TOKEN}, "allowedHosts": ["a.test"]}}), 0),
        (json!({"headers": {"allowedHost": ["a.test"]}}), 0),
        (json!({"headers": {"customRequestHeaders": {"X-Key": TOKEN}}}), 1),
    ] {
        let objects = with_middleware(Kind::Middleware, &spec);
        let objects = annotate(objects, "nginx.ingress.kubernetes.io/ssl-passthrough", "true");
        for feed in [text(&objects), public_text(&objects)] {
            assert_eq!(table(&feed).ports[&443].sites.iter().flat_map(|site| &site.streams).count(), streams, "{feed}");
        }
    }
}
