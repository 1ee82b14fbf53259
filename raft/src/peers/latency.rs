//! How much longer the timeouts of consensus are on a slow network.
//!
//! TCP needs several round trips to repair a loss. With a fixed lease, a slow and lossy link would depose a healthy leader every
//! minute, and each election would stall all writes.

use std::time::Duration;

use crate::leadership::LEASE;

/// Members wait this many round trips for a leader, as etcd's manual advises for its election timeout.
const ROUND_TRIPS: u32 = 10;
const MAX_LEASE: Duration = Duration::from_secs(5);
/// The latency of a peer that has been silent for longer is irrelevant to the remaining majority.
pub(super) const MAX_SILENCE: Duration = Duration::from_secs(10);

/// The durations of the latest requests to a peer.
#[derive(Default)]
pub(super) struct RoundTrips([Option<Duration>; 3]);

impl RoundTrips {
    pub fn record(&mut self, duration: Duration) {
        self.0.rotate_left(1);
        self.0[2] = Some(duration);
    }

    /// By the shortest, so that a retransmission or a busy peer does not count. None before the first request.
    pub fn slack(&self) -> Option<Duration> {
        let shortest = self.0.into_iter().flatten().min()?;
        Some(shortest.saturating_mul(ROUND_TRIPS).min(MAX_LEASE).saturating_sub(LEASE))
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
}
