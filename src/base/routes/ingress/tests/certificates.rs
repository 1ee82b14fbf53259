//! What one namespace's certificates and TLS options mean for another.

use super::*;
use crate::tls::Slot;

fn cluster(values: Value) -> Cluster {
    let mut cluster = Cluster::default();
    cluster.objects.insert(Kind::Settings, Arc::new(crate::cluster::of_new_cluster(&values)));
    cluster
}

fn wanted(cluster: &Cluster) -> Vec<String> {
    let all = cluster.compile().0.certificates.into_iter().filter(|it| !it.hosts.is_empty());
    all.map(|it| format!("{} {}", it.secret.namespace, it.hosts.join(","))).collect()
}

#[test]
fn only_a_wildcard_of_the_owner_or_the_administrator_prevents_an_order() {
    for (namespace, expected) in [("kube-system", &[][..]), ("a", &[]), ("b", &["a web.home.test"])] {
        let mut cluster = cluster(json!({}));
        cluster.ingress("a/web", rule("web.home.test/=web").tls("", &["web.home.test"]));
        cluster.certificate(&format!("{namespace}/wildcard"), "*.home.test");
        let store = json!({"spec": {"defaultCertificate": {"secretName": "wildcard"}}});
        assert_eq!(wanted(cluster.put(Kind::TlsStore, &format!("{namespace}/default"), store)), expected);
    }
}

#[test]
fn the_resolver_of_an_entry_point_keeps_its_keys_in_kube_system() {
    let tls =
        json!({"certResolver": "le", "domains": [{"main": "home.test", "sans": ["*.home.test", "www.home.test"]}]});
    let mut cluster = cluster(json!({"ports": {"websecure": {"tls": tls}}}));
    cluster.ingress("a/web", rule("web.home.test/=web").tls("", &[]));
    assert_eq!(wanted(&cluster), ["kube-system home.test", "kube-system *.home.test"]);
}

#[test]
fn the_default_option_of_a_tenant_reaches_only_its_own_hosts() {
    let mut cluster = cluster(json!({}));
    cluster.ingress("a/web", rule("a.test/=web").default_backend("web")).ingress("b/web", rule("b.test/=web"));
    cluster.put(Kind::TlsOption, "a/default", json!({"spec": {"sniStrict": true}}));
    let slots = Vec::from_iter(cluster.compile().0.table.tls.into_keys());
    assert!(matches!(&slots[..], [Slot::Route(..), Slot::Handshake { host, .. }] if host == "a.test"), "{slots:?}");
    for spec in [
        json!({"clientauth": {}}),
        json!({"maxVersion": "VersionTLS11"}),
        json!({"clientAuth": {"secretNames": ["absent"]}}),
    ] {
        let served = cluster.put(Kind::TlsOption, "a/default", json!({"spec": spec})).compile();
        served.expect(&[("https://a.test/", "503"), ("https://b.test/", "web")]);
    }
}

#[test]
fn a_challenge_is_also_served_with_tls() {
    let mut cluster = Cluster::default();
    cluster.ingress("a/web", rule("a.test/=web"));
    cluster.put(Kind::ConfigMap, "kube-system/coracle-acme-challenges", json!({"data": {"t": "a.test proof"}}));
    assert_eq!(
        cluster.compile().route("https://a.test/.well-known/acme-challenge/t").filters,
        [Filter::Text("proof".into())]
    );
}

#[test]
fn a_generated_certificate_is_ordered_and_becomes_the_default() {
    let generated = json!({"resolver": "le", "domain": {"main": "*.home.test"}});
    let mut cluster = cluster(json!({"tlsStore": {"default": {"defaultGeneratedCert": generated}}}));
    assert_eq!(wanted(&cluster), ["kube-system *.home.test"]);
    let secret = cluster.compile().0.certificates[0].secret.to_string();
    cluster.certificate(&secret, "*.home.test").ingress("a/web", rule("web.home.test/=web").tls("", &[]));
    assert_eq!(wanted(&cluster), ["kube-system *.home.test"]);
    let default = Slot::Certificate { scope: "kube-system".into(), host: String::new() };
    assert!(cluster.compile().0.table.tls.contains_key(&default));
}

#[test]
fn resolved_names_and_client_cas_are_bounded() {
    for (names, secrets, bytes, expected) in
        [(500, 16, 1, "web"), (501, 1, 1, "503"), (1, 17, 1, "503"), (1, 1, 64 << 10, "503")]
    {
        let mut cluster = cluster(json!({}));
        let ca = rcgen::generate_simple_self_signed(vec!["c".repeat(50); 1 + bytes / 50]).unwrap().cert.pem();
        let option = json!({"spec": {"clientAuth": {"secretNames": vec!["ca"; secrets]}}});
        cluster.secret("a/ca", &[("ca.crt", &ca)]).put(Kind::TlsOption, "a/default", option);
        let names: Vec<_> = (0..names).map(|number| format!("{number}.test")).collect();
        let ingress = rule("a.test/=web").traefik("router.tls.certresolver", "le");
        cluster.ingress("a/web", ingress.traefik("router.tls.domains.0.sans", &names.join(",")));
        cluster.compile().expect(&[("https://a.test/", expected)]);
    }
}

#[test]
fn a_tenant_does_not_choose_the_resolver_of_another() {
    let acme = json!({"acme": {"email": "a@home.test"}});
    for (resolvers, chosen, orders) in
        [(json!({"le": acme}), "le", 1), (json!({"le": acme, "staging": acme}), "staging", 2)]
    {
        let mut cluster = cluster(json!({"certificatesResolvers": resolvers}));
        let ingress = rule("b.home.test/=web").traefik("router.tls.certresolver", chosen);
        cluster.ingress("b/web", ingress.traefik("router.tls.domains.0.main", "*.home.test"));
        let secret = cluster.compile().0.certificates[0].secret.to_string();
        cluster.certificate(&secret, "*.home.test");
        cluster.ingress("a/web", rule("a.home.test/=web").traefik("router.tls.certresolver", "le"));
        assert_eq!(wanted(&cluster), ["kube-system a.home.test", "kube-system *.home.test"][2 - orders..]);
    }
}

#[test]
fn the_previous_certificate_of_a_secret_is_offered_after_the_current_one() {
    let pems = ["new.test", "old.test"].map(|host| {
        let made = rcgen::generate_simple_self_signed([host.to_owned()]).unwrap();
        [made.cert.pem(), made.signing_key.serialize_pem()]
    });
    let members = crate::tls::CURRENT.into_iter().chain(crate::tls::PREVIOUS);
    let mut cluster = Cluster::default();
    cluster.secret("a/key", &Vec::from_iter(members.zip(pems.iter().flatten().map(String::as_str))));
    let served = cluster.ingress("a/web", rule("old.test/=web").tls("key", &["new.test", "old.test"])).compile();
    let chains = Vec::from_iter(served.site(443, "old.test").unwrap().certificates.iter().map(|it| &it.chain[..]));
    assert_eq!(chains, [pems[0][0].as_bytes(), pems[1][0].as_bytes()]);
}

#[test]
fn an_oversized_value_affects_only_the_routes_that_read_it() {
    let made = rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap();
    let longest = made.cert.pem().repeat(crate::resolve::PEM_MAX / made.cert.pem().len());
    let oversized = longest.repeat(2);
    let key = made.signing_key.serialize_pem();
    let mut cluster = cluster(json!({}));
    cluster
        .secret("a/mixed", &[("tls.crt", &longest), ("tls.key", &key), ("ca.crt", &oversized), ("auth", &oversized)]);
    cluster.secret("a/long", &[("tls.crt", &oversized), ("tls.key", &key)]);
    cluster.ingress("a/good", rule("a.test/=web").tls("mixed", &["a.test"]));
    cluster.ingress("a/chain", rule("b.test/=web").tls("long", &["b.test"]));
    cluster.ingress("a/users", rule("c.test/=web").nginx("auth-type", "basic").nginx("auth-secret", "mixed"));
    cluster.ingress(
        "a/roots",
        rule("d.test/=web").nginx("backend-protocol", "HTTPS").nginx("proxy-ssl-secret", "a/mixed"),
    );
    let served = cluster.compile();
    assert_eq!(served.problems("a/good"), "");
    served.expect(&[("https://a.test/", "web"), ("c.test/", "503"), ("d.test/", "503")]);
    for route in ["a/chain", "a/users", "a/roots"] {
        served.expect_problem(route, &["is too large", "256 KiB"]);
    }
}

#[test]
fn a_secret_beyond_the_limit_of_its_namespace_is_reported_on_its_route() {
    let mut cluster = cluster(json!({}));
    cluster.certificate("a/old", "old.test").ingress("a/old", rule("old.test/=web").tls("old", &["old.test"]));
    for (namespace, name) in [("a", "first"), ("a", "second"), ("b", "other")] {
        let host = format!("{name}.test");
        cluster.put(Kind::Secret, &format!("{namespace}/{name}"), json!({"type": "x".repeat(8 << 20)}));
        cluster.ingress(&format!("{namespace}/{name}"), rule(&format!("{host}/=web")).tls(name, &[&host]));
    }
    let served = cluster.compile();
    assert_eq!(served.problems("a/old"), "");
    served.expect_problem("a/second", &["Secret a/second is not loaded", "16 MiB"]);
    for route in ["a/first", "b/other"] {
        served.expect_problem(route, &["has no certificates in PEM"]);
    }
}
