//! What an image may make this process hold and write.

use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;

use coracle_common::room::{Amount, Purpose};
use nix::errno::Errno;

/// Bytes of an archive that belong to no file, and that may follow its end.
pub const MAX_FILL: u64 = 16 << 20;
/// Memory for the names of a layer's or an image's folders.
pub const MAX_FOLDERS: usize = 64 << 20;
/// So much may be written however little room there is: the built-in image must fit a full disk.
pub const SMALL: u64 = 64 << 20;

/// Refuses what would leave the disk of `folder` so full, of bytes or files, that others suffer.
pub fn check_room(folder: impl AsFd, bytes: u64) -> io::Result<()> {
    let path = format!("/proc/self/fd/{}", folder.as_fd().as_raw_fd());
    let granted = Purpose::Image.grant_blocking(Path::new(&path), Amount::of_bytes(bytes));
    granted.map(drop).map_err(|_| Errno::ENOSPC.into())
}

/// Reads what is not needed, such as the zeros behind an archive. Compressed, they could go on for ever.
pub fn drain(rest: &mut impl Read) -> io::Result<()> {
    if io::copy(&mut rest.take(MAX_FILL + 1), &mut io::sink())? > MAX_FILL {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the archive has too much data outside its files"));
    }
    Ok(())
}
