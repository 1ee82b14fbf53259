use std::collections::BTreeMap;

use super::*;

#[test]
fn only_our_classes_are_served_and_advertise_sorted_features() {
    let mut world = World::new();
    world.put(Kind::GatewayClass, "/other", json!({"spec": {"controllerName": "example.com/other"}}));
    world.put(Kind::Gateway, "a/x", json!({"spec": {"gatewayClassName": "other", "listeners": [http("l", 80, None)]}}));
    assert!(!crate::References::of(&world.objects).has_routes());
    assert_eq!((world.compile().table.ports.len(), world.compile().reports.len()), (0, 1));
    assert_eq!(faults(&world.status(Kind::GatewayClass, "/ours")), "");
    assert!(class::FEATURES.is_sorted());

    world.gateway("a/edge", json!({"listeners": [http("l", 8080, None)]}));
    assert!(crate::References::of(&world.objects).has_routes());
    assert_eq!(world.sites(8080).len(), 1);
    world.put(Kind::GatewayClass, "/ours", json!({"spec": {"controllerName": CONTROLLER, "parametersRef": {}}}));
    assert_eq!(faults(&world.status(Kind::GatewayClass, "/ours")), "Accepted=False:InvalidParameters");
    assert!(world.sites(8080).is_empty());
}

#[test]
fn fields_that_cannot_be_honoured_are_refused() {
    let listeners = json!([https(json!({"name": "tls"}))]);
    let ranges = json!({"service.beta.kubernetes.io/load-balancer-source-ranges": "192.0.2.0/24"});
    for (field, value, reason) in [
        ("infrastructure", json!({"parametersRef": {"kind": "X"}}), "InvalidParameters"),
        ("infrastructure", json!({"annotations": ranges}), "Invalid"),
        ("addresses", json!([{"type": "Hostname", "value": "a.test"}]), "UnsupportedAddress"),
        ("tls", json!({"frontend": {"default": {"validation": {}}}}), "ListenersNotValid"),
        ("tls", json!({"frontend": {"perPort": [{"port": 443, "tls": {"validation": {}}}]}}), "ListenersNotValid"),
    ] {
        let mut world = World::new();
        world.secret("a/tls");
        world.gateway("a/edge", json!({"listeners": listeners, field: value}));
        let found = faults(&world.status(Kind::Gateway, "a/edge"));
        assert!(found.starts_with(&format!("Accepted=False:{reason} Programmed=False")), "{field}: {found}");
        assert!(world.compile().table.ports.is_empty());
    }
    let mut world = World::new();
    world.gateway("a/edge", json!({"listeners": [http("l", 80, None)], "defaultScope": "All"}));
    assert_eq!(faults(&world.status(Kind::Gateway, "a/edge")), "coracle.io/UnsupportedFields=True:IgnoredFields");
}

#[test]
fn source_ranges_are_refused_also_with_an_address_of_the_pool() {
    let mut world = World::new();
    let infrastructure =
        json!({"annotations": {"service.beta.kubernetes.io/load-balancer-source-ranges": "10.0.0.0/8"}});
    let listeners = json!([http("l", 80, None)]);
    world.gateway("a/edge", json!({"addresses": [{}], "infrastructure": infrastructure, "listeners": listeners}));
    assert_eq!(faults(&world.status(Kind::Gateway, "a/edge")), "Accepted=False:Invalid Programmed=False:Invalid");
    assert!(wanted_services(&world.objects, &BTreeMap::new(), Some(&"192.0.2.0/28".parse().unwrap())).is_empty());
}

#[test]
fn listeners_of_one_gateway_fail_separately() {
    let mut world = World::new();
    let passthrough = json!({"name": "tls", "port": 81, "protocol": "TLS", "tls": {"mode": "Passthrough"}});
    let udp = json!({"name": "udp", "port": 80, "protocol": "UDP"});
    let listeners =
        json!([http("good", 80, None), udp, http("plain", 81, None), passthrough, http("high", 61000, None)]);
    world.gateway("a/edge", json!({"listeners": listeners}));
    let status = world.status(Kind::Gateway, "a/edge");
    assert_eq!(faults(&status), "Accepted=True:ListenersNotValid");
    let reasons: Vec<_> = items(&status["listeners"]).map(|it| text(&it["conditions"][0], "reason")).collect();
    assert_eq!(reasons, ["Accepted", "UnsupportedProtocol", "ProtocolConflict", "ProtocolConflict", "PortUnavailable"]);
    assert_eq!(world.compile().table.ports.into_keys().collect::<Vec<_>>(), [80]);
}

#[test]
fn the_older_gateway_keeps_a_shared_port_and_a_host_name() {
    let mut world = World::new();
    world.gateway("z/old", json!({"listeners": [http("l", 443, Some("*.z.test"))]}));
    world.gateway("a/tls", json!({"listeners": [https(json!({"name": "tls"}))]}));
    world.gateway("b/thief", json!({"listeners": [http("l", 80, Some("shop.z.test"))]}));
    world.gateway("c/other", json!({"listeners": [http("l", 443, Some("c.test"))]}));
    let reason = |name| world.status(Kind::Gateway, name)["listeners"][0]["conditions"][0]["reason"].clone();
    assert_eq!(
        ["z/old", "a/tls", "b/thief", "c/other"].map(reason),
        ["Accepted", "ProtocolConflict", "HostnameConflict", "Accepted"]
    );
}

#[test]
fn a_certificate_of_another_namespace_needs_a_grant_and_is_never_issued() {
    let mut world = World::new();
    world.secret("b/tls");
    world.gateway("a/edge", json!({"listeners": [https(json!({"namespace": "b", "name": "tls"}))]}));
    world.grant("b/other-name", "Gateway", json!({"group": "", "kind": "Secret", "name": "other"}));
    world.grant("b/other-kind", "HTTPRoute", json!({"group": "", "kind": "Secret"}));
    world.grant("a/other-namespace", "Gateway", json!({"group": "", "kind": "Secret"}));
    let listener = |world: &World| faults(&world.status(Kind::Gateway, "a/edge")["listeners"][0]);
    assert_eq!(listener(&world), "Programmed=False:Invalid ResolvedRefs=False:RefNotPermitted");
    assert!(!crate::references(&world.objects).contains(&(Kind::Secret, named("b/tls"))));

    world.grant("b/right", "Gateway", json!({"group": "", "kind": "Secret", "name": "tls"}));
    assert_eq!(listener(&world), "");
    assert_eq!(world.sites(443)[0].certificates[0].secret, named("b/tls"));
    assert!(world.compile().certificates.is_empty());

    world.gateway("a/edge", json!({"listeners": [https(json!({"name": "missing"}))]}));
    assert_eq!(listener(&world), "Programmed=False:Invalid ResolvedRefs=False:InvalidCertificateRef");
    assert_eq!(world.compile().certificates[0].hosts, ["a.test"]);
}

#[test]
fn a_gateway_with_its_own_address_is_served_only_on_private_ports() {
    let mut world = World::new();
    let spec = |address: &str| json!({"addresses": [{"value": address}], "listeners": [http("l", 80, None)]});
    world.gateway("a/edge", spec("192.0.2.7"));
    world.gateway("a/outside", spec("198.51.100.1"));
    let pool = "192.0.2.0/28".parse().unwrap();
    assert!(world.compile().table.ports.is_empty());
    assert_eq!(faults(&world.status(Kind::Gateway, "a/edge")), "Programmed=False:AddressNotUsable");
    assert!(wanted_services(&world.objects, &BTreeMap::new(), Some(&Default::default())).is_empty());

    let [mut service] = wanted_services(&world.objects, &BTreeMap::new(), Some(&pool)).try_into().unwrap();
    let name = text(&service["metadata"], "name").to_owned();
    let existing = BTreeMap::from([(name.clone(), service.clone())]);
    service["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.7"}]}});
    world.put(Kind::Service, &format!("kube-system/{name}"), service);
    let ports: Vec<_> = world.compile().table.ports.into_iter().map(|(number, port)| (number, port.public)).collect();
    assert_eq!(ports, [(61000, Some(80))]);
    let status = world.status(Kind::Gateway, "a/edge");
    assert_eq!((faults(&status).as_str(), text(&status["addresses"][0], "value")), ("", "192.0.2.7"));

    world.gateway("a/edge", json!({"addresses": [{}], "listeners": [http("new", 79, None), http("l", 80, None)]}));
    let service = &wanted_services(&world.objects, &existing, Some(&pool))[0];
    assert_eq!(items(&service["spec"]["ports"]).map(|port| &port["targetPort"]).collect::<Vec<_>>(), [61001, 61000]);
}

#[test]
fn a_gateway_for_another_network_leaves_the_shared_addresses() {
    for (name, annotations) in [("a/internal", json!({})), ("a/b", json!({"lbipam.cilium.io/ips": "192.0.2.7"}))] {
        let mut world = World::new();
        world
            .gateway(name, json!({"infrastructure": {"annotations": annotations}, "listeners": [http("l", 80, None)]}));
        assert!(world.compile().table.ports.is_empty());
        assert_eq!(wanted_services(&world.objects, &BTreeMap::new(), None).len(), 1);
    }
}

#[test]
fn a_gateway_beyond_a_limit_keeps_its_hosts_from_wildcard_listeners() {
    let mut world = World::with_gateway();
    world.route(Kind::HttpRoute, "a/open", json!({"rules": to_web(80)}));
    let many: Vec<_> = (8001..8064).map(|port| http(&format!("p{port}"), port, None)).collect();
    world.gateway("a/many", json!({"listeners": many}));
    let listeners = [http("admin", 80, Some("admin.test")), http("extra", 8064, Some("admin.test"))];
    world.gateway("a/late", json!({"listeners": listeners}));
    assert!(world.sites(8064).is_empty());
    assert!(world.sites(80).iter().any(|site| site.host.to_string() == "admin.test" && site.hosts.is_empty()));
}

#[test]
fn listeners_and_routes_do_not_copy_the_namespaces_that_a_gateway_shares_with() {
    let mut world = World::new();
    let listeners = [http("x", 80, Some("*.x.test")), http("y", 80, Some("*.y.test"))];
    let metadata = json!({"annotations": {crate::owners::SHARE_ANNOTATION: "b,c"}});
    let spec = json!({"gatewayClassName": "ours", "listeners": listeners});
    world.put(Kind::Gateway, "a/edge", json!({"metadata": metadata, "spec": spec}));
    let gateway =
        crate::gateway::outline::gateway(&world.objects, &Origin { kind: Kind::Gateway, name: named("a/edge") })
            .unwrap();
    assert!(Arc::ptr_eq(&gateway.claims[0].shared_with, &gateway.claims[1].shared_with));
    assert_eq!(gateway.shares, 3);
    let [one, two] = ["a/one", "a/two"].map(|name| {
        world.route(Kind::HttpRoute, name, json!({"hostnames": ["a.x.test"]}));
        crate::gateway::outline::route(&world.objects, &Origin { kind: Kind::HttpRoute, name: named(name) }).unwrap()
    });
    assert!(Arc::ptr_eq(&one.claims[0].shared_with, &two.claims[0].shared_with));
}

#[test]
fn a_gateway_neither_takes_nor_shares_the_address_of_another_namespace() {
    const SHARING: &str = "metallb.io/allow-shared-ip";
    let mut world = World::new();
    world.put(Kind::Settings, "kube-system/traefik", crate::cluster::of_new_cluster(&json!({})));
    world.put(Kind::Service, "kube-system/traefik", json!({"spec": {"loadBalancerIP": "192.0.2.1"}}));
    let spec = |address: &str| {
        let annotations = json!({"metallb.io/loadBalancerIPs": address, SHARING: "key"});
        json!({"infrastructure": {"annotations": annotations}, "listeners": [http("l", 80, None)]})
    };
    world.gateway("a/edge", spec("192.0.2.2"));
    let mut service = wanted_services(&world.objects, &BTreeMap::new(), None).remove(0);
    assert_eq!(service["metadata"]["annotations"][SHARING], "a/key");
    service["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.2"}]}});
    let name = format!("kube-system/{}", text(&service["metadata"], "name"));
    world.put(Kind::Service, &name, service);
    for (address, services) in [("192.0.2.1", 1), ("192.0.2.2", 1), ("192.0.2.3", 2)] {
        world.gateway("b/edge", spec(address));
        assert_eq!(wanted_services(&world.objects, &BTreeMap::new(), None).len(), services, "{address}");
        // The leader has all Services of kube-system, also those that no route names.
        let reports = compile(&world.objects, &Options::default()).reports;
        assert_eq!(format!("{reports:?}").contains("belongs to Service"), services == 1);
    }
}
