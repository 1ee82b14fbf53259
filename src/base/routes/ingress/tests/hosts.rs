//! Host names across namespaces.

use super::*;
use crate::incremental::unit::HOOK;
use crate::limits::NAMES_MAX;
use crate::owners::{self, HOSTS_MAX, SHARE_ANNOTATION};
use crate::sites::INHERITED_MAX;

impl Cluster {
    /// Stores the owners, as the leader does.
    pub(super) fn record(&mut self) -> &mut Self {
        let record = self.compile().0.host_owners;
        self.put(Kind::ConfigMap, &owners::config_map().to_string(), json!({"data": {owners::KEY: record}}))
    }

    /// A Gateway on port 80 with one route to the Service `routed`.
    pub(super) fn gateway(&mut self, namespace: &str, listener_host: Option<&str>, route_hosts: &[&str]) -> &mut Self {
        self.put(Kind::GatewayClass, "coracle", json!({"spec": {"controllerName": crate::CONTROLLER}}));
        let mut listener = json!({"name": "web", "port": 80, "protocol": "HTTP"});
        if let Some(host) = listener_host {
            listener["hostname"] = json!(host);
        }
        let gateway = json!({"spec": {"gatewayClassName": "coracle", "listeners": [listener]}});
        self.put(Kind::Gateway, &format!("{namespace}/gateway"), gateway);
        self.put(Kind::Service, &format!("{namespace}/routed"), json!({"spec": {"ports": [{"port": 80}]}}));
        let parent = json!({"group": "gateway.networking.k8s.io", "kind": "Gateway", "name": "gateway"});
        let rule =
            json!({"backendRefs": [{"group": "", "kind": "Service", "name": "routed", "port": 80, "weight": 1}]});
        let route = json!({"spec": {"parentRefs": [parent], "hostnames": route_hosts, "rules": [rule]}});
        self.put(Kind::HttpRoute, &format!("{namespace}/route"), route)
    }

    /// The Gateway `NAMESPACE/open`, which admits the routes of all namespaces on these ports.
    fn open_gateway(&mut self, namespace: &str, protocol: &str, ports: &[u16]) -> &mut Self {
        self.put(Kind::GatewayClass, "coracle", json!({"spec": {"controllerName": crate::CONTROLLER}}));
        let all = json!({"namespaces": {"from": "All"}});
        let listener =
            |port: &u16| json!({"name": port.to_string(), "port": port, "protocol": protocol, "allowedRoutes": all});
        let spec = json!({"gatewayClassName": "coracle", "listeners": Value::from_iter(ports.iter().map(listener))});
        self.put(Kind::Gateway, &format!("{namespace}/open"), json!({"spec": spec}))
    }

    /// A route on `shop/open` for the path `/NAMESPACE`, to a Service of that name.
    fn attach(&mut self, namespace: &str, port: u16, hosts: &[&str]) -> &mut Self {
        self.put(Kind::Service, &format!("{namespace}/{namespace}"), json!({"spec": {"ports": [{"port": 80}]}}));
        let rule = json!({"matches": [{"path": {"value": format!("/{namespace}")}}], "backendRefs": [{"name": namespace, "port": 80}]});
        let spec = json!({"parentRefs": [{"namespace": "shop", "name": "open", "port": port}], "hostnames": hosts, "rules": [rule]});
        self.put(Kind::HttpRoute, &format!("{namespace}/route"), json!({"spec": spec}))
    }
}

#[test]
fn no_rule_of_another_namespace_reaches_an_owned_host() {
    for other in
        [rule("shop.x.test/pay=other"), rule("*.x.test/=other"), rule("/=other"), empty().default_backend("other")]
    {
        let mut cluster = Cluster::default();
        cluster.ingress("z/shop", rule("shop.x.test/cart=shop").traefik("router.entrypoints", "web"));
        let served = cluster.ingress("a/other", other).compile();
        served.expect(&[("shop.x.test/cart", "shop"), ("shop.x.test/pay", "404"), ("https://shop.x.test/pay", "404")]);
    }
}

#[test]
fn a_wildcard_reserves_the_names_that_are_not_in_use_yet() {
    let mut cluster = Cluster::default();
    cluster.ingress("a/early", rule("early.x.test/=early")).ingress("b/wild", rule("*.x.test/=wild"));
    let served = cluster.ingress("c/late", rule("late.x.test/=late").and("Prefix", "free.test/=late")).compile();
    served.expect(&[("early.x.test/", "early"), ("late.x.test/", "wild"), ("free.test/", "late")]);
    served.expect_problem("c/late", &["HostConflict", "belongs to namespace b", "coracle.io/share-hosts-with=c"]);
}

#[test]
fn an_older_object_cannot_be_edited_to_take_a_recorded_host() {
    for taken in ["shop.x.test", "*.x.test"] {
        let mut cluster = Cluster::default();
        cluster.ingress("a/old", rule("old.test/=old")).ingress("b/shop", rule("shop.x.test/=shop")).record();
        cluster.ingress("a/old", rule(&format!("{taken}/=old")));
        cluster.compile().expect(&[("shop.x.test/", "shop")]);
        cluster.record().compile().expect(&[("shop.x.test/", "shop")]);
        cluster.objects.remove(Kind::Ingress, &Name::new("b", "shop"));
        cluster.compile().expect(&[("shop.x.test/", "old")]);
    }
}

#[test]
fn only_the_owner_can_share_a_host() {
    let mut cluster = Cluster::default();
    cluster.certificate("a/key", "h.test").certificate("b/key", "h.test");
    cluster.ingress("a/root", rule("h.test/=root").annotate(SHARE_ANNOTATION, "b, d"));
    cluster.ingress("b/guest", rule("h.test/b=b").tls("key", &[]).annotate(SHARE_ANNOTATION, "*"));
    cluster.ingress("c/stranger", rule("h.test/c=c").annotate(SHARE_ANNOTATION, "*"));
    cluster.ingress("a/tls", rule("h.test/tls=root").tls("key", &[]));
    let served = cluster.ingress("d/tunnel", rule("h.test/d=d").nginx("ssl-passthrough", "true")).compile();
    served.expect(&[("h.test/b", "b"), ("h.test/c", "root"), ("https://h.test/d", "503")]);
    assert_eq!(served.secrets("h.test"), ["a/key", "b/key"]);
    assert!(served.site(443, "h.test").unwrap().streams.is_empty());
}

#[test]
fn tls_entries_neither_claim_a_host_nor_serve_that_of_another_namespace() {
    let mut cluster = Cluster::default();
    cluster.certificate("a/key", "*.x.test");
    let entries =
        rule("a.x.test/=a").tls("key", &["shop.x.test"]).tls("key", &["*.x.test"]).and("Prefix", "/=a").tls("key", &[]);
    let served = cluster.ingress("a/web", entries).ingress("b/shop", rule("shop.x.test/=shop")).compile();
    served.expect(&[("https://shop.x.test/", "shop")]);
    assert_eq!((served.secrets("shop.x.test").len(), served.secrets("a.x.test").len()), (0, 1));
    assert!(served.0.certificates.iter().all(|wanted| !wanted.hosts.contains(&"shop.x.test".to_owned())));

    cluster.certificate("kube-system/all", "*.x.test");
    let served =
        cluster.ingress("kube-system/default", empty().default_backend("rest").tls("all", &["*.x.test"])).compile();
    assert_eq!(served.secrets("shop.x.test"), ["kube-system/all"]);
}

#[test]
fn gateways_and_ingresses_respect_each_others_hosts() {
    for (listener, hosts) in
        [(None, &[][..]), (None, &["shop.x.test"]), (Some("shop.x.test"), &[]), (Some("*.x.test"), &[])]
    {
        let mut cluster = Cluster::default();
        cluster.ingress("a/shop", rule("shop.x.test/cart=shop")).gateway("b", listener, hosts);
        cluster.compile().expect(&[("shop.x.test/cart", "shop"), ("shop.x.test/", "404")]);
    }
    for other in ["shop.x.test/pay=other", "*.x.test/pay=other", "/pay=other"] {
        let mut cluster = Cluster::default();
        cluster.gateway("a", None, &["shop.x.test"]).ingress("b/other", rule(other));
        cluster.compile().expect(&[("shop.x.test/pay", "routed"), ("https://shop.x.test/pay", "404")]);
    }
    let mut cluster = Cluster::default();
    cluster.gateway("a", None, &["shop.x.test"]).ingress("a/own", rule("shop.x.test/pay=own"));
    cluster.compile().expect(&[("shop.x.test/pay", "own"), ("shop.x.test/", "routed")]);
}

#[test]
fn host_names_and_inherited_rules_are_bounded() {
    let mut cluster = Cluster::default();
    for n in 0..=HOSTS_MAX {
        cluster.ingress(&format!("a/{n}"), rule(&format!("h{n}.test/=web")));
    }
    let hostless = (0..=INHERITED_MAX).fold(empty(), |ingress, n| ingress.and("Prefix", &format!("/{n:03}=any")));
    let served = cluster.ingress("b/any", hostless).ingress("b/own", rule("b.test/own=own")).compile();
    served.expect(&[("h1999.test/", "web"), ("h2000.test/", "404"), ("b.test/031", "any"), ("b.test/032", "404")]);
    served.expect_problem("a/2000", &["at most 2000 host names"]);
    served.expect_problem("b/any", &["LimitExceeded", "b.test"]);
}

#[test]
fn a_route_on_the_owners_gateway_does_not_get_the_host_of_an_ingress() {
    for (owned, port) in [("a.x.test", 80), ("a.x.test", 8000), ("*.x.test", 80), ("*.x.test", 8000)] {
        for hosts in [&["a.x.test"][..], &["*.x.test"], &[]] {
            let (mut cluster, web) = (Cluster::default(), rule(&format!("{owned}/cart=shop")));
            cluster.open_gateway("shop", "HTTP", &[port]).attach("team", port, &["team.test"]);
            cluster.ingress("shop/web", web.clone()).record();
            let served = cluster.attach("team", port, hosts).ingress("team/web", rule("a.x.test/pay=team")).compile();
            served.expect(&[("a.x.test/cart", "shop"), ("a.x.test/team", "404"), ("https://a.x.test/pay", "404")]);
            cluster.ingress("shop/web", web.annotate(SHARE_ANNOTATION, "team"));
            cluster.compile().expect(&[("https://a.x.test/pay", "team")]);
        }
    }
}

#[test]
fn routes_of_one_gateway_share_a_host_and_only_the_first_may_use_it_elsewhere() {
    let mut cluster = Cluster::default();
    cluster.open_gateway("shop", "HTTP", &[80]).attach("older", 80, &["other.test"]).attach("first", 80, &["h.test"]);
    cluster.record().attach("older", 80, &["h.test"]).ingress("older/web", rule("h.test/pay=older"));
    cluster.ingress("shop/solver", rule("h.test/.well-known/acme-challenge/t=solver"));
    cluster.compile().expect(&[("h.test/first", "first"), ("h.test/older", "older"), ("https://h.test/pay", "404")]);
    cluster.ingress("first/web", rule("h.test/pay=first")).compile().expect(&[("https://h.test/pay", "first")]);
}

#[test]
fn a_route_cannot_use_up_the_host_names_of_its_gateway() {
    let names: Vec<_> = (0..HOSTS_MAX).map(|n| format!("h{n}.test")).collect();
    let mut cluster = Cluster::default();
    cluster.open_gateway("shop", "HTTP", &[80]).attach("many", 80, &Vec::from_iter(names.iter().map(String::as_str)));
    cluster.attach("late", 80, &["late.test"]).compile().expect(&[("late.test/late", "late")]);
}

#[test]
fn an_older_gateway_cannot_be_edited_to_change_the_protocol_of_a_port() {
    let mut cluster = Cluster::default();
    cluster.open_gateway("old", "HTTPS", &[9000]).open_gateway("shop", "HTTP", &[8000]).record();
    let served = cluster.open_gateway("old", "HTTPS", &[8000]).compile();
    assert!(!served.0.table.ports[&8000].tls);
    served.expect_problem("old/open", &["ProtocolConflict"]);
}

#[test]
fn the_ports_of_gateways_do_not_multiply_host_names() {
    let (mut cluster, ports) = (Cluster::default(), Vec::from_iter(8000..8064));
    cluster.ingress("a/web", (0..50).fold(empty(), |it, n| it.and("Prefix", &format!("h{n}.test/=web"))));
    let table = cluster.open_gateway("a", "HTTP", &ports).open_gateway("b", "HTTP", &ports).compile().0.table;
    assert_eq!(ports.iter().map(|port| table.ports[port].sites.len()).sum::<usize>(), ports.len());
    assert_eq!(table.owners.len(), 50);
}

#[test]
fn tls_hosts_without_rules_are_bounded() {
    let mut cluster = Cluster::default();
    for n in 0..5 {
        let hosts: Vec<_> = (0..1000).map(|host| format!("{host}.{n}.test")).collect();
        let hosts: Vec<_> = hosts.iter().map(String::as_str).collect();
        cluster.ingress(&format!("a/{n}"), rule(&format!("h.test/{n}=web")).tls("key", &hosts));
    }
    let served = cluster.certificate("a/key", "h.test").compile();
    served.expect(&[("h.test/3", "web"), ("h.test/4", "503")]);
    served.expect_problem("a/4", &["at most 4000 TLS hosts"]);
}

#[test]
fn the_ports_of_the_gateways_of_a_namespace_are_bounded() {
    let mut cluster = Cluster::default();
    cluster.open_gateway("a", "HTTP", &Vec::from_iter(8000..8064)).open_gateway("b", "HTTP", &[8065]);
    let spec = json!({"gatewayClassName": "coracle", "listeners": [{"name": "l", "port": 8064, "protocol": "HTTP"}]});
    let served = cluster.put(Kind::Gateway, "a/further", json!({"spec": spec})).compile();
    assert_eq!([8063, 8064, 8065].map(|port| served.0.table.ports.contains_key(&port)), [true, false, true]);
    let (_, report) = served.0.reports.iter().find(|(origin, _)| origin.name.name == "further").unwrap();
    assert!(format!("{report:?}").contains("at most 64 ports"), "{report:?}");
}

#[test]
fn too_many_mentions_close_all_routes_of_their_namespace() {
    let hosts: Vec<_> = (0..NAMES_MAX).map(|host| format!("{host}.test")).collect();
    let hosts: Vec<_> = hosts.iter().map(String::as_str).collect();
    let mut cluster = Cluster::default();
    cluster.ingress("a/web", rule("a.test/=web")).ingress("b/web", rule("b.test/=web"));
    let served = cluster.ingress("a/large", rule("a.test/large=web").tls("key", &hosts)).compile();
    served.expect_problem("a/large", &["LimitExceeded", "at most 200000 mentions"]);
    served.expect(&[("a.test/", "503"), ("b.test/", "web")]);
}

#[test]
fn the_routes_of_a_closed_or_omitted_gateway_block_their_paths() {
    for (listener, is_omitted) in [(None, false), (Some("h.test"), false), (None, true), (Some("h.test"), true)] {
        let mut cluster = Cluster::default();
        // It uses up the ports of the namespace.
        cluster.open_gateway("a", "HTTP", &Vec::from_iter(8000..8064));
        cluster.ingress("a/web", rule("h.test/=web")).ingress("b/web", rule("b.test/=other")).gateway(
            "a",
            listener,
            &[],
        );
        let rules =
            json!([{"matches": [{"path": {"value": "/admin"}}], "backendRefs": [{"name": "routed", "port": 80}]}]);
        let spec = json!({"parentRefs": [{"name": "gateway"}], "hostnames": ["h.test", "b.test"], "rules": rules});
        if is_omitted {
            HOOK.set(Some(|_, key| assert_ne!(key, "gateway a/gateway")));
        }
        let served = cluster.put(Kind::HttpRoute, "a/route", json!({"spec": spec})).compile();
        served.expect(&[("h.test/admin", "500"), ("h.test/", "web"), ("b.test/admin", "other")]);
    }
}

#[test]
fn long_host_names_are_limited_by_bytes_and_leave_others_room_in_the_record() {
    let names: Vec<_> = (0..HOSTS_MAX).map(|n| format!("{}{n:04}", "a".repeat(240))).collect();
    let mut cluster = Cluster::default();
    cluster.open_gateway("shop", "HTTP", &[80]).attach("many", 80, &Vec::from_iter(names.iter().map(String::as_str)));
    let own = (0..50).fold(empty(), |it, n| it.and("Prefix", &format!("z{n}.test/=web")));
    let record = cluster.record().ingress("z/web", own).compile().0.host_owners;
    assert!(record.len() > 899 << 10 && record.len() <= 900 << 10);
    assert_eq!(record.matches(".test z\n").count(), 50);
    assert!(cluster.record().compile().0.host_owners == record);

    let names: Vec<_> = (0..21_000).map(|n| format!("{}{n:05}", "b".repeat(240))).collect();
    let served = cluster.attach("many", 80, &Vec::from_iter(names.iter().map(String::as_str))).compile();
    served.expect_problem("many/route", &["24 MiB of host names"]);
}
