//! Aggregated servers as clients see them, and clients as those servers see them.

use crate::testing::Harness;
use coracle_apimachinery::body::Body;
use coracle_auth::Identity;
use coracle_auth::pki::ClusterKeys;
use coracle_webhook::testing::HttpsPods;
use http::{Request, Response, StatusCode, header};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::SystemTime;

const SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const BOATS: &str = "/apis/harbour.io/v1/namespaces/default/boats";
const AGGREGATED: [(&str, &str); 1] =
    [("accept", "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList")];

/// Shows each request to whoever sent it, and says what it serves.
fn answer(request: Request<Value>) -> Response<Body> {
    let headers: serde_json::Map<String, Value> =
        request.headers().iter().map(|(name, value)| (name.to_string(), json!(value.to_str().unwrap()))).collect();
    let document = match request.uri().path() {
        "/apis/harbour.io/v1" => {
            json!({ "resources": [{ "name": "boats", "singularName": "boat", "namespaced": true, "kind": "Boat", "verbs": ["list"] }] })
        }
        "/openapi/v3" => {
            json!({ "paths": { "apis/harbour.io/v1": { "serverRelativeURL": "/openapi/v3/apis/harbour.io/v1?hash=AB" } } })
        }
        "/openapi/v2" => json!({ "paths": { "/apis/harbour.io/v1/boats": {}, "/apis/apps/v1/evil": {} } }),
        path if path.ends_with("/away") => {
            let response =
                Response::builder().status(StatusCode::FOUND).header(header::LOCATION, "https://evil.example/");
            return response.body(Body::empty()).unwrap();
        }
        _ => {
            json!({ "method": request.method().as_str(), "uri": request.uri().to_string(), "headers": headers, "body": request.body() })
        }
    };
    Response::new(Body::from(document.to_string()))
}

struct World {
    h: Harness,
    pods: Arc<HttpsPods>,
}

/// An API server with an aggregated one that is available.
async fn harbour() -> World {
    let h = Harness::new();
    let keys = Arc::new(ClusterKeys::generate(SystemTime::now()).unwrap());
    // Whoever has no certificate by the right authority does not get through its handshake.
    let authority = keys.request_header_ca.certificate().clone();
    let pods = HttpsPods::new("harbour.default.svc", Some(authority), answer);
    h.server.aggregator().set_keys((&keys).into());
    h.server.admission().set_pod_network(pods.clone());
    for (url, object) in HttpsPods::service("harbour", 443) {
        assert_eq!(h.post(url, object).await.0, 201);
    }
    let world = World { h, pods };
    let ca_bundle = world.pods.ca_bundle.clone();
    world.register(json!({ "caBundle": ca_bundle })).await;
    world
}

impl World {
    async fn register(&self, trust: Value) {
        let mut spec = json!({ "group": "harbour.io", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1,
            "service": { "namespace": "default", "name": "harbour" } });
        spec.as_object_mut().unwrap().extend(trust.as_object().unwrap().clone());
        self.h.send("DELETE", &format!("{SERVICES}/v1.harbour.io"), &[], Value::Null).await;
        let (code, made) =
            self.h.post(SERVICES, json!({ "metadata": { "name": "v1.harbour.io" }, "spec": spec })).await;
        assert_eq!((code, &made["spec"]["service"]["port"]), (201, &json!(443)), "{made}");
        self.say(true).await;
    }

    /// What the availability controller does.
    async fn say(&self, is_available: bool) {
        let status = if is_available { "True" } else { "False" };
        let status = json!({ "status": { "conditions": [{ "type": "Available", "status": status }] } });
        let merge = [("content-type", "application/merge-patch+json")];
        let (code, said) = self.h.send("PATCH", &format!("{SERVICES}/v1.harbour.io/status"), &merge, status).await;
        assert_eq!(code, 200, "{said}");
    }
}

#[tokio::test]
async fn an_aggregated_server_learns_who_the_client_is_and_no_credential() {
    let World { h, .. } = harbour().await;
    let jane = Identity::in_process("jane", &["dev"]);
    let (code, refused) = h.send_as(&jane, "GET", BOATS, &[], Value::Null).await;
    assert_eq!(code, 403, "authorization comes first: {refused}");
    let role = json!({ "metadata": { "name": "boats" }, "rules": [{ "apiGroups": ["harbour.io"], "resources": ["boats"], "verbs": ["*"] }] });
    assert_eq!(h.post("/apis/rbac.authorization.k8s.io/v1/clusterroles", role).await.0, 201);
    let binding = json!({ "metadata": { "name": "boats" }, "subjects": [{ "kind": "User", "name": "jane" }],
        "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "boats" } });
    assert_eq!(h.post("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", binding).await.0, 201);

    let sent = [
        ("authorization", "Bearer t"),
        ("x-remote-user", "root"),
        ("x-remote-group", "system:masters"),
        ("x-mine", "1"),
    ];
    let (code, seen) = h.send_as(&jane, "POST", &format!("{BOATS}?dryRun=All"), &sent, json!({ "a": 1 })).await;
    assert_eq!((code, &seen["method"], &seen["body"]), (200, &json!("POST"), &json!({ "a": 1 })), "{seen}");
    assert_eq!(seen["uri"], format!("{BOATS}?dryRun=All"));
    let headers = &seen["headers"];
    assert_eq!((&headers["x-remote-user"], &headers["x-mine"]), (&json!("jane"), &json!("1")));
    assert_eq!((&headers["authorization"], &headers["host"]), (&Value::Null, &json!("harbour.default.svc:443")));
    assert_ne!(headers["x-remote-group"], "system:masters");

    let (code, moved) = h.get(&format!("{BOATS}/away")).await;
    assert_eq!(code, 502, "{moved}");
}

#[tokio::test]
async fn a_server_that_is_away_or_somebody_else_is_not_trusted_with_requests() {
    let world = harbour().await;
    world.say(false).await;
    assert_eq!(world.h.get(BOATS).await, (503, json!("service unavailable\n")));
    world.register(json!({})).await;
    let (code, why) = world.h.get(BOATS).await;
    assert!(code == 503 && why.as_str().unwrap().contains("failed to verify certificate"), "{code} {why}");
    world.register(json!({ "insecureSkipTLSVerify": true })).await;
    assert_eq!(world.h.get(BOATS).await.0, 200);
}

#[tokio::test]
async fn discovery_and_openapi_show_aggregated_groups() {
    let world = harbour().await;
    let group = async || {
        let (_, list) = world.h.send("GET", "/apis", &AGGREGATED, Value::Null).await;
        list["items"].as_array().unwrap().iter().find(|one| one["metadata"]["name"] == "harbour.io").unwrap()["versions"][0].clone()
    };
    let found = group().await;
    assert_eq!(
        (&found["freshness"], &found["resources"][0]["resource"]),
        (&json!("Current"), &json!("boats")),
        "{found}"
    );
    world.say(false).await;
    let found = group().await;
    assert_eq!(
        (&found["freshness"], &found["resources"][0]["resource"]),
        (&json!("Stale"), &json!("boats")),
        "{found}"
    );
    world.say(true).await;
    let (_, plain) = world.h.get("/apis/harbour.io").await;
    assert_eq!(plain["preferredVersion"]["version"], "v1");
    assert_eq!(world.h.get("/apis/harbour.io/v1").await.1["resources"][0]["name"], "boats");
    let (_, index) = world.h.get("/openapi/v3").await;
    assert_eq!(index["paths"]["apis/harbour.io/v1"]["serverRelativeURL"], "/openapi/v3/apis/harbour.io/v1?hash=AB");
    let (_, whole) = world.h.get("/openapi/v2").await;
    assert!(whole["paths"]["/apis/harbour.io/v1/boats"].is_object() && whole["paths"]["/apis/apps/v1/evil"].is_null());
}

#[tokio::test]
async fn the_api_server_gives_its_own_groups_to_nobody() {
    let World { h, .. } = harbour().await;
    let spec = json!({ "group": "apiregistration.k8s.io", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1,
        "service": { "namespace": "default", "name": "harbour" } });
    let (code, refused) =
        h.post(SERVICES, json!({ "metadata": { "name": "v1.apiregistration.k8s.io" }, "spec": spec })).await;
    assert_eq!(code, 422, "{refused}");
    let (_, local) = h
        .post(
            SERVICES,
            json!({ "metadata": { "name": "v1.apps" }, "spec": { "group": "apps", "version": "v1",
        "groupPriorityMinimum": 1, "versionPriority": 1 } }),
        )
        .await;
    assert_eq!(local["status"]["conditions"][0]["reason"], "Local", "{local}");
}

#[tokio::test]
async fn an_installed_metrics_server_replaces_both_built_in_versions() {
    let (h, group) = (Harness::new(), "/apis/metrics.k8s.io");
    for version in ["v1", "v1beta1"] {
        assert_eq!(
            h.get(&format!("{group}/{version}/pods")).await.1["apiVersion"],
            format!("metrics.k8s.io/{version}")
        );
    }
    assert_eq!(h.get(group).await.1["preferredVersion"]["version"], "v1");
    let spec = json!({ "group": "metrics.k8s.io", "version": "v1beta1", "groupPriorityMinimum": 100, "versionPriority": 100,
        "service": { "namespace": "default", "name": "metrics" } });
    assert_eq!(
        h.post(SERVICES, json!({ "metadata": { "name": "v1beta1.metrics.k8s.io" }, "spec": spec })).await.0,
        201
    );
    assert_eq!(h.get(group).await.1["preferredVersion"]["version"], "v1beta1");
    assert_eq!(h.get(&format!("{group}/v1/pods")).await.0, 404);
}
