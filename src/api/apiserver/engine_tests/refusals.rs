//! The evidence of requests that were refused or named an unknown kind.

use coracle_auth::Identity;
use serde_json::{Value, json};

use crate::testing::Harness;

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";

fn account(namespace: &str) -> Identity {
    Identity::in_process(&format!("system:serviceaccount:{namespace}:web"), &[])
}

async fn get(api: &Harness, caller: &Identity, url: &str) -> u16 {
    api.send_as(caller, "GET", url, &[], Value::Null).await.0
}

async fn grant(api: &Harness, rule: Value) {
    let metadata = json!({"name": "web"});
    assert_eq!(api.post(&format!("{RBAC}/clusterroles"), json!({"metadata": metadata, "rules": [rule]})).await.0, 201);
    let role = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "web"});
    let subjects = json!([{"kind": "ServiceAccount", "namespace": "shop", "name": "web"}]);
    let binding = json!({"metadata": metadata, "roleRef": role, "subjects": subjects});
    assert_eq!(api.post(&format!("{RBAC}/clusterrolebindings"), binding).await.0, 201);
}

#[tokio::test]
async fn a_refusal_of_an_account_is_counted_until_the_right_is_granted() {
    let api = Harness::new();
    let url = "/api/v1/namespaces/default/configmaps/settings";
    for caller in [account("shop"), account("shop"), account("other"), Identity::in_process("jane", &[])] {
        assert_eq!(get(&api, &caller, url).await, 403);
    }
    assert_eq!(api.server.refusals(None).len(), 2);
    let [refusal] = &api.server.refusals(Some("shop"))[..] else { panic!("expected one refusal") };
    assert_eq!((refusal.count, refusal.is_unknown_kind), (2, false));
    let request = &refusal.request;
    assert_eq!([&request.account, &request.verb, &request.resource], ["web", "get", "configmaps"]);
    assert_eq!(request.scope, "default");

    let rule = json!({"apiGroups": [""], "resources": ["configmaps"], "resourceNames": ["settings"], "verbs": ["get"]});
    grant(&api, rule).await;
    assert_eq!(api.server.refusals(Some("shop")), []);
    assert_eq!(get(&api, &account("shop"), url).await, 404);
    assert_eq!(api.server.refusals(Some("shop")), [], "a missing object is no unknown kind");
}

#[tokio::test]
async fn an_unknown_kind_is_counted_with_bounded_text_and_displaces_no_other_namespace() {
    let api = Harness::new();
    assert_eq!(get(&api, &account("other"), "/api/v1/pods").await, 403);
    grant(&api, json!({"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]})).await;
    let long = "x".repeat(1000);
    for number in 0..200 {
        assert_eq!(get(&api, &account("shop"), &format!("/apis/example.com/v1/w{number}{long}")).await, 404);
    }
    let refusals = api.server.refusals(Some("shop"));
    assert_eq!(refusals.len(), 128);
    assert!(refusals[0].is_unknown_kind);
    assert_eq!(refusals[0].request.resource.len(), 253);
    assert_eq!(api.server.refusals(Some("other")).len(), 1);
}

#[tokio::test]
async fn the_discovery_of_a_missing_group_is_an_unknown_kind() {
    let api = Harness::new();
    grant(&api, json!({"nonResourceURLs": ["/apis/*"], "verbs": ["get"]})).await;
    assert_eq!(get(&api, &account("shop"), "/apis/apps/v1").await, 200);
    assert_eq!(get(&api, &account("shop"), "/apis/example.com/v1").await, 404);
    let [refusal] = &api.server.refusals(None)[..] else { panic!("expected one refusal") };
    assert!(refusal.is_unknown_kind);
    assert_eq!([&refusal.request.group, &refusal.request.version], ["example.com", "v1"]);
}
