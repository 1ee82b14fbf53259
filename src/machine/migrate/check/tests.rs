use coracle_apimachinery::defaults::WiderDefault;
use serde_json::json;

use super::*;
use crate::report::Verdict;

fn object(api_version: &str, kind: &str, name: &str, spec: Value) -> Value {
    let (namespace, name) = name.split_once('/').unwrap_or(("", name));
    let metadata = json!({"namespace": namespace, "name": name, "uid": "u", "resourceVersion": "1"});
    json!({"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec})
}

fn system() -> Value {
    let mut system = object("v1", "Namespace", "kube-system", json!({}));
    for default in WiderDefault::ALL {
        system["metadata"]["annotations"][default.annotation()] = "true".into();
    }
    system
}

#[track_caller]
fn assert_findings(report: &Report, expected: &[&str]) {
    let found = report.items().iter().map(|item| format!("{:?} {} {}", item.verdict, item.code, item.subject));
    assert_eq!(found.collect::<Vec<_>>(), expected, "{report}");
}

#[tokio::test]
async fn objects_meet_the_validation_of_updates_and_of_creates() {
    let mut validator = validation::Validator::new(vec!["10.43.0.0/16".parse().unwrap()]).unwrap();
    let service = |name, port, external| {
        let ports = [json!({"port": port, "targetPort": 80, "protocol": "TCP"})];
        let spec = json!({"type": "ClusterIP", "sessionAffinity": "None", "internalTrafficPolicy": "Cluster",
            "externalTrafficPolicy": "Cluster", "ports": ports, "externalIPs": [external]});
        object("v1", "Service", name, spec)
    };
    let mut limits = object("v1", "ConfigMap", "kube-system/coracle-namespace-limits", Value::Null);
    limits["data"] = json!({"b": "4Mi", "_total": "16Mi"});
    let mut report = Report::default();
    for object in [
        system(),
        limits,
        service("a/good", 80, "192.0.2.1"),
        service("a/inside", 80, "10.43.0.9"),
        service("a/port", 70000, "192.0.2.1"),
        object("traefik.io/v1alpha1", "Middleware", "b/large", json!({"plugin": {"a": "x".repeat(5 << 20)}})),
    ] {
        validator.check(&object, &mut report).unwrap();
    }
    validator.finish(&mut report).unwrap();
    let expected = [
        "Differs invalid-object Service a/inside",
        "Blocks invalid-object Service a/port",
        "Differs limit Middleware b/large",
        "Blocks limit all objects",
        "Blocks limit Namespace b",
    ];
    assert_findings(&report, &expected);
    assert!(!report.to_string().contains("more memory"), "memory does not raise a configured limit: {report}");
}

#[tokio::test]
async fn a_malformed_limit_is_reported() {
    let (mut validator, mut report) = (validation::Validator::new(Vec::new()).unwrap(), Report::default());
    let mut limits = object("v1", "ConfigMap", "kube-system/coracle-namespace-limits", Value::Null);
    limits["data"] = json!({"_total": "63MB"});
    validator.check(&limits, &mut report).unwrap();
    assert_findings(&report, &["Blocks invalid-object ConfigMap kube-system/coracle-namespace-limits"]);
}

#[tokio::test]
async fn the_smallest_server_decides_whether_all_objects_fit() {
    for (role, is_blocked) in [("control-plane", true), ("worker", false)] {
        let (mut validator, mut report) = (validation::Validator::new(Vec::new()).unwrap(), Report::default());
        for (name, role, memory) in
            [("small", role, "64Mi"), ("large", "control-plane", "8Gi"), ("unknown", "etcd", "0")]
        {
            let mut node = object("v1", "Node", name, json!({}));
            node["metadata"]["labels"][format!("node-role.kubernetes.io/{role}")] = "true".into();
            node["status"]["capacity"]["memory"] = memory.into();
            validator.check(&node, &mut report).unwrap();
        }
        let large =
            object("traefik.io/v1alpha1", "Middleware", "b/large", json!({"plugin": {"a": "x".repeat(5 << 20)}}));
        validator.check(&large, &mut report).unwrap();
        validator.finish(&mut report).unwrap();
        assert_eq!(report.items().iter().any(|item| item.subject == "all objects"), is_blocked, "{report}");
    }
}

#[test]
fn a_route_blocks_only_if_an_application_would_be_lost() {
    let route = |name: &str, middlewares: Value, service: Value| {
        let rule =
            json!({"match": format!("Host(`{name}.example`)"), "middlewares": middlewares, "services": [service]});
        object("traefik.io/v1alpha1", "IngressRoute", &format!("a/{name}"), json!({"routes": [rule]}))
    };
    let web = || json!({"name": "web", "port": 80});
    let (mut routes, mut report) = (routes::Routes::default(), Report::default());
    for object in [
        system(),
        object("v1", "Service", "a/web", json!({"clusterIP": "10.43.0.9", "ports": [{"port": 80}]})),
        object("traefik.io/v1alpha1", "Middleware", "a/guard", json!({"plugin": {"bouncer": {}}})),
        route("broken", json!([{"name": "missing"}]), web()),
        route("dashboard", json!([]), json!({"name": "api@internal", "kind": "TraefikService"})),
        route("good", json!([]), web()),
        route("plugin", json!([{"name": "guard"}]), web()),
    ] {
        routes.add(&object);
    }
    routes.digest(Vec::new());
    routes.finish(&Options::default(), &mut report);
    let expected = [
        "Differs route IngressRoute a/broken",
        "Differs route IngressRoute a/dashboard",
        "Blocks route IngressRoute a/plugin",
        "Unchanged route IngressRoute a/good",
    ];
    assert_findings(&report, &expected);
}

#[test]
fn an_ingress_that_changes_its_controller_is_reported() {
    let (mut routes, mut report) = (routes::Routes::default(), Report::default());
    let mut default = object("networking.k8s.io/v1", "IngressClass", "kong", json!({"controller": "kong"}));
    default["metadata"]["annotations"][coracle_routes::DEFAULT_CLASS_ANNOTATION] = "true".into();
    routes.add(&system());
    routes.add(&default);
    for (name, class) in [("a/kong", Some("kong")), ("a/nginx", Some("nginx")), ("a/none", None)] {
        routes.add(&object("networking.k8s.io/v1", "Ingress", name, json!({"ingressClassName": class})));
    }
    routes.digest(Vec::new());
    routes.finish(&Options::default(), &mut report);
    assert_findings(
        &report,
        &["Unchanged route Ingress a/kong", "Differs route Ingress a/nginx", "Blocks route Ingress a/none"],
    );
}

#[test]
fn what_depends_on_k3s_is_reported_once_for_each_workload() {
    let paths = ["/run/k3s/containerd", "/k3s/server/db", "/k3s/storage/a"];
    let spec = json!({"volumes": paths.map(|path| json!({"hostPath": {"path": path}}))});
    let mut pod = object("v1", "Pod", "a/web-5f-x", spec.clone());
    pod["metadata"]["labels"] = json!({"pod-template-hash": "5f"});
    pod["metadata"]["ownerReferences"] = json!([{"controller": true, "kind": "ReplicaSet", "name": "web-5f"}]);
    let options =
        Options { data_dirs: ["/k3s".into()].into(), allowed_drivers: vec!["nfs".into()], ..Options::default() };
    let mut report = Report::default();
    for object in [
        pod,
        object("apps/v1", "Deployment", "a/web", json!({"template": {"spec": spec}})),
        object("v1", "PersistentVolume", "allowed", json!({"csi": {"driver": "nfs"}})),
        object("v1", "PersistentVolume", "untested", json!({"csi": {"driver": "driver.longhorn.io"}})),
        object("v1", "PersistentVolume", "san", json!({"iscsi": {}})),
        object("upgrade.cattle.io/v1", "Plan", "a/k3s", json!({"upgrade": {"image": "rancher/k3s-upgrade"}})),
        object("upgrade.cattle.io/v1", "Plan", "a/os", json!({"upgrade": {"image": "debian"}})),
        object("helm.cattle.io/v1", "HelmChart", "a/db", json!({"failurePolicy": "reinstall"})),
    ] {
        workloads::check(&object, &options, &mut report);
    }
    let expected = [
        "Differs runtime-socket Deployment a/web",
        "Differs k3s-path Deployment a/web",
        "Differs storage-driver PersistentVolume allowed",
        "Blocks storage-driver PersistentVolume untested",
        "Blocks volume-source PersistentVolume san",
        "Blocks upgrade-plan Plan a/k3s",
        "Differs helm-reinstall HelmChart a/db",
    ];
    assert_findings(&report, &expected);
}

#[test]
fn the_unsupported_volume_sources_are_those_of_the_field_table() {
    let rows = include_str!("../../../../tests/fields.txt").lines().filter(|row| row.contains(" unsupported "));
    let listed: BTreeSet<_> = rows.filter_map(|row| row.strip_prefix("Volume.")?.split(' ').next()).collect();
    assert_eq!(listed, workloads::UNSUPPORTED_SOURCES.split(' ').collect());
}

#[test]
fn pods_must_fit_beside_the_default_reserves() {
    let blocks = |request: &str| {
        let mut node = object("v1", "Node", "one", json!({}));
        node["status"] = json!({"capacity": {"memory": "2Gi"}, "allocatable": {"memory": "2Gi"}});
        let spec = json!({"nodeName": "one", "containers": [{"resources": {"requests": {"memory": request}}}]});
        let (mut nodes, mut report) = (nodes::Nodes::default(), Report::default());
        nodes.add(&node);
        nodes.add(&object("v1", "Pod", "a/web", spec));
        nodes.finish(&Options::default(), &mut report);
        report.items().iter().any(|item| item.verdict == Verdict::Blocks)
    };
    assert_eq!(["1690Mi", "1710Mi"].map(blocks), [false, true]);
}

#[tokio::test]
async fn a_stateful_set_with_an_invalid_template_can_be_updated_but_not_created() {
    let pod =
        json!({"containers": [{"name": "c", "image": "i", "volumeMounts": [{"name": "missing", "mountPath": "/a"}]}]});
    let spec = json!({"podManagementPolicy": "Parallel", "updateStrategy": {"type": "OnDelete"}, "selector": {"matchLabels": {"a": "b"}},
        "template": {"metadata": {"labels": {"a": "b"}}, "spec": pod}});
    let (mut validator, mut report) = (validation::Validator::new(Vec::new()).unwrap(), Report::default());
    validator.check(&object("apps/v1", "StatefulSet", "a/lax", spec), &mut report).unwrap();
    assert_findings(&report, &["Differs invalid-object StatefulSet a/lax"]);
}

fn check_routes(objects: &[Value]) -> Report {
    let (mut routes, mut report) = (routes::Routes::default(), Report::default());
    routes.add(&system());
    routes.add(&object("v1", "Service", "a/web", json!({"clusterIP": "10.43.0.9", "ports": [{"port": 80}]})));
    objects.iter().for_each(|object| routes.add(object));
    routes.digest(Vec::new());
    routes.finish(&Options::default(), &mut report);
    report
}

#[test]
fn one_cause_is_one_finding_and_programs_get_every_item() {
    let plugin = |name| object("traefik.io/v1alpha1", "Middleware", name, json!({"plugin": {"bouncer": {}}}));
    let route = |index: usize, middleware: &str| {
        let rules = ["a", "b"].map(|host| {
            json!({"match": format!("Host(`{host}{index}.example`)"), "middlewares": [{"name": middleware}],
                "services": [{"name": "web", "port": 80}]})
        });
        object("traefik.io/v1alpha1", "IngressRoute", &format!("a/{middleware}{index}"), json!({"routes": rules}))
    };
    let mut objects = vec![plugin("a/guard"), plugin("a/other")];
    objects.extend((0..16).map(|index| route(index, "guard")));
    objects.extend((16..32).map(|index| route(index, "missing")));
    let report = check_routes(&objects);
    let text = report.to_string();
    assert_eq!(text.matches("[route]").count(), 2, "{text}");
    assert_eq!(text.matches(" and 8 more [route]").count(), 2, "{text}");
    assert!(text.ends_with("\n1 finding blocks the migration."), "{text}");
    let json = serde_json::to_value(&report).unwrap();
    assert_eq!(items(&json["items"]).count(), 64);
    assert_eq!(json.as_object().unwrap().len(), 3);

    objects.push(route(32, "other"));
    assert!(check_routes(&objects).to_string().ends_with("\n2 findings block the migration."));
}

#[tokio::test]
async fn objects_with_the_same_invalid_field_are_one_finding() {
    let mut validator = validation::Validator::new(Vec::new()).unwrap();
    let mut report = Report::default();
    for (name, key) in [("a/one", "x y"), ("b/two", "x y"), ("b/three", "x!")] {
        let mut map = object("v1", "ConfigMap", name, Value::Null);
        map["data"][key] = "".into();
        validator.check(&map, &mut report).unwrap();
    }
    assert!(report.to_string().contains("  ConfigMap a/one, ConfigMap b/two [invalid-object]"), "{report}");
}

#[test]
fn the_network_policies_of_every_enforcer_are_one_finding() {
    let mut report = Report::default();
    for (api_version, kind, name) in [
        ("networking.k8s.io/v1", "NetworkPolicy", "a/from-proxy"),
        ("networking.k8s.io/v1", "Ingress", "a/web"),
        ("policy.networking.k8s.io/v1alpha1", "AdminNetworkPolicy", "tenants"),
        ("cilium.io/v2", "CiliumClusterwideNetworkPolicy", "dns"),
        ("cilium.io/v2", "CiliumEndpoint", "a/web"),
        ("crd.projectcalico.org/v1", "GlobalNetworkPolicy", "deny"),
        ("crd.projectcalico.org/v1", "IPPool", "pods"),
    ] {
        policies::check(&object(api_version, kind, name, json!({})), &mut report);
    }
    let subjects = "NetworkPolicy a/from-proxy, AdminNetworkPolicy tenants, CiliumClusterwideNetworkPolicy dns, \
        GlobalNetworkPolicy deny";
    assert_eq!(Vec::from_iter(report.items().iter().map(|item| item.subject.as_str())).join(", "), subjects);
    assert!(report.items().iter().all(|item| item.verdict == Verdict::Differs), "{report}");
    assert_eq!(report.to_string().matches("[network-policy]").count(), 1, "{report}");
}

#[test]
fn a_node_reveals_untested_setups() {
    for (key, value, expected) in [
        ("flannel.alpha.coreos.com/backend-type", "vxlan", None),
        ("flannel.alpha.coreos.com/backend-type", "wireguard", Some("flannel's WireGuard backend")),
        ("k3s.io/encryption-config-hash", "start-0a", Some("encrypted Secrets")),
        (
            "k3s.io/node-env",
            r#"{"K3S_DATASTORE_ENDPOINT":"********"}"#,
            Some("datastore-endpoint, such as external SQL or etcd"),
        ),
    ] {
        let mut node = object("v1", "Node", "one", json!({"podCIDRs": ["10.42.0.0/24"]}));
        node["metadata"]["annotations"][key] = value.into();
        let mut report = Report::default();
        untested::node(&node, &mut report);
        let found = report.items().first().map(|it| it.text.trim_start_matches("no migration was tested with "));
        assert_eq!(found, expected);
    }
}

#[test]
fn annotations_that_traefik_ignores_are_named() {
    for (key, verdict) in [
        ("traefik.ingress.k8s.io/router.entrypoints", "Blocks"),
        ("nginx.ingress.kubernetes.io/whitelist-source-range", "Differs"),
    ] {
        let path =
            json!({"path": "/", "pathType": "Prefix", "backend": {"service": {"name": "web", "port": {"number": 80}}}});
        let spec = json!({"ingressClassName": "traefik", "rules": [{"host": "a.example", "http": {"paths": [path]}}]});
        let mut ingress = object("networking.k8s.io/v1", "Ingress", "a/web", spec);
        ingress["metadata"]["annotations"][key] = "192.0.2.0/24".into();
        let report = check_routes(&[ingress]);
        assert_findings(&report, &[&format!("{verdict} route Ingress a/web")]);
        assert!(report.items()[0].remedy.ends_with(&format!("{key}-")), "{report}");
    }
}

#[test]
fn a_port_that_only_the_pod_of_traefik_has_is_reported() {
    let port = |name, port, target| json!({"name": name, "port": port, "targetPort": target, "protocol": "TCP"});
    let ports = [port("web", 80, 8000), port("dashboard", 9000, 8080)];
    let spec = json!({"selector": {"app.kubernetes.io/name": "traefik"}, "ports": ports});
    let report = check_routes(&[object("v1", "Service", "kube-system/extra", spec)]);
    assert_findings(&report, &["Differs traefik-backend Service kube-system/extra, port 9000"]);
}

#[test]
fn a_udp_route_of_another_traefik_does_not_block() {
    let routes = ["traefik", "external"].map(|class| {
        let mut route = object("traefik.io/v1alpha1", "IngressRouteUDP", &format!("a/{class}"), json!({}));
        route["metadata"]["annotations"]["kubernetes.io/ingress.class"] = class.into();
        route
    });
    assert_findings(&check_routes(&routes), &["Blocks route IngressRouteUDP a/traefik"]);
}

#[test]
fn a_directive_of_coredns_blocks_only_if_it_is_a_source_of_records() {
    for (directive, blocks) in
        [("file /db", true), ("forward . tls://192.0.2.1", true), ("debug", false), ("forward . 192.0.2.1", false)]
    {
        let (mut map, mut report) =
            (object("v1", "ConfigMap", "kube-system/coredns-custom", Value::Null), Report::default());
        map["data"]["a.server"] = format!("lan {{\n {directive}\n}}").into();
        workloads::check(&map, &Options::default(), &mut report);
        assert_eq!(report.is_blocked(), blocks, "{report}");
    }
}

#[test]
fn settings_that_contradict_the_cluster_block() {
    let network = crate::network::K3sNetwork::default();
    let options = Options { network: Some(network), cluster_dns: Some("10.43.0.10".into()), ..Options::default() };
    for (pods, services, expected) in [
        (42, 43, &[][..]),
        (52, 53, &["Blocks setting cluster-cidr", "Blocks setting service-cidr", "Blocks setting cluster-dns"]),
    ] {
        let mut report = Report::default();
        for object in [
            object("v1", "Node", "one", json!({"podCIDRs": [format!("10.{pods}.1.0/24")]})),
            object(
                "networking.k8s.io/v1",
                "ServiceCIDR",
                "kubernetes",
                json!({"cidrs": [format!("10.{services}.0.0/16")]}),
            ),
            object("v1", "Service", "kube-system/kube-dns", json!({"clusterIP": format!("10.{services}.0.10")})),
        ] {
            ranges::check(&object, &options, &mut report);
        }
        assert_findings(&report, expected);
    }
}

#[test]
fn a_required_webhook_without_endpoints_is_reported() {
    let (mut webhooks, mut report) = (webhooks::Webhooks::default(), Report::default());
    for (name, policy, is_ready) in [("up", "Fail", true), ("down", "Fail", false), ("optional", "Ignore", false)] {
        let mut configuration =
            object("admissionregistration.k8s.io/v1", "MutatingWebhookConfiguration", name, Value::Null);
        configuration["webhooks"] =
            json!([{"failurePolicy": policy, "clientConfig": {"service": {"namespace": "a", "name": name}}}]);
        let mut slice = object("discovery.k8s.io/v1", "EndpointSlice", "a/slice", Value::Null);
        slice["metadata"]["labels"]["kubernetes.io/service-name"] = name.into();
        slice["endpoints"] = json!([{"conditions": {"ready": is_ready}}]);
        webhooks.add(&configuration);
        webhooks.add(&slice);
    }
    webhooks.finish(&mut report);
    assert_findings(&report, &["Differs webhook-down MutatingWebhookConfiguration down"]);
}

#[tokio::test]
async fn a_refused_request_names_the_rights_that_are_needed() {
    let (client, _) = coracle_apimachinery::client::testing::scripted([(403, "{}".to_owned())].into_iter().collect());
    assert!(Source::of(client).await.err().unwrap().to_string().contains("administrator"));
}

#[test]
fn a_node_that_flannel_reaches_through_nat_blocks() {
    let (mut nodes, mut report) = (nodes::Nodes::default(), Report::default());
    for (name, public) in [("near", "192.0.2.1"), ("far", "203.0.113.7")] {
        let mut node = object("v1", "Node", name, json!({}));
        node["status"] = json!({"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}],
            "conditions": [{"type": "Ready", "status": "True"}]});
        for key in ["public-ip", "public-ip-overwrite"] {
            node["metadata"]["annotations"][format!("flannel.alpha.coreos.com/{key}")] = public.into();
        }
        nodes.add(&node);
    }
    nodes.finish(&Options::default(), &mut report);
    assert_findings(&report, &["Blocks node-address Node far"]);
}

#[test]
fn the_proxy_needs_its_ports_only_for_its_own_routes_in_place_of_traefik() {
    let mut report = Report::default();
    report.unchanged("route", "Ingress a/b", routes::FOREIGN);
    assert_eq!(ingress(&report), Ingress::Traefik);
    report.differs("traefik-service", "Service kube-system/traefik", "", "");
    report.differs("route", "HelmChartConfig kube-system/traefik", "", "");
    assert_eq!(ingress(&report), Ingress::Undecided);
    report.unchanged("route", "Ingress a/c", "served as written");
    assert_eq!(ingress(&report), Ingress::Proxy);
}
