//! Who reaches the registry of pushed images.

use coracle_apimachinery::body::Body;
use coracle_auth::Identity;
use coracle_common::cluster_images::{BASE, POD_HEADER};
use futures::FutureExt;
use http::Response;
use serde_json::{Value, json};

use crate::testing::Harness;

const SHOP: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/shop";

async fn create(h: &Harness, url: &str, object: Value) {
    let (code, response) = h.post(url, object).await;
    assert_eq!(code, 201, "{response}");
}

async fn cluster() -> Harness {
    let h = Harness::new();
    h.server.serve_images(Box::new(|_, _| async { Response::new(Body::full("{}")) }.boxed()));
    create(&h, "/api/v1/namespaces", json!({"metadata": {"name": "shop"}})).await;
    h
}

async fn grant(h: &Harness, subject: Value, verbs: &[&str]) {
    let rule = json!({"apiGroups": ["images.coracle.io"], "resources": ["images"], "resourceNames": ["a/web"], "verbs": verbs});
    create(h, &format!("{SHOP}/roles"), json!({"metadata": {"name": "r"}, "rules": [rule]})).await;
    let binding = json!({"metadata": {"name": "r"}, "roleRef": {"kind": "Role", "name": "r"}, "subjects": [subject]});
    create(h, &format!("{SHOP}/rolebindings"), binding).await;
}

async fn send(h: &Harness, caller: &Identity, line: &str, pod: Option<&str>) -> (u16, Value) {
    let (method, path) = line.split_once(' ').unwrap();
    let headers = Vec::from_iter(pod.map(|pod| (POD_HEADER, pod)));
    h.send_as(caller, method, &format!("{BASE}/{path}"), &headers, Value::Null).await
}

#[tokio::test]
async fn a_user_needs_a_rule_for_the_namespace_the_repository_and_the_verb() {
    let h = cluster().await;
    grant(&h, json!({"kind": "User", "name": "ann"}), &["get", "create"]).await;
    let ann = Identity::in_process("ann", &[]);
    for (line, expected) in [
        ("GET shop/a/web/manifests/v1", 200),
        ("POST shop/a/web/blobs/uploads/", 200),
        ("DELETE shop/a/web/manifests/v1", 403),
        ("GET shop/a/api/manifests/v1", 403),
        ("GET default/a/web/manifests/v1", 403),
        ("GET shop/_images", 403),
        ("GET _images", 403),
    ] {
        assert_eq!(send(&h, &ann, line, None).await.0, expected, "{line}");
    }
}

#[tokio::test]
async fn a_node_pulls_with_the_rights_of_one_of_its_pods() {
    let h = cluster().await;
    let spec = json!({"nodeName": "own", "containers": [{"name": "c", "image": "i"}]});
    let mirror = json!({"name": "static-own", "annotations": {"kubernetes.io/config.mirror": "1"}});
    for metadata in [json!({"name": "p"}), mirror] {
        create(&h, "/api/v1/namespaces/default/pods", json!({"metadata": metadata, "spec": spec})).await;
    }
    let (own, other, user) = (Identity::node("own"), Identity::node("other"), Identity::in_process("own", &[]));
    for (caller, line, pod, expected) in [
        (&own, "GET default/web/manifests/v1", Some("default/p"), 200),
        (&own, "PUT default/web/manifests/v1", Some("default/p"), 403),
        (&own, "GET default/web/tags/list", Some("default/p"), 403),
        (&own, "GET default/web/manifests/v1", None, 403),
        (&own, "GET default/web/manifests/v1", Some("default/static-own"), 403),
        (&other, "GET default/web/manifests/v1", Some("default/p"), 403),
        (&user, "GET default/web/manifests/v1", Some("default/p"), 403),
    ] {
        assert_eq!(send(&h, caller, line, pod).await.0, expected, "{} {line} {pod:?}", caller.user().name);
    }

    let (code, refusal) = send(&h, &own, "GET shop/a/web/manifests/v1", Some("default/p")).await;
    assert_eq!(code, 403);
    assert!(refusal["message"].to_string().contains("--serviceaccount=default:default"), "{refusal}");
    grant(&h, json!({"kind": "ServiceAccount", "namespace": "default", "name": "default"}), &["get"]).await;
    assert_eq!(send(&h, &own, "GET shop/a/web/manifests/v1", Some("default/p")).await.0, 200);
}
