use coracle_auth::token_nodes::NODE_NAME;
use coracle_auth::{Attributes, Decision, UserInfo};
use serde_json::{Value, json};

use super::*;

const SHARE: &str = "01234567-89ab-cdef-0123-456789abcdef";

fn texts(errors: ErrorList) -> Vec<String> {
    errors.iter().map(ToString::to_string).collect()
}

/// Expects one error for each text, in this order, that contains it.
#[track_caller]
fn assert_errors(errors: ErrorList, expected: &[&str]) {
    let found = texts(errors);
    let is_match = found.len() == expected.len() && found.iter().zip(expected).all(|(one, part)| one.contains(part));
    assert!(is_match, "{found:#?}");
}

fn of_slice(spec: Value) -> ErrorList {
    of_slice_update(spec, &Value::Null)
}

fn of_slice_update(mut spec: Value, old: &Value) -> ErrorList {
    spec["driver"] = json!("gpu.org");
    spec["pool"] = json!({"name": "p", "generation": 0, "resourceSliceCount": 1});
    Errors::of(|errors| slice::validate(&Field::new(&spec, "spec"), old, ErrorList::new(), errors))
}

fn of_device(mut device: Value) -> ErrorList {
    device["name"] = json!("d");
    of_slice(json!({"allNodes": true, "devices": [device]}))
}

#[test]
fn fields_of_beta_features_are_kept_and_alpha_fields_never() {
    let kept = |strategy: &Strategy, spec: &Value| {
        let mut object = json!({"spec": spec});
        strategy.gated.iter().for_each(|gated| gated.drop_unused(&mut object, None));
        object["spec"].take()
    };
    let slice =
        json!({"skipNodeOperations": ["All"], "devices": [{"taints": [{}], "attributes": {"a": {"ints": [1]}}}]});
    let claim = json!({"devices": {"requests": [{"exactly": {"tolerations": [{}], "derivedAttributes": [{}]}}]}});
    let class = json!({"extendedResourceName": "a.org/b"});
    assert_eq!(kept(&SLICE, &slice), json!({"devices": [{"taints": [{}], "attributes": {"a": {}}}]}));
    assert_eq!(kept(&CLAIM, &claim), json!({"devices": {"requests": [{"exactly": {"tolerations": [{}]}}]}}));
    assert_eq!(kept(&CLASS, &class), class);
}

#[test]
fn declared_errors_come_last_and_show_whole_items() {
    let toleration = json!({"operator": "Exists", "value": "v", "effect": "Never"});
    let second = json!({"name": "b", "deviceClassName": "", "allocationMode": "All", "tolerations": [toleration]});
    let devices = json!({"requests": [{"name": "a"}, {"name": "a", "firstAvailable": [second]}],
        "constraints": [{"distinctAttribute": "numa"}, {}]});
    assert_errors(
        Errors::of(|errors| claim::devices(&Field::new(&devices, "devices"), errors)),
        &[
            "requests[0]: Required value: exactly one of",
            "tolerations[0].value: Invalid value: \"v\": must be empty",
            "constraints[1]: Required value",
            r#"requests[1]: Duplicate value: {"name":"a","firstAvailable":[{"name":"b","deviceClassName":"","#,
            "deviceClassName: Required value",
            "tolerations[0].effect: Unsupported value",
            "distinctAttribute: Invalid value: \"numa\": a fully qualified name",
        ],
    );
}

#[test]
fn a_request_has_at_most_16_tolerations() {
    let of_count = |count: usize| {
        let list = Value::from(vec![json!({"operator": "Exists"}); count]);
        Errors::of(|errors| taint::tolerations(&Field::new(&list, "tolerations"), errors))
    };
    assert_errors(of_count(16), &[]);
    assert_errors(of_count(17), &["must have at most 16 items"]);
}

#[test]
fn a_class_provides_only_an_extended_resource() {
    let of_name = |name: &str| {
        let spec = json!({"extendedResourceName": name});
        Errors::of(|errors| claim::class(&Field::new(&spec, "spec"), None, errors))
    };
    assert_errors(of_name("example.com/gpu"), &[]);
    assert_errors(of_name("gpu"), &["must be a domain-prefixed path"]);
    assert_errors(of_name("requests.kubernetes.io/gpu"), &["\"kubernetes.io/\" domain", "\"requests.\" prefix"]);
}

#[test]
fn partitions_name_their_nodes_and_counters() {
    let counters = json!({"memory": {"value": "1Gi"}});
    let set = json!({"name": "gpu", "counters": counters});
    let part =
        json!({"name": "a", "nodeName": "one", "consumesCounters": [{"counterSet": "gpu", "counters": counters}]});
    assert_errors(of_slice(json!({"allNodes": true, "sharedCounters": [set]})), &[]);
    assert_errors(of_slice(json!({"perDeviceNodeSelection": true, "devices": [part]})), &[]);
    assert_errors(
        of_slice(json!({"allNodes": true, "devices": [part], "sharedCounters": [set, {"name": "gpu"}]})),
        &["only one of `sharedCounters`", "can only be set if", "[1]: Duplicate value", "[1].counters: Required"],
    );
    assert_errors(
        of_slice(
            json!({"perDeviceNodeSelection": true, "devices": [{"name": "a", "nodeName": "one", "allNodes": true}]}),
        ),
        &["spec.devices[0]: Invalid value: \"{`nodeName`, `allNodes`}\""],
    );
    assert_errors(of_slice(json!({"perDeviceNodeSelection": true, "devices": vec![part; 65]})), &["at most 64 items"]);
}

#[test]
fn a_device_that_is_no_longer_shared_may_keep_an_unchanged_policy() {
    let spec = |name: &str, is_shared: bool, total: &str| {
        let capacity = json!({"c": {"value": total, "requestPolicy": {"default": "1"}}});
        json!({"allNodes": true, "devices": [{"name": name, "allowMultipleAllocations": is_shared, "capacity": capacity}]})
    };
    let (old, refusal) = (spec("d", true, "8"), ["allowMultipleAllocations must be true"]);
    assert_errors(of_slice_update(spec("d", false, "8"), &old), &[]);
    assert_errors(of_slice_update(spec("d", false, "9"), &old), &refusal);
    assert_errors(of_slice_update(spec("e", false, "8"), &old), &refusal);
}

#[test]
fn a_request_policy_must_fit_its_capacity() {
    let of_policy = |is_shared: bool, policy: Value| {
        of_device(
            json!({"allowMultipleAllocations": is_shared, "capacity": {"c": {"value": "10", "requestPolicy": policy}}}),
        )
    };
    let range =
        |default: &str, min: &str, step: &str| json!({"default": default, "validRange": {"min": min, "step": step}});
    assert_errors(of_policy(true, range("4", "2", "2")), &[]);
    assert_errors(of_policy(false, range("4", "2", "2")), &["allowMultipleAllocations must be true"]);
    assert_errors(of_policy(true, range("5", "2", "2")), &["not a multiple of a given step (2) from (2)"]);
    assert_errors(of_policy(true, range("4", "2", "0")), &["must be greater than zero"]);
    assert_errors(of_policy(true, range("4", "-2", "2")), &["validRange.min: Invalid value: \"-2\""]);
    assert_errors(of_policy(true, json!({"validValues": ["1"]})), &["default: Required value"]);
    assert_errors(
        of_policy(true, json!({"default": "3", "validValues": ["11", "2", "2"]})),
        &[
            "must be sorted",
            "larger than capacity value: 10",
            "[2]: Duplicate value: \"2\"",
            "default value is not valid",
        ],
    );
}

#[test]
fn binding_conditions_come_in_two_disjoint_lists() {
    assert_errors(of_device(json!({"bindingConditions": ["a"], "bindingFailureConditions": ["b"]})), &[]);
    assert_errors(
        of_device(json!({"bindingConditions": ["a", "a"]})),
        &["[1]: Duplicate value", "are required to use"],
    );
    assert_errors(
        of_device(json!({"bindingConditions": ["a"], "bindingFailureConditions": ["a"]})),
        &["must not overlap"],
    );
}

#[test]
fn a_rule_gets_a_new_time_with_a_new_effect() {
    let rule = |effect: &str, time: &str| json!({"spec": {"taint": {"key": "k", "effect": effect, "timeAdded": time}}});
    for (effect, time, expected) in
        [("None", "then", "then"), ("NoExecute", "then", "now"), ("NoExecute", "own", "own")]
    {
        let mut new = rule(effect, time);
        taint::restart_time(&mut new, &rule("None", "then"), "now");
        assert_eq!(new, rule(effect, expected));
    }
    let spec = json!({"deviceSelector": {"driver": ""}, "taint": {"key": "k", "effect": "PreferNoSchedule"}});
    assert_errors(
        Errors::of(|errors| taint::rule(&Field::new(&spec, "spec"), errors)),
        &["spec.deviceSelector.driver: Required value", "spec.taint.effect: Unsupported value"],
    );
}

#[test]
fn a_driver_reports_on_the_shares_that_are_allocated() {
    let device = |share: &str| json!({"driver": "gpu.org", "pool": "p", "device": "d", "shareID": share});
    let claim = |devices: Value| json!({"status": {"allocation": {"devices": {"results": [device(SHARE)]}}, "devices": devices}});
    let of_report = |share: &str| {
        Errors::of(|errors| status::validate(&claim(json!([device(share)])), &claim(Value::Null), errors))
    };
    assert_errors(of_report(SHARE), &[]);
    assert_errors(of_report("x"), &[r#""Device":"d","ShareID":"x"}: must be an allocated device"#, "lowercase UUID"]);
}

#[test]
fn rules_that_earlier_releases_lacked_are_apart() {
    let version = |text: &str| json!({"devices": [{"attributes": {"v": {"version": text}}}]});
    assert_errors(slice::stricter(&Field::new(&version("1.0.0-rc.0+01"), "spec")), &[]);
    assert_errors(slice::stricter(&Field::new(&version("1.0.0-01"), "spec")), &["semver.org"]);
    let devices = json!({"constraints": [{"matchAttribute": "GPU.org/numa"}]});
    assert_errors(Errors::of(|errors| claim::devices(&Field::new(&devices, "devices"), errors)), &[]);
    assert_errors(claim::stricter(&Field::new(&devices, "devices")), &["prefix: a lowercase RFC 1123 subdomain"]);
    let report = json!({"conditions": [{"type": "Ready", "status": "True"}], "networkData": {"ips": ["fd00:0::1/64"]}});
    assert_errors(
        status::stricter(&json!({"status": {"devices": [report]}})),
        &["lastTransitionTime: Required", "reason: Required", "canonical form (\"fd00::1/64\")"],
    );
}

#[test]
fn allocating_and_reporting_need_rights_of_their_own() {
    let on_node = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["one"]}]});
    let allocated = json!({"allocation": {"nodeSelector": {"nodeSelectorTerms": [on_node]}}});
    let mut reported = allocated.clone();
    reported["devices"] = json!([{"driver": "gpu.org", "pool": "p", "device": "d"}]);
    let refusals = |node: &str, right: &str, new: &Value, old: &Value| {
        let mut user = UserInfo::service_account("n", "driver", "");
        user.extra.insert(NODE_NAME.to_owned(), vec![node.to_owned()]);
        let decide = |asked: &Attributes<'_>| {
            let allowed = [asked.verb, asked.subresource, asked.namespace, asked.name].join(",") == right;
            Decision { allowed, ..Decision::default() }
        };
        rights::Writer { user: &user, verb: "patch", decide: &decide }.refusals("n", new, old)
    };
    let (binding, local) = ("patch,binding,,", "associated-node:patch,driver,n,gpu.org");
    assert_errors(refusals("one", binding, &allocated, &json!({})), &[]);
    assert_errors(refusals("one", binding, &json!({}), &reported), &[]);
    assert_errors(
        refusals("one", local, &allocated, &json!({})),
        &["cannot patch resource \"resourceclaims/binding\""],
    );
    assert_errors(refusals("one", "", &reported, &reported), &[]);
    assert_errors(refusals("one", local, &reported, &allocated), &[]);
    assert_errors(refusals("one", "arbitrary-node:patch,driver,n,gpu.org", &reported, &allocated), &[]);
    assert_errors(refusals("two", local, &reported, &allocated), &["cannot arbitrary-node:patch"]);
    assert_errors(refusals("one", binding, &allocated, &reported), &["[associated-node:patch arbitrary-node:patch]"]);
}

#[test]
fn a_pods_status_names_only_resources_and_claims_of_its_containers() {
    let resources = json!({"requests": {"a.org/gpu": "1"}, "claims": [{"name": "own", "request": "r"}]});
    let spec = json!({"containers": [{"name": "c", "resources": resources}]});
    let of_status = |resource: &str, name: &str, devices: Value| {
        let mapping = json!({"containerName": "c", "resourceName": resource, "requestName": "r"});
        let status = json!({"extendedResourceClaimStatus": {"resourceClaimName": "made", "requestMappings": [mapping]},
            "containerStatuses": [{"name": "c", "allocatedResourcesStatus": [{"name": name, "resources": devices}]}]});
        let mut errors = ErrorList::new();
        pod_status::extended_claim(&Field::new(&status, "status"), &spec, &mut errors);
        pod_status::health(&Field::new(&status, "status"), &spec, &mut errors);
        errors
    };
    let healthy = json!({"resourceID": "d", "health": "Healthy"});
    for name in ["a.org/gpu", "claim:own/r", "claim:made/r"] {
        assert_errors(of_status("a.org/gpu", name, json!([healthy])), &[]);
    }
    assert_errors(
        of_status("a.org/other", "claim:own", json!([healthy, {"resourceID": "d", "message": ""}])),
        &["[0].resourceName", "resource claims", "health: Unsupported", "message: Required", "resourceID: Duplicate"],
    );
}
