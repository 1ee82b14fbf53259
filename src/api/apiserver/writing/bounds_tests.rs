//! Stored objects beyond the limits, and what a request may make of few bytes.

use crate::testing::Harness;
use coracle_auth::Identity;
use coracle_storage::object;
use coracle_store::{Op, Txn};
use serde_json::{Value, json};

const REVISIONS: &str = "/apis/apps/v1/namespaces/default/controllerrevisions";
const MERGE: [(&str, &str); 1] = [("content-type", "application/merge-patch+json")];

fn nested(levels: usize) -> Value {
    (0..levels).fold(json!(1), |inner, _| Value::Object([("a".to_owned(), inner)].into_iter().collect()))
}

/// Stores a ControllerRevision with two finalizers, past all checks.
async fn with_stored(data: Value) -> Harness {
    let h = Harness::new();
    let metadata = json!({"namespace": "default", "name": "r", "uid": "u", "finalizers": ["a.io/a", "a.io/b"]});
    let mut stored = json!({"metadata": metadata, "revision": 1});
    stored["data"] = data;
    let value = object::encode(&object::head("apps/v1", "ControllerRevision"), &stored).unwrap();
    let put = Op::Put { key: "/registry/apps/controllerrevisions/default/r".into(), value, lease: 0 };
    h.server.backend().txn(Txn { then: vec![put], ..Txn::default() }).await.unwrap();
    h
}

#[tokio::test]
async fn objects_stored_beyond_a_limit_are_listed_and_deleted() {
    let url = format!("{REVISIONS}/r");
    for data in [nested(131), json!({"long": "x".repeat(1600 * 1024)}), json!({"many": vec![[0]; 100_001]})] {
        let h = with_stored(data).await;
        for accept in ["application/json", "application/yaml", "application/json;as=Table;v=v1;g=meta.k8s.io"] {
            let response = h.raw("GET", REVISIONS, &[("accept", accept)], String::new()).await;
            assert_eq!(response.status(), 200, "{accept}");
            response.into_body().collect(1 << 24).await.unwrap();
        }
        assert_eq!(h.send("DELETE", &url, &[], Value::Null).await.0, 200);
        for left in [json!(["a.io/a"]), Value::Null] {
            let (code, status) = h.send("PATCH", &url, &MERGE, json!({"metadata": {"finalizers": left}})).await;
            assert_eq!(code, 200, "{}", status["message"]);
        }
        assert_eq!(h.get(&url).await.0, 404);
    }
}

#[tokio::test]
async fn an_object_stored_beyond_a_limit_cannot_grow() {
    let h = with_stored(json!({"long": "x".repeat(1600 * 1024)})).await;
    let label = json!({"metadata": {"labels": {"a": "b"}}});
    assert_eq!(h.send("PATCH", &format!("{REVISIONS}/r"), &MERGE, label).await.0, 413);
}

#[tokio::test]
async fn finalizers_have_room_beyond_a_limit_and_clients_cannot_use_up_that_of_controllers() {
    let (url, controller) = (format!("{REVISIONS}/r"), Identity::task("system:apiserver"));
    let finalizers = |count| (0..count).map(|n| format!("a.io/f{n}")).collect::<Value>();
    let patch = |count| json!({"metadata": {"finalizers": finalizers(count)}});
    for (data, code) in [
        (json!({"long": "x".repeat(1536 * 1024)}), 200),
        (json!({"many": vec![[0]; 65_536]}), 200),
        (json!({"long": "x".repeat(1728 * 1024)}), 413),
    ] {
        let h = with_stored(data).await;
        let labelled = json!({"metadata": {"finalizers": finalizers(3), "labels": {"a": "b"}}});
        assert_eq!(h.send("PATCH", &url, &MERGE, labelled).await.0, 413);
        assert_eq!(h.send("PATCH", &url, &MERGE, patch(3)).await.0, code);
        assert_eq!(h.send_as(&controller, "PATCH", &url, &MERGE, patch(4)).await.0, 200);
    }
}

#[tokio::test]
async fn copies_and_moves_of_a_json_patch_cannot_exhaust_the_stack() {
    let h = with_stored(nested(1)).await;
    let doubling =
        (0..16).map(|n| json!({"op": "copy", "from": "/data", "path": "/data".to_owned() + &"/a".repeat(1 << n)}));
    let wrapping = [
        json!({"op": "add", "path": "/new", "value": {}}),
        json!({"op": "move", "from": "/data", "path": "/new/a"}),
        json!({"op": "move", "from": "/new", "path": "/data"}),
    ];
    for patch in [doubling.collect::<Value>(), wrapping.iter().cycle().take(9999).cloned().collect()] {
        let headers = [("content-type", "application/json-patch+json")];
        let (code, status) = h.send("PATCH", &format!("{REVISIONS}/r"), &headers, patch).await;
        assert_eq!(code, 413, "{status}");
        assert!(status["message"].as_str().unwrap().contains("deeper than 256 levels"), "{status}");
    }
}

#[tokio::test]
async fn the_table_of_endpoints_counts_pairs_without_building_them() {
    let h = Harness::new();
    let addresses: Value = (0..10_000).map(|n| json!({"ip": format!("10.1.{}.{}", n / 250, n % 250)})).collect();
    let ports: Value = (1..=10_000).map(|n| json!({"name": format!("p{n}"), "port": n})).collect();
    let endpoints = json!({"metadata": {"name": "e"}, "subsets": [{"addresses": addresses, "ports": ports}]});
    let table = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    let (_, shown) = h.send("POST", "/api/v1/namespaces/default/endpoints", &table, endpoints).await;
    assert_eq!(shown["rows"][0]["cells"][1], "10.1.0.0:1,10.1.0.1:1,10.1.0.2:1 + 99999997 more...");
}
