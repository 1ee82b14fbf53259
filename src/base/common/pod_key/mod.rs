//! The keys of pod certificates. A node generates one and proves that it holds it by a PKCS#10 request without content,
//! which the server checks. ring does what it can; it lacks the curve P-521 and the generation of RSA keys.

mod der;
mod request;
mod rsa;

use p521::ecdsa::signature::Signer as _;
use ring::rand::{SecureRandom, SystemRandom};
use ring::signature::{self, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair as _, RsaKeyPair};
use rustls::pki_types::alg_id;

pub use self::request::{RequestError, check_request, is_requested_key};
use crate::pem;

/// The `keyType` of a `podCertificate` source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyType {
    /// RSA with a modulus of 3072 bits.
    Rsa3072,
    /// RSA with a modulus of 4096 bits.
    Rsa4096,
    /// ECDSA on P-256.
    EcdsaP256,
    /// ECDSA on P-384.
    EcdsaP384,
    /// ECDSA on P-521.
    EcdsaP521,
    /// Ed25519.
    Ed25519,
}

impl KeyType {
    /// All types by name, in upstream's order.
    pub const ALL: [(&str, KeyType); 6] = [
        ("RSA3072", KeyType::Rsa3072),
        ("RSA4096", KeyType::Rsa4096),
        ("ECDSAP256", KeyType::EcdsaP256),
        ("ECDSAP384", KeyType::EcdsaP384),
        ("ECDSAP521", KeyType::EcdsaP521),
        ("ED25519", KeyType::Ed25519),
    ];

    /// The type of this name.
    pub fn parse(name: &str) -> Option<KeyType> {
        KeyType::ALL.into_iter().find(|(known, _)| *known == name).map(|(_, kind)| kind)
    }

    /// Whether [`PodKey::generate`] takes seconds.
    pub fn is_slow(self) -> bool {
        matches!(self, KeyType::Rsa3072 | KeyType::Rsa4096)
    }
}

/// Why there is no key.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The kernel gave no random bytes, or signing failed.
    #[error("failed to generate a key or to sign with it")]
    Unspecified,
    /// The generated key failed the checks of the library that signs.
    #[error("the generated key is invalid: {0}")]
    Rejected(ring::error::KeyRejected),
}

impl From<ring::error::Unspecified> for KeyError {
    fn from(_: ring::error::Unspecified) -> KeyError {
        KeyError::Unspecified
    }
}

/// A new private key and its request. It has no `Debug`, so that it cannot reach a log.
#[derive(Clone)]
pub struct PodKey {
    /// PKCS#8 in PEM.
    pub private_key: String,
    /// The `stubPKCS10Request`, in DER.
    pub request: Vec<u8>,
}

impl PodKey {
    /// Blocks.
    ///
    /// # Errors
    /// See [`KeyError`].
    pub fn generate(kind: KeyType) -> Result<PodKey, KeyError> {
        let random = &SystemRandom::new();
        match kind {
            KeyType::Rsa3072 => rsa_key(3072, random),
            KeyType::Rsa4096 => rsa_key(4096, random),
            KeyType::EcdsaP256 => {
                let signing = &signature::ECDSA_P256_SHA256_ASN1_SIGNING;
                ecdsa_key(signing, &alg_id::ECDSA_P256, &alg_id::ECDSA_SHA256, random)
            }
            KeyType::EcdsaP384 => {
                let signing = &signature::ECDSA_P384_SHA384_ASN1_SIGNING;
                ecdsa_key(signing, &alg_id::ECDSA_P384, &alg_id::ECDSA_SHA384, random)
            }
            KeyType::EcdsaP521 => p521_key(random),
            KeyType::Ed25519 => ed25519_key(random),
        }
    }

    fn new(pkcs8: &[u8], info: &[u8], algorithm: &[u8], signature: &[u8]) -> PodKey {
        let request = der::sequence(&[info, &der::sequence(&[algorithm]), &der::bits(signature)]);
        PodKey { private_key: pem::encode("PRIVATE KEY", pkcs8), request }
    }
}

fn rsa_key(bits: usize, random: &SystemRandom) -> Result<PodKey, KeyError> {
    let pkcs8 = pkcs8(&alg_id::RSA_ENCRYPTION, &rsa::generate(bits, random)?);
    let pair = RsaKeyPair::from_pkcs8(&pkcs8).map_err(KeyError::Rejected)?;
    let info = request_info(&alg_id::RSA_ENCRYPTION, pair.public().as_ref());
    let mut signed = vec![0; pair.public().modulus_len()];
    pair.sign(&signature::RSA_PKCS1_SHA256, random, &info, &mut signed)?;
    Ok(PodKey::new(&pkcs8, &info, &alg_id::RSA_PKCS1_SHA256, &signed))
}

fn ecdsa_key(
    signing: &'static EcdsaSigningAlgorithm,
    curve: &[u8],
    algorithm: &[u8],
    random: &SystemRandom,
) -> Result<PodKey, KeyError> {
    let pkcs8 = EcdsaKeyPair::generate_pkcs8(signing, random)?;
    let pair = EcdsaKeyPair::from_pkcs8(signing, pkcs8.as_ref(), random).map_err(KeyError::Rejected)?;
    let info = request_info(curve, pair.public_key().as_ref());
    let signed = pair.sign(random, &info)?;
    Ok(PodKey::new(pkcs8.as_ref(), &info, algorithm, signed.as_ref()))
}

fn p521_key(random: &SystemRandom) -> Result<PodKey, KeyError> {
    let mut scalar = [0_u8; 66];
    random.fill(&mut scalar)?;
    // Of all numbers of 521 bits, only one in 2^260 is not below the order of the curve.
    scalar[0] &= 1;
    let key = p521::ecdsa::SigningKey::from_slice(&scalar).map_err(|_| KeyError::Unspecified)?;
    let point = key.verifying_key().to_sec1_point(false);
    let info = request_info(&alg_id::ECDSA_P521, point.as_bytes());
    let signed: p521::ecdsa::Signature = key.try_sign(&info).map_err(|_| KeyError::Unspecified)?;
    // RFC 5915, section 3.
    let public = der::tagged(1, &der::bits(point.as_bytes()));
    let private = der::sequence(&[&der::integer(&[1]), &der::octets(&scalar), &public]);
    let pkcs8 = pkcs8(&alg_id::ECDSA_P521, &private);
    Ok(PodKey::new(&pkcs8, &info, &alg_id::ECDSA_SHA512, signed.to_der().as_bytes()))
}

/// ring would write version 2 of PKCS#8, which OpenSSL cannot read.
fn ed25519_key(random: &SystemRandom) -> Result<PodKey, KeyError> {
    let mut seed = [0_u8; 32];
    random.fill(&mut seed)?;
    let pair = Ed25519KeyPair::from_seed_unchecked(&seed).map_err(KeyError::Rejected)?;
    let info = request_info(&alg_id::ED25519, pair.public_key().as_ref());
    let pkcs8 = pkcs8(&alg_id::ED25519, &der::octets(&seed));
    Ok(PodKey::new(&pkcs8, &info, &alg_id::ED25519, pair.sign(&info).as_ref()))
}

/// RFC 5208, section 5.
fn pkcs8(algorithm: &[u8], private_key: &[u8]) -> Vec<u8> {
    der::sequence(&[&der::integer(&[0]), &der::sequence(&[algorithm]), &der::octets(private_key)])
}

/// The signed part of a request without subject and attributes (RFC 2986, section 4.1).
fn request_info(algorithm: &[u8], public_key: &[u8]) -> Vec<u8> {
    let key = der::sequence(&[&der::sequence(&[algorithm]), &der::bits(public_key)]);
    der::sequence(&[&der::integer(&[0]), &der::sequence(&[]), &key, &der::tagged(0, &[])])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_type_of_key_signs_a_request_that_the_server_accepts() {
        for (name, kind) in KeyType::ALL {
            let PodKey { private_key, mut request } = PodKey::generate(kind).unwrap();
            assert_eq!(check_request(&request), Ok(()), "{name}");
            let is_readable = rcgen::KeyPair::from_pem(&private_key).is_ok();
            assert_eq!(is_readable, kind != KeyType::EcdsaP521, "{name}");
            *request.last_mut().unwrap() ^= 1;
            assert_eq!(check_request(&request), Err(RequestError::BadSignature), "{name}");
            request.push(0);
            assert_eq!(check_request(&request), Err(RequestError::Malformed), "{name}");
        }
    }

    #[test]
    fn a_short_modulus_is_refused() {
        let key = rsa_key(2048, &SystemRandom::new()).unwrap();
        assert_eq!(check_request(&key.request), Err(RequestError::Modulus(2048)));
    }
}
