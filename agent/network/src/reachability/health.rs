//! When a node is probed, and when it counts as lost. Pure; times are milliseconds since the prober's start.
//!
//! Losses are counted, not timed, so a prober that has not run for a while suspects no node.
//!
//! Two nodes share one ping. A request is *confirming* if the one before it was answered, which proves both directions to its
//! receiver. One of the two therefore only listens while such requests arrive, and probes as soon as one is missing.
//!
//! Anyone can forge a source address. The listener therefore puts a random token into its own confirming requests, and accepts only
//! those that repeat it. Until the other node has learned the token, both probe.

use coracle_apimachinery::metered;

use super::Silence;
use super::overlay::OverlayHealth;
use crate::overlay::probe::Token;

/// Between the probes of a node that responds, and of one that is lost.
const INTERVAL: u64 = 1000;
/// After a probe without a response for so long, further ones follow quickly.
const RESPONSE_TIMEOUT: u64 = 300;
const QUICK_INTERVAL: u64 = 100;
/// In a row. On a path that loses a tenth and takes half a second, a false alarm then takes years.
const LOSSES_MAX: u32 = 13;
/// In a row, before a lost node is used again.
const RESPONSES_MIN: u32 = 3;
const METERED_INTERVAL: u64 = metered::PROBE_INTERVAL.as_secs() * 1000;
/// It replaces both [`RESPONSE_TIMEOUT`] and [`QUICK_INTERVAL`], because an idle radio takes seconds to wake.
const METERED_TIMEOUT: u64 = 700;

/// How this node probes another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Pace {
    /// One of the two is metered.
    pub is_metered: bool,
    /// This node is the one that listens.
    pub may_listen: bool,
}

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
    /// When it last responded.
    proof: Option<u64>,
    pub overlay: OverlayHealth,
    /// Rounds of probes since the last response.
    open: u32,
    /// While the node is silent: its responses in a row.
    recovery: Option<u32>,
    pub pace: Pace,
    /// A confirming request has replaced the next round.
    is_listening: bool,
    /// The token of the pair, which the node that may listen chooses.
    pub token: Token,
}

/// All nodes share their times, so that the thread wakes a few times a second however many there are.
fn next_round(now: u64) -> u64 {
    (now / INTERVAL + 1) * INTERVAL
}

impl Health {
    pub fn new(token: Token) -> Self {
        Self { token, ..Self::default() }
    }

    pub fn silence(&self) -> Option<Silence> {
        self.recovery.map(|_| if self.proof.is_some() { Silence::Lost } else { Silence::Unheard })
    }

    /// Since its last response.
    pub fn quiet(&self, now: u64) -> u64 {
        self.proof.map_or(0, |at| now.saturating_sub(at))
    }

    fn paths(&self) -> &'static [Path] {
        let overlay_responds = self.proof.is_some() && self.open == 0 && self.overlay.responds();
        if overlay_responds { &[Path::Overlay] } else { &[Path::Machine, Path::Overlay] }
    }

    pub fn record_response(&mut self, path: Path, now: u64) {
        if path == Path::Overlay {
            self.overlay.record_response();
        }
        let is_first = self.proof.replace(now).is_none();
        if std::mem::take(&mut self.open) > 0 {
            self.recovery = self.recovery.map(|count| count + 1).filter(|count| *count < RESPONSES_MIN && !is_first);
            // A response that is read at the start of a round belongs to the one before.
            let is_slow = self.pace.is_metered && self.recovery.is_none();
            self.due =
                self.due.min(next_round(now)).next_multiple_of(if is_slow { METERED_INTERVAL } else { INTERVAL });
        }
    }

    /// Records a confirming request of the node. A silent node has to respond to this node's own probes.
    pub fn record_confirmation(&mut self, path: Path, token: Token, now: u64) {
        if !self.pace.may_listen {
            self.token = token;
        }
        if self.recovery.is_some() {
            self.hurry(now);
        } else if self.pace.may_listen && self.proof.is_some() && token == self.token {
            if path == Path::Overlay {
                self.overlay.record_response();
            }
            self.proof = Some(now);
            self.open = 0;
            self.is_listening = true;
            let wait = if self.pace.is_metered { METERED_INTERVAL + 2 * METERED_TIMEOUT } else { INTERVAL };
            self.due = now / QUICK_INTERVAL * QUICK_INTERVAL + wait;
        }
    }

    /// Whether the next request is confirming.
    pub fn confirms(&self) -> bool {
        self.proof.is_some() && self.open == 0 && self.recovery.is_none() && !self.is_listening
    }

    /// Ends the long pause of a metered pair.
    pub fn hurry(&mut self, now: u64) {
        self.due = self.due.min(now + INTERVAL);
    }

    /// When the sockets must be read next. A confirmation is read within the time that a response may take, so a listener
    /// notices a death no later than a prober.
    pub fn wake(&self, now: u64) -> u64 {
        if self.is_listening || self.pace.is_metered {
            self.due.min(now / QUICK_INTERVAL * QUICK_INTERVAL + RESPONSE_TIMEOUT)
        } else {
            self.due
        }
    }

    /// Probes are due. `send` returns false if this machine had no room for them, which says nothing about the node.
    pub fn step(&mut self, now: u64, send: impl FnOnce(&[Path]) -> bool) {
        if self.pace.is_metered && self.open == 0 {
            // The pause in which nobody has probed is no silence.
            self.proof = self.proof.map(|at| at.max(now.saturating_sub(INTERVAL)));
        }
        if std::mem::take(&mut self.is_listening) {
            // The missing request is the first loss.
            self.open = 1;
        }
        if self.open >= LOSSES_MAX || (self.open > 0 && self.recovery.is_some()) {
            self.recovery = Some(0);
        }
        if send(self.paths()) {
            self.open = self.open.saturating_add(1);
        }
        self.overlay.record_request(now, self.pace.is_metered);
        self.due = match self.open {
            open if self.pace.is_metered && self.recovery.is_some() => {
                next_round(now)
                    + (u64::from(open.saturating_sub(LOSSES_MAX)) * INTERVAL).min(METERED_INTERVAL - INTERVAL)
            }
            _ if self.recovery.is_some() => next_round(now),
            _ if self.pace.is_metered => now / QUICK_INTERVAL * QUICK_INTERVAL + METERED_TIMEOUT,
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

    /// Runs a listener whose peer sends a confirming request at these times and dies after the last.
    /// Returns the time from the death to the verdict, the silence reported then, and the rounds of probes before the death.
    fn listen(is_metered: bool, mut requests: VecDeque<u64>) -> (u64, u64, u32) {
        let death = *requests.back().unwrap();
        let mut health = Health { pace: Pace { is_metered, may_listen: true }, ..Health::default() };
        let (mut now, mut rounds, mut has_response) = (0, 0, false);
        while health.silence().is_none() {
            now = health.wake(now);
            if std::mem::take(&mut has_response) {
                health.record_response(Path::Overlay, now);
            }
            while requests.pop_front_if(|at| *at <= now).is_some() {
                health.record_confirmation(Path::Overlay, health.token, now);
            }
            if health.due <= now {
                health.step(now, |_| true);
                has_response = now < death;
                rounds += u32::from(has_response);
            }
        }
        (now - death, health.quiet(now), rounds)
    }

    #[test]
    fn a_listener_sends_nothing_and_notices_a_death_as_soon_as_a_prober() {
        for phase in (1..1000).step_by(50) {
            let (delay, _, rounds) = listen(false, (0..100).map(|second| second * 1000 + phase).collect());
            assert!((2000..=2500).contains(&delay), "{phase}: {delay}");
            assert_eq!(rounds, 1, "{phase}");
        }
    }

    #[test]
    fn only_a_request_that_repeats_the_token_of_the_listener_proves_life() {
        let token = [1, 2];
        let mut other = Health::new([3, 4]);
        let forged = other.token;
        other.record_confirmation(Path::Overlay, token, 0);
        for (received, silence) in [(other.token, None), (forged, Some(Silence::Lost))] {
            let mut health = Health { pace: Pace { is_metered: false, may_listen: true }, ..Health::new(token) };
            health.record_response(Path::Overlay, 0);
            for now in (0..=2500).step_by(100) {
                health.record_confirmation(Path::Overlay, received, now);
                if health.due <= now {
                    health.step(now, |_| true);
                }
            }
            assert_eq!(health.silence(), silence, "{received:?}");
        }
    }

    #[test]
    fn the_pause_of_a_metered_pair_does_not_count_as_silence() {
        let (delay, silence, rounds) = listen(true, (0..10).map(|minute| minute * 60_000 + 5000).collect());
        assert!((60_000..=71_000).contains(&delay), "{delay}");
        assert!(silence <= 11_000, "{silence}");
        assert_eq!(rounds, 1);
    }

    #[test]
    fn a_silent_node_of_a_metered_pair_is_probed_once_a_minute_and_gets_no_confirmation() {
        let mut health = Health { pace: Pace { is_metered: true, may_listen: false }, ..Health::default() };
        health.record_response(Path::Overlay, 0);
        assert!(health.confirms());
        (0..100).for_each(|_| health.step(health.due, |_| true));
        let now = health.due;
        health.step(now, |_| true);
        assert_eq!(health.due - now, METERED_INTERVAL);
        assert!(!health.confirms());
        health.record_confirmation(Path::Overlay, health.token, now);
        assert_eq!(health.due - now, INTERVAL);
        assert_eq!(health.silence(), Some(Silence::Lost));
    }
}
