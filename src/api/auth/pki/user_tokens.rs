//! The bearer tokens of `coracle kubeconfig`. Their hashes are part of the record of the cluster's keys.
//!
//! A token is valid only while the record lists it. A binary that does not know this list therefore rejects every such token, whereas
//! it would accept a revoked client certificate.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_apimachinery::clock;
use jiff::Timestamp;
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom, SystemRandom};
use serde::{Deserialize, Serialize};

use super::PkiError;
use crate::UserInfo;
use crate::identity::SYSTEM_AUTHENTICATED;

/// Tokens that can be valid at a time.
pub const MAX_TOKENS: usize = 500;
/// Bytes of a token's user and group names together; each name counts one byte more than its length.
pub const MAX_NAMES: usize = 512;
/// The longest lifetime of a token.
pub const MAX_TTL: Duration = Duration::from_secs(365 * 86_400);

/// A token is `coracle_ID_SECRET`, both parts in hexadecimal. The prefix lets secret scanners recognize it.
const PREFIX: &str = "coracle_";
const ID_BYTES: usize = 5;
const SECRET_BYTES: usize = 32;
/// The attribute of a user that names the token in audit events, and the start of its value.
const CREDENTIAL_ID: (&str, &str) = ("authentication.kubernetes.io/credential-id", "Kubeconfig=");

/// The identity and the lifetime of a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// Name of the user.
    pub user: String,
    /// Groups besides `system:authenticated`.
    pub groups: Vec<String>,
    /// When the token was issued.
    pub created: Timestamp,
    /// When it stops working.
    pub expires: Timestamp,
}

/// A token in plain text. It has no `Debug`, so that it cannot reach a log.
pub struct NewToken {
    /// Its public part.
    pub id: String,
    /// The whole token.
    pub text: String,
}

impl NewToken {
    /// Draws a token.
    ///
    /// # Errors
    /// [`PkiError::Random`].
    pub fn generate() -> Result<NewToken, PkiError> {
        let mut bytes = [0u8; ID_BYTES + SECRET_BYTES];
        SystemRandom::new().fill(&mut bytes).map_err(|_| PkiError::Random)?;
        let (id, secret) = (hex::encode(&bytes[..ID_BYTES]), hex::encode(&bytes[ID_BYTES..]));
        Ok(NewToken { text: format!("{PREFIX}{id}_{secret}"), id })
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    grant: Grant,
    /// SHA-256 of the whole token.
    hash: String,
    /// The value of [`UserTokens::issued`] that counts this token.
    serial: u64,
    /// Generation of the CAs that its kubeconfig trusts.
    generation: u64,
}

/// The valid tokens by ID.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserTokens {
    /// Tokens ever issued. A missing token with a serial up to this number was removed, so removals need no records.
    issued: u64,
    entries: BTreeMap<String, Entry>,
}

impl UserTokens {
    /// Whether no token was ever issued.
    pub fn is_unused(&self) -> bool {
        self.issued == 0
    }

    /// The grant of a token that is neither revoked nor expired.
    pub fn grant(&self, id: &str, now: Timestamp) -> Option<&Grant> {
        self.entries.get(id).map(|entry| &entry.grant).filter(|grant| now < grant.expires)
    }

    /// IDs and grants of the valid tokens.
    pub fn list(&self, now: Timestamp) -> impl Iterator<Item = (&str, &Grant)> {
        let all = self.entries.iter().map(|(id, entry)| (id.as_str(), &entry.grant));
        all.filter(move |(_, grant)| now < grant.expires)
    }

    /// The user of a valid token.
    pub fn authenticate(&self, token: &str, now: Timestamp) -> Option<UserInfo> {
        let id = id_of_token(token)?;
        // The time of comparing hashes reveals nothing about the secret.
        let entry = self.entries.get(id).filter(|entry| entry.hash == hash(token) && now < entry.grant.expires)?;
        let groups = entry.grant.groups.iter().cloned().chain([SYSTEM_AUTHENTICATED.to_owned()]).collect();
        let extra = [(CREDENTIAL_ID.0.to_owned(), vec![format!("{}{id}", CREDENTIAL_ID.1)])].into();
        Some(UserInfo { name: entry.grant.user.clone(), uid: String::new(), groups, extra })
    }

    /// Makes `token` valid, and drops the expired ones. `generation` is that of the current CAs.
    ///
    /// # Errors
    /// [`PkiError::TooManyUserTokens`]; [`PkiError::Random`] if the ID is taken.
    pub fn add(&mut self, token: &NewToken, grant: Grant, generation: u64) -> Result<(), PkiError> {
        if clock::is_trusted() || self.entries.len() >= MAX_TOKENS {
            self.entries.retain(|_, entry| grant.created < entry.grant.expires);
        }
        if self.entries.len() >= MAX_TOKENS {
            return Err(PkiError::TooManyUserTokens);
        }
        if self.entries.contains_key(&token.id) {
            return Err(PkiError::Random);
        }
        self.issued += 1;
        let entry = Entry { grant, hash: hash(&token.text), serial: self.issued, generation };
        self.entries.insert(token.id.clone(), entry);
        Ok(())
    }

    /// Revokes the tokens that `selects` accepts by ID and grant.
    pub fn revoke(&mut self, selects: impl Fn(&str, &Grant) -> bool) {
        self.entries.retain(|id, entry| !selects(id, &entry.grant));
    }

    /// Drops the tokens that were issued under CAs older than `generation`.
    pub(super) fn retire(&mut self, generation: u64) {
        self.entries.retain(|_, entry| entry.generation >= generation);
    }

    /// Combines two states of the list, whichever is newer: a token stays unless one of them has removed it. Returns whether
    /// anything changed.
    pub fn merge(&mut self, other: &UserTokens) -> bool {
        let before = self.clone();
        self.entries.retain(|id, entry| entry.serial > other.issued || other.entries.contains_key(id));
        let later = other.entries.iter().filter(|(_, entry)| entry.serial > before.issued);
        self.entries.extend(later.map(|(id, entry)| (id.clone(), entry.clone())));
        self.issued = self.issued.max(other.issued);
        *self != before
    }
}

/// Whether `text` has the form of an ID.
pub fn is_id(text: &str) -> bool {
    is_hex(text, ID_BYTES)
}

/// The ID in `text`, if that has the form of a token.
pub fn id_of_token(text: &str) -> Option<&str> {
    let (id, secret) = text.strip_prefix(PREFIX)?.split_once('_')?;
    (is_id(id) && is_hex(secret, SECRET_BYTES)).then_some(id)
}

/// The ID of the token that authenticated `user`, if it is one of these.
pub fn id_of_user(user: &UserInfo) -> Option<&str> {
    user.extra.get(CREDENTIAL_ID.0)?.first()?.strip_prefix(CREDENTIAL_ID.1).filter(|id| is_id(id))
}

fn is_hex(text: &str, bytes: usize) -> bool {
    text.len() == 2 * bytes && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

fn hash(token: &str) -> String {
    hex::encode(digest(&SHA256, token.as_bytes()))
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;
    use crate::pki::ClusterKeys;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + second).unwrap()
    }

    fn grant(from: i64) -> Grant {
        Grant { user: "jane".into(), groups: vec!["dev".into()], created: at(from), expires: at(from + 100) }
    }

    fn issue(tokens: &mut UserTokens, generation: u64) -> NewToken {
        let token = NewToken::generate().unwrap();
        tokens.add(&token, grant(0), generation).unwrap();
        token
    }

    fn valid<const N: usize>(tokens: &UserTokens, all: [&NewToken; N]) -> [bool; N] {
        all.map(|token| tokens.authenticate(&token.text, at(1)).is_some())
    }

    #[test]
    fn a_token_authenticates_until_it_expires_and_only_its_hash_is_stored() {
        let mut keys = ClusterKeys::generate(SystemTime::now()).unwrap();
        assert!(!String::from_utf8(keys.to_record().unwrap()).unwrap().contains("userTokens"));
        let token = issue(&mut keys.user_tokens, 0);
        let (start, secret) = token.text.rsplit_once('_').unwrap();
        assert!(!String::from_utf8(keys.to_record().unwrap()).unwrap().contains(secret));
        let tokens = keys.copy().unwrap().user_tokens;
        let user = tokens.authenticate(&token.text, at(99)).unwrap();
        assert_eq!((user.name.as_str(), id_of_user(&user)), ("jane", Some(token.id.as_str())));
        assert_eq!(user.groups, ["dev", SYSTEM_AUTHENTICATED]);
        assert_eq!((tokens.authenticate(&token.text, at(100)), tokens.list(at(100)).count()), (None, 0));
        for wrong in [format!("{start}_{}", "0".repeat(64)), format!("{start}_"), token.id.clone()] {
            assert_eq!(tokens.authenticate(&wrong, at(1)), None, "{wrong}");
        }
    }

    #[test]
    fn a_restore_keeps_later_revocations_and_later_tokens() {
        let mut snapshot = UserTokens::default();
        let (kept, revoked) = (issue(&mut snapshot, 0), issue(&mut snapshot, 0));
        let mut current = snapshot.clone();
        let (later, short_lived) = (issue(&mut current, 0), issue(&mut current, 0));
        current.revoke(|id, _| id == revoked.id || id == short_lived.id);
        assert!(!current.clone().merge(&snapshot), "a server that is behind the snapshot restores nothing");
        assert!(snapshot.merge(&current));
        assert_eq!(valid(&snapshot, [&kept, &revoked, &later, &short_lived]), [true, false, true, false]);
    }

    #[test]
    fn a_full_list_of_kubeconfigs_drops_only_expired_ones() {
        let mut tokens = UserTokens::default();
        for _ in 0..MAX_TOKENS {
            issue(&mut tokens, 0);
        }
        let token = NewToken::generate().unwrap();
        assert!(matches!(tokens.add(&token, grant(99), 0), Err(PkiError::TooManyUserTokens)));
        tokens.add(&token, grant(100), 0).unwrap();
        assert_eq!(tokens.entries.len(), 1);
    }

    #[test]
    fn tokens_end_with_the_old_authorities_and_all_end_after_a_theft() {
        for (early, expected) in [(false, [false, true]), (true, [false, false])] {
            let mut keys = ClusterKeys::generate(SystemTime::now()).unwrap();
            let before = issue(&mut keys.user_tokens, keys.generation);
            keys.begin_rotation(at(0), Duration::from_secs(60), early).unwrap();
            keys.add_authorities(SystemTime::now()).unwrap();
            keys.use_new_authorities(at(0)).unwrap();
            let during = issue(&mut keys.user_tokens, keys.generation);
            assert_eq!(valid(&keys.user_tokens, [&before, &during]), [true, true]);
            keys.retire_old_authorities();
            assert_eq!(valid(&keys.user_tokens, [&before, &during]), expected);
        }
    }
}
