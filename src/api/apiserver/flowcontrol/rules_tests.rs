//! Which requests the rules of a FlowSchema match.

use crate::routing::query::Query;
use crate::routing::request::RequestInfo;
use coracle_auth::UserInfo;
use coracle_strategy::flow::rules::SchemaSpec;
use http::Method;
use serde_json::Value;
use serde_json::json;

fn matches(rule: Value, user: &UserInfo, method: Method, url: &'static str) -> bool {
    let spec = SchemaSpec::new(&json!({ "rules": [rule] }));
    spec.matches(user, &RequestInfo::new(&method, url, &Query::default()).unwrap().attributes())
}

#[test]
fn subjects_are_users_groups_and_service_accounts() {
    let user = UserInfo::service_account("prod", "web", "");
    let matched = |subject: Value| {
        let rule = json!({ "subjects": [subject], "nonResourceRules": [{ "verbs": ["*"], "nonResourceURLs": ["*"] }] });
        matches(rule, &user, Method::GET, "/version")
    };
    let account = |namespace: &str, name: &str| {
        matched(json!({ "kind": "ServiceAccount", "serviceAccount": { "namespace": namespace, "name": name } }))
    };
    assert!(account("prod", "web") && account("prod", "*"));
    assert!(!account("prod", "we") && !account("pro", "*") && !account("other", "web"));
    assert!(matched(json!({ "kind": "Group", "group": { "name": "system:serviceaccounts" } })));
    assert!(matched(json!({ "kind": "User", "user": { "name": "*" } })));
    assert!(!matched(json!({ "kind": "User", "user": { "name": "web" } })));
    assert!(!matched(json!({ "kind": "Robot" })));
}

#[test]
fn resource_rules_look_at_verb_resource_group_and_scope() {
    let matched = |rule: Value, method: Method, url: &'static str| {
        let rule = json!({ "subjects": [{ "kind": "Group", "group": { "name": "*" } }], "resourceRules": [rule] });
        matches(rule, &UserInfo::default(), method, url)
    };
    let nodes = json!({ "verbs": ["*"], "apiGroups": [""], "resources": ["nodes", "nodes/status"],
            "namespaces": ["*"], "clusterScope": true });
    assert!(matched(nodes.clone(), Method::PATCH, "/api/v1/nodes/n/status"));
    assert!(!matched(nodes.clone(), Method::GET, "/api/v1/nodes/n/proxy"));
    assert!(!matched(nodes.clone(), Method::GET, "/apis/metrics.k8s.io/v1beta1/nodes/n"));
    assert!(!matched(nodes, Method::GET, "/version"));
    let leases = json!({ "verbs": ["get", "update"], "apiGroups": ["coordination.k8s.io"], "resources": ["leases"],
            "namespaces": ["a"] });
    assert!(matched(leases.clone(), Method::PUT, "/apis/coordination.k8s.io/v1/namespaces/a/leases/l"));
    assert!(!matched(leases.clone(), Method::PUT, "/apis/coordination.k8s.io/v1/namespaces/b/leases/l"));
    assert!(!matched(leases.clone(), Method::POST, "/apis/coordination.k8s.io/v1/namespaces/a/leases"));
    assert!(!matched(leases, Method::GET, "/apis/coordination.k8s.io/v1/leases"), "all namespaces");
}
