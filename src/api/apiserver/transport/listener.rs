//! The TLS listener: HTTP/1.1, HTTP/2 and [protocols of our own](super::protocols) on one port, credentials checked before
//! anything else sees the request, and bounds on all that a stranger can make us hold.
//!
//! | bound | value |
//! | --- | --- |
//! | connections | [`Limits::room`], by what is known of the other side; see [`places`](coracle_http::places) |
//! | first byte; TLS handshake; first request | 5 s; 10 s; 32 s, each from the end of the one before; a slow link adds to the first two |
//! | connection without requests | 100 s; clients of Go's make theirs new after 90 s |
//! | request head | 64 KiB |
//! | answer that the client does not read | 64 KiB, 80 KiB more in TLS, and what the kernel buffers |
//! | request body | 3 MiB, as upstream |
//! | a request that nobody authenticated | 60 s; [`deadline`] has those of the API |

use super::protocols::{self, Protocols};
use super::traffic::{Cutoff, Placed, Traffic};
use crate::audit::Refused;
use crate::encoding::compression;
use crate::routing::deadline;
use crate::routing::query::{self, Query};
use crate::routing::request::RequestInfo;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::client::PREFER_MINIMAL;
use coracle_apimachinery::clock;
use coracle_apimachinery::status::Status;
use coracle_auth::authn::{KeyChanges, Unauthenticated};
use coracle_auth::identity::SYSTEM_ANONYMOUS;
use coracle_auth::pki::{PkiError, ServerLeaf};
use coracle_auth::token_nodes::TokenNodes;
use coracle_auth::{Authenticator, Authorizer, Identity, PeerCertificate, UserInfo, impersonation};
use coracle_common::join::exchange::SessionBinding;
use coracle_http::Io;
use coracle_http::listener::{Connections, when_woken};
use coracle_http::places::{ConnectionLimits, ConnectionSlot, ConnectionSlots, Rank};
use coracle_http::progress::{KeepAlive, PING_TIMEOUT, Progress};
use coracle_http::server;
use coracle_http::tls::{self, ServerStream};
use coracle_tasks::memory::Component;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{HeaderMap, Method, Request, Response, StatusCode, Uri, Version, header};
use http_body::Body as _;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tower::Service;
use tower::util::BoxCloneSyncService;

/// The largest request body, in bytes; upstream's `limit is 3145728`.
pub const MAX_BODY: usize = 3 * 1024 * 1024;
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(5);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(32);
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(100);
/// How long an idle connection stays open for its last response. The client could otherwise prolong that by sending anything.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(300);
const MAX_HEAD: usize = 64 * 1024;
const MAX_STREAMS: u32 = 1000;
/// What is held of an answer that the client does not read, in bytes.
const MAX_UNSENT: usize = 64 * 1024;
/// The same after encryption: a piece of a list is a little longer than 64 KiB, and should take one system call.
const MAX_ENCRYPTED: usize = 80 * 1024;
/// The measured memory of a connection in use. Most of it is the fixed buffers of h2 and rustls.
const CONNECTION_BYTES: usize = 45 * 1024;
/// How often an idle HTTP/2 peer is asked whether it lives, and how long it may take to answer.
const PING: KeepAlive = KeepAlive { interval: Duration::from_secs(30), timeout: Duration::from_secs(15) };
/// Connections that may wait in the kernel, up to `net.core.somaxconn`: when a server is lost, all its clients come at once.
const BACKLOG: u32 = 4096;

/// How much the listener takes on at once.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub room: ConnectionLimits,
    /// How long open connections may go on after shutdown began.
    pub drain: Duration,
}

impl Default for Limits {
    fn default() -> Limits {
        // Half of the descriptors that the process may open are for everything else.
        let descriptors = nix::sys::resource::getrlimit(nix::sys::resource::Resource::RLIMIT_NOFILE);
        let half = descriptors.map_or(512, |(soft, _)| usize::try_from(soft / 2).unwrap_or(usize::MAX));
        let part = |of_sixteen: usize, most: usize| (half / 16).saturating_mul(of_sixteen).min(most);
        let room = ConnectionLimits { handshakes: part(2, 512), callers: part(10, 8192), members: part(4, 16_384) };
        Limits { room, drain: Duration::from_secs(3) }
    }
}

/// What the listener serves: [`crate::ApiServer`], or a fake in tests.
pub type ApiService = BoxCloneSyncService<Request<Body>, Response<Body>, Infallible>;

/// Serves a stream, given its local and its remote address, as if the listener had accepted it. See [`Listener::acceptor`].
pub type Acceptor = Arc<dyn Fn(Io, Progress, SocketAddr, SocketAddr) -> BoxFuture<'static, ()> + Send + Sync>;

/// Address of the caller; a request extension of everything that came over the network.
#[derive(Clone, Copy, Debug)]
pub struct RemoteAddress(pub SocketAddr);

/// Why the listener could not start.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    #[error("cannot listen on {address}")]
    Bind {
        address: SocketAddr,
        #[source]
        source: std::io::Error,
    },
    #[error("preparing TLS")]
    Tls(#[source] rustls::Error),
    #[error("preparing the serving certificate")]
    Pki(#[from] PkiError),
}

/// A bound socket with everything needed to serve on it.
pub struct Listener {
    socket: TcpListener,
    shared: Arc<Shared>,
    tls: Arc<rustls::ServerConfig>,
    /// Ends the connections of acceptors together with those of the socket.
    closed: CancellationToken,
}

#[derive(Clone)]
struct Shared {
    authenticator: Authenticator,
    authorizer: Authorizer,
    limits: Limits,
    protocols: Protocols,
    /// Connections that may carry requests of the API; these are drained.
    draining: TaskTracker,
}

impl Listener {
    /// Binds `address` (an error is the operator's to see, before anything is served).
    pub async fn bind(
        address: SocketAddr,
        leaf: Arc<ServerLeaf>,
        authenticator: Authenticator,
        authorizer: Authorizer,
        limits: Limits,
        protocols: Protocols,
    ) -> Result<Listener, ListenError> {
        let provider = Arc::new(coracle_http::tls::server_provider());
        let mut config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(ListenError::Tls)?
            .with_client_cert_verifier(authenticator.tls_verifier())
            .with_cert_resolver(leaf);
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        config.alpn_protocols.extend(protocols::ALL.map(<[u8]>::to_vec));
        // A resumed session would carry a verdict on a certificate that was never shown again.
        config.send_tls13_tickets = 0;
        config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
        let socket = listen(address).map_err(|source| ListenError::Bind { address, source })?;
        let shared = Shared { authenticator, authorizer, limits, protocols, draining: TaskTracker::new() };
        Ok(Listener { socket, shared: Arc::new(shared), tls: Arc::new(config), closed: CancellationToken::new() })
    }

    /// Where it listens; reports the port when 0 was asked for.
    pub fn local_address(&self) -> std::io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    /// An entrance for streams that this machine has dialled. They get the same handshake and checks as all others.
    pub fn acceptor(&self, service: ApiService, protocols: Protocols, shutdown: CancellationToken) -> Acceptor {
        let shared = Arc::new(Shared { protocols, ..Shared::clone(&self.shared) });
        let slots = ConnectionSlots::new(shared.limits.room);
        let tls = self.tls.clone();
        let closed = self.closed.clone();
        Arc::new(move |stream, progress, local, address: SocketAddr| {
            let place = Arc::new(slots.enter(address.ip()));
            let connection = Connection {
                shared: shared.clone(),
                tls: tls.clone(),
                address,
                place: place.clone(),
                shutdown: shutdown.clone(),
                draining: shared.draining.token(),
            };
            let served = connection.serve(stream, progress, local, service.clone()).boxed();
            let closed = closed.clone();
            async move {
                tokio::select! {
                    () = served => {}
                    () = place.evicted().cancelled() => {}
                    () = closed.cancelled() => {}
                }
            }
            .boxed()
        })
    }

    /// Serves until `shutdown`; then takes nothing new, lets open requests finish for [`Limits::drain`], cuts connections of
    /// other protocols and returns.
    pub async fn serve(self, service: ApiService, shutdown: CancellationToken) {
        let _close_dialled = self.closed.clone().drop_guard();
        let mut open = Connections::new(self.shared.limits.room);
        let serve = |stream, address, place| {
            let connection = Connection {
                shared: self.shared.clone(),
                tls: self.tls.clone(),
                address,
                place,
                shutdown: shutdown.clone(),
                draining: self.shared.draining.token(),
            };
            connection.run(stream, service.clone()).boxed()
        };
        shutdown.run_until_cancelled(open.accept(&self.socket, &serve)).await;
        drop(self.socket);
        self.shared.draining.close();
        if tokio::time::timeout(self.shared.limits.drain, self.shared.draining.wait()).await.is_err() {
            tracing::info!(connections = self.shared.draining.len(), "closing connections that are still busy");
        }
        open.close().await;
    }
}

fn listen(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// One accepted connection.
struct Connection {
    shared: Arc<Shared>,
    tls: Arc<rustls::ServerConfig>,
    address: SocketAddr,
    place: Arc<ConnectionSlot>,
    shutdown: CancellationToken,
    draining: TaskTrackerToken,
}

impl Connection {
    async fn run(self, stream: TcpStream, service: ApiService) {
        let _ = coracle_http::minimize_latency(&stream);
        let progress = Progress::default();
        progress.observe(&stream);
        // Who says nothing costs no TLS session.
        let mut byte = [0];
        let first_byte = progress.within(FIRST_BYTE_TIMEOUT, stream.peek(&mut byte));
        let spoke = self.shutdown.run_until_cancelled(first_byte).await;
        if !matches!(spoke, Some(Some(Ok(1)))) {
            return tracing::debug!(address = %self.address, "closing a connection that sent no data");
        }
        let Ok(local) = stream.local_addr() else { return };
        let stream = progress.attach(stream);
        self.serve(stream, progress, local, service).await;
    }

    async fn serve(self, stream: Io, progress: Progress, local: SocketAddr, service: ApiService) {
        let handshake = progress.within(HANDSHAKE_TIMEOUT, tls::accept(self.tls.clone(), stream));
        let mut tls = tokio::select! {
            () = self.shutdown.cancelled() => return,
            result = handshake => match result {
                Some(Ok(tls)) => tls,
                Some(Err(error)) => return tracing::debug!(%error, address = %self.address, "TLS handshake failed"),
                None => return tracing::debug!(address = %self.address, "TLS handshake timed out"),
            },
        };
        if let Some(alpn) = tls.session().alpn_protocol().filter(|alpn| protocols::ALL.contains(alpn)) {
            let alpn = alpn.to_vec();
            return self.hand_over(&alpn, tls, progress, local).await;
        }
        let _charge = Component::Connections.charge(CONNECTION_BYTES);
        tls.set_buffer_limit(MAX_ENCRYPTED);
        let changes = self.shared.authenticator.key_changes();
        let peer = self.judge(&tls);
        if !self.shared.protocols.accepts(&peer) {
            return tracing::debug!(address = %self.address, "refused the connection of a server or an agent");
        }
        self.shared.protocols.report(&peer, local, self.address);
        let distrusted = self.distrusted(changes.clone(), &peer, &tls);
        let token_nodes = Arc::new(TokenNodes::default());
        self.place.promote(rank(&peer, self.address));
        let traffic = Arc::new(Traffic::default());
        let cutoff = Arc::new(Cutoff::default());
        let gate = Arc::new(Gate {
            shared: self.shared.clone(),
            session: matches!(peer, PeerCertificate::None).then(|| SessionBinding::of(tls.session())).flatten(),
            token_nodes: token_nodes.clone(),
            peer,
            address: self.address,
            place: self.place.clone(),
            traffic: traffic.clone(),
            cutoff: cutoff.clone(),
            progress: progress.clone(),
        });
        let service = server::Service::new(move |request| {
            let (gate, service) = (gate.clone(), service.clone());
            async move {
                let busy = gate.traffic.clone().begin();
                // hyper drops the body of a response to HEAD only over HTTP/1.
                let drops_body = request.method() == Method::HEAD && request.version() == Version::HTTP_2;
                let request = request.map(|body| if body.is_end_stream() { Body::empty() } else { Body::new(body) });
                let response = gate.answer(request, service).await;
                if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                    gate.watch_upgraded();
                }
                response.map(|body| if drops_body { Body::empty() } else { body.holding(busy) })
            }
        });
        // `traffic` ends a connection whose next request head does not arrive.
        let (mut http1, mut http2) = (server::http1_options(None), server::http2_options());
        http1.max_buf_size(MAX_HEAD);
        http2
            .max_concurrent_streams(MAX_STREAMS)
            .max_header_list_size(MAX_HEAD as u32)
            .max_send_buf_size(MAX_UNSENT)
            .keep_alive_interval(PING.interval)
            .keep_alive_timeout(PING.timeout);
        if tls.session().alpn_protocol() == Some(b"h2".as_slice()) {
            progress.keep_alive(PING);
            http2.keep_alive_timeout(PING_TIMEOUT);
        }
        let stream = Placed { stream: tls, cutoff, _place: self.place.clone() };
        let detected = server::detect(http1, http2, Box::new(stream), service);
        let closed = when_woken(async {
            tokio::select! {
                // What was begun under a certificate that is worth nothing any more does not go on.
                () = distrusted => {
                    tracing::info!(address = %self.address, "closing a connection: its certificate is no longer trusted");
                }
                () = token_nodes.revoked(changes) => {
                    tracing::info!(address = %self.address, "closing a connection: its token is no longer valid");
                }
                () = idle(&traffic, &progress) => tracing::debug!(address = %self.address, "closing an idle connection"),
            }
        });
        let shutdown = when_woken(self.shutdown.cancelled()).fuse();
        tokio::pin!(closed, shutdown);
        let mut connection = tokio::select! {
            biased;
            () = closed.as_mut() => return,
            () = shutdown.as_mut() => return,
            detected = detected => match detected {
                Ok(connection) => connection,
                Err(error) => return tracing::debug!(%error, address = %self.address, "connection ended with an error"),
            },
        };
        loop {
            tokio::select! {
                biased;
                () = closed.as_mut() => return,
                () = shutdown.as_mut() => connection.as_mut().shut_down(),
                result = connection.as_mut() => {
                    if let Err(error) = result {
                        tracing::debug!(%error, address = %self.address, "connection ended with an error");
                    }
                    return;
                }
            }
        }
    }
}

/// Returns when the connection is no longer used. On a thin link, the last response may be on its way long after its request.
async fn idle(traffic: &Traffic, progress: &Progress) {
    traffic.ended().await;
    if progress.has_backlog() {
        progress.within(DELIVERY_TIMEOUT, progress.clone().stalled(PING.timeout)).await;
        Box::pin(traffic.ended()).await;
    }
}

/// What a certificate and an address say of the other side.
fn rank(peer: &PeerCertificate, address: SocketAddr) -> Rank {
    match protocols::identity(peer.clone()) {
        None => Rank::Stranger,
        Some(peer) if peer.server_id().is_some() || peer.node_name().is_some() => Rank::Member,
        Some(_) if address.ip().is_loopback() => Rank::Member,
        Some(_) => Rank::Caller,
    }
}

impl Connection {
    fn judge(&self, tls: &ServerStream) -> PeerCertificate {
        self.shared.authenticator.judge(tls.session().peer_certificates(), clock::now())
    }

    /// Returns when the certificate, if it was good, is so no more: it was revoked, or the client CA replaced. A rejected one
    /// may be good after a step of the clock, so its client must connect again then.
    fn distrusted(
        &self,
        changes: KeyChanges,
        peer: &PeerCertificate,
        tls: &ServerStream,
    ) -> impl Future<Output = ()> + use<> {
        let chain = tls.session().peer_certificates().filter(|_| matches!(peer, PeerCertificate::Verified { .. }));
        let chain: Option<Vec<_>> = chain.map(|chain| chain.iter().map(|der| der.clone().into_owned()).collect());
        let (shared, is_rejected) = (self.shared.clone(), matches!(peer, PeerCertificate::Rejected));
        async move {
            match chain {
                Some(chain) => shared.authenticator.distrusts(changes, &chain, clock::now).await,
                None if is_rejected => Box::pin(async { clock::steps().next().await }).await,
                None => std::future::pending().await,
            }
        }
    }

    /// Gives a connection that is no HTTP to its handler, if the peer's certificate is good.
    async fn hand_over(self, alpn: &[u8], tls: ServerStream, progress: Progress, local: SocketAddr) {
        let changes = self.shared.authenticator.key_changes();
        let (peer, address) = (self.judge(&tls), self.address);
        if !self.shared.protocols.accepts(&peer) {
            return tracing::debug!(address = %self.address, "refused the connection of a server or an agent");
        }
        self.shared.protocols.report(&peer, local, self.address);
        let distrusted = self.distrusted(changes, &peer, &tls);
        let Some(identity) = protocols::identity(peer) else {
            return tracing::debug!(%address, "a connection did not present the required valid client certificate");
        };
        let Some(handler) = self.shared.protocols.handler(alpn, &identity) else { return };
        self.place.promote(Rank::Member);
        drop(self.draining);
        tokio::select! {
            handled = AssertUnwindSafe(handler(tls, progress, identity, address)).catch_unwind() => if handled.is_err() {
                tracing::error!(%address, "the handler of a connection panicked");
            },
            () = distrusted => {
                tracing::info!(%address, "closing a connection: its certificate is no longer trusted");
            }
        }
    }
}

/// What every request of one connection passes before the API sees it.
struct Gate {
    shared: Arc<Shared>,
    peer: PeerCertificate,
    /// For machines that join; they have no certificate yet.
    session: Option<SessionBinding>,
    token_nodes: Arc<TokenNodes>,
    address: SocketAddr,
    place: Arc<ConnectionSlot>,
    traffic: Arc<Traffic>,
    cutoff: Arc<Cutoff>,
    progress: Progress,
}

impl Gate {
    /// An upgraded stream outlives the task of its connection, and must still end with its token.
    fn watch_upgraded(&self) {
        if !self.token_nodes.is_empty() {
            let (tokens, changes) = (self.token_nodes.clone(), self.shared.authenticator.key_changes());
            self.cutoff.clone().after(async move { tokens.revoked(changes).await });
        }
    }

    async fn answer(&self, mut request: Request<Body>, mut service: ApiService) -> Response<Body> {
        if let Some(handler) = self.shared.protocols.unauthenticated_handler(request.uri().path()) {
            if let Err(refusal) = protocols::authorize(&request, &self.peer) {
                return refusal.into_response();
            }
            if let Some(session) = self.session {
                request.extensions_mut().insert(session);
            }
            let answer = AssertUnwindSafe(handler(request, self.peer.clone(), self.address)).catch_unwind();
            // Servers send each other binaries. Nobody else can prolong a request.
            let is_server = protocols::identity(self.peer.clone()).is_some_and(|peer| peer.server_id().is_some());
            let progress = if is_server { self.progress.clone() } else { Progress::default() };
            return match progress.unless_stalled(deadline::LONGEST, answer).await {
                Some(Ok(response)) => response,
                Some(Err(_)) => Status::internal("the request handler panicked").into_response(),
                None => deadline::exceeded().into_response(),
            };
        }
        let now = clock::now();
        if let PeerCertificate::Verified { not_after, .. } = &self.peer {
            crate::metrics::observe_certificate(*not_after, now);
        }
        request.extensions_mut().insert(RemoteAddress(self.address));
        if let Err(refused) = self.enter(&mut request, now).await {
            // The API gives this answer, and records it.
            request.extensions_mut().insert(refused);
        }
        let is_minimal = declines_body(&request);
        // A panic in a handler ends that request alone.
        match AssertUnwindSafe(async { service.call(request).await }).catch_unwind().await {
            Ok(Ok(response)) if is_minimal && response.status().is_success() => response.map(|_| Body::empty()),
            Ok(Ok(response)) => compression::encode(response),
            Ok(Err(never)) => match never {},
            Err(_) => {
                tracing::error!("a request handler panicked");
                let text = "This request caused apiserver to panic. Look in the logs for details.";
                Status::internal(text).into_response()
            }
        }
    }

    /// Size, credentials, impersonation; leaves the identity in the request's extensions.
    async fn enter(&self, request: &mut Request<Body>, now: SystemTime) -> Result<(), Refused> {
        // Extensions are ours alone: hyper puts its upgrade handle there and nothing of the peer's.
        let (headers, path) = (request.headers(), request.uri().path());
        let caller = self.shared.authenticator.authenticate(&self.peer, self.address.ip(), headers, path, now).await;
        let caller = caller.map_err(|why| unauthenticated(why, request))?;
        self.token_nodes.note(caller.user());
        if caller.user().name != SYSTEM_ANONYMOUS {
            self.place.promote(Rank::Caller);
        }
        let refused = |status| Refused { caller: Some(caller.clone()), status };
        let identity = match impersonation::take_headers(request.headers_mut()).map_err(refused)? {
            None => caller.clone(),
            Some(wanted) => {
                let (method, uri) = (request.method().clone(), request.uri().clone());
                Box::pin(self.impersonate(&caller, wanted, method, uri)).await.map_err(refused)?
            }
        };
        // The registry streams its bodies, within the namespace's quota.
        let is_large = declared_length(request.headers()).is_some_and(|length| length > MAX_BODY as u64);
        if is_large && coracle_common::cluster_images::Route::parse(request.uri().path()).is_none() {
            return Err(refused(Status::too_large(format_args!("limit is {MAX_BODY}"))));
        }
        // The credential has done its work; nothing behind this gate can leak it.
        coracle_http::bearer::remove_credential(request.headers_mut());
        request.extensions_mut().insert(identity);
        Ok(())
    }

    async fn impersonate(
        &self,
        caller: &Identity,
        wanted: UserInfo,
        method: Method,
        uri: Uri,
    ) -> Result<Identity, Status> {
        let path = query::decode(uri.path(), false).ok_or_else(|| Status::bad_request("the path cannot be decoded"))?;
        let info = RequestInfo::new(&method, &path, &Query::parse(uri.query())).map_err(Status::bad_request)?;
        let request = info.attributes();
        impersonation::impersonate(caller, wanted, &request, &self.shared.authorizer).await
    }
}

/// The refusal of a request that has no identity. It depends on the request alone, so it reveals nothing of the cluster.
fn unauthenticated(why: Unauthenticated, request: &Request<Body>) -> Refused {
    let uri = request.uri();
    let status = if why == Unauthenticated::Anonymous
        && let Some(path) = query::decode(uri.path(), false)
        && let Ok(info) = RequestInfo::new(request.method(), &path, &Query::parse(uri.query()))
    {
        info.forbidden(&UserInfo::anonymous(), "")
    } else {
        Status::unauthorized()
    };
    Refused { caller: None, status }
}

/// Whether a node does not want the object that it patches. For other users the header is ignored, as in upstream.
fn declines_body(request: &Request<Body>) -> bool {
    request.method() == Method::PATCH
        && request.headers().get(PREFER_MINIMAL.0).is_some_and(|value| value == PREFER_MINIMAL.1)
        && request.extensions().get::<Identity>().is_some_and(|identity| identity.user().as_node().is_some())
}

/// What `Content-Length` says.
pub fn declared_length(headers: &HeaderMap) -> Option<u64> {
    headers.get(header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

#[cfg(test)]
#[path = "listener_tests.rs"]
mod tests;
