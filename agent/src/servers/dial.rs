//! TLS to one server. Every server is verified by the cluster's CA under a name that each of them carries, so that an
//! address may change, be a load balancer's or be translated on the way.
//!
//! A server whose own address does not respond is sought at its external addresses and at those that the administrator has
//! given. There it must also prove its own name, so that a tunnel never ends at another server.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::traffic;
use coracle_common::dns::resolve::{ResolveError, Resolver};
use coracle_common::join::protocol::SERVER_NAME;
use coracle_http::progress::Progress;
use coracle_http::race;
use coracle_http::tls::{self, ClientStream};
use coracle_kubelet::node::address::NodeAddresses;
use coracle_kubelet::node::metering::Metering;
use futures::FutureExt;
use parking_lot::{Mutex, RwLock};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;

use super::identity::NodeIdentity;
use super::list::ServerList;
use super::routes::Routes;

/// How long TCP and TLS may take together on a fast link.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// What is to be spoken after the handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// The API, HTTP/2.
    Api,
    /// The tunnel.
    Link,
    /// Datagrams for other nodes.
    Relay,
    /// The tunnel of a metered agent, or the usual one if the server has no other.
    MeteredLink,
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
    /// It is set on an agent with `--metered`.
    pub metering: Option<Metering>,
    tls: Arc<RwLock<Tls>>,
    identity: NodeIdentity,
    resolver: Resolver,
    list: Option<ServerList>,
    routes: Arc<Mutex<Routes>>,
    addresses: Arc<RwLock<Option<NodeAddresses>>>,
}

struct Connection {
    stream: ClientStream,
    progress: Progress,
    remote: SocketAddr,
}

struct Tls {
    api: Arc<ClientConfig>,
    link: Arc<ClientConfig>,
    relay: Arc<ClientConfig>,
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
        Ok(Dialer {
            metering: None,
            tls,
            identity,
            resolver,
            list: None,
            routes: Arc::default(),
            addresses: Arc::default(),
        })
    }

    /// From now on each new connection confirms its local address.
    pub fn report_to(&self, addresses: NodeAddresses) {
        *self.addresses.write() = Some(addresses);
    }

    /// A dialer that also uses the other addresses of the servers in `list`.
    #[must_use]
    pub fn with_aliases(self, list: ServerList) -> Dialer {
        Dialer { list: Some(list), ..self }
    }

    /// The address at which a server was last reached, if that is not its own.
    #[must_use]
    pub fn reached_at(&self, server: &str) -> Option<SocketAddr> {
        self.routes.lock().alias_in_use(server)
    }

    /// From now on new connections trust these roots instead.
    ///
    /// # Errors
    /// A root is no certificate.
    pub fn trust(&self, roots: &[CertificateDer<'static>]) -> Result<(), rustls::Error> {
        *self.tls.write() = Tls::new(roots, &self.identity)?;
        Ok(())
    }

    /// Whether the agent runs with `--metered`.
    #[must_use]
    pub fn is_metered(&self) -> bool {
        self.metering.is_some()
    }

    /// Whose certificate is shown.
    #[must_use]
    pub fn identity(&self) -> &NodeIdentity {
        &self.identity
    }

    /// A connection to `address` for a client that speaks TLS itself.
    pub(super) async fn dial_tcp(&self, address: &str) -> std::io::Result<TcpStream> {
        let mut outcome = Err(std::io::ErrorKind::NotFound.into());
        let address = self.reached_at(address).map_or_else(|| address.to_owned(), |alias| alias.to_string());
        for ip in self.resolver.resolve(&address).await.map_err(std::io::Error::other)? {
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
            Protocol::Relay => self.tls.read().relay.clone(),
            Protocol::MeteredLink => {
                let mut config = ClientConfig::clone(&self.tls.read().link);
                config.alpn_protocols = vec![coracle_common::link::METERED_ALPN.to_vec()];
                Arc::new(config)
            }
        };
        let connection = self.reach(address, &config).boxed().await?;
        Ok((connection.stream, connection.progress))
    }

    async fn reach(&self, server: &str, config: &Arc<ClientConfig>) -> Result<Connection, DialError> {
        let Some((list, alias)) = self.list.as_ref().and_then(|list| Some((list, list.alias(server)?))) else {
            return self.dial_at(server, SERVER_NAME, config).await;
        };
        let mut others: Vec<String> = Vec::new();
        if self.routes.lock().needs_aliases(server) {
            others.extend(alias.external.iter().map(ToString::to_string));
            others.extend(list.unlisted());
            others.retain(|other| other != server);
        }
        // A witness in this network may have the same private address.
        let name = if others.is_empty() { SERVER_NAME } else { alias.name.as_str() };
        let attempts: Vec<_> = others.iter().map(|other| self.dial_at(other, &alias.name, config).boxed()).collect();
        let result = race::first_success(self.dial_at(server, name, config).boxed(), attempts).await;
        if result.as_ref().is_err_and(is_other_server) {
            // The name is outdated if the server was reinstalled or restored.
            self.routes.lock().forget_alias(server);
            return self.dial_at(server, SERVER_NAME, config).await;
        }
        let mut routes = self.routes.lock();
        match &result {
            Ok(it) if server.parse::<SocketAddr>() != Ok(it.remote) => routes.record_success(server, Some(it.remote)),
            Ok(_) => routes.record_success(server, None),
            Err(_) => routes.record_failure(server),
        }
        result
    }

    async fn dial_at(&self, address: &str, name: &str, config: &Arc<ClientConfig>) -> Result<Connection, DialError> {
        let progress = Progress::default();
        let is_relay = config.alpn_protocols == self.tls.read().relay.alpn_protocols;
        progress.count_in(if is_relay { &traffic::RELAY } else { &traffic::SERVERS });
        let work = async {
            let mut failed = ResolveError::Unknown(address.to_owned()).into();
            for ip in self.resolver.resolve(address).await? {
                match connect(config, name, ip, &progress).await {
                    Ok((stream, local)) => {
                        if let Some(addresses) = self.addresses.read().as_ref() {
                            addresses.confirm(local, ip);
                        }
                        return Ok(Connection { stream, progress: progress.clone(), remote: ip });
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
        let provider = Arc::new(coracle_http::tls::provider());
        let mut api = ClientConfig::builder_with_details(provider, Arc::new(tls::CredentialTime))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(store)
            .with_client_cert_resolver(Arc::new(identity.clone()));
        // A resumed session would go on with the certificate of before a renewal.
        api.resumption = rustls::client::Resumption::disabled();
        let mut link = api.clone();
        let mut relay = api.clone();
        api.alpn_protocols = vec![b"h2".to_vec()];
        link.alpn_protocols = vec![b"coracle-link/1".to_vec()];
        relay.alpn_protocols = vec![b"coracle-relay/1".to_vec()];
        Ok(Tls { api: Arc::new(api), link: Arc::new(link), relay: Arc::new(relay) })
    }
}

/// Returns the stream and its local address.
async fn connect(
    config: &Arc<ClientConfig>,
    name: &str,
    address: SocketAddr,
    progress: &Progress,
) -> Result<(ClientStream, SocketAddr), DialError> {
    let failed = |source| DialError::Connect { address, source };
    let stream = TcpStream::connect(address).await.map_err(failed)?;
    coracle_http::minimize_latency(&stream).map_err(failed)?;
    let local = stream.local_addr().map_err(failed)?;
    let mut config = config.clone();
    if name != SERVER_NAME {
        // Another server would take this name for a sign of its reinstallation.
        Arc::make_mut(&mut config).enable_sni = false;
    }
    let name = ServerName::try_from(name.to_owned()).map_err(|error| failed(std::io::Error::other(error)))?;
    let stream = tls::connect(config.clone(), name, progress.attach(stream)).await;
    if let Some(cause) = stream.as_ref().err().and_then(tls::ClocksDiffer::of) {
        return Err(DialError::Clocks(address, cause));
    }
    let stream =
        stream.map_err(|error| if is_of_other_ca(&error) { DialError::OtherCa(address) } else { failed(error) })?;
    verify_is_server(&stream).map_err(|error| failed(std::io::Error::other(error)))?;
    let agreed = stream.session().alpn_protocol();
    if !config.alpn_protocols.iter().any(|offered| agreed == Some(offered.as_slice())) {
        return Err(DialError::Protocol(address));
    }
    Ok((stream, local))
}

/// The name of an alias comes from an API object, and the same CA signs the certificates of kubelets. That name alone therefore
/// does not prove a server.
fn verify_is_server(stream: &ClientStream) -> Result<(), rustls::Error> {
    let leaf = stream.session().peer_certificates().and_then(|chain| chain.first());
    let leaf = ParsedCertificate::try_from(leaf.ok_or(rustls::Error::NoCertificatesPresented)?)?;
    let name = ServerName::try_from(SERVER_NAME).map_err(|_| rustls::Error::UnsupportedNameType)?;
    rustls::client::verify_server_name(&leaf, &name)
}

fn is_other_server(error: &DialError) -> bool {
    use rustls::CertificateError::{NotValidForName, NotValidForNameContext};
    let DialError::Connect { source, .. } = error else { return false };
    let of_tls = source.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    matches!(of_tls, Some(rustls::Error::InvalidCertificate(NotValidForName | NotValidForNameContext { .. })))
}

fn is_of_other_ca(error: &std::io::Error) -> bool {
    let of_tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    matches!(of_tls, Some(rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer)))
}

#[cfg(test)]
mod tests {
    use coracle_common::join::protocol::ServerAlias;
    use coracle_common::join::testing::Authority;

    use super::*;

    fn dialer(authority: &Authority, list: ServerList) -> Dialer {
        let resolver = Resolver::new("/nonexistent".into());
        Dialer::new(std::slice::from_ref(&authority.ca), NodeIdentity::default(), resolver).unwrap().with_aliases(list)
    }

    /// Completes TLS handshakes with a self-signed certificate for `names`. Returns that certificate and the address.
    fn listen_as(names: &[&str]) -> (CertificateDer<'static>, SocketAddr) {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let issued = rcgen::generate_simple_self_signed(names).unwrap();
        let certificate = issued.cert.der().clone();
        let key = rustls::pki_types::PrivateKeyDer::Pkcs8(issued.signing_key.serialize_der().into());
        let provider = Arc::new(coracle_http::tls::provider());
        let builder = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let mut config =
            builder.unwrap().with_no_client_auth().with_single_cert(vec![certificate.clone()], key).unwrap();
        config.alpn_protocols = vec![b"h2".to_vec()];
        let config = Arc::new(config);
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let _ = rustls::ServerConnection::new(config.clone()).unwrap().complete_io(&mut stream);
            }
        });
        (certificate, address)
    }

    #[tokio::test]
    async fn an_alias_cannot_make_the_certificate_of_a_kubelet_pass_for_a_server() {
        let stranger = Authority::new().server().await;
        let own = &stranger.address;
        for (names, is_accepted) in [(&["127.0.0.1", SERVER_NAME][..], true), (&["127.0.0.1"][..], false)] {
            let (root, address) = listen_as(names);
            let dir = tempfile::tempdir().unwrap();
            let list = ServerList::open(dir.path(), None);
            let alias = ServerAlias { name: "127.0.0.1".to_owned(), external: vec![address] };
            list.learn_with_aliases(vec![own.clone()], [(own.clone(), alias)].into());
            let dialer = Dialer::new(&[root], NodeIdentity::default(), Resolver::new("/nonexistent".into())).unwrap();
            assert_eq!(dialer.with_aliases(list).dial(own, Protocol::Api).await.is_ok(), is_accepted, "{names:?}");
        }
    }

    #[tokio::test]
    async fn an_outdated_name_does_not_block_the_own_address() {
        let authority = Authority::new();
        let (server, other) = (authority.server().await, authority.server().await);
        let dir = tempfile::tempdir().unwrap();
        let list = ServerList::open(dir.path(), None);
        let alias = ServerAlias { name: "outdated".to_owned(), external: vec![other.address.parse().unwrap()] };
        list.learn_with_aliases(vec![server.address.clone()], [(server.address.clone(), alias)].into());
        assert!(dialer(&authority, list).dial(&server.address, Protocol::Api).await.is_ok());
    }

    #[tokio::test]
    async fn another_address_stands_in_only_if_the_same_server_responds_there() {
        let authority = Authority::new();
        let server = authority.server().await;
        let stranger = Authority::new().server().await;
        let own = &stranger.address;
        let public: SocketAddr = server.address.parse().unwrap();
        for (name, expected) in [(SERVER_NAME, Some(public)), ("another-server", None)] {
            for (configured, external) in [(Some(server.address.clone()), vec![]), (None, vec![public])] {
                let dir = tempfile::tempdir().unwrap();
                let list = ServerList::open(dir.path(), configured);
                let alias = ServerAlias { name: name.to_owned(), external };
                list.learn_with_aliases(vec![own.clone()], [(own.clone(), alias)].into());
                let dialer = dialer(&authority, list);
                assert_eq!(dialer.dial(own, Protocol::Api).await.is_ok(), expected.is_some());
                assert_eq!(dialer.reached_at(own), expected);
            }
        }
    }
}
