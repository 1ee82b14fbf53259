//! The keys that encrypt Secrets at rest. They are part of the sealed record, so a snapshot carries its own.
//!
//! A stored value is `enc:aesgcm:v1:<key id>:` followed by nonce, ciphertext and tag. The store key is authenticated with it, so
//! that a value cannot be moved to another Secret. A value without that prefix is plain JSON.

use std::sync::Arc;

use bytes::Bytes;

use super::PkiError;
use super::seal::{SealingKey, random_key};

const PREFIX: &[u8] = b"enc:aesgcm:v1:";
/// Keys that [`DataKeys::prune`] keeps. Former keys open snapshots whose own record is sealed with a cluster key that is gone.
const KEPT: usize = 256;

/// The first key encrypts, all decrypt. Empty when encryption is off.
#[derive(Clone, Default)]
pub struct DataKeys(Vec<Arc<SealingKey>>);

impl std::fmt::Debug for DataKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.iter().map(|key| &key.id)).finish()
    }
}

/// The id of the key that encrypted a stored value; none for a plain one.
pub fn key_of(stored: &[u8]) -> Option<&str> {
    split(stored).map(|(id, _)| id)
}

fn split(stored: &[u8]) -> Option<(&str, &[u8])> {
    let mut parts = stored.strip_prefix(PREFIX)?.splitn(2, |byte| *byte == b':');
    Some((std::str::from_utf8(parts.next()?).unwrap_or_default(), parts.next().unwrap_or_default()))
}

impl DataKeys {
    /// The id of the key that encrypts; none when encryption is off.
    pub fn active(&self) -> Option<&str> {
        self.0.first().map(|key| key.id.as_str())
    }

    /// Whether the key with this id is here.
    pub fn has(&self, id: &str) -> bool {
        self.0.iter().any(|key| key.id == id)
    }

    /// Generates a key, which becomes the active one.
    pub fn rotate(&mut self) -> Result<(), PkiError> {
        self.0.insert(0, Arc::new(SealingKey::parse(&random_key()?).ok_or(PkiError::BadKey)?));
        Ok(())
    }

    /// Drops the oldest keys beyond the bound. The caller has seen that no Secret needs them.
    pub fn prune(&mut self) {
        self.0.truncate(KEPT);
    }

    /// Puts the keys that only `other` has in front, so that a restored state never goes back to a replaced key. Returns whether
    /// there were any.
    pub fn merge(&mut self, other: &DataKeys) -> bool {
        let missing: Vec<_> = other.0.iter().filter(|key| !self.has(&key.id)).cloned().collect();
        let changed = !missing.is_empty();
        self.0.splice(..0, missing);
        changed
    }

    /// The form in which `plain` is stored under the store key `name`.
    pub fn encrypt(&self, name: &[u8], plain: &Bytes) -> Result<Bytes, PkiError> {
        if self.0.is_empty() {
            return Ok(plain.clone());
        }
        self.encrypt_in_place(name, plain.to_vec()).map(Bytes::from)
    }

    /// The same without a copy, for a large value.
    pub fn encrypt_in_place(&self, name: &[u8], plain: Vec<u8>) -> Result<Vec<u8>, PkiError> {
        let Some(key) = self.0.first() else { return Ok(plain) };
        key.seal(name, &[PREFIX, key.id.as_bytes(), b":"].concat(), plain)
    }

    /// The inverse of [`DataKeys::encrypt`].
    ///
    /// # Errors
    /// The key is not here, or the value was altered or moved.
    pub fn decrypt(&self, name: &[u8], stored: &Bytes) -> Result<Bytes, String> {
        if key_of(stored).is_none() {
            return Ok(stored.clone());
        }
        self.decrypt_in_place(name, stored.to_vec()).map(Bytes::from)
    }

    /// The same without a copy, for a large value.
    pub fn decrypt_in_place(&self, name: &[u8], stored: Vec<u8>) -> Result<Vec<u8>, String> {
        let Some((id, sealed)) = split(&stored) else { return Ok(stored) };
        let key = self.0.iter().find(|key| key.id == id);
        let key = key.ok_or_else(|| format!("it is encrypted with the key {id}, which this server does not have"))?;
        let head = stored.len() - sealed.len();
        key.open(name, head, stored).ok_or_else(|| "its ciphertext is damaged".to_owned())
    }

    pub(super) fn to_record(&self) -> Vec<String> {
        self.0.iter().map(|key| key.text.clone()).collect()
    }

    pub(super) fn from_record(texts: &[String]) -> Result<DataKeys, PkiError> {
        let keys = texts.iter().map(|text| SealingKey::parse(text).map(Arc::new));
        keys.collect::<Option<_>>().map(DataKeys).ok_or(PkiError::BadKey)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_opens_only_unaltered_and_under_its_own_name() {
        let (mut keys, plain) = (DataKeys::default(), Bytes::from_static(b"{}"));
        keys.rotate().unwrap();
        let stored = keys.encrypt(b"a", &plain).unwrap();
        assert_ne!(stored, keys.encrypt(b"a", &plain).unwrap());
        keys.rotate().unwrap();
        assert_eq!(keys.decrypt(b"a", &stored), Ok(plain));
        assert!(keys.decrypt(b"b", &stored).is_err());
        for at in PREFIX.len()..stored.len() {
            let mut altered = stored.to_vec();
            altered[at] ^= 0x80;
            assert!(keys.decrypt(b"a", &altered.into()).is_err(), "{at}");
            assert!(keys.decrypt(b"a", &stored.slice(..at)).is_err(), "{at}");
        }
    }

    #[test]
    fn merging_keeps_the_newer_key_active() {
        let mut old = DataKeys::default();
        old.rotate().unwrap();
        let mut new = old.clone();
        new.rotate().unwrap();
        assert!(!new.merge(&old));
        assert!(old.merge(&new));
        assert_eq!(old.to_record(), new.to_record());
    }
}
