//! How steadily the leader reaches a machine, which it polls throughout a trial.

use std::time::{Duration, Instant};

/// A longer pause between requests is a lost link.
const MAX_GAP: Duration = Duration::from_secs(4);

/// The first and the last request of the latest unbroken series.
#[derive(Default)]
pub(super) struct Contact(Option<(Instant, Instant)>);

impl Contact {
    pub fn record(&mut self, now: Instant) {
        self.0 = Some((self.since(now).unwrap_or(now), now));
    }

    pub fn was_made(&self) -> bool {
        self.0.is_some()
    }

    /// For how long the link has been up.
    pub fn duration(&self, now: Instant) -> Duration {
        self.since(now).map_or(Duration::ZERO, |since| now - since)
    }

    fn since(&self, now: Instant) -> Option<Instant> {
        self.0.filter(|(_, last)| now - *last <= MAX_GAP).map(|(first, _)| first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_ends_the_series() {
        let (mut contact, begin) = (Contact::default(), Instant::now());
        let at = |seconds| begin + Duration::from_secs(seconds);
        [0, 1, 20, 22].into_iter().for_each(|second| contact.record(at(second)));
        assert_eq!([23, 30].map(|second| contact.duration(at(second)).as_secs()), [3, 0]);
    }
}
