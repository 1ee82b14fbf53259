//! The weight of a set of objects: as last counted in the store, plus what this server has admitted since. Deletions, failed writes
//! and the writes of other servers show in the next count, so no error accumulates.

use std::time::Duration;
use tokio::time::Instant;

/// Growth before the first count. Most namespaces are never counted.
const UNCOUNTED: u64 = 256 << 10;
/// A full account is counted again after this many times the duration of its last count, within [`RECOUNT_DELAY`].
const RECOUNT_FACTOR: u32 = 20;
const RECOUNT_DELAY: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));

/// The result of reading the store.
#[derive(Clone, Copy, Debug)]
pub struct Count {
    pub weight: u64,
    pub limit: u64,
}

/// What a write adds.
#[derive(Clone, Copy, Debug)]
pub struct Growth {
    pub weight: u64,
    /// Existing objects may grow a quarter beyond the limit, so that the Services of a full namespace still follow their pods.
    pub is_update: bool,
}

#[derive(Default)]
pub struct Account {
    /// With the time until which it justifies a refusal.
    count: Option<(Count, Instant)>,
    admitted: u64,
}

impl Account {
    /// Whether the store must be read before [`Account::take`].
    pub fn needs_count(&self, growth: Growth, now: Instant) -> bool {
        let Some((count, expiry)) = self.count else { return self.admitted + growth.weight > UNCOUNTED };
        // Three servers can each admit a third of the room without seeing each other.
        let step = (count.limit.saturating_sub(count.weight) / 3).max(count.limit / 32);
        self.admitted > step || (now >= expiry && self.exceeded(growth).is_some())
    }

    pub fn set_count(&mut self, count: Count, took: Duration, now: Instant) {
        let expiry = now + (took * RECOUNT_FACTOR).clamp(RECOUNT_DELAY.0, RECOUNT_DELAY.1);
        *self = Account { count: Some((count, expiry)), admitted: 0 };
    }

    /// The limit, if `growth` would exceed it.
    pub fn exceeded(&self, growth: Growth) -> Option<u64> {
        let (Count { weight, limit }, _) = self.count?;
        let ceiling = if growth.is_update { limit.saturating_add(limit / 4) } else { limit };
        (weight + self.admitted + growth.weight > ceiling).then_some(limit)
    }

    pub fn take(&mut self, growth: Growth) {
        self.admitted += growth.weight;
    }
}
