//! TLS to one server. Every server is verified by the cluster's CA under a name that each of them carries, so that an
//! address may change, be a load balancer's or be translated on the way.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_common::dns::resolve::{ResolveError, Resolver};
use coracle_common::join::protocol::SERVER_NAME;
use coracle_http::progress::Progress;
use coracle_http::tls::{self, ClientStream};
use coracle_kubelet::node::address::NodeAddresses;
use parking_lot::RwLock;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;

use super::identity::NodeIdentity;

/// How long TCP and TLS may take together on a fast link.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// What is to be spoken after the handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// The API, HTTP/2.
    Api,
    /// The tunnel.
    Link,
}

/// Why there is no connection.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// No address.
    #[error(transparent)]
    Resolve(#[from] ResolveError),
    /// TCP or TLS failed.
    #[error("connect to {address}")]
    Connect {
        /// Where.
        address: SocketAddr,
        /// What the kernel or TLS said.
        #[source]
        source: std::io::Error,
    },
    /// Silence.
    #[error("{0} did not respond within 5 s")]
    Timeout(String),
    /// Its certificate is by a CA that this node does not know.
    #[error(
        "{0} presented a certificate from a CA that this node does not trust: the cluster's CAs were replaced while \
         this node was offline, or the server belongs to another cluster"
    )]
    OtherCa(SocketAddr),
    /// Its certificate is not valid by this machine's time.
    #[error("connect to {0}")]
    Clocks(SocketAddr, #[source] tls::ClocksDiffer),
    /// It speaks something else.
    #[error("{0} does not support the protocol; check that it is a Coracle server of this version")]
    Protocol(SocketAddr),
}

/// Dials servers under the node's identity. Cheap to clone.
#[derive(Clone)]
pub struct Dialer {
    tls: Arc<RwLock<Tls>>,
    identity: NodeIdentity,
    resolver: Resolver,
    addresses: Arc<RwLock<Option<NodeAddresses>>>,
}

struct Tls {
    api: Arc<ClientConfig>,
    link: Arc<ClientConfig>,
}

impl Dialer {
    /// Trusts servers whose certificate one of `roots` has signed.
    ///
    /// # Errors
    /// A root is no certificate.
    pub fn new(
        roots: &[CertificateDer<'static>],
        identity: NodeIdentity,
        resolver: Resolver,
    ) -> Result<Dialer, rustls::Error> {
        let tls = Arc::new(RwLock::new(Tls::new(roots, &identity)?));
        Ok(Dialer { tls, identity, resolver, addresses: Arc::default() })
    }

    /// From now on each new connection confirms its local address.
    pub fn report_to(&self, addresses: NodeAddresses) {
        *self.addresses.write() = Some(addresses);
    }

    /// From now on new connections trust these roots instead.
    ///
    /// # Errors
    /// A root is no certificate.
    pub fn trust(&self, roots: &[CertificateDer<'static>]) -> Result<(), rustls::Error> {
        *self.tls.write() = Tls::new(roots, &self.identity)?;
        Ok(())
    }

    /// Whose certificate is shown.
    #[must_use]
    pub fn identity(&self) -> &NodeIdentity {
        &self.identity
    }

    /// A connection to `address` for a client that speaks TLS itself.
    pub(super) async fn dial_tcp(&self, address: &str) -> std::io::Result<TcpStream> {
        let mut outcome = Err(std::io::ErrorKind::NotFound.into());
        for ip in self.resolver.resolve(address).await.map_err(std::io::Error::other)? {
            let connected = tokio::time::timeout(DIAL_TIMEOUT, TcpStream::connect(ip)).await;
            outcome = connected.unwrap_or_else(|elapsed| Err(elapsed.into()));
            if outcome.is_ok() {
                break;
            }
        }
        outcome
    }

    /// A connection to `address` (`host:port`) after its handshake.
    ///
    /// # Errors
    /// See [`DialError`].
    pub async fn dial(&self, address: &str, protocol: Protocol) -> Result<(ClientStream, Progress), DialError> {
        let config = match protocol {
            Protocol::Api => self.tls.read().api.clone(),
            Protocol::Link => self.tls.read().link.clone(),
        };
        let progress = Progress::default();
        let work = async {
            let mut failed = ResolveError::Unknown(address.to_owned()).into();
            for ip in self.resolver.resolve(address).await? {
                match connect(&config, ip, &progress).await {
                    Ok((stream, local)) => {
                        if let Some(addresses) = self.addresses.read().as_ref() {
                            addresses.confirm(local, ip);
                        }
                        return Ok((stream, progress.clone()));
                    }
                    Err(error) => failed = error,
                }
            }
            Err(failed)
        };
        let timeout = || Err(DialError::Timeout(address.to_owned()));
        progress.within(DIAL_TIMEOUT, work).await.unwrap_or_else(timeout)
    }
}

impl Tls {
    fn new(roots: &[CertificateDer<'static>], identity: &NodeIdentity) -> Result<Tls, rustls::Error> {
        let mut store = RootCertStore::empty();
        for root in roots {
            store.add(root.clone())?;
        }
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut api = ClientConfig::builder_with_details(provider, Arc::new(tls::CredentialTime))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(store)
            .with_client_cert_resolver(Arc::new(identity.clone()));
        // A resumed session would go on with the certificate of before a renewal.
        api.resumption = rustls::client::Resumption::disabled();
        let mut link = api.clone();
        api.alpn_protocols = vec![b"h2".to_vec()];
        link.alpn_protocols = vec![b"coracle-link/1".to_vec()];
        Ok(Tls { api: Arc::new(api), link: Arc::new(link) })
    }
}

/// Returns the stream and its local address.
async fn connect(
    config: &Arc<ClientConfig>,
    address: SocketAddr,
    progress: &Progress,
) -> Result<(ClientStream, SocketAddr), DialError> {
    let failed = |source| DialError::Connect { address, source };
    let stream = TcpStream::connect(address).await.map_err(failed)?;
    coracle_http::minimize_latency(&stream).map_err(failed)?;
    let local = stream.local_addr().map_err(failed)?;
    let name = ServerName::try_from(SERVER_NAME).map_err(|error| failed(std::io::Error::other(error)))?;
    let stream = tls::connect(config.clone(), name, progress.attach(stream)).await;
    if let Some(cause) = stream.as_ref().err().and_then(tls::ClocksDiffer::of) {
        return Err(DialError::Clocks(address, cause));
    }
    let stream =
        stream.map_err(|error| if is_of_other_ca(&error) { DialError::OtherCa(address) } else { failed(error) })?;
    let agreed = stream.session().alpn_protocol();
    if agreed != config.alpn_protocols.first().map(Vec::as_slice) {
        return Err(DialError::Protocol(address));
    }
    Ok((stream, local))
}

fn is_of_other_ca(error: &std::io::Error) -> bool {
    let of_tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    matches!(of_tls, Some(rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer)))
}
