use coracle_storage::objects::testing::World;
use futures::FutureExt;
use http::HeaderMap;
use serde_json::{Value, json};

use super::headers::{GROUP, UID, USER};
use super::*;
use crate::token_nodes::NODE_NAME;

const RBAC: &str = "rbac.authorization.k8s.io";

/// A caller with one ClusterRole.
struct Scene {
    _world: World,
    authorizer: Authorizer,
    caller: Identity,
}

impl Scene {
    fn new(caller: UserInfo, rules: Value) -> Scene {
        let mut world = World::new();
        let authorizer = Authorizer::new(world.objects.store().clone());
        world.put(RBAC, "clusterroles", json!({"metadata": {"name": "as"}, "rules": rules}));
        let binding = json!({"metadata": {"name": "as"}, "roleRef": {"kind": "ClusterRole", "name": "as"},
            "subjects": [{"kind": "User", "name": caller.name}]});
        world.put(RBAC, "clusterrolebindings", binding);
        Scene { _world: world, authorizer, caller: Identity::authenticated(caller) }
    }

    fn of_bob(rules: Value) -> Scene {
        Scene::new(UserInfo { name: "bob".to_owned(), ..UserInfo::default() }, rules)
    }

    fn send(&self, request: &Attributes<'_>, pairs: &[(&'static str, &str)]) -> Result<Identity, Status> {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(*name, value.parse().unwrap());
        }
        let wanted = take_headers(&mut headers)?.unwrap();
        assert!(headers.is_empty());
        impersonate(&self.caller, wanted, request, &self.authorizer).now_or_never().unwrap()
    }
}

fn pods(verb: &str) -> Attributes<'_> {
    Attributes { verb, resource: "pods", is_resource: true, ..Attributes::default() }
}

fn rule(verb: &str, group: &str, resource: &str, names: &[&str]) -> Value {
    json!({"verbs": [verb], "apiGroups": [group], "resources": [resource], "resourceNames": names})
}

#[test]
fn each_attribute_must_be_allowed() {
    let scene = Scene::of_bob(json!([
        rule("impersonate", "", "users", &["jane"]),
        rule("impersonate", "", "groups", &["dev"]),
        rule("impersonate", AUTHENTICATION, "userextras/acme.com/team", &[]),
    ]));
    let team = ("impersonate-extra-acme.com%2fteam", "a");
    let jane = scene.send(&pods("list"), &[(USER, "jane"), (GROUP, "dev"), team]).unwrap();
    assert_eq!(jane.user().groups, ["dev", SYSTEM_AUTHENTICATED]);
    assert_eq!(jane.user().extra["acme.com/team"], ["a"]);
    assert_eq!((jane.impersonator().unwrap().name.as_str(), jane.constraint()), ("bob", None));
    for pairs in [
        [(USER, "root"), (GROUP, "dev")],
        [(USER, "jane"), (GROUP, "system:masters")],
        [(USER, "jane"), (UID, "1")],
        [(USER, "system:serviceaccount:kube-system:admin"), (GROUP, "dev")],
        [(USER, "jane"), ("impersonate-extra-other", "x")],
    ] {
        assert_eq!(scene.send(&pods("list"), &pairs).unwrap_err().code(), 403, "{pairs:?}");
    }
    assert_eq!(
        scene.send(&pods("list"), &[(GROUP, "dev")]).unwrap_err().message(),
        r#"requested &user.DefaultInfo{Name:"", UID:"", Groups:[]string{"dev"}, Extra:map[string][]string(nil)} without impersonating a user name"#
    );
}

#[test]
fn a_constraint_limits_both_the_user_and_the_request() {
    let scene = Scene::of_bob(json!([
        rule("impersonate:user-info", AUTHENTICATION, "users", &[]),
        rule("impersonate:user-info", AUTHENTICATION, "groups", &[]),
        rule("impersonate-on:user-info:list", "", "pods", &[]),
    ]));
    let jane = scene.send(&pods("list"), &[(USER, "jane"), (GROUP, "dev")]).unwrap();
    assert_eq!(jane.constraint(), Some(Mode::UserInfo));
    assert!(check_constraint(&jane, &pods("create"), &scene.authorizer).now_or_never().unwrap().is_err());
    assert_eq!(
        scene.send(&pods("delete"), &[(USER, "jane")]).unwrap_err().message(),
        r#"pods is forbidden: User "bob" cannot impersonate-on:user-info:delete resource "pods" in API group "" at the cluster scope"#
    );
    let masters = scene.send(&pods("list"), &[(USER, "jane"), (GROUP, SYSTEM_MASTERS)]).unwrap_err();
    assert!(masters.message().ends_with("impersonating the system:masters group is not allowed"));
    for user in ["system:node:n1", "system:serviceaccount:a:robot"] {
        assert!(scene.send(&pods("list"), &[(USER, user)]).is_err(), "{user}");
        assert!(scene.send(&pods("list"), &[(USER, user), (GROUP, SYSTEM_NODES)]).is_err(), "{user}");
    }
    assert!(scene.send(&pods("list"), &[(USER, "system:node:_"), (GROUP, SYSTEM_NODES)]).is_err());
}

#[test]
fn the_legacy_verb_covers_a_second_verb_only_for_its_own_users() {
    let scene = Scene::of_bob(json!([
        rule("impersonate:user-info", AUTHENTICATION, "*", &[]),
        rule("impersonate-on:user-info:get", "", "pods", &[]),
        rule("impersonate", "", "users", &["jane"]),
    ]));
    let creates = |headers: &[(&'static str, &str)]| {
        let identity = scene.send(&pods("get"), headers).unwrap();
        check_constraint(&identity, &pods("create"), &scene.authorizer).now_or_never().unwrap().is_ok()
    };
    assert!(creates(&[(USER, "jane")]));
    assert!(!creates(&[(USER, "root")]) && !creates(&[(USER, "jane"), (GROUP, "admins")]));
}

#[test]
fn a_pod_may_impersonate_only_its_own_node() {
    let mut agent = UserInfo::service_account("a", "agent", "");
    agent.extra.insert(NODE_NAME.to_owned(), vec!["n1".to_owned()]);
    let rules = json!([
        rule("impersonate:associated-node", AUTHENTICATION, "nodes", &[]),
        rule("impersonate-on:associated-node:list", "", "pods", &[]),
    ]);
    let scene = Scene::new(agent, rules);
    let node = scene.send(&pods("list"), &[(USER, "system:node:n1")]).unwrap();
    assert_eq!((node.user().as_node(), node.constraint()), (Some("n1"), Some(Mode::AssociatedNode)));
    assert!(scene.send(&pods("list"), &[(USER, "system:node:n2")]).is_err());
    assert!(scene.send(&pods("list"), &[(USER, "system:node:n1"), (GROUP, "dev")]).is_err());
}

#[test]
fn an_administrator_gets_the_first_mode_that_applies() {
    let scene = Scene::new(Identity::apiserver().user().clone(), json!([]));
    let robot = scene.send(&pods("get"), &[(USER, "system:serviceaccount:a:robot")]).unwrap();
    assert_eq!(robot.user().groups, ["system:serviceaccounts", "system:serviceaccounts:a", SYSTEM_AUTHENTICATED]);
    assert_eq!(robot.constraint(), Some(Mode::ServiceAccount));
    let node = scene.send(&pods("get"), &[(USER, "system:node:n1")]).unwrap();
    assert_eq!((node.user().as_node(), node.constraint()), (Some("n1"), Some(Mode::ArbitraryNode)));
    assert_eq!(scene.send(&pods("get"), &[(USER, "jane"), (GROUP, SYSTEM_MASTERS)]).unwrap().constraint(), None);
}

#[test]
fn a_wildcard_url_opens_no_route_of_coracle() {
    for (url, path, is_allowed) in [
        ("*", "/version", true),
        ("*", "/coracle/v1/status", false),
        ("/coracle/*", "/coracle/v1/status", true),
        ("/coracle/*", "/coracle/v1/kubeconfigs", false),
    ] {
        let urls = json!({"verbs": ["impersonate-on:user-info:get"], "nonResourceURLs": [url]});
        let scene = Scene::of_bob(json!([rule("impersonate:user-info", AUTHENTICATION, "users", &[]), urls]));
        let request = Attributes { verb: "get", path, ..Attributes::default() };
        assert_eq!(scene.send(&request, &[(USER, "admin")]).is_ok(), is_allowed, "{url} {path}");
    }
}
