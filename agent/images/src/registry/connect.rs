//! Connections for pulls: direct or through a proxy, with or without TLS.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::error_chain::explain;
use coracle_common::dns::resolve::Resolver;
use coracle_http::tls::HandshakeError;
use futures::future::BoxFuture;
use http::header::{HOST, PROXY_AUTHORIZATION, USER_AGENT};
use http::{Request, StatusCode, Uri};
use http_body_util::Empty;
use hyper_util::client::legacy::connect::proxy::SocksV5;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tower::{Service, ServiceExt};
use url::Url;

use super::addresses::{AddressScope, Names, host_and_port};
use super::proxy::{Protocol, Proxies, Proxy};

/// How this program introduces itself to registries and proxies.
pub(super) const AGENT: &str = concat!("coracle/", env!("CARGO_PKG_VERSION"));
/// For TCP; the addresses of a name share it.
const DIAL_TIMEOUT: Duration = Duration::from_secs(20);
/// For everything up to the end of the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(25);

/// Why there is no connection.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectError {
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

trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// An established connection.
pub(super) struct Stream {
    io: Box<dyn Io>,
    /// It ends at a proxy that forwards plain requests, which therefore carry whole URLs.
    forwarded: bool,
    peer: Peer,
}

/// The address that a response came from, as its extension; none behind a proxy.
#[derive(Clone, Copy)]
pub(super) struct Peer(pub Option<IpAddr>);

/// Opens connections to the addresses of one [`AddressScope`].
#[derive(Clone)]
pub(super) struct Connector {
    direct: HttpConnector<Names>,
    /// The administrator's proxy may be at any address.
    to_proxy: HttpConnector<Names>,
    proxies: Arc<Proxies>,
    tls: TlsConnector,
}

impl Connector {
    pub(super) fn new(resolver: &Resolver, reach: AddressScope, proxies: Arc<Proxies>, tls: Arc<ClientConfig>) -> Self {
        let tcp = |reach| {
            let mut tcp = HttpConnector::new_with_resolver(Names { resolver: resolver.clone(), reach });
            tcp.set_connect_timeout(Some(DIAL_TIMEOUT));
            tcp.set_nodelay(true);
            tcp
        };
        Self { direct: tcp(reach), to_proxy: tcp(AddressScope::Named), proxies, tls: tls.into() }
    }

    async fn connect(self, uri: Uri) -> Result<Stream, ConnectError> {
        let url = Url::parse(&uri.to_string()).map_err(failed)?;
        let (target, secure) = (host_and_port(&url), url.scheme() == "https");
        let mut peer = Peer(None);
        let io: Box<dyn Io> = match self.proxies.find(&url).map_err(failed)? {
            None => {
                let tcp = dial(&self.direct, &target).await?;
                peer = Peer(tcp.peer_addr().ok().map(|address| address.ip()));
                tcp
            }
            Some(proxy) if proxy.protocol == Protocol::Socks5 => self.socks(proxy, &target).await?,
            Some(proxy) => {
                let io = self.open_proxy(proxy).await.map_err(|error| ConnectError::Proxy(Box::new(error)))?;
                if !secure {
                    return Ok(Stream { io, forwarded: true, peer });
                }
                tunnel(io, proxy, &target).await?
            }
        };
        Ok(Stream { io: if secure { self.handshake(io, &target).await? } else { io }, forwarded: false, peer })
    }

    async fn open_proxy(&self, proxy: &Proxy) -> Result<Box<dyn Io>, ConnectError> {
        let io: Box<dyn Io> = dial(&self.to_proxy, &proxy.address).await?;
        if proxy.protocol == Protocol::Https { self.handshake(io, &proxy.address).await } else { Ok(io) }
    }

    async fn socks(&self, proxy: &Proxy, target: &str) -> Result<Box<dyn Io>, ConnectError> {
        let mut socks = SocksV5::new(tcp_uri(&proxy.address)?, self.to_proxy.clone());
        if let Some(credentials) = &proxy.credentials {
            socks = socks.with_auth(credentials.username.clone(), credentials.secret.clone());
        }
        Ok(Box::new(socks.oneshot(tcp_uri(target)?).await.map_err(failed)?.into_inner()))
    }

    async fn handshake(&self, io: Box<dyn Io>, address: &str) -> Result<Box<dyn Io>, ConnectError> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_owned()).map_err(failed)?;
        Ok(Box::new(self.tls.connect(name, io).await.map_err(|error| ConnectError::Tls(error.into()))?))
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = ConnectError;
    type Future = BoxFuture<'static, Result<Self::Response, ConnectError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), ConnectError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connecting = tokio::time::timeout(CONNECT_TIMEOUT, self.clone().connect(uri));
        Box::pin(async move { connecting.await.unwrap_or(Err(ConnectError::Timeout)).map(TokioIo::new) })
    }
}

fn failed<E: std::error::Error>(error: E) -> ConnectError {
    ConnectError::Dial(explain(&error))
}

/// The form in which hyper's connectors take `host:port`.
fn tcp_uri(address: &str) -> Result<Uri, ConnectError> {
    format!("http://{address}").parse().map_err(failed::<http::uri::InvalidUri>)
}

async fn dial(tcp: &HttpConnector<Names>, address: &str) -> Result<Box<TcpStream>, ConnectError> {
    Ok(Box::new(tcp.clone().oneshot(tcp_uri(address)?).await.map_err(failed)?.into_inner()))
}

/// `CONNECT`. hyper-util's own tunnel does not report the status of a refusal.
async fn tunnel(io: Box<dyn Io>, proxy: &Proxy, target: &str) -> Result<Box<dyn Io>, ConnectError> {
    let mut request = Request::connect(target).header(HOST, target).header(USER_AGENT, AGENT);
    if let Some(credentials) = &proxy.credentials {
        request = request.header(PROXY_AUTHORIZATION, credentials.basic());
    }
    let request = request.body(Empty::<Bytes>::new()).map_err(failed)?;
    let mut builder = hyper::client::conn::http1::Builder::new();
    let (mut sender, connection) =
        builder.title_case_headers(true).handshake(TokioIo::new(io)).await.map_err(failed)?;
    tokio::spawn(connection.with_upgrades());
    let response = sender.send_request(request).await.map_err(failed)?;
    if !response.status().is_success() {
        return Err(ConnectError::Refused(response.status()));
    }
    Ok(Box::new(TokioIo::new(hyper::upgrade::on(response).await.map_err(failed)?)))
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        Connected::new().proxy(self.forwarded).extra(self.peer)
    }
}

impl AsyncRead for Stream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
