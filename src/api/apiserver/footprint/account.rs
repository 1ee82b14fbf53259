//! The weight of a set of objects: as last counted in the store, plus what this server has admitted since. Deletions, failed writes
//! and the writes of other servers show in the next count, so no error accumulates.
//!
//! That sum is too uncertain a reason to delete finished pods. An account that has some therefore admits a little beyond its limit,
//! and the next count decides whether they must go.

use super::weight::Weight;
use std::time::Duration;
use tokio::time::Instant;

/// Growth before the first count. Most namespaces are never counted.
const UNCOUNTED: Weight = Weight::allowance(256 << 10);
/// An account may admit its limit divided by this between two counts, however little room it has.
const STEP_DIVISOR: u64 = 32;
/// A full account is counted again after this many times the duration of its last count, within [`RECOUNT_DELAY`].
const RECOUNT_FACTOR: u32 = 20;
const RECOUNT_DELAY: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));
/// Any other account that grows is counted again after this many such delays, which applies a lower limit and others' writes.
const STALE_FACTOR: u32 = 30;
/// The pause after a count, as a multiple of its duration and at most. Failed writes are admitted too, and cost their client little.
const PAUSE: (u32, Duration) = (4, Duration::from_secs(5));
/// The most that a small update adds: a finalizer, a larger number of replicas.
pub const SMALL_GROWTH: Weight = Weight::allowance(256);

/// The result of reading the store.
#[derive(Clone, Copy, Debug)]
pub struct Count {
    pub weight: Weight,
    pub limit: Weight,
    /// The part of `weight` that deleting finished pods can free.
    pub reclaimable: Weight,
}

impl Count {
    fn credit(self, growth: Growth) -> Weight {
        if growth.may_reclaim { self.reclaimable } else { Weight::ZERO }
    }
}

/// What a write adds.
#[derive(Clone, Copy, Debug)]
pub struct Growth {
    pub weight: Weight,
    pub ceiling: Ceiling,
    pub is_dry_run: bool,
    /// Whether finished pods may be deleted to make room for it.
    pub may_reclaim: bool,
}

/// How far a write may take an account.
#[derive(Clone, Copy, Debug)]
pub enum Ceiling {
    /// For new objects.
    Limit,
    /// For updates, so that the Services of a full namespace still follow their pods.
    QuarterMore,
    /// For small updates, and for the status that nodes and control loops report.
    Double,
}

/// One of an account's limits, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    Memory(u64),
    Stored(u64),
}

#[derive(Default)]
pub struct Account {
    /// With its end and its duration.
    count: Option<(Count, Instant, Duration)>,
    admitted: Weight,
}

impl Account {
    /// Whether the store must be read before [`Account::take`].
    pub fn needs_count(&self, growth: Growth, now: Instant) -> bool {
        let Some((count, end, took)) = self.count else { return !UNCOUNTED.covers(self.admitted + growth.weight) };
        let least_step = count.limit.divided_by(STEP_DIVISOR);
        // Three servers can each admit a third of the room without seeing each other.
        let step = count.limit.saturating_sub(count.weight).divided_by(3).combine(least_step, u64::max);
        let delay = recount_delay(took);
        let is_stale = !UNCOUNTED.covers(self.admitted) && now >= end + delay * STALE_FACTOR;
        let must_reclaim = self.to_reclaim(growth).is_some_and(|excess| !least_step.covers(excess));
        let may_have_room = now >= end + delay && self.exceeded(growth).is_some();
        !step.covers(self.admitted) || is_stale || must_reclaim || may_have_room
    }

    /// The earliest time for the next count.
    pub fn paused_until(&self) -> Option<Instant> {
        self.count.map(|(_, end, took)| end + pause(took))
    }

    pub fn set_count(&mut self, count: Count, took: Duration, now: Instant) {
        *self = Account { count: Some((count, now, took)), admitted: Weight::ZERO };
    }

    /// How far `growth` would take the account beyond its ceiling, in the resources that it adds to.
    fn excess(&self, count: Count, growth: Growth) -> Weight {
        let ceiling = match growth.ceiling {
            Ceiling::Limit => count.limit,
            Ceiling::QuarterMore => count.limit + count.limit.divided_by(4),
            Ceiling::Double => count.limit + count.limit,
        };
        let excess = (count.weight + self.admitted + growth.weight).saturating_sub(ceiling);
        excess.combine(growth.weight, |excess, added| if added == 0 { 0 } else { excess })
    }

    /// The limit that `growth` would exceed even without the finished pods that may be deleted for it.
    pub fn exceeded(&self, growth: Growth) -> Option<Limit> {
        let (count, ..) = self.count?;
        match self.excess(count, growth).saturating_sub(count.credit(growth)) {
            Weight::ZERO => None,
            Weight { memory: 0, .. } => Some(Limit::Stored(count.limit.stored)),
            _ => Some(Limit::Memory(count.limit.memory)),
        }
    }

    /// The weight of finished pods to delete, if `growth` fits then and only then.
    pub fn to_reclaim(&self, growth: Growth) -> Option<Weight> {
        let (count, ..) = self.count?;
        let excess = self.excess(count, growth);
        (!growth.is_dry_run && excess != Weight::ZERO && count.credit(growth).covers(excess)).then_some(excess)
    }

    /// Records deletions. If they fell short, the remaining pods are no credit, and the time lost delays the next attempt.
    pub fn reclaim(&mut self, needed: Weight, freed: Weight, now: Instant) {
        let Some((count, end, took)) = &mut self.count else { return };
        count.weight = count.weight.saturating_sub(freed);
        if freed.covers(needed) {
            count.reclaimable = count.reclaimable.saturating_sub(freed);
        } else {
            count.reclaimable = Weight::ZERO;
            *took += now - *end;
            *end = now;
        }
    }

    /// Whether it holds more than the eighth of its limit that other kinds cannot take from it.
    pub fn is_beyond_guarantee(&self) -> bool {
        self.count.is_some_and(|(count, ..)| !count.limit.divided_by(8).covers(count.weight + self.admitted))
    }

    pub fn take(&mut self, growth: Growth) {
        self.admitted += growth.weight;
    }
}

/// How long a count that took this long justifies refusals.
pub fn recount_delay(took: Duration) -> Duration {
    (took * RECOUNT_FACTOR).clamp(RECOUNT_DELAY.0, RECOUNT_DELAY.1)
}

/// The pause after a count that took this long.
pub fn pause(took: Duration) -> Duration {
    (took * PAUSE.0).min(PAUSE.1)
}
