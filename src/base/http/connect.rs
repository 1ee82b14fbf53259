//! From a URL to a stream: direct or through a proxy, with or without TLS.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::error_chain::explain;
use futures::future::BoxFuture;
use http::header::{HOST, PROXY_AUTHORIZATION, USER_AGENT};
use http::{Request, StatusCode, Uri};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::client::legacy::connect::proxy::SocksV5;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tower::{Service, ServiceExt};
use url::Url;

use crate::addresses::host_and_port;
use crate::client::{self, Http1Options};
use crate::io::{Io, Transport};
use crate::progress::Progress;
use crate::proxy::{Protocol, Proxies, Proxy};
use crate::tls::{self, HandshakeError};

/// How this program introduces itself to servers and proxies.
pub(crate) const AGENT: &str = concat!("coracle/", env!("CARGO_PKG_VERSION"));
/// For TCP; the addresses of a name share it.
const DIAL_TIMEOUT: Duration = Duration::from_secs(20);
/// For everything up to the end of the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(25);

/// Why there is no connection.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("{0}")]
    Dial(String),
    #[error("timed out while connecting")]
    Timeout,
    #[error("cannot connect to the proxy: {0}")]
    Proxy(Box<ConnectError>),
    #[error("the proxy refused to connect: {0}")]
    Refused(StatusCode),
    #[error("{0}")]
    Tls(HandshakeError),
}

/// Name resolution, which a static binary cannot leave to the C library.
pub trait Resolve: Send + Sync {
    /// The addresses of a host, the better ones first.
    fn addresses<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<IpAddr>>>;
}

/// The address that a response came from, as its extension; none behind a proxy.
#[derive(Clone, Copy)]
pub struct Peer(pub Option<IpAddr>);

/// Opens connections.
#[derive(Clone)]
pub struct Connector {
    direct: HttpConnector<Names>,
    /// The administrator's proxy may be at any address.
    to_proxy: HttpConnector<Names>,
    pub(crate) proxies: Arc<Proxies>,
    tls: Arc<ClientConfig>,
    /// Replaces the URL's host in the TLS handshake with the server.
    pub(crate) server_name: Option<ServerName<'static>>,
    timeout: Duration,
    /// Measures the latest connection. A pool uses a new one for each.
    progress: Progress,
}

impl Connector {
    /// As in Go, `tls` also applies to an `https://` proxy.
    pub fn new(resolver: Arc<dyn Resolve>, proxies: Arc<Proxies>, tls: Arc<ClientConfig>) -> Self {
        let direct = tcp(resolver);
        Self {
            to_proxy: direct.clone(),
            direct,
            proxies,
            tls,
            server_name: None,
            timeout: CONNECT_TIMEOUT,
            progress: Progress::default(),
        }
    }

    /// Resolves the names of servers, but not those of proxies, with a resolver that withholds forbidden addresses.
    #[must_use]
    pub fn restricted(self, resolver: Arc<dyn Resolve>) -> Self {
        Self { direct: tcp(resolver), ..self }
    }

    /// Replaces the timeout for everything up to the end of the TLS handshake.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// A stream through `proxy` to `host:port`, without TLS to that server. The proxy resolves the name.
    pub fn tunnel<'a>(&'a self, proxy: &'a Proxy, target: &'a str) -> BoxFuture<'a, Result<Io, ConnectError>> {
        let opening = async move {
            match proxy.protocol {
                Protocol::Socks5 => self.socks(proxy, target).await,
                Protocol::Http | Protocol::Https => request_tunnel(self.open_proxy(proxy).await?, proxy, target).await,
            }
        };
        Box::pin(async move { tokio::time::timeout(self.timeout, opening).await.unwrap_or(Err(ConnectError::Timeout)) })
    }

    async fn connect(mut self, uri: Uri) -> Result<Transport, ConnectError> {
        self.progress = Progress::default();
        let progress = Some(self.progress.clone());
        let url = Url::parse(&uri.to_string()).map_err(failed)?;
        let (target, mut peer) = (host_and_port(&url), None);
        let mut io: Io = match self.proxies.find(&url).map_err(failed)? {
            None => {
                let tcp = dial(&self.direct, &target).await?;
                peer = tcp.peer_addr().ok().map(|address| address.ip());
                self.progress.attach(tcp)
            }
            Some(proxy) if proxy.forwards(&url) => {
                return Ok(Transport { forwarded: true, progress, ..Transport::new(self.open_proxy(proxy).await?) });
            }
            Some(proxy) => self.tunnel(proxy, &target).await?,
        };
        if url.scheme() == "https" {
            let name = self.server_name.clone().map_or_else(|| server_name(&target), Ok)?;
            io = self.handshake(io, name).await?;
        }
        Ok(Transport { peer, progress, ..Transport::new(io) })
    }

    async fn open_proxy(&self, proxy: &Proxy) -> Result<Io, ConnectError> {
        let of_proxy = |error| ConnectError::Proxy(Box::new(error));
        let io = self.progress.attach(dial(&self.to_proxy, &proxy.address).await.map_err(of_proxy)?);
        if proxy.protocol != Protocol::Https {
            return Ok(io);
        }
        self.handshake(io, server_name(&proxy.address).map_err(of_proxy)?).await.map_err(of_proxy)
    }

    async fn socks(&self, proxy: &Proxy, target: &str) -> Result<Io, ConnectError> {
        let mut socks = SocksV5::new(tcp_uri(&proxy.address)?, self.to_proxy.clone());
        if let Some(credentials) = &proxy.credentials {
            socks = socks.with_auth(credentials.username.clone(), credentials.secret.clone());
        }
        Ok(self.progress.attach(socks.oneshot(tcp_uri(target)?).await.map_err(failed)?.into_inner()))
    }

    async fn handshake(&self, io: Io, name: ServerName<'static>) -> Result<Io, ConnectError> {
        match tls::connect(self.tls.clone(), name, io).await {
            Ok(stream) => Ok(stream),
            Err(error) => Err(ConnectError::Tls(error.into())),
        }
    }
}

/// A [`Connector`] as hyper's pool calls it.
#[derive(Clone)]
pub(crate) struct PoolConnector(pub Connector);

impl Service<Uri> for PoolConnector {
    type Response = TokioIo<Transport>;
    type Error = ConnectError;
    type Future = BoxFuture<'static, Result<Self::Response, ConnectError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), ConnectError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connecting = tokio::time::timeout(self.0.timeout, self.0.clone().connect(uri));
        Box::pin(async move { connecting.await.unwrap_or(Err(ConnectError::Timeout)).map(TokioIo::new) })
    }
}

/// A [`Resolve`] as hyper's connector calls it.
#[derive(Clone)]
struct Names(Arc<dyn Resolve>);

impl Service<Name> for Names {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let resolver = self.0.clone();
        Box::pin(async move {
            let found = resolver.addresses(name.as_str()).await?;
            // Port 0 stands for the URL's.
            Ok(found.into_iter().map(|ip| SocketAddr::new(ip, 0)).collect::<Vec<_>>().into_iter())
        })
    }
}

fn tcp(resolver: Arc<dyn Resolve>) -> HttpConnector<Names> {
    let mut tcp = HttpConnector::new_with_resolver(Names(resolver));
    tcp.set_connect_timeout(Some(DIAL_TIMEOUT));
    tcp.set_nodelay(true);
    tcp
}

fn server_name(address: &str) -> Result<ServerName<'static>, ConnectError> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    ServerName::try_from(host.to_owned()).map_err(failed)
}

fn failed<E: std::error::Error>(error: E) -> ConnectError {
    ConnectError::Dial(explain(&error))
}

/// The form in which hyper's connectors take `host:port`.
fn tcp_uri(address: &str) -> Result<Uri, ConnectError> {
    format!("http://{address}").parse().map_err(failed::<http::uri::InvalidUri>)
}

async fn dial(tcp: &HttpConnector<Names>, address: &str) -> Result<TcpStream, ConnectError> {
    Ok(tcp.clone().oneshot(tcp_uri(address)?).await.map_err(failed)?.into_inner())
}

/// `CONNECT`. hyper-util's own tunnel does not report the status of a refusal.
async fn request_tunnel(io: Io, proxy: &Proxy, target: &str) -> Result<Io, ConnectError> {
    let mut request = Request::connect(target).header(HOST, target).header(USER_AGENT, AGENT);
    if let Some(authorization) = proxy.authorization() {
        request = request.header(PROXY_AUTHORIZATION, authorization);
    }
    let request = request.body(Body::empty()).map_err(failed)?;
    let mut options = Http1Options::new();
    options.title_case_headers(true);
    let (response, _connection) = client::http1_once(options, io, request).await.map_err(failed)?;
    if !response.status().is_success() {
        return Err(ConnectError::Refused(response.status()));
    }
    Ok(Box::new(TokioIo::new(hyper::upgrade::on(response).await.map_err(failed)?)))
}
