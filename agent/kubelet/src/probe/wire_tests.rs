//! What probes and hooks send, and what they make of responses: against servers of the test on the loopback.
#![allow(clippy::disallowed_methods, reason = "a peer that is independent of coracle-http")]

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::kubernetes::SERIES;
use http_body_util::{BodyExt, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use k8s_openapi::api::core::v1::{LifecycleHandler, Probe};
use parking_lot::Mutex;
use serde_json::{Value, from_value, json};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket};

use super::check::{Outcome, check};
use crate::lifecycle::hooks::{self, Target};
use crate::testing::TestNode;

/// An HTTP/1 server. `/STATUS` responds with that status, `/STATUS?LOCATION` also names a location.
struct Server {
    port: u16,
    /// The heads of the requests.
    requests: Arc<Mutex<Vec<String>>>,
}

impl Server {
    async fn start(tls: Option<tokio_rustls::TlsAcceptor>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = Self { port: listener.local_addr().unwrap().port(), requests: Arc::default() };
        let requests = server.requests.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                match &tls {
                    Some(tls) => respond(tls.accept(stream).await.unwrap(), &requests).await,
                    None => respond(stream, &requests).await,
                }
            }
        });
        server
    }

    /// Lines of the last request.
    fn last(&self) -> Vec<String> {
        let mut lines: Vec<_> = self.requests.lock().last().unwrap().trim_end().lines().map(str::to_owned).collect();
        lines.sort();
        lines
    }
}

/// The response ends with the connection, without a length and without a TLS alert.
async fn respond(mut stream: impl AsyncRead + AsyncWrite + Unpin, requests: &Mutex<Vec<String>>) {
    let mut buffer = vec![0; 8192];
    let length = stream.read(&mut buffer).await.unwrap_or(0);
    let head = String::from_utf8_lossy(&buffer[..length]).into_owned();
    let target = head.strip_prefix("GET /").and_then(|rest| rest.split(' ').next()).unwrap_or("400");
    let (status, location) = target.split_once('?').unwrap_or((target, ""));
    // Go reads a malformed name and more headers than hyper does by default.
    let odd = "Bad Name : b\r\n".to_owned() + &"Set-Cookie: a\r\n".repeat(150);
    let response = format!("HTTP/1.0 {} X\r\n{odd}Location: {location}\r\n\r\nbody", status.parse().unwrap_or(200));
    requests.lock().push(head);
    let _ = stream.write_all(response.as_bytes()).await;
    let _ = stream.flush().await;
}

fn acceptor(protocol: &str) -> tokio_rustls::TlsAcceptor {
    let made = rcgen::generate_simple_self_signed(["another.test".to_owned()]).unwrap();
    let key = rustls::pki_types::PrivatePkcs8KeyDer::from(made.signing_key.serialize_der());
    let provider = Arc::new(coracle_http::tls::provider());
    let builder = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let mut config = builder.with_no_client_auth().with_single_cert(vec![made.cert.der().clone()], key.into()).unwrap();
    config.alpn_protocols = vec![protocol.into()];
    Arc::new(config).into()
}

/// A port that refuses connections for as long as the socket lives.
fn closed_port() -> (TcpSocket, u16) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let port = socket.local_addr().unwrap().port();
    (socket, port)
}

/// Calls `act` for a container at `ip` whose port `web` is `port`.
async fn on_container<T>(
    node: &TestNode,
    ip: Option<[u8; 4]>,
    port: u16,
    act: impl AsyncFnOnce(&Target<'_>) -> T,
) -> T {
    let container = from_value(json!({"name": "c", "ports": [{"name": "web", "containerPort": port}]})).unwrap();
    let pod = from_value(json!({"metadata": {"name": "p", "namespace": "default", "uid": "p"}})).unwrap();
    act(&Target { context: &node.context, pod: &pod, container: &container, id: "c", ip: ip.map(Into::into) }).await
}

async fn probe_at(ip: Option<[u8; 4]>, port: u16, probe: Value) -> Outcome {
    let probe: Probe = from_value(probe).unwrap();
    on_container(&TestNode::new(), ip, port, async |target| check(&probe, target, Duration::from_secs(60)).await).await
}

async fn probe(port: u16, probe: Value) -> Outcome {
    probe_at(Some([127, 0, 0, 1]), port, probe).await
}

async fn get(server: &Server, path: &str) -> Outcome {
    probe(server.port, json!({"httpGet": {"port": "web", "path": path}})).await
}

#[track_caller]
fn assert_failure(outcome: &Outcome, end: &str) {
    assert!(matches!(outcome, Outcome::Failure(text) if text.ends_with(end)), "{outcome:?}");
}

#[tokio::test]
async fn a_probe_sends_the_path_and_the_headers_of_its_pod() {
    let server = Server::start(None).await;
    assert_eq!(get(&server, "a b?c=d").await, Outcome::Success);
    let host = format!("Host: 127.0.0.1:{}", server.port);
    let agent = format!("User-Agent: kube-probe/{SERIES}");
    let defaults = ["Accept: */*", "Connection: close", "GET /a%20b?c=d HTTP/1.1", &host, &agent];
    assert_eq!(server.last(), defaults);
    let headers = [("x-key", "1"), ("X-Key", "2"), ("host", "shop.test"), ("Accept", ""), ("User-Agent", "")];
    let headers = headers.map(|(name, value)| json!({"name": name, "value": value}));
    probe(server.port, json!({"httpGet": {"port": server.port, "httpHeaders": headers}})).await;
    assert_eq!(server.last(), ["Connection: close", "GET / HTTP/1.1", "Host: shop.test", "X-Key: 1", "X-Key: 2"]);
}

#[tokio::test]
async fn redirects_are_followed_on_the_same_host_only() {
    let (server, other) = (Server::start(None).await, Server::start(Some(acceptor("http/1.1"))).await);
    let (_socket, closed) = closed_port();
    assert_eq!(get(&server, "/302?/200").await, Outcome::Success);
    assert_failure(&get(&server, "/302?404").await, "statuscode: 404");
    assert_failure(&get(&server, &format!("/301?https://127.0.0.1:{}/503", other.port)).await, "statuscode: 503");
    assert_failure(&get(&server, &format!("/307?//127.0.0.1:{closed}/")).await, "connect: connection refused");
    let warning = Outcome::Warning("Probe terminated redirects, Response body: body".to_owned());
    assert_eq!(get(&server, &format!("/302?http://localhost:{}/404", server.port)).await, warning);
    assert_eq!(get(&server, "/300?/404").await, warning);
    assert_eq!(get(&server, &format!("{}/200", "/302?".repeat(9))).await, Outcome::Success);
    assert_failure(&get(&server, &format!("{}/200", "/302?".repeat(10))).await, "stopped after 10 redirects");
    for (location, keeps_host) in [("/200".to_owned(), true), (format!("http://127.0.0.1:{}/", server.port), false)] {
        let (path, headers) = (format!("/302?{location}"), json!([{"name": "Host", "value": "shop.test"}]));
        probe(server.port, json!({"httpGet": {"port": "web", "path": path, "httpHeaders": headers}})).await;
        assert_eq!(server.last().contains(&"Host: shop.test".to_owned()), keeps_host, "{location}");
    }
}

#[tokio::test]
async fn a_host_replaces_the_address_of_the_pod() {
    let (server, (_socket, closed)) = (Server::start(None).await, closed_port());
    for kind in ["httpGet", "tcpSocket"] {
        let to = |port: u16| json!({kind: {"host": "LocalHost", "port": port}});
        assert_eq!(probe_at(None, 1, to(server.port)).await, Outcome::Success, "{kind}");
        assert_failure(&probe(closed, json!({kind: {"port": "web"}})).await, "connect: connection refused");
        assert!(matches!(probe_at(None, 1, json!({kind: {"port": server.port}})).await, Outcome::Error(_)));
    }
}

/// An HTTP/2 server whose gRPC health service reports every service as serving but `down`.
async fn http2_server(tls: Option<tokio_rustls::TlsAcceptor>) -> u16 {
    async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) {
        let service = hyper::service::service_fn(|request: http::Request<hyper::body::Incoming>| async {
            let is_down = request.into_body().collect().await.unwrap().to_bytes().ends_with(b"down");
            let body = Full::new(Bytes::from(vec![0, 0, 0, 0, 2, 8, 1 + u8::from(is_down)]));
            Ok::<_, Infallible>(http::Response::builder().header("grpc-status", "0").body(body).unwrap())
        });
        let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        let _ = builder.serve_connection(TokioIo::new(stream), service).await;
    }
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            match &tls {
                Some(tls) => serve(tls.accept(stream).await.unwrap()).await,
                None => serve(stream).await,
            }
        }
    });
    port
}

#[tokio::test]
async fn https_takes_any_certificate_and_both_versions_of_http() {
    let https = json!({"httpGet": {"port": "web", "scheme": "HTTPS"}});
    let server = Server::start(Some(acceptor("http/1.1"))).await;
    assert_eq!(probe(server.port, https.clone()).await, Outcome::Success);
    assert_eq!(probe(http2_server(Some(acceptor("h2"))).await, https.clone()).await, Outcome::Success);
    assert_failure(&probe(Server::start(None).await.port, https).await, "server gave HTTP response to HTTPS client");
}

#[tokio::test]
async fn a_grpc_probe_requests_the_health_of_its_service() {
    let port = http2_server(None).await;
    assert_eq!(probe(1, json!({"grpc": {"port": port}})).await, Outcome::Success);
    assert_failure(&probe(1, json!({"grpc": {"port": port, "service": "down"}})).await, "with \"NOT_SERVING\")");
}

#[tokio::test]
async fn a_hook_fails_only_without_a_response() {
    let (node, server, (_socket, closed)) = (TestNode::new(), Server::start(None).await, closed_port());
    let run = async |hook: Value| {
        let hook: LifecycleHandler = from_value(hook).unwrap();
        on_container(&node, Some([127, 0, 0, 1]), server.port, async |target| hooks::run(&hook, target).await).await
    };
    run(json!({"httpGet": {"port": "web", "path": "/404"}})).await.unwrap();
    assert!(server.last().contains(&format!("User-Agent: kube-lifecycle/{SERIES}")));
    run(json!({"httpGet": {"port": closed}})).await.unwrap_err();
    let headers = json!([{"name": "authorization", "value": "secret"}]);
    run(json!({"httpGet": {"port": "web", "scheme": "HTTPS", "httpHeaders": headers}})).await.unwrap();
    assert!(server.last().contains(&"GET / HTTP/1.1".to_owned()) && !server.last().concat().contains("secret"));
    let is_fallback = |event: &String| event.starts_with("LifecycleHTTPFallback");
    node.until("reported", |node| node.api.events().iter().any(is_fallback)).await;
}
