//! Memory for large writes, shared among their owners. A write may wait for a webhook for half a minute with its object decoded.
//! It holds its owner's share meanwhile, so the writes that queue behind it are that owner's, and they queue before they are decoded.

use parking_lot::Mutex;
use std::collections::HashMap;
use tokio::sync::Notify;

/// Cost of all large writes in progress, in bytes of JSON.
const TOTAL: usize = 32 * 1024 * 1024;
/// The same for one owner. A write that costs more runs as its owner's only one.
const SHARE: usize = 8 * 1024 * 1024;

#[derive(Default)]
pub struct Shares {
    held: Mutex<Held>,
    released: Notify,
}

#[derive(Default)]
struct Held {
    total: usize,
    by_owner: HashMap<String, usize>,
}

/// The cost of one write; released on drop.
pub struct Reservation<'a> {
    shares: &'a Shares,
    owner: &'a str,
    bytes: usize,
}

impl Held {
    /// A write leaves as much free as it takes, both of its owner's share and of the total, so that smaller writes pass stalled ones.
    fn take(&mut self, owner: &str, bytes: usize) -> bool {
        let own = self.by_owner.get(owner).copied().unwrap_or(0);
        let wanted = own + 2 * bytes;
        let fits = (own == 0 || wanted <= SHARE) && wanted <= TOTAL - self.total;
        if fits {
            self.total += bytes;
            self.by_owner.insert(owner.to_owned(), own + bytes);
        }
        fits
    }
}

impl Shares {
    /// Waits until `owner` has room for a write of this cost.
    pub async fn reserve<'a>(&'a self, owner: &'a str, bytes: usize) -> Reservation<'a> {
        let bytes = bytes.min(SHARE);
        loop {
            // Created before the check, so that no release in between is missed.
            let released = self.released.notified();
            if self.held.lock().take(owner, bytes) {
                return Reservation { shares: self, owner, bytes };
            }
            released.await;
        }
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let mut held = self.shares.held.lock();
        held.total -= self.bytes;
        match held.by_owner.get_mut(self.owner) {
            Some(own) if *own > self.bytes => *own -= self.bytes,
            _ => drop(held.by_owner.remove(self.owner)),
        }
        drop(held);
        self.shares.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    const MIB: usize = 1024 * 1024;

    fn fill<'a>(shares: &'a Shares, owner: &'a str, bytes: usize) -> Vec<Reservation<'a>> {
        std::iter::from_fn(|| shares.reserve(owner, bytes).now_or_never()).collect()
    }

    #[test]
    fn stalled_writes_hold_up_only_their_owners_large_writes() {
        let shares = Shares::default();
        let mut stalled = fill(&shares, "team", MIB);
        assert_eq!(stalled.len(), 7);
        assert!(shares.reserve("other", usize::MAX).now_or_never().is_some());
        assert!(shares.reserve("team", MIB / 2).now_or_never().is_some());
        let mut waiting = Box::pin(shares.reserve("team", MIB));
        assert!(waiting.as_mut().now_or_never().is_none());
        stalled.pop();
        assert!(waiting.now_or_never().is_some());
        drop(stalled);
        assert!(shares.held.lock().by_owner.is_empty());
    }

    #[test]
    fn many_owners_stay_within_the_total_and_leave_room_for_a_small_write() {
        let (shares, owners) = (Shares::default(), (0..20).map(|n| n.to_string()).collect::<Vec<_>>());
        let stalled: Vec<_> = owners.iter().flat_map(|owner| fill(&shares, owner, MIB)).collect();
        assert_eq!(stalled.len(), TOTAL / MIB - 1);
        assert!(shares.reserve("other", MIB / 2).now_or_never().is_some());
    }
}
