//! Volumes that are nearly full.

use serde::{Deserialize, Serialize};

use super::{Entry, Observer};

/// Below these, ordinary writes fail. A database allocates its log in segments of tens of MiB.
const EXHAUSTED_BYTES: u64 = 64 << 20;
const EXHAUSTED_INODES: u64 = 16;

/// A writable volume of a pod with little space or few inodes left.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FullVolume {
    pub namespace: String,
    pub pod: String,
    pub medium: Medium,
    /// The name of the claim, or that of the emptyDir in the pod's specification.
    pub volume: String,
    /// Whether the two numbers count inodes instead of bytes.
    pub counts_inodes: bool,
    pub capacity: u64,
    pub available: u64,
}

/// What a volume is made of.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Medium {
    Claim,
    /// An emptyDir in memory.
    Memory,
    /// An emptyDir on the node's disk.
    Disk,
    /// The pod's own `/dev/shm`, which has no name.
    SharedMemory,
    /// A medium of a later release.
    #[default]
    #[serde(other)]
    Unknown,
}

impl FullVolume {
    /// Whether so little is left that it can explain a failure. The last percent of a large disk cannot.
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        self.available < if self.counts_inodes { EXHAUSTED_INODES } else { EXHAUSTED_BYTES }
    }
}

impl Entry for FullVolume {
    fn namespace(&self) -> &str {
        &self.namespace
    }

    fn observer(&self) -> Observer<'_> {
        Observer::NodeOf(&self.pod)
    }
}
