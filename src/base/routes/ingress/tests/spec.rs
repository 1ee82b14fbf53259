//! Ingress v1 without annotations: classes, paths, backends, TLS and limits.

use super::*;
use crate::ingress::spec::PATHS_MAX;
use crate::limits::{PATTERNS_MAX, REFERENCES_MAX, RULES_MAX};
use crate::table::Protocol;

#[test]
fn path_types_match_as_upstream_documents() {
    for (path_type, path, request, matches) in [
        ("Prefix", "/", "/any/thing", true),
        ("Exact", "/foo", "/foo", true),
        ("Exact", "/foo", "/bar", false),
        ("Exact", "/foo", "/foo/", false),
        ("Exact", "/foo/", "/foo", false),
        ("Prefix", "/foo", "/foo/", true),
        ("Prefix", "/foo/", "/foo", true),
        ("Prefix", "/aaa/bb", "/aaa/bbb", false),
        ("Prefix", "/aaa/bbb", "/aaa/bbb/ccc", true),
        ("Prefix", "/aaa/bbb", "/aaa/bbbxyz", false),
        ("Prefix", "/foo", "/FOO", false),
        ("Prefix", "/a%20b", "/a b/c", true),
        ("ImplementationSpecific", "/foo", "/foobar", true),
    ] {
        let served = compile(empty().and(path_type, &format!("h.test{path}=web")));
        assert_eq!(served.find(&format!("h.test{request}")).is_some(), matches, "{path_type} {path} for {request}");
    }
}

#[test]
fn the_longest_path_wins_across_ingresses_and_then_the_exact_one() {
    let mut cluster = Cluster::default();
    cluster.ingress("a/1", rule("h.test/=root").and("Prefix", "h.test/aaa/=aaa"));
    cluster.ingress("a/2", rule("h.test/aaa/bbb=bbb").and("Exact", "h.test/aaa=exact").and("Prefix", "h.test/=late"));
    let served = cluster.compile();
    served.expect(&[("h.test/c", "root"), ("h.test/aaa/c", "aaa"), ("h.test/aaa/bbb", "bbb"), ("h.test/aaa", "exact")]);
    served.expect_problem("a/2", &["PathConflict", "a/1"]);
    assert_eq!(served.problems("a/1"), "");
}

#[test]
fn a_wildcard_covers_one_label_and_the_default_backend_the_rest() {
    let ingress =
        rule("*.foo.test/=wild").and("Prefix", "x.foo.test/x=x").and("Prefix", "h.test/h=h").default_backend("rest");
    compile(ingress.clone()).expect(&[
        ("bar.foo.test/", "wild"),
        ("https://x.foo.test/x", "x"),
        ("baz.bar.foo.test/", "rest"),
        ("foo.test/", "rest"),
        ("h.test/other", "rest"),
    ]);
    compile(ingress.class("nginx")).expect(&[("h.test/other", "rest"), ("foo.test/", "404")]);
    compile(empty().default_backend("rest").class("nginx")).expect(&[("foo.test/", "rest")]);
}

#[test]
fn classes_of_other_controllers_are_left_alone() {
    let ours = |classes: &[(&str, &str, bool)], ingress: Ingress| {
        let mut cluster = Cluster::default();
        for (name, controller, is_default) in classes {
            let annotations = json!({crate::DEFAULT_CLASS_ANNOTATION: is_default.to_string()});
            let class = json!({"metadata": {"annotations": annotations}, "spec": {"controller": controller}});
            cluster.put(Kind::IngressClass, name, class);
        }
        let served = cluster.ingress("a/web", ingress.tls("key", &[])).compile();
        let is_ours = crate::References::of(&cluster.objects).has_routes();
        assert_eq!(served.0.reports.is_empty(), !is_ours);
        assert_eq!(served.0.table.ports.is_empty(), !is_ours);
        assert_eq!(crate::references(&cluster.objects).contains(&(Kind::Secret, Name::new("a", "key"))), is_ours);
        is_ours
    };
    let web = || rule("h.test/=web");
    let nginx = ("nginx", "k8s.io/ingress-nginx", false);
    assert!(["coracle", "traefik", "nginx"].iter().all(|class| ours(&[], web().class(class))) && ours(&[], web()));
    assert!(!ours(&[], web().class("haproxy")) && !ours(&[], web().annotate("kubernetes.io/ingress.class", "gce")));
    assert!(!ours(&[nginx], web().class("nginx")) && !ours(&[nginx], web()) && ours(&[nginx], web().class("traefik")));
    assert!(!ours(&[("public", nginx.1, false)], web().annotate("kubernetes.io/ingress.class", "nginx")));
    assert!(ours(&[nginx, ("own", crate::CONTROLLER, true)], web()));
    assert!(ours(&[("own", crate::CONTROLLER, false)], web().class("own")));
    assert!(!ours(&[("coracle", "example.com/other", false)], web().class("coracle")));
}

#[test]
fn backends_are_resolved_by_port_name_protocol_and_external_name() {
    let mut cluster = Cluster::default();
    let ports = json!([{"name": "dns", "port": 80, "protocol": "UDP"}, {"name": "rpc", "port": 80, "appProtocol": "kubernetes.io/h2c"}]);
    cluster.put(Kind::Service, "a/rpc", json!({"spec": {"ports": ports}}));
    cluster.put(Kind::Service, "b/far", json!({"spec": {"ports": [{"port": 80}]}}));
    for (name, host) in [("out", "Example.com."), ("alias", "far.b.svc.cluster.local"), ("local", "127.0.0.1")] {
        cluster.put(
            Kind::Service,
            &format!("a/{name}"),
            json!({"spec": {"type": "ExternalName", "externalName": host}}),
        );
    }
    let mut ingress = rule("h.test/named=rpc").and("Prefix", "h.test/wrong=rpc").and("Prefix", "h.test/bucket=rpc");
    let rules = &mut ingress.object["spec"]["rules"];
    rules[0]["http"]["paths"][0]["backend"]["service"]["port"] = json!({"name": "rpc"});
    rules[1]["http"]["paths"][0]["backend"]["service"]["port"] = json!({"number": 81});
    rules[2]["http"]["paths"][0]["backend"] = json!({"resource": {"kind": "Bucket", "name": "b"}});
    for name in ["rpc", "out", "alias", "local"] {
        ingress = ingress.and("Prefix", &format!("h.test/{name}={name}"));
    }
    let served = cluster.ingress("a/web", ingress.default_backend("rest")).compile();
    served.expect(&[("h.test/out", "example.com:80"), ("h.test/alias", "far")]);
    served.expect(&[("h.test/wrong", "503"), ("h.test/bucket", "503"), ("h.test/local", "503")]);
    served.expect_problem("a/web", &["a/rpc has no TCP port 81", "resource backends", "local to the node"]);
    for url in ["h.test/named", "h.test/rpc"] {
        let backend = &served.route(url).backends[0];
        assert_eq!(backend.target, Some(Target::Service { service: Name::new("a", "rpc"), port_name: "rpc".into() }));
        assert_eq!(backend.protocol, Protocol::Http2);
    }
}

#[test]
fn each_host_gets_the_certificate_of_its_entry() {
    let mut cluster = Cluster::default();
    cluster.certificate("a/one", "one.test").certificate("a/wild", "*.w.test");
    cluster.certificate("a/rest", "rest.test").certificate("a/san", "san.test");
    let hosts = ["one.test", "x.w.test", "rest.test", "san.test"];
    let ingress = hosts.iter().fold(empty(), |ingress, host| ingress.and("Prefix", &format!("{host}/=web")));
    let ingress = ingress.tls("one", &["one.test"]).tls("wild", &["*.w.test"]).tls("rest", &[]).tls("san", &[]);
    let served = cluster.ingress("a/web", ingress).compile();
    assert_eq!(hosts.map(|host| served.secrets(host)), [["a/one"], ["a/wild"], ["a/rest"], ["a/san"]]);
    let wanted: Vec<_> = served.0.certificates.iter().map(|it| it.hosts.join(",")).collect();
    assert_eq!(wanted, ["one.test", "*.w.test", "rest.test", "san.test"]);
}

#[test]
fn an_entry_without_a_usable_secret_is_wanted_and_its_host_is_served() {
    let served = compile(rule("h.test/=web").tls("", &["h.test"]).annotate("cert-manager.io/issuer", "ca"));
    let wanted = &served.0.certificates[0];
    assert_eq!((wanted.secret.to_string().as_str(), wanted.cert_manager), ("a/h.test-tls", true));
    served.expect(&[("https://h.test/", "web")]);
    assert_eq!(served.problems("a/web"), "");

    let [first, second] = [(); 2].map(|()| rcgen::generate_simple_self_signed(["h.test".to_owned()]).unwrap());
    let mut cluster = Cluster::default();
    cluster.secret("a/key", &[("tls.crt", &first.cert.pem()), ("tls.key", &second.signing_key.serialize_pem())]);
    let served = cluster.ingress("a/web", rule("h.test/=web").tls("key", &[])).compile();
    served.expect_problem("a/web", &["InvalidCertificate", "is not the key of"]);
    assert!(served.secrets("h.test").is_empty());
}

fn with_paths(prefix: &str, count: usize, service: impl Fn(usize) -> String) -> Ingress {
    (0..count).fold(empty(), |ingress, n| ingress.and("Prefix", &format!("{prefix}/{n}={}", service(n))))
}

#[test]
fn an_ingress_with_too_many_paths_closes_only_its_own() {
    let mut cluster = Cluster::default();
    cluster.ingress("a/open", rule("h.test/=open").and("Prefix", "h.test/admin/7/public=open"));
    let served = cluster.ingress("a/big", with_paths("h.test/admin", PATHS_MAX + 1, |_| "web".into())).compile();
    served.expect(&[("h.test/admin/7", "503"), ("h.test/other", "open")]);
    served.expect_problem("a/big", &["RouteClosed", "at most 1000 paths"]);
    served.expect(&[("h.test/admin/other", "open"), ("h.test/admin/7/public", "open")]);

    let served = cluster.ingress("a/big", with_paths("h.test/admin", RULES_MAX + 1, |_| "web".into())).compile();
    served.expect(&[("h.test/admin/7", "503"), ("h.test/other", "open"), ("h.test/admin/7/public", "open")]);
    assert_eq!(served.site(80, "h.test").unwrap().hosts[0].rules.len(), 3);
}

#[test]
fn a_namespace_at_its_limits_does_not_affect_another() {
    let mut cluster = Cluster::default();
    for n in 0..=RULES_MAX / 2 / PATHS_MAX {
        cluster.ingress(&format!("rules/{n}"), with_paths(&format!("r{n}.test"), PATHS_MAX, |_| "web".into()));
    }
    for n in 0..=REFERENCES_MAX / PATHS_MAX {
        cluster.ingress(
            &format!("names/{n}"),
            with_paths(&format!("n{n}.test"), PATHS_MAX, |path| format!("s{n}-{path}")),
        );
    }
    let patterns = |count| with_paths("p.test", count, |_| "web".into()).nginx("use-regex", "true");
    cluster.ingress("patterns/web", patterns(PATTERNS_MAX + 1));
    cluster.ingress("patterns/later", rule("p.test/b.*=later").nginx("use-regex", "true"));
    for n in 0..3 {
        let entries =
            (0..PATHS_MAX).fold(rule(&format!("k{n}.test/=web")), |it, key| it.tls(&format!("{n}-{key}"), &[]));
        cluster.ingress(&format!("keys/{n}"), entries);
    }
    let ranges = vec!["10.0.0.0/8"; 2_000].join(",");
    cluster.ingress(
        "size/web",
        with_paths("s.test", PATHS_MAX, |_| "web".into()).nginx("allowlist-source-range", &ranges),
    );
    let served = cluster.ingress("other/web", rule("o.test/a.*=web").nginx("use-regex", "true")).compile();
    served.expect(&[("r4.test/1", "web"), ("r5.test/1", "503"), ("n3.test/1", "s3-1"), ("n4.test/1", "503")]);
    served.expect(&[("p.test/200", "503"), ("s.test/1", "503"), ("o.test/ab", "web")]);
    served.expect(&[("p.test/bc", "later"), ("k1.test/", "web"), ("k2.test/", "503")]);
    served.expect_problem("rules/5", &["at most 10000 rules"]);
    served.expect_problem("names/4", &["at most 4000 Secrets and Services"]);
    served.expect_problem("patterns/web", &["at most 200 regular expressions"]);
    served.expect_problem("size/web", &["at most 16 MiB"]);
}
