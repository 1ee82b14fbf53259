//! Checks the `stubPKCS10Request` of a PodCertificateRequest. Only its key and its signature count.

use p521::ecdsa::signature::hazmat::PrehashVerifier as _;
use ring::digest;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::oid_registry::{
    OID_SIG_ECDSA_WITH_SHA256, OID_SIG_ECDSA_WITH_SHA384, OID_SIG_ECDSA_WITH_SHA512, OID_SIG_ED25519,
};
use x509_parser::prelude::FromDer;
use x509_parser::public_key::PublicKey;
use x509_parser::x509::SubjectPublicKeyInfo;

const P224: &str = "1.3.132.0.33";
const P256: &str = "1.2.840.10045.3.1.7";
const P384: &str = "1.3.132.0.34";
const P521: &str = "1.3.132.0.35";

/// Why a request is refused, in upstream's words.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// It cannot be decoded.
    #[error("must be a valid PKCS#10 CSR")]
    Malformed,
    /// Its key is on this curve.
    #[error("elliptic public keys must use curve P256, P384, or P521")]
    Curve(&'static str),
    /// Its modulus has this many bits.
    #[error("RSA keys must have modulus size 3072 or 4096")]
    Modulus(usize),
    /// Its key is of another algorithm.
    #[error("unknown public key type; supported types are Ed25519, ECDSA, and RSA")]
    UnknownKey,
    /// It is not signed with its key.
    #[error("invalid signature")]
    BadSignature,
}

/// Checks a request in DER.
///
/// # Errors
/// The first fault.
pub fn check_request(der: &[u8]) -> Result<(), RequestError> {
    let request = parse(der).ok_or(RequestError::Malformed)?;
    let key = &request.certification_request_info.subject_pki;
    let is_signed = match key.parsed().map_err(|_| RequestError::Malformed)? {
        PublicKey::RSA(rsa) => match 8 * rsa.modulus.iter().skip_while(|byte| **byte == 0).count() {
            3072 | 4096 => request.verify_signature().is_ok(),
            bits => return Err(RequestError::Modulus(bits)),
        },
        PublicKey::EC(_) => match curve(key).as_deref() {
            Some(P256 | P384) => request.verify_signature().is_ok(),
            Some(P521) => verify_p521(&request).is_some(),
            Some(P224) => return Err(RequestError::Curve("P-224")),
            _ => return Err(RequestError::Malformed),
        },
        _ if key.algorithm.algorithm == OID_SIG_ED25519 => request.verify_signature().is_ok(),
        _ => return Err(RequestError::UnknownKey),
    };
    if is_signed { Ok(()) } else { Err(RequestError::BadSignature) }
}

/// Whether a request in DER is for this key.
pub fn is_requested_key(der: &[u8], key: &SubjectPublicKeyInfo<'_>) -> bool {
    parse(der).is_some_and(|request| {
        let requested = &request.certification_request_info.subject_pki;
        requested.algorithm.algorithm.as_bytes() == key.algorithm.algorithm.as_bytes()
            && curve(requested) == curve(key)
            && requested.subject_public_key.data[..] == key.subject_public_key.data[..]
    })
}

fn parse(der: &[u8]) -> Option<X509CertificationRequest<'_>> {
    let (rest, request) = X509CertificationRequest::from_der(der).ok()?;
    rest.is_empty().then_some(request)
}

fn curve(key: &SubjectPublicKeyInfo<'_>) -> Option<String> {
    Some(key.algorithm.parameters.as_ref()?.as_oid().ok()?.to_id_string())
}

fn verify_p521(request: &X509CertificationRequest<'_>) -> Option<()> {
    let hashes = [
        (OID_SIG_ECDSA_WITH_SHA256, &digest::SHA256),
        (OID_SIG_ECDSA_WITH_SHA384, &digest::SHA384),
        (OID_SIG_ECDSA_WITH_SHA512, &digest::SHA512),
    ];
    let algorithm = request.signature_algorithm.algorithm.as_bytes();
    let (_, hash) = hashes.into_iter().find(|(known, _)| known.as_bytes() == algorithm)?;
    let info = &request.certification_request_info;
    let key = p521::ecdsa::VerifyingKey::from_sec1_bytes(&info.subject_pki.subject_public_key.data).ok()?;
    let signature = p521::ecdsa::Signature::from_der(&request.signature_value.data).ok()?;
    key.verify_prehash(digest::digest(hash, info.raw).as_ref(), &signature).ok()
}
