//! k3s's uninstall and killall scripts delete its storage directory and `/var/lib/kubelet`, where Coracle's pods have their volumes.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::files::{self, FileError};

const REPLACEMENT: &[u8] = b"#!/bin/sh
echo 'This machine has moved to Coracle, and this script would delete volumes that are in use.' >&2
echo 'Run \"coracle migrate --finish\" to remove k3s, or \"coracle migrate --revert\" to go back.' >&2
exit 1
";

/// Replaces each script with one that refuses to run, and keeps the original below `directory`.
pub fn disarm(scripts: &[PathBuf], directory: &Path) -> Result<(), FileError> {
    for script in scripts {
        if let Some(original) = files::read(script)?.filter(|text| text != REPLACEMENT) {
            files::write(&copy_of(script, directory), &original, 0o600)?;
            replace(script, REPLACEMENT)?;
        }
    }
    Ok(())
}

/// Undoes [`disarm`]. A script that was removed or rewritten since stays as it is.
pub fn restore(scripts: &[PathBuf], directory: &Path) -> Result<(), FileError> {
    for script in scripts {
        if files::read(script)?.is_some_and(|text| text == REPLACEMENT)
            && let Some(original) = files::read(&copy_of(script, directory))?
        {
            replace(script, &original)?;
        }
    }
    discard(directory)
}

/// Removes the originals.
pub fn discard(directory: &Path) -> Result<(), FileError> {
    files::remove(&directory.join("scripts"))
}

fn copy_of(script: &Path, directory: &Path) -> PathBuf {
    directory.join("scripts").join(script.strip_prefix("/").unwrap_or(script))
}

fn replace(script: &Path, text: &[u8]) -> Result<(), FileError> {
    let target = script.canonicalize().map_err(files::failed("resolve", script))?;
    let mode = target.metadata().map_err(files::failed("inspect", script))?.permissions().mode();
    files::write(&target, text, mode & 0o777)
}
