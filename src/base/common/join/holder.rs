//! The messages by which an agent confirms that it is the one machine that runs its node.
//!
//! A copy of a disk has all credentials of the original, so this protocol is cooperative: it prevents accidents, not theft.

use serde::{Deserialize, Serialize};

use crate::hardware::Fingerprint;

/// One boot of one machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Boot {
    /// The kernel's boot ID.
    pub id: String,
    /// The machine.
    pub hardware: Fingerprint,
}

/// What the disk records about its last use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Provenance {
    /// It was confirmed during this boot.
    Running,
    /// It was last confirmed in an earlier boot, or never, and nothing indicates other hardware.
    Rebooted,
    /// It was last confirmed on other hardware.
    Moved,
    /// It was refused because another machine had taken over.
    Displaced,
}

/// An agent's claim to run its node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HolderRequest {
    /// Distinguishes a new installation under the same name from a copy.
    pub node_secret: String,
    /// The claimant.
    pub boot: Boot,
    /// The history of its disk.
    pub provenance: Provenance,
    /// Of the last confirmation on that disk.
    pub epoch: u64,
    /// The revision at which the node's lease has stayed for so long that its holder counts as gone.
    pub expired_lease: Option<u64>,
}

/// A server's decision.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum HolderResponse {
    /// The claimant runs the node.
    Confirmed {
        /// Increases with each change of the holder.
        epoch: u64,
    },
    /// Another machine does, or did.
    Held {
        /// Revision of the node's lease, which changes while that machine runs.
        lease: u64,
    },
}
