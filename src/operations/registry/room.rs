//! The quota of a namespace, and the free space of the disk.

use std::collections::HashMap;
use std::sync::Arc;

use coracle_common::files::block_size;
use coracle_common::room::{EVICTION_MAX, EVICTION_PERCENT};
use parking_lot::Mutex;

use crate::Registry;
use crate::error::{Error, Result};
use crate::files::Folder;
use crate::names::Space;
use crate::retention::Urgency;

/// The bytes that a namespace may store, unless the administrator sets another limit.
const DEFAULT_QUOTA: u64 = 20 << 30;
/// The files of one namespace on one server.
pub const MAX_FILES: usize = 20_000;

/// What the folders of a namespace hold, including unfinished files and the trash.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    pub bytes: u64,
    pub files: usize,
}

/// The usage of the namespaces that have written since it was last measured.
pub type Usages = Mutex<HashMap<Space, Usage>>;

/// Which limits a write must respect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limits {
    QuotaAndDisk,
    /// A copy of what another server has accepted must succeed also after the quota was lowered.
    Disk,
}

/// The space of the registry's disk, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Disk {
    pub available: u64,
    /// What pushes leave free. It is twice the default threshold of evictions, so that a push causes none.
    pub reserve: u64,
}

impl Disk {
    fn new(available: u64, size: u64) -> Self {
        Self { available, reserve: 2 * (size / 100 * u64::from(EVICTION_PERCENT)).min(EVICTION_MAX) }
    }

    fn check(self, bytes: u64, reclaimable: u64) -> Result<()> {
        let Self { available, reserve } = self;
        if available.saturating_add(reclaimable) >= bytes.saturating_add(reserve) {
            Ok(())
        } else {
            Err(Error::DiskFull { available, bytes, reserve })
        }
    }
}

impl Registry {
    pub(crate) fn quota(&self, space: &Space) -> Result<u64> {
        let own = self.host.configured_limit(&format!("{}.images", space.namespace()))?;
        Ok(own.or(self.host.configured_limit("_others.images")?).unwrap_or(DEFAULT_QUOTA))
    }

    /// Measures the disk. A file system that reports no size counts as unlimited.
    pub(crate) fn disk(&self) -> Result<Disk> {
        let folder = self.files.root.ancestors().find(|folder| folder.exists()).unwrap_or(&self.files.root);
        let disk = nix::sys::statvfs::statvfs(folder).map_err(std::io::Error::from)?;
        let [available, size] = [disk.blocks_available(), disk.blocks()].map(|n| n.saturating_mul(block_size(&disk)));
        Ok(Disk::new(if size == 0 { u64::MAX } else { available }, size))
    }

    /// Reads the folders of a namespace, which blocks.
    pub(crate) fn measure(&self, space: &Space) -> Result<Usage> {
        let mut usage = Usage::default();
        for folder in Folder::ALL {
            for entry in self.files.entries(space, folder)? {
                usage.bytes += entry.size;
                usage.files += 1;
            }
        }
        Ok(usage)
    }

    /// Checks that `more` fits, which blocks.
    pub(crate) fn check_room(&self, space: &Space, more: Usage, limits: Limits) -> Result<()> {
        if limits == Limits::QuotaAndDisk {
            let known = self.usage.lock().get(space).copied();
            let usage = known.map_or_else(|| self.measure(space), Ok)?;
            let usage = *self.usage.lock().entry(space.clone()).or_insert(usage);
            let quota = self.quota(space)?;
            if usage.bytes.saturating_add(more.bytes) > quota {
                return Err(Error::OverQuota { namespace: space.namespace().to_owned(), quota });
            }
            if usage.files + more.files > MAX_FILES {
                return Err(Error::TooMany { what: "layers and other files", limit: MAX_FILES });
            }
        }
        self.disk()?.check(more.bytes, 0)
    }

    /// Counts what has been written.
    pub(crate) fn charge(&self, space: &Space, more: Usage) {
        if let Some(usage) = self.usage.lock().get_mut(space) {
            usage.bytes += more.bytes;
            usage.files += more.files;
        }
    }

    /// Refuses what cannot fit even after reclaiming, and returns whether it fits without. Nothing is removed.
    pub(crate) async fn check_fit(self: &Arc<Self>, space: &Space, more: Usage, limits: Limits) -> Result<bool> {
        if self.recheck(space, more, limits).await.is_ok() {
            return Ok(true);
        }
        self.inspect(space, move |this, space, catalog| {
            let own = this.reclaimable(space, catalog)?;
            let mut others = 0;
            for other in this.files.spaces()?.iter().filter(|other| *other != space) {
                others += this.files.size(other, Folder::Trash)?;
            }
            let quota = this.quota(space)?;
            let remaining = this.measure(space)?.bytes.saturating_sub(own);
            if limits == Limits::QuotaAndDisk && remaining.saturating_add(more.bytes) > quota {
                return Err(Error::OverQuota { namespace: space.namespace().to_owned(), quota });
            }
            this.disk()?.check(more.bytes, own + others).map(|()| false)
        })
        .await
    }

    /// Checks that `more` fits, if necessary after removing what nothing needs. What is least valuable goes first.
    pub(crate) async fn make_room(self: &Arc<Self>, space: &Space, more: Usage, limits: Limits) -> Result<()> {
        /// Bytes that are freed beyond the shortage, so that the next pieces of an upload fit too.
        const SLACK: u64 = 16 << 20;
        if self.check_fit(space, more, limits).await? {
            return Ok(());
        }
        for urgency in Urgency::STEPS {
            self.reclaim(space, urgency).await?;
            if let Err(Error::DiskFull { reserve, .. }) = self.recheck(space, more, limits).await {
                self.blocking(move |this| this.empty_trash_until(reserve + more.bytes + SLACK)).await?;
            }
            if self.recheck(space, more, limits).await.is_ok() {
                return Ok(());
            }
        }
        self.recheck(space, more, limits).await
    }

    /// Measures again before it refuses, because the running count includes files that replaced equal ones.
    async fn recheck(self: &Arc<Self>, space: &Space, more: Usage, limits: Limits) -> Result<()> {
        let space = space.clone();
        self.blocking(move |this| {
            this.check_room(&space, more, limits).or_else(|_| {
                this.usage.lock().remove(&space);
                this.check_room(&space, more, limits)
            })
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_push_leaves_twice_the_threshold_of_evictions() {
        assert!(Disk::new(3000, 10_000).check(2000, 0).is_ok());
        assert!(Disk::new(3000, 10_000).check(2001, 0).is_err());
        assert!(Disk::new(900, 10_000).check(0, 0).is_err());
        assert_eq!(Disk::new(1 << 40, 1 << 41).reserve, 4 << 30);
    }
}
