//! The values of Traefik's chart, and classes under the switches.

use serde_json::{Value, json};

use super::{Cluster, rule};
use crate::cluster::services::{self, Balancer};
use crate::filter::Filters;
use crate::{CONTROLLER, Kind, cluster};

fn with(values: Value) -> Cluster {
    let mut cluster = Cluster::default();
    cluster.put(Kind::Settings, "kube-system/traefik", cluster::of_new_cluster(&values));
    cluster
}

#[test]
fn every_spelling_of_the_redirection_takes_routes_off_port_80() {
    let (web, to) = (|web| json!({"ports": {"web": web}}), json!({"entryPoint": {"to": "websecure"}}));
    for values in [
        web(json!({"redirectTo": "websecure"})),
        web(json!({"redirectTo": {"port": "websecure", "priority": 100}})),
        web(json!({"redirections": to})),
        web(json!({"http": {"redirections": to}})),
        json!({"additionalArguments": ["--entryPoints.web.http.redirections.entryPoint.to=:443"]}),
    ] {
        let mut cluster = with(values);
        assert_eq!(cluster.objects.cluster().entry_point(80).unwrap().redirection.as_ref().unwrap().port, 443);
        cluster.ingress("a/web", rule("a.test/=web")).ingress("a/n", rule("n.test/=web").class("nginx"));
        cluster.compile().expect(&[("a.test/", "404"), ("https://a.test/", "web"), ("n.test/", "web")]);
    }
    let mut yielding = with(web(json!({"redirectTo": {"port": "websecure", "priority": 10}})));
    yielding.ingress("a/web", rule("a.test/=web")).compile().expect(&[("a.test/", "web")]);
}

#[test]
fn default_middlewares_and_invalid_values_fail_closed() {
    let mut cluster = with(json!({"ports": {"websecure": {"middlewares": ["kube-system-lan@kubernetescrd"]}}}));
    cluster.ingress("kube/web", rule("a.test/=web")).compile().expect(&[("https://a.test/", "503")]);
    let allow = |range| json!({"spec": {"ipAllowList": {"sourceRange": [range]}}});
    cluster.put(Kind::Middleware, "kube/system-lan", allow("0.0.0.0/0"));
    let served = cluster.put(Kind::Middleware, "kube-system/lan", allow("192.0.2.0/24")).compile();
    let has_guard = |filters: &Filters| format!("{filters:?}").contains("192.0.2.0/24");
    assert_eq!(["https://a.test/", "a.test/"].map(|url| has_guard(&served.route(url).filters)), [true, false]);
    cluster.ingress("b/web", rule("b.test/=web").nginx("ssl-passthrough", "true"));
    cluster.ingress("c/web", rule("c.test/=web").traefik("router.entrypoints", "Web"));
    cluster.compile().expect(&[("https://b.test/", "503"), ("c.test/", "503")]);

    assert!(cluster::digest(&json!({"service": {"type": "Loadbalancer"}})).is_err());
    for ranges in [json!("192.0.2.0/24"), json!(["lan"])] {
        assert!(cluster::digest(&json!({"service": {"loadBalancerSourceRanges": ranges}})).is_err());
    }
    let invalid = json!({"ports": {"web": {"forwardedHeaders": {"trustedIPs": ["lan"]}}}});
    assert!(cluster::digest(&invalid).unwrap_err().to_string().contains("trustedips is \"lan\", but must be"));
    let quoting = json!({"ports": {"web": {"forwardedHeaders": {"trustedIPs": ["a\"secret"]}}}});
    let shown = coracle_apimachinery::redact::hide(&cluster::digest(&quoting).unwrap_err().to_string());
    assert!(shown.contains("trustedips is \"<hidden>\", but must be"), "{shown}");
    with(invalid).ingress("a/web", rule("a.test/=web")).compile().expect(&[("a.test/", "503")]);
}

#[test]
fn a_host_port_for_one_address_is_not_opened_on_all() {
    for (host, is_open) in [("0.0.0.0", true), ("192.0.2.1", false)] {
        for values in [
            json!({"ports": {"vpn": {"port": 81, "hostPort": 81, "hostIP": host}}}),
            json!({"hostNetwork": true, "additionalArguments": [format!("--entrypoints.vpn.address={host}:81")]}),
        ] {
            assert_eq!(cluster::of_new_cluster(&values)["unsupported"] == "", is_open);
            assert_eq!(with(values).objects.cluster().entry_point(81).is_some(), is_open);
        }
    }
}

#[test]
fn nodes_and_findings_get_no_credential() {
    let object = cluster::of_new_cluster(&json!({
        "env": [{"name": "CF_DNS_API_TOKEN", "value": "hidden"}],
        "certResolvers": {"LE": {"eab": {"hmacEncoded": "hidden"}}},
        "additionalArguments": ["--providers.redis.password", "hidden"],
        "experimental": {"plugins": {"bouncer": {"moduleName": "m", "settings": {"key": "hidden"}}}},
    }));
    assert!(["spec", "ignored"].iter().all(|field| !object[field].to_string().contains("hidden")), "{object}");
    assert_eq!(object["resolvers"]["le"]["eab.hmacencoded"], "hidden");
    assert_eq!(object["chart"], 32);
    assert_eq!(object["unsupported"], "experimental.plugins.bouncer");
}

#[test]
fn an_internal_class_is_served_only_on_its_own_entry_point() {
    let mut cluster = with(json!({
        "ports": {"lan": {"port": 8001, "exposedPort": 80, "expose": {"internal": true}}},
        "service": {"additionalServices": {"internal": {"loadBalancerSourceRanges": ["192.0.2.0/24"]}}},
    }));
    let mut class = json!({"spec": {"controller": CONTROLLER}});
    cluster.put(Kind::IngressClass, "internal", class.clone()).ingress("a/web", rule("a.test/=web").class("internal"));
    cluster.compile().expect(&[("a.test/", "404")]);
    cluster.compile().expect_problem("a/web", &["NotServed", "coracle.io/entry-points"]);

    class["metadata"]["annotations"]["coracle.io/entry-points"] = "lan".into();
    let (served, objects) = (cluster.put(Kind::IngressClass, "internal", class).compile(), &cluster.objects);
    let lan = objects.cluster().entry_points(&["lan"])[0];
    served.expect(&[("a.test/", "404")]);
    assert_eq!(served.site(lan.port, "a.test").unwrap().hosts.len(), 1);
    assert_eq!(services::sources(objects, lan), Some(vec!["192.0.2.0/24".parse().unwrap()]));
    let wanted = services::wanted(objects, Balancer::External, &[80, 443, lan.port].into());
    let targets =
        |name: &str| services::targets(objects, wanted.iter().find(|it| it["metadata"]["name"] == name).unwrap());
    assert_eq!(targets("traefik"), [("web", 80), ("websecure", 443)]);
    assert_eq!(targets("traefik-internal"), [("lan", lan.port)]);
}

#[test]
fn ingresses_without_a_class_need_their_switch_beside_another_controller() {
    for (mut cluster, outcome) in [(with(Value::Null), "web"), (Cluster::default(), "404")] {
        cluster.put(Kind::IngressClass, "tailscale", json!({"spec": {"controller": "tailscale.com/ts-ingress"}}));
        cluster.ingress("a/web", rule("a.test/=web")).compile().expect(&[("a.test/", outcome)]);
        assert_eq!(
            services::wanted(&cluster.objects, Balancer::External, &[80].into())[0]["spec"]["type"],
            "LoadBalancer"
        );
    }
}

#[test]
fn the_metrics_port_opens_for_a_service_unless_traefik_would_refuse_it() {
    let port = json!({"name": "m", "port": 9100, "targetPort": "metrics", "protocol": "TCP"});
    let service = json!({"spec": {"selector": {"app.kubernetes.io/name": "traefik"}, "ports": [port]}});
    for (values, is_open) in [
        (json!({}), true),
        (json!({"metrics": {"prometheus": null}}), false),
        (json!({"metrics": {"prometheus": {"manualRouting": true}}}), false),
        (json!({"ports": {"metrics": {"middlewares": ["a-b@kubernetescrd"]}}}), false),
    ] {
        let mut cluster = with(values);
        assert_eq!(services::scraped(&cluster.objects), None);
        cluster.put(Kind::Service, "kube-system/m", service.clone());
        let found = services::scraped(&cluster.objects).map(|it| (it.port, services::sources(&cluster.objects, it)));
        assert_eq!(found, is_open.then_some((65420, Some(Vec::new()))));
    }
}

#[test]
fn the_access_log_follows_a_host_path_only_into_traefiks_directory() {
    for (directory, file) in [("/var/log/traefik", "/var/log/traefik/a"), ("/var/log/traefik/..", "-"), ("/etc", "-")] {
        let cluster = with(json!({
            "additionalArguments": ["--accesslog.filePath=/logs/a"],
            "additionalVolumeMounts": [{"name": "v", "mountPath": "/logs"}],
            "deployment": {"additionalVolumes": [{"name": "v", "hostPath": {"path": directory}}]},
        }));
        assert_eq!(cluster.objects.cluster().access_log.file(), Some(file));
    }
    assert_eq!(with(json!({"logs": {"access": {"format": "json"}}})).objects.cluster().access_log.file(), None);
}
