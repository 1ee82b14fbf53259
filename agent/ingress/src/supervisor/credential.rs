//! The key by which the proxies of other nodes know this node's. It gives no access to the API.

use std::path::PathBuf;
use std::sync::OnceLock;

use base64::prelude::{BASE64_STANDARD, Engine};
use coracle_common::files;
use coracle_http::tls::OwnCertificate;
use coracle_proxy::PEER_NAME;

use super::Config;

/// It stays on the disk, so that other nodes recognize this one after a restart without a server.
pub(super) struct Credential {
    file: PathBuf,
    /// The first line of the file. A copy of the disk that joins under another name gets its own key.
    title: String,
    /// The text of the file, and the certificate as DER in base64.
    loaded: OnceLock<Option<(String, String)>>,
}

impl Credential {
    /// Reads or creates nothing until it is used.
    pub(super) fn of(config: &Config) -> Self {
        let title = format!("The ingress proxy of {}\n", config.node_name);
        Self { file: config.agent_dir.join("ingress-proxy.pem"), title, loaded: OnceLock::new() }
    }

    /// The certificate and its key.
    pub(super) fn pem(&self) -> Option<String> {
        self.load().map(|(pem, _)| pem.clone())
    }

    pub(super) fn certificate(&self) -> Option<String> {
        self.load().map(|(_, certificate)| certificate.clone())
    }

    fn load(&self) -> Option<&(String, String)> {
        let parse = |pem: String| {
            let own = OwnCertificate::from_pem(pem.as_bytes(), pem.as_bytes()).ok()?;
            own.certified(&coracle_http::tls::provider()).ok()?;
            Some((pem, BASE64_STANDARD.encode(own.chain.first()?)))
        };
        let read = || std::fs::read_to_string(&self.file).ok().filter(|pem| pem.starts_with(&self.title));
        self.loaded.get_or_init(|| read().and_then(parse).or_else(|| parse(self.create()?))).as_ref()
    }

    fn create(&self) -> Option<String> {
        let (certificate, key) = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .and_then(|key| Ok((rcgen::CertificateParams::new([PEER_NAME.to_owned()])?.self_signed(&key)?, key)))
            .inspect_err(|error| tracing::warn!(%error, "failed to create the key of the ingress proxy"))
            .ok()?;
        let pem = format!("{}{}{}", self.title, certificate.pem(), key.serialize_pem());
        if let Err(error) = files::write(&self.file, pem.as_bytes(), 0o600) {
            tracing::warn!(%error, "failed to store the key of the ingress proxy; a restart will create another");
        }
        Some(pem)
    }
}
