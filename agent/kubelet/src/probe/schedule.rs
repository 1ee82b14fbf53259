//! When a container is probed again, and which answers change the verdict.

use std::time::Duration;

use crate::lifecycle::observed::ProbeKind;

/// Until the second attempt at a container that is not ready yet.
const FIRST_INTERVAL: Duration = Duration::from_millis(100);

/// Until a container is ready for the first time its readiness is probed more often, in intervals that double up to the
/// period: most need less than a second and would else wait for a whole period. (Upstream does the same by other means: it
/// probes at each news about a container that is not ready.)
pub(super) struct Schedule {
    period: Duration,
    /// The next interval while it is shorter than the period.
    early: Option<Duration>,
    is_early: bool,
}

impl Schedule {
    pub(super) fn new(kind: ProbeKind, period: Duration) -> Self {
        let early = (kind == ProbeKind::Readiness).then_some(FIRST_INTERVAL);
        Self { period, early, is_early: false }
    }

    /// Whether the attempt that is due comes sooner than the specification says.
    pub(super) fn is_early(&self) -> bool {
        self.is_early
    }

    /// Takes in how an attempt ended; answers the time from its beginning to that of the next.
    pub(super) fn next(&mut self, success: bool) -> Duration {
        self.early = self.early.filter(|interval| !success && *interval < self.period);
        self.is_early = self.early.is_some();
        let interval = self.early.unwrap_or(self.period);
        self.early = self.early.map(|interval| interval * 2);
        interval
    }
}

/// Thresholds: a verdict changes after so many equal answers in a row.
pub(super) struct Counter {
    success_threshold: i32,
    failure_threshold: i32,
    last: Option<bool>,
    run: i32,
}

impl Counter {
    pub(super) fn new(success_threshold: i32, failure_threshold: i32) -> Self {
        Self { success_threshold, failure_threshold, last: None, run: 0 }
    }

    /// The verdict, when the threshold is reached.
    pub(super) fn count(&mut self, success: bool) -> Option<bool> {
        self.run = if self.last == Some(success) { self.run.saturating_add(1) } else { 1 };
        self.last = Some(success);
        let threshold = if success { self.success_threshold } else { self.failure_threshold };
        (self.run >= threshold.max(1)).then_some(success)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_that_is_not_ready_yet_is_probed_again_soon() {
        let intervals = |kind, answers: &[bool]| {
            let mut schedule = Schedule::new(kind, Duration::from_secs(10));
            answers.iter().map(|success| schedule.next(*success).as_millis()).collect::<Vec<_>>()
        };
        let slow = [false; 9];
        assert_eq!(intervals(ProbeKind::Readiness, &slow), [100, 200, 400, 800, 1600, 3200, 6400, 10_000, 10_000]);
        assert_eq!(intervals(ProbeKind::Readiness, &[false, true, false]), [100, 10_000, 10_000]);
        assert_eq!(intervals(ProbeKind::Liveness, &slow[..2]), [10_000, 10_000]);
    }

    #[test]
    fn thresholds_count_equal_answers_in_a_row() {
        let mut counter = Counter::new(2, 3);
        let answers = [true, true, false, false, true, false, false, false, false];
        let verdicts: Vec<_> = answers.into_iter().map(|answer| counter.count(answer)).collect();
        assert_eq!(verdicts, [None, Some(true), None, None, None, None, None, Some(false), Some(false)]);
    }
}
