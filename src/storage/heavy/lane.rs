//! Turns for long computations, shared among owners.
//!
//! An owner queues for no more turns than the lane has, so others wait for one round at most. A step that proves long gives its
//! turn back and continues in overtime, which one owner cannot fill.

use coracle_apimachinery::budget::Owner;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

/// Kibibytes that long computations may be about at once.
pub const HELD: u32 = 8 * 1024;

/// Computations that wait for each other.
pub struct Lane {
    width: usize,
    owners: Mutex<Owners>,
    /// In kibibytes.
    held: Semaphore,
    turns: Semaphore,
    overtime: Semaphore,
}

#[derive(Default)]
struct Owners {
    queues: BTreeMap<Option<Owner>, Weak<Semaphore>>,
    /// Entries after the last sweep. One event can queue the watches of all nodes, so a sweep for each would be quadratic.
    swept: usize,
}

/// The right to compute one step. The semaphores are never closed, so each permit is present.
pub struct Turn {
    lane: &'static Lane,
    /// Of `turns` or of `overtime`.
    thread: Option<SemaphorePermit<'static>>,
    _held: Option<SemaphorePermit<'static>>,
    _owner: Option<OwnedSemaphorePermit>,
}

impl Lane {
    pub fn new(width: usize) -> Lane {
        let [held, turns, overtime] = [HELD as usize, width, width + 1].map(Semaphore::new);
        Lane { width, owners: Mutex::default(), held, turns, overtime }
    }

    /// Waits for a turn in which `bytes` are processed.
    pub async fn enter(&'static self, owner: Option<Owner>, bytes: usize) -> Turn {
        let owner = self.queue_of(owner).acquire_owned().await.ok();
        let held = self.held.acquire_many(u32::try_from(bytes / 1024).unwrap_or(HELD).min(HELD)).await.ok();
        Turn { lane: self, thread: self.turns.acquire().await.ok(), _held: held, _owner: owner }
    }

    fn queue_of(&self, owner: Option<Owner>) -> Arc<Semaphore> {
        let Owners { queues, swept } = &mut *self.owners.lock();
        queues.get(&owner).and_then(Weak::upgrade).unwrap_or_else(|| {
            let queue = Arc::new(Semaphore::new(self.width));
            if queues.len() > 2 * *swept {
                queues.retain(|_, queue| queue.strong_count() > 0);
                *swept = queues.len();
            }
            queues.insert(owner, Arc::downgrade(&queue));
            queue
        })
    }
}

impl Turn {
    /// Passes the lane on to other owners. False while overtime is full.
    pub fn begin_overtime(&mut self) -> bool {
        self.lane.overtime.try_acquire().map(|permit| self.thread.replace(permit)).is_ok()
    }
}
