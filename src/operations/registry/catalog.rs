//! The records of a namespace in the store: one for each manifest, tag and tombstone.
//!
//! Every change also writes the namespace's head key, and compares its revision. The rules that span records therefore hold:
//! the manifest of a tag and the children of an index exist, and the limits are kept.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use coracle_storage::objects::Objects;
use coracle_store::{Compare, Op, Store, Txn, prefix_end};
use jiff::Timestamp;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::Registry;
use crate::error::{Error, Result};
use crate::names::{Digest, Space};
use crate::references::{Blob, References};
use crate::tombstones::Tombstone;

/// The prefix of the head keys. Only namespaces with records have one.
pub const HEADS: &str = "/coracle/images/heads/";
pub const RECORDS: &str = "/coracle/images/records/";
/// It is followed by `REPOSITORY/HEX`. Releases without tombstones skip such a key, since it has neither `@` nor `:`.
pub const TOMBSTONES: &str = "_removed/";
/// The manifests of one namespace, and also its tags.
const MAX_RECORDS: usize = 2000;
/// The bytes of one namespace's records.
const MAX_RECORD_BYTES: usize = 8 << 20;
/// How often a change is tried while other servers change the same namespace.
const ATTEMPTS: usize = 16;

/// The record of a manifest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Manifest {
    #[serde(flatten)]
    pub references: References,
    pub size: u64,
    /// The size with everything that it refers to.
    pub total_size: u64,
    /// Seconds since 1970.
    pub pushed: i64,
    /// When it was pushed or lost a tag.
    pub changed: i64,
    /// It has had a tag or an index. Any other manifest may be part of a running push.
    pub is_settled: bool,
}

/// The record of a tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tag {
    pub digest: Digest,
    /// Seconds since 1970.
    pub pushed: i64,
}

/// A repository and a digest.
pub type ManifestKey = (String, Digest);
/// A repository and a tag.
pub type TagKey = (String, String);

/// All records of a namespace.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    pub manifests: BTreeMap<ManifestKey, Manifest>,
    pub tags: BTreeMap<TagKey, Tag>,
    pub tombstones: BTreeMap<ManifestKey, Tombstone>,
    /// The revision of the head key, which is 0 without records.
    revision: u64,
}

impl Catalog {
    /// Reads the records at one revision, which blocks.
    pub fn read(store: &Store, space: &Space) -> Result<Self> {
        // The head is read first, so a change in between fails the comparison.
        let revision = store.get(&head_key(space))?.map_or(0, |row| row.mod_revision);
        let mut catalog = Self { revision, ..Self::default() };
        let prefix = prefix(space);
        for row in store.reader()?.rows(prefix.as_bytes()) {
            let row = row?;
            let name = String::from_utf8_lossy(&row.key[prefix.len()..]);
            if let Some((repository, hex)) = name.strip_prefix(TOMBSTONES).and_then(|rest| rest.rsplit_once('/')) {
                let digest = Digest::from_hex(hex).ok_or_else(|| Error::MalformedDigest(hex.to_owned()))?;
                catalog.tombstones.insert((repository.to_owned(), digest), serde_json::from_slice(&row.value)?);
            } else if let Some((repository, digest)) = name.split_once('@') {
                catalog
                    .manifests
                    .insert((repository.to_owned(), Digest::parse(digest)?), serde_json::from_slice(&row.value)?);
            } else if let Some((repository, tag)) = name.split_once(':') {
                catalog.tags.insert((repository.to_owned(), tag.to_owned()), serde_json::from_slice(&row.value)?);
            }
        }
        Ok(catalog)
    }

    /// The size of each file that the records refer to.
    pub fn files(&self) -> BTreeMap<&Digest, u64> {
        let mut files = BTreeMap::new();
        for ((_, digest), manifest) in &self.manifests {
            files.insert(digest, manifest.size);
            files.extend(manifest.references.blobs.iter().map(|blob| (&blob.digest, blob.size)));
        }
        files
    }

    /// When the last push of each file had ended.
    pub fn push_times(&self) -> BTreeMap<Digest, SystemTime> {
        let mut times = BTreeMap::new();
        for ((_, digest), manifest) in &self.manifests {
            let pushed =
                SystemTime::from(Timestamp::from_second(manifest.pushed.saturating_add(1)).unwrap_or_default());
            for digest in manifest.references.blobs.iter().map(|blob| &blob.digest).chain([digest]) {
                let time = times.entry(digest.clone()).or_insert(pushed);
                *time = pushed.max(*time);
            }
        }
        times
    }

    pub fn used(&self) -> u64 {
        self.files().into_values().fold(0, u64::saturating_add)
    }

    /// Adds a manifest, and returns the other digest that its tag had.
    pub fn add(&mut self, push: &Push, now: Timestamp) -> Result<Option<Digest>> {
        let mut total_size =
            push.references.blobs.iter().map(|blob| blob.size).fold(push.manifest.size, u64::saturating_add);
        for Blob { digest, size } in &push.references.children {
            let child = self.manifests.get_mut(&(push.repository.clone(), digest.clone()));
            let child = child.ok_or_else(|| Error::MissingReference(digest.clone()))?;
            if child.size != *size {
                return Err(Error::WrongSize { digest: digest.clone(), declared: *size, found: child.size });
            }
            child.is_settled = true;
            total_size = total_size.saturating_add(child.total_size);
        }
        let digest = &push.manifest.digest;
        let manifest = Manifest {
            references: push.references.clone(),
            size: push.manifest.size,
            total_size,
            pushed: now.as_second(),
            changed: now.as_second(),
            is_settled: push.tag.is_some(),
        };
        self.manifests.insert((push.repository.clone(), digest.clone()), manifest);
        let Some(tag) = &push.tag else { return Ok(None) };
        let key = (push.repository.clone(), tag.clone());
        let previous = self.untag(&key, now);
        self.tags.insert(key, Tag { digest: digest.clone(), pushed: now.as_second() });
        Ok(previous.filter(|previous| previous != digest))
    }

    /// Removes a tag, and returns its digest. The retention of that manifest starts now.
    pub fn untag(&mut self, key: &TagKey, now: Timestamp) -> Option<Digest> {
        let digest = self.tags.remove(key)?.digest;
        if let Some(manifest) = self.manifests.get_mut(&(key.0.clone(), digest.clone())) {
            manifest.changed = now.as_second();
            manifest.is_settled = true;
        }
        Some(digest)
    }

    /// The manifests that have no tag and belong to no index.
    pub fn untagged(&self) -> impl Iterator<Item = (&ManifestKey, &Manifest)> {
        let mut named = BTreeSet::new();
        named.extend(self.tags.iter().map(|((repository, _), tag)| (repository, &tag.digest)));
        for ((repository, _), index) in &self.manifests {
            named.extend(index.references.children.iter().map(|child| (repository, &child.digest)));
        }
        self.manifests.iter().filter(move |((repository, digest), _)| !named.contains(&(repository, digest)))
    }

    fn is_empty(&self) -> bool {
        self.manifests.is_empty() && self.tombstones.is_empty()
    }

    /// Refuses a change from `before` that goes beyond a limit. A namespace that exceeds a lowered quota may still change its tags.
    pub fn check_limits(&self, before: &Self, space: &Space, quota: u64) -> Result<()> {
        if self.used() > quota.max(before.used()) {
            return Err(Error::OverQuota { namespace: space.namespace().to_owned(), quota });
        }
        for (what, count) in [("manifests", self.manifests.len()), ("tags", self.tags.len())] {
            if count > MAX_RECORDS {
                return Err(Error::TooMany { what, limit: MAX_RECORDS });
            }
        }
        let mut bytes = 0;
        for manifest in self.manifests.values() {
            bytes += serde_json::to_vec(manifest)?.len();
        }
        if bytes > MAX_RECORD_BYTES {
            return Err(Error::TooMany { what: "bytes in the records of its manifests", limit: MAX_RECORD_BYTES });
        }
        Ok(())
    }

    /// The transaction that turns `before` into this catalog, unless they are equal.
    pub fn changes_from(&self, before: &Self, space: &Space) -> Result<Option<Txn>> {
        let key = head_key(space);
        let mut then = Vec::new();
        if self.is_empty() && !before.is_empty() {
            let start = Bytes::from(prefix(space));
            then.push(Op::DeleteRange { end: prefix_end(&start), start });
            then.push(Op::Delete { key: key.clone() });
        } else {
            push_changes(&mut then, &before.manifests, &self.manifests, |key| manifest_key(space, &key.0, &key.1))?;
            push_changes(&mut then, &before.tags, &self.tags, |key| tag_key(space, &key.0, &key.1))?;
            push_changes(&mut then, &before.tombstones, &self.tombstones, |key| tombstone_key(space, key))?;
            if then.is_empty() {
                return Ok(None);
            }
            then.push(Op::Put { key: key.clone(), value: Bytes::from_static(b"{}"), lease: 0 });
        }
        Ok(Some(Txn {
            compare: vec![Compare::ModRevision { key, equals: before.revision }],
            then,
            or_else: Vec::new(),
        }))
    }
}

/// A manifest that a client has sent.
#[derive(Clone, Debug)]
pub struct Push {
    pub repository: String,
    pub tag: Option<String>,
    pub manifest: Blob,
    pub references: References,
}

/// A change of a catalog, which may be repeated and may block.
pub type Change<T> = Arc<dyn Fn(&Registry, &mut Catalog) -> Result<T> + Send + Sync>;

impl Registry {
    /// Changes the records of a namespace atomically.
    pub(crate) async fn change<T: Send + 'static>(self: &Arc<Self>, space: &Space, change: Change<T>) -> Result<T> {
        let turn = Arc::new(self.scans.enter(space.owner()).await);
        for _ in 0..ATTEMPTS {
            let (space, change, turn) = (space.clone(), change.clone(), turn.clone());
            let planned = self.blocking(move |this| {
                let _turn = turn;
                let before = Catalog::read(this.backend.store(), &space)?;
                let mut catalog = before.clone();
                let outcome = change(this, &mut catalog)?;
                Ok((outcome, catalog.changes_from(&before, &space)?))
            });
            let (outcome, txn) = planned.await?;
            let Some(txn) = txn else { return Ok(outcome) };
            if self.backend.txn(txn).await?.succeeded {
                return Ok(outcome);
            }
        }
        Err(Error::Busy("changes at once"))
    }

    /// Derives something from the records of a namespace.
    pub(crate) async fn inspect<T: Send + 'static>(
        self: &Arc<Self>,
        space: &Space,
        read: impl FnOnce(&Registry, &Space, Catalog) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let turn = self.scans.enter(space.owner()).await;
        let space = space.clone();
        self.blocking(move |this| {
            let _turn = turn;
            read(this, &space, Catalog::read(this.backend.store(), &space)?)
        })
        .await
    }
}

/// The spaces that have records, each with the revision of its last change.
pub fn heads(store: &Store) -> Result<Vec<(Space, u64)>> {
    let rows = Objects::new(store.clone()).records(HEADS)?;
    let space = |key: &[u8]| Space::parse(std::str::from_utf8(&key[HEADS.len()..]).ok()?);
    Ok(rows.iter().filter_map(|row| Some((space(&row.key)?, row.mod_revision))).collect())
}

/// The spaces with records of all namespaces that have had this name.
pub fn spaces_named(store: &Store, namespace: &str) -> Result<Vec<Space>> {
    Ok(heads(store)?.into_iter().map(|(space, _)| space).filter(|space| space.namespace() == namespace).collect())
}

/// Whether images have been pushed to the cluster.
pub fn has_images(store: &Store) -> bool {
    heads(store).is_ok_and(|heads| !heads.is_empty())
}

pub fn read_manifest(store: &Store, space: &Space, repository: &str, digest: &Digest) -> Result<Option<Manifest>> {
    read_record(store, &manifest_key(space, repository, digest))
}

pub fn read_tag(store: &Store, space: &Space, repository: &str, tag: &str) -> Result<Option<Tag>> {
    read_record(store, &tag_key(space, repository, tag))
}

/// Whether a tombstone hides a file. This blocks.
pub fn has_tombstone(store: &Store, space: &Space, file: &Digest) -> Result<bool> {
    let finder = memchr::memmem::Finder::new(file.hex());
    for row in store.reader()?.rows(format!("{}{TOMBSTONES}", prefix(space)).as_bytes()) {
        let value = row?.value;
        if finder.find(&value).is_some() && serde_json::from_slice::<Tombstone>(&value)?.hidden.contains(file) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether a tombstone of the repository names a manifest. This blocks.
pub fn has_tombstone_of(store: &Store, space: &Space, repository: &str, digest: &Digest) -> Result<bool> {
    let (start, text) = (format!("{}{TOMBSTONES}{repository}/", prefix(space)), digest.to_string());
    for row in store.reader()?.rows(start.as_bytes()) {
        let row = row?;
        if !row.key[start.len()..].contains(&b'/') && memchr::memmem::find(&row.value, text.as_bytes()).is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

fn read_record<T: DeserializeOwned>(store: &Store, key: &[u8]) -> Result<Option<T>> {
    Ok(store.get(key)?.map(|row| serde_json::from_slice(&row.value)).transpose()?)
}

fn push_changes<K: Ord, V: PartialEq + Serialize>(
    ops: &mut Vec<Op>,
    before: &BTreeMap<K, V>,
    after: &BTreeMap<K, V>,
    key_of: impl Fn(&K) -> Bytes,
) -> Result<()> {
    ops.extend(before.keys().filter(|key| !after.contains_key(key)).map(|key| Op::Delete { key: key_of(key) }));
    for (key, value) in after.iter().filter(|(key, value)| before.get(key) != Some(value)) {
        ops.push(Op::Put { key: key_of(key), value: serde_json::to_vec(value)?.into(), lease: 0 });
    }
    Ok(())
}

fn head_key(space: &Space) -> Bytes {
    format!("{HEADS}{space}").into()
}

fn prefix(space: &Space) -> String {
    format!("{RECORDS}{space}/")
}

fn manifest_key(space: &Space, repository: &str, digest: &Digest) -> Bytes {
    format!("{}{repository}@{digest}", prefix(space)).into()
}

fn tag_key(space: &Space, repository: &str, tag: &str) -> Bytes {
    format!("{}{repository}:{tag}", prefix(space)).into()
}

fn tombstone_key(space: &Space, (repository, digest): &ManifestKey) -> Bytes {
    format!("{}{TOMBSTONES}{repository}/{}", prefix(space), digest.hex()).into()
}
