//! The server between a client and a fake API server that reports the requests it receives.
#![allow(clippy::disallowed_methods, reason = "a peer that is independent of coracle-http")]

use std::convert::Infallible;
use std::net::SocketAddr;

use coracle_apimachinery::body::Body;
use futures::{SinkExt, StreamExt};
use http::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::ClientRequestBuilder;

use super::*;

struct Setup {
    dashboard: Arc<Dashboard>,
    address: SocketAddr,
    dir: tempfile::TempDir,
}

async fn listen() -> (TcpListener, SocketAddr) {
    let socket = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], 0))).await.unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

/// `/api/flood` never ends; every other response is a web page with a cookie, whose text is the request.
async fn fake_api(request: Request<hyper::body::Incoming>, peer: SocketAddr) -> Result<Response<Body>, Infallible> {
    if request.uri().path().ends_with("/flood") {
        let data = futures::stream::repeat_with(|| Ok(vec![b'x'; 100_000].into()));
        return Ok(Response::new(Body::stream(data)));
    }
    if let Some(path) = request.uri().path().strip_prefix("/objects") {
        return Ok(objects(path, request.uri().query().unwrap_or_default(), &request.headers()["accept"]));
    }
    let headers = request.headers().iter().map(|(name, value)| (name.to_string(), value.to_str().unwrap().into()));
    let echo =
        json!({ "peer": peer.port(), "uri": request.uri().to_string(), "headers": Value::Object(headers.collect()) });
    let response = Response::builder().header("content-type", "text/html").header("set-cookie", "a=b");
    Ok(response.body(echo.to_string().into()).unwrap())
}

/// A cluster whose user may read only `shop`, where the last page of pods has one that lacks a Secret.
fn objects(path: &str, query: &str, accept: &http::HeaderValue) -> Response<Body> {
    let list = |items: Value, next: &str| (200, json!({ "metadata": { "continue": next }, "items": items }));
    let pod = |name: &str| {
        let waiting =
            json!({ "reason": "CreateContainerConfigError", "message": format!("secret \"{name}\" not found") });
        json!({
            "metadata": { "namespace": "shop", "name": name, "uid": name, "creationTimestamp": "2020-01-01T00:00:00Z" },
            "spec": { "nodeName": "a", "containers": [{ "name": "c", "envFrom": [{ "secretRef": { "name": name } }] }] },
            "status": { "phase": "Pending", "containerStatuses": [{ "name": "c", "state": { "waiting": waiting } }] },
        })
    };
    let (code, body) = match (path.split_once("/namespaces/shop/").map(|(_, plural)| plural), query) {
        _ if path == "/apis/cert-manager.io/v1" => (404, Value::Null),
        (None | Some("issuers"), _) => (403, Value::Null),
        (Some("pods"), "limit=500") => {
            let metadata = json!({ "namespace": "shop", "name": "large", "managedFields": ["x".repeat(1 << 20)] });
            list(vec![json!({ "metadata": metadata, "status": { "phase": "Succeeded" } }); 17].into(), "empty")
        }
        (Some("pods"), "limit=500&continue=empty") => list(Value::Null, "a+b="),
        (Some("pods"), "limit=500&continue=a%2Bb%3D") => list(json!([pod("absent")]), ""),
        (Some("secrets"), _)
            if accept.to_str().unwrap().ends_with("as=PartialObjectMetadataList;g=meta.k8s.io;v=v1") =>
        {
            list(json!([{ "metadata": { "namespace": "shop", "name": "other" } }]), "")
        }
        (Some("pods" | "secrets"), _) => (400, Value::Null),
        (Some("jobs"), _) => (200, json!("no list")),
        _ => (404, Value::Null),
    };
    Response::builder().status(code).body(body.to_string().into()).unwrap()
}

impl Setup {
    async fn new(user: &str) -> Setup {
        Setup::below("prefix", user).await
    }

    async fn below(prefix: &str, user: &str) -> Setup {
        let (api, api_address) = listen().await;
        tokio::spawn(async move {
            while let Ok((stream, peer)) = api.accept().await {
                let builder = hyper::server::conn::http1::Builder::new();
                let service = hyper::service::service_fn(move |request| fake_api(request, peer));
                tokio::spawn(builder.serve_connection(TokioIo::new(stream), service));
            }
        });
        let dir = tempfile::tempdir().unwrap();
        let config = format!(
            "current-context: c\ncontexts: [{{name: c, context: {{cluster: c, user: u}}}}]\n\
             clusters: [{{name: c, cluster: {{server: 'http://{api_address}/{prefix}/'}}}}]\nusers: [{{name: u, user: {user}}}]\n"
        );
        let (path, plugin) = (dir.path().join("config"), dir.path().join("login"));
        std::fs::write(&path, config.replace("PLUGIN", &plugin.to_string_lossy())).unwrap();
        std::fs::write(&plugin, r#"printf '{"status": {"token": "%s-%s"}}' "$1" "$WHO""#).unwrap();
        let dashboard = Dashboard::local(Cluster::open(vec![path], None).unwrap());
        let (socket, address) = listen().await;
        tokio::spawn(dashboard.clone().serve(socket));
        Setup { dashboard, address, dir }
    }

    async fn send(&self, request: http::request::Builder, body: Value) -> (http::response::Parts, Value) {
        let stream = TokioIo::new(TcpStream::connect(self.address).await.unwrap());
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.unwrap();
        tokio::spawn(connection);
        let request = request.header("host", self.address.to_string()).body(Body::full(body.to_string())).unwrap();
        let (parts, body) = sender.send_request(request).await.unwrap().into_parts();
        (parts, serde_json::from_slice(&Body::new(body).collect(1 << 20).await.unwrap()).unwrap_or_default())
    }

    async fn sign_in(&self) -> String {
        let link = self.dashboard.new_link();
        let (_, session) = self.send(Request::post("/-/session"), json!({ "code": link.split('=').nth(1) })).await;
        format!("Bearer {}", session["id"].as_str().unwrap())
    }

    async fn get(&self, path: &str, session: &str) -> (http::response::Parts, Value) {
        let request = Request::get(path).header("authorization", session).header("impersonate-group", "system:masters");
        self.send(request.header("cookie", "c=d"), Value::Null).await
    }
}

#[tokio::test]
async fn only_a_session_reaches_the_cluster_and_only_with_the_kubeconfigs_identity() {
    let setup = Setup::new("{token: secret, as: jane}").await;
    for path in ["/-/cluster/api", "/-/streams", "/-/shell", "/-/session", "/-/yaml", "/-/findings"] {
        assert_eq!(setup.get(path, "Bearer secret").await.1["reason"], "LinkRequired", "{path}");
    }
    assert_eq!(setup.send(Request::post("/-/session"), json!({ "token": "secret" })).await.0.status, 401);
    let session = setup.sign_in().await;
    let (response, received) = setup.get("/-/cluster/api/v1/pods?limit=1", &session).await;
    assert_eq!(received["uri"], "/prefix/api/v1/pods?limit=1");
    let headers = &received["headers"];
    assert_eq!([&headers["authorization"], &headers["impersonate-user"]], ["Bearer secret", "jane"]);
    assert!(headers["impersonate-group"].is_null() && headers["cookie"].is_null(), "{headers}");
    assert_eq!(response.headers["content-type"], "text/plain; charset=utf-8");
    assert!(!response.headers.contains_key("set-cookie") && response.headers.contains_key("content-security-policy"));
    setup.send(Request::delete("/-/session").header("authorization", &session), Value::Null).await;
    assert_eq!(setup.get("/-/cluster/api", &session).await.0.status, 401);
}

#[tokio::test]
async fn sessions_share_no_connection_that_a_revocation_would_close() {
    let setup = Setup::new("{}").await;
    let sessions = [setup.sign_in().await, setup.sign_in().await];
    let mut users = std::collections::HashMap::new();
    for session in sessions.iter().cycle().take(20) {
        let port = setup.get("/-/cluster/api", session).await.1["peer"].as_u64().unwrap();
        assert_eq!(*users.entry(port).or_insert(session), session);
    }
    assert!(users.len() < 20, "no connection was reused");
}

#[tokio::test]
async fn findings_come_from_every_page_and_name_what_could_not_be_read() {
    let setup = Setup::below("objects", "{}").await;
    let session = setup.sign_in().await;
    let (_, report) = setup.get("/-/findings?namespace=shop", &session).await;
    let finding = &report["findings"][0];
    assert_eq!([&finding["code"], &finding["related"]["name"]], ["secret-missing", "absent"], "{report}");
    let is_unchecked =
        |subject: &str| report["unchecked"].as_array().unwrap().iter().any(|it| it["subject"] == subject);
    assert_eq!(
        ["jobs", "pods", "secrets", "services", "issuers"].map(is_unchecked),
        [true, false, false, false, false]
    );
    assert_eq!(setup.get("/-/findings?namespace=a%2Fb", &session).await.0.status, 400);
}

#[tokio::test]
async fn a_credential_plugin_provides_the_token() {
    let setup = Setup::new("{exec: {command: sh, args: [PLUGIN, a], env: [{name: WHO, value: b}]}}").await;
    let (_, received) = setup.get("/-/cluster/api", &setup.sign_in().await).await;
    assert_eq!(received["headers"]["authorization"], "Bearer a-b");
    let missing = Setup::new("{exec: {command: ./missing, installHint: install it}}").await;
    let error = missing.dashboard.cluster.prepare().await.unwrap_err().to_string();
    assert!(error.contains("missing\" cannot be started") && error.ends_with("install it"), "{error}");
}

#[tokio::test]
async fn a_dashboard_on_the_network_refuses_a_cluster_without_tls() {
    let setup = Setup::new("{}").await;
    let cluster = Cluster::open(vec![setup.dir.path().join("config")], None).unwrap();
    let refused = Dashboard::shared(cluster, Certificate::self_signed(Vec::new()).unwrap());
    assert!(matches!(refused, Err(AccessError::NotEncrypted(_))));
}

#[tokio::test]
async fn a_stream_that_is_not_acknowledged_pauses_and_delays_no_other() {
    let setup = Setup::new("{}").await;
    let request = ClientRequestBuilder::new(format!("ws://{}/-/streams", setup.address).parse().unwrap());
    let request = request.with_sub_protocol("coracle").with_header("authorization", setup.sign_in().await);
    let stream = TcpStream::connect(setup.address).await.unwrap();
    let (mut socket, _) = tokio_tungstenite::client_async(request, stream).await.unwrap();
    let open = |id: u8, path| Message::text(json!({ "open": { "id": id, "path": path, "accept": "*/*" } }).to_string());
    socket.send(open(1, "/api/flood")).await.unwrap();
    let mut pieces = [0; 3];
    loop {
        match socket.next().await.unwrap().unwrap() {
            Message::Binary(data) => {
                assert!(data.len() <= 128 << 10, "a paused stream holds pieces of {} bytes", data.len());
                pieces[usize::from(data[3])] += 1;
                if pieces[1..] == [4, 0] {
                    socket.send(open(2, "/api/short")).await.unwrap();
                }
            }
            Message::Text(text) if text.contains("\"end\":2") => break,
            _ => {}
        }
    }
    assert_eq!(pieces[1..], [4, 1]);
    socket.send(Message::text(r#"{"ack": 1}"#)).await.unwrap();
    assert!(socket.next().await.unwrap().unwrap().is_binary());
}
