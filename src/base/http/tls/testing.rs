//! Certificates and servers for tests.

use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::TlsAcceptor;

/// A certificate with its key.
pub struct Identity {
    pub certificate: rcgen::Certificate,
    pub issuer: Issuer<'static, KeyPair>,
}

impl Identity {
    /// For `name`, with `CA:TRUE` as openssl writes it; self-signed without a parent.
    pub fn new(name: &str, parent: Option<&Identity>, change: impl FnOnce(&mut CertificateParams)) -> Self {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        change(&mut params);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = match parent {
            Some(parent) => params.signed_by(&key, &parent.issuer),
            None => params.self_signed(&key),
        };
        Self { certificate: certificate.unwrap(), issuer: Issuer::new(params, key) }
    }

    pub fn der(&self) -> CertificateDer<'static> {
        self.certificate.der().clone()
    }

    /// A server that presents `certificate` and signs with this key.
    pub fn acceptor(&self, certificate: CertificateDer<'static>) -> TlsAcceptor {
        let provider = Arc::new(super::server_provider());
        let key = PrivatePkcs8KeyDer::from(self.issuer.key().serialize_der()).into();
        let key = CertifiedKey::new(vec![certificate], provider.key_provider.load_private_key(key).unwrap());
        let config = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let config = config.unwrap().with_no_client_auth().with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
        Arc::new(config).into()
    }
}
