//! Requests and reviews of service account tokens.

use crate::Answers;
use crate::testing::Harness;
use coracle_auth::pki::ClusterKeys;
use coracle_auth::{Authenticator, Authorizer, Identity, ServiceAccountTokens};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::SystemTime;

const TOKEN: &str = "/api/v1/namespaces/default/serviceaccounts/default/token";

/// A server that issues tokens, with the node `n`.
async fn cluster() -> Harness {
    let h = Harness::new();
    let keys = Arc::new(ClusterKeys::generate(SystemTime::now()).unwrap());
    let authorizer = Authorizer::new(h.server.backend().store().clone());
    let tokens = ServiceAccountTokens::new(&keys, authorizer.objects().clone(), "https://issuer");
    let authenticator = Authenticator::new(&keys, tokens.clone(), authorizer.objects().clone()).unwrap();
    h.server.set_answers(Answers { authenticator, authorizer, tokens });
    assert_eq!(h.post("/api/v1/nodes", json!({"metadata": {"name": "n"}})).await.0, 201);
    h
}

/// The status of a review of the token in a TokenRequest.
async fn review(h: &Harness, issued: &Value) -> Value {
    let review = json!({"spec": {"token": issued["status"]["token"]}});
    let (code, mut response) = h.post("/apis/authentication.k8s.io/v1/tokenreviews", review).await;
    assert_eq!(code, 201, "{response}");
    response["status"].take()
}

#[tokio::test]
async fn a_token_has_an_id_and_ends_with_the_node_that_it_is_bound_to() {
    let h = cluster().await;
    let request = json!({"spec": {"boundObjectRef": {"apiVersion": "v1", "kind": "Node", "name": "n"}}});
    let (code, issued) = h.post(TOKEN, request).await;
    assert_eq!(code, 201, "{issued}");
    let status = review(&h, &issued).await;
    let extra = &status["user"]["extra"];
    assert_eq!(extra["authentication.kubernetes.io/node-name"], json!(["n"]), "{status}");
    assert!(extra["authentication.kubernetes.io/credential-id"][0].as_str().unwrap().starts_with("JTI="));
    assert_eq!(h.send("DELETE", "/api/v1/nodes/n", &[], Value::Null).await.0, 200);
    assert_ne!(review(&h, &issued).await["authenticated"], true);
}

#[tokio::test]
async fn a_request_for_an_account_with_another_uid_conflicts() {
    let h = cluster().await;
    for (uid, expected) in [("s", 201), ("former", 409)] {
        let (code, response) = h.post(TOKEN, json!({"metadata": {"uid": uid}, "spec": {}})).await;
        assert_eq!(code, expected, "{uid}: {response}");
    }
}

#[tokio::test]
async fn no_token_has_attestations() {
    let h = cluster().await;
    let mut request = json!({"spec": {"attestations": {"admissionReviewAPIGroups": ["apps"]}}});
    assert_eq!(h.post(TOKEN, request.clone()).await.0, 422);
    request["spec"]["boundObjectRef"] =
        json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingWebhookConfiguration", "name": "w"});
    assert_eq!(h.post(TOKEN, request).await.0, 400);
}

#[tokio::test]
async fn a_node_gets_tokens_that_name_it_and_only_for_the_audiences_of_its_pod() {
    let h = cluster().await;
    let sources = json!([{"serviceAccountToken": {"audience": "vault", "path": "token"}}]);
    let spec = json!({"nodeName": "n", "containers": [{"name": "c", "image": "i"}],
        "volumes": [{"name": "v", "projected": {"sources": sources}}]});
    let (_, pod) = h.post("/api/v1/namespaces/default/pods", json!({"metadata": {"name": "p"}, "spec": spec})).await;
    let bound = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": pod["metadata"]["uid"]});
    let request = |audiences: &[&str]| json!({"spec": {"audiences": audiences, "boundObjectRef": bound}});
    let node = Identity::node("n");
    for (audience, expected) in [("vault", 201), ("bank", 403)] {
        let (code, response) = h.send_as(&node, "POST", TOKEN, &[], request(&[audience])).await;
        assert_eq!(code, expected, "{audience}: {response}");
    }
    let rule = json!({"verbs": ["request-serviceaccounts-token-audience"], "apiGroups": [""], "resources": ["bank"],
        "resourceNames": ["default"]});
    let binding = json!({"metadata": {"name": "r"}, "subjects": [{"kind": "Group", "name": "system:nodes"}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "r"}});
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    assert_eq!(h.post(&format!("{rbac}/roles"), json!({"metadata": {"name": "r"}, "rules": [rule]})).await.0, 201);
    assert_eq!(h.post(&format!("{rbac}/rolebindings"), binding).await.0, 201);
    for (audience, expected) in [("bank", 201), ("mint", 403)] {
        let (code, response) = h.send_as(&node, "POST", TOKEN, &[], request(&[audience])).await;
        assert_eq!(code, expected, "{audience} with a role for the bank: {response}");
    }
    let (_, issued) = h.send_as(&node, "POST", TOKEN, &[], request(&[])).await;
    let status = review(&h, &issued).await;
    assert_eq!(status["user"]["extra"]["authentication.kubernetes.io/node-name"], json!(["n"]), "{status}");
}
