//! The weight of a set of objects: as last counted in the store, plus what this server has admitted since. Deletions, failed writes
//! and the writes of other servers show in the next count, so no error accumulates.

use std::time::Duration;
use tokio::time::Instant;

/// Growth before the first count. Most namespaces are never counted.
const UNCOUNTED: u64 = 256 << 10;
/// A full account is counted again after this many times the duration of its last count, within [`RECOUNT_DELAY`].
const RECOUNT_FACTOR: u32 = 20;
const RECOUNT_DELAY: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));
/// Any other account that grows is counted again after this many such delays, which applies a lower limit and others' writes.
const STALE_FACTOR: u32 = 30;
/// The pause after a count, as a multiple of its duration and at most. Failed writes are admitted too, and cost their client little.
const PAUSE: (u32, Duration) = (4, Duration::from_secs(5));
/// The most that a small update adds: a finalizer, a larger number of replicas.
pub const SMALL_GROWTH: u64 = 256;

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
    /// Small updates may reach twice the limit.
    pub is_update: bool,
}

#[derive(Default)]
pub struct Account {
    /// With its end and its duration.
    count: Option<(Count, Instant, Duration)>,
    admitted: u64,
}

impl Account {
    /// Whether the store must be read before [`Account::take`].
    pub fn needs_count(&self, growth: Growth, now: Instant) -> bool {
        let Some((count, end, took)) = self.count else { return self.admitted + growth.weight > UNCOUNTED };
        // Three servers can each admit a third of the room without seeing each other.
        let step = (count.limit.saturating_sub(count.weight) / 3).max(count.limit / 32);
        let delay = (took * RECOUNT_FACTOR).clamp(RECOUNT_DELAY.0, RECOUNT_DELAY.1);
        let is_stale = self.admitted > UNCOUNTED && now >= end + delay * STALE_FACTOR;
        self.admitted > step || is_stale || (now >= end + delay && self.exceeded(growth).is_some())
    }

    /// The earliest time for the next count.
    pub fn paused_until(&self) -> Option<Instant> {
        self.count.map(|(_, end, took)| end + (took * PAUSE.0).min(PAUSE.1))
    }

    pub fn set_count(&mut self, count: Count, took: Duration, now: Instant) {
        *self = Account { count: Some((count, now, took)), admitted: 0 };
    }

    /// The limit, if `growth` would exceed it.
    pub fn exceeded(&self, growth: Growth) -> Option<u64> {
        let (Count { weight, limit }, ..) = self.count?;
        let beyond = if growth.weight <= SMALL_GROWTH { limit } else { limit / 4 };
        let ceiling = if growth.is_update { limit.saturating_add(beyond) } else { limit };
        (weight + self.admitted + growth.weight > ceiling).then_some(limit)
    }

    /// Whether it holds more than the eighth of its limit that other kinds cannot take from it.
    pub fn is_beyond_guarantee(&self) -> bool {
        self.count.is_some_and(|(count, ..)| count.weight + self.admitted > count.limit / 8)
    }

    pub fn take(&mut self, growth: Growth) {
        self.admitted += growth.weight;
    }
}
