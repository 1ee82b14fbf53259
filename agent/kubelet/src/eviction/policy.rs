//! Soft thresholds and minimum reclaim: the shortages that depend on earlier measurements.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_host::threshold::Threshold;
use tokio::time::Instant;

use super::GRACE;
use super::signals::{Observation, Observations, Shortage, Signal, Thresholds};

/// The settings of eviction besides its hard thresholds.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Policy {
    /// Thresholds, and how long each must be met before a pod is evicted.
    pub soft: Vec<(Signal, Threshold, Duration)>,
    /// A threshold stays met until this much more is available.
    pub minimum_reclaim: BTreeMap<Signal, Threshold>,
    /// The most seconds that a pod gets after a soft threshold; negative for no limit.
    pub max_pod_grace: i64,
}

/// A threshold that is met.
#[derive(Debug)]
pub(super) struct Met {
    pub shortage: Shortage,
    /// Its grace period is over.
    pub is_due: bool,
    /// The most seconds that an evicted pod gets.
    pub pod_grace: u64,
    is_soft: bool,
    since: Instant,
}

/// What the last measurement has met, hard thresholds first.
#[derive(Debug, Default)]
pub(super) struct History(pub Vec<Met>);

impl History {
    pub fn observe(&mut self, thresholds: &Thresholds, observations: &Observations, now: Instant) {
        let (before, policy) = (std::mem::take(&mut self.0), &thresholds.1);
        let soft_grace = u64::try_from(policy.max_pod_grace).unwrap_or(u64::MAX).max(GRACE);
        for (is_soft, pod_grace) in [(false, GRACE), (true, soft_grace)] {
            for (&signal, &Observation { available, capacity }) in observations {
                let (threshold, period) = match policy.soft.iter().find(|soft| soft.0 == signal.named_as()) {
                    _ if !is_soft => (thresholds.amount(signal, capacity), Duration::ZERO),
                    Some((_, threshold, period)) => (threshold.amount(capacity), *period),
                    None => continue,
                };
                let earlier = before.iter().find(|met| met.shortage.signal == signal && met.is_soft == is_soft);
                let more =
                    policy.minimum_reclaim.get(&signal.named_as()).filter(|_| earlier.is_some_and(|met| met.is_due));
                let threshold = threshold.saturating_add(more.map_or(0, |more| more.amount(capacity)));
                if available < threshold {
                    let since = earlier.map_or(now, |met| met.since);
                    let shortage = Shortage { signal, threshold, available };
                    self.0.push(Met { shortage, is_due: now - since >= period, pod_grace, is_soft, since });
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_soft_threshold_waits_for_its_period_and_a_shortage_lasts_until_the_minimum_is_reclaimed() {
        let hard: Thresholds = "memory.available<10,nodefs.available<100%".parse().unwrap();
        assert_eq!(hard.amount(Signal::NodeFs, 100), 0);
        let thresholds = hard.with_policy(Policy {
            soft: vec![(Signal::Memory, Threshold::Amount(50), Duration::from_secs(60))],
            minimum_reclaim: [(Signal::Memory, Threshold::Amount(20))].into(),
            max_pod_grace: 30,
        });
        let (mut history, start) = (History::default(), Instant::now());
        let (waits, evicts) = (Some((false, 30)), Some((true, 30)));
        for (seconds, available, expected) in [
            (0, 40, waits),
            (30, 55, None),
            (70, 40, waits),
            (130, 40, evicts),
            (140, 69, evicts),
            (150, 70, None),
            (160, 9, Some((true, GRACE))),
        ] {
            let observations = [(Signal::Memory, Observation { available, capacity: 100 })].into();
            history.observe(&thresholds, &observations, start + Duration::from_secs(seconds));
            assert_eq!(history.0.first().map(|met| (met.is_due, met.pod_grace)), expected, "at {seconds} s");
        }
    }
}
