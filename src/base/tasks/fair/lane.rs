//! A semaphore that one owner cannot exhaust.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{Owner, Rotation};

/// A number of turns that owners share. Clones are the same lane. Callers bound how long a turn lasts, and how many of them wait.
#[derive(Clone, Debug)]
pub struct Lane(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    free: usize,
    /// The most turns of one owner.
    share: usize,
    /// No count is zero.
    held: BTreeMap<Owner, usize>,
    /// Has only owners that may not take a turn now, so a newcomer that may take one overtakes nobody.
    waiting: Rotation<Owner, Waiter>,
    last_ticket: u64,
}

#[derive(Debug)]
struct Waiter {
    owner: Owner,
    ticket: u64,
    wake: oneshot::Sender<()>,
}

/// A turn in a [`Lane`], which ends when this is dropped.
#[derive(Debug)]
#[must_use]
pub struct Turn {
    lane: Lane,
    owner: Owner,
    /// Present while the turn may still be among those that wait.
    ticket: Option<u64>,
}

impl Lane {
    /// A lane with `width` turns, of which one owner gets at most half, rounded up.
    #[must_use]
    pub fn new(width: usize) -> Self {
        Self::with_share(width, width)
    }

    /// A lane with `share` turns for each owner, and no bound on their sum.
    #[must_use]
    pub fn per_owner(share: usize) -> Self {
        Self::with_share(usize::MAX, share)
    }

    /// As [`Lane::new`], but one owner also gets no more than `share` turns.
    #[must_use]
    pub fn with_share(width: usize, share: usize) -> Self {
        let state = State { free: width, share, held: BTreeMap::new(), waiting: Rotation::default(), last_ticket: 0 };
        Self(Arc::new(Mutex::new(state)))
    }

    /// Takes a turn, unless the owner would have to wait for it.
    #[must_use]
    pub fn try_enter(&self, owner: Owner) -> Option<Turn> {
        let is_taken = self.0.lock().take(owner);
        is_taken.then(|| Turn { lane: self.clone(), owner, ticket: None })
    }

    /// Waits for a turn. Can be cancelled.
    pub async fn enter(&self, owner: Owner) -> Turn {
        let queued = self.0.lock().take_or_queue(owner);
        let mut turn = Turn { lane: self.clone(), owner, ticket: None };
        if let Some((ticket, woken)) = queued {
            turn.ticket = Some(ticket);
            // The sender is dropped unused only when `turn` is.
            let _ = woken.await;
            turn.ticket = None;
        }
        turn
    }

    #[cfg(test)]
    pub(super) fn entries(&self) -> usize {
        let state = self.0.lock();
        state.held.len() + state.waiting.len()
    }
}

impl State {
    /// An owner may take a turn while it holds fewer than this.
    fn limit(&self) -> usize {
        self.free.min(self.share)
    }

    fn take(&mut self, owner: Owner) -> bool {
        let held = self.held.get(&owner).copied().unwrap_or(0);
        if held >= self.limit() {
            return false;
        }
        self.held.insert(owner, held + 1);
        self.free -= 1;
        true
    }

    fn take_or_queue(&mut self, owner: Owner) -> Option<(u64, oneshot::Receiver<()>)> {
        if self.take(owner) {
            return None;
        }
        let (wake, woken) = oneshot::channel();
        self.last_ticket += 1;
        self.waiting.push(owner, Waiter { owner, ticket: self.last_ticket, wake });
        Some((self.last_ticket, woken))
    }

    fn release(&mut self, owner: Owner) {
        if let Some(held @ 2..) = self.held.remove(&owner) {
            self.held.insert(owner, held - 1);
        }
        self.free += 1;
        if self.free > self.share {
            // The others wait for their own share. There can be thousands, so searching them would be quadratic.
            if let Some(waiter) = self.waiting.remove(&owner, |_| true) {
                self.grant(waiter);
            }
            return;
        }
        while let limit @ 1.. = self.limit()
            && let Some(waiter) = self.waiting.pop(|owner| self.held.get(owner).is_none_or(|held| *held < limit))
        {
            self.grant(waiter);
        }
    }

    fn grant(&mut self, waiter: Waiter) {
        self.take(waiter.owner);
        // A waiter that is being cancelled no longer finds its ticket, and so releases the turn.
        let _ = waiter.wake.send(());
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut state = self.lane.0.lock();
        let waiter = self.ticket.and_then(|ticket| state.waiting.remove(&self.owner, |waiter| waiter.ticket == ticket));
        if waiter.is_none() {
            state.release(self.owner);
        }
    }
}
