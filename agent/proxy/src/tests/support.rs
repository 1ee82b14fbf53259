//! A proxy, backends and clients for tests.
#![allow(clippy::disallowed_methods, reason = "a peer that is independent of coracle-http")]

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use coracle_http::Io;
use coracle_routes::Kind;
use coracle_routes::filter::Filter;
use coracle_routes::table::{
    Backend, Certificate, Change, Host, Match, Name, Origin, PathMatch, Protocol, Reuse, Route, Rule, Site, Target,
    Timeouts, Transport, VirtualHost,
};
use http::{HeaderMap, Request, Response, StatusCode};
use http_body::{Body, Frame};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tokio_util::sync::CancellationToken;

use crate::{Options, Proxy, Serving};

/// The key of the one port in the tables.
pub const PORT: u16 = 80;
pub const SHORT: Duration = Duration::from_millis(100);

/// Fails a test that would otherwise hang.
pub async fn soon<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(30), future).await.expect("timed out")
}

pub async fn eventually(condition: impl Fn() -> bool) {
    soon(async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}

pub fn target(service: &str) -> Target {
    Target::Service { service: Name { namespace: "shop".into(), name: service.into() }, port_name: String::new() }
}

pub fn backend(service: &str) -> Backend {
    Backend {
        weight: 1,
        label: None,
        target: Some(target(service)),
        protocol: Protocol::Http1,
        reuse: Reuse::Shared,
        tls: None,
        filters: Default::default(),
    }
}

pub fn origin() -> Arc<Origin> {
    Arc::new(Origin { kind: Kind::HttpRoute, name: Name { namespace: "shop".into(), name: "route".into() } })
}

/// A route to the Service `web`.
pub fn route(filters: Vec<Filter>) -> Route {
    let (origin, filters, backends) = (origin(), filters.into(), vec![backend("web")]);
    Route { origin, filters, backends, timeouts: Timeouts::default(), retry: None, affinity: None, label: None }
}

pub fn http2_route() -> Route {
    Route { backends: vec![Backend { protocol: Protocol::Http2, ..backend("web") }], ..route(vec![]) }
}

pub fn rule(prefix: &str, route: Route) -> Rule {
    Rule {
        matches: Match { path: PathMatch::Segments(prefix.into()), ..Match::default() },
        route: Arc::new(route),
        through: None,
    }
}

pub fn site(host: Host, rules: Vec<Rule>) -> Site {
    Site {
        host: host.clone(),
        certificates: Vec::new(),
        hosts: vec![VirtualHost { host, rules }],
        streams: Vec::new(),
        tenants: Vec::new(),
    }
}

/// A proxy with the Service `web`.
pub struct Stage {
    pub proxy: Proxy,
    pub address: SocketAddr,
    pub serving: Option<Serving>,
    pub web: Server,
}

impl Stage {
    pub async fn new(route: Route) -> Self {
        Self::with(Options::default(), route).await
    }

    pub async fn with(options: Options, route: Route) -> Self {
        let (proxy, listener) = (Proxy::new(options), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let address = listener.local_addr().unwrap();
        let serving = Some(proxy.serve(PORT, listener).unwrap());
        let stage = Self { proxy, address, serving, web: Server::start("web", None).await };
        stage.rules(vec![rule("", route)]);
        stage.endpoints("web", &[stage.web.address]);
        stage
    }

    pub fn rules(&self, rules: Vec<Rule>) {
        self.sites(false, vec![site(Host::Any, rules)]);
    }

    pub fn sites(&self, tls: bool, sites: Vec<Site>) {
        self.proxy.change_table(|apply| {
            for transport in [None, Some(Transport { tls, public: None })] {
                apply(Change::Port { port: PORT, transport });
            }
            for site in sites {
                apply(Change::Site { port: PORT, host: site.host.clone(), site: Some(site) });
            }
        });
    }

    /// Below the public method, which omits loopback addresses.
    pub fn endpoints(&self, service: &str, addresses: &[SocketAddr]) {
        self.proxy.0.registry.lock().set_endpoints(&target(service), addresses.to_vec());
    }

    pub async fn connect(&self) -> Io {
        let stream = TcpStream::connect(self.address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        Box::new(stream)
    }

    /// Sends bytes and reads until the connection ends.
    pub async fn raw(&self, request: impl AsRef<[u8]>) -> String {
        let mut io = self.connect().await;
        io.write_all(request.as_ref()).await.unwrap();
        read_to_end(&mut io).await
    }

    /// `line` is a method and a target; `rest` are further headers, the empty line and a body.
    pub async fn send(&self, line: &str, rest: &str) -> String {
        self.raw(format!("{line} HTTP/1.1\r\nHost: shop.test\r\nConnection: close\r\n{rest}")).await
    }

    pub async fn get(&self, target: &str) -> String {
        self.send(&format!("GET {target}"), "\r\n").await
    }

    pub async fn metric(&self, line: &str) {
        eventually(|| self.proxy.metrics().lines().any(|other| other == line)).await;
    }
}

pub async fn read_to_end(io: &mut Io) -> String {
    let mut bytes = Vec::new();
    let _ = soon(io.read_to_end(&mut bytes)).await;
    String::from_utf8_lossy(&bytes).into_owned()
}

pub async fn read_until(io: &mut Io, end: &str) -> String {
    let mut text = String::new();
    while !text.ends_with(end) {
        text.push(soon(io.read_u8()).await.unwrap_or_else(|error| panic!("{error} after {text:?}")).into());
    }
    text
}

/// Asserts the status of a raw response, and that it has each of `parts`, or lacks those that begin with `!`.
#[track_caller]
pub fn check(response: &str, status: u16, parts: &[&str]) {
    assert_eq!(response.get(9..12), Some(status.to_string().as_str()), "{response}");
    for part in parts {
        let (wanted, text) = part.strip_prefix('!').map_or((true, *part), |text| (false, text));
        assert_eq!(response.contains(text), wanted, "{part} in {response}");
    }
}

/// Makes the test itself the backend.
pub async fn scripted(stage: &Stage) -> TcpListener {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    stage.endpoints("web", &[listener.local_addr().unwrap()]);
    listener
}

/// Sends `request` and returns the client's and the backend's connection, once the latter has received the head.
pub async fn begin(stage: &Stage, listener: &TcpListener, request: &str) -> (Io, Io) {
    let mut client = stage.connect().await;
    client.write_all(request.as_bytes()).await.unwrap();
    let mut backend: Io = Box::new(soon(listener.accept()).await.unwrap().0);
    read_until(&mut backend, "\r\n\r\n").await;
    (client, backend)
}

/// An address that refuses connections for as long as the socket exists.
pub fn refusing() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

pub struct Pipe(mpsc::Receiver<Frame<Bytes>>);

pub fn pipe() -> (mpsc::Sender<Frame<Bytes>>, Pipe) {
    let (sender, receiver) = mpsc::channel(1);
    (sender, Pipe(receiver))
}

impl Body for Pipe {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(cx).map(|frame| frame.map(Ok))
    }
}

pub type AnyBody = http_body_util::combinators::UnsyncBoxBody<Bytes, Infallible>;

pub fn full(text: impl Into<Bytes>) -> AnyBody {
    http_body_util::Full::new(text.into()).boxed_unsync()
}

pub struct Http2(pub hyper::client::conn::http2::SendRequest<AnyBody>);

impl Http2 {
    pub async fn new(io: Io) -> Self {
        let (sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(io)).await.unwrap();
        tokio::spawn(connection);
        Self(sender)
    }

    pub async fn send(&mut self, request: http::request::Builder, body: AnyBody) -> Response<Incoming> {
        soon(self.0.send_request(request.body(body).unwrap())).await.unwrap()
    }

    pub async fn status(&mut self, url: &str) -> u16 {
        self.send(Request::get(url), full("")).await.status().as_u16()
    }
}

pub async fn text(response: Response<Incoming>) -> String {
    String::from_utf8(soon(response.into_body().collect()).await.unwrap().to_bytes().to_vec()).unwrap()
}

/// A backend for HTTP/1 and HTTP/2. Dropping it shuts it down gracefully.
///
/// It responds with its name and the request, except to `/stream` (returns each part of the body, then a trailer), `/endless`,
/// `/silent`, `/upgrade` (returns bytes), and with the status in `X-Status`.
pub struct Server {
    pub address: SocketAddr,
    pub seen: Arc<Mutex<Seen>>,
    stop: CancellationToken,
    /// Ends the present connections.
    generation: Arc<Mutex<CancellationToken>>,
}

#[derive(Default)]
pub struct Seen {
    pub accepted: usize,
    pub closed: usize,
    pub begun: usize,
    pub requests: Vec<String>,
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl Server {
    pub async fn start(name: &'static str, tls: Option<TlsAcceptor>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, stop) = (listener.local_addr().unwrap(), CancellationToken::new());
        let server = Self { address, seen: Arc::default(), generation: Arc::new(Mutex::new(stop.child_token())), stop };
        let (seen, stop, generation) = (server.seen.clone(), server.stop.clone(), server.generation.clone());
        tokio::spawn(async move {
            while let Some(Ok((stream, _))) = stop.run_until_cancelled(listener.accept()).await {
                seen.lock().accepted += 1;
                tokio::spawn(serve(name, stream, tls.clone(), seen.clone(), generation.lock().clone()));
            }
        });
        server
    }

    /// Gracefully, as a server that shuts down does.
    pub fn close_connections(&self) {
        std::mem::replace(&mut *self.generation.lock(), self.stop.child_token()).cancel();
    }
}

async fn serve(
    name: &'static str,
    stream: TcpStream,
    tls: Option<TlsAcceptor>,
    seen: Arc<Mutex<Seen>>,
    stop: CancellationToken,
) {
    stream.set_nodelay(true).unwrap();
    let io: Io = match tls {
        Some(tls) => match tls.accept(stream).await {
            Ok(stream) => Box::new(stream),
            Err(_) => return,
        },
        None => Box::new(stream),
    };
    serve_http(name, io, seen.clone(), stop).await;
    seen.lock().closed += 1;
}

/// Not an async function, in which the compiler cannot prove that hyper's connection is `Send`.
fn serve_http(
    name: &'static str,
    io: Io,
    seen: Arc<Mutex<Seen>>,
    stop: CancellationToken,
) -> Pin<Box<dyn Future<Output = ()> + Send>> {
    let used = CancellationToken::new();
    let first_request = used.clone();
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        used.cancel();
        respond(name, request, seen.clone())
    });
    let builder = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
    let mut connection = Box::pin(builder.serve_connection_with_upgrades(TokioIo::new(io), service).into_owned());
    // Before its first request, hyper closes a connection without a GOAWAY.
    let mut stopping = Some(Box::pin(async move {
        first_request.cancelled().await;
        stop.cancelled().await;
    }));
    Box::pin(std::future::poll_fn(move |cx| {
        if stopping.take_if(|stopping| stopping.as_mut().poll(cx).is_ready()).is_some() {
            connection.as_mut().graceful_shutdown();
        }
        connection.as_mut().poll(cx).map(drop)
    }))
}

async fn respond(
    name: &'static str,
    mut request: Request<Incoming>,
    seen: Arc<Mutex<Seen>>,
) -> hyper::Result<Response<AnyBody>> {
    seen.lock().begun += 1;
    let (sender, body) = pipe();
    let path = request.uri().path().to_owned();
    match path.as_str() {
        "/silent" => std::future::pending().await,
        "/endless" => drop(tokio::spawn(async move {
            let part = Bytes::from(vec![b'x'; 65536]);
            while sender.send(Frame::data(part.clone())).await.is_ok() {}
        })),
        "/stream" => drop(tokio::spawn(async move {
            while let Some(Ok(frame)) = request.body_mut().frame().await {
                let _ = sender.send(frame).await;
            }
            let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())]);
            let _ = sender.send(Frame::trailers(trailers)).await;
        })),
        "/upgrade" if request.headers().contains_key("upgrade") => {
            let response = Response::builder().status(101).header("connection", "upgrade");
            let response = response.header("upgrade", &request.headers()["upgrade"]);
            tokio::spawn(async move {
                let (mut from, mut to) = tokio::io::split(TokioIo::new(hyper::upgrade::on(request).await.unwrap()));
                let _ = tokio::io::copy(&mut from, &mut to).await;
                let _ = to.write_all(b"bye").await;
            });
            return Ok(response.body(full("")).unwrap());
        }
        _ => {
            let (head, body) = request.into_parts();
            let headers = head
                .headers
                .iter()
                .map(|(name, value)| format!("{name}={}\n", String::from_utf8_lossy(value.as_bytes())))
                .collect::<Vec<_>>()
                .concat();
            let body = String::from_utf8(body.collect().await?.to_bytes().to_vec()).unwrap();
            let text = format!("{name} {} {} {:?}\n{headers}body={body}.", head.method, head.uri, head.version);
            seen.lock().requests.push(text.clone());
            let status = head.headers.get("x-status").map(|status| StatusCode::from_bytes(status.as_bytes()).unwrap());
            let response = Response::builder().status(status.unwrap_or_default()).header("x-backend", name);
            return Ok(response.header("set-cookie", format!("{name}=1")).body(full(text)).unwrap());
        }
    }
    Ok(Response::new(body.boxed_unsync()))
}

/// A self-signed certificate for DNS names and URIs.
pub fn certificate(names: &[&str]) -> Arc<Certificate> {
    let mut params = rcgen::CertificateParams::default();
    params.subject_alt_names.extend(names.iter().map(|name| match name.contains(':') {
        true => rcgen::SanType::URI((*name).try_into().unwrap()),
        false => rcgen::SanType::DnsName((*name).try_into().unwrap()),
    }));
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let chain = params.self_signed(&key).unwrap().pem().into_bytes();
    let [chain, key] = [chain, key.serialize_pem().into_bytes()].map(coracle_routes::table::Pem::new);
    Arc::new(Certificate { secret: Name::default(), chain, key })
}

pub fn acceptor(certificate: &Certificate) -> TlsAcceptor {
    let own = coracle_http::tls::OwnCertificate::from_pem(&certificate.chain, &certificate.key).unwrap();
    let builder = rustls::ServerConfig::builder_with_provider(Arc::new(coracle_http::tls::provider()));
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    Arc::new(builder.with_single_cert(own.chain, own.key).unwrap()).into()
}

/// Succeeds only if the server presents `expected` and, if one is offered, agrees on `protocol`.
pub async fn handshake(io: Io, name: &str, expected: &Certificate, protocol: Option<&str>) -> std::io::Result<Io> {
    let trust = coracle_http::tls::Trust::Only(coracle_http::tls::certificates(&expected.chain));
    let mut config = rustls::ClientConfig::clone(&coracle_http::tls::config(trust, None).unwrap());
    config.alpn_protocols = protocol.into_iter().map(Vec::from).collect();
    let stream = soon(TlsConnector::from(Arc::new(config)).connect(name.to_owned().try_into().unwrap(), io)).await?;
    assert_eq!(stream.get_ref().1.alpn_protocol(), protocol.map(str::as_bytes));
    Ok(Box::new(stream))
}
