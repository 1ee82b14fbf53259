//! TLS to a server of which only the hash of its CA is known. The server sends its root along with its certificate; the handshake
//! succeeds only when that root has the token's hash and has signed the certificate, so that nothing is sent to anybody else.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use coracle_http::tls::{self, ClientStream};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, OtherError, RootCertStore, SignatureScheme};
use tokio::net::TcpStream;

use super::token::CaHash;
use crate::dns::resolve::{ResolveError, Resolver};
use crate::join::protocol::SERVER_NAME;

/// It is longer than a server waits for its side of the handshake, also on a slow link.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(45);

/// Why there is no connection.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// No address.
    #[error(transparent)]
    Resolve(#[from] ResolveError),
    /// Not reached.
    #[error("connect to {0}")]
    Connect(String, #[source] std::io::Error),
    /// Another cluster, or an impostor.
    #[error(
        "{0} belongs to a different cluster than the token: its CA does not match the hash in the token. Nothing was \
         sent to it. Check the address; if it is correct, the cluster's CAs were replaced after the token was \
         created: the current tokens are in DATA/server/token and DATA/server/agent-token on its servers"
    )]
    OtherCluster(String),
    /// The key exchange of a short token has failed.
    #[error(
        "{0} did not prove that it knows the token: the token is wrong or was rotated, this is another cluster, or a \
         proxy terminates TLS. The token was not sent. The current tokens are in DATA/server/token and \
         DATA/server/agent-token on the cluster's servers"
    )]
    Unproved(String),
    /// It has no key exchange.
    #[error(
        "{0} does not accept a short token: it may not be a Coracle server. Use the full token \
         (K10...) from DATA/server/token or DATA/server/agent-token of a server"
    )]
    NoExchange(String),
    /// The certificate is not good.
    #[error("{0} presented an invalid certificate")]
    Certificate(String, #[source] std::io::Error),
    /// TLS cannot be prepared.
    #[error("prepare TLS")]
    Tls(#[source] rustls::Error),
}

impl ConnectError {
    /// Whether trying again cannot help.
    #[must_use]
    pub fn is_final(&self) -> bool {
        matches!(self, ConnectError::OtherCluster(_) | ConnectError::Unproved(_) | ConnectError::NoExchange(_))
    }
}

/// A connection to a server that the token has proved, and its CA. ALPN is `http/1.1`.
pub struct PinnedConnection {
    /// After the handshake.
    pub stream: ClientStream,
    /// The root whose hash the token names.
    pub ca: CertificateDer<'static>,
}

/// Connects to `address` (`host:port`) and proves it by the hash.
///
/// # Errors
/// See [`ConnectError`].
pub async fn connect(resolver: &Resolver, address: &str, ca_hash: CaHash) -> Result<PinnedConnection, ConnectError> {
    handshake(resolver, address, Some(ca_hash), Vec::new()).await
}

/// Connects to a server whose certificate leads to `root` through the untrusted intermediates in `chain`.
pub(super) async fn connect_through(
    resolver: &Resolver,
    address: &str,
    root: &CertificateDer<'static>,
    mut chain: Vec<CertificateDer<'static>>,
) -> Result<PinnedConnection, ConnectError> {
    chain.push(root.clone());
    handshake(resolver, address, Some(CaHash::of(root)), chain).await
}

/// A session with a server whose CA is not known yet, for [`super::exchange`] only, which authenticates it.
pub async fn connect_unproved(resolver: &Resolver, address: &str) -> Result<ClientStream, ConnectError> {
    Ok(handshake(resolver, address, None, Vec::new()).await?.stream)
}

async fn handshake(
    resolver: &Resolver,
    address: &str,
    hash: Option<CaHash>,
    chain: Vec<CertificateDer<'static>>,
) -> Result<PinnedConnection, ConnectError> {
    let verifier =
        Arc::new(ByHash { hash, chain, provider: Arc::new(coracle_http::tls::provider()), root: OnceLock::new() });
    let mut config = ClientConfig::builder_with_details(verifier.provider.clone(), Arc::new(tls::CredentialTime))
        .with_safe_default_protocol_versions()
        .map_err(ConnectError::Tls)?
        .dangerous()
        .with_custom_certificate_verifier(verifier.clone())
        .with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    let name = ServerName::try_from(SERVER_NAME).map_err(|_| ConnectError::Tls(rustls::Error::HandshakeNotComplete))?;
    let mut stream = Err(std::io::ErrorKind::AddrNotAvailable.into());
    for ip in resolver.resolve(address).await? {
        stream = TcpStream::connect(ip).await;
        if stream.is_ok() {
            break;
        }
    }
    let stream = stream.map_err(|error| ConnectError::Connect(address.to_owned(), error))?;
    let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, tls::connect(Arc::new(config), name, Box::new(stream)));
    let stream = handshake.await.unwrap_or_else(|elapsed| Err(elapsed.into())).map_err(|error| {
        // A clock may still be corrected, so this is a failure to connect, which is retried.
        let error = tls::ClocksDiffer::explain(error);
        let of_tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
        match of_tls {
            Some(rustls::Error::InvalidCertificate(CertificateError::Other(other))) if other.0.is::<WrongHash>() => {
                hash.map_or(ConnectError::NoExchange(address.to_owned()), |_| {
                    ConnectError::OtherCluster(address.to_owned())
                })
            }
            Some(rustls::Error::InvalidCertificate(_)) => ConnectError::Certificate(address.to_owned(), error),
            _ => ConnectError::Connect(address.to_owned(), error),
        }
    })?;
    let ca = verifier.root.get().cloned();
    let ca = ca.ok_or(ConnectError::Tls(rustls::Error::HandshakeNotComplete))?;
    Ok(PinnedConnection { stream, ca })
}

#[derive(Debug, thiserror::Error)]
#[error("the CA does not match the hash in the token")]
struct WrongHash;

/// Trusts the one root that has the hash; without a hash, the issuer that the server sends.
#[derive(Debug)]
struct ByHash {
    hash: Option<CaHash>,
    /// Added to the certificates that the server sends.
    chain: Vec<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
    root: OnceLock<CertificateDer<'static>>,
}

impl ServerCertVerifier for ByHash {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let intermediates = &[&self.chain[..], intermediates].concat();
        let wrong = || CertificateError::Other(OtherError(Arc::new(WrongHash)));
        let root = match self.hash {
            Some(hash) => intermediates.iter().rfind(|ca| [CaHash::of(ca), CaHash::of_der(ca)].contains(&hash)),
            None => intermediates.first(),
        };
        let root = root.ok_or_else(wrong)?;
        let mut roots = RootCertStore::empty();
        roots.add(root.clone().into_owned())?;
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), self.provider.clone())
            .build()
            .map_err(|error| rustls::Error::General(error.to_string()))?;
        let verified = verifier.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)?;
        self.root.get_or_init(|| root.clone().into_owned());
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::join::request::{RequestError, post};
    use crate::join::testing::Authority;
    use crate::join::token::Login;
    use std::sync::atomic::Ordering;

    #[tokio::test]
    async fn only_the_server_whose_ca_has_the_hash_is_sent_anything() {
        let authority = Authority::new();
        let server = authority.server().await;
        let resolver = Resolver::new("/nonexistent".into());
        let hash = CaHash::of(&authority.ca);
        let connection = connect(&resolver, &server.address, hash).await.unwrap();
        assert_eq!(connection.ca, authority.ca);
        let login = Login::User("node".to_owned(), "secret".to_owned());
        // The server answers with text, which is no JSON: the exchange itself stands.
        let answer = post::<serde_json::Value>(connection, "/x", &login, &serde_json::json!({})).await;
        assert!(matches!(answer, Err(RequestError::Answer(_))), "{answer:?}");
        assert_eq!(server.requests.load(Ordering::SeqCst), 1);

        let refused = connect(&resolver, &server.address, CaHash::of_pem("another")).await.err().unwrap();
        assert!(refused.is_final() && refused.to_string().contains("Nothing was sent"), "{refused}");
        assert_eq!(server.requests.load(Ordering::SeqCst), 1);
    }
}
