//! Removes the records and files that nothing needs.
//!
//! A file that loses its last record goes to the trash, from which any lookup brings it back. Restoring an older snapshot, and undoing
//! that, therefore loses no image while the trash has room.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use coracle_apimachinery::clock;
use futures::FutureExt;
use futures::future::BoxFuture;
use jiff::Timestamp;

use crate::Registry;
use crate::catalog::Catalog;
use crate::error::Result;
use crate::files::Folder;
use crate::names::{Digest, Space};
use crate::retention::{self, PUSH_GRACE, Urgency};
use crate::room::MAX_FILES;

/// How long the files of an unfinished push stay while there is room.
const UNFINISHED_RETENTION: Duration = Duration::from_secs(24 * 3600);
/// How long a file stays in the trash while there is room.
const TRASH_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

impl Registry {
    /// Removes everything of a namespace that is not tagged, in use or part of a running push.
    pub(crate) fn reclaim<'a>(self: &'a Arc<Self>, space: &'a Space) -> BoxFuture<'a, Result<()>> {
        let reclaim = async move {
            self.collect_records(space, Urgency::NeedsRoom).await?;
            self.sweep(space, Urgency::NeedsRoom).await
        };
        reclaim.boxed()
    }

    /// Tries to free `shortage` bytes of the disk: first in the namespace that needs them, and then from the trash of all.
    pub(crate) async fn reclaim_disk(self: &Arc<Self>, space: &Space, shortage: u64) -> Result<()> {
        let own = space.clone();
        let (goal, gain) = self.blocking(move |this| Ok((this.disk()?.available, this.reclaimable(&own)?))).await?;
        // A push that cannot fit must not cost anybody a way back.
        if gain < shortage {
            return Ok(());
        }
        self.reclaim(space).await?;
        self.blocking(move |this| this.empty_trash_until(goal.saturating_add(shortage))).await
    }

    /// An upper bound on what [`Self::reclaim_disk`] can free.
    fn reclaimable(&self, space: &Space) -> Result<u64> {
        let size = |space: &Space, folder| Ok(self.files.entries(space, folder)?.iter().map(|it| it.size).sum::<u64>());
        let trash: Result<u64> = self.files.spaces()?.iter().map(|space| size(space, Folder::Trash)).sum();
        Ok(trash? + size(space, Folder::Blobs)? + size(space, Folder::Partial)?)
    }

    /// Removes files from the trash until the disk has this many bytes available. This blocks.
    pub(crate) fn empty_trash_until(&self, available: u64) -> Result<()> {
        for space in self.files.spaces()? {
            for entry in self.files.entries(&space, Folder::Trash)? {
                if self.disk()?.available >= available {
                    return Ok(());
                }
                self.files.remove(&space, Folder::Trash, &entry.name)?;
                self.usage.lock().remove(&space);
            }
        }
        Ok(())
    }

    /// Removes the records of the manifests that are not kept, or all if the namespace is gone.
    pub(crate) async fn collect_records(self: &Arc<Self>, space: &Space, urgency: Urgency) -> Result<()> {
        self.backend.barrier().await?;
        let own = space.clone();
        let collect = move |this: &Registry, catalog: &mut Catalog| {
            if !own.is_current(this.backend.store())? {
                catalog.manifests.clear();
                catalog.tags.clear();
                return Ok(());
            }
            let now = Timestamp::now();
            let candidates = retention::unneeded(catalog, &BTreeSet::new(), urgency, now);
            if candidates.is_empty() {
                return Ok(());
            }
            let used = retention::find_used(this.backend.store(), &candidates.into_iter().map(|key| key.1).collect())?;
            for key in retention::unneeded(catalog, &used, urgency, now) {
                catalog.manifests.remove(&key);
            }
            Ok(())
        };
        self.change(space, Arc::new(collect)).await
    }

    /// Ends the protection of the files that have a record, so that deleting their image frees its quota at once.
    pub(crate) async fn release_listed(self: &Arc<Self>, space: &Space) {
        // A sweep that has read the catalog without a new record must still see the protection.
        let sweeping = self.sweeping.clone().lock_owned().await;
        let space = space.clone();
        let released = self.blocking(move |this| {
            let (_sweeping, since) = (sweeping, SystemTime::now());
            let catalog = Catalog::read(this.backend.store(), &space)?;
            Ok(catalog.files().into_keys().try_for_each(|digest| this.files.release(&space, digest, since))?)
        });
        if let Err(error) = released.await {
            tracing::warn!(error = error.explain(), "failed to date the files of pushed images");
        }
    }

    /// Moves this server's files without a record to the trash, and removes what has expired there.
    pub(crate) async fn sweep(self: &Arc<Self>, space: &Space, urgency: Urgency) -> Result<()> {
        // A store that is behind would lack the records of new images.
        self.backend.barrier().await?;
        let sweeping = self.sweeping.clone().lock_owned().await;
        let space = space.clone();
        self.blocking(move |this| {
            let _sweeping = sweeping;
            let swept = this.discard_unlisted(&space, urgency).and_then(|()| this.expire_trash(&space, urgency));
            this.usage.lock().remove(&space);
            swept
        })
        .await
    }

    fn discard_unlisted(&self, space: &Space, urgency: Urgency) -> Result<()> {
        let grace = if urgency == Urgency::NeedsRoom { PUSH_GRACE } else { UNFINISHED_RETENTION };
        let catalog = Catalog::read(self.backend.store(), space)?;
        let listed = catalog.files();
        let is_listed = |name: &str| Digest::from_hex(name).filter(|digest| listed.contains_key(digest));
        for entry in self.files.entries(space, Folder::Trash)? {
            if let Some(digest) = is_listed(&entry.name) {
                self.files.open(space, &digest)?;
            }
        }
        for entry in self.files.entries(space, Folder::Blobs)? {
            if entry.age >= grace && is_listed(&entry.name).is_none() {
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
            if urgency == Urgency::NeedsRoom || has_expired || usage.bytes > quota || usage.files > MAX_FILES {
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
