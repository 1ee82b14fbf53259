//! Traefik's Middleware.

use http::StatusCode;

use super::*;
use crate::filter::{PathChange, Refusal};

/// Compiles `a/admin`, which names `references`, beside an open route for the rest of its host.
fn apply(cluster: &mut Cluster, references: &str) -> Served {
    cluster.ingress("a/open", rule("h.test/=web"));
    cluster.ingress("a/admin", rule("h.test/admin=web").traefik("router.middlewares", references)).compile()
}

fn with_spec(spec: Value) -> Served {
    let mut cluster = Cluster::default();
    cluster.put(Kind::Service, "a/far", json!({"spec": {"type": "ExternalName", "externalName": "far.test"}}));
    apply(cluster.put(Kind::Middleware, "a/m", json!({"spec": spec})), "a-m@kubernetescrd")
}

fn prefix(path: &str) -> Value {
    json!({"spec": {"addPrefix": {"prefix": path}}})
}

#[test]
fn a_problem_names_the_innermost_object_at_fault() {
    let cause = |served: Served| {
        let problems = served.0.reports.into_values().flat_map(|report| report.problems);
        let causes: Vec<_> = problems.map(|it| it.cause.map(|cause| (cause.kind, cause.name.to_string()))).collect();
        assert_eq!(causes.len(), 1, "{causes:?}");
        causes[0].clone()
    };
    for (spec, kind, name) in [
        (json!({"plugin": {}}), Kind::Middleware, "a/m"),
        (json!({"chain": {"middlewares": [{"name": "gone"}]}}), Kind::Middleware, "a/m"),
        (json!({"basicAuth": {"secret": "users"}}), Kind::Secret, "a/users"),
        (json!({"errors": {"status": ["500"], "service": {"name": "pages", "port": 80}}}), Kind::Service, "a/pages"),
        // A user's text does not decide.
        (json!({"addPrefix": {"prefix": "/a", "Secret a/users x": 1}}), Kind::Middleware, "a/m"),
    ] {
        assert_eq!(cause(with_spec(spec.clone())), Some((kind, name.to_owned())), "{spec}");
    }
    let named = |reference| cause(apply(&mut Cluster::default(), reference));
    assert_eq!(named("a-gone@kubernetescrd"), Some((Kind::Middleware, "a/gone".to_owned())));
    assert_eq!(named("without-provider"), None);
}

#[test]
fn chains_are_flattened_in_order_across_namespaces_and_api_groups() {
    let mut cluster = Cluster::default();
    let links = json!([{"name": "one"}, {"name": "two.v2", "namespace": "c"}, {"name": "a-three@kubernetescrd"}]);
    cluster.put(Kind::Middleware, "b/chain", json!({"spec": {"chain": {"middlewares": links}}}));
    cluster.put(Kind::Middleware, "b/one", prefix("/1")).put(Kind::LegacyMiddleware, "b/one", prefix("/old"));
    let mut shared = prefix("/2");
    shared["metadata"] = json!({"annotations": {"coracle.io/share-with": "*"}});
    cluster.put(Kind::LegacyMiddleware, "c/two.v2", shared).put(Kind::Middleware, "a/three", prefix("3"));
    let served = apply(&mut cluster, "b-chain@kubernetescrd,\n c-two-v2@kubernetescrd\n");
    let expected = ["/1", "/2", "/3", "/2"].map(|path| Filter::RewritePath(PathChange::Prepend(path.into())));
    assert_eq!(served.route("h.test/admin").filters, expected);
}

#[test]
fn an_ambiguous_name_is_never_resolved_to_another_namespace() {
    let mut cluster = Cluster::default();
    cluster.put(Kind::Middleware, "a-b/c", prefix("/other")).put(Kind::Middleware, "a/b-c", prefix("/own"));
    let served = apply(&mut cluster, "a-b-c@kubernetescrd");
    assert_eq!(served.route("h.test/admin").filters, [Filter::RewritePath(PathChange::Prepend("/own".into()))]);
    cluster.put(Kind::Middleware, "x-y/z", prefix("/1")).put(Kind::Middleware, "x/y-z", prefix("/2"));
    apply(&mut cluster, "x-y-z@kubernetescrd").expect_problem("a/admin", &["RouteClosed", "x/y-z", "x-y/z"]);
}

#[test]
fn a_missing_unknown_or_malformed_middleware_closes_its_paths() {
    let ranges = json!(["10.0.0.0/8"]);
    for (served, reason) in [
        (apply(&mut Cluster::default(), "a-gone@kubernetescrd"), "does not exist"),
        (apply(&mut Cluster::default(), "auth@file"), "NAMESPACE-NAME@kubernetescrd"),
        (with_spec(json!({"plugin": {"crowdsec": {}}})), "plugin"),
        (with_spec(json!({"digestAuth": {"secret": "users"}})), "digestAuth"),
        (with_spec(json!({})), "exactly one type"),
        (with_spec(json!({"compress": {}, "basicAuth": {"secret": "users"}})), "exactly one type"),
        (with_spec(json!({"chain": {"middlewares": [{"name": "m"}]}})), "contains itself"),
        (with_spec(json!({"chain": {"middlewares": [{"name": "gone"}]}})), "a/gone"),
        (with_spec(json!({"basicAuth": {"secret": "gone"}})), "a/gone does not exist"),
        (with_spec(json!({"ipAllowList": {"sourceRange": "10.0.0.0/8"}})), "list of strings"),
        (with_spec(json!({"ipAllowList": {"sourceRange": []}})), "CIDR"),
        (with_spec(json!({"ipAllowList": {"sourceRange": ranges, "ipStrategy": {"dept": 1}}})), "dept may"),
        (with_spec(json!({"forwardAuth": {"address": "http://s.test", "tls": {"ca": "x"}}})), "ca may"),
        (with_spec(json!({"compress": {"encodings": ["lz4"]}})), "gzip, br or zstd"),
        (with_spec(json!({"errors": {"query": "{url}".repeat(5)}})), "at most 4"),
        (with_spec(json!({"errors": {"service": {"name": "far", "port": 80}}})), "allowExternalNameServices"),
        (with_spec(json!({"stripPrefix": {"prefixes": ["/a"], "regex": "b"}})), "regex may restrict"),
        (with_spec(json!({"rateLimit": {"average": "many"}})), "average must be a whole number"),
        (with_spec(json!({"headers": null})), "must be an object"),
        (with_spec(json!({"redirectRegex": {"regex": "(a{1000}){1000}", "replacement": "/"}})), "too large"),
        (with_spec(json!({"addPrefix": {"prefix": "/a".repeat(40_000)}})), "larger than 64 KiB"),
    ] {
        served.expect(&[("h.test/admin", "503"), ("h.test/", "web")]);
        served.expect_problem("a/admin", &["RouteClosed", reason]);
    }
}

#[test]
fn the_health_check_of_error_pages_is_withheld_and_still_closes_the_route() {
    for (check, backend) in [
        (json!({"headers": {"Authorization": "token-4711"}}), "503"),
        (json!([{"headers": {"Authorization": "token-4711"}}]), "503"),
        (json!({"headers": {}}), "web"),
    ] {
        let spec = json!({"errors": {"status": ["500"], "service": {"name": "web", "port": 80, "healthCheck": check}}});
        for kind in [Kind::Middleware, Kind::LegacyMiddleware] {
            let mut object = json!({"spec": spec});
            crate::withheld::drop_unread(kind, &mut object);
            assert!(!object.to_string().contains("4711"), "{object}");
            with_spec(object["spec"].take()).expect(&[("h.test/admin", backend)]);
        }
        with_spec(spec).expect(&[("h.test/admin", backend)]);
    }
}

#[test]
fn authentication_reads_the_secrets_of_the_middlewares_namespace() {
    let mut cluster = Cluster::default();
    cluster.secret("b/file", &[("users", "ann:$apr1$salt$hash\r\nbob:{SHA}hash\n")]);
    let data = json!({"username": BASE64_STANDARD.encode("cy"), "password": BASE64_STANDARD.encode("password")});
    cluster.put(Kind::Secret, "b/plain", json!({"type": "kubernetes.io/basic-auth", "data": data}));
    for name in ["file", "plain"] {
        cluster.put(Kind::Middleware, &format!("b/{name}"), json!({"spec": {"basicAuth": {"secret": name}}}));
    }
    cluster.put(Kind::Service, "sso/auth", json!({"spec": {"ports": [{"port": 9091}]}}));
    let forward =
        json!({"address": "http://auth.sso:9091", "trustForwardHeader": true, "authResponseHeaders": ["Remote-User"]});
    cluster.put(Kind::Middleware, "b/sso", json!({"spec": {"forwardAuth": forward}}));
    let served = apply(&mut cluster, "b-file@kubernetescrd,b-plain@kubernetescrd,b-sso@kubernetescrd");
    let [Filter::BasicAuth(file), Filter::BasicAuth(plain), Filter::ExternalAuth(sso)] =
        &served.route("h.test/admin").filters.to_vec()[..]
    else {
        panic!("{}", served.problems("a/admin"));
    };
    assert_eq!((file.users.len(), file.remove_header), (2, false));
    assert_eq!(plain.users, [("cy".to_owned(), "{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=".to_owned())]);
    assert_eq!(
        sso.backend.target,
        Some(Target::Service { service: Name::new("sso", "auth"), port_name: String::new() })
    );
    assert_eq!((sso.path_and_query.as_str(), &sso.refusal), ("/", &Refusal::Forward));
}

#[test]
fn the_common_types_become_filters() {
    let filters = |spec| with_spec(spec).route("h.test/admin").filters.to_vec();
    let redirect = filters(json!({"redirectScheme": {"scheme": "https", "permanent": true, "port": "8443"}}));
    let [Filter::PreserveMethod, Filter::RedirectScheme(redirect)] = &redirect[..] else { panic!("{redirect:?}") };
    assert_eq!((redirect.status, redirect.port), (StatusCode::MOVED_PERMANENTLY, Some(8443)));
    let strip = Filter::RewritePath(PathChange::Strip(vec!["/admin".into()]));
    assert_eq!(filters(json!({"stripPrefix": {"prefixes": ["/admin"], "forceSlash": false}})), [strip]);
    assert_eq!(
        filters(json!({"buffering": {"maxRequestBodyBytes": 9, "memRequestBodyBytes": 1}})),
        [Filter::BodyLimit(9), Filter::Buffer]
    );
    let rate = filters(json!({"rateLimit": {"average": 6, "period": "1m", "burst": 2}}));
    assert!(matches!(rate[..], [Filter::RateLimit(limit)] if limit.interval.as_secs() == 10 && limit.burst == 2));

    let headers = filters(json!({"headers": {
        "customRequestHeaders": {"X-Old": "", "X-Forwarded-Proto": "https", "Content-Length": "0"},
        "frameDeny": true, "stsSeconds": 60, "stsPreload": true,
    }}));
    let [
        Filter::RequestHeaders(request),
        Filter::ResponseHeaders(response),
        Filter::HttpsResponseHeaders { changes, .. },
        Filter::SecretHeaders { .. },
    ] = &headers[..]
    else {
        panic!("{headers:?}")
    };
    assert_eq!(format!("{:?} {:?}", request.remove, request.set), r#"["x-old"] [("x-forwarded-proto", "https")]"#);
    assert_eq!(format!("{:?}", response.set), r#"[("x-frame-options", "DENY")]"#);
    assert_eq!(format!("{:?}", changes.set), r#"[("strict-transport-security", "max-age=60; preload")]"#);
}

#[test]
fn a_middleware_that_is_not_shared_yields_no_secret_even_through_a_chain() {
    for (namespaces, is_shared) in [("", false), ("ab,c", false), ("c, a", true), ("*", true)] {
        let mut cluster = Cluster::default();
        let metadata = json!({"annotations": {"coracle.io/share-with": namespaces}});
        let spec = json!({"basicAuth": {"secret": "users"}});
        cluster.put(Kind::Middleware, "b/auth", json!({"metadata": metadata, "spec": spec}));
        cluster.put(Kind::Middleware, "b/chain", json!({"spec": {"chain": {"middlewares": [{"name": "auth"}]}}}));
        let problems = apply(&mut cluster, "b-chain@kubernetescrd").problems("a/admin");
        let found = (problems.contains("Secret b/users"), problems.contains("does not list namespace a"));
        assert_eq!(found, (is_shared, !is_shared), "{problems}");
    }
}

#[test]
fn a_middleware_with_a_credential_serves_other_namespaces_only_if_it_is_shared() {
    let headers = |request: Value| json!({"headers": {"customRequestHeaders": request}});
    for (spec, is_private) in [
        (headers(json!({"Authorization": "Bearer secret"})), true),
        (headers(json!({"X-Forwarded-Proto": "https", "X-Forwarded-Access-Token": "secret"})), true),
        (json!({"forwardAuth": {"address": "https://sso.test", "tls": {"certSecret": "client"}}}), true),
        (headers(json!({"X-Forwarded-Proto": "https", "X-Script-Name": "/app", "Cookie": ""})), false),
        (json!({"forwardAuth": {"address": "https://sso.test"}}), false),
    ] {
        assert_eq!(crate::holds_credential(&spec), is_private, "{spec}");
        let mut cluster = Cluster::default();
        cluster.certificate("b/client", "client").put(Kind::Middleware, "b/m", json!({"spec": spec}));
        cluster.put(Kind::Middleware, "b/chain", json!({"spec": {"chain": {"middlewares": [{"name": "m"}]}}}));
        for reference in ["b-m@kubernetescrd", "b-chain@kubernetescrd"] {
            let served = apply(&mut cluster, reference);
            served.expect(&[("h.test/admin", if is_private { "503" } else { "web" })]);
            assert_eq!(served.problems("a/admin").contains("coracle.io/share-with=a"), is_private, "{spec}");
        }
        let metadata = json!({"annotations": {"coracle.io/share-with": "a"}});
        cluster.put(Kind::Middleware, "b/m", json!({"metadata": metadata, "spec": spec}));
        apply(&mut cluster, "b-m@kubernetescrd").expect(&[("h.test/admin", "web")]);
    }
}

#[test]
fn an_ingress_that_gets_no_requests_sends_no_secret_of_a_middleware() {
    let served = rule("h.test/=web");
    for (ingress, is_sent) in [(served.clone(), true), (served.nginx("canary", "true"), false), (empty(), false)] {
        let mut cluster = Cluster::default();
        cluster.put(Kind::Middleware, "b/auth", json!({"spec": {"basicAuth": {"secret": "users"}}}));
        cluster.ingress("a/admin", ingress.traefik("router.middlewares", "b-auth@kubernetescrd"));
        let secret = crate::table::Origin { kind: Kind::Secret, name: Name::new("b", "users") };
        let sent = crate::References::of(&cluster.objects).data_in_use(&secret, &json!({"data": {"users": "x"}}));
        assert_eq!(sent["users"].is_string(), is_sent);
    }
}
