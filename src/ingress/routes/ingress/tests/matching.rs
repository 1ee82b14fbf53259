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
