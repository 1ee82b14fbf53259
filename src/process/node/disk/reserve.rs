//! Space and inodes that are held back for a full disk: files in `DATA/reserve` that are allocated and never written. Any of them
//! may be missing or short at any time.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use coracle_kubelet::eviction::signals::{self, Signal, Thresholds};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};

use super::probe;

/// The number of files.
pub(super) const PARTS: u64 = 64;
/// The reserve is at most this fraction of the disk.
const DISK_FRACTION: u64 = 32;
/// Bytes for the log between two snapshots, and for a snapshot.
const SERVER_MAX: u64 = 64 << 20;
/// Bytes on an agent, and on tmpfs, where they are memory.
const SMALL_MAX: u64 = 4 << 20;

pub(super) struct Reserve {
    data_dir: PathBuf,
    is_server: bool,
}

impl Reserve {
    pub fn of(data_dir: &Path, is_server: bool) -> Self {
        Self { data_dir: data_dir.to_owned(), is_server }
    }

    fn folder(&self) -> PathBuf {
        self.data_dir.join("reserve")
    }

    fn paths(&self) -> impl Iterator<Item = PathBuf> {
        (0..PARTS).map(|number| self.folder().join(number.to_string()))
    }

    /// The files that exist.
    pub fn parts(&self) -> u64 {
        self.paths().filter(|path| path.exists()).count() as u64
    }

    /// Bytes of one file.
    pub fn part_size(&self) -> u64 {
        let size = coracle_common::room::measure(&self.data_dir).unwrap_or_default().capacity.bytes;
        let is_memory = statfs(&self.data_dir).is_ok_and(|disk| disk.filesystem_type() == TMPFS_MAGIC);
        (size / DISK_FRACTION).min(if self.is_server && !is_memory { SERVER_MAX } else { SMALL_MAX }) / PARTS
    }

    /// Allocates what is missing, if as much as a whole reserve then remains above the eviction thresholds.
    pub fn fill(&self, thresholds: &Thresholds) {
        let size = self.part_size();
        // A copy of the directory may have made the files sparse.
        let is_whole = |path: &PathBuf| fs::metadata(path).is_ok_and(|data| data.len() >= size && data.blocks() > 0);
        let missing: Vec<PathBuf> = self.paths().filter(|path| !is_whole(path)).collect();
        if missing.is_empty() || size == 0 {
            return;
        }
        let files = missing.len() as u64 + PARTS;
        let has_room = signals::read_disks(&self.data_dir, &self.data_dir).into_iter().all(|(signal, left)| {
            let needed = if matches!(signal, Signal::NodeFs | Signal::ImageFs) { files * size } else { files };
            left.available >= thresholds.amount(signal, left.capacity).saturating_add(needed)
        });
        let allocate = |path: &PathBuf| -> io::Result<()> {
            fs::create_dir_all(self.folder())?;
            probe::allocate(&File::options().write(true).create(true).truncate(false).open(path)?, size)
        };
        if has_room && let Err(error) = missing.iter().try_for_each(allocate) {
            tracing::debug!(%error, "failed to allocate the disk reserve");
        }
    }

    /// Deletes all but that many files.
    pub fn shrink_to(&self, parts: u64) {
        let surplus = self.paths().filter(|path| path.exists()).skip(usize::try_from(parts).unwrap_or(usize::MAX));
        let released = surplus.filter(|path| fs::remove_file(path).is_ok()).count();
        if released > 0 {
            // A journal makes the blocks available with its next commit.
            let _ = File::open(self.folder()).and_then(|folder| folder.sync_all());
            tracing::warn!(released, left = parts, "the disk is full; released files of the reserve");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_comes_back_unless_that_would_cause_evictions() {
        let dir = tempfile::tempdir().unwrap();
        let (reserve, none) = (Reserve::of(dir.path(), false), "".parse().unwrap());
        let allocated = || reserve.paths().flat_map(fs::metadata).map(|data| data.blocks() * 512).sum::<u64>();
        reserve.fill(&none);
        assert_eq!(allocated(), SMALL_MAX);
        reserve.shrink_to(3);
        reserve.fill(&"nodefs.available<1Ei".parse().unwrap());
        assert_eq!(reserve.parts(), 3);
        File::create(reserve.folder().join("0")).unwrap().set_len(SMALL_MAX).unwrap();
        reserve.fill(&none);
        assert_eq!(allocated(), SMALL_MAX);
    }
}
