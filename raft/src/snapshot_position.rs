//! The place of a saved snapshot in the history of its cluster, which no clock affects.

use std::path::Path;

use crate::snapshot::{Reader, SnapshotError};

/// Revisions are comparable only within one incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotPosition {
    /// As [`crate::Node::cluster`].
    pub incarnation: Option<u64>,
    /// The revision of the state.
    pub revision: u64,
}

/// Reads only the head and the foot of the file.
///
/// # Errors
/// They are damaged or unreadable.
pub fn snapshot_position(file: &Path) -> Result<SnapshotPosition, SnapshotError> {
    let reader = Reader::open(file)?;
    Ok(SnapshotPosition { incarnation: reader.file.applied.cluster, revision: reader.meta.revision })
}
