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

    fn check(self, bytes: u64) -> Result<()> {
        let Self { available, reserve } = self;
        if available >= bytes.saturating_add(reserve) {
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
        self.disk()?.check(more.bytes)
    }

    /// Counts what has been written.
    pub(crate) fn charge(&self, space: &Space, more: Usage) {
        if let Some(usage) = self.usage.lock().get_mut(space) {
            usage.bytes += more.bytes;
            usage.files += more.files;
        }
    }

    /// Checks that `more` fits, if necessary after removing what nothing needs.
    pub(crate) async fn make_room(self: &Arc<Self>, space: &Space, more: Usage, limits: Limits) -> Result<()> {
        let check = || {
            let space = space.clone();
            self.blocking(move |this| this.check_room(&space, more, limits))
        };
        match check().await {
            // What can never fit must not cost the namespace its old images.
            Err(error @ Error::OverQuota { quota, .. }) if more.bytes > quota => return Err(error),
            Err(Error::OverQuota { .. } | Error::TooMany { .. }) => self.reclaim(space).await?,
            Err(Error::DiskFull { available, bytes, reserve }) => {
                self.reclaim_disk(space, bytes.saturating_add(reserve) - available).await?;
            }
            other => return other,
        }
        check().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_push_leaves_twice_the_threshold_of_evictions() {
        assert!(Disk::new(3000, 10_000).check(2000).is_ok());
        assert!(Disk::new(3000, 10_000).check(2001).is_err());
        assert!(Disk::new(900, 10_000).check(0).is_err());
        assert_eq!(Disk::new(1 << 40, 1 << 41).reserve, 4 << 30);
    }
}
