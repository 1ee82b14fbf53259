//! How much longer the timeouts of consensus are on a slow network.
//!
//! TCP needs several round trips to repair a loss. With a fixed lease, a slow and lossy link would depose a healthy leader every
//! minute, and each election would stall all writes.

use std::time::Duration;

use crate::lease::{ENGINE_TIMEOUT, LEASE};

/// Members wait this many round trips for a leader, as etcd's manual advises for its election timeout.
const ROUND_TRIPS: u32 = 10;
/// Beyond this lease, [`MIN_ROUND_TRIPS`] must suffice, so that a dead leader is still replaced soon.
const LONG_LEASE: Duration = Duration::from_secs(5);
/// An acknowledged heartbeat is up to two round trips old, and a lost packet costs two more.
const MIN_ROUND_TRIPS: u32 = 4;
/// On a fast network, a connection or a peer that is silent for this time counts as lost.
const MIN_TIMEOUT: Duration = Duration::from_secs(4);

/// What this member has measured of a peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Latency {
    /// The shortest of the latest round trips.
    pub round_trip: Duration,
    /// How long a write of its log takes, by its own report.
    pub disk: Duration,
}

/// How long silence is tolerated on a link with this round trip.
pub(super) fn timeout(round_trip: Duration) -> Duration {
    MIN_TIMEOUT + round_trip.saturating_mul(MIN_ROUND_TRIPS).min(ENGINE_TIMEOUT)
}

/// The time of the slowest among the `needed` fastest peers, so that a slow member outside the majority delays nobody.
pub(super) fn of_majority(mut times: Vec<Duration>, needed: usize) -> Duration {
    times.sort_unstable();
    times.truncate(needed.max(1));
    times.pop().unwrap_or_default()
}

/// The durations of the latest requests to a peer.
#[derive(Default)]
pub(super) struct RoundTrips([Option<Duration>; 3]);

impl RoundTrips {
    pub fn record(&mut self, duration: Duration) {
        self.0.rotate_left(1);
        self.0[2] = Some(duration);
    }

    /// A retransmission or a busy peer does not change this. It is None before the first request.
    pub fn shortest(&self) -> Option<Duration> {
        self.0.into_iter().flatten().min()
    }

    pub fn slack(&self) -> Option<Duration> {
        let shortest = self.shortest()?;
        let usual = shortest.saturating_mul(ROUND_TRIPS).min(LONG_LEASE);
        let least = shortest.saturating_mul(MIN_ROUND_TRIPS).min(ENGINE_TIMEOUT);
        Some(usual.max(least).saturating_sub(LEASE))
    }

    /// This follows the latest round trip, because a transfer fills the queue of a thin link within a few of them.
    pub fn timeout(&self) -> Duration {
        timeout(self.0[2].unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_link_that_stays_slow_extends_the_lease() {
        let mut round_trips = RoundTrips::default();
        let slacks = [400, 9000, 500, 9000, 9000, 110].map(|millis| {
            round_trips.record(Duration::from_millis(millis));
            round_trips.slack().unwrap().as_millis()
        });
        assert_eq!(slacks, [2900, 2900, 2900, 3900, 3900, 0]);
    }

    #[test]
    fn the_lease_outlasts_four_long_round_trips_up_to_a_bound() {
        let lease = |seconds| RoundTrips([Some(Duration::from_secs(seconds)); 3]).slack().unwrap() + LEASE;
        assert_eq!([1, 3, 100].map(lease), [5, 12, 30].map(Duration::from_secs));
    }

    #[test]
    fn only_the_peers_that_a_majority_needs_count() {
        let of = |needed| of_majority([9, 1, 4].map(Duration::from_secs).to_vec(), needed).as_secs();
        assert_eq!([0, 1, 2, 4].map(of), [1, 1, 4, 9]);
    }
}
