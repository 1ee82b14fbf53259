//! When a node is probed, and when it counts as lost. Pure; times are milliseconds since the prober's start.
//!
//! Losses are counted, not timed, so a prober that has not run for a while suspects no node.

use super::Silence;

/// Between the probes of a node that responds, and of one that is lost.
const INTERVAL: u64 = 1000;
/// After a probe without a response for so long, further ones follow quickly.
const RESPONSE_TIMEOUT: u64 = 300;
const QUICK_INTERVAL: u64 = 100;
/// In a row. On a path that loses a tenth and takes half a second, a false alarm then takes years.
const LOSSES_MAX: u32 = 13;
/// In a row, before a lost node is used again.
const RESPONSES_MIN: u32 = 3;

/// The address of a probe. Firewalls often let only one of them through, and either proves that the machine runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Path {
    Machine,
    Overlay,
}

#[derive(Debug, Default)]
pub(super) struct Health {
    /// When [`Health::step`] has something to do.
    pub due: u64,
    /// The last that has responded, and when.
    proof: Option<(Path, u64)>,
    /// Rounds of probes since the last response.
    open: u32,
    /// While the node is silent: its responses in a row.
    recovery: Option<u32>,
}

/// All nodes share their times, so that the thread wakes twice a second however many there are.
fn next_round(now: u64) -> u64 {
    (now / INTERVAL + 1) * INTERVAL
}

impl Health {
    pub fn silence(&self) -> Option<Silence> {
        self.recovery.map(|_| if self.proof.is_some() { Silence::Lost } else { Silence::Unheard })
    }

    /// Since its last response.
    pub fn quiet(&self, now: u64) -> u64 {
        self.proof.map_or(0, |(_, at)| now.saturating_sub(at))
    }

    fn paths(&self) -> &'static [Path] {
        match self.proof {
            Some((Path::Machine, _)) if self.open == 0 => &[Path::Machine],
            Some((Path::Overlay, _)) if self.open == 0 => &[Path::Overlay],
            _ => &[Path::Machine, Path::Overlay],
        }
    }

    pub fn record_response(&mut self, path: Path, now: u64) {
        let is_first = self.proof.replace((path, now)).is_none();
        if std::mem::take(&mut self.open) > 0 {
            self.recovery = self.recovery.map(|count| count + 1).filter(|count| *count < RESPONSES_MIN && !is_first);
            // A response that is read at the start of a round belongs to the one before.
            self.due = if self.due.is_multiple_of(INTERVAL) { self.due } else { next_round(self.due) };
        }
    }

    /// Probes are due. `send` returns false if this machine had no room for them, which says nothing about the node.
    pub fn step(&mut self, now: u64, send: impl FnOnce(&[Path]) -> bool) {
        if self.open >= LOSSES_MAX || (self.open > 0 && self.recovery.is_some()) {
            self.recovery = Some(0);
        }
        if send(self.paths()) {
            self.open = self.open.saturating_add(1);
        }
        self.due = match self.open {
            _ if self.recovery.is_some() => next_round(now),
            ..=1 => now / QUICK_INTERVAL * QUICK_INTERVAL + RESPONSE_TIMEOUT,
            _ => (now / QUICK_INTERVAL + 1) * QUICK_INTERVAL,
        };
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// The changes of the verdict, and the number of probes. `responds` gets the path and the time of each.
    fn simulate(
        seconds: u64,
        delay: u64,
        mut responds: impl FnMut(Path, u64) -> bool,
    ) -> (Vec<(u64, Option<Silence>)>, u64) {
        let (mut health, mut underway, mut changes, mut probes) = (Health::default(), VecDeque::new(), Vec::new(), 0);
        while health.due < seconds * 1000 {
            let (now, before) = (health.due, health.silence());
            while let Some((_, path)) = underway.pop_front_if(|(at, _)| *at <= now) {
                health.record_response(path, now);
            }
            if health.due <= now {
                health.step(now, |paths| {
                    probes += paths.len() as u64;
                    underway.extend(paths.iter().filter(|path| responds(**path, now)).map(|path| (now + delay, *path)));
                    true
                });
            }
            changes.extend((health.silence() != before).then(|| (now, health.silence())));
        }
        (changes, probes)
    }

    #[test]
    fn a_node_is_lost_within_three_seconds_and_returns_after_three_responses() {
        for delay in [1, 400, 900] {
            let (changes, _) = simulate(30, delay, |_, now| !(10_001..20_000).contains(&now));
            let [(lost, Some(Silence::Lost)), (back, None)] = changes[..] else { panic!("{delay}: {changes:?}") };
            assert!((12_000..=12_500).contains(&lost) && back == 23_000, "{delay}: {changes:?}");
        }
    }

    #[test]
    fn a_node_that_responds_costs_one_probe_a_second() {
        assert_eq!(simulate(100, 1, |_, _| true), (Vec::new(), 101));
    }

    #[test]
    fn a_day_of_loss_and_delay_raises_no_alarm() {
        let mut random = StdRng::seed_from_u64(1);
        assert_eq!(simulate(86_400, 400, |_, _| random.random_bool(0.9)).0, []);
    }

    #[test]
    fn a_node_that_never_responded_is_not_lost() {
        assert_eq!(simulate(20, 1, |_, now| now >= 10_000).0, [(1500, Some(Silence::Unheard)), (11_000, None)]);
    }

    #[test]
    fn either_path_will_do() {
        assert_eq!(simulate(100, 1, |path, now| (path == Path::Machine) == (now / 10_000 % 2 == 0)).0, []);
    }

    #[test]
    fn neither_a_stalled_prober_nor_its_full_buffer_raises_an_alarm() {
        let mut health = Health::default();
        health.step(0, |_| true);
        health.step(600_000, |_| true);
        (0..100).for_each(|_| health.step(health.due, |_| false));
        assert_eq!(health.silence(), None);
    }
}
