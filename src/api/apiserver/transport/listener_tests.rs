#![allow(clippy::disallowed_methods, reason = "a peer that is independent of coracle-http")]

use super::*;
use bytes::Bytes;
use coracle_auth::Identity;
use coracle_auth::ServiceAccountTokens;
use coracle_auth::pki::{ClusterKeys, Leaf, LeafRequest, Usage, server_leaf};
use coracle_storage::objects::testing::World;
use http_body_util::{BodyExt, Empty, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls_pki_types::ServerName;
use serde_json::Value;
use tower::service_fn;

struct Scene {
    address: SocketAddr,
    keys: Arc<ClusterKeys>,
    protocols: Protocols,
    shutdown: CancellationToken,
    task: tokio::task::JoinHandle<()>,
    _world: World,
}

static HANGING: tokio::sync::Notify = tokio::sync::Notify::const_new();

/// Answers with the caller's name; `/panic` panics, `/hang` never answers.
async fn api(request: Request<Body>) -> Result<Response<Body>, Infallible> {
    match request.uri().path() {
        "/panic" => panic!("handler"),
        "/hang" => {
            HANGING.notify_one();
            std::future::pending().await
        }
        _ => {
            let Some(caller) = request.extensions().get::<Identity>() else {
                return Ok(crate::audit::refusal(request.extensions()).into_response());
            };
            let name = caller.user().name.clone();
            assert!(!request.headers().contains_key(header::AUTHORIZATION));
            let length = match request.into_body().collect(2 * MAX_BODY).await {
                Ok(bytes) => bytes.len(),
                Err(error) => return Ok(Status::too_large(error).into_response()),
            };
            Ok(Response::new(Body::full(format!("{name} {length}"))))
        }
    }
}

async fn scene(limits: Limits) -> Scene {
    let world = World::new();
    let keys = Arc::new(ClusterKeys::generate(SystemTime::now()).unwrap());
    let objects = world.objects.clone();
    let tokens = ServiceAccountTokens::new(keys.clone(), objects.clone(), "https://issuer");
    let authenticator = Authenticator::new(&keys, tokens, objects.clone()).unwrap();
    let authorizer = Authorizer::new(objects.store().clone());
    let names = server_leaf::server_names("cluster.local", "n1", &[], &[]);
    let leaf = ServerLeaf::issue(keys.clone(), names, SystemTime::now()).unwrap();
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    let protocols = Protocols::default();
    let listener = Listener::bind(any, leaf, authenticator, authorizer, limits, protocols.clone()).await.unwrap();
    let address = listener.local_address().unwrap();
    let shutdown = CancellationToken::new();
    let task = tokio::spawn(listener.serve(ApiService::new(service_fn(api)), shutdown.clone()));
    Scene { address, keys, protocols, shutdown, task, _world: world }
}

impl Scene {
    fn certificate(&self, user: &str, group: &str) -> Leaf {
        let request = LeafRequest { common_name: user, organization: Some(group), names: &[], usage: Usage::Client };
        self.keys.client_ca.issue(&request, SystemTime::now()).unwrap()
    }

    async fn tls(&self, leaf: Option<&Leaf>, alpn: &[u8]) -> tokio_rustls::client::TlsStream<TcpStream> {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(self.keys.server_ca.certificate().clone()).unwrap();
        let builder = rustls::ClientConfig::builder_with_provider(Arc::new(coracle_http::tls::provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        let mut config = match leaf {
            Some(leaf) => builder.with_client_auth_cert(vec![leaf.certificate.clone()], leaf.key_der()).unwrap(),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![alpn.to_vec()];
        let stream = TcpStream::connect(self.address).await.unwrap();
        let name = ServerName::try_from("kubernetes.default.svc.cluster.local").unwrap();
        let tls = tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, stream).await.unwrap();
        assert_eq!(tls.get_ref().1.alpn_protocol(), Some(alpn));
        tls
    }

    /// One request over HTTP/1.1; status and body.
    async fn ask(&self, leaf: Option<&Leaf>, request: Request<Full<Bytes>>) -> (u16, String) {
        let io = TokioIo::new(self.tls(leaf, b"http/1.1").await);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(io).await.unwrap();
        tokio::spawn(connection.with_upgrades());
        let response = sender.send_request(request).await.unwrap();
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (status, String::from_utf8_lossy(&body).into_owned())
    }
}

fn get(path: &str) -> Request<Full<Bytes>> {
    Request::get(path).header("host", "kubernetes").body(Full::default()).unwrap()
}

fn status(body: &str) -> Value {
    serde_json::from_str(body).unwrap()
}

#[tokio::test]
async fn the_door_lets_in_who_is_known_and_refuses_others() {
    let scene = scene(Limits::default()).await;
    let jane = scene.certificate("jane", "dev");
    assert_eq!(scene.ask(Some(&jane), get("/api")).await, (200, "jane 0".into()));
    let (code, body) = scene.ask(None, get("/api")).await;
    let message = r#"forbidden: User "system:anonymous" cannot get path "/api""#;
    assert_eq!((code, status(&body)["message"].as_str()), (403, Some(message)));
    assert_eq!(scene.ask(None, get("/livez")).await, (200, "system:anonymous 0".into()));
    let basic = Request::get("/livez").header("authorization", "Basic eDp5").body(Full::default()).unwrap();
    assert_eq!(scene.ask(None, basic).await.0, 401);
    // A certificate that another cluster signed is an answer with a status, not a broken handshake.
    let request = LeafRequest { common_name: "x", organization: None, names: &[], usage: Usage::Client };
    let foreign =
        ClusterKeys::generate(SystemTime::now()).unwrap().client_ca.issue(&request, SystemTime::now()).unwrap();
    assert_eq!(scene.ask(Some(&foreign), get("/livez")).await.0, 401);
    let as_root = Request::get("/api").header("impersonate-user", "root").body(Full::default()).unwrap();
    let (code, body) = scene.ask(Some(&jane), as_root).await;
    assert_eq!((code, status(&body)["reason"].as_str()), (403, Some("Forbidden")));
}

#[tokio::test]
async fn http2_serves_many_requests_on_one_connection() {
    let scene = scene(Limits::default()).await;
    let jane = scene.certificate("jane", "dev");
    let io = TokioIo::new(scene.tls(Some(&jane), b"h2").await);
    let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), io).await.unwrap();
    tokio::spawn(connection);
    for _ in 0..3 {
        let request = Request::get("https://kubernetes/api").body(Empty::<Bytes>::new()).unwrap();
        assert_eq!(sender.send_request(request).await.unwrap().status(), 200);
    }
    let head = Request::head("https://kubernetes/api").body(Empty::<Bytes>::new()).unwrap();
    let body = sender.send_request(head).await.unwrap().into_body();
    assert!(body.collect().await.unwrap().to_bytes().is_empty());
}

#[tokio::test]
async fn bodies_above_the_limit_get_413() {
    let scene = scene(Limits::default()).await;
    let jane = scene.certificate("jane", "dev");
    let post = |length: usize| Request::post("/api").header("host", "x").body(Full::from(vec![b'x'; length])).unwrap();
    assert_eq!(scene.ask(Some(&jane), post(MAX_BODY)).await, (200, format!("jane {MAX_BODY}")));
    let declared = Request::post("/api").header("content-length", "3145729").body(Full::default()).unwrap();
    let (code, body) = scene.ask(Some(&jane), declared).await;
    assert_eq!((code, status(&body)["message"].as_str()), (413, Some("Request entity too large: limit is 3145728")));
}

#[tokio::test]
async fn the_layer_of_a_pushed_image_reaches_its_handler_whatever_its_size() {
    let scene = scene(Limits::default()).await;
    let jane = scene.certificate("jane", "dev");
    let upload = Request::post("/coracle/images/v2/shop/web/blobs/uploads/").header("host", "x");
    let (_, body) = scene.ask(Some(&jane), upload.body(Full::from(vec![b'x'; MAX_BODY + 1])).unwrap()).await;
    assert_eq!(body, format!("jane {}", MAX_BODY + 1));
}

#[tokio::test]
async fn a_panic_in_a_handler_harms_nobody_else() {
    let scene = scene(Limits::default()).await;
    let jane = scene.certificate("jane", "dev");
    let (code, body) = scene.ask(Some(&jane), get("/panic")).await;
    assert_eq!((code, status(&body)["reason"].as_str()), (500, Some("InternalError")));
    assert_eq!(scene.ask(Some(&jane), get("/api")).await.0, 200);
}

#[tokio::test]
async fn shutdown_ends_idle_connections_at_once_and_busy_ones_after_the_drain() {
    let scene = scene(Limits { drain: Duration::from_millis(200), ..Limits::default() }).await;
    let jane = scene.certificate("jane", "dev");
    let io = TokioIo::new(scene.tls(Some(&jane), b"http/1.1").await);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(io).await.unwrap();
    tokio::spawn(connection);
    let busy = tokio::spawn(async move { sender.send_request(get("/hang")).await.is_err() });
    HANGING.notified().await;
    scene.shutdown.cancel();
    tokio::time::timeout(Duration::from_secs(60), scene.task).await.unwrap().unwrap();
    assert!(busy.await.unwrap());
    assert!(TcpStream::connect(scene.address).await.is_err());
}

#[tokio::test]
async fn other_protocols_demand_a_certificate_and_are_cut_after_the_api_has_drained() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    // The shutdown hangs if it waits for these connections to drain.
    let scene = scene(Limits { drain: Duration::from_secs(3600), ..Limits::default() }).await;
    let node = scene.certificate("system:node:n1", "system:nodes");
    let (ended, mut handled) = tokio::sync::mpsc::channel::<()>(1);
    let handler = move |mut tls: coracle_http::Io,
                        _: coracle_http::progress::Progress,
                        peer: protocols::PeerIdentity,
                        _: SocketAddr| {
        let ended = ended.clone();
        async move {
            let _ended = ended;
            let name = peer.node_name().unwrap_or("?").to_owned();
            tls.write_all(name.as_bytes()).await.unwrap();
            std::future::pending().await
        }
        .boxed()
    };
    scene.protocols.on(protocols::LINK, Arc::new(handler));
    let mut stranger = scene.tls(None, protocols::LINK).await;
    assert!(matches!(stranger.read(&mut [0; 8]).await, Ok(0) | Err(_)), "no certificate");
    let mut unknown = scene.tls(Some(&node), protocols::PEER).await;
    assert!(matches!(unknown.read(&mut [0; 8]).await, Ok(0) | Err(_)), "no handler");
    let mut link = scene.tls(Some(&node), protocols::LINK).await;
    let mut name = [0; 2];
    link.read_exact(&mut name).await.unwrap();
    assert_eq!(&name, b"n1");
    assert!(handled.try_recv().is_err());
    scene.shutdown.cancel();
    tokio::time::timeout(Duration::from_secs(60), scene.task).await.unwrap().unwrap();
    assert!(matches!(link.read(&mut [0; 8]).await, Ok(0) | Err(_)));
}

#[tokio::test]
async fn newcomers_take_the_places_of_those_who_ask_nothing() {
    use tokio::io::AsyncReadExt;
    let room = ConnectionLimits { handshakes: 4, callers: 4, members: 4 };
    let scene = scene(Limits { room, ..Limits::default() }).await;
    let mut silent = Vec::new();
    for _ in 0..20 {
        silent.push(TcpStream::connect(scene.address).await.unwrap());
    }
    let mut idle = Vec::new();
    for _ in 0..20 {
        idle.push(scene.tls(None, b"http/1.1").await);
    }
    assert_eq!(scene.ask(None, get("/livez")).await.0, 200);
    let jane = scene.certificate("jane", "dev");
    assert_eq!(scene.ask(Some(&jane), get("/api")).await, (200, "jane 0".into()));
    assert!(matches!(silent[0].read(&mut [0; 8]).await, Ok(0) | Err(_)), "the first had to go");
    assert!(matches!(idle[0].read(&mut [0; 8]).await, Ok(0) | Err(_)), "the first had to go");
}

#[tokio::test]
async fn the_clients_of_a_lost_server_may_all_connect_before_one_is_accepted() {
    let socket = listen(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    // The kernel drops what the backlog does not hold, and such a client waits for ever here.
    let clients = futures::future::try_join_all((0..300).map(|_| TcpStream::connect(address)));
    tokio::time::timeout(FIRST_REQUEST_TIMEOUT, clients).await.unwrap().unwrap();
}
