//! IngressRoutes and IngressRouteTCPs.

use super::*;
use crate::owners::SHARE_ANNOTATION;

pub(super) fn new_cluster(values: Value) -> Cluster {
    let mut cluster = Cluster::default();
    cluster.objects.insert(Kind::Settings, Arc::new(crate::cluster::of_new_cluster(&values)));
    cluster
}

fn to(rule: &str, service: &str) -> Value {
    json!({"match": rule, "services": [{"name": service, "port": 80}]})
}

fn with(mut object: Value, key: &str, value: Value) -> Value {
    object[key] = value;
    object
}

impl Cluster {
    /// Also creates a Service with the name of the object.
    fn router(&mut self, kind: Kind, name: &str, spec: Value) -> &mut Self {
        self.put(Kind::Service, name, json!({"spec": {"ports": [{"port": 80}]}})).put(kind, name, json!({"spec": spec}))
    }

    fn route(&mut self, name: &str, route: Value) -> &mut Self {
        self.router(Kind::IngressRoute, name, json!({"routes": [route]}))
    }
}

#[test]
fn rules_match_in_both_syntaxes() {
    for (syntax, rule, matched, other) in [
        ("v3", "Host(`A.test`) || host(\"b.test\") && Path(`/b`)", "a.test/x", "b.test/x"),
        ("v3", "Host(`*.test`)\n&& !(PathPrefix(`/a`) || Method(`post`))", "x.test/b", "x.test/ab"),
        ("v3", "HostRegexp(`^a+\\.`) && PathRegexp(`\\.js$`)", "aa.test/x.js", "b.test/x.js"),
        ("v3", "Query(`a b`, `1`) && Query(`c`)", "a.test/?a+b=0&a%20b=1&c", "a.test/?a+b=1&c=1"),
        ("v3", "QueryRegexp(`a`, `^x`) && !ClientIP(`10.0.0.0/8`)", "a.test/?a=x%ff", "a.test/?a=y"),
        ("v2", "Host(`a.test`, `b.test`) && Path(`/a`, `/{id:[0-9]{2}}`)", "b.test/12", "b.test/123"),
        ("v2", "HostRegexp(`{name}.test`) && Query(`a={x:.+}`, `b=`)", "a.test/?a=1&b=2", "a.b.test/?a=1&b=2"),
    ] {
        let served = new_cluster(json!({})).route("a/web", with(to(rule, "web"), "syntax", json!(syntax))).compile();
        served.expect(&[(matched, "web"), (other, "404")]);
        assert_eq!(served.problems("a/web"), "");
    }
}

#[test]
fn a_faulty_route_blocks_its_requests_and_no_others() {
    let admin = |rest: &str| to(&format!("Host(`h.test`) && PathPrefix(`/admin`){rest}"), "web");
    let nested = |name: &str| json!([{"kind": "TraefikService", "name": name}]);
    for (route, cause) in [
        (admin(" && !ClientIP(`office`)"), "CIDR"),
        (admin(" && !PathRegexp(`(`)"), "PathRegexp"),
        (admin(" && Method(`GET`, `PUT`)"), "syntax: v2"),
        (admin(" && Path('/é')"), "backticks"),
        (admin(&format!(" && {}", "!(".repeat(100_000))), "32 levels"),
        (with(admin(""), "middleware", json!([])), "field middleware"),
        (with(admin(""), "middlewares", json!([{"name": "auth@file"}])), "another provider"),
        (with(admin(""), "middlewares", json!([{"name": "b-auth@kubernetescrd"}])), "allowCrossNamespace"),
        (with(admin(""), "services", json!([{"name": "web", "namespace": "b", "port": 80}])), "allowCrossNamespace"),
        (with(admin(""), "services", nested("loop")), "contains itself"),
        (with(admin(""), "services", json!([{"name": "web", "port": 80, "healthCheck": {}}])), "readiness probe"),
        (with(admin(""), "services", json!([{"name": "web", "port": 80, "strategy": "best"}])), "must be wrr"),
        (with(admin(""), "services", json!([{"kind": "TraefikService", "middlewares": [{}]}])), "move them"),
    ] {
        let mut cluster = new_cluster(json!({}));
        cluster
            .put(Kind::Middleware, "b/auth", json!({"spec": {"headers": {}}}))
            .route("b/web", to("Hots(`b`)", "web"));
        cluster.put(Kind::TraefikService, "a/loop", json!({"spec": {"weighted": {"services": nested("loop")}}}));
        let served = cluster
            .router(Kind::IngressRoute, "a/web", json!({"routes": [to("Host(`h.test`)", "web"), route]}))
            .compile();
        served.expect(&[("h.test/admin", "503"), ("h.test/", "web"), ("free.test/", "404")]);
        served.expect_problem("a/web", &["RouteClosed", "routes[1]", cause]);
    }
}

#[test]
fn priorities_compare_with_the_rules_of_ingresses() {
    for (priority, winner) in [(0, "ingress"), (32, "ingress"), (33, "web")] {
        let mut cluster = new_cluster(json!({}));
        cluster.route("a/web", with(to("Host(`h.test`)", "web"), "priority", json!(priority)));
        cluster.ingress("a/ingress", rule("h.test/=ingress")).compile().expect(&[("h.test/", winner)]);
    }
}

#[test]
fn no_expression_or_priority_reaches_a_host_without_permission() {
    for text in ["Host(`h.test`)", "HostRegexp(`.+`)", "!Host(`b.test`)", "!!Host(`h.test`)", "Host(`*.test`)"] {
        let mut cluster = new_cluster(json!({}));
        cluster.route("a/web", to("Host(`h.test`) && Path(`/a`)", "web"));
        cluster.route("b/other", with(to(text, "other"), "priority", json!(i64::MAX)));
        cluster.compile().expect(&[("h.test/a", "web"), ("h.test/b", "404")]);
        cluster.put(Kind::Namespace, "kube-system", json!({"metadata": {"annotations": {SHARE_ANNOTATION: "b"}}}));
        cluster.compile().expect(&[("h.test/b", "other")]);
    }
}

#[test]
fn a_guard_for_all_hosts_reports_those_that_it_skips() {
    let mut cluster = new_cluster(json!({}));
    cluster.put(Kind::Middleware, "a/https", json!({"spec": {"redirectScheme": {"scheme": "https"}}}));
    cluster.route("a/all", with(to("HostRegexp(`.+`)", "all"), "middlewares", json!([{"name": "https"}])));
    assert_eq!(cluster.route("a/web", to("Host(`a.test`)", "web")).compile().problems("a/all"), "");
    cluster.route("b/web", to("Host(`b.test`)", "web")).compile().expect_problem("a/all", &["share-hosts-with=a"]);
}

#[test]
fn an_external_name_needs_the_value_of_the_chart() {
    for (is_allowed, expected) in [(false, "503"), (true, "nas.test:80")] {
        let value = json!({"allowExternalNameServices": is_allowed});
        let mut cluster = new_cluster(json!({"providers": {"kubernetesCRD": value, "kubernetesIngress": value}}));
        cluster.put(Kind::Service, "a/nas", json!({"spec": {"type": "ExternalName", "externalName": "nas.test"}}));
        cluster.route("a/web", to("Host(`a.test`)", "nas")).ingress("a/b", rule("b.test/=nas").class("traefik"));
        cluster.compile().expect(&[("a.test/", expected), ("b.test/", expected)]);
    }
}

#[test]
fn routes_lie_dormant_beside_a_traefik() {
    let mut beside = new_cluster(json!({}));
    beside.put(Kind::IngressClass, "own", json!({"spec": {"controller": "traefik.io/ingress-controller"}}));
    for (mut cluster, is_served) in [(beside, false), (new_cluster(json!({})), true)] {
        cluster.router(Kind::LegacyIngressRoute, "a/web", json!({"routes": [to("Host(`a.test`, `b.test`)", "web")]}));
        cluster.compile().expect(&[("b.test/", if is_served { "web" } else { "404" })]);
        assert_eq!(crate::references(&cluster.objects).is_empty(), !is_served);
    }
}

#[test]
fn traefik_services_split_and_mirror() {
    let mut cluster = new_cluster(json!({"providers": {"kubernetesCRD": {"allowCrossNamespace": true}}}));
    let mirroring = json!({"name": "web", "port": 80, "mirrors": [{"name": "web", "port": 80, "percent": 20}]});
    cluster.route("b/web", to("Host(`b.test`)", "web")).put(
        Kind::TraefikService,
        "b/copy",
        json!({"spec": {"mirroring": mirroring}}),
    );
    let copy = json!({"kind": "TraefikService", "namespace": "b", "name": "copy", "weight": 3});
    let services = json!([{"name": "web", "port": 80, "sticky": {"cookie": {"name": "c"}}}, copy]);
    let served = cluster.route("a/web", json!({"match": "Host(`h.test`)", "services": services})).compile();
    let Route { backends, affinity, .. } = served.route("h.test/");
    assert_eq!((3 * backends[0].weight, &*affinity.as_ref().unwrap().cookie), (backends[1].weight, "c"));
    assert!(
        matches!(backends[1].filters.to_vec()[0], Filter::Mirror { numerator, denominator, .. } if 5 * numerator == denominator)
    );
}

#[test]
fn a_misspelt_entry_point_closes_no_other_ingress_with_its_path() {
    let mut cluster = new_cluster(json!({}));
    let bad = rule("h.test/=web").and("Prefix", "h.test/a=web").class("traefik").traefik("router.entrypoints", "webs");
    let served = cluster.ingress("a/bad", bad).ingress("a/good", rule("h.test/=web").class("traefik")).compile();
    served.expect(&[("h.test/", "web"), ("h.test/a", "503")]);
    assert_eq!(served.problems("a/good"), "");
}

#[test]
fn a_shared_service_lends_no_private_middleware() {
    let mut cluster = new_cluster(json!({"providers": {"kubernetesCRD": {"allowCrossNamespace": true}}}));
    let service = json!({"name": "api", "namespace": "b", "port": 80, "middlewares": [{"name": "token"}]});
    cluster.route("b/api", to("Host(`b.test`)", "api"));
    cluster.route("a/web", json!({"match": "Host(`a.test`)", "services": [service]}));
    for (users, expected) in [("c", "503"), ("a", "api")] {
        let spec = json!({"headers": {"customRequestHeaders": {"X-Token": "secret"}}});
        let token = json!({"metadata": {"annotations": {"coracle.io/share-with": users}}, "spec": spec});
        cluster.put(Kind::Middleware, "b/token", token).compile().expect(&[("a.test/", expected)]);
    }
}

#[test]
fn a_stream_takes_no_port_or_host_of_another_namespace() {
    let mut cluster =
        new_cluster(json!({"ports": {"ssh": {"port": 2222, "exposedPort": 2222, "expose": {"default": true}}}}));
    let all = |entries: &[&str]| json!({"entryPoints": entries, "routes": [to("HostSNI(`*`)", "tcp")]});
    cluster.route("a/web", to("Host(`h.test`)", "web")).router(Kind::IngressRouteTcp, "b/tcp", all(&["ssh"]));
    cluster.router(Kind::IngressRouteTcp, "c/tcp", all(&["ssh", "web"]));
    cluster.router(Kind::IngressRouteTcp, "d/tcp", with(all(&["websecure"]), "tls", json!({"passthrough": true})));
    let served = cluster.compile();
    let streams = |port, host| served.site(port, host).map_or(0, |site| site.streams.len());
    assert_eq!([streams(2222, ""), streams(80, ""), streams(443, "h.test"), streams(443, "free.test")], [1, 0, 0, 0]);
    served.expect_problem("c/tcp", &["in use by namespace b", "all hosts of the entry point web"]);
    for (trusted, streams, problem) in [("x", 0, "kube-system coracle.io/share-hosts-with=x,d"), ("x,d", 1, "")] {
        let system = json!({"metadata": {"annotations": {SHARE_ANNOTATION: trusted}}});
        let served = cluster.put(Kind::Namespace, "kube-system", system).compile();
        assert_eq!(served.site(443, "").map_or(0, |site| site.streams.len()), streams);
        served.expect_problem("d/tcp", &[problem]);
    }
}

#[test]
fn one_command_lets_all_namespaces_share_their_hosts() {
    let mut cluster = new_cluster(json!({}));
    cluster.ingress("a/web", rule("*.test/=a")).ingress("b/web", rule("h.test/b=b"));
    let route = to("Host(`h.test`) && Path(`/c`)", "c");
    cluster.router(Kind::IngressRoute, "c/c", json!({"routes": [route], "tls": {"certResolver": "le"}}));
    cluster.ingress("d/web", rule("d.test/=d").nginx("ssl-passthrough", "true"));
    cluster.compile().expect_problem("b/web", &["namespace kube-system coracle.io/share-hosts-with='*'"]);
    let system = json!({"metadata": {"annotations": {SHARE_ANNOTATION: "*"}}});
    let served = cluster.put(Kind::Namespace, "kube-system", system).compile();
    served.expect(&[("h.test/", "a"), ("h.test/b", "b"), ("https://h.test/c", "c")]);
    assert_eq!(served.problems("d/web"), "");
    assert_eq!(served.0.certificates[0].hosts, ["h.test"]);
}

#[test]
fn an_owner_gets_a_shared_host_back_from_its_guests() {
    let (mut cluster, app) = (Cluster::default(), rule("h.test/=app").annotate(SHARE_ANNOTATION, "b,c"));
    cluster.ingress("a/app", app.clone()).ingress("z/web", rule("h.test/=stranger"));
    cluster.ingress("b/web", rule("h.test/b=b")).ingress("c/web", rule("h.test/c=c")).record();
    cluster.objects.remove(Kind::Ingress, &Name::new("a", "app"));
    cluster.record().record().compile().expect(&[("h.test/", "404"), ("h.test/b", "b"), ("h.test/c", "c")]);
    cluster.ingress("a/app", app).compile().expect(&[("h.test/", "app"), ("h.test/b", "b")]);
}

#[test]
fn an_outpost_gets_only_its_path_of_the_hosts_that_it_protects() {
    let (mut cluster, path) = (new_cluster(json!({})), "h.test/outpost.goauthentik.io");
    let outpost = rule(&format!("{path}=outpost")).tls("key", &["h.test"]).default_backend("outpost");
    cluster.certificate("sso/key", "h.test").ingress("sso/outpost", outpost);
    cluster.ingress("a/app", rule("h.test/a=app")).compile().expect(&[("h.test/a", "app"), (path, "404")]);
    cluster.ingress("a/app", rule("h.test/a=app").nginx("auth-url", "http://outpost.sso.svc/auth")).record();
    let served = cluster.ingress("sso/more", rule("h.test/b=outpost")).compile();
    served.expect(&[(path, "outpost"), ("h.test/a", "app"), ("h.test/b", "404")]);
    assert!(served.secrets("h.test").is_empty());
}

#[test]
fn an_outpost_keeps_its_own_host_and_returns_that_of_an_application() {
    let (mut cluster, path) = (new_cluster(json!({})), "h.test/outpost.goauthentik.io");
    let app = |host: &str| rule(&format!("{host}/=app")).nginx("auth-url", "http://outpost.sso.svc/auth");
    let outpost = rule(&format!("{path}=outpost")).and("Prefix", "sso.test/outpost.goauthentik.io=outpost");
    cluster.ingress("a/app", app("h.test")).ingress("sso/outpost", outpost).record();
    cluster.objects.remove(Kind::Ingress, &Name::new("a", "app"));
    cluster.record().record().ingress("b/one", app("sso.test")).ingress("b/two", app("h.test"));
    cluster.record().compile().expect(&[("sso.test/", "404"), ("h.test/", "404"), (path, "outpost")]);
    cluster.ingress("a/app", app("h.test")).compile().expect(&[("h.test/", "app"), (path, "outpost")]);
}
