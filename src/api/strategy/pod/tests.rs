use super::*;

fn with(mut object: Value, more: &Value) -> Value {
    object.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    object
}

pub(super) fn container(name: &str, more: Value) -> Value {
    let plain = json!({"name": name, "image": "i", "imagePullPolicy": "Always", "terminationMessagePolicy": "File",
        "resources": {}});
    with(plain, &more)
}

/// A valid pod with these fields in its spec.
pub(super) fn pod(more: Value) -> Value {
    let plain = json!({"terminationGracePeriodSeconds": 30, "restartPolicy": "Always", "dnsPolicy": "ClusterFirst",
        "containers": [container("c", json!({}))]});
    json!({"metadata": {"name": "p"}, "spec": with(plain, &more)})
}

pub(super) fn texts(errors: &ErrorList) -> String {
    errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

#[test]
fn a_rule_may_restart_all_containers() {
    let rules = json!([{"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [42]}}]);
    let faults = |list: &str, policy: &str| {
        let container = container("r", json!({"restartPolicy": policy, "restartPolicyRules": rules}));
        texts(&create(&pod(json!({list: [container]}))))
    };
    assert_eq!([faults("containers", "Never"), faults("initContainers", "Always")], ["", ""]);
}

#[test]
fn the_pods_own_resources_are_completed_from_its_containers() {
    let amounts = json!({"requests": {"cpu": "1", "memory": "1Gi"}, "limits": {"cpu": "2", "memory": "1Gi"}});
    let defaulted = |own: Value, second: &Value| {
        let containers = [container("a", json!({"resources": amounts})), container("b", json!({"resources": second}))];
        let mut pod = pod(json!({"resources": own, "containers": containers}));
        default_resources(&mut pod);
        pod["spec"]["resources"].clone()
    };
    assert_eq!(
        defaulted(json!({"requests": {"cpu": "5"}}), &amounts),
        json!({"requests": {"cpu": "5", "memory": "2Gi"}, "limits": {"cpu": "5", "memory": "2Gi"}})
    );
    assert_eq!(
        defaulted(json!({"requests": {"cpu": "1"}}), &json!({})),
        json!({"requests": {"cpu": "1", "memory": "1Gi"}}),
        "one container has no limits"
    );
    assert_eq!(defaulted(json!({}), &amounts), json!({}));
}

#[test]
fn empty_resources_of_the_pod_leave_its_class_to_the_containers() {
    let spec = json!({"resources": {}, "containers": [{"resources": {"requests": {"cpu": "1"}}}]});
    assert_eq!(qos_class(&spec), QosClass::Burstable);
}

#[test]
fn what_earlier_releases_accepted_in_a_spec_is_a_stricter_error() {
    let policies = json!([{"resourceName": "cpu", "restartPolicy": "RestartContainer"}]);
    let init =
        |more: Value| json!({"initContainers": [with(container("i", more), &json!({"resizePolicy": policies}))]});
    for (spec, field) in [
        (init(json!({"restartPolicy": "Always"})), ""),
        (init(json!({})), "spec.initContainers[0].resizePolicy[0].restartPolicy"),
        (json!({"volumes": [{"name": "v", "image": {"pullPolicy": "Always"}}]}), "spec.volumes[0].image.reference"),
        (json!({"hostAliases": [{"ip": "010.0.0.1"}]}), "spec.hostAliases[0].ip"),
        (json!({"dnsConfig": {"nameservers": ["::ffff:192.0.2.1"]}}), "spec.dnsConfig.nameservers[0]"),
    ] {
        let pod = pod(spec);
        assert_eq!(texts(&template(&Field::new(&pod, ""))), "");
        assert_eq!(stricter_spec(&pod, "spec").first().map_or("", |error| error.field.as_str()), field);
    }
}
