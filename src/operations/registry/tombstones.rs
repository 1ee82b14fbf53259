//! The records of removed images.
//!
//! The files of a removed image stay on the servers for a while, so that a restored snapshot finds them. Its tombstone hides them
//! from clients at once and on every server, until a client uploads their content again. It also lets a purge find them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::ordering::{Gather, Order};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::Registry;
use crate::catalog::{self, Catalog, ManifestKey, TagKey};
use crate::error::{Error, Result};
use crate::names::{Digest, Space};
use crate::retention::Graph;
use crate::room::MAX_FILES;

/// The tombstones of one namespace. Together they name at most [`MAX_FILES`] files.
const MAX_TOMBSTONES: usize = 1000;
/// It outlasts the trash. A purge is remembered for as long as its namespace exists, since a machine may be away for longer.
const LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);

/// Why an image is gone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Cause {
    /// Its tag has moved and nothing used it, or its namespace is gone. It hides nothing, because a running push may rely on its layers.
    #[default]
    Collected,
    Removed,
    /// Every server erases its hidden files.
    Purged,
}

/// The record of an image that is gone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Tombstone {
    pub cause: Cause,
    /// Seconds since 1970.
    pub time: i64,
    pub tags: Vec<String>,
    /// The files that no other image used, and that nobody has uploaded since.
    pub hidden: BTreeSet<Digest>,
    /// Its other files.
    pub shared: BTreeSet<Digest>,
}

impl Catalog {
    /// Removes a tag, and its image unless another tag or an index names that. Returns whether the image is gone, or `None`
    /// without such a tag.
    pub fn remove_tag(&mut self, key: &TagKey, now: Timestamp) -> Result<Option<bool>> {
        let Some(image) = self.tags.get(key).map(|tag| (key.0.clone(), tag.digest.clone())) else { return Ok(None) };
        if self.tags_of(&image).len() == 1 && self.index_of(&image).is_none() {
            return self.remove(&image, now).map(Some);
        }
        self.untag(key, now);
        Ok(Some(false))
    }

    /// Removes a manifest with its tags, and with the children and referrers that only it keeps. Returns whether it existed.
    pub fn remove(&mut self, key: &ManifestKey, now: Timestamp) -> Result<bool> {
        if !self.manifests.contains_key(key) {
            return Ok(false);
        }
        if let Some(index) = self.index_of(key) {
            return Err(Error::InIndex(index.clone()));
        }
        let graph = Graph::new(self);
        let tombstone = Tombstone { tags: self.tags_of(key), shared: graph.files_of(key), ..Tombstone::default() };
        let parts = graph.parts_of(key);
        self.manifests.retain(|key, _| !parts.contains(key));
        self.tags.retain(|(repository, _), tag| (repository, &tag.digest) != (&key.0, &key.1));
        self.tombstones.insert(key.clone(), tombstone);
        self.hide(key, Cause::Removed, now);
        Ok(true)
    }

    /// Removes manifests that nothing needs.
    pub fn collect(&mut self, unneeded: &[ManifestKey], now: Timestamp) {
        let graph = Graph::new(self);
        let (mut tombstones, mut files) = (Vec::new(), 0);
        for key in unneeded {
            let shared = graph.files_of(key);
            files += shared.len();
            if files > MAX_FILES {
                break;
            }
            let tags = self.tags_of(key);
            tombstones.push((key.clone(), Tombstone { time: now.as_second(), tags, shared, ..Tombstone::default() }));
        }
        self.tombstones.extend(tombstones);
        for key in unneeded {
            self.manifests.remove(key);
        }
        self.limit_tombstones(None);
    }

    /// Hides the files of a tombstone that no image uses now.
    pub fn hide(&mut self, key: &ManifestKey, cause: Cause, now: Timestamp) {
        let Some(Tombstone { tags, hidden, shared, .. }) = self.tombstones.remove(key) else { return };
        let listed = self.files();
        let (shared, hidden) = hidden.into_iter().chain(shared).partition(|digest| listed.contains_key(digest));
        self.tombstones.insert(key.clone(), Tombstone { cause, time: now.as_second(), tags, hidden, shared });
        self.limit_tombstones(Some(key));
    }

    /// Whether an image was purged and has not been pushed again.
    pub fn is_purged(&self, key: &ManifestKey) -> bool {
        !self.manifests.contains_key(key) && self.tombstones.get(key).is_some_and(|it| it.cause == Cause::Purged)
    }

    /// Applies a purge to a restored catalog, unless that has a later push or removal of the image.
    pub fn repeat_purge(&mut self, key: ManifestKey, purge: Tombstone) -> Result<()> {
        let changes = [self.manifests.get(&key).map(|it| it.pushed), self.tombstones.get(&key).map(|it| it.time)];
        if changes.into_iter().flatten().any(|time| time > purge.time) {
            return Ok(());
        }
        // The same manifests may have had other names, and an index is of no use without its child.
        let erased = self
            .manifests
            .iter()
            .filter(|(other, it)| **other == key || (purge.hidden.contains(&other.1) && it.pushed <= purge.time));
        let mut pending: Vec<_> = erased.map(|(key, _)| key.clone()).collect();
        let then = Timestamp::from_second(purge.time).unwrap_or_default();
        while let Some(next) = pending.pop() {
            if let Some(index) = self.index_of(&next) {
                pending.extend([next.clone(), (next.0.clone(), index.clone())]);
            } else {
                self.remove(&next, then)?;
            }
        }
        // Its shared files stay shared: undoing the restore brings back the images that use them.
        self.tombstones.insert(key.clone(), purge);
        self.limit_tombstones(Some(&key));
        Ok(())
    }

    /// The hidden files of the tombstones that `is_wanted` accepts. A release without tombstones may have listed one again.
    pub fn hidden_files(&self, is_wanted: impl Fn(Cause) -> bool) -> BTreeSet<Digest> {
        let listed = self.files();
        let hidden = self.tombstones.values().filter(|it| is_wanted(it.cause)).flat_map(|it| &it.hidden);
        hidden.filter(|digest| !listed.contains_key(digest)).cloned().gather()
    }

    /// Whether a manifest has been removed, be it with its last tag, its index or its subject.
    pub fn was_removed(&self, (repository, digest): &ManifestKey) -> bool {
        let mut removed =
            self.tombstones.iter().filter(|(key, it)| key.0 == *repository && it.cause != Cause::Collected);
        removed.any(|(_, tombstone)| tombstone.hidden.contains(digest) || tombstone.shared.contains(digest))
    }

    pub fn expire_tombstones(&mut self, now: Timestamp, has_namespace: bool) {
        let age = |tombstone: &Tombstone| Duration::from_secs(now.as_second().abs_diff(tombstone.time));
        self.tombstones.retain(|_, it| (has_namespace && it.cause == Cause::Purged) || age(it) < LIFETIME);
    }

    /// Drops the oldest tombstones, those of collected images first. By then a sweep has moved their files to the trash.
    fn limit_tombstones(&mut self, newest: Option<&ManifestKey>) {
        let mut order: Vec<_> = self.tombstones.iter().collect();
        order.order_by_key(|(key, it)| (Some(*key) != newest, it.cause == Cause::Collected, -it.time));
        let (mut files, mut excess) = (0, Vec::new());
        for (position, (key, tombstone)) in order.into_iter().enumerate() {
            files += tombstone.hidden.len() + tombstone.shared.len();
            if position >= MAX_TOMBSTONES || (position > 0 && files > MAX_FILES) {
                excess.push(key.clone());
            }
        }
        for key in excess {
            self.tombstones.remove(&key);
        }
    }

    fn tags_of(&self, (repository, digest): &ManifestKey) -> Vec<String> {
        let tags = self.tags.iter().filter(|(key, tag)| key.0 == *repository && tag.digest == *digest);
        tags.map(|(key, _)| key.1.clone()).collect()
    }

    fn index_of(&self, (repository, digest): &ManifestKey) -> Option<&Digest> {
        let mut manifests = self.manifests.iter().filter(|(key, _)| key.0 == *repository);
        let index = manifests.find(|(_, index)| index.references.children.iter().any(|child| child.digest == *digest));
        index.map(|(key, _)| &key.1)
    }
}

impl Registry {
    /// Whether a file belongs only to removed images. The whole catalog is read only if a tombstone hides the file.
    pub(crate) async fn is_hidden(self: &Arc<Self>, space: &Space, digest: &Digest) -> Result<bool> {
        let (own, file) = (space.clone(), digest.clone());
        if !self.blocking(move |this| catalog::has_tombstone(this.backend.store(), &own, &file)).await? {
            return Ok(false);
        }
        let digest = digest.clone();
        self.inspect(space, move |_, _, catalog| Ok(!catalog.files().contains_key(&digest))).await
    }

    /// Ends the hiding of a file, whose content a client has sent.
    pub(crate) async fn reveal(self: &Arc<Self>, space: &Space, digest: &Digest) -> Result<()> {
        if !self.is_hidden(space, digest).await? {
            return Ok(());
        }
        // An erasure that has read the tombstone must end before the new file is stored.
        let _turn = self.sweeps.enter(space.owner()).await;
        let digest = digest.clone();
        let reveal = move |_: &Registry, catalog: &mut Catalog| {
            for tombstone in catalog.tombstones.values_mut() {
                tombstone.shared.extend(tombstone.hidden.take(&digest));
            }
            Ok(())
        };
        self.change(space, Arc::new(reveal)).await
    }
}
