//! What an image may make this process hold and write.

use std::io::{self, Read};
use std::os::fd::AsFd;

use coracle_common::files::block_size;
use coracle_common::room::is_short_of_disk;
use nix::errno::Errno;

/// Bytes of an archive that belong to no file, and that may follow its end.
pub const MAX_FILL: u64 = 16 << 20;
/// Memory for the names of a layer's or an image's folders.
pub const MAX_FOLDERS: usize = 64 << 20;
/// So much may be written however little room there is: the built-in image must fit a full disk.
pub const SMALL: u64 = 64 << 20;

/// Refuses what would leave the disk of `folder` so full, of bytes or files, that others suffer.
pub fn check_room(folder: impl AsFd, bytes: u64) -> io::Result<()> {
    let disk = nix::sys::statvfs::fstatvfs(folder)?;
    let available = disk.blocks_available().saturating_mul(block_size(&disk));
    let left = available.checked_sub(bytes);
    // File systems that make inodes as needed have no number of them.
    let inodes = disk.files() == 0 || disk.files_available() > disk.files() / 20;
    let fits =
        inodes && left.is_some_and(|left| !is_short_of_disk(left, disk.blocks().saturating_mul(block_size(&disk))));
    if fits { Ok(()) } else { Err(Errno::ENOSPC.into()) }
}

/// Reads what is not needed, such as the zeros behind an archive. Compressed, they could go on for ever.
pub fn drain(rest: &mut impl Read) -> io::Result<()> {
    if io::copy(&mut rest.take(MAX_FILL + 1), &mut io::sink())? > MAX_FILL {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the archive has too much data outside its files"));
    }
    Ok(())
}
