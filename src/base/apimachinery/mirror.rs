//! Second copies of small files that nothing else can reproduce.
//!
//! An intact original always wins, so a release that knows no copies may change it. Every start renews the copies.
//! Only the process that may write the original calls these functions.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// Whether the content of a file is complete.
pub type IsIntact = fn(&[u8]) -> bool;

/// Where the copy of a file is.
#[must_use]
pub fn path(original: &Path) -> PathBuf {
    let mut name = original.as_os_str().to_owned();
    name.push(".copy");
    name.into()
}

/// Copies a file that was just written.
pub fn update(original: &Path) {
    let copy = path(original);
    // If copying fails, no copy is better than an outdated one. The power cut that damages the original must not take the copy.
    let written = remove(original)
        .and_then(|()| fs::copy(original, &copy))
        .and_then(|_| coracle_tasks::disk::sync(&File::open(&copy)?));
    if let Err(error) = written {
        tracing::warn!(%error, file = %original.display(), "failed to write the second copy");
    }
}

/// Removes the copy, if there is one.
///
/// # Errors
/// Those of the file system.
pub fn remove(original: &Path) -> io::Result<()> {
    match fs::remove_file(path(original)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Replaces a damaged or missing file by its copy, or the reverse. If both are lost, the reader of the file reports it.
pub fn repair(original: &Path, is_intact: IsIntact) {
    let copy = path(original);
    let read = |file: &Path| fs::read(file).ok().filter(|bytes| is_intact(bytes));
    match (read(original), read(&copy)) {
        (first, second) if first == second => {}
        (Some(_), _) => update(original),
        // A rename needs no free space.
        (None, _) => {
            match File::open(&copy).and_then(|file| file.sync_all()).and_then(|()| fs::rename(&copy, original)) {
                Ok(()) => {
                    tracing::warn!(file = %original.display(), "replaced a damaged or missing file by its copy");
                    update(original);
                }
                Err(error) => tracing::warn!(%error, file = %original.display(), "failed to repair a file"),
            }
        }
    }
}

/// An [`IsIntact`] for JSON objects and lists.
#[must_use]
pub fn is_json(bytes: &[u8]) -> bool {
    serde_json::from_slice::<serde::de::IgnoredAny>(bytes).is_ok()
}
