//! Client certificates: CN is the user, each O a group. The handshake only proves that the client holds the key; the chain is
//! judged afterwards, so that a wrong certificate gets a 401 with a `Status` instead of a broken connection. Clients are not informed which
//! CAs we trust: those change while connections are made, and some clients then keep back a certificate that is good.

use super::UserInfo;
use super::identity::SYSTEM_AUTHENTICATED;
use super::pki::authority::{NOT_BEFORE, validity};
use super::pki::{ClusterKeys, LiveKeys, server_name};
use coracle_apimachinery::clock;
use parking_lot::RwLock;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, UnixTime};
use std::sync::Arc;
use std::time::SystemTime;
use tokio::sync::watch;

/// The attribute of the subject that holds the user's UID, below the enterprise number of the CNCF.
const UID_OID: &str = "1.3.6.1.4.1.57683.2";

/// Why a certificate names nobody.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("the chain does not verify")]
    Chain(#[source] rustls::Error),
    #[error("the certificate cannot be parsed")]
    Malformed,
    #[error("the certificate has no common name")]
    NoName,
    #[error("the certificate has an empty UID, or several")]
    InvalidUid,
    #[error("the certificate is revoked")]
    Revoked,
    #[error("the certificate has the name of a server, but no server has issued it")]
    Reserved,
    #[error("the clock is before 1970")]
    Clock,
}

/// The client CAs' view on certificates.
#[derive(Debug)]
pub struct ClientCertificates {
    users: Arc<dyn ClientCertVerifier>,
    /// With a supplied CA: trusts it without its chain.
    servers: Option<Arc<dyn ClientCertVerifier>>,
}

impl ClientCertificates {
    pub fn new(keys: &ClusterKeys) -> Result<ClientCertificates, rustls::Error> {
        let verifier = |depth: usize| {
            let provider = Arc::new(coracle_http::tls::provider());
            let mut roots = RootCertStore::empty();
            for root in keys.client_roots().into_iter().flat_map(|authority| authority.chain().iter().take(depth)) {
                roots.add(root.clone())?;
            }
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
                .build()
                .map_err(|error| rustls::Error::General(error.to_string()))
        };
        Ok(ClientCertificates {
            users: verifier(usize::MAX)?,
            servers: keys.is_supplied.then(|| verifier(1)).transpose()?,
        })
    }

    /// Verifies the chain (client authentication, signed by the client CA, in its time) and reads the user out of the leaf.
    pub fn verify(
        &self,
        chain: &[CertificateDer<'_>],
        now: SystemTime,
    ) -> Result<(UserInfo, SystemTime), CertificateError> {
        let (leaf, intermediates) = chain.split_first().ok_or(CertificateError::Malformed)?;
        let ((not_before, not_after), user) = (validity(leaf).ok_or(CertificateError::Malformed)?, user(leaf));
        // A node's certificate that is not valid yet only shows that clocks differed, and the node needs it to get the next one.
        let is_node = user.as_ref().is_ok_and(|user| super::pki::revocations::node_of(&user.name).is_some());
        let now = if is_node || clock::is_behind() { now.max(not_before) } else { now };
        let since_epoch = now.duration_since(SystemTime::UNIX_EPOCH).map_err(|_| CertificateError::Clock)?;
        let is_reserved = || user.as_ref().is_ok_and(|user| server_name::is_reserved(&user.name, &user.groups, &[]));
        let verifier = match self.servers.as_ref().filter(|_| is_reserved()) {
            // k3s signs any name on request, but no requester chooses this date.
            Some(_) if not_before != NOT_BEFORE => return Err(CertificateError::Reserved),
            Some(servers) => servers,
            None => &self.users,
        };
        verifier
            .verify_client_cert(leaf, intermediates, UnixTime::since_unix_epoch(since_epoch))
            .map_err(CertificateError::Chain)?;
        Ok((user?, not_after))
    }
}

/// [`ClientCertificates`] by the authorities that are trusted at the moment.
#[derive(Debug)]
pub struct LiveCertificates {
    keys: LiveKeys,
    current: RwLock<(String, Arc<ClientCertificates>)>,
}

impl LiveCertificates {
    pub fn new(keys: LiveKeys) -> Result<LiveCertificates, rustls::Error> {
        let now = keys.current();
        let current = RwLock::new((now.authorities_id(), Arc::new(ClientCertificates::new(&now)?)));
        Ok(LiveCertificates { keys, current })
    }

    /// [`ClientCertificates::verify`], and the certificate is not revoked.
    pub fn verify(
        &self,
        chain: &[CertificateDer<'_>],
        now: SystemTime,
    ) -> Result<(UserInfo, SystemTime), CertificateError> {
        let (user, not_after) = self.current().verify(chain, now)?;
        let keys = self.keys.current();
        if keys.revocations.marker(&user.name).is_some() {
            let leaf = chain.first().and_then(|leaf| x509_parser::parse_x509_certificate(leaf).ok());
            if leaf.is_none_or(|(_, leaf)| keys.revocations.bars_certificate(&user.name, leaf.raw_serial())) {
                return Err(CertificateError::Revoked);
            }
        }
        Ok((user, not_after))
    }

    fn current(&self) -> Arc<ClientCertificates> {
        let keys = self.keys.current();
        let id = keys.authorities_id();
        {
            let current = self.current.read();
            if current.0 == id {
                return current.1.clone();
            }
        }
        match ClientCertificates::new(&keys) {
            Ok(fresh) => {
                let fresh = Arc::new(fresh);
                *self.current.write() = (id, fresh.clone());
                fresh
            }
            Err(error) => {
                tracing::error!(%error, "the client CA cannot be used for TLS; keeping the previous one");
                self.current.read().1.clone()
            }
        }
    }

    /// Reports when what is trusted may have changed.
    pub fn changes(&self) -> watch::Receiver<Arc<ClusterKeys>> {
        self.keys.changes()
    }

    pub fn tls_verifier(&self) -> Arc<dyn ClientCertVerifier> {
        Arc::new(OptionalClientCertificate { provider: Arc::new(coracle_http::tls::provider()) })
    }
}

fn user(leaf: &CertificateDer<'_>) -> Result<UserInfo, CertificateError> {
    let (_, parsed) = x509_parser::parse_x509_certificate(leaf).map_err(|_| CertificateError::Malformed)?;
    let subject = parsed.subject();
    let text = |attribute: &x509_parser::x509::AttributeTypeAndValue<'_>| {
        attribute.as_str().map(str::to_owned).map_err(|_| CertificateError::Malformed)
    };
    // Of several common names the last counts, as Go's x509 package has it.
    let name = subject.iter_common_name().last().ok_or(CertificateError::NoName).and_then(text)?;
    if name.is_empty() {
        return Err(CertificateError::NoName);
    }
    let mut groups = subject.iter_organization().map(text).collect::<Result<Vec<_>, _>>()?;
    if !groups.iter().any(|group| group == SYSTEM_AUTHENTICATED) {
        groups.push(SYSTEM_AUTHENTICATED.to_owned());
    }
    let uids = subject.iter_attributes().filter(|attribute| attribute.attr_type().to_id_string() == UID_OID);
    let uid = match uids.map(text).collect::<Result<Vec<_>, _>>()?.as_slice() {
        [] => String::new(),
        [uid] if !uid.is_empty() => uid.clone(),
        _ => return Err(CertificateError::InvalidUid),
    };
    let fingerprint = hex::encode(ring::digest::digest(&ring::digest::SHA256, leaf));
    let credential = vec![format!("X509SHA256={fingerprint}")];
    let extra = [("authentication.kubernetes.io/credential-id".to_owned(), credential)].into();
    Ok(UserInfo { name, uid, groups, extra })
}

/// Asks for a certificate and checks that the client holds its key. Whether the chain means anything is
/// [`ClientCertificates::verify`]'s to say, after the handshake.
#[derive(Debug)]
struct OptionalClientCertificate {
    provider: Arc<CryptoProvider>,
}

impl ClientCertVerifier for OptionalClientCertificate {
    fn offer_client_auth(&self) -> bool {
        true
    }

    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signed, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signed, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, DnType, KeyPair};

    #[test]
    fn the_subject_may_hold_the_uid_of_the_user() {
        let user_with = |uid: Option<&str>| {
            let mut params = CertificateParams::default();
            if let Some(uid) = uid {
                params.distinguished_name.push(DnType::CustomDnType(vec![1, 3, 6, 1, 4, 1, 57683, 2]), uid);
            }
            let certificate =
                params.self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()).unwrap();
            user(certificate.der())
        };
        assert_eq!(user_with(None).unwrap().uid, "");
        assert_eq!(user_with(Some("u1")).unwrap().uid, "u1");
        assert!(matches!(user_with(Some("")), Err(CertificateError::InvalidUid)));
    }
}
