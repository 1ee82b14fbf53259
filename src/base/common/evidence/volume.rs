//! Volumes that are nearly full, and the folders of nodes that hold the data of claims.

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

/// The folder of a bound claim. A server sends a node the list of those that it should have, and the node fills in their sizes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeVolume {
    pub namespace: String,
    pub claim: String,
    /// The resource version of the claim, which tells it from one of a later namespace of that name.
    pub revision: u64,
    /// The name of the PersistentVolume.
    pub volume: String,
    pub node: String,
    /// Empty in the evidence of one namespace, whose users cannot read PersistentVolumes.
    pub path: String,
    pub is_host_path: bool,
    /// Its first pod creates the folder, so a missing one is no fault.
    pub is_created_on_use: bool,
    /// The class `local-path` has created it.
    pub is_provisioned: bool,
    pub has_backup: bool,
    /// The bytes that the PersistentVolume states.
    pub capacity: u64,
    /// What its files take on the disk. `None` until they are measured, and on a network file system.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inodes: Option<u64>,
}

impl Entry for NodeVolume {
    /// Each bound claim has one, and a node cannot add any.
    const NAMESPACE_MAX: usize = 16_384;

    fn namespace(&self) -> &str {
        &self.namespace
    }

    /// The server also compares each entry with the list that it has sent.
    fn observer(&self) -> Observer<'_> {
        Observer::AnyNode
    }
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
