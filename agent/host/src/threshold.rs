//! The amount of a resource below which the node is short of it.

use coracle_common::room;

/// An amount below which pods are evicted at once (a "hard" threshold).
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Threshold {
    /// Bytes, inodes or process ids.
    Amount(u64),
    /// Percent of the capacity, but not more than the amount.
    Percent(f64, u64),
}

impl Threshold {
    /// The amount on a node of this capacity.
    pub fn amount(self, capacity: u64) -> u64 {
        match self {
            Threshold::Amount(amount) => amount,
            #[allow(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                clippy::cast_precision_loss,
                reason = "a share"
            )]
            Threshold::Percent(percent, most) => ((capacity as f64 * percent / 100.0) as u64).min(most),
        }
    }
}

/// The default for the bytes of a disk.
pub const DISK: Threshold = Threshold::Percent(room::EVICTION_PERCENT as f64, room::EVICTION_MAX);
