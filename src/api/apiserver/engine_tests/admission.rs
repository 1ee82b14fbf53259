//! What webhooks and policies see of requests to the API, and what comes of their answers.

use crate::testing::Harness;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_apimachinery::body::Body;
use coracle_webhook::testing::HttpsPods;
use http::Response;
use serde_json::{Value, json};

pub const API: &str = "/apis/admissionregistration.k8s.io/v1";
pub const MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn rules(resource: &str) -> Value {
    json!([{ "apiGroups": ["*"], "apiVersions": ["*"], "operations": ["*"], "resources": [resource] }])
}

pub fn named(name: &str) -> Value {
    json!({ "metadata": { "name": name } })
}

pub async fn create(h: &Harness, url: &str, object: Value) -> Value {
    let (code, created) = h.post(url, object).await;
    assert_eq!(code, 201, "{created}");
    created
}

/// A server with a policy that refuses requests for a resource unless the expression holds.
async fn with_policy(resource: &str, expression: &str) -> Harness {
    let (h, mut object) = (Harness::new(), named("p"));
    object["spec"] = json!({ "matchConstraints": { "resourceRules": rules(resource) },
        "validations": [{ "expression": expression }] });
    create(&h, &format!("{API}/validatingadmissionpolicies"), object.clone()).await;
    object["spec"] = json!({ "policyName": "p", "validationActions": ["Deny"] });
    create(&h, &format!("{API}/validatingadmissionpolicybindings"), object).await;
    h
}

/// Adds a mutating webhook on ConfigMaps for each reinvocation policy. `patch` gets the webhook's path and the request.
pub async fn add_webhooks(h: &Harness, policies: &[&str], patch: fn(&str, &Value) -> Value) {
    let pods = HttpsPods::new("hook.default.svc", None, move |review| {
        let request = &review.body()["request"];
        let patch = STANDARD.encode(json!([patch(review.uri().path(), request)]).to_string());
        let response = json!({ "uid": request["uid"], "allowed": true, "patchType": "JSONPatch", "patch": patch,
            "auditAnnotations": { "seen": "yes" } });
        let review = json!({ "apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response });
        Response::new(Body::from(review.to_string()))
    });
    for (url, object) in HttpsPods::service("hook", 443) {
        create(h, url, object).await;
    }
    let hooks = policies.iter().enumerate().map(|(n, policy)| {
        let service = json!({ "namespace": "default", "name": "hook", "path": format!("/{n}") });
        json!({ "name": format!("h{n}.example.com"), "rules": rules("configmaps"), "reinvocationPolicy": policy,
            "sideEffects": "NoneOnDryRun", "admissionReviewVersions": ["v1"], "timeoutSeconds": 30,
            "clientConfig": { "caBundle": pods.ca_bundle, "service": service } })
    });
    let mut configuration = named("hooks");
    configuration["webhooks"] = hooks.collect();
    create(h, &format!("{API}/mutatingwebhookconfigurations"), configuration).await;
    h.server.admission().set_pod_network(pods);
}

#[tokio::test]
async fn policies_guard_webhook_configurations_but_not_themselves() {
    let h = with_policy("*", "false").await;
    let url = format!("{API}/mutatingwebhookconfigurations");
    assert_eq!(h.post(&url, named("w")).await.0, 422);
    assert_eq!(h.send("DELETE", &format!("{API}/validatingadmissionpolicies/p"), &[], Value::Null).await.0, 200);
    create(&h, &url, named("w")).await;
}

#[tokio::test]
async fn the_request_that_creates_a_namespace_is_in_it_and_has_no_old_object() {
    let h = with_policy("namespaces", "request.namespace == 'a' && !has(oldObject.spec)").await;
    create(&h, "/api/v1/namespaces", named("a")).await;
    assert_eq!(h.post("/api/v1/namespaces", named("b")).await.0, 422);
}

#[tokio::test]
async fn a_policy_asks_the_authorizer_about_the_caller_and_about_others() {
    for (who, code) in [("authorizer", 201), ("authorizer.serviceAccount('default', 'nobody')", 422)] {
        let h = with_policy("configmaps", &format!("{who}.group('').resource('secrets').check('get').allowed()")).await;
        assert_eq!(h.post(MAPS, named("a")).await.0, code, "{who}");
    }
}

#[tokio::test]
async fn webhooks_learn_of_a_dry_run_and_are_reinvoked_once_if_they_ask() {
    let h = Harness::new();
    add_webhooks(&h, &["IfNeeded", "Never"], |path, request| {
        let calls = request["object"]["data"]["calls"].as_str().unwrap_or_default().to_owned() + path;
        json!({ "op": "add", "path": "/data", "value": { "calls": calls, "dry": request["dryRun"].to_string() } })
    })
    .await;
    let created = create(&h, &format!("{MAPS}?dryRun=All"), named("a")).await;
    assert_eq!(created["data"], json!({ "calls": "/0/1/0", "dry": "true" }));
}

#[tokio::test]
async fn managed_fields_that_a_webhook_breaks_are_restored() {
    let h = Harness::new();
    add_webhooks(&h, &["Never"], |_, _| json!({ "op": "remove", "path": "/metadata/managedFields/0/fieldsType" }))
        .await;
    let created = create(&h, MAPS, json!({ "metadata": { "name": "a" }, "data": { "a": "b" } })).await;
    assert_eq!(created["metadata"]["managedFields"][0]["fieldsType"], "FieldsV1");
}

#[tokio::test]
async fn reviews_pass_no_policies_and_no_webhooks() {
    let h = with_policy("selfsubjectreviews", "false").await;
    let mut configuration = named("hooks");
    configuration["webhooks"] = json!([{ "name": "absent.example.com", "rules": rules("selfsubjectreviews"),
        "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "clientConfig": { "service": { "namespace": "default", "name": "absent" } } }]);
    configuration["webhooks"][0]["rules"][0]["apiGroups"] = json!(["authentication.k8s.io"]);
    let response =
        h.raw("POST", &format!("{API}/validatingwebhookconfigurations"), &[], configuration.to_string()).await;
    let warning = "webhooks[0].rules[0]: selfsubjectreviews.authentication.k8s.io is excluded from admission webhooks";
    assert!(response.headers()["warning"].to_str().unwrap().contains(warning));
    let review = async || h.post("/apis/authentication.k8s.io/v1/selfsubjectreviews", json!({})).await.1.to_string();
    let answer = review().await;
    assert!(!answer.contains("denied request") && !answer.contains("failed calling webhook"), "{answer}");
}
