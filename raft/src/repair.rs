//! Damaged files of a member: what the others in its directory can replace, and what is lost.
//!
//! | damaged or missing | replaced by |
//! | --- | --- |
//! | the identity | its copy (`member`) |
//! | the view | snapshot and log (`view`) |
//! | the snapshot | the log if none of it is purged, else a trusted view |
//! | the log | nothing, since it holds votes and acknowledgements; see [`salvage`] |

use std::fs;
use std::path::{Path, PathBuf};

use crate::snapshot::{self, Reader, SnapshotError, SnapshotFile};
use crate::view::{self, Opened, ViewError};
use crate::wal::{Wal, WalError};
use crate::{Options, StartError};

/// Only the next salvage replaces it: after a restore of another snapshot, it is the only copy of the last writes.
const SALVAGED: &str = "salvaged.snapshot";

/// Neither the identity in this file nor its copy can be read. A new ID must not continue the old one's log.
#[derive(Debug, thiserror::Error)]
#[error("{} is damaged or missing", .0.display())]
pub struct LostIdentity(pub(crate) PathBuf);

/// Opens the state and the snapshot that the log continues.
pub(crate) fn open_state(options: &Options, wal: &Wal) -> Result<(Opened, Option<SnapshotFile>), StartError> {
    let dir = crate::node::start::snapshot_dir(&options.data_dir);
    let open = |snapshot: Option<SnapshotFile>| Ok((view::open(options, snapshot.as_ref(), wal)?, snapshot));
    let (path, what) = match continued_by(wal, &dir) {
        Ok(newest) => return open(newest),
        Err(SnapshotError::Damaged { path, what }) => (path, what),
        Err(error) => return Err(error.into()),
    };
    let (opened, snapshot) = if wal.purged().is_none() && wal.id(0).is_some() {
        open(None)?
    } else if let Some(opened) = view::reuse(options, None, wal)?.filter(|opened| opened.applied.last.is_some()) {
        let written = snapshot::write(&dir, &opened.writer.pin());
        match written {
            Ok(written) => (opened, Some(written)),
            Err(error) => {
                // The view is the only copy, so it must still be trusted after a reboot.
                drop((opened.store, opened.writer));
                opened.view.close_cleanly()?;
                return Err(error.into());
            }
        }
    } else {
        return Err(SnapshotError::Damaged { path, what }.into());
    };
    tracing::warn!(file = %path.display(), what, "recovered the content of a damaged snapshot");
    if path != dir && snapshot.as_ref().is_none_or(|written| written.path != path) {
        fs::remove_file(&path).map_err(|source| SnapshotError::Io { action: "removing", path, source })?;
    }
    Ok((opened, snapshot))
}

/// The snapshot that the log of a stopped member continues, repaired as at a start.
pub(crate) fn base_snapshot(data_dir: &Path, wal: &Wal) -> Result<Option<SnapshotFile>, SnapshotError> {
    let found = continued_by(wal, &crate::node::start::snapshot_dir(data_dir));
    found.or_else(|damage| match open_state(&Options::new(data_dir), wal) {
        Ok((_, snapshot)) => Ok(snapshot),
        Err(StartError::Snapshot(error)) => Err(error),
        Err(_) => Err(damage),
    })
}

/// The newest snapshot in `dir`, which must cover all that is purged from the log.
fn continued_by(wal: &Wal, dir: &Path) -> Result<Option<SnapshotFile>, SnapshotError> {
    let newest = snapshot::newest(dir)?;
    if newest.as_ref().and_then(|file| file.applied.last) < wal.purged() {
        return Err(SnapshotError::Damaged { path: dir.to_owned(), what: "its newest file is missing" });
    }
    Ok(newest)
}

/// Saves the state of a member that stopped cleanly as a snapshot, without reading its log. None if there is no such state.
/// Blocks; the member must not be running.
///
/// # Errors
/// The state cannot be read, or the file cannot be written.
pub fn salvage(data_dir: &Path) -> Result<Option<PathBuf>, SnapshotError> {
    let Some(directory) = view::cleanly_closed(data_dir) else { return Ok(None) };
    let (_store, writer) = coracle_store::Store::open(coracle_store::Options::sled(directory))?;
    let (state, path) = (writer.pin(), data_dir.join(SALVAGED));
    if state.meta().revision == 0 {
        return Ok(None);
    }
    // A service manager repeats the failing start.
    if !Reader::open(&path).is_ok_and(|mut saved| saved.meta.meta == state.meta().meta && saved.all(|row| row.is_ok()))
    {
        snapshot::write_file(&path, &state).inspect_err(|_| drop(fs::remove_file(&path)))?;
    }
    Ok(Some(path))
}

impl StartError {
    /// The file and its fault, if data is lost. Other errors may pass, and are no reason to give up the directory.
    #[must_use]
    pub fn damage(&self) -> Option<String> {
        match self {
            StartError::Wal(WalError::Damaged { path, offset, what }) => {
                Some(format!("the log is damaged: {} at byte {offset}: {what}", path.display()))
            }
            StartError::Wal(WalError::Gone { path }) => Some(format!("the log in {} is missing", path.display())),
            StartError::Snapshot(error @ SnapshotError::Damaged { .. })
            | StartError::View(ViewError::Snapshot(error @ SnapshotError::Damaged { .. })) => Some(error.to_string()),
            StartError::View(error @ ViewError::LogBehind(_)) => Some(error.to_string()),
            _ => None,
        }
    }
}
