//! Requests to the API, and the events they leave behind.

use super::log::Format;
use super::policy::Policy;
use super::queue::Mode;
use super::rotate::Rotation;
use super::*;
use crate::engine_tests::admission::add_webhooks;
use crate::testing::Harness;
use crate::transport::listener::RemoteAddress;
use serde_json::{Value, json};
use tower::ServiceExt;

struct Scene {
    harness: Harness,
    auditor: Auditor,
    dir: tempfile::TempDir,
}

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

impl Scene {
    async fn new(rules: &str) -> Scene {
        let dir = tempfile::tempdir().unwrap();
        let (policy, log) = (dir.path().join("policy.yaml"), dir.path().join("audit.log"));
        std::fs::write(&policy, format!("apiVersion: audit.k8s.io/v1\nkind: Policy\n{rules}\n")).unwrap();
        let rotation = Rotation { size_max: 1 << 30, age_max_days: 0, backups_max: 0, compress: false };
        let log = log::Settings {
            path: Some(log),
            rotation,
            format: Format::Json,
            mode: Mode::Blocking,
            buffer: 100,
            event_size_max: None,
        };
        let settings = Settings { policy: Policy::read(&policy).unwrap(), log: Some(log), webhook: None };
        let auditor = Auditor::start(&settings, Resolver::new("/nonexistent".into())).unwrap();
        let harness = Harness::new();
        harness.server.set_auditor(auditor.clone());
        Scene { harness, auditor, dir }
    }

    /// All events so far.
    async fn events(&self) -> Vec<Value> {
        self.auditor.flush().await;
        let text = std::fs::read_to_string(self.dir.path().join("audit.log")).unwrap();
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// A list by whoever the extensions say, from another machine; its code.
    async fn get(&self, extend: impl FnOnce(&mut http::Extensions)) -> u16 {
        let mut request = Request::get(MAPS).body(Body::empty()).unwrap();
        request.extensions_mut().insert(RemoteAddress("[::ffff:10.0.0.7]:1".parse().unwrap()));
        extend(request.extensions_mut());
        self.harness.server.clone().oneshot(request).await.unwrap().status().as_u16()
    }
}

fn map(name: &str) -> Value {
    json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": name }, "data": { "a": "secret" } })
}

#[tokio::test]
async fn a_write_is_recorded_with_its_object_and_decision() {
    let scene =
        Scene::new("omitStages: [RequestReceived]\nrules: [{level: RequestResponse, omitManagedFields: true}]").await;
    let headers = [("audit-id", "mine"), ("user-agent", "test"), ("x-forwarded-for", "192.0.2.1")];
    let response = scene.harness.raw("POST", MAPS, &headers, map("c").to_string()).await;
    assert_eq!(response.headers()["audit-id"], "mine");
    let events = scene.events().await;
    let [event] = events.as_slice() else { panic!("{events:?}") };
    assert_eq!(
        (&event["auditID"], &event["stage"], &event["verb"]),
        (&json!("mine"), &json!("ResponseComplete"), &json!("create"))
    );
    assert_eq!(
        event["objectRef"],
        json!({ "resource": "configmaps", "namespace": "default", "name": "c", "apiVersion": "v1" })
    );
    assert_eq!(event["sourceIPs"], json!(["192.0.2.1", "127.0.0.1"]));
    assert_eq!(event["responseStatus"], json!({ "metadata": {}, "code": 201 }));
    assert_eq!(event["requestObject"], map("c"));
    assert!(event["responseObject"]["metadata"]["uid"].is_string());
    assert!(event["responseObject"]["metadata"]["managedFields"].is_null());
    assert_eq!(event["annotations"]["authorization.k8s.io/decision"], "allow");
}

#[tokio::test]
async fn the_level_of_metadata_keeps_contents_out() {
    let scene = Scene::new("rules: [{level: Metadata}]").await;
    scene.harness.post(MAPS, map("c")).await;
    scene.harness.get(&format!("{MAPS}/c")).await;
    scene.harness.get(&format!("{MAPS}/d")).await;
    let events = scene.events().await;
    assert!(!events.iter().any(|event| event.to_string().contains("\"data\"")), "{events:?}");
    let stages: Vec<&str> = events.iter().map(|event| event["stage"].as_str().unwrap()).collect();
    assert_eq!(stages, ["RequestReceived", "ResponseComplete"].repeat(3));
    assert!(events[0]["responseStatus"].is_null() && events[0]["objectRef"]["name"].is_null());
    assert_eq!(events[5]["responseStatus"]["message"], "configmaps \"d\" not found");
    assert_eq!(events[0]["auditID"], events[1]["auditID"]);
    assert_ne!(events[1]["auditID"], events[3]["auditID"]);
}

#[tokio::test]
async fn refused_requests_are_recorded_whoever_refuses_them() {
    let scene = Scene::new("omitStages: [RequestReceived]\nrules: [{level: Metadata}]").await;
    let jane = Identity::in_process("jane", &[]);
    let refused =
        |caller, status| move |extensions: &mut http::Extensions| drop(extensions.insert(Refused { caller, status }));
    assert_eq!(scene.get(|extensions| drop(extensions.insert(Identity::in_process("jane", &[])))).await, 403);
    assert_eq!(scene.get(refused(None, Status::unauthorized())).await, 401);
    assert_eq!(scene.get(refused(Some(jane), Status::forbidden("", "users", "root", "no"))).await, 403);
    let events = scene.events().await;
    let [by_role, unknown, impersonating] = events.as_slice() else { panic!("{events:?}") };
    assert_eq!((&by_role["user"]["username"], &by_role["sourceIPs"]), (&json!("jane"), &json!(["10.0.0.7"])));
    assert_eq!(by_role["annotations"]["authorization.k8s.io/decision"], "forbid");
    // Upstream makes this one event of a caller it does not know.
    assert_eq!((&unknown["user"], &unknown["stage"]), (&json!({}), &json!("ResponseStarted")));
    assert_eq!(
        (&unknown["responseStatus"]["code"], &unknown["responseStatus"]["reason"]),
        (&json!(401), &json!("Unauthorized"))
    );
    assert_eq!(impersonating["user"]["username"], "jane");
    assert_eq!(impersonating["responseStatus"]["message"], "users \"root\" is forbidden: no");
}

#[tokio::test]
async fn a_watch_starts_and_completes() {
    let scene = Scene::new("rules: [{level: RequestResponse, verbs: [watch]}]").await;
    let response = scene.harness.raw("GET", &format!("{MAPS}?watch=1"), &[], String::new()).await;
    let stages =
        |events: Vec<Value>| events.iter().map(|e| e["stage"].as_str().unwrap().to_owned()).collect::<Vec<_>>();
    assert_eq!(stages(scene.events().await), ["RequestReceived", "ResponseStarted"]);
    drop(response);
    let events = scene.events().await;
    assert!(events[2]["responseObject"].is_null());
    assert_eq!(stages(events), ["RequestReceived", "ResponseStarted", "ResponseComplete"]);
}

#[tokio::test]
async fn panics_and_clients_that_leave_are_recorded() {
    let scene = Scene::new("omitStages: [RequestReceived]\nrules: [{level: Metadata}]").await;
    let request = || {
        let mut request = Request::get("/version").body(Body::empty()).unwrap();
        request.extensions_mut().insert(Identity::apiserver());
        request
    };
    let panicking = scene.auditor.observe(request(), |_| Box::pin(async { panic!("handler") }));
    assert!(tokio::spawn(panicking).await.is_err_and(|error| error.is_panic()));
    let mut left = scene.auditor.observe(request(), |_| Box::pin(std::future::pending()));
    // The event of the arrival is left out, so that nothing but the handler is waited for.
    assert!(futures::poll!(&mut left).is_pending());
    drop(left);
    let events = scene.events().await;
    assert_eq!((&events[0]["stage"], &events[0]["responseStatus"]["code"]), (&json!("Panic"), &json!(500)));
    assert_eq!(events[1]["responseStatus"]["message"], "Connection closed early");
    assert_eq!(events.len(), 2);
}

#[tokio::test]
async fn pod_security_says_what_it_would_refuse() {
    let scene = Scene::new("omitStages: [RequestReceived]\nrules: [{level: Metadata, verbs: [create]}]").await;
    let labels = json!({ "metadata": { "labels": { "pod-security.kubernetes.io/audit": "baseline" } } });
    let merge = [("content-type", "application/merge-patch+json")];
    assert_eq!(scene.harness.send("PATCH", "/api/v1/namespaces/default", &merge, labels).await.0, 200);
    let spec = json!({ "hostNetwork": true, "containers": [{ "name": "a", "image": "b" }] });
    let pod = json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "p" }, "spec": spec });
    let (code, answer) = scene.harness.post("/api/v1/namespaces/default/pods", pod).await;
    assert_eq!(code, 201, "{answer}");
    let annotations = &scene.events().await[0]["annotations"];
    assert_eq!(annotations["pod-security.kubernetes.io/enforce-policy"], "privileged:latest");
    let text = annotations["pod-security.kubernetes.io/audit-violations"].as_str().unwrap();
    assert!(text.starts_with("would violate PodSecurity \"baseline:latest\": host namespaces"), "{text}");
}

#[tokio::test]
async fn who_acts_as_somebody_else_is_recorded_with_both_names() {
    let wanted = coracle_auth::UserInfo { name: "jane".to_owned(), ..Default::default() };
    let (admin, request) = (Identity::apiserver(), coracle_auth::Attributes::default());
    let scene = Scene::new("omitStages: [RequestReceived]\nrules: [{level: Metadata}]").await;
    let jane = coracle_auth::impersonation::impersonate(&admin, wanted, &request, scene.harness.server.authorizer())
        .await
        .unwrap();
    assert_eq!(scene.get(|extensions| drop(extensions.insert(jane))).await, 403);
    let events = scene.events().await;
    assert_eq!(events[0]["user"]["username"], "system:apiserver");
    assert_eq!(events[0]["impersonatedUser"], json!({ "username": "jane", "groups": ["system:authenticated"] }));
    assert_eq!(events[0]["authenticationMetadata"], json!({ "impersonationConstraint": "impersonate:user-info" }));
}

#[tokio::test]
async fn the_patch_of_a_webhook_is_recorded_only_where_objects_are() {
    for (level, has_patch) in [("Metadata", false), ("Request", true)] {
        let scene = Scene::new(&format!("rules: [{{level: {level}}}]")).await;
        add_webhooks(&scene.harness, &["Never"], |_, _| json!({ "op": "remove", "path": "/data" })).await;
        scene.harness.post(MAPS, map("c")).await;
        let annotations = &scene.events().await.pop().unwrap()["annotations"];
        assert_eq!(annotations["h0.example.com/seen"], "yes");
        assert_eq!(annotations["patch.webhook.admission.k8s.io/round_0_index_0"].is_string(), has_patch);
    }
}

#[tokio::test]
async fn refused_writes_leave_no_value_of_a_secret_in_the_log() {
    const SECRETS: &str = "/api/v1/namespaces/default/secrets";
    let scene = Scene::new("omitStages: [RequestReceived]\nrules: [{level: Metadata}]").await;
    // "c3RvcmVk" is "stored".
    let secret = json!({"metadata": {"name": "s"}, "data": {"password": "c3RvcmVk"}});
    assert_eq!(scene.harness.post(SECRETS, secret).await.0, 201);
    let applied =
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s"}, "data": {"pin": [987_654_321]}});
    let mut quoted = 0;
    for (media_type, body) in [
        ("merge-patch+json", json!({"data": {"user": "not base64"}})),
        ("strategic-merge-patch+json", json!({"stringdata": {"password": "987654321"}})),
        ("json-patch+json", json!([{"op": "add", "path": "/data/pin", "value": 987_654_321}])),
        ("apply-patch+yaml", applied),
    ] {
        let url = format!("{SECRETS}/s?fieldManager=test&fieldValidation=Strict");
        let media_type = format!("application/{media_type}");
        let (code, status) = scene.harness.send("PATCH", &url, &[("content-type", &media_type)], body).await;
        assert!(code >= 400, "{status}");
        quoted += usize::from(["c3RvcmVk", "987654321"].iter().any(|value| status.to_string().contains(value)));
    }
    assert!(quoted >= 2, "the caller is shown what was wrong");
    scene.harness.send_as(&Identity::in_process("jane", &[]), "POST", SECRETS, &[], json!({})).await;
    let events = scene.events().await;
    let log = json!(events).to_string();
    assert!(!log.contains("c3RvcmVk") && !log.contains("987654321"), "{log}");
    assert_eq!(events[1]["responseStatus"]["reason"], "Invalid");
    assert!(events[5]["responseStatus"]["message"].as_str().unwrap().contains("\"jane\" cannot create"), "{log}");
}
