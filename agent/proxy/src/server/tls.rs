//! TLS towards clients: the ClientHello, and the choice of a certificate.

use std::io;
use std::sync::{Arc, OnceLock};

use coracle_http::tls::{OwnCertificate, accept_after};
use coracle_routes::table::Certificate;
use rustls::ServerConfig;
use rustls::crypto::ring;
use rustls::pki_types::ServerName;
use rustls::server::{Accepted, Acceptor, ClientHello, ParsedCertificate, ResolvesServerCertUsingSni};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::socket::Socket;

/// Tiny records could stretch a ClientHello to many times its size.
const MAX_HELLO: usize = 64 << 10;

/// A certificate. Its key is loaded by the first handshake, so that a new table costs little.
pub(crate) struct Identity {
    pem: Arc<Certificate>,
    key: OnceLock<Option<Arc<CertifiedKey>>>,
}

impl Identity {
    pub(crate) fn new(pem: Arc<Certificate>) -> Self {
        Self { pem, key: OnceLock::new() }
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
fn choose<'a>(identities: &'a [Arc<Identity>], hello: &ClientHello<'_>) -> Option<&'a Arc<CertifiedKey>> {
    let keys = identities.iter().filter_map(|identity| identity.key());
    let mut supported = keys.filter(|key| key.key.choose_scheme(hello.signature_schemes()).is_some());
    let name = hello.server_name().filter(|_| identities.len() > 1).and_then(|name| ServerName::try_from(name).ok());
    let has_name = |key: &CertifiedKey, name: &ServerName<'_>| {
        let parsed = key.end_entity_cert().and_then(ParsedCertificate::try_from);
        parsed.is_ok_and(|parsed| rustls::client::verify_server_name(&parsed, name).is_ok())
    };
    name.and_then(|name| supported.clone().find(|key| has_name(key, &name))).or_else(|| supported.next())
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

    /// Completes the handshake. Protocols are negotiated only for HTTP.
    pub(super) async fn accept(
        &self,
        mut socket: Socket,
        hello: Hello,
        identities: &[Arc<Identity>],
        is_http: bool,
    ) -> io::Result<Socket> {
        let key = choose(identities, &hello.accepted.client_hello()).cloned();
        let key = key.ok_or_else(|| io::Error::other("no certificate for the server name"))?;
        let mut config = self.config()?;
        config.cert_resolver = Arc::new(SingleCertAndKey::from(key));
        if is_http {
            config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];
        }
        socket.consume(hello.length);
        let stream = accept_after(hello.accepted, Arc::new(config), Box::new(socket)).await?;
        Ok(Socket::new(stream))
    }
}
