//! Removes the records and files that nothing needs.
//!
//! A file that loses its last record goes to the trash, which no request reads. The upkeep brings it back when a record lists it again.
//! Restoring an older snapshot, and undoing that, therefore loses no image while the trash has room.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use coracle_apimachinery::clock;
use coracle_common::room::Amount;
use futures::FutureExt;
use futures::future::BoxFuture;
use jiff::Timestamp;

use crate::Registry;
use crate::catalog::Catalog;
use crate::error::Result;
use crate::files::{Entry, Folder};
use crate::names::{Digest, Space};
use crate::retention::{self, Urgency};
use crate::room::MAX_FILES;

/// How long a file stays in the trash while there is room.
const TRASH_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
/// A namespace pauses this many times as long as a search of the workloads took, if that freed nothing.
const PAUSE_FACTOR: u32 = 4;

impl Registry {
    /// Removes what a namespace does not need at this urgency.
    pub(crate) fn reclaim<'a>(self: &'a Arc<Self>, space: &'a Space, urgency: Urgency) -> BoxFuture<'a, Result<()>> {
        let reclaim = async move {
            if urgency > Urgency::Trash {
                let turn = self.reclaims.enter(space.owner()).await;
                let begin = tokio::time::Instant::now();
                if self.collect_records(space, urgency).await? == 0 {
                    let pause = tokio::time::sleep(begin.elapsed() * PAUSE_FACTOR);
                    coracle_tasks::spawn(pause.map(move |()| drop(turn)));
                }
            }
            self.sweep(space, urgency).await
        };
        reclaim.boxed()
    }

    /// The most that reclaiming at this urgency can free in a namespace, beside its trash. This blocks.
    pub(crate) fn unneeded_size(&self, space: &Space, catalog: &Catalog, urgency: Urgency) -> Result<Amount> {
        let mut remaining = catalog.clone();
        if !space.is_current(self.backend.store())? {
            remaining.manifests.clear();
        }
        for key in retention::unneeded(catalog, &BTreeSet::new(), urgency, Timestamp::now()) {
            remaining.manifests.remove(&key);
        }
        let kept = remaining.files();
        let mut size = Amount::default();
        for folder in [Folder::Blobs, Folder::Partial] {
            for entry in self.files.entries(space, folder)? {
                let is_kept = Digest::from_hex(&entry.name).is_some_and(|digest| kept.contains_key(&digest));
                if !is_kept && entry.age >= urgency.grace() {
                    size = size.plus(Amount { bytes: entry.size, inodes: 1 });
                }
            }
        }
        Ok(size)
    }

    /// The trash, without the files that a restored snapshot lists again. This blocks.
    pub(crate) fn unlisted_trash(&self, space: &Space, catalog: &Catalog) -> Result<Vec<Entry>> {
        let listed = catalog.files();
        let mut entries = self.files.entries(space, Folder::Trash)?;
        entries.retain(|entry| !Digest::from_hex(&entry.name).is_some_and(|digest| listed.contains_key(&digest)));
        Ok(entries)
    }

    /// This needs no majority.
    pub(crate) async fn empty_trash(self: &Arc<Self>, space: &Space) -> Result<()> {
        self.inspect(space, |this, space, catalog| {
            for entry in this.unlisted_trash(space, &catalog)? {
                this.files.remove(space, Folder::Trash, &entry.name)?;
            }
            this.usage.lock().remove(space);
            Ok(())
        })
        .await
    }

    /// Removes the records of the manifests that are not kept, or all if the namespace is gone. Returns their number.
    pub(crate) async fn collect_records(self: &Arc<Self>, space: &Space, urgency: Urgency) -> Result<usize> {
        self.backend.barrier().await?;
        let own = space.clone();
        let collect = move |this: &Registry, catalog: &mut Catalog| {
            let (now, is_current) = (Timestamp::now(), own.is_current(this.backend.store())?);
            catalog.expire_tombstones(now, is_current);
            if !is_current {
                let all: Vec<_> = catalog.manifests.keys().cloned().collect();
                catalog.collect(&all, now);
                catalog.tags.clear();
                return Ok(all.len());
            }
            let candidates = retention::unneeded(catalog, &BTreeSet::new(), urgency, now);
            if candidates.is_empty() {
                return Ok(0);
            }
            let used = retention::find_used(this.backend.store(), &candidates.into_iter().map(|key| key.1).collect())?;
            let unneeded = retention::unneeded(catalog, &used, urgency, now);
            catalog.collect(&unneeded, now);
            Ok(unneeded.len())
        };
        self.change(space, Arc::new(collect)).await
    }

    /// Ends the protection of files that have a record, so that deleting their image frees its quota at once.
    /// Each is given with the time of its push. A later claim belongs to another push, and stays.
    pub(crate) async fn release(self: &Arc<Self>, space: &Space, files: BTreeMap<Digest, SystemTime>) {
        // A sweep that has read the catalog without a new record must still see the protection.
        let turn = self.sweeps.enter(space.owner()).await;
        let space = space.clone();
        let released = self.blocking(move |this| {
            let _turn = turn;
            Ok(files.iter().try_for_each(|(digest, pushed)| this.files.release(&space, digest, *pushed))?)
        });
        if let Err(error) = released.await {
            tracing::warn!(error = error.explain(), "failed to update the modification times of pushed images");
        }
    }

    /// Moves this server's files without a record to the trash, and removes what has expired there.
    pub(crate) async fn sweep(self: &Arc<Self>, space: &Space, urgency: Urgency) -> Result<()> {
        // A store that is behind would lack the records of new images.
        self.backend.barrier().await?;
        let turn = self.sweeps.enter(space.owner()).await;
        self.inspect(space, move |this, space, catalog| {
            let _turn = turn;
            let swept =
                this.discard_unlisted(space, &catalog, urgency).and_then(|()| this.expire_trash(space, urgency));
            this.usage.lock().remove(space);
            swept
        })
        .await
    }

    fn discard_unlisted(&self, space: &Space, catalog: &Catalog, urgency: Urgency) -> Result<()> {
        let (listed, grace) = (catalog.files(), urgency.grace());
        let if_listed = |name: &str| Digest::from_hex(name).filter(|digest| listed.contains_key(digest));
        for entry in self.files.entries(space, Folder::Trash)? {
            if let Some(digest) = if_listed(&entry.name) {
                self.files.restore(space, &digest)?;
            }
        }
        for entry in self.files.entries(space, Folder::Blobs)? {
            if entry.age >= grace && if_listed(&entry.name).is_none() {
                self.files.discard(space, &entry.name, grace)?;
            }
        }
        for entry in self.files.entries(space, Folder::Partial)? {
            if entry.age >= grace {
                self.partials.remove_idle(self, space, &entry.name)?;
            }
        }
        Ok(())
    }

    fn expire_trash(&self, space: &Space, urgency: Urgency) -> Result<()> {
        let (mut usage, quota) = (self.measure(space)?, self.quota(space)?);
        for entry in self.files.entries(space, Folder::Trash)? {
            let has_expired = entry.age >= TRASH_RETENTION && clock::is_trusted();
            if urgency >= Urgency::Trash || has_expired || usage.bytes > quota || usage.files > MAX_FILES {
                self.files.remove(space, Folder::Trash, &entry.name)?;
                usage.bytes = usage.bytes.saturating_sub(entry.size);
                usage.files = usage.files.saturating_sub(1);
            }
        }
        if !space.is_current(self.backend.store())? {
            self.files.remove_if_empty(space)?;
        }
        Ok(())
    }
}
