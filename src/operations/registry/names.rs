//! Digests, and the part of the registry that belongs to one namespace. Both are safe to use in paths and keys.

use std::fmt;

use coracle_apimachinery::names::dns1123_label;
use coracle_common::cluster_images::DOMAIN;
use coracle_image_format::Hasher;
use coracle_image_format::reference::{is_component, is_digest, is_identifier};
use coracle_storage::objects::{Metadata, Objects};
use coracle_store::Store;
use coracle_tasks::fair::Owner;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};

const ALGORITHM: &str = "sha256:";
/// Hexadecimal digits of the hash of a namespace's UID.
const UID_DIGITS: usize = 16;
/// The longest image name without its tag, as in every client.
const MAX_NAME: usize = 255;

/// A SHA-256 digest, with its algorithm.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Digest(String);

impl Digest {
    pub fn parse(text: &str) -> Result<Self> {
        if is_digest(text) { Ok(Self(text.to_owned())) } else { Err(Error::MalformedDigest(excerpt(text))) }
    }

    pub fn from_hex(text: &str) -> Option<Self> {
        is_identifier(text).then(|| Self(format!("{ALGORITHM}{text}")))
    }

    pub fn of_hasher(hasher: &Hasher) -> Self {
        Self(hasher.digest())
    }

    pub fn of(bytes: &[u8]) -> Self {
        let mut hasher = Hasher::new();
        hasher.update(bytes);
        Self::of_hasher(&hasher)
    }

    pub fn hex(&self) -> &str {
        &self.0[ALGORITHM.len()..]
    }
}

impl TryFrom<String> for Digest {
    type Error = Error;

    fn try_from(text: String) -> Result<Self> {
        Self::parse(&text)
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The images of one namespace, written as `NAME_HASH`. The hash is that of its UID, so a later namespace of the same name inherits nothing.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Space(String);

impl Space {
    /// The space of the namespace that has this name now.
    pub fn current(store: &Store, namespace: &str) -> Result<Option<Self>> {
        let found: Option<Metadata> = Objects::new(store.clone()).get("", "namespaces", "", namespace)?;
        Ok(found.map(|it| Self(format!("{namespace}_{}", &Digest::of(it.metadata.uid.as_bytes()).hex()[..UID_DIGITS]))))
    }

    pub fn parse(text: &str) -> Option<Self> {
        let (namespace, uid) = text.split_once('_')?;
        let is_uid = uid.len() == UID_DIGITS && uid.bytes().all(|byte| byte.is_ascii_hexdigit());
        (is_uid && dns1123_label(namespace).is_empty()).then(|| Self(text.to_owned()))
    }

    /// Whether its namespace still exists.
    pub fn is_current(&self, store: &Store) -> Result<bool> {
        Ok(Self::current(store, self.namespace())?.as_ref() == Some(self))
    }

    pub fn namespace(&self) -> &str {
        &self.0[..self.0.len() - UID_DIGITS - 1]
    }

    pub fn owner(&self) -> Owner {
        Owner::new(self.namespace(), "")
    }

    /// The name that pods use for a repository.
    pub fn image_name(&self, repository: &str) -> String {
        format!("{DOMAIN}/{}/{repository}", self.namespace())
    }

    pub fn check_repository(&self, repository: &str) -> Result<()> {
        if repository.split('/').all(is_component) && self.image_name(repository).len() <= MAX_NAME {
            return Ok(());
        }
        Err(Error::InvalidRepository(excerpt(repository)))
    }
}

impl fmt::Display for Space {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// As much of a client's text as an error repeats.
pub fn excerpt(text: &str) -> String {
    text.chars().take(MAX_NAME).collect()
}
