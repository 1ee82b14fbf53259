//! Verifies the certificates of clients by the same rules as those of servers.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme};

use super::Trust;
use super::verify::{Rejection, Verifier, parse, stand_in};

/// Bytes of CA names in a request for a certificate, whose length has 16 bits.
const MAX_HINTS: usize = 32 << 10;

#[derive(Debug)]
struct Clients {
    verifier: Verifier,
    hints: Vec<DistinguishedName>,
    is_required: bool,
}

/// Requests a certificate from each client. Without `roots`, the client only proves that it has the certificate's key.
pub fn client_verifier(roots: Option<Vec<CertificateDer<'static>>>, is_required: bool) -> Arc<dyn ClientCertVerifier> {
    let mut hints = Vec::new();
    for root in roots.iter().flatten().filter_map(|root| parse(root).ok()) {
        hints.push(DistinguishedName::from(root.subject().as_raw().to_vec()));
    }
    if hints.iter().map(|name| name.as_ref().len() + 2).sum::<usize>() > MAX_HINTS {
        hints.clear();
    }
    let algorithms = rustls::crypto::ring::default_provider().signature_verification_algorithms;
    let mut verifier = Verifier::new(roots.map_or(Trust::Anybody, Trust::Only), algorithms);
    verifier.is_for_clients = true;
    Arc::new(Clients { verifier, hints, is_required })
}

impl ClientCertVerifier for Clients {
    fn client_auth_mandatory(&self) -> bool {
        self.is_required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verifier.verify_client(leaf, intermediates, now).map_err(refusal)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, &readable(certificate)?, signature, &self.verifier.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, &readable(certificate)?, signature, &self.verifier.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.algorithms.supported_schemes()
    }
}

fn readable(certificate: &[u8]) -> Result<CertificateDer<'static>, Error> {
    parse(certificate).and_then(|parsed| stand_in(certificate, &parsed)).map_err(refusal)
}

fn refusal(rejection: Rejection) -> Error {
    CertificateError::Other(OtherError(Arc::new(rejection))).into()
}
