//! Paths as Traefik and ingress-nginx match them.

use super::*;

#[test]
fn traefik_matches_characters_and_prefers_the_longer_rule() {
    let ingress = || rule("h.test/app=app").and("Exact", "h.test/app/x=exact").default_backend("rest");
    compile(ingress().class("traefik")).expect(&[
        ("h.test/apple", "app"),
        ("h.test/app/x", "app"),
        ("other.test/", "404"),
    ]);
    compile(ingress()).expect(&[("h.test/apple", "rest"), ("h.test/app/x", "exact")]);
}

#[test]
fn nginx_redirects_to_a_final_slash_unless_a_rule_has_the_path() {
    let ingress = rule("h.test/a/=a").and("Prefix", "h.test/b/=b").and("Exact", "h.test/b=exact").class("nginx");
    compile(ingress).expect(&[("h.test/a", "301"), ("h.test/a/", "a"), ("h.test/b", "exact")]);
}

#[test]
fn a_rule_without_a_host_overtakes_that_of_a_host_by_its_priority() {
    let overtakes = |served: Served| {
        let hosts = &served.site(80, "h.test").unwrap().hosts;
        let [own, wider] = [0, 1].map(|at| hosts[at].rules[0].matches.priority);
        wider.zip(own).is_some_and(|(wider, own)| wider.overtakes(own))
    };
    let mut cluster = Cluster::default();
    cluster.ingress("a/web", rule("h.test/=web")).ingress("a/all", rule("/=all").traefik("router.priority", "99"));
    assert!(overtakes(cluster.compile()));
}

#[test]
fn without_a_class_the_leftovers_of_nginx_are_ignored_but_not_its_protections() {
    for name in ["ssl-redirect", "force-ssl-redirect"] {
        let ingress = || rule("h.test/=web").tls("key", &["h.test"]).nginx(name, "true");
        compile(ingress()).expect(&[("h.test/", "web")]);
        compile(ingress().class("nginx")).expect(&[("h.test/", "308")]);
        compile(ingress().nginx("auth-type", "basic")).expect(&[("h.test/", "503")]);
    }
    // A rewrite makes the path an expression that ignores case.
    compile(rule("h.test/a=web").nginx("rewrite-target", "/")).expect(&[("h.test/A", "404")]);
    compile(rule("h.test/a(.*)=web").nginx("rewrite-target", "/$1")).expect(&[("h.test/A", "web")]);
}

#[test]
fn the_tls_option_none_is_a_name() {
    let ingress = rule("h.test/=web").traefik("router.tls.options", "none");
    compile(ingress).expect(&[("h.test/", "503"), ("https://h.test/", "503")]);
}
