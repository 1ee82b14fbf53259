//! A compiler that follows changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_apimachinery::budget;

use super::*;
use crate::incremental::unit::{ELAPSED, HOOK};
use crate::table::{Origin, Table};
use crate::{Compiler, References, Report, challenges, owners, self_signed};

const NAMESPACES: [&str; 3] = ["a", "b", "kube-system"];
const HOSTS: [&str; 7] = ["", "*.test", "*.x.test", "x.test", "a.x.test", "b.x.test", "c.a.x.test"];
const NAMES: [&str; 2] = ["one", "two"];

/// Knows only what the updates have reported.
#[derive(Default)]
struct Follower {
    objects: Objects,
    compiler: Compiler,
    references: References,
    named: BTreeSet<Origin>,
    table: Table,
    reports: BTreeMap<Origin, Report>,
    owners: String,
}

impl Follower {
    fn served(&self) -> Served {
        Served(Compiled { table: self.table.clone(), reports: self.reports.clone(), ..Compiled::default() })
    }

    /// Returns the numbers of compiled objects and of changes of the table.
    fn follow(&mut self, cluster: &Cluster) -> (usize, usize) {
        let mut changed = &self.objects.origins() | &cluster.objects.origins();
        changed.retain(|it| {
            self.objects.version_and_size(it) != cluster.objects.version_and_size(it)
                && self.objects.set(it, cluster.objects.get(it.kind, &it.name)) == crate::Difference::Content
        });
        for origin in self.references.update(&mut self.objects, &changed) {
            self.named.remove(&origin);
            self.named.extend(self.references.contains(&origin).then_some(origin));
        }
        let mut counts = (0, 0);
        while !changed.is_empty() || self.compiler.is_behind() {
            let changes = self.compiler.update(&mut self.objects, &std::mem::take(&mut changed), &mut |change| {
                counts.1 += 1;
                self.table.apply(change);
            });
            counts.0 += changes.reports.len();
            for origin in changes.reports {
                self.reports.remove(&origin);
                self.reports.extend(self.compiler.report(&origin).map(|report| (origin, report)));
            }
            if changes.has_owners {
                self.owners = self.compiler.host_owners();
            }
        }
        counts
    }

    #[track_caller]
    fn expect_as_fresh(&self, cluster: &Cluster, case: &str) {
        let fresh = crate::compile(&cluster.objects, &Options::default());
        assert_eq!(self.owners, fresh.host_owners, "{case}");
        assert_eq!(self.reports, fresh.reports, "{case}");
        assert_eq!(self.table, fresh.table, "{case}");
        let wanted = self.reports.keys().flat_map(|origin| self.compiler.certificates(origin));
        assert!(wanted.eq(&fresh.certificates), "{case}");
        assert_eq!(self.named, References::of(&cluster.objects).all(), "{case}");
    }
}

struct Random(u64);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.0 >> 33).unwrap() % end
    }

    fn of<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())].clone()
    }

    fn ingress(&mut self) -> Ingress {
        let mut ingress = empty().class(self.of(&["coracle", "nginx", "nginx", "other"]));
        for _ in 0..self.below(5) + 1 {
            let (host, name) = (self.of(&HOSTS), self.of(&NAMES));
            ingress = match self.below(14) {
                0 | 1 => ingress.tls(name, &[host]),
                2 => ingress.default_backend(name),
                3 => ingress.annotate(owners::SHARE_ANNOTATION, self.of(&["a", "b", "*"])),
                4 => ingress.nginx(self.of(&["use-regex", "ssl-passthrough", "server-snippet"]), "true"),
                5 => ingress.traefik("router.middlewares", &format!("{}-{name}@kubernetescrd", self.of(&NAMESPACES))),
                6 => (0..20).fold(ingress, |it, n| it.and("Exact", &format!("{host}/{n}={name}"))),
                // A namespace has room for only one of these.
                7 => (0..40)
                    .fold(ingress, |it, n| it.and("Exact", &format!("{host}/{n}={name}")))
                    .traefik("router.tls.certresolver", &"x".repeat(220_000)),
                _ => ingress.and("Prefix", &format!("{host}/{}={name}", self.of(&["", "p"]))),
            };
        }
        ingress
    }

    fn listener(&mut self, name: &str) -> Value {
        let namespaces =
            json!({"from": self.of(&["All", "All", "Same", "Selector"]), "selector": {"matchLabels": {"l": "one"}}});
        let (protocol, mode) = self.of(&[("HTTP", ""), ("HTTP", ""), ("HTTPS", ""), ("TLS", "Passthrough")]);
        json!({
            "name": name, "port": self.of(&[80, 443, 8000]), "hostname": self.of(&HOSTS[..5]), "protocol": protocol,
            "tls": {"mode": mode, "certificateRefs": [{"name": "one"}]}, "allowedRoutes": {"namespaces": namespaces},
        })
    }

    /// Creates, changes or deletes one object.
    fn change(&mut self, cluster: &mut Cluster, record: &str) {
        let (namespace, other, short) = (self.of(&NAMESPACES), self.of(&NAMESPACES), self.of(&NAMES));
        let (name, host) = (format!("{namespace}/{}", self.of(&NAMES)), self.of(&HOSTS));
        let (kind, spec) = match self.below(26) {
            0..=3 => {
                cluster.ingress(&name, self.ingress());
                return;
            }
            4 | 5 => {
                cluster.certificate(&name, "*.x.test");
                return;
            }
            6 | 7 => return cluster.store(Kind::ConfigMap, &owners::config_map(), json!({owners::KEY: record})),
            8 => {
                let data = json!({short: challenges::entry(self.of(&HOSTS[3..]), "key")});
                return cluster.store(Kind::ConfigMap, &challenges::config_map(), data);
            }
            9 => {
                let data = json!({self_signed::KEY: "AAAA", self_signed::FALLBACK: "BBBB", host: "CCCC"});
                return cluster.store(Kind::Secret, &self_signed::secret(), data);
            }
            10 => {
                cluster.put(Kind::Namespace, other, json!({"metadata": {"labels": {"l": short}}}));
                return;
            }
            11 => {
                cluster.put(Kind::IngressClass, "other", json!({"spec": {"controller": crate::CONTROLLER}}));
                return;
            }
            12 | 13 => {
                // A number there closes the Gateway.
                let scope = self.of(&[None, None, None, Some(1)]);
                (
                    Kind::Gateway,
                    json!({"gatewayClassName": "coracle", "defaultScope": scope, "listeners": NAMES.map(|it| self.listener(it))}),
                )
            }
            14..=16 => {
                let parents = [other, namespace].map(|it| json!({"namespace": it, "name": self.of(&NAMES)}));
                let rule = json!({"backendRefs": [{"namespace": other, "name": short, "port": 80}]});
                let kind = self.of(&[Kind::HttpRoute, Kind::HttpRoute, Kind::GrpcRoute, Kind::TlsRoute]);
                (kind, json!({"parentRefs": parents, "hostnames": [host], "rules": [rule]}))
            }
            17 => {
                let alias = json!({"type": "ExternalName", "externalName": format!("{short}.{other}.svc")});
                (Kind::Service, self.of(&[alias, json!({"ports": [{"port": 80, "name": short}]})]))
            }
            18 => {
                let specs = [json!({"addPrefix": {"prefix": "/x"}}), json!({"basicAuth": {"secret": short}})];
                (self.of(&[Kind::Middleware, Kind::LegacyMiddleware]), self.of(&specs))
            }
            19 => {
                let from = json!({"group": Kind::HttpRoute.names().0, "kind": "HTTPRoute", "namespace": other});
                (Kind::ReferenceGrant, json!({"from": [from], "to": [{"kind": "Service"}]}))
            }
            20 => {
                let validation = json!({"hostname": host, "wellKnownCACertificates": "System"});
                (Kind::BackendTlsPolicy, json!({"targetRefs": [{"name": short}], "validation": validation}))
            }
            21 => {
                cluster.gateway(namespace, None, &[host]);
                return;
            }
            _ => {
                let all = Vec::from_iter(cluster.objects.origins());
                let Some(Origin { kind, name }) = all.get(self.below(all.len() + 1)) else { return };
                return cluster.objects.remove(*kind, name);
            }
        };
        cluster.put(kind, &name, json!({"spec": spec}));
    }
}

impl Cluster {
    fn store(&mut self, kind: Kind, name: &Name, data: Value) {
        self.put(kind, &name.to_string(), json!({"data": data}));
    }
}

/// `ROUTES_SEEDS` searches further.
#[test]
fn following_random_changes_equals_compiling_afresh() {
    for seed in 0..std::env::var("ROUTES_SEEDS").map_or(8, |count| count.parse().unwrap()) {
        let (mut random, mut cluster, mut follower) = (Random(seed), Cluster::default(), Follower::default());
        cluster.gateway("a", None, &[]);
        for step in 0..80 {
            (0..=random.below(4)).for_each(|_| random.change(&mut cluster, &follower.owners));
            follower.follow(&cluster);
            follower.expect_as_fresh(&cluster, &format!("seed {seed}, step {step}"));
        }
    }
}

#[test]
fn a_change_compiles_one_object_and_parses_no_key_again() {
    let (mut cluster, mut follower) = (Cluster::default(), Follower::default());
    let site = |n: usize, path: &str| rule(&format!("h{n}.test/{path}=web")).tls("key", &["*.test"]).class("nginx");
    cluster.certificate("a/key", "*.test");
    (0..50).for_each(|n| _ = cluster.ingress(&format!("a/{n}"), site(n, "")));
    assert_eq!(follower.follow(cluster.record()).0, 50);
    assert_eq!(follower.follow(cluster.ingress("a/0", site(0, "other"))), (1, 2));
    // A new name also has an owner.
    assert_eq!(follower.follow(cluster.ingress("a/50", site(50, ""))), (1, 3));
    assert_eq!(follower.follow(cluster.record()), (0, 0));
    let keys: BTreeSet<_> =
        follower.table.ports[&443].sites.iter().map(|it| Arc::as_ptr(&it.certificates[0])).collect();
    assert_eq!(keys.len(), 1);

    follower.follow(cluster.gateway("b", None, &["first.example"]));
    let mut route = cluster.objects.get(Kind::HttpRoute, &Name::new("b", "route")).unwrap().clone();
    route["spec"]["hostnames"] = json!(["second.example"]);
    // The Gateway's status counts the new route.
    assert_eq!(follower.follow(cluster.put(Kind::HttpRoute, "b/second", route.clone())), (2, 2));
    route["status"] = json!({"parents": []});
    assert_eq!(follower.follow(cluster.put(Kind::HttpRoute, "b/second", route)), (0, 0));
}

#[test]
fn routes_beyond_a_limit_block_their_paths_until_there_is_room() {
    let (mut cluster, mut follower) = (Cluster::default(), Follower::default());
    cluster.gateway("a", None, &["h0.test"]);
    let hosts: Vec<_> = (0..100).map(|n| format!("h{n}.test")).collect();
    for (name, count) in [("first", 60), ("second", 60), ("huge", 300), ("last", 1)] {
        let matches: Vec<_> = (0..count).map(|n| json!({"path": {"value": format!("/{name}/{n}")}})).collect();
        let rule = json!({"matches": matches, "backendRefs": [{"name": "routed", "port": 80}]});
        let spec = json!({"parentRefs": [{"name": "gateway"}], "hostnames": hosts, "rules": [rule]});
        follower.follow(cluster.put(Kind::HttpRoute, &format!("a/{name}"), json!({"spec": spec})));
    }
    let served = cluster.compile();
    served.expect(&[("h1.test/first/1", "routed"), ("h1.test/last/0", "routed"), ("h0.test/second/x", "routed")]);
    served.expect(&[("h0.test/second/1", "500"), ("h0.test/huge/299", "500")]);
    served.expect_problem("a/second", &["at most 10000 rules"]);
    cluster.objects.remove(Kind::HttpRoute, &Name::new("a", "first"));
    follower.follow(&cluster);
    follower.served().expect(&[("h1.test/second/1", "routed")]);
}

#[test]
fn a_challenge_opens_the_port_precedes_other_rules_and_hides_no_wildcard() {
    let mut cluster = Cluster::default();
    cluster.store(Kind::ConfigMap, &challenges::config_map(), json!({"t": challenges::entry("a.x.test", "t.key")}));
    for host in [None, Some("*.x.test"), Some("a.x.test")] {
        if let Some(host) = host {
            cluster.ingress("a/web", rule(&format!("{host}/=web")));
        }
        let served = Served(crate::compile(&cluster.objects, &Options::default()));
        assert_eq!(served.route("a.x.test/.well-known/acme-challenge/t").filters, [Filter::Text("t.key".to_owned())]);
        served.expect(&[("a.x.test/", host.map_or("404", |_| "web"))]);
        assert_eq!(served.0.table.ports[&80].sites.len(), 1);
    }
}

#[test]
fn a_route_that_panics_or_runs_out_of_time_is_closed_and_retried() {
    fn time_out(is_hit: bool) {
        budget::reserve(0, Duration::from_secs(if is_hit { 3600 } else { 0 }));
    }
    let check = |hook: fn(&str, &str), reason: &str, rest: &str| {
        let (mut cluster, mut follower) = (Cluster::default(), Follower::default());
        cluster.ingress("a/open", rule("h.test/=web")).ingress("a/admin", rule("h.test/admin=admin"));
        HOOK.set(Some(hook));
        follower.follow(&cluster);
        follower.served().expect(&[("h.test/admin", "503"), ("h.test/", rest)]);
        follower.served().expect_problem("a/admin", &[reason]);
        HOOK.set(None);
        assert_eq!(follower.follow(&cluster), (0, 0));
        ELAPSED.set(ELAPSED.get() + Duration::from_secs(120));
        follower.follow(&cluster);
        follower.expect_as_fresh(&cluster, reason);
        assert_eq!((follower.compiler.retry_at(), follower.references.retry_at()), (None, None));
    };
    check(|step, key| assert_ne!((step, key), ("route-compiler", "ingress a/admin")), "internal error", "web");
    check(|step, key| time_out((step, key) == ("route-compiler", "ingress a/admin")), "CPU time", "web");
    check(|step, key| time_out((step, key) == ("route-index", "ingress a/admin")), "CPU time", "503");
}

#[test]
fn every_route_gets_a_turn_while_its_service_keeps_changing() {
    let (mut cluster, mut follower) = (Cluster::default(), Follower::default());
    (0..4).for_each(|n| _ = cluster.ingress(&format!("a/{n}"), rule(&format!("h{n}.test/=web"))));
    follower.follow(&cluster);
    HOOK.set(Some(|_, _| ELAPSED.set(ELAPSED.get() + Duration::from_secs(1))));
    let changed = BTreeSet::from([Origin { kind: Kind::Service, name: Name::new("a", "web") }]);
    let turns = (0..5).flat_map(|_| follower.compiler.update(&mut follower.objects, &changed, &mut drop).reports);
    assert_eq!(turns.map(|origin| origin.name.name).collect::<Vec<_>>(), ["0", "1", "2", "3", "0"]);
}

#[test]
fn an_older_ingress_takes_no_name_that_is_held_for_the_record() {
    for (is_held, expected) in [(true, "new.test b\n"), (false, "new.test a\n")] {
        let (mut cluster, mut follower) = (Cluster::default(), Follower::default());
        follower.follow(cluster.ingress("a/old", rule("old.test/=web")).ingress("b/new", rule("new.test/=web")));
        if is_held {
            follower.compiler.hold_owners();
        }
        follower.follow(cluster.ingress("a/old", rule("new.test/=web")));
        assert_eq!(follower.owners, expected);
    }
}
