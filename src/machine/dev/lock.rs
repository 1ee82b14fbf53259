//! Locks on folders that their holder may delete.

use std::fs::{DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;

/// Creates a folder for root alone, and applies `lock` to it. A waiting process may get the lock of a folder that was deleted
/// meanwhile, and then starts again.
pub(crate) fn create_and_lock(path: &Path, lock: fn(&File) -> io::Result<()>) -> io::Result<File> {
    loop {
        match DirBuilder::new().recursive(true).mode(0o700).create(path) {
            // Another process has just removed the empty parent.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            created => created?,
        }
        if let Some(folder) = lock_existing(path, lock)? {
            return Ok(folder);
        }
    }
}

/// Returns `None` if the folder does not exist.
pub(crate) fn lock_existing(path: &Path, lock: fn(&File) -> io::Result<()>) -> io::Result<Option<File>> {
    loop {
        let folder = match File::open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        lock(&folder)?;
        let locked = folder.metadata()?;
        if path.metadata().is_ok_and(|current| (current.dev(), current.ino()) == (locked.dev(), locked.ino())) {
            return Ok(Some(folder));
        }
    }
}
