//! The certificate of a dashboard on the network, and with it the names under which it responds.
//!
//! It is never one of the cluster's CA: that would let the dashboard pass for the API server.

use std::path::Path;
use std::sync::Arc;

use coracle_http::tls::{ConfigError, OwnCertificate};
use coracle_schema::text;
use rustls::client::verify_server_name;
use rustls::server::ParsedCertificate;
use rustls::sign::SingleCertAndKey;
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName};
use sha2::{Digest, Sha256};

/// Apple's systems reject server certificates that are valid for longer, even after an exception.
const VALIDITY_DAYS: i64 = 820;

/// Why there is no certificate.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error(transparent)]
    Read(#[from] text::Error),
    #[error("no certificate in PEM found")]
    Missing,
    #[error("the private key does not match the certificate")]
    KeyMismatch,
    #[error(transparent)]
    Unusable(ConfigError),
    #[error("create a certificate")]
    Create(#[from] rcgen::Error),
}

impl From<ConfigError> for CertificateError {
    fn from(error: ConfigError) -> Self {
        match error {
            ConfigError::NoCertificate => Self::Missing,
            ConfigError::KeyMismatch => Self::KeyMismatch,
            other => Self::Unusable(other),
        }
    }
}

/// A certificate with its key.
pub struct Certificate {
    pub(crate) tls: Arc<rustls::ServerConfig>,
    leaf: CertificateDer<'static>,
}

impl Certificate {
    /// From files in PEM.
    ///
    /// # Errors
    /// One cannot be read, or they do not belong together.
    pub fn read(chain: &Path, key: &Path) -> Result<Certificate, CertificateError> {
        Certificate::new(&OwnCertificate::from_pem(&text::read_bytes(chain)?, &text::read_bytes(key)?)?)
    }

    /// A new one for these host names and addresses.
    ///
    /// # Errors
    /// A name is not ASCII.
    pub fn self_signed(names: Vec<String>) -> Result<Certificate, CertificateError> {
        let day = |offset: i64| {
            let at = jiff::Timestamp::now() + jiff::SignedDuration::from_hours(24 * offset);
            let date = jiff::tz::Offset::UTC.to_datetime(at).date();
            rcgen::date_time_ymd(date.year().into(), date.month().unsigned_abs(), date.day().unsigned_abs())
        };
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut parameters = rcgen::CertificateParams::new(names)?;
        parameters.distinguished_name.push(rcgen::DnType::CommonName, "Coracle dashboard");
        parameters.extended_key_usages.push(rcgen::ExtendedKeyUsagePurpose::ServerAuth);
        (parameters.not_before, parameters.not_after) = (day(-1), day(VALIDITY_DAYS));
        let chain = vec![parameters.self_signed(&key)?.der().clone()];
        Certificate::new(&OwnCertificate { chain, key: PrivatePkcs8KeyDer::from(key.serialize_der()).into() })
    }

    fn new(own: &OwnCertificate) -> Result<Certificate, CertificateError> {
        let provider = Arc::new(coracle_http::tls::server_provider());
        let resolver = Arc::new(SingleCertAndKey::from(own.certified(&provider)?));
        let builder = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let config = builder.map_err(ConfigError::Tls)?.with_no_client_auth().with_cert_resolver(resolver);
        let leaf = own.chain.first().ok_or(CertificateError::Missing)?.clone();
        Ok(Certificate { tls: Arc::new(config), leaf })
    }

    /// Its SHA-256, as browsers show it.
    pub fn fingerprint(&self) -> String {
        Sha256::digest(&self.leaf).iter().map(|byte| format!("{byte:02X}")).collect::<Vec<_>>().join(":")
    }

    /// Whether it is valid for a host name or an address.
    pub fn covers(&self, host: &str) -> bool {
        let (Ok(leaf), Ok(name)) = (ParsedCertificate::try_from(&self.leaf), ServerName::try_from(host)) else {
            return false;
        };
        verify_server_name(&leaf, &name).is_ok()
    }
}
