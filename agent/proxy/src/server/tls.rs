//! TLS towards clients: the ClientHello, and the choice of a certificate.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, OnceLock, Weak};

use base64::prelude::{BASE64_STANDARD, Engine};
use coracle_http::tls::{OwnCertificate, ServerStream, accept_after, certificates, client_verifier};
use coracle_routes::table::{Certificate, Name};
use coracle_routes::tls::Policy;
use parking_lot::Mutex;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::{
    Accepted, Acceptor, ClientHello, NoServerSessionStorage, ParsedCertificate, ResolvesServerCertUsingSni,
};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CipherSuite, NamedGroup, ServerConfig};

use super::ClientIdentity;
use super::socket::Socket;

/// Tiny records could stretch a ClientHello to many times its size.
const MAX_HELLO: usize = 64 << 10;
/// A loaded key and its chain take more memory than their PEM, and loading them again costs about as much as a handshake.
const MAX_LOADED: usize = 1024;
/// The protocol of TLS-ALPN-01 challenges (RFC 8737).
pub(super) const ACME_PROTOCOL: &[u8] = b"acme-tls/1";
pub(super) const HTTP_PROTOCOLS: &[&[u8]] = &[b"h2", b"http/1.1", b"http/1.0"];

/// The identities whose key is loaded, the earliest first.
static LOADED: Mutex<VecDeque<Weak<Identity>>> = Mutex::new(VecDeque::new());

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

/// A certificate. Its key is loaded when a handshake needs it, so that a new table costs little.
pub(crate) struct Identity {
    pem: Arc<Certificate>,
    /// The result of loading it. A failure stays, so that it is logged once.
    key: Mutex<Option<Option<Arc<CertifiedKey>>>>,
    /// Read when a site has several certificates to choose from.
    leaf: OnceLock<Option<CertificateDer<'static>>>,
}

impl Identity {
    pub(crate) fn new(pem: Arc<Certificate>) -> Self {
        Self { pem, key: Mutex::new(None), leaf: OnceLock::new() }
    }

    pub(crate) fn is_self_signed(&self) -> bool {
        self.pem.secret == coracle_routes::self_signed::secret()
    }

    fn has_name(&self, name: &ServerName<'_>) -> bool {
        let leaf = self.leaf.get_or_init(|| certificates(&self.pem.chain).into_iter().next());
        let parsed = leaf.as_ref().and_then(|leaf| ParsedCertificate::try_from(leaf).ok());
        parsed.is_some_and(|parsed| rustls::client::verify_server_name(&parsed, name).is_ok())
    }

    fn key(self: &Arc<Self>) -> Option<Arc<CertifiedKey>> {
        let mut slot = self.key.lock();
        if let Some(known) = &*slot {
            return known.clone();
        }
        let own = OwnCertificate::from_pem(&self.pem.chain, &self.pem.key);
        let key = own.and_then(|own| own.certified(&coracle_http::tls::provider()));
        let secret = &self.pem.secret;
        let key = key.inspect_err(|error| tracing::warn!(%secret, %error, "failed to load a certificate"));
        let key = slot.insert(key.ok().map(Arc::new)).clone()?;
        drop(slot);
        let mut loaded = LOADED.lock();
        if loaded.len() >= MAX_LOADED
            && let Some(earliest) = loaded.pop_front().as_ref().and_then(Weak::upgrade)
        {
            *earliest.key.lock() = None;
        }
        loaded.push_back(Arc::downgrade(self));
        Some(key)
    }
}

impl Terms {
    /// The first certificate that the client supports, preferring one that has the requested name. The node that holds a withheld
    /// key decides whether the client supports it.
    fn choose(&self, hello: &ClientHello<'_>) -> Option<&Arc<Identity>> {
        let (identities, is_strict) = (&self.identities, self.policy.as_ref().is_some_and(|policy| policy.is_strict));
        let can_sign = |key: Arc<CertifiedKey>| key.key.choose_scheme(hello.signature_schemes()).is_some();
        let is_supported = |it: &&Arc<Identity>| it.pem.is_withheld() || it.key().is_some_and(can_sign);
        let name = hello
            .server_name()
            .filter(|_| is_strict || identities.len() > 1)
            .and_then(|name| ServerName::try_from(name).ok());
        // The name is compared first, so that a handshake does not load the keys of all other names.
        name.and_then(|name| identities.iter().filter(|identity| identity.has_name(&name)).find(is_supported))
            .or_else(|| identities.iter().find(is_supported).filter(|_| !is_strict))
    }

    /// The Secrets among which [`Self::choose`] chooses for a name, or with an empty one for all names.
    pub(crate) fn secrets(&self, name: &str) -> Vec<Name> {
        let mut chosen: Vec<&Arc<Identity>> = self.identities.iter().collect();
        if !name.is_empty() && chosen.len() > 1 {
            let name = ServerName::try_from(name);
            chosen.retain(|identity| name.as_ref().is_ok_and(|name| identity.has_name(name)));
            if chosen.is_empty() {
                chosen.extend(self.identities.first());
            }
        }
        chosen.into_iter().map(|identity| identity.pem.secret.clone()).collect()
    }
}

impl Session {
    /// `None` if the client's verified `chain` is longer than the policy allows.
    fn new(policy: Option<Arc<Policy>>, suite: Option<CipherSuite>, chain: &[CertificateDer<'static>]) -> Option<Self> {
        let encoded: Vec<String> = chain.iter().map(|der| BASE64_STANDARD.encode(der)).collect();
        let certificates = if encoded.is_empty() { None } else { encoded.join(",").try_into().ok() };
        let client = ClientIdentity::new(policy.as_deref(), chain)?;
        Some(Self { policy, suite, certificates, client })
    }

    /// The result of a handshake with another proxy, if the client's chain satisfies the policy that this one has.
    pub(super) fn of_peer(
        policy: Option<Arc<Policy>>,
        suite: Option<CipherSuite>,
        chain: &[CertificateDer<'static>],
    ) -> Option<Self> {
        let is_valid = match (policy.as_ref().and_then(|policy| policy.clients.as_ref()), chain) {
            (clients, []) => clients.is_none_or(|clients| !clients.is_required),
            (Some(clients), [leaf, issuers @ ..]) => {
                let verifier = client_verifier(clients.roots.clone(), true);
                verifier.verify_client_cert(leaf, issuers, UnixTime::now()).is_ok()
            }
            (None, _) => false,
        };
        if is_valid { Self::new(policy, suite, chain) } else { None }
    }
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

    /// Completes the handshake.
    pub(super) async fn accept(self, mut socket: Socket, config: Arc<ServerConfig>) -> io::Result<ServerStream> {
        socket.consume(self.length);
        accept_after(self.accepted, config, Box::new(socket)).await
    }

    /// The Secret of the certificate that the client would get, if this node lacks its key.
    pub(super) fn withheld(&self, terms: &Terms) -> Option<Name> {
        if !terms.identities.iter().any(|identity| identity.pem.is_withheld()) {
            return None;
        }
        let chosen = &terms.choose(&self.accepted.client_hello())?.pem;
        chosen.is_withheld().then(|| chosen.secret.clone())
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
pub(crate) struct TlsServer {
    usual: OnceLock<Result<ServerConfig, rustls::Error>>,
    with_p384: OnceLock<Result<ServerConfig, rustls::Error>>,
}

impl TlsServer {
    /// rustls prefers the slow P-384 to the client's first choice, so that group is enabled only where it is that choice.
    fn config(&self, hello: &ClientHello<'_>, policy: Option<&Policy>) -> io::Result<ServerConfig> {
        let known = [NamedGroup::X25519, NamedGroup::secp256r1, NamedGroup::secp384r1];
        let allowed = policy.map_or(&known[..], |policy| &policy.groups[..]);
        let first = hello.named_groups().unwrap_or_default().iter().find(|group| allowed.contains(group));
        let is_usual = matches!(first, Some(NamedGroup::X25519 | NamedGroup::secp256r1));
        let build = || {
            let provider = if is_usual { coracle_http::tls::server_provider() } else { coracle_http::tls::provider() };
            let builder = ServerConfig::builder_with_provider(Arc::new(provider));
            let builder = builder.with_safe_default_protocol_versions()?.with_no_client_auth();
            let mut config = builder.with_cert_resolver(Arc::new(ResolvesServerCertUsingSni::new()));
            config.ticketer = ring::Ticketer::new()?;
            Ok(config)
        };
        let shared = if is_usual { &self.usual } else { &self.with_p384 };
        shared.get_or_init(build).clone().map_err(io::Error::other)
    }

    /// Completes the handshake. A policy can replace `protocols`.
    pub(super) async fn accept(
        &self,
        socket: Socket,
        hello: Hello,
        terms: Terms,
        protocols: &[&[u8]],
    ) -> io::Result<(ServerStream, Session)> {
        let key = terms.choose(&hello.accepted.client_hello()).and_then(Identity::key);
        let key = key.ok_or_else(|| io::Error::other("no certificate for the server name"))?;
        let mut config = self.config(&hello.accepted.client_hello(), terms.policy.as_deref())?;
        config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
        config.cert_resolver = Arc::new(SingleCertAndKey::from(key));
        if let Some(policy) = &terms.policy {
            config = restrict(config, policy).map_err(io::Error::other)?;
        }
        let stream = hello.accept(socket, Arc::new(config)).await?;
        let suite = stream.session().negotiated_cipher_suite().map(|suite| suite.suite());
        let session = Session::new(terms.policy, suite, stream.session().peer_certificates().unwrap_or_default());
        let session = session.ok_or_else(|| io::Error::other("the client's chain exceeds auth-tls-verify-depth"))?;
        Ok((stream, session))
    }
}

fn restrict(usual: ServerConfig, policy: &Policy) -> Result<ServerConfig, rustls::Error> {
    let mut provider = CryptoProvider::clone(usual.crypto_provider());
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::support::certificate;

    #[test]
    fn the_earliest_key_is_unloaded_and_loads_again() {
        let pem = certificate(&["a.test"]);
        let all = Vec::from_iter((0..=MAX_LOADED).map(|_| Arc::new(Identity::new(pem.clone()))));
        assert!(all.iter().all(|identity| identity.key().is_some()));
        assert!(all[0].key.lock().is_none());
        assert!(Arc::ptr_eq(&all[0].key().unwrap(), &all[0].key().unwrap()));
    }
}
