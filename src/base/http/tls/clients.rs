//! Verifies the certificates of clients by the same rules as those of servers.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme};
use x509_parser::x509::X509Name;

use super::Trust;
use super::verify::{Rejection, Verifier, parse, stand_in};

/// Bytes of CA names in a request for a certificate, whose length has 16 bits.
const MAX_HINTS: usize = 32 << 10;
/// OpenSSL's names of attributes, each after its identifier.
const ATTRIBUTES: &str = "2.5.4.3=CN 2.5.4.4=SN 2.5.4.5=serialNumber 2.5.4.6=C 2.5.4.7=L 2.5.4.8=ST 2.5.4.9=street 2.5.4.10=O \
    2.5.4.11=OU 2.5.4.12=title 2.5.4.17=postalCode 2.5.4.42=GN 1.2.840.113549.1.9.1=emailAddress \
    0.9.2342.19200300.100.1.1=UID 0.9.2342.19200300.100.1.25=DC";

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
    let algorithms = super::provider().signature_verification_algorithms;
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

/// The names in a certificate, as OpenSSL writes them after RFC 2253.
pub fn subject_and_issuer(certificate: &[u8]) -> Option<[String; 2]> {
    let parsed = parse(certificate).ok()?;
    Some([rfc2253(parsed.subject()), rfc2253(parsed.issuer())])
}

fn rfc2253(name: &X509Name<'_>) -> String {
    let mut text = String::new();
    for (position, attribute) in name.iter().flat_map(|set| set.iter().enumerate()) {
        let (id, value) = (attribute.attr_type().to_id_string(), attribute.as_slice());
        let known = ATTRIBUTES.split(' ').find_map(|it| it.strip_prefix(id.as_str())?.strip_prefix('='));
        let mut part = format!("{}=", known.unwrap_or(&id));
        for (at, byte) in value.iter().copied().enumerate() {
            let is_at_edge = (at == 0 && b"# ".contains(&byte)) || (at + 1 == value.len() && byte == b' ');
            match byte {
                _ if is_at_edge || br#",+"\<>;"#.contains(&byte) => part.extend(['\\', char::from(byte)]),
                b' '..=b'~' => part.push(char::from(byte)),
                _ => part += &format!("\\{byte:02X}"),
            }
        }
        part.push(if position == 0 { ',' } else { '+' });
        text.insert_str(0, &part);
    }
    text.pop();
    text
}

fn readable(certificate: &[u8]) -> Result<CertificateDer<'static>, Error> {
    parse(certificate).and_then(|parsed| stand_in(certificate, &parsed)).map_err(refusal)
}

fn refusal(rejection: Rejection) -> Error {
    CertificateError::Other(OtherError(Arc::new(rejection))).into()
}
