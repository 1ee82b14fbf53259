//! The owner of each file system: the only reader of free space, which grants room to writers and reclaims it in one order.
//!
//! The Raft log requests nothing and is never refused, because every grant leaves room for it.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | here | the size and the free space of a file system |
//! | `pool` | which folders share their free space |
//! | `grant` | requests for room, which count against each other |
//! | `order` | what goes first, and whether anything goes (pure) |
//! | `reclaim` | the consumers of this process, and the removal of what the order has chosen |
//! | `remote` | the requests of commands, which have no consumers |

mod grant;
mod order;
mod pool;
mod reclaim;
mod remote;
#[cfg(test)]
mod tests;

use std::io;
use std::path::Path;

pub use self::grant::{Grant, NoRoom, Purpose, check, grant, grant_blocking, protect};
pub use self::order::{Goal, Kind, Need, least_gain};
pub use self::pool::frees_space_for;
pub use self::reclaim::{Consumer, Item, Outcome, Registration, reclaim, register, survey};
pub use self::remote::{defer_to, serve};
use crate::files::block_size;

/// By default, pods are evicted when less than this percentage of a disk is available.
pub const EVICTION_PERCENT: u8 = 5;
/// The most bytes that this percentage amounts to: 5 % of a big disk is room for months.
pub const EVICTION_MAX: u64 = 2 << 30;
/// Less is not worth a pod or its last log.
pub const SIGNIFICANT: Amount = Amount { bytes: 1 << 20, inodes: 100 };

/// The two resources of a file system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Amount {
    pub bytes: u64,
    pub inodes: u64,
}

impl Amount {
    /// So many bytes, and no inodes.
    pub const fn of_bytes(bytes: u64) -> Self {
        Self { bytes, inodes: 0 }
    }

    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }

    /// The difference, or 0 for a resource of which `other` has more.
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_sub)
    }

    /// Applies a function to the bytes of both, and to their inodes.
    #[must_use]
    pub fn combine(self, other: Self, function: fn(u64, u64) -> u64) -> Self {
        Self { bytes: function(self.bytes, other.bytes), inodes: function(self.inodes, other.inodes) }
    }
}

/// One measurement of a file system. Its capacity is 0 for a resource that it does not count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    pub capacity: Amount,
    /// What any user may take.
    pub available: Amount,
    /// This includes what is reserved for root.
    pub free: Amount,
}

impl Space {
    pub fn used(&self) -> Amount {
        self.capacity.minus(self.free)
    }

    /// With less than this available, pods are evicted by default.
    pub fn default_threshold(&self) -> Amount {
        let share = |capacity: u64| capacity / 100 * u64::from(EVICTION_PERCENT);
        Amount { bytes: share(self.capacity.bytes).min(EVICTION_MAX), inodes: share(self.capacity.inodes) }
    }

    /// What must be freed until `wanted` is available, or `None` if nothing is missing.
    pub fn lack(&self, wanted: Amount) -> Option<Amount> {
        let lack = wanted.minus(self.available).combine(self.capacity, |lack, all| if all == 0 { 0 } else { lack });
        (lack != Amount::default()).then_some(lack)
    }
}

/// Measures the file system of a path. This blocks, and a network file system may hang.
///
/// # Errors
/// The path does not exist, or its file system does not respond.
pub fn measure(path: &Path) -> io::Result<Space> {
    let disk = nix::sys::statvfs::statvfs(path)?;
    let amount = |blocks: u64, inodes: u64| Amount { bytes: blocks.saturating_mul(block_size(&disk)), inodes };
    Ok(Space {
        capacity: amount(disk.blocks(), disk.files()),
        available: amount(disk.blocks_available(), disk.files_available()),
        free: amount(disk.blocks_free(), disk.files_free()),
    })
}
