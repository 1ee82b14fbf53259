//! TLS towards clients: the ClientHello, and the choice of a certificate.

use std::io;
use std::sync::{Arc, OnceLock};

use base64::prelude::{BASE64_STANDARD, Engine};
use coracle_http::tls::{OwnCertificate, ServerStream, accept_after, client_verifier};
use coracle_routes::table::Certificate;
use coracle_routes::tls::Policy;
use rustls::crypto::ring;
use rustls::pki_types::ServerName;
use rustls::server::{
    Accepted, Acceptor, ClientHello, NoServerSessionStorage, ParsedCertificate, ResolvesServerCertUsingSni,
};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CipherSuite, ServerConfig};

use super::ClientIdentity;
use super::socket::Socket;

/// Tiny records could stretch a ClientHello to many times its size.
const MAX_HELLO: usize = 64 << 10;
/// The protocol of TLS-ALPN-01 challenges (RFC 8737).
pub(super) const ACME_PROTOCOL: &[u8] = b"acme-tls/1";
pub(super) const HTTP_PROTOCOLS: &[&[u8]] = &[b"h2", b"http/1.1", b"http/1.0"];

/// What the table prescribes for a handshake.
pub(crate) struct Terms {
    pub identities: Vec<Arc<Identity>>,
    pub policy: Option<Arc<Policy>>,
}

/// The result of a handshake.
pub(crate) struct Session {
    pub policy: Option<Arc<Policy>>,
    pub suite: Option<CipherSuite>,
    /// The client's, in base64 and separated by commas.
    pub certificates: Option<http::HeaderValue>,
    pub client: ClientIdentity,
}

/// A certificate. Its key is loaded by the first handshake, so that a new table costs little.
pub(crate) struct Identity {
    pem: Arc<Certificate>,
    key: OnceLock<Option<Arc<CertifiedKey>>>,
}

impl Identity {
    pub(crate) fn new(pem: Arc<Certificate>) -> Self {
        Self { pem, key: OnceLock::new() }
    }

    pub(crate) fn is_self_signed(&self) -> bool {
        self.pem.secret == coracle_routes::self_signed::secret()
    }

    fn key(&self) -> Option<&Arc<CertifiedKey>> {
        let load = || {
            let own = OwnCertificate::from_pem(&self.pem.chain, &self.pem.key);
            let key = own.and_then(|own| own.certified(&ring::default_provider()));
            let secret = &self.pem.secret;
            key.inspect_err(|error| tracing::warn!(%secret, %error, "failed to load a certificate")).ok().map(Arc::new)
        };
        self.key.get_or_init(load).as_ref()
    }
}

/// The first certificate that the client supports, preferring one that has the requested name.
fn choose<'a>(terms: &'a Terms, hello: &ClientHello<'_>) -> Option<&'a Arc<CertifiedKey>> {
    let (identities, is_strict) = (&terms.identities, terms.policy.as_ref().is_some_and(|policy| policy.is_strict));
    let keys = identities.iter().filter_map(|identity| identity.key());
    let mut supported = keys.filter(|key| key.key.choose_scheme(hello.signature_schemes()).is_some());
    let name = hello
        .server_name()
        .filter(|_| is_strict || identities.len() > 1)
        .and_then(|name| ServerName::try_from(name).ok());
    let has_name = |key: &CertifiedKey, name: &ServerName<'_>| {
        let parsed = key.end_entity_cert().and_then(ParsedCertificate::try_from);
        parsed.is_ok_and(|parsed| rustls::client::verify_server_name(&parsed, name).is_ok())
    };
    name.and_then(|name| supported.clone().find(|key| has_name(key, &name)))
        .or_else(|| supported.next().filter(|_| !is_strict))
}

/// A ClientHello whose bytes are still in the socket, for passthrough.
pub(super) struct Hello {
    accepted: Accepted,
    length: usize,
}

impl Hello {
    pub(super) async fn read(socket: &mut Socket) -> io::Result<Self> {
        let (mut acceptor, mut length) = (Acceptor::default(), 0);
        while length < MAX_HELLO {
            if length == socket.pending.len() {
                socket.fill().await?;
            }
            length += acceptor.read_tls(&mut &socket.pending[length..])?;
            if let Some(accepted) = acceptor.accept().map_err(|(error, _)| io::Error::other(error))? {
                return Ok(Self { accepted, length });
            }
        }
        Err(io::Error::other("the ClientHello is too large"))
    }

    pub(super) fn protocols(&self) -> Vec<Vec<u8>> {
        self.accepted.client_hello().alpn().into_iter().flatten().map(<[u8]>::to_vec).collect()
    }

    pub(super) fn server_name(&self) -> Option<String> {
        self.accepted.client_hello().server_name().map(|name| name.trim_end_matches('.').to_ascii_lowercase())
    }
}

/// What all handshakes share: above all the keys of session tickets, which outlive tables.
#[derive(Default)]
pub(crate) struct TlsServer(OnceLock<Result<ServerConfig, rustls::Error>>);

impl TlsServer {
    fn config(&self) -> io::Result<ServerConfig> {
        let build = || {
            let builder = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()));
            let builder = builder.with_safe_default_protocol_versions()?.with_no_client_auth();
            let mut config = builder.with_cert_resolver(Arc::new(ResolvesServerCertUsingSni::new()));
            config.ticketer = ring::Ticketer::new()?;
            Ok(config)
        };
        self.0.get_or_init(build).clone().map_err(io::Error::other)
    }

    /// Completes the handshake. A policy can replace `protocols`.
    pub(super) async fn accept(
        &self,
        mut socket: Socket,
        hello: Hello,
        terms: Terms,
        protocols: &[&[u8]],
    ) -> io::Result<(ServerStream, Session)> {
        let key = choose(&terms, &hello.accepted.client_hello()).cloned();
        let key = key.ok_or_else(|| io::Error::other("no certificate for the server name"))?;
        let mut config = self.config()?;
        config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
        config.cert_resolver = Arc::new(SingleCertAndKey::from(key));
        if let Some(policy) = &terms.policy {
            config = restrict(config, policy).map_err(io::Error::other)?;
        }
        socket.consume(hello.length);
        let stream = accept_after(hello.accepted, Arc::new(config), Box::new(socket)).await?;
        let suite = stream.session().negotiated_cipher_suite().map(|suite| suite.suite());
        let certificates = stream.session().peer_certificates().and_then(|chain| {
            chain.iter().map(|der| BASE64_STANDARD.encode(der)).collect::<Vec<_>>().join(",").try_into().ok()
        });
        let client =
            ClientIdentity::new(terms.policy.as_deref(), stream.session().peer_certificates().unwrap_or_default());
        let client = client.ok_or_else(|| io::Error::other("the client's chain exceeds auth-tls-verify-depth"))?;
        Ok((stream, Session { policy: terms.policy, suite, certificates, client }))
    }
}

fn restrict(usual: ServerConfig, policy: &Policy) -> Result<ServerConfig, rustls::Error> {
    let mut provider = ring::default_provider();
    provider.cipher_suites.retain(|suite| policy.suites.contains(&suite.suite()));
    provider.kx_groups.retain(|group| policy.groups.contains(&group.name()));
    let versions: Vec<_> = provider.cipher_suites.iter().map(|suite| suite.version()).collect();
    let builder = ServerConfig::builder_with_provider(Arc::new(provider)).with_protocol_versions(&versions)?;
    let builder = match &policy.clients {
        Some(clients) => builder.with_client_cert_verifier(client_verifier(clients.roots.clone(), clients.is_required)),
        None => builder.with_no_client_auth(),
    };
    let mut config = builder.with_cert_resolver(usual.cert_resolver);
    config.session_storage = Arc::new(NoServerSessionStorage {});
    // A resumed session skips the client's certificate, and its ticket may come from a handshake under another policy.
    if policy.has_tickets && policy.clients.is_none() {
        config.ticketer = usual.ticketer;
    }
    let listed = policy.protocols.as_ref().map(|names| names.iter().map(|name| name.as_bytes().to_vec()).collect());
    config.alpn_protocols = listed.unwrap_or(usual.alpn_protocols);
    Ok(config)
}
