//! Streams to the other servers. A server is proved by the name that only its own certificate carries, wherever it is reached;
//! where that is, the consensus engine knows.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use coracle_apimachinery::body::Body;
use coracle_apimachinery::clock;
use coracle_apiserver::transport::protocols;
use coracle_auth::pki::{LeafRequest, LiveKeys, PkiError, Usage, server_name};
use coracle_common::endpoint::{self, Channel};
use coracle_http::Io;
use coracle_http::client::{self, Http1Options};
use coracle_http::progress::{Progress, slack};
use coracle_http::race;
use coracle_http::tls::{self, ClientStream};
use coracle_kubelet::node::address::NodeAddresses;
use coracle_raft::{Dial, Peer};
use coracle_status::member_health::OtherCa;
use futures::future::{BoxFuture, FutureExt};
use http::{Request, Response};
use parking_lot::RwLock;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;

use crate::nat::listing::Referrals;
use crate::nat::offers::Offers;
use crate::nat::paths::Paths;

/// How long TCP may take to connect. TLS then has the same time, and the slack of the link.
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a stream may make no progress. Its handler may have to sync a file to a slow disk.
const STREAM_TIMEOUT: Duration = Duration::from_secs(60);
/// The name that every server's certificate carries.
const ANY_SERVER: &str = "kubernetes";

/// Dials servers under this server's identity.
#[derive(Debug)]
pub struct Peers {
    id: u64,
    tls: RwLock<Option<Tls>>,
    addresses: RwLock<Option<NodeAddresses>>,
    pub(crate) offers: Offers,
    pub(crate) paths: Paths,
    pub(crate) referrals: Referrals,
}

/// The server to connect to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Destination {
    /// Without an ID, any server of the cluster is accepted.
    pub id: Option<u64>,
    pub address: SocketAddr,
}

impl Destination {
    pub fn any(address: SocketAddr) -> Destination {
        Destination { id: None, address }
    }

    pub fn is(self, id: u64, address: SocketAddr) -> bool {
        self.address == address && self.id.is_none_or(|wanted| wanted == id)
    }

    fn name(self) -> io::Result<ServerName<'static>> {
        let name = self.id.map_or_else(|| ANY_SERVER.to_owned(), server_name::dns_name);
        ServerName::try_from(name).map_err(io::Error::other)
    }
}

/// A TCP connection that this server has dialled, after its handshake.
pub(crate) struct Connection {
    pub stream: ClientStream,
    pub progress: Progress,
    pub local: SocketAddr,
    pub remote: SocketAddr,
}

/// What a connection is to carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PeerProtocol {
    Raft,
    Http,
    Callback,
}

struct Tls {
    keys: LiveKeys,
    /// See [`coracle_auth::pki::ClusterKeys::authorities_id`].
    authorities: String,
    raft: Arc<ClientConfig>,
    http: Arc<ClientConfig>,
    callback: Arc<ClientConfig>,
    issued: SystemTime,
    not_after: SystemTime,
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tls").field("not_after", &self.not_after).finish_non_exhaustive()
    }
}

impl Peers {
    /// A dialer without keys: every dial fails until [`Peers::set_keys`].
    pub fn new(id: u64) -> Arc<Peers> {
        Arc::new(Peers {
            id,
            tls: RwLock::default(),
            addresses: RwLock::default(),
            offers: Offers::default(),
            paths: Paths::default(),
            referrals: Referrals::default(),
        })
    }

    /// From now on each new connection confirms its local address.
    pub fn report_to(&self, addresses: NodeAddresses) {
        *self.addresses.write() = Some(addresses);
    }

    /// From now on dials show a certificate by these keys.
    ///
    /// # Errors
    /// The keys are of no use to TLS.
    pub fn set_keys(&self, keys: impl Into<LiveKeys>) -> Result<(), PkiError> {
        *self.tls.write() = Some(self.make(keys.into())?);
        Ok(())
    }

    /// Makes the certificate anew.
    ///
    /// # Errors
    /// It cannot be issued.
    pub fn renew(&self) -> Result<(), PkiError> {
        let keys = self.tls.read().as_ref().map(|tls| tls.keys.clone());
        keys.map_or(Ok(()), |keys| self.set_keys(keys))
    }

    /// Makes the certificate anew when two thirds of its life are over, or when other authorities sign or are trusted.
    ///
    /// # Errors
    /// It cannot be issued.
    pub fn renew_if_due(&self) -> Result<(), PkiError> {
        let due = self.tls.read().as_ref().is_some_and(|tls| {
            let life = tls.not_after.duration_since(tls.issued).unwrap_or_default();
            clock::now() > tls.issued + life * 2 / 3 || tls.authorities != tls.keys.current().authorities_id()
        });
        if due { self.renew() } else { Ok(()) }
    }

    /// When this server's client certificate ends.
    pub fn not_after(&self) -> Option<SystemTime> {
        self.tls.read().as_ref().map(|tls| tls.not_after)
    }

    fn make(&self, live: LiveKeys) -> Result<Tls, PkiError> {
        let keys = live.current();
        let now = clock::now();
        let user = server_name::user(self.id);
        let request = LeafRequest {
            common_name: &user,
            organization: Some(server_name::GROUP),
            names: &[],
            usage: Usage::Client,
        };
        let leaf = keys.client_ca.issue_own(&request, None, now)?;
        let mut roots = rustls::RootCertStore::empty();
        for authority in keys.server_roots() {
            roots.add(authority.certificate().clone()).map_err(PkiError::Tls)?;
        }
        let chain = [vec![leaf.certificate.clone()], keys.client_intermediates()].concat();
        let provider = Arc::new(coracle_http::tls::provider());
        let mut raft = ClientConfig::builder_with_details(provider, Arc::new(tls::CredentialTime))
            .with_safe_default_protocol_versions()
            .map_err(PkiError::Tls)?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, leaf.key_der())
            .map_err(PkiError::Tls)?;
        // A resumed session would go on with the certificate of before a renewal.
        raft.resumption = rustls::client::Resumption::disabled();
        let mut callback = raft.clone();
        callback.alpn_protocols = vec![protocols::CALLBACK.to_vec()];
        // The search for a peer also reaches other servers, which would take its name for a sign of their reinstallation.
        callback.enable_sni = false;
        let mut http = raft.clone();
        raft.alpn_protocols = vec![protocols::PEER.to_vec()];
        http.alpn_protocols = vec![b"http/1.1".to_vec()];
        let (raft, http) = (Arc::new(raft), Arc::new(http));
        let authorities = keys.authorities_id();
        Ok(Tls {
            keys: live,
            authorities,
            raft,
            http,
            callback: Arc::new(callback),
            issued: now,
            not_after: leaf.not_after,
        })
    }

    fn config(&self, speaks: PeerProtocol) -> io::Result<Arc<ClientConfig>> {
        if let Err(error) = self.renew_if_due() {
            tracing::error!(%error, "failed to renew the peer certificate");
        }
        let tls = self.tls.read();
        let tls = tls.as_ref().ok_or_else(|| io::Error::other("this server has no keys yet"))?;
        Ok(match speaks {
            PeerProtocol::Raft => tls.raft.clone(),
            PeerProtocol::Http => tls.http.clone(),
            PeerProtocol::Callback => tls.callback.clone(),
        })
    }

    async fn reach(&self, id: u64, address: &str, speaks: PeerProtocol) -> io::Result<(ClientStream, Progress)> {
        let address: SocketAddr = address.parse().map_err(io::Error::other)?;
        self.connect(Destination { id: Some(id), address }, speaks).boxed().await
    }

    /// Without an offer, the result of the dial is not delayed: Raft takes a refusal for the death of its leader.
    async fn connect(&self, to: Destination, speaks: PeerProtocol) -> io::Result<(ClientStream, Progress)> {
        let dial = |address: SocketAddr| self.dial(Destination { address, ..to }, speaks).boxed();
        let aliases: Vec<_> = self.paths.aliases(to).into_iter().map(dial).collect();
        let callback = async {
            tokio::time::sleep(race::HEAD_START).await;
            self.offers.wait_for(to).await;
            self.connect_by_callback(to, speaks).await
        };
        let dialled = tokio::select! {
            biased;
            dialled = race::first_success(dial(to.address), aliases) => dialled,
            Ok(connected) = callback => return Ok(connected),
        };
        let connection = match dialled {
            Ok(connection) => connection,
            Err(error) => return self.connect_by_callback(to, speaks).await.map_err(|_| error),
        };
        if let Some(id) = to.id {
            self.paths.update(id, |path| {
                path.calls_back = false;
                if connection.remote == to.address {
                    path.alias = None;
                }
            });
        }
        Ok((connection.stream, connection.progress))
    }

    async fn connect_by_callback(&self, to: Destination, speaks: PeerProtocol) -> io::Result<(ClientStream, Progress)> {
        let (stream, progress) = self.offers.request_callback(to).await?;
        let stream = handshake(self.config(speaks)?, to, stream, DIAL_TIMEOUT + progress.slack()).await?;
        if let Some(id) = to.id
            && !self.paths.update(id, |path| std::mem::replace(&mut path.calls_back, true))
        {
            tracing::info!(address = %to.address, "reaching a server over the connections that it dials");
        }
        Ok((stream, progress))
    }

    /// A connection for an offer or a callback, to exactly this address.
    pub(crate) async fn dial_for_callbacks(&self, id: u64, address: SocketAddr) -> io::Result<Connection> {
        self.dial(Destination { id: Some(id), address }, PeerProtocol::Callback).await
    }

    async fn dial(&self, to: Destination, speaks: PeerProtocol) -> io::Result<Connection> {
        let config = self.config(speaks)?;
        let begun = tokio::time::Instant::now();
        let connected = tokio::time::timeout(DIAL_TIMEOUT, TcpStream::connect(to.address)).await;
        let stream = connected.map_err(|_| timed_out(DIAL_TIMEOUT))??;
        coracle_http::minimize_latency(&stream)?;
        let local = stream.local_addr()?;
        let progress = Progress::default();
        let stream = handshake(config, to, progress.attach(stream), DIAL_TIMEOUT + slack(begun.elapsed())).await?;
        if let Some(addresses) = self.addresses.read().as_ref() {
            addresses.confirm(local, to.address);
        }
        Ok(Connection { stream, progress, local, remote: to.address })
    }

    /// Whether a client that connects to `name` accepts the certificate of the server with this id.
    pub(crate) async fn covers(&self, id: u64, address: &str, name: &ServerName<'_>) -> io::Result<bool> {
        let (stream, _) = self.reach(id, address, PeerProtocol::Http).await?;
        let leaf = stream.session().peer_certificates().and_then(|chain| chain.first());
        let leaf = leaf.ok_or_else(|| io::Error::other("it has shown no certificate"))?;
        let leaf = rustls::server::ParsedCertificate::try_from(leaf).map_err(io::Error::other)?;
        Ok(rustls::client::verify_server_name(&leaf, name).is_ok())
    }

    /// The way to the server with this id, for an [`endpoint`].
    pub fn to<'a>(&'a self, id: u64, address: &'a str) -> Channel<'a> {
        async move { Ok(connection(self.reach(id, address, PeerProtocol::Http).await?)) }.boxed()
    }

    /// As [`Peers::to`], also to whichever server of the cluster is at an address.
    pub(crate) fn at(&self, to: Destination) -> Channel<'_> {
        async move { Ok(connection(self.connect(to, PeerProtocol::Http).await?)) }.boxed()
    }

    /// A request whose body and response may be long. The response's body keeps the connection.
    pub(crate) async fn stream(&self, id: u64, address: &str, request: Request<Body>) -> io::Result<Response<Body>> {
        let endpoint::Connection { progress, send, .. } =
            connection(self.reach(id, address, PeerProtocol::Http).await?);
        progress.unless_stalled(STREAM_TIMEOUT, send(request)).await.ok_or_else(|| timed_out(STREAM_TIMEOUT))?
    }
}

/// For one HTTP/1.1 request. The body of the response keeps the connection.
fn connection((stream, progress): (ClientStream, Progress)) -> endpoint::Connection {
    let send = |request| {
        async move {
            let sent = client::http1_once(Http1Options::new(), stream, request);
            let (response, connection) = sent.await.map_err(io::Error::other)?;
            Ok(response.map(|body| Body::new(body).holding(connection)))
        }
        .boxed()
    };
    endpoint::Connection { host: ANY_SERVER, progress, send: Box::new(send) }
}

async fn handshake(
    config: Arc<ClientConfig>,
    to: Destination,
    stream: Io,
    limit: Duration,
) -> io::Result<ClientStream> {
    let handshake = tls::connect(config.clone(), to.name()?, stream);
    let stream = tokio::time::timeout(limit, handshake).await.map_err(|_| timed_out(limit))?.map_err(name_other_ca)?;
    if stream.session().alpn_protocol() != config.alpn_protocols.first().map(Vec::as_slice) {
        return Err(io::Error::other("it does not support the peer protocol"));
    }
    Ok(stream)
}

fn timed_out(limit: Duration) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("no response within {} s", limit.as_secs()))
}

fn name_other_ca(error: io::Error) -> io::Error {
    let of_tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match of_tls {
        Some(rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer)) => io::Error::other(OtherCa),
        _ => tls::ClocksDiffer::explain(error),
    }
}

/// [`Peers`] as the consensus engine dials.
#[derive(Clone, Debug)]
pub struct RaftDialer(pub Arc<Peers>);

impl Dial for RaftDialer {
    fn dial(&self, peer: &Peer) -> BoxFuture<'static, io::Result<Io>> {
        let (peers, peer) = (self.0.clone(), peer.clone());
        Box::pin(async move {
            let (stream, _) = peers.reach(peer.id, &peer.address, PeerProtocol::Raft).await?;
            Ok(stream as Io)
        })
    }
}
