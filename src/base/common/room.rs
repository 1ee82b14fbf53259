//! Whether a file that Coracle can do without, such as a snapshot or a binary, may be written.

use std::path::{Path, PathBuf};

use crate::files::block_size;

/// By default, pods are evicted when less than this percentage of a disk is available.
pub const EVICTION_PERCENT: u8 = 5;
/// The most bytes that this percentage amounts to: 5 % of a big disk is room for months.
pub const EVICTION_MAX: u64 = 2 << 30;
/// Bytes that are left to the store on a disk that is below that threshold already.
const LAST_SPACE: u64 = 64 << 20;

/// The file would take space that the store or the pods need.
#[derive(Debug, thiserror::Error)]
#[error(
    "{} has {} MiB free, which is too little to write {} MiB and leave {} MiB: free disk space",
    directory.display(), available >> 20, bytes.div_ceil(1 << 20), kept.div_ceil(1 << 20)
)]
pub struct NoRoom {
    directory: PathBuf,
    available: u64,
    bytes: u64,
    kept: u64,
}

/// Checks that `bytes` fit into an existing directory. A file system that reports no size passes.
///
/// # Errors
/// They would take the last space, or take the disk below the default eviction threshold.
pub fn check(directory: &Path, bytes: u64) -> Result<(), NoRoom> {
    let Ok(disk) = nix::sys::statvfs::statvfs(directory) else { return Ok(()) };
    let [available, size] = [disk.blocks_available(), disk.blocks()].map(|n| n.saturating_mul(block_size(&disk)));
    let kept = kept(available, size);
    if size == 0 || bytes == 0 || available >= bytes.saturating_add(kept) {
        return Ok(());
    }
    Err(NoRoom { directory: directory.to_owned(), available, bytes, kept })
}

/// Whether so few available bytes of a disk of this size are below the default eviction threshold.
pub fn is_short_of_disk(available: u64, size: u64) -> bool {
    available < threshold(size)
}

fn threshold(size: u64) -> u64 {
    (size / 100 * u64::from(EVICTION_PERCENT)).min(EVICTION_MAX)
}

/// Below the threshold a refusal would save no pod, and would stop the backups.
fn kept(available: u64, size: u64) -> u64 {
    let threshold = threshold(size);
    if available >= threshold { threshold } else { threshold.min(LAST_SPACE) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_short_when_both_its_share_and_its_room_are() {
        const GIB: u64 = 1 << 30;
        assert!(is_short_of_disk(GIB, 64 * GIB));
        assert!(!is_short_of_disk(3 * GIB, 256 * GIB), "1 % of a big disk is room enough");
        assert!(!is_short_of_disk(GIB, 10 * GIB), "a small disk is full to 95 %");
    }

    #[test]
    fn a_file_causes_no_eviction_and_leaves_the_last_space() {
        assert_eq!(kept(3 << 30, 1 << 40), EVICTION_MAX);
        assert_eq!(kept(1 << 30, 1 << 40), LAST_SPACE);
        assert_eq!(kept(1 << 20, 100 << 20), 5 << 20);
        assert!(check(&std::env::temp_dir(), u64::MAX).unwrap_err().to_string().ends_with("free disk space"));
    }
}
