//! Join tokens: `K10<hash of the CA>::<user>:<secret>` and `K10<hash of the CA>::<id>.<secret>`, and the `Authorization` header
//! that their secret part becomes. A short token is the secret alone.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_apimachinery::pem;
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::exchange;
use super::pinned::{self, ConnectError, PinnedConnection};
use crate::dns::resolve::Resolver;

const PREFIX: &str = "K10";
const FORM: &str = "K10<64 hexadecimal digits>::<user>:<secret> or K10<64 hexadecimal digits>::<id>.<secret>";

/// User of the token that lets servers and agents in.
pub const SERVER_USER: &str = "server";
/// User of the token that lets agents in.
pub const AGENT_USER: &str = "node";

/// SHA-256 of the PEM of a cluster's server CA, by which a machine knows the cluster before it joins. Text: 64 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct CaHash([u8; 32]);

impl CaHash {
    /// The hash of a CA.
    #[must_use]
    pub fn of(ca: &CertificateDer<'_>) -> CaHash {
        CaHash::of_pem(&pem::encode(pem::CERTIFICATE, ca))
    }

    /// The form that k3s's tokens have for a CA with a chain.
    #[must_use]
    pub fn of_der(ca: &CertificateDer<'_>) -> CaHash {
        CaHash(Sha256::digest(ca.as_ref()).into())
    }

    /// The hash of a CA as its file has it.
    #[must_use]
    pub fn of_pem(pem: &str) -> CaHash {
        CaHash(Sha256::digest(pem.as_bytes()).into())
    }
}

impl fmt::Display for CaHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for CaHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for CaHash {
    type Err = BadToken;

    fn from_str(text: &str) -> Result<CaHash, BadToken> {
        let mut bytes = [0; 32];
        hex::decode_to_slice(text, &mut bytes).map_err(|_| BadToken::Malformed)?;
        Ok(CaHash(bytes))
    }
}

impl From<CaHash> for String {
    fn from(hash: CaHash) -> String {
        hash.to_string()
    }
}

impl TryFrom<String> for CaHash {
    type Error = BadToken;

    fn try_from(text: String) -> Result<CaHash, BadToken> {
        text.parse()
    }
}

/// A token, of which the secret is sent only to servers that the hash proves.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// Whose cluster it is for.
    pub ca_hash: CaHash,
    /// What the server is sent.
    pub login: Login,
}

/// The secret part.
#[derive(Clone, PartialEq, Eq)]
pub enum Login {
    /// A token of the cluster: user ([`SERVER_USER`] or [`AGENT_USER`]) and secret.
    User(String, String),
    /// A bootstrap token: `<id>.<secret>`.
    Bootstrap(String),
}

/// Secrets don't reach logs.
impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Token").field("ca_hash", &self.ca_hash).finish_non_exhaustive()
    }
}

/// Why a text is no token. The text itself is not repeated: it may be a secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadToken {
    /// Nothing there.
    #[error("the token is empty; a server writes its tokens to DATA/server/token and DATA/server/agent-token")]
    Empty,
    /// No hash in front.
    #[error(
        "the token does not begin with a CA hash, without which a server cannot be distinguished from an impostor; expected {FORM}"
    )]
    NoHash,
    /// Something else.
    #[error("the token is malformed; expected {FORM}")]
    Malformed,
}

impl Token {
    /// Reads a token.
    ///
    /// # Errors
    /// See [`BadToken`].
    pub fn parse(text: &str) -> Result<Token, BadToken> {
        let text = text.trim();
        if text.is_empty() {
            return Err(BadToken::Empty);
        }
        let (hash, login) = text.strip_prefix(PREFIX).and_then(|rest| rest.split_once("::")).ok_or(BadToken::NoHash)?;
        let ca_hash = hash.parse()?;
        let filled = |a: &str, b: &str| !a.is_empty() && !b.is_empty();
        let login = match (login.split_once(':'), login.split_once('.')) {
            (Some((user, secret)), _) if filled(user, secret) => Login::User(user.to_owned(), secret.to_owned()),
            (None, Some((id, secret))) if filled(id, secret) => Login::Bootstrap(login.to_owned()),
            _ => return Err(BadToken::Malformed),
        };
        Ok(Token { ca_hash, login })
    }

    /// The token as people pass it on, secret included.
    #[must_use]
    pub fn to_text(&self) -> String {
        match &self.login {
            Login::User(user, secret) => format!("{PREFIX}{}::{user}:{secret}", self.ca_hash),
            Login::Bootstrap(token) => format!("{PREFIX}{}::{token}", self.ca_hash),
        }
    }
}

/// What `--token` gives a machine that joins.
#[derive(Clone, PartialEq, Eq)]
pub enum JoinToken {
    /// With the hash of the CA.
    Full(Token),
    /// A secret of the cluster or a bootstrap token, without a hash.
    Short(String),
}

/// Secrets don't reach logs.
impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            JoinToken::Full(token) => token.fmt(f),
            JoinToken::Short(_) => f.write_str("Short"),
        }
    }
}

impl JoinToken {
    /// Reads a token of either form. A damaged full token is never taken for a short one: no secret begins with `K10`.
    ///
    /// # Errors
    /// See [`BadToken`].
    pub fn parse(text: &str) -> Result<JoinToken, BadToken> {
        let text = text.trim();
        match Token::parse(text) {
            Err(BadToken::NoHash) if text.starts_with(PREFIX) || text.contains(char::is_whitespace) => {
                Err(BadToken::Malformed)
            }
            Err(BadToken::NoHash) => Ok(JoinToken::Short(text.to_owned())),
            parsed => parsed.map(JoinToken::Full),
        }
    }

    /// A connection to `address` once that server is proved by this token, and what to send it.
    ///
    /// # Errors
    /// See [`ConnectError`].
    pub async fn connect(&self, resolver: &Resolver, address: &str) -> Result<(PinnedConnection, Login), ConnectError> {
        let token = match self {
            JoinToken::Full(token) => token.clone(),
            JoinToken::Short(secret) => Box::pin(exchange::complete(resolver, address, secret)).await?,
        };
        Ok((pinned::connect(resolver, address, token.ca_hash).await?, token.login))
    }
}

/// The id of a bootstrap token, `[a-z0-9]{6}.[a-z0-9]{16}`.
#[must_use]
pub fn bootstrap_id(token: &str) -> Option<&str> {
    let (id, secret) = token.split_once('.')?;
    let plain = |text: &str| text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
    (id.len() == 6 && secret.len() == 16 && plain(id) && plain(secret)).then_some(id)
}

impl Login {
    /// Value of the `Authorization` header.
    #[must_use]
    pub fn authorization(&self) -> String {
        match self {
            Login::User(user, secret) => format!("Basic {}", STANDARD.encode(format!("{user}:{secret}"))),
            Login::Bootstrap(token) => format!("Bearer {token}"),
        }
    }

    /// Reads the value of an `Authorization` header.
    #[must_use]
    pub fn from_authorization(value: &str) -> Option<Login> {
        let (scheme, value) = value.trim().split_once(' ')?;
        let value = value.trim();
        if scheme.eq_ignore_ascii_case("bearer") {
            return Some(Login::Bootstrap(value.to_owned()));
        }
        if !scheme.eq_ignore_ascii_case("basic") {
            return None;
        }
        let login = String::from_utf8(STANDARD.decode(value).ok()?).ok()?;
        let (user, secret) = login.split_once(':')?;
        Some(Login::User(user.to_owned(), secret.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_kinds_are_read_and_each_fault_has_its_message() {
        let hash = "ab".repeat(32);
        for (login, authorization) in
            [("node:s3cret", "Basic bm9kZTpzM2NyZXQ="), ("abcdef.0123456789abcdef", "Bearer abcdef.0123456789abcdef")]
        {
            let text = format!("K10{hash}::{login}");
            let token = Token::parse(&format!(" {text}\n")).unwrap();
            assert_eq!((token.ca_hash, token.to_text()), (CaHash([0xab; 32]), text));
            assert_eq!(token.login.authorization(), authorization);
            assert!(Login::from_authorization(authorization) == Some(token.login));
        }
        for none in ["Basic ???", "Digest x", "Bearer"] {
            assert!(Login::from_authorization(none).is_none(), "{none}");
        }
        assert_eq!(Token::parse("  "), Err(BadToken::Empty));
        assert_eq!(Token::parse("s3cret"), Err(BadToken::NoHash));
        for bad in ["K10::node:x", &format!("K10{hash}::node:"), &format!("K10{hash}::node"), "K10xyz::node:x"] {
            assert_eq!(Token::parse(bad), Err(BadToken::Malformed), "{bad}");
        }
        let text = format!("{:?}", Token::parse(&format!("K10{hash}::node:s3cret")).unwrap());
        assert!(!text.contains("s3cret"), "{text}");
    }

    #[test]
    fn a_secret_alone_is_a_short_token_and_a_damaged_full_one_is_not() {
        let short = JoinToken::parse(" s3cret\n").unwrap();
        assert!(short == JoinToken::Short("s3cret".to_owned()) && !format!("{short:?}").contains("s3cret"));
        assert!(matches!(JoinToken::parse(&format!("K10{}::node:x", "ab".repeat(32))), Ok(JoinToken::Full(_))));
        for bad in ["K10abab", "K10ab::node:x", "two words"] {
            assert_eq!(JoinToken::parse(bad), Err(BadToken::Malformed), "{bad}");
        }
    }
}
