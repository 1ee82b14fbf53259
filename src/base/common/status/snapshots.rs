//! Snapshots, and their off-site copies.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::findings::Finding;

/// The file of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// `<prefix>-<server>-<seconds since 1970>`
    pub name: String,
    /// Where it is.
    pub path: PathBuf,
    /// Its length in bytes.
    pub size: u64,
    /// When it was made.
    pub created: String,
}

/// The off-site copies of one server.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OffsiteView {
    /// Name of the server.
    pub server: String,
    /// Its last complete upload.
    pub last_good: Option<Snapshot>,
    /// The age of that snapshot.
    pub age_seconds: Option<i64>,
    /// Whether a scheduled copy is overdue.
    pub stale: bool,
    /// What is wrong.
    pub problems: Vec<Finding>,
}
