//! TLS towards servers outside the cluster's own PKI: registries, proxies, webhooks, aggregated APIs, OIDC issuers.
//!
//! Certificates are accepted by the rules of Go's `crypto/x509`, the only client that most such servers were tested with.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | `clients` | [`client_verifier`], for the clients of ingress |
//! | `roots` | [`certificates`] in PEM, and where the machine keeps its CA certificates |
//! | `stream` | the handshakes of all connections, also inside the cluster |
//! | `time` | the time for certificates inside the cluster |
//! | `verify` | the verifier: name, validity, usage, chain |

mod clients;
mod roots;
mod stream;
#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, clippy::expect_used, reason = "for tests")]
pub mod testing;
#[cfg(test)]
mod tests;
mod time;
mod verify;

use std::io;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::kx_group;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{AlertDescription, CertificateError, ClientConfig, InvalidMessage};

pub use self::clients::{client_verifier, subject_and_issuer};
pub use self::roots::{SYSTEM_BUNDLE, certificates, system_certificates};
pub use self::stream::{ClientStream, Encrypted, ServerStream, accept, accept_after, connect};
pub use self::time::{ClocksDiffer, CredentialTime};
use self::verify::Verifier;

/// What ring cannot verify although Go can.
const UNSUPPORTED: &str = "P-521 keys, RSA keys below 2048 bits and signatures by ECDSA with SHA-512 are not supported";

/// The algorithms of all TLS connections.
#[must_use]
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but aws-lc would be a second cryptographic library"
)]
pub fn provider() -> CryptoProvider {
    // A client sends a key for the first group. The library begins with P-384, which is many times slower in ring.
    let kx_groups = vec![kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1];
    CryptoProvider { kx_groups, ..rustls::crypto::ring::default_provider() }
}

/// The algorithms of a server. In any order, rustls would choose P-384 for every client that supports it, which also costs most
/// clients a second ClientHello. Every client of TLS 1.3 supports P-256 (RFC 8446, 9.1).
#[must_use]
pub fn server_provider() -> CryptoProvider {
    CryptoProvider { kx_groups: vec![kx_group::X25519, kx_group::SECP256R1], ..provider() }
}

/// The roots that a server's certificate must lead to.
#[derive(Debug, Clone)]
pub enum Trust {
    /// The machine's CA certificates and these.
    SystemAnd(Vec<CertificateDer<'static>>),
    /// These alone.
    Only(Vec<CertificateDer<'static>>),
    /// The server is not authenticated.
    Anybody,
}

impl Trust {
    /// A bundle replaces the machine's roots unless it is empty. `None` when it holds no certificate.
    pub fn of_bundle(pem: &[u8]) -> Option<Self> {
        if pem.is_empty() {
            return Some(Self::SystemAnd(Vec::new()));
        }
        let roots = certificates(pem);
        (!roots.is_empty()).then_some(Self::Only(roots))
    }
}

/// A client certificate and its key.
#[derive(Debug)]
pub struct OwnCertificate {
    /// The certificate first, then its issuers.
    pub chain: Vec<CertificateDer<'static>>,
    pub key: PrivateKeyDer<'static>,
}

/// Why no client configuration can be made.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("no client certificate in PEM found")]
    NoCertificate,
    #[error("no unencrypted private key in PEM found")]
    NoKey,
    #[error("the private key is not supported: use RSA with 2048 to 4096 bits, P-256, P-384 or Ed25519")]
    UnsupportedKey,
    #[error("the private key does not match the client certificate")]
    KeyMismatch,
    #[error(transparent)]
    Tls(#[from] rustls::Error),
}

impl OwnCertificate {
    /// Reads both from PEM; one text may serve as both.
    ///
    /// # Errors
    /// When one of them is missing.
    pub fn from_pem(chain: &[u8], key: &[u8]) -> Result<Self, ConfigError> {
        let chain = certificates(chain);
        if chain.is_empty() {
            return Err(ConfigError::NoCertificate);
        }
        let key = coracle_schema::text::decode_lossy(key);
        Ok(Self { chain, key: PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|_| ConfigError::NoKey)? })
    }

    /// rustls's own comparison refuses X.509 version 1, which `openssl x509 -req` writes and servers accept.
    ///
    /// # Errors
    /// When the key is not supported or does not belong to the certificate.
    pub fn certified(&self, provider: &rustls::crypto::CryptoProvider) -> Result<CertifiedKey, ConfigError> {
        let key = provider.key_provider.load_private_key(self.key.clone_key());
        let key = key.map_err(|_| ConfigError::UnsupportedKey)?;
        let first = self.chain.first().and_then(|first| x509_parser::parse_x509_certificate(first).ok());
        let (_, first) = first.ok_or(ConfigError::NoCertificate)?;
        if key.public_key().is_some_and(|public| public.as_ref() != first.public_key().raw) {
            return Err(ConfigError::KeyMismatch);
        }
        Ok(CertifiedKey::new(self.chain.clone(), key))
    }
}

/// A client configuration for HTTP/1.1. The machine's CA certificates are read when a handshake first needs them.
///
/// # Errors
/// When the client certificate is not usable.
pub fn config(trust: Trust, own: Option<&OwnCertificate>) -> Result<Arc<ClientConfig>, ConfigError> {
    config_for_names(trust, own, &[])
}

/// As [`config`]. Unless `names` is empty, the server's certificate needs one of these DNS names or URIs instead of its host name.
///
/// # Errors
/// When the client certificate is not usable.
pub fn config_for_names(
    trust: Trust,
    own: Option<&OwnCertificate>,
    names: &[String],
) -> Result<Arc<ClientConfig>, ConfigError> {
    let provider = Arc::new(provider());
    let mut verifier = Verifier::new(trust, provider.signature_verification_algorithms);
    verifier.names = names.to_vec();
    let verifier = Arc::new(verifier);
    let builder = ClientConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions()?;
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
    let mut config = match own {
        Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own.certified(&provider)?))),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// Why a handshake failed, in Go's words where Go has any.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    #[error("tls: failed to verify certificate: {0}")]
    Certificate(String),
    #[error("http: server gave HTTP response to HTTPS client")]
    NotTls,
    #[error(
        "tls: {0}; the server needs TLS 1.3, or TLS 1.2 with ECDHE and AES-GCM or ChaCha20, and may need a client \
         certificate; {UNSUPPORTED}"
    )]
    Incompatible(rustls::Error),
    #[error("tls: {0}")]
    Other(io::Error),
}

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> Self {
        use AlertDescription::{HandshakeFailure, InsufficientSecurity, ProtocolVersion};
        let Some(cause) = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>()) else {
            return Self::Other(error);
        };
        match cause {
            rustls::Error::InvalidCertificate(CertificateError::Other(why)) => Self::Certificate(why.to_string()),
            rustls::Error::InvalidCertificate(why) => Self::Certificate(format!("{why}; {UNSUPPORTED}")),
            rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => Self::NotTls,
            rustls::Error::AlertReceived(HandshakeFailure | InsufficientSecurity | ProtocolVersion)
            | rustls::Error::PeerIncompatible(_) => Self::Incompatible(cause.clone()),
            _ => Self::Other(error),
        }
    }
}
