//! The files whose copies are known to be current, so that a pass need not read them.
//!
//! The time of a file's last change proves that only under two conditions:
//! - A write through a shared mapping sets it only when the page was clean. So the file system is synced first, and only files
//!   that have not changed since then count.
//! - It is coarse, and is set before the data of a write arrives. So it must also be older than [`MARGIN`].

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::fs::Stat;

/// Seconds. Some file systems store whole ones.
pub(super) const MARGIN: i64 = 2;
/// Further files are compared in every pass. Each of the two sets then has 18 MiB.
const FILES_MAX: usize = 1_800_000;
/// The magic numbers of those whose sync makes the next write through a mapping set the time: ext4, XFS, Btrfs and F2FS.
const FILE_SYSTEMS: [u32; 4] = [0xef53, 0x5846_5342, 0x9123_683e, 0xf2f5_2010];

#[derive(Default)]
pub(super) struct Settled {
    /// Random, so that a writer cannot make fingerprints collide.
    keys: RandomState,
    /// Fingerprints from the last pass and from the current one.
    last: HashSet<u64>,
    next: HashSet<u64>,
    /// When the latest sync began, if it has finished.
    synced: Option<(SystemTime, Instant)>,
}

impl Settled {
    pub fn sync(&mut self, source: &OwnedFd) -> io::Result<()> {
        let begun = (SystemTime::now(), Instant::now());
        if has_reliable_times(source)? {
            rustix::fs::syncfs(source)?;
            self.synced = Some(begun);
        }
        Ok(())
    }

    /// Whether the inode `copy` equals the file.
    pub fn contains(&self, file: &Stat, copy: u64) -> bool {
        self.last.contains(&self.fingerprint(file, copy))
    }

    /// Records a complete copy. `file` is from before it was read.
    pub fn insert(&mut self, file: &Stat, copy: u64) {
        let synced = self.synced.and_then(|(at, _)| i64::try_from(at.duration_since(UNIX_EPOCH).ok()?.as_secs()).ok());
        if synced.is_some_and(|at| file.st_ctime <= at - MARGIN) && self.next.len() < FILES_MAX {
            self.next.insert(self.fingerprint(file, copy));
        }
    }

    pub fn end_pass(&mut self) {
        self.last = std::mem::take(&mut self.next);
        // After the clock was set back, a change since the sync may look older than it.
        let has_gone_back = |(wall, steady): (SystemTime, Instant)| {
            SystemTime::now() + Duration::from_millis(500) < wall + steady.elapsed()
        };
        if self.synced.is_some_and(has_gone_back) {
            (self.last, self.synced) = (HashSet::new(), None);
        }
    }

    /// With both inodes, since renaming a folder changes nothing in the files below it.
    fn fingerprint(&self, file: &Stat, copy: u64) -> u64 {
        let Stat { st_dev, st_ino, st_size, st_ctime, st_ctime_nsec, st_mtime, st_mtime_nsec, .. } = *file;
        self.keys.hash_one((copy, st_dev, st_ino, st_size, st_ctime, st_ctime_nsec, st_mtime, st_mtime_nsec))
    }
}

pub(super) fn has_reliable_times(folder: &OwnedFd) -> io::Result<bool> {
    #[allow(clippy::unnecessary_cast, reason = "the type differs between architectures")]
    Ok(FILE_SYSTEMS.contains(&(rustix::fs::fstatfs(folder)?.f_type as u32)))
}
