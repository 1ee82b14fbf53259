use super::*;

#[test]
fn a_gateway_is_programmed_only_while_a_node_serves_its_port() {
    let wanted = World::with_gateway().status(Kind::Gateway, "a/edge");
    let merge = |stored: &Value, port: Option<Result<(), String>>, now| {
        let serving =
            Serving { addresses: vec![[192, 0, 2, 1].into()], ports: port.map(|it| (80, it)).into_iter().collect() };
        merge_status(Kind::Gateway, &json!({"status": stored}), Some(&wanted), &serving, now)
    };
    let pending = merge(&Value::Null, None, "first").unwrap();
    assert_eq!((faults(&pending).as_str(), &pending["addresses"]), ("Programmed=False:Pending", &json!([])));
    let refused = merge(&pending, Some(Err("in use".into())), "second").unwrap();
    assert_eq!(faults(&refused["listeners"][0]), "Accepted=False:PortUnavailable Programmed=False:Invalid");

    let served = merge(&pending, Some(Ok(())), "second").unwrap();
    assert_eq!((faults(&served).as_str(), text(&served["addresses"][0], "value")), ("", "192.0.2.1"));
    let times: Vec<_> = items(&served["conditions"]).map(|it| text(it, "lastTransitionTime")).collect();
    assert_eq!(times, ["first", "second", "first"]);
    assert_eq!(served["conditions"][0]["observedGeneration"], 3);
    assert_eq!(merge(&served, Some(Ok(())), "third"), None);
}

#[test]
fn the_parents_of_other_controllers_are_kept_in_their_place() {
    let mut world = World::with_gateway();
    world.route(Kind::HttpRoute, "a/r", json!({"rules": to_web(80)}));
    let wanted = world.status(Kind::HttpRoute, "a/r");
    let merge = |parents: Value, wanted| {
        merge_status(Kind::HttpRoute, &json!({"status": {"parents": parents}}), wanted, &Serving::default(), "now")
    };
    let foreign = json!({"controllerName": "example.com/other", "parentRef": {"name": "other"}});
    let stale = json!({"controllerName": CONTROLLER, "parentRef": {"name": "deleted"}});
    let merged = merge(json!([stale, foreign]), Some(&wanted)).unwrap();
    let ours = &merged["parents"][1];
    assert_eq!((&merged["parents"][0], text(&ours["parentRef"], "name")), (&foreign, "edge"));
    assert_eq!(merge(json!([ours, foreign]), Some(&wanted)), None);
    assert_eq!(merge(json!([ours, foreign]), None), Some(json!({"parents": [foreign]})));
    assert_eq!(merge(json!([foreign]), None), None);
}
