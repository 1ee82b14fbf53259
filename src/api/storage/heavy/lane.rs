//! Turns for long computations, shared among owners.
//!
//! An owner queues for no more turns than the lane has, so others wait for one round at most. A step that proves long gives its
//! turn back and continues in overtime, which one owner cannot fill.

use coracle_apimachinery::budget::Owner;
use coracle_apimachinery::fair;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Kibibytes that long computations may be about at once.
pub const HELD: u32 = 8 * 1024;

/// Computations that wait for each other.
pub struct Lane {
    owners: fair::Lane,
    /// In kibibytes.
    held: Semaphore,
    turns: Semaphore,
    overtime: Semaphore,
}

/// The right to compute one step. The semaphores are never closed, so each permit is present.
pub struct Turn {
    lane: &'static Lane,
    /// Of `turns` or of `overtime`.
    thread: Option<SemaphorePermit<'static>>,
    _held: Option<SemaphorePermit<'static>>,
    _owner: fair::Turn,
}

impl Lane {
    pub fn new(width: usize) -> Lane {
        let [held, turns, overtime] = [HELD as usize, width, width + 1].map(Semaphore::new);
        Lane { owners: fair::Lane::per_owner(width), held, turns, overtime }
    }

    /// Waits for a turn in which `bytes` are processed.
    pub async fn enter(&'static self, owner: Option<Owner>, bytes: usize) -> Turn {
        let owner = self.owners.enter(owner.unwrap_or_else(|| Owner::new("", ""))).await;
        let held = self.held.acquire_many(u32::try_from(bytes / 1024).unwrap_or(HELD).min(HELD)).await.ok();
        Turn { lane: self, thread: self.turns.acquire().await.ok(), _held: held, _owner: owner }
    }
}

impl Turn {
    /// Passes the lane on to other owners. False while overtime is full.
    pub fn begin_overtime(&mut self) -> bool {
        self.lane.overtime.try_acquire().map(|permit| self.thread.replace(permit)).is_ok()
    }
}
