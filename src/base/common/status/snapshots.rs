//! Snapshots, and their off-site copies.

use std::path::PathBuf;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::findings::Finding;

/// This file exists on the nodes of `coracle dev`, whose data is not meant to last.
pub const THROW_AWAY_MARKER: &str = "/etc/coracle-dev";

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

/// What a recovery from the destination would bring back.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupView {
    /// The newest recovery point of the reachable servers.
    pub point: Option<Snapshot>,
    /// The time of that point, or of a claim's last backup if that is older.
    pub restorable_to: Option<Timestamp>,
    /// The server that has the destination on its own disk, so that the backups do not protect against its loss.
    pub lost_with: Option<String>,
    /// The claims that have a backup.
    pub claims: usize,
    /// The bound claims that have none, although they have not opted out.
    pub claims_without_backup: usize,
    /// When a recovery point and the repository of the volumes had both passed their last check.
    pub proven: Option<Timestamp>,
    /// Why the latest check has proven nothing.
    pub unproven: Option<String>,
}
