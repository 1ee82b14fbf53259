//! How much a volume holds.

use std::path::Path;

use coracle_common::room;
use coracle_runtime::FilesystemUsage;
use coracle_runtime::stats::measure;

use super::VolumeError;

/// Bytes and inodes of a volume, and what its file system has left.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// What the volume holds.
    pub used_bytes: u64,
    /// Size of its file system.
    pub capacity_bytes: u64,
    /// Free for those who are not root.
    pub available_bytes: u64,
    /// Files and folders of the volume.
    pub inodes_used: u64,
    /// Of its file system.
    pub inodes: u64,
    /// Of its file system.
    pub inodes_free: u64,
}

/// A volume that is a file system of its own, or whose share of one nobody counts.
///
/// # Errors
/// When the file system does not answer.
pub fn of_file_system(path: &Path) -> Result<Usage, VolumeError> {
    let space = room::measure(path).map_err(VolumeError::io("statfs", path))?;
    Ok(Usage {
        used_bytes: space.used().bytes,
        capacity_bytes: space.capacity.bytes,
        available_bytes: space.available.bytes,
        inodes_used: space.used().inodes,
        inodes: space.capacity.inodes,
        inodes_free: space.free.inodes,
    })
}

/// A folder that shares its file system with others: its files are counted.
///
/// # Errors
/// When the file system does not answer.
pub fn of_folder(path: &Path) -> Result<Usage, VolumeError> {
    let mut used = FilesystemUsage::default();
    measure(path, &mut used);
    Ok(Usage { used_bytes: used.used_bytes, inodes_used: used.inodes_used, ..of_file_system(path)? })
}
