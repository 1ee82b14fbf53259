//! MutatingAdmissionPolicies on real kinds.

use super::admission::{API, MAPS, add_webhooks, create, named};
use crate::testing::Harness;
use coracle_apimachinery::metrics::Text;
use serde_json::{Value, json};

const PODS: &str = "/api/v1/namespaces/default/pods";

/// A list is a JSON patch, anything else a configuration.
fn mutation(expression: &str) -> Value {
    if expression.starts_with('[') {
        return json!({ "patchType": "JSONPatch", "jsonPatch": { "expression": expression } });
    }
    json!({ "patchType": "ApplyConfiguration", "applyConfiguration": { "expression": expression } })
}

/// A policy for new pods and ConfigMaps; `more` is added to its spec.
fn policy(name: &str, expressions: &[&str], more: Value) -> Value {
    let resources = ["pods", "configmaps"];
    let rule = json!({ "apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": resources });
    let mutations: Vec<Value> = expressions.iter().copied().map(mutation).collect();
    let spec = json!({ "matchConstraints": { "resourceRules": [rule] }, "reinvocationPolicy": "Never",
        "mutations": mutations });
    json!({ "metadata": { "name": name }, "spec": coracle_schema::patch::merge(spec, more) })
}

async fn bind(h: &Harness, name: &str, expressions: &[&str], more: Value) {
    create(h, &format!("{API}/mutatingadmissionpolicies"), policy(name, expressions, more)).await;
    let binding = json!({ "metadata": { "name": name }, "spec": { "policyName": name } });
    create(h, &format!("{API}/mutatingadmissionpolicybindings"), binding).await;
}

/// Appends to `data.calls`.
fn append(text: &str) -> String {
    format!("Object{{data: {{'calls': object.?data.calls.orValue('') + '{text}'}}}}")
}

#[tokio::test]
async fn both_versions_show_the_same_policies() {
    let h = Harness::new();
    let (beta, stable) = (format!("{API}beta1/mutatingadmissionpolicies"), format!("{API}/mutatingadmissionpolicies"));
    create(&h, &beta, policy("a", &["Object{}"], json!({}))).await;
    assert_eq!(h.get(&format!("{stable}/a")).await.1["apiVersion"], "admissionregistration.k8s.io/v1");
    let created = create(&h, &stable, policy("b", &["Object{}"], json!({}))).await;
    assert_eq!(created["spec"]["failurePolicy"], "Fail");
    assert_eq!(h.get(&format!("{beta}/b")).await.1["spec"], created["spec"]);
}

#[tokio::test]
async fn each_mutation_sees_the_defaults_of_what_the_last_one_added() {
    let h = Harness::new();
    let sidecar = "Object{spec: Object.spec{containers: [Object.spec.containers{name: 'proxy', image: 'p:1'}]}}";
    let note = "[JSONPatch{op: 'add', path: '/metadata/labels', value: {}},
        JSONPatch{op: 'add', path: '/metadata/labels/' + jsonpatch.escapeKey('a.org/pull'), value: variables.pull}]";
    let pull = json!({ "name": "pull", "expression": "object.spec.containers.filter(c, c.name == 'proxy')[0].imagePullPolicy" });
    bind(&h, "sidecar", &[sidecar, note], json!({ "variables": [pull] })).await;
    let pod = json!({ "metadata": { "name": "p" }, "spec": { "containers": [{ "name": "c", "image": "i" }] } });
    let created = create(&h, PODS, pod).await;
    assert_eq!(created["spec"]["containers"].as_array().unwrap().len(), 2);
    assert_eq!(created["metadata"]["labels"]["a.org/pull"], "IfNotPresent");
    let mut text = Text::default();
    coracle_admission::metrics::write(&mut text, &[]);
    assert!(
        text.finish().contains(r#"check_total{policy="sidecar",policy_binding="sidecar",error_type="no_error"} 2"#)
    );
}

#[tokio::test]
async fn policies_that_ask_for_it_run_again_after_the_webhooks() {
    let h = Harness::new();
    bind(&h, "a", &[&append("a")], json!({})).await;
    bind(&h, "b", &[&append("b")], json!({ "reinvocationPolicy": "IfNeeded" })).await;
    assert_eq!(create(&h, MAPS, named("alone")).await["data"]["calls"], "abb");
    add_webhooks(&h, &["IfNeeded"], |_, request| {
        let calls = request["object"]["data"]["calls"].as_str().unwrap().to_owned() + "w";
        json!({ "op": "add", "path": "/data/calls", "value": calls })
    })
    .await;
    assert_eq!(create(&h, MAPS, named("together")).await["data"]["calls"], "abwbw");
}

#[tokio::test]
async fn selectors_see_the_original_object_and_conditions_the_current_one() {
    let h = Harness::new();
    bind(&h, "a", &["Object{metadata: Object.metadata{labels: {'l': 'x'}}}"], json!({})).await;
    let selector = json!({ "objectSelector": { "matchLabels": { "l": "x" } } });
    bind(&h, "b", &[&append("b")], json!({ "matchConstraints": selector })).await;
    let condition = json!({ "name": "c", "expression": "object.metadata.labels.l == 'x'" });
    bind(&h, "c", &[&append("c")], json!({ "matchConditions": [condition] })).await;
    assert_eq!(create(&h, MAPS, named("a")).await["data"]["calls"], "c");
}

#[tokio::test]
async fn a_mutation_that_fails_is_skipped_or_refuses_the_request() {
    let (h, broken) = (Harness::new(), "Object{data: {'a': object.absent}}");
    bind(&h, "lenient", &[broken, &append("a")], json!({ "failurePolicy": "Ignore" })).await;
    assert_eq!(create(&h, MAPS, named("a")).await["data"], json!({ "calls": "a" }));
    bind(&h, "p", &[broken], json!({})).await;
    let (code, status) = h.post(MAPS, named("b")).await;
    assert_eq!((code, &status["reason"]), (403, &json!("Invalid")));
    let why = format!("expression '{broken}' resulted in error: no such key: absent");
    assert_eq!(status["message"], format!("policy 'p' with binding 'p' denied request: {why}"));
}

#[tokio::test]
async fn wrong_names_fail() {
    for (expression, code, text) in [
        ("Object{metadata: Object.meta{labels: {'a': 'b'}}}", 403, "unexpected type name \"Object.meta\""),
        ("[JSONPatch{op: 'add', path: '/date', value: {}}]", 500, "strict decoding error: unknown field \"date\""),
    ] {
        let new = Harness::new();
        bind(&new, "p", &[expression], json!({})).await;
        let (found, status) = new.post(MAPS, named("a")).await;
        assert!(found == code && status["message"].as_str().unwrap().contains(text), "{status}");
    }
}

#[tokio::test]
async fn reserved_names_later_functions_and_patches_of_other_types_are_refused() {
    let (h, url) = (Harness::new(), format!("{API}/mutatingadmissionpolicies"));
    for (name, expression, text) in [
        ("a.static.k8s.io", "Object{}", "are reserved for static manifest-based configurations"),
        ("a", "Object{a: [1].includes(1)}", "undeclared reference to 'includes'"),
        ("a", "['add']", "must evaluate to list(JSONPatch) but got list(string)"),
    ] {
        let (code, status) = h.post(&url, policy(name, &[expression], json!({}))).await;
        assert!(code == 422 && status["message"].as_str().unwrap().contains(text), "{status}");
    }
}
