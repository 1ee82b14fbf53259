//! File operations that are on disk when they return, and that succeed when they are repeated.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// A failed operation on a file.
#[derive(Debug, thiserror::Error)]
#[error("{action} {}", path.display())]
pub struct FileError {
    action: &'static str,
    path: PathBuf,
    source: io::Error,
}

/// Adds the action and the path to an error.
pub fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> FileError + use<> {
    let path = path.to_owned();
    move |source| FileError { action, path, source }
}

/// The content of a file, if it exists.
pub fn read(path: &Path) -> Result<Option<Vec<u8>>, FileError> {
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        content => content.map(Some).map_err(failed("read", path)),
    }
}

/// Replaces a file, and creates its directory if necessary.
pub fn write(path: &Path, content: &[u8], mode: u32) -> Result<(), FileError> {
    let written = coracle_common::files::write_durably(path, content, mode);
    // The directory may be one that going back does not remove.
    written.inspect_err(|_| drop(fs::remove_file(format!("{}.tmp", path.display())))).map_err(failed("write", path))?;
    path.parent().map_or(Ok(()), sync_parent)
}

/// Whether two paths are on one file system, or will be once they are created.
pub fn share_disk(one: &Path, other: &Path) -> bool {
    let device = |path: &Path| path.ancestors().find_map(|path| path.metadata().ok()).map(|found| found.dev());
    device(one) == device(other)
}

/// Removes a file or a tree. It follows no link, and fails at a mount point.
pub fn remove(path: &Path) -> Result<(), FileError> {
    if !exists(path) {
        return Ok(());
    }
    coracle_host::tree::remove(path).map_err(failed("remove", path))?;
    sync_parent(path)
}

/// Moves what is at `from`, if anything.
pub fn rename(from: &Path, to: &Path) -> Result<(), FileError> {
    if !exists(from) {
        return Ok(());
    }
    fs::rename(from, to).map_err(failed("move", from))?;
    sync_parent(to).and_then(|()| sync_parent(from))
}

/// Replaces a file with a symbolic link.
pub fn link(path: &Path, target: &Path) -> Result<(), FileError> {
    let temporary = path.with_extension("coracle-link");
    remove(&temporary)?;
    std::os::unix::fs::symlink(target, &temporary).map_err(failed("create", &temporary))?;
    rename(&temporary, path)
}

/// Unlike [`Path::exists`], this is true for a dangling link.
pub fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

/// The paths in a directory; none if it cannot be read.
pub fn entries(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// Flushes a file or a directory that another program has changed, if it exists.
pub fn sync(path: &Path) -> Result<(), FileError> {
    match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        file => file.and_then(|file| file.sync_all()).map_err(failed("flush", path)),
    }
}

fn sync_parent(path: &Path) -> Result<(), FileError> {
    path.parent().map_or(Ok(()), sync)
}
