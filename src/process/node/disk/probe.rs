//! Whether the disk of the data directory takes a write.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use coracle_common::room::measure;
use nix::fcntl::{FallocateFlags, OFlag, fallocate};

/// Bytes that a start needs at least.
pub(super) const MIN_ROOM: u64 = 1 << 20;
const MIN_INODES: u64 = 8;

/// Why writes fail. Other errors do not pass with time, and are left to whatever meets them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    NoSpace,
    NoInodes,
    ReadOnly,
}

/// What keeps `bytes` from being written. Writes nothing to a disk with room.
pub(super) fn fault(data_dir: &Path, bytes: u64) -> Option<Fault> {
    // After an error, ext4 refuses writes without setting the flag of the mount.
    let opened = File::options().write(true).open(crate::lock::pid_file(data_dir));
    if opened.is_err_and(|error| error.kind() == ErrorKind::ReadOnlyFilesystem) {
        return Some(Fault::ReadOnly);
    }
    let disk = measure(data_dir).ok().filter(|disk| disk.capacity.bytes > 0)?;
    // XFS derives its free inodes from its free blocks, so the blocks come first.
    if disk.available.bytes < bytes && !fits(data_dir, bytes) {
        return Some(Fault::NoSpace);
    }
    (disk.capacity.inodes > 0 && disk.free.inodes < MIN_INODES).then_some(Fault::NoInodes)
}

/// Only an attempt shows this: root may use more than the available blocks, but not all free ones.
pub(super) fn fits(data_dir: &Path, bytes: u64) -> bool {
    let file = File::options().write(true).mode(0o600).custom_flags(OFlag::O_TMPFILE.bits()).open(data_dir);
    match file.and_then(|file| allocate(&file, bytes)) {
        Ok(()) => true,
        Err(error) if error.kind() == ErrorKind::Unsupported => {
            measure(data_dir).is_ok_and(|disk| disk.free.bytes >= bytes)
        }
        Err(error) => !matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded),
    }
}

/// Takes blocks without writing them.
pub(super) fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    Ok(fallocate(file, FallocateFlags::empty(), 0, bytes.try_into().map_err(io::Error::other)?)?)
}
