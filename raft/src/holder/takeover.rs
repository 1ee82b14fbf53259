//! The administrator's order to retire the previous holder. It is a file, so that it needs no running server.

use std::io;
use std::path::Path;

use coracle_common::hardware::{Fingerprint, Match};
use serde::{Deserialize, Serialize};

use crate::files;

const FILE: &str = "takeover.json";

/// Declares that the previous holder of a member is gone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Takeover {
    /// The machine that takes over. Copies of its disk ignore the order.
    pub hardware: Fingerprint,
    /// Proceed even if acknowledged writes may be lost.
    pub force: bool,
}

impl Takeover {
    /// Leaves the order for the member in `data_dir`, which reads it when it starts, waits or is refused.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn order(&self, data_dir: &Path) -> io::Result<()> {
        files::write(&data_dir.join(FILE), &serde_json::to_vec(self)?)
    }

    /// Whether an order has been neither carried out nor rejected.
    pub fn is_pending(data_dir: &Path) -> bool {
        data_dir.join(FILE).exists()
    }

    pub(super) fn read(data_dir: &Path, hardware: &Fingerprint) -> Option<Takeover> {
        let order: Takeover = serde_json::from_slice(&std::fs::read(data_dir.join(FILE)).ok()?).ok()?;
        (order.hardware.compare(hardware) != Match::Different).then_some(order)
    }

    /// Removes the order that an attempt has considered. One that was left during the attempt stays for the next.
    pub(super) fn reject(considered: Option<&Takeover>, data_dir: &Path) {
        if considered.is_some_and(|order| Takeover::read(data_dir, &order.hardware).as_ref() == Some(order)) {
            Takeover::remove(data_dir);
        }
    }

    pub(super) fn remove(data_dir: &Path) {
        if let Err(error) = std::fs::remove_file(data_dir.join(FILE)).and_then(|()| files::sync_dir(data_dir))
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, "failed to remove the takeover order");
        }
    }
}
