//! JSON Web Tokens in compact form (RFC 7515), signed with ES256, or with RS256 by a supplied key. The key decides the algorithm.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rcgen::PublicKeyData;
use ring::digest::{SHA256, digest};
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair, RSA_PKCS1_2048_8192_SHA256,
    RSA_PKCS1_SHA256, RsaKeyPair, RsaPublicKeyComponents, UnparsedPublicKey,
};
use serde::Deserialize;
use serde_json::{Value, json};

pub use coracle_common::pem::encode as pem;

/// Room for an ID token with hundreds of groups; longer input is not checked.
const MAX_TOKEN: usize = 64 * 1024;

/// Why a token was refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum JwtError {
    #[error("the token is malformed")]
    Malformed,
    #[error("invalid signature, no keys found")]
    UnknownKey,
    #[error("the token's signature is not valid")]
    BadSignature,
    #[error("a signing key was refused")]
    BadKey,
}

/// A key that signs tokens.
pub struct SigningKey {
    pkcs8: Vec<u8>,
    pair: Pair,
    key_id: String,
}

enum Pair {
    P256(Box<EcdsaKeyPair>),
    Rsa(Box<RsaKeyPair>),
}

impl std::fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SigningKey").field("key_id", &self.key_id).finish_non_exhaustive()
    }
}

impl SigningKey {
    pub fn generate() -> Result<SigningKey, JwtError> {
        let rng = SystemRandom::new();
        let pkcs8 =
            EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &rng).map_err(|_| JwtError::BadKey)?;
        SigningKey::from_pkcs8(pkcs8.as_ref().to_vec())
    }

    fn from_pkcs8(pkcs8: Vec<u8>) -> Result<SigningKey, JwtError> {
        let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &pkcs8, &SystemRandom::new())
            .map(|pair| Pair::P256(pair.into()))
            .or_else(|_| RsaKeyPair::from_pkcs8(&pkcs8).map(|pair| Pair::Rsa(pair.into())))
            .map_err(|_| JwtError::BadKey)?;
        let spki = rcgen::KeyPair::try_from(pkcs8.as_slice()).map_err(|_| JwtError::BadKey)?.subject_public_key_info();
        let key_id = URL_SAFE_NO_PAD.encode(digest(&SHA256, &spki));
        Ok(SigningKey { pkcs8, pair, key_id })
    }

    /// From PKCS#8 PEM.
    pub fn from_pem(pem: &str) -> Result<SigningKey, JwtError> {
        use rustls_pki_types::{PrivatePkcs8KeyDer, pem::PemObject};
        let key = PrivatePkcs8KeyDer::from_pem_slice(pem.as_bytes()).map_err(|_| JwtError::BadKey)?;
        SigningKey::from_pkcs8(key.secret_pkcs8_der().to_vec())
    }

    /// As PKCS#8 PEM.
    pub fn to_pem(&self) -> String {
        pem("PRIVATE KEY", &self.pkcs8)
    }

    /// Base64url of the SHA-256 of the public key's DER, as upstream derives it.
    pub fn key_id(&self) -> &str {
        &self.key_id
    }

    /// The `alg` of its tokens.
    pub fn algorithm(&self) -> &'static str {
        match self.pair {
            Pair::P256(_) => "ES256",
            Pair::Rsa(_) => "RS256",
        }
    }

    /// The public half as a JSON Web Key (RFC 7517).
    pub fn jwk(&self) -> Value {
        match &self.pair {
            Pair::P256(pair) => {
                let point = pair.public_key().as_ref();
                json!({
                    "use": "sig", "kty": "EC", "kid": self.key_id, "crv": "P-256", "alg": self.algorithm(),
                    "x": URL_SAFE_NO_PAD.encode(&point[1..33]), "y": URL_SAFE_NO_PAD.encode(&point[33..65]),
                })
            }
            Pair::Rsa(pair) => {
                let RsaPublicKeyComponents::<Vec<u8>> { n, e } = pair.public().into();
                json!({
                    "use": "sig", "kty": "RSA", "kid": self.key_id, "alg": self.algorithm(),
                    "n": URL_SAFE_NO_PAD.encode(n), "e": URL_SAFE_NO_PAD.encode(e),
                })
            }
        }
    }

    fn signature(&self, message: &[u8]) -> Result<Vec<u8>, ring::error::Unspecified> {
        match &self.pair {
            Pair::P256(pair) => Ok(pair.sign(&SystemRandom::new(), message)?.as_ref().to_vec()),
            Pair::Rsa(pair) => {
                let mut signature = vec![0; pair.public().modulus_len()];
                pair.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), message, &mut signature)?;
                Ok(signature)
            }
        }
    }

    fn public_key(&self) -> UnparsedPublicKey<&[u8]> {
        match &self.pair {
            Pair::P256(pair) => UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, pair.public_key().as_ref()),
            Pair::Rsa(pair) => UnparsedPublicKey::new(&RSA_PKCS1_2048_8192_SHA256, pair.public_key().as_ref()),
        }
    }

    /// A signed token with these claims.
    pub fn sign(&self, claims: &Value) -> Result<String, JwtError> {
        let header = json!({ "alg": self.algorithm(), "kid": self.key_id });
        let mut token = URL_SAFE_NO_PAD.encode(header.to_string());
        token.push('.');
        URL_SAFE_NO_PAD.encode_string(claims.to_string(), &mut token);
        let signature = self.signature(token.as_bytes()).map_err(|_| JwtError::BadKey)?;
        token.push('.');
        URL_SAFE_NO_PAD.encode_string(signature, &mut token);
        Ok(token)
    }
}

#[derive(Deserialize)]
pub(crate) struct Header {
    pub alg: String,
    #[serde(default)]
    pub kid: String,
    crit: Option<Value>,
}

/// The parts of a token whose signature has not been checked.
pub struct Unverified<'a> {
    pub(crate) header: Header,
    /// What the signature covers.
    pub(crate) signed: &'a str,
    pub(crate) signature: Vec<u8>,
    /// JSON.
    pub(crate) claims: Vec<u8>,
}

impl Unverified<'_> {
    /// Splits and decodes a token. One with critical extensions is refused, as none is understood (RFC 7515, 4.1.11).
    pub fn parse(token: &str) -> Result<Unverified<'_>, JwtError> {
        let (signed, signature) =
            token.rsplit_once('.').filter(|_| token.len() <= MAX_TOKEN).ok_or(JwtError::Malformed)?;
        let (header, claims) = signed.split_once('.').ok_or(JwtError::Malformed)?;
        let decode = |part: &str| URL_SAFE_NO_PAD.decode(part).map_err(|_| JwtError::Malformed);
        let header = serde_json::from_slice::<Header>(&decode(header)?).ok().filter(|header| header.crit.is_none());
        Ok(Unverified {
            header: header.ok_or(JwtError::Malformed)?,
            signed,
            signature: decode(signature)?,
            claims: decode(claims)?,
        })
    }
}

/// The issuer a token claims, before anything about it is verified: decides which authenticator checks it.
pub fn unverified_issuer(token: &str) -> Option<String> {
    #[derive(Deserialize)]
    struct Issuer {
        iss: String,
    }
    let mut parts = token.split('.');
    let (_, claims, _) = (parts.next()?, parts.next()?, parts.next()?);
    if parts.next().is_some() || token.len() > MAX_TOKEN {
        return None;
    }
    let claims = URL_SAFE_NO_PAD.decode(claims).ok()?;
    Some(serde_json::from_slice::<Issuer>(&claims).ok()?.iss)
}

/// The claims of `token` when one of `keys` signed it. Nothing inside the claims is judged here.
pub fn verify<T: serde::de::DeserializeOwned>(token: &str, keys: &[SigningKey]) -> Result<T, JwtError> {
    let Unverified { header, signed, signature, claims } = Unverified::parse(token)?;
    let mut candidates = keys.iter().filter(|key| header.kid.is_empty() || key.key_id == header.kid).peekable();
    if candidates.peek().is_none() {
        return Err(JwtError::UnknownKey);
    }
    let valid = candidates
        .any(|key| key.algorithm() == header.alg && key.public_key().verify(signed.as_bytes(), &signature).is_ok());
    if !valid {
        return Err(JwtError::BadSignature);
    }
    serde_json::from_slice(&claims).map_err(|_| JwtError::Malformed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_untouched_token_of_a_known_key_verifies() {
        let key = SigningKey::from_pem(&SigningKey::generate().unwrap().to_pem()).unwrap();
        let stranger = SigningKey::generate().unwrap();
        let token = key.sign(&json!({ "iss": "me", "sub": "you" })).unwrap();
        let keys = [stranger, key];
        assert_eq!(verify::<Value>(&token, &keys).unwrap()["sub"], "you");
        assert_eq!(unverified_issuer(&token).as_deref(), Some("me"));
        assert_eq!(verify::<Value>(&token, &keys[..1]), Err(JwtError::UnknownKey));

        let parts: Vec<&str> = token.split('.').collect();
        let claims = URL_SAFE_NO_PAD.encode(r#"{"iss":"me","sub":"root"}"#);
        let none = URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#);
        let hmac = URL_SAFE_NO_PAD.encode(r#"{"alg":"HS256"}"#);
        let unkeyed = URL_SAFE_NO_PAD.encode(r#"{"alg":"ES256"}"#);
        for forged in [
            format!("{}.{claims}.{}", parts[0], parts[2]),
            format!("{none}.{claims}."),
            format!("{hmac}.{}.{}", parts[1], parts[2]),
            format!("{unkeyed}.{}.{}", parts[1], parts[2]),
            format!("{}.{}.{}", parts[0], parts[1], "AAAA"),
        ] {
            assert_eq!(verify::<Value>(&forged, &keys), Err(JwtError::BadSignature), "{forged}");
        }
        for malformed in ["", ".", "..", "a.b.c", &format!("{token}."), &"x".repeat(MAX_TOKEN + 1)] {
            assert!(verify::<Value>(malformed, &keys).is_err(), "{malformed}");
        }
    }
}
