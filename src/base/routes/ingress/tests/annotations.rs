//! The annotations of ingress-nginx and Traefik.

use std::time::Duration;

use super::*;
use crate::filter::{Dialect, PathChange, Refusal};
use crate::table::{Protocol, Trust};

const USERS: &str = "# staff\nann:$apr1$salt$hash\r\nbob:{SHA}hash:comment\n";

fn web() -> Ingress {
    rule("h.test/=web")
}

#[test]
fn each_class_redirects_to_https_by_its_own_default() {
    let tls = || web().tls("key", &["h.test"]);
    for (ingress, http, https) in [
        (tls().class("nginx"), "308", "web"),
        (web().class("nginx"), "web", "web"),
        (tls().class("nginx").nginx("ssl-redirect", "false"), "web", "web"),
        (tls().class("traefik"), "web", "web"),
        (tls(), "web", "web"),
        (tls().class("coracle").nginx("ssl-redirect", "true"), "308", "web"),
        (web().class("coracle").nginx("force-ssl-redirect", "True"), "308", "web"),
        (tls().traefik("router.entrypoints", "websecure"), "404", "web"),
        (tls().traefik("router.entryPoints", "web"), "web", "404"),
        (tls().traefik("router.entrypoints", "web, websecure").traefik("router.tls", "true"), "404", "web"),
        (tls().annotate("kubernetes.io/ingress.allow-http", "false"), "404", "web"),
    ] {
        let served = compile(ingress);
        served.expect(&[("h.test/", http), ("https://h.test/", https)]);
        assert_eq!(served.problems("a/web"), "");
    }
    let mut cluster = Cluster::default();
    cluster.ingress("a/tls", tls()).ingress("a/api", rule("h.test/api=api").class("nginx"));
    cluster.ingress("a/solver", rule("h.test/.well-known/acme-challenge/t=solver").class("nginx"));
    cluster.compile().expect(&[("h.test/api", "308"), ("h.test/.well-known/acme-challenge/t", "solver")]);
    assert_eq!(compile(web().traefik("router.tls.certresolver", "le")).0.certificates[0].hosts, ["h.test"]);
}

#[test]
fn a_protection_that_cannot_be_applied_closes_its_paths_and_no_others() {
    let admin = || rule("h.test/admin=web");
    let basic = || admin().nginx("auth-type", "basic");
    for (ingress, reason) in [
        (admin().nginx("configuration-snippet", "deny all;"), "configuration-snippet"),
        (admin().nginx("enable-modsecurity", "true"), "enable-modsecurity"),
        (admin().nginx("whitelist-source-ranges", "10.0.0.0/8"), "whitelist-source-ranges"),
        (admin().nginx("whitelist-source-range", "10.0.0.0/8, 10.0.0.0/33"), "CIDR"),
        (admin().nginx("denylist-source-range", ","), "CIDR"),
        (admin().nginx("auth-type", "digest"), "must be basic"),
        (admin().nginx("auth-secret", "users"), "auth-secret"),
        (basic(), "needs nginx.ingress.kubernetes.io/auth-secret"),
        (basic().nginx("auth-secret", "gone"), "a/gone does not exist"),
        (basic().nginx("auth-secret", "b/users"), "in the namespace of the Ingress"),
        (basic().nginx("auth-secret", "plain"), "htpasswd"),
        (admin().nginx("auth-url", "auth.test/check"), "http or https URL"),
        (admin().nginx("auth-url", "http://localhost:9/"), "local to the node"),
        (admin().nginx("auth-url", "http://$http_x_server/"), "no variable"),
        (admin().nginx("auth-url", "http://auth.test/").nginx("auth-snippet", "return 403;"), "auth-snippet"),
        (admin().nginx("proxy-body-size", "much"), "such as 8m"),
        (admin().nginx("ssl-passthrough", "true").nginx("auth-url", "http://auth.test/"), "ssl-passthrough"),
        (admin().traefik("router.entrypoints", "internal"), "only web and websecure"),
        (admin().traefik("router.tls.options", "a-mtls@kubernetescrd"), "router.tls.options"),
        (admin().traefik("router.middleware", "a-auth@kubernetescrd"), "router.middleware"),
        (admin().annotate("ingress.kubernetes.io/auth-type", "basic"), "auth-type"),
        (admin().annotate("nginx.org/basic-auth-secret", "users"), "basic-auth-secret"),
        (rule("h.test/admin/(?!public)=web").nginx("use-regex", "true"), "RE2"),
    ] {
        let mut cluster = Cluster::default();
        cluster.secret("b/users", &[("auth", USERS)]).secret("a/plain", &[("auth", "ann:swordfish")]);
        let served = cluster.ingress("a/open", web()).ingress("a/admin", ingress).compile();
        served.expect(&[("h.test/admin/x", "503"), ("https://h.test/admin/x", "503"), ("h.test/", "web")]);
        served.expect_problem("a/admin", &["RouteClosed", reason]);
        assert!(!served.problems("a/admin").contains("swordfish"));
        assert!(served.site(443, "h.test").unwrap().streams.is_empty());
        assert!(!crate::references(&cluster.objects).contains(&(Kind::Secret, Name::new("b", "users"))));
    }
}

#[test]
fn a_protection_of_the_whole_host_closes_the_whole_host() {
    for name in ["server-snippet", "auth-tls-secret"] {
        let mut cluster = Cluster::default();
        cluster.ingress("a/api", rule("h.test/api=api").and("Prefix", "other.test/=api"));
        let served = cluster.ingress("a/web", web().nginx(name, "x")).compile();
        served.expect(&[("https://h.test/api", "503"), ("other.test/", "api")]);
    }
}

#[test]
fn client_certificates_close_the_host_unless_all_their_checks_apply() {
    let ca = rcgen::generate_simple_self_signed(["ca.test".to_owned()]).unwrap().cert.pem();
    let mutual = || web().class("nginx").nginx("auth-tls-secret", "a/ca");
    for (ingress, key, expected) in [
        (mutual(), "other", "api"),
        (web().nginx("auth-tls-secret", "none"), "other", "api"),
        (mutual(), "ca.crl", "503"),
        (mutual().nginx("auth-tls-match-cn", "CN=jane"), "other", "503"),
        (mutual().nginx("auth-tls-verify-client", "optional_no_ca"), "other", "503"),
        (mutual().nginx("ssl-passthrough", "true"), "other", "503"),
        (mutual().class("coracle"), "other", "503"),
    ] {
        let mut cluster = super::routers::new_cluster(json!({}));
        cluster.secret("a/ca", &[("ca.crt", &ca), (key, "x")]).ingress("a/api", rule("h.test/api=api").class("nginx"));
        cluster.ingress("a/web", ingress).compile().expect(&[("https://h.test/api", expected)]);
    }
}

#[test]
fn satisfy_any_makes_one_guard_of_two() {
    let either = web().nginx("allowlist-source-range", "10.0.0.0/8").nginx("auth-url", "http://auth.test/");
    for (mode, guards) in [("all", 2), ("any", 1)] {
        let served = compile(either.clone().nginx("satisfy", mode));
        assert_eq!(served.route("h.test/").filters.iter().filter(|it| it.is_guard()).count(), guards);
    }
}

#[test]
fn other_unknown_or_invalid_annotations_are_reported_and_the_route_serves() {
    let served = compile(
        web().nginx("proxy-buffer-size", "8k").nginx("proxy-read-timeout", "soon").nginx("auth-cache-key", "k"),
    );
    served.expect(&[("h.test/", "web")]);
    served.expect_problem(
        "a/web",
        &["IgnoredAnnotation", "proxy-buffer-size", "InvalidAnnotation", "\"soon\"", "auth-cache-key"],
    );
    let quiet =
        web().nginx("proxy-buffering", "off").nginx("enable-modsecurity", "false").annotate("example.com/auth", "x");
    assert_eq!(compile(quiet).problems("a/web"), "");
    compile(web().traefik("redirect-entry-point", "https")).expect(&[("h.test/", "web")]);
    let canary = compile(web().nginx("canary", "true"));
    canary.expect(&[("h.test/", "404")]);
    canary.expect_problem("a/web", &["NotServed"]);
}

#[test]
fn rewrites_use_the_groups_of_the_path() {
    let ingress = empty().and("ImplementationSpecific", "h.test/app(/|$)(.*)=app").nginx("rewrite-target", "/$2x");
    let served = compile(ingress.clone());
    served.expect(&[("h.test/APP/a", "app"), ("h.test/apple", "404")]);
    let [Filter::RewritePath(PathChange::Regex { pattern, replacement, whole: true })] =
        &served.route("h.test/app").filters.to_vec()[..]
    else {
        panic!("no rewrite");
    };
    assert_eq!(
        pattern
            .0
            .replace_all("/app/a/b", replacement, &mut coracle_apimachinery::regexp::Steps::new(u64::MAX))
            .unwrap(),
        "/a/bx"
    );

    let mut cluster = Cluster::default();
    cluster
        .ingress("a/app", ingress.class("nginx"))
        .ingress("a/admin", rule("h.test/app/admin/users.*=admin").class("nginx"));
    cluster.compile().expect(&[("h.test/app/Admin/users/1", "admin")]);

    let served = compile(rule("h.test/app=app").class("traefik").nginx("rewrite-target", "/"));
    assert_eq!(served.route("h.test/app").filters, [Filter::Dialect(Dialect::Traefik)]);
    served.expect_problem("a/web", &["IgnoredAnnotation", "rewrite-target"]);
    compile(rule("h.test/*=app")).expect_problem("a/web", &["LiteralPath", "use-regex"]);
    compile(rule("h.test/*=app").class("traefik")).expect_problem("a/web", &["LiteralPath", "PathRegexp"]);
}

#[test]
fn redirects_replace_the_variables_of_nginx() {
    let location = |ingress, url: &str| {
        let served = compile(ingress);
        let Some(Filter::RedirectRegex { url: pattern, location, status }) = served.route(url).filters.iter().next()
        else {
            return String::new();
        };
        let url = format!("http://{}?q", url.replace("h.test", "h.test:8080"));
        format!(
            "{} {}",
            status.as_str(),
            pattern.0.replace_all(&url, location, &mut coracle_apimachinery::regexp::Steps::new(u64::MAX)).unwrap()
        )
    };
    assert_eq!(location(web().nginx("app-root", "/ui"), "h.test/"), "302 http://h.test:8080/ui");
    assert_eq!(location(web().nginx("app-root", "/ui"), "h.test/ui"), "");
    let moved =
        web().nginx("permanent-redirect", "https://www.$host$request_uri").nginx("permanent-redirect-code", "308");
    assert_eq!(location(moved, "h.test/a"), "308 https://www.h.test/a?q");
}

#[test]
fn restrictions_precede_authentication_and_apply_under_every_class() {
    let mut cluster = Cluster::default();
    cluster.secret("a/users", &[("auth", USERS)]);
    cluster.put(Kind::Service, "sso/auth", json!({"spec": {"ports": [{"name": "p", "port": 9000}]}}));
    let ingress = web().class("traefik").nginx("whitelist-source-range", "10.1.2.3/8, ::1").nginx("limit-rps", "10");
    let ingress = ingress.nginx("auth-type", "basic").nginx("auth-secret", "a/users").nginx("auth-realm", "A \"b\"");
    let ingress = ingress.nginx("auth-url", "http://auth.sso.svc.cluster.local:9000/check?u=$request_uri\n");
    let ingress = ingress.nginx("auth-snippet", "proxy_set_header X-Forwarded-Host $http_host;\n");
    let served = cluster.ingress("a/web", ingress.nginx("auth-response-headers", "Remote-User, Remote-Name")).compile();
    let [
        Filter::Dialect(Dialect::Traefik),
        Filter::AllowSources(ranges),
        Filter::RateLimit(rate),
        Filter::BasicAuth(basic),
        Filter::ExternalAuth(external),
    ] = &served.route("h.test/").filters.to_vec()[..]
    else {
        panic!("{}", served.problems("a/web"));
    };
    assert_eq!(format!("{ranges:?}"), "[10.0.0.0/8, ::1/128]");
    assert_eq!((rate.interval, rate.burst), (Duration::from_millis(100), 51));
    assert_eq!(
        basic.users,
        [("ann".to_owned(), "$apr1$salt$hash".to_owned()), ("bob".to_owned(), "{SHA}hash".to_owned())]
    );
    assert_eq!(basic.realm, "A b");
    assert_eq!(
        external.backend.target,
        Some(Target::Service { service: Name::new("sso", "auth"), port_name: "p".into() })
    );
    assert_eq!((external.path_and_query.as_str(), external.response_headers.len()), ("/check?u=$request_uri", 2));
}

#[test]
fn the_host_variable_of_oauth2_proxy_is_that_of_an_exact_rule() {
    let protect =
        |ingress: Ingress| compile(ingress.nginx("auth-url", "https://$host/oauth2/auth").nginx("auth-signin", "/in"));
    let served = protect(web());
    let [Filter::ExternalAuth(auth)] = &served.route("h.test/").filters.to_vec()[..] else {
        panic!("no authentication")
    };
    assert_eq!(auth.backend.target, Some(Target::External { host: "h.test".into(), port: 443 }));
    let sign_in = Some("/in?rd=$scheme://$http_host$escaped_request_uri".into());
    assert_eq!(auth.refusal, Refusal::Status { sign_in });
    protect(rule("*.test/=web")).expect(&[("h.test/", "503")]);
}

#[test]
fn sizes_timeouts_cors_and_affinity_reach_the_route() {
    let ingress =
        rule("h.test/app/=web").nginx("proxy-body-size", "5G").nginx("enable-cors", "true").nginx("affinity", "cookie");
    let ingress =
        ingress.nginx("proxy-read-timeout", "600").nginx("proxy-send-timeout", "2m").nginx("backend-protocol", "grpc");
    let served = compile(ingress.clone().nginx("session-cookie-max-age", "60"));
    let route = served.route("h.test/app");
    let [Filter::Cors(cors), Filter::BodyLimit(0x1_4000_0000)] = &route.filters.to_vec()[..] else {
        panic!("{route:?}")
    };
    assert!(cors.origins == ["*"] && !cors.credentials, "any origin must not get credentials");
    assert_eq!(
        [route.timeouts.read, route.timeouts.send],
        [600, 120].map(|seconds| Some(Duration::from_secs(seconds)))
    );
    let affinity = route.affinity.as_ref().unwrap();
    assert_eq!(format!("{}{}", affinity.cookie, affinity.attributes), "INGRESSCOOKIE; Path=/app; Max-Age=60; HttpOnly");
    assert_eq!(route.backends[0].protocol, Protocol::Http2);

    let served = compile(ingress.nginx("cors-allow-origin", "https://a.test").nginx("proxy-body-size", "0"));
    assert!(matches!(&served.route("h.test/app").filters.to_vec()[..], [Filter::Cors(cors)] if cors.credentials));
}

#[test]
fn paths_hosts_and_ingresses_share_equal_filters() {
    let mut cluster = Cluster::default();
    let first = rule("a.test/x=web").and("Prefix", "a.test/y=web").and("Prefix", "b.test/=web");
    for (name, ingress) in [("a/one", first), ("a/two", rule("c.test/=web"))] {
        let ingress = ingress.nginx("enable-cors", "true").nginx("cors-allow-headers", &"a,".repeat(3000));
        cluster.ingress(name, ingress.nginx("auth-url", "http://web/").nginx("auth-response-headers", "a,b"));
    }
    let served = cluster.compile();
    let addresses = |url: &str| Vec::from_iter(served.route(url).filters.iter().map(std::ptr::from_ref));
    assert_eq!(addresses("a.test/x").len(), 2);
    for url in ["a.test/y", "b.test/", "c.test/"] {
        assert_eq!(addresses(url), addresses("a.test/x"), "{url}");
    }
}

#[test]
fn without_the_switch_every_backend_is_verified() {
    let https = || web().nginx("backend-protocol", "HTTPS");
    let served = compile(https().nginx("proxy-ssl-verify", "off"));
    assert_eq!(served.route("h.test/").backends[0].tls.as_ref().unwrap().trust, Trust::System);
    served.expect_problem("a/web", &["BackendNotVerifiable", "unverified-backends=true"]);

    let mut cluster = Cluster::default();
    let served =
        cluster.certificate("a/own", "web").ingress("a/web", https().nginx("proxy-ssl-secret", "a/own")).compile();
    let tls = served.route("h.test/").backends[0].tls.as_ref().unwrap();
    assert!(matches!(tls.trust, Trust::Roots(_)) && tls.client_certificate.is_none());
    assert!(tls.subject_alt_names.contains(&"web".to_owned()) && served.problems("a/web").is_empty());
}

#[test]
fn passthrough_forwards_the_connection_and_keeps_its_source_ranges() {
    let ingress = web().nginx("ssl-passthrough", "true").nginx("backend-protocol", "HTTPS").tls("own", &[]);
    let served = compile(ingress.nginx("allowlist-source-range", "10.0.0.0/8"));
    let [stream] = &served.site(443, "h.test").unwrap().streams[..] else { panic!("no stream") };
    assert!(!stream.terminate && stream.source_ranges.len() == 1 && stream.backends[0].tls.is_none());
    served.expect(&[("h.test/", "308"), ("https://h.test/", "404")]);
    assert!(served.0.certificates.is_empty() && served.problems("a/web").is_empty());
}

#[test]
fn traefik_reads_priorities_matchers_and_the_annotations_of_services() {
    let mut cluster = Cluster::default();
    let annotations = json!({
        "traefik.ingress.kubernetes.io/service.serversscheme": "h2c",
        "traefik.ingress.kubernetes.io/service.passhostheader": "false",
        "traefik.ingress.kubernetes.io/service.sticky.cookie": "true",
        "traefik.ingress.kubernetes.io/service.sticky.cookie.samesite": "lax",
        "traefik.ingress.kubernetes.io/service.nativelb": "true",
    });
    cluster.put(
        Kind::Service,
        "a/web",
        json!({"metadata": {"annotations": annotations}, "spec": {"ports": [{"port": 80}]}}),
    );
    cluster.put(Kind::Service, "a/secure", json!({"spec": {"ports": [{"name": "https", "port": 80}]}}));
    cluster.ingress("a/web", web().and("Prefix", "h.test/s=secure").and("Prefix", "h.test/1/long/path=web"));
    let regex = empty().and("ImplementationSpecific", "h.test/[0-9]=first").traefik("router.pathmatcher", "PathRegexp");
    cluster.ingress("a/first", regex.traefik("router.priority", "100"));
    let served = cluster.ingress("a/last", rule("h.test/low=last").traefik("router.priority", "1")).compile();
    served.expect(&[("h.test/1/long/path", "first"), ("h.test/low", "web")]);
    served.expect_problem("a/web", &["Service web", "service.nativelb"]);
    let route = served.route("h.test/");
    assert_eq!(route.backends[0].protocol, Protocol::Http2);
    assert_eq!(route.backends[0].filters, [Filter::RewriteHost("".parse().unwrap())]);
    assert_eq!(route.affinity.as_ref().unwrap().attributes, "; Path=/; SameSite=Lax");
    assert!(served.route("h.test/s").backends[0].tls.is_some());
}

#[test]
fn a_mistyped_prefix_does_not_hide_an_annotation() {
    for key in [
        "nginx.ingress.kubernetes.io.whitelist-source-range",
        "nginx.ingress.kubernetes.io-auth-url",
        "nginx.ingress.kubernets.io/whitelist-source-range",
        "traefik.ingress.kubernetes.io.router.middlewares",
        "nginx.org.basic-auth-secret",
    ] {
        let served = compile(web().annotate(key, "x"));
        served.expect(&[("h.test/", "503")]);
        served.expect_problem("a/web", &["RouteClosed", key]);
    }
    let served = compile(web().annotate("nginx.ingress.kubernetes.io.auth-realm", "x"));
    served.expect(&[("h.test/", "web")]);
    served.expect_problem("a/web", &["IgnoredAnnotation", "a slash must follow"]);
}

#[test]
fn a_snippet_for_websocket_is_explained() {
    let served = compile(web().nginx("configuration-snippet", "proxy_set_header Upgrade $http_upgrade;"));
    served.expect_problem("a/web", &["RouteClosed", "WebSocket needs no snippet"]);
}
