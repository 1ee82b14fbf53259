use super::*;

#[test]
fn a_route_attaches_where_section_namespace_kind_and_host_agree() {
    let mut world = World::new();
    world.put(Kind::Namespace, "/b", json!({"metadata": {"labels": {"team": "yes"}}}));
    world.put(Kind::Namespace, "/c", json!({}));
    let mut listener = http("http", 80, Some("*.a.test"));
    listener["allowedRoutes"] =
        json!({"namespaces": {"from": "Selector", "selector": {"matchLabels": {"team": "yes"}}}});
    world.gateway("a/edge", json!({"listeners": [listener]}));
    let parent = |field: &str, value: Value| json!({"namespace": "a", "name": "edge", field: value});
    for (name, spec, expected) in [
        ("b/section", json!({"parentRefs": [parent("sectionName", json!("x"))]}), "Accepted=False:NoMatchingParent"),
        ("b/port", json!({"parentRefs": [parent("port", json!(81))]}), "Accepted=False:NoMatchingParent"),
        ("c/namespace", json!({}), "Accepted=False:NotAllowedByListeners"),
        ("b/host", json!({"hostnames": ["a.test", "xa.test"]}), "Accepted=False:NoMatchingListenerHostname"),
        ("b/good", json!({"hostnames": ["x.y.a.test", "*.test", "b.test"], "rules": [{}]}), ""),
    ] {
        world.route(Kind::HttpRoute, name, spec);
        assert_eq!(world.route_status(name), expected, "{name}");
    }
    world.route(Kind::TlsRoute, "b/kind", json!({}));
    assert_eq!(faults(&world.status(Kind::TlsRoute, "b/kind")["parents"][0]), "Accepted=False:NotAllowedByListeners");
    let hosts: Vec<_> = world.sites(80)[0].hosts.iter().map(|host| host.host.to_string()).collect();
    assert_eq!(hosts, ["x.y.a.test", "*.a.test"]);
    assert_eq!(world.status(Kind::Gateway, "a/edge")["listeners"][0]["attachedRoutes"], 1);
}

#[test]
fn a_route_cannot_take_the_host_of_another_namespace_through_its_own_gateway() {
    let mut world = World::with_gateway();
    world.route(Kind::HttpRoute, "a/shop", json!({"hostnames": ["shop.test"], "rules": to_web(80)}));
    world.gateway("b/own", json!({"listeners": [http("http", 80, None)]}));
    world.route(
        Kind::HttpRoute,
        "b/thief",
        json!({"parentRefs": [{"name": "own"}], "hostnames": ["shop.test"], "rules": [{}]}),
    );
    assert_eq!(world.route_status("b/thief"), "Accepted=False:NotAllowedByListeners");
    assert!(world.rules().iter().all(|rule| rule.route.origin.name.namespace == "a"));
}

#[test]
fn rules_are_ordered_by_path_method_headers_query_and_age() {
    let mut world = World::with_gateway();
    let pair = json!([{"name": "x", "value": "1"}]);
    let ascending = [
        json!({}),
        json!({"queryParams": pair}),
        json!({"headers": pair}),
        json!({"method": "GET"}),
        json!({"path": {"value": "/a/"}}),
        json!({"path": {"value": "/a/long/prefix"}}),
        json!({"path": {"type": "RegularExpression", "value": "/.*"}}),
        json!({"path": {"type": "Exact", "value": "/a"}}),
    ];
    for (at, matches) in ascending.iter().enumerate() {
        world.route(Kind::HttpRoute, &format!("z/{at}"), json!({"rules": [{"matches": [matches]}]}));
    }
    world.route(Kind::HttpRoute, "a/young", json!({"rules": [{}]}));
    let order: Vec<_> = world.rules().iter().map(|rule| rule.route.origin.name.name.clone()).collect();
    assert_eq!(order, ["7", "6", "5", "4", "3", "2", "1", "0", "young"]);
}

#[test]
fn an_unusable_backend_keeps_its_share_without_a_target() {
    let mut world = World::with_gateway();
    world.service("b/web");
    let alias = json!({"type": "ExternalName", "externalName": "web.b.svc.cluster.local"});
    world.put(Kind::Service, "a/alias", json!({"spec": alias}));
    for (backend, reason) in [
        (json!({"name": "none", "port": 80}), "BackendNotFound"),
        (json!({"name": "web", "port": 81}), "BackendNotFound"),
        (json!({"name": "web", "port": 443}), "UnsupportedProtocol"),
        (json!({"name": "web", "port": 80, "kind": "Bucket"}), "InvalidKind"),
        (json!({"name": "alias", "port": 80}), "RefNotPermitted"),
        (json!({"name": "web", "port": 80, "namespace": "b"}), "RefNotPermitted"),
    ] {
        world.route(Kind::HttpRoute, "a/r", json!({"rules": [{"backendRefs": [backend]}]}));
        assert_eq!(world.route_status("a/r"), format!("ResolvedRefs=False:{reason}"), "{backend}");
        assert_eq!((world.backend().weight, world.backend().target), (1, None));
    }
    world.grant("b/grant", "HTTPRoute", json!({"group": "", "kind": "Service"}));
    assert_eq!(world.backend().target, Some(Target::Service { service: named("b/web"), port_name: "http".into() }));
}

#[test]
fn a_rule_that_cannot_be_applied_stays_closed() {
    let framing = json!({"set": [{"name": "Content-Length", "value": "1"}]});
    for (field, value) in [
        ("filters", json!([{"type": "ExternalAuth"}])),
        ("filters", json!([{"type": "RequestHeaderModifier", "requestHeaderModifier": framing}])),
        ("backendRefs", json!([{"name": "web", "port": 80, "filters": [{"type": "Unknown"}]}])),
        ("sessionPersistence", json!({"type": "Header"})),
        ("retry", json!({"attempts": rules::RETRIES_MAX + 1})),
    ] {
        let mut world = World::with_gateway();
        let guarded = json!({"matches": [{"path": {"value": "/admin"}}], field: value});
        world.route(Kind::HttpRoute, "a/r", json!({"rules": [guarded, to_web(80)[0]]}));
        assert_eq!(world.route_status("a/r"), "PartiallyInvalid=True:UnsupportedValue", "{value}");
        assert_eq!(world.rules().iter().map(is_closed).collect::<Vec<_>>(), [true, false]);
        world.route(Kind::HttpRoute, "a/r", json!({"rules": [guarded]}));
        assert_eq!(world.route_status("a/r"), "Accepted=False:UnsupportedValue");
        assert!(is_closed(&world.rules()[0]));
    }
}

#[test]
fn an_invalid_match_closes_only_the_requests_that_it_could_have_meant() {
    let mut world = World::with_gateway();
    let mut rule = to_web(80)[0].clone();
    rule["matches"] =
        json!([{"path": {"type": "RegularExpression", "value": "/admin(?=x)"}}, {"path": {"value": "/"}}]);
    world.route(Kind::HttpRoute, "a/r", json!({"rules": [rule]}));
    assert_eq!(world.rules().iter().map(is_closed).collect::<Vec<_>>(), [true, false]);
    assert_eq!(world.route_status("a/r"), "PartiallyInvalid=True:UnsupportedValue");
}

#[test]
fn an_invalid_expression_keeps_its_requests_from_other_routes() {
    let invalid = json!({"type": "RegularExpression", "name": "x", "value": "/admin(?=x)"});
    for (kind, matches, path, conditions) in [
        (Kind::HttpRoute, json!({"path": invalid}), r#"AnyCase("/admin")"#, 0),
        (Kind::HttpRoute, json!({"path": {"type": "Glob", "value": "/admin/x*"}}), r#"AnyCase("/admin/")"#, 0),
        (Kind::HttpRoute, json!({"path": {"value": "/a"}, "headers": [invalid]}), r#"Segments("/a")"#, 1),
        (Kind::HttpRoute, json!({"queryParams": [invalid]}), "Any", 1),
        (Kind::GrpcRoute, json!({"method": {"type": "RegularExpression", "service": "a(?=x)"}}), r#"AnyCase("/")"#, 1),
    ] {
        let mut world = World::with_gateway();
        world.route(Kind::HttpRoute, "a/open", json!({"rules": to_web(80)}));
        let rule = json!({"matches": [matches], "backendRefs": [{"name": "web", "port": 80}]});
        world.route(kind, "a/r", json!({"rules": [rule]}));
        let rules = world.rules();
        assert_eq!(rules.iter().map(is_closed).collect::<Vec<_>>(), [true, false], "{matches}");
        let closed = &rules[0].matches;
        assert_eq!(format!("{:?}", closed.path), path);
        assert_eq!(closed.headers.len() + closed.query.len(), conditions, "{matches}");
        assert_eq!(faults(&world.status(kind, "a/r")["parents"][0]), "Accepted=False:UnsupportedValue");
    }
}

#[test]
fn a_route_beyond_the_limit_of_rules_keeps_its_requests_from_other_routes() {
    let mut world = World::with_gateway();
    let hosts: Vec<_> = (0..100).map(|n| format!("h{n}.test")).collect();
    let rules = vec![to_web(80)[0].clone(); crate::limits::RULES_MAX / hosts.len()];
    world.route(Kind::HttpRoute, "a/open", json!({"hostnames": hosts, "rules": rules}));
    let rule = json!({"matches": [{"path": {"value": "/admin"}}], "backendRefs": [{"name": "web", "port": 80}]});
    world.route(Kind::HttpRoute, "a/r", json!({"hostnames": ["h0.test"], "rules": [rule]}));
    let mut hosts = world.sites(80).into_iter().flat_map(|site| site.hosts);
    let rules = hosts.find(|it| it.host.to_string() == "h0.test").unwrap().rules;
    assert_eq!(rules[..2].iter().map(is_closed).collect::<Vec<_>>(), [true, false]);
    assert_eq!(rules[0].matches.path.text(), "/admin");
}

#[test]
fn filters_and_timeouts_reach_the_table() {
    let mut world = World::with_gateway();
    let mirror = |name: &str| json!({"type": "RequestMirror", "requestMirror": {"backendRef": {"name": name, "port": 80}, "percent": 20}});
    let path = json!({"type": "ReplacePrefixMatch", "replacePrefixMatch": ""});
    let filters =
        json!([{"type": "RequestRedirect", "requestRedirect": {"path": path}}, mirror("none"), mirror("web")]);
    let rule =
        json!({"matches": [{"path": {"value": "/old/"}}], "filters": filters, "timeouts": {"request": "1m500ms"}});
    world.route(Kind::HttpRoute, "a/r", json!({"rules": [rule]}));
    let route = world.rules()[0].route.clone();
    let [Filter::Mirror { numerator: 20, denominator: 100, .. }, Filter::Redirect(redirect)] =
        &route.filters.to_vec()[..]
    else {
        panic!("{:?}", route.filters)
    };
    assert_eq!(redirect.path, Some(PathChange::Prefix { from: "/old".into(), to: "/".into() }));
    assert_eq!((redirect.status.as_u16(), route.timeouts.request), (302, Some(Duration::from_millis(60_500))));
    assert_eq!(world.route_status("a/r"), "ResolvedRefs=False:BackendNotFound");
}

#[test]
fn grpc_rules_prefer_the_service_to_the_method_and_use_http2() {
    let mut world = World::with_gateway();
    let rule = |method: Value| json!({"matches": [{"method": method}], "backendRefs": [{"name": "web", "port": 80}]});
    let rules = [json!({"method": "AVeryLongName"}), json!({"service": "s"}), json!({"service": "s", "method": "M"})];
    world.route(Kind::GrpcRoute, "a/r", json!({"rules": rules.map(rule)}));
    let paths: Vec<_> = world.rules().iter().map(|rule| format!("{:?}", rule.matches.path)).collect();
    assert_eq!(paths[..2], [r#"Exact("/s/M")"#, r#"Segments("/s")"#]);
    assert!(paths[2].contains("/[^/]+/AVeryLongName"), "{paths:?}");
    assert_eq!(world.backend().protocol, Protocol::Http2);
}

#[test]
fn the_policy_of_a_port_precedes_that_of_the_service_and_an_invalid_one_fails_closed() {
    let mut world = World::with_gateway();
    world.secret("a/ca");
    world.route(Kind::HttpRoute, "a/r", json!({"rules": to_web(443)}));
    for (name, section) in [("whole", None), ("port", Some("tls")), ("late", Some("tls")), ("typo", Some("x"))] {
        let target = json!({"group": "", "kind": "Service", "name": "web", "sectionName": section});
        let validation =
            json!({"hostname": name, "caCertificateRefs": [{"group": "", "kind": "Secret", "name": "ca"}]});
        world.put(
            Kind::BackendTlsPolicy,
            &format!("a/{name}"),
            json!({"spec": {"targetRefs": [target], "validation": validation}}),
        );
    }
    assert_eq!(world.backend().tls.unwrap().server_name, "port");
    let of = |world: &World, name| faults(&world.status(Kind::BackendTlsPolicy, name)["ancestors"][0]);
    let found = ["a/whole", "a/port", "a/late", "a/typo"].map(|name| of(&world, name));
    assert_eq!(found, ["", "", "Accepted=False:Conflicted", "Accepted=False:TargetNotFound"]);

    world.objects.remove(Kind::Secret, &named("a/ca"));
    assert_eq!(of(&world, "a/port"), "Accepted=False:NoValidCACertificate ResolvedRefs=False:InvalidCACertificateRef");
    assert_eq!(world.backend().target, None);
}

#[test]
fn a_tls_route_is_passed_through_or_terminated_as_its_listener_requires() {
    let mut world = World::new();
    world.secret("a/tls");
    let mut terminating = https(json!({"name": "tls"}));
    terminating["protocol"] = "TLS".into();
    let passing =
        json!({"name": "pass", "port": 443, "protocol": "TLS", "hostname": "b.test", "tls": {"mode": "Passthrough"}});
    world.gateway("a/edge", json!({"listeners": [terminating, passing]}));
    world.route(Kind::TlsRoute, "a/r", json!({"hostnames": ["*.test"], "rules": to_web(80)}));
    let streams = world.sites(443).into_iter().flat_map(|site| site.streams);
    let streams: Vec<_> = streams.map(|stream| (stream.host.to_string(), stream.terminate)).collect();
    assert_eq!(streams, [("a.test".to_owned(), true), ("b.test".to_owned(), false)]);
}

#[test]
fn a_middleware_guards_its_rule_and_a_missing_one_closes_it() {
    let mut world = World::with_gateway();
    let reference = json!({"group": "traefik.io", "kind": "Middleware", "name": "login"});
    world.route(
        Kind::HttpRoute,
        "a/r",
        json!({"rules": [{"filters": [{"type": "ExtensionRef", "extensionRef": reference}]}]}),
    );
    assert!(is_closed(&world.rules()[0]));
    world.put(Kind::Middleware, "a/login", json!({"spec": {"basicAuth": {"secret": "users"}}}));
    let users = STANDARD.encode("ada:{SHA}qUqP5cyxm6YcTAhz05Hph5gvu9M=");
    world.put(Kind::Secret, "a/users", json!({"data": {"users": users}}));
    assert_eq!(world.route_status("a/r"), "");
    assert!(matches!(world.rules()[0].route.filters.to_vec()[..], [Filter::BasicAuth(_)]));

    let secret = crate::table::Origin { kind: Kind::Secret, name: named("a/users") };
    let sent =
        |world: &World| crate::References::of(&world.objects).data_in_use(&secret, &json!({"data": {"users": "x"}}));
    assert_eq!(sent(&world), json!({"users": "x"}));
    let rules = json!([{"filters": [{"type": "ExtensionRef", "extensionRef": reference}]}]);
    world.route(
        Kind::HttpRoute,
        "a/r",
        json!({"parentRefs": [{"name": "edge", "sectionName": "none"}], "rules": rules}),
    );
    assert_eq!((sent(&world), &*world.route_status("a/r")), (json!({}), "Accepted=False:NoMatchingParent"));
}

#[test]
fn a_field_of_the_wrong_type_closes_a_route() {
    let mut world = World::with_gateway();
    let mut rules = to_web(80);
    rules[0]["filters"] = json!({"type": "ExtensionRef"});
    world.route(Kind::HttpRoute, "a/r", json!({"rules": rules}));
    assert!(is_closed(&world.rules()[0]));
    let accepted = &world.status(Kind::HttpRoute, "a/r")["parents"][0]["conditions"][0];
    assert_eq!(accepted["message"], "spec.rules.filters must be a list of objects");
}

#[test]
fn a_route_with_too_many_pairs_of_listeners_and_hosts_blocks_them() {
    let mut world = World::new();
    let listeners: Vec<_> = (80..144).map(|port| http(&format!("p{port}"), port, None)).collect();
    world.gateway("a/edge", json!({"listeners": listeners}));
    let hosts: Vec<_> = (0..160).map(|n| format!("h{n}.test")).collect();
    world.route(Kind::HttpRoute, "a/r", json!({"hostnames": hosts, "rules": to_web(80)}));
    assert_eq!(world.rules().into_iter().filter(is_closed).count(), hosts.len());
}
