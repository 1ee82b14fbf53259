//! The disk of the data directory.

use serde::{Deserialize, Serialize};

/// The disk under the data folder.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Disk {
    /// Bytes free.
    pub free: u64,
    /// Bytes in all.
    pub size: u64,
    /// How long one small durable write took, in microseconds; none when it failed.
    pub sync_microseconds: Option<u64>,
}

/// One consumer of disk space.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DiskUsage {
    /// What it is.
    pub name: String,
    /// Bytes that it occupies.
    pub used: u64,
    /// What keeps it from growing, in words.
    pub bound: String,
}
