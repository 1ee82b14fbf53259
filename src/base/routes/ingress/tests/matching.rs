//! Paths as Traefik and ingress-nginx match them, which existing clusters do not.

use super::*;

/// Each case is a URL, its outcome in an existing cluster, and that in a new one.
#[track_caller]
fn check(ingress: Ingress, cases: &[(&str, &str, &str)]) {
    let mut cluster = Cluster::default();
    let old = cluster.ingress("a/web", ingress).compile();
    cluster.objects.insert(Kind::Settings, std::sync::Arc::new(crate::cluster::of_new_cluster(&json!({}))));
    let new = cluster.compile();
    for (url, before, after) in cases {
        old.expect(&[(url, before)]);
        new.expect(&[(url, after)]);
    }
}

#[test]
fn traefik_matches_characters_and_prefers_the_longer_rule() {
    let ingress = || rule("h.test/app=app").and("Exact", "h.test/app/x=exact").default_backend("rest");
    check(
        ingress().class("traefik"),
        &[("h.test/apple", "rest", "app"), ("h.test/app/x", "exact", "app"), ("other.test/", "rest", "404")],
    );
    check(ingress(), &[("h.test/apple", "rest", "rest"), ("h.test/app/x", "exact", "exact")]);
}

#[test]
fn nginx_redirects_to_a_final_slash_unless_a_rule_has_the_path() {
    let ingress = rule("h.test/a/=a").and("Prefix", "h.test/b/=b").and("Exact", "h.test/b=exact").class("nginx");
    check(ingress, &[("h.test/a", "a", "301"), ("h.test/a/", "a", "a"), ("h.test/b", "exact", "exact")]);
}

#[test]
fn a_rule_without_a_host_overtakes_that_of_a_host_only_in_a_new_cluster() {
    let overtakes = |served: Served| {
        let hosts = &served.site(80, "h.test").unwrap().hosts;
        let [own, wider] = [0, 1].map(|at| hosts[at].rules[0].matches.priority);
        wider.zip(own).is_some_and(|(wider, own)| wider.overtakes(own))
    };
    let mut cluster = Cluster::default();
    cluster.ingress("a/web", rule("h.test/=web")).ingress("a/all", rule("/=all").traefik("router.priority", "99"));
    assert!(!overtakes(cluster.compile()));
    cluster.objects.insert(Kind::Settings, Arc::new(crate::cluster::of_new_cluster(&json!({}))));
    assert!(overtakes(cluster.compile()));
}

#[test]
fn without_a_class_the_leftovers_of_nginx_are_ignored_but_not_its_protections() {
    for name in ["ssl-redirect", "force-ssl-redirect"] {
        let ingress = || rule("h.test/=web").tls("key", &["h.test"]).nginx(name, "true");
        check(ingress(), &[("h.test/", "308", "web")]);
        check(ingress().class("nginx"), &[("h.test/", "308", "308")]);
        check(ingress().nginx("auth-type", "basic"), &[("h.test/", "503", "503")]);
    }
    // A rewrite makes the path an expression that ignores case.
    check(rule("h.test/a=web").nginx("rewrite-target", "/"), &[("h.test/A", "web", "404")]);
    check(rule("h.test/a(.*)=web").nginx("rewrite-target", "/$1"), &[("h.test/A", "web", "web")]);
}

#[test]
fn the_tls_option_none_is_a_name_only_in_a_new_cluster() {
    let ingress = rule("h.test/=web").traefik("router.tls.options", "none");
    check(ingress, &[("h.test/", "web", "503"), ("https://h.test/", "web", "503")]);
}
