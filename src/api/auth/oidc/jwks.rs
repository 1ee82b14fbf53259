//! JSON Web Key Sets (RFC 7517) and the asymmetric signatures of RFC 7518.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey};
use serde_json::Value;

use crate::jwt::Unverified;

/// The values of `alg` that can be verified.
pub const ALGORITHMS: [&str; 8] = ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384"];
/// Keys of one set that are kept; a token without `kid` is tried with each.
const MAX_KEYS: usize = 64;
/// Bytes of a document of an issuer.
const MAX_DOCUMENT: usize = 1 << 20;

/// The signing keys of an issuer, with their ids.
#[derive(Default)]
pub struct KeySet(Vec<(String, PublicKey)>);

enum PublicKey {
    Rsa(RsaPublicKeyComponents<Vec<u8>>),
    /// An uncompressed point; verification checks that it lies on the algorithm's curve.
    Ec(Vec<u8>),
}

/// Parses what an issuer serves.
pub(super) fn document(bytes: &[u8]) -> Result<Value, String> {
    if bytes.len() > MAX_DOCUMENT {
        return Err(format!("the document is longer than {MAX_DOCUMENT} bytes"));
    }
    serde_json::from_slice(bytes).map_err(|error| format!("the document is not JSON: {error}"))
}

impl KeySet {
    /// Keys of other types or uses are skipped (RFC 7517, section 5).
    ///
    /// # Errors
    /// It is no key set.
    pub fn parse(bytes: &[u8]) -> Result<KeySet, String> {
        let set = document(bytes)?;
        let keys = set["keys"].as_array().ok_or("the key set has no list \"keys\"")?;
        let signing = keys.iter().filter(|key| key["use"].as_str().is_none_or(|usage| usage == "sig"));
        let parsed = signing
            .filter_map(|key| Some((key["kid"].as_str().unwrap_or_default().to_owned(), PublicKey::parse(key)?)));
        Ok(KeySet(parsed.take(MAX_KEYS).collect()))
    }

    /// Whether one of the keys signed the token.
    pub fn signed(&self, token: &Unverified<'_>) -> bool {
        self.0.iter().any(|(id, key)| (token.header.kid.is_empty() || *id == token.header.kid) && key.signed(token))
    }
}

impl PublicKey {
    fn parse(key: &Value) -> Option<PublicKey> {
        let bytes = |name: &str| URL_SAFE_NO_PAD.decode(key[name].as_str()?.trim_end_matches('=')).ok();
        // Some issuers write a sign byte, which ring refuses.
        let number = |name: &str| Some(bytes(name)?.into_iter().skip_while(|byte| *byte == 0).collect());
        match key["kty"].as_str()? {
            "RSA" => Some(PublicKey::Rsa(RsaPublicKeyComponents { n: number("n")?, e: number("e")? })),
            "EC" => Some(PublicKey::Ec([vec![4], bytes("x")?, bytes("y")?].concat())),
            _ => None,
        }
    }

    fn signed(&self, token: &Unverified<'_>) -> bool {
        let (message, proof) = (token.signed.as_bytes(), token.signature.as_slice());
        match self {
            PublicKey::Rsa(key) => {
                let parameters = match token.header.alg.as_str() {
                    "RS256" => &signature::RSA_PKCS1_2048_8192_SHA256,
                    "RS384" => &signature::RSA_PKCS1_2048_8192_SHA384,
                    "RS512" => &signature::RSA_PKCS1_2048_8192_SHA512,
                    "PS256" => &signature::RSA_PSS_2048_8192_SHA256,
                    "PS384" => &signature::RSA_PSS_2048_8192_SHA384,
                    "PS512" => &signature::RSA_PSS_2048_8192_SHA512,
                    _ => return false,
                };
                key.verify(parameters, message, proof).is_ok()
            }
            PublicKey::Ec(point) => {
                let curve = match token.header.alg.as_str() {
                    "ES256" => &signature::ECDSA_P256_SHA256_FIXED,
                    "ES384" => &signature::ECDSA_P384_SHA384_FIXED,
                    _ => return false,
                };
                UnparsedPublicKey::new(curve, point).verify(message, proof).is_ok()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The sample was signed with OpenSSL: one token for each algorithm.
    #[test]
    fn every_algorithm_verifies_its_own_signature_and_no_other() {
        let sample = include_bytes!("../../../../tests/fuzz/corpus/oidc/signed");
        let (keys, sample) = (KeySet::parse(sample).unwrap(), document(sample).unwrap());
        for algorithm in ALGORITHMS {
            let mut token = Unverified::parse(sample["tokens"][algorithm].as_str().unwrap()).unwrap();
            for claimed in ALGORITHMS.into_iter().chain(["none", "HS256", algorithm]) {
                token.header.alg = claimed.to_owned();
                assert_eq!(keys.signed(&token), claimed == algorithm, "{algorithm} as {claimed}");
            }
            token.signed = &token.signed[1..];
            assert!(!keys.signed(&token), "{algorithm}");
        }
    }
}
