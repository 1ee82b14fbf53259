//! The path to one pod range, and what to send next. Pure; times are milliseconds since the selector's start.
//!
//! Losses are counted, not timed, so a process that has not run for a while moves nothing. Both nodes end up on the same path: one
//! follows the other to the relay at once, and leaves a working relay only when the other has proven the direct path too.

#[cfg(test)]
mod tests;

use coracle_apimachinery::metered;
use coracle_common::overlay::paths::{Obstacle, Path};

use super::message::Mode;

const QUICK_INTERVAL: u64 = 250;
/// After so many probes without a response, the interval doubles with each further one.
const QUICK_PROBES: u32 = 16;
const INTERVAL_MAX: u64 = 30_000;
/// A path is in doubt after so many lost probes in a row.
const DOUBTFUL_AFTER: u32 = 4;
/// A path is silent after so many.
const SILENT_AFTER: u32 = 8;
/// The least and the most responses that prove a direct path. One that fails again soon needs four times as many as before.
const PROOF: (u32, u32) = (3, 192);
/// A direct path that has worked for so long needs the least proof again.
const STABLE_AFTER: u64 = 300_000;

/// What the cluster's objects say about the pair.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Terms {
    pub may_relay: bool,
    pub is_ready: bool,
    pub is_metered: bool,
}

/// The probes that are to be sent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Due {
    pub direct: bool,
    pub relay: bool,
}

/// The probes of one path.
#[derive(Debug, Default)]
struct Probes {
    unanswered: u32,
    due: Option<u64>,
    /// No event brings the next probe forward beyond this time.
    earliest: u64,
    round_trip_micros: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// `relay_proven_at` is the number of unanswered direct probes when the relay first responded.
    Direct { relay_proven_at: Option<u32> },
    /// `responses` counts those of the direct path since it was last in doubt.
    Relayed { responses: u32 },
}

const DIRECT: State = State::Direct { relay_proven_at: None };

/// The path to one pod range.
#[derive(Debug)]
pub struct Choice {
    terms: Terms,
    state: State,
    direct: Probes,
    relay: Probes,
    /// The responses that prove the direct path.
    proof: u32,
    returned_at: Option<u64>,
    /// The number of unanswered direct probes when a probe of the other node last arrived.
    probed_at: Option<u32>,
}

impl Terms {
    fn backoff(self, doublings: u32) -> u64 {
        let longest = if self.is_metered { metered::PROBE_INTERVAL.as_secs() * 1000 } else { INTERVAL_MAX };
        (QUICK_INTERVAL << doublings.min(16)).min(longest)
    }
}

impl Probes {
    fn is_silent(&self) -> bool {
        self.unanswered > SILENT_AFTER
    }

    fn hasten(&mut self, now: u64) {
        let soon = now.max(self.earliest);
        self.due = Some(self.due.map_or(soon, |due| due.min(soon)));
    }

    /// Has a silent path probed quickly again.
    fn recheck_silence(&mut self, now: u64) {
        if self.is_silent() {
            self.unanswered = SILENT_AFTER + 1;
            self.hasten(now);
        }
    }

    /// Returns whether a probe is due, and counts it as sent.
    fn take(&mut self, now: u64, terms: Terms) -> bool {
        if self.due.is_none_or(|due| now < due) {
            return false;
        }
        self.unanswered = self.unanswered.saturating_add(1);
        self.earliest = now + QUICK_INTERVAL;
        self.due = Some(now + terms.backoff(self.unanswered.saturating_sub(QUICK_PROBES)));
        true
    }

    fn record_response(&mut self, round_trip_micros: u32) {
        self.unanswered = 0;
        self.due = None;
        self.round_trip_micros = Some(round_trip_micros);
    }
}

impl Choice {
    /// `is_relayed`: an earlier process has left the range on the relay. The first probe is sent at `start`.
    pub fn new(terms: Terms, is_relayed: bool, start: u64) -> Self {
        let mut choice = Self {
            terms,
            state: if is_relayed { State::Relayed { responses: 0 } } else { DIRECT },
            direct: Probes::default(),
            relay: Probes::default(),
            proof: PROOF.0,
            returned_at: None,
            probed_at: None,
        };
        choice.set_terms(terms, start);
        choice
    }

    /// Something about the pair has changed, so its paths are probed as new ones.
    pub fn set_terms(&mut self, terms: Terms, now: u64) {
        self.terms = terms;
        if !terms.may_relay || !self.is_relayed() {
            self.use_direct();
        }
        self.direct.recheck_silence(now);
        self.relay.recheck_silence(now);
        self.retry(now);
    }

    pub fn is_relayed(&self) -> bool {
        matches!(self.state, State::Relayed { .. })
    }

    pub fn mode(&self) -> Mode {
        match self.state {
            State::Direct { .. } => Mode::Direct,
            State::Relayed { responses } if responses >= self.proof => Mode::Returning,
            State::Relayed { .. } => Mode::Relayed,
        }
    }

    /// Whether an echo reply proves the direct path, which it does unless it can have come through the relay.
    pub fn trusts_echoes(&self) -> bool {
        !self.is_relayed() || self.relay.is_silent()
    }

    /// When [`Self::poll`] has something to do.
    pub fn due(&self) -> Option<u64> {
        self.direct.due.into_iter().chain(self.relay.due).min()
    }

    /// Brings the next probes forward.
    pub fn retry(&mut self, now: u64) {
        self.direct.hasten(now);
        if self.is_relayed() {
            self.relay.hasten(now);
        }
    }

    /// Returns what is to be sent now.
    pub fn poll(&mut self, now: u64) -> Due {
        let direct = self.direct.take(now, self.terms);
        if direct && self.direct.unanswered > DOUBTFUL_AFTER {
            match &mut self.state {
                State::Direct { .. } if self.terms.may_relay => self.relay.hasten(now),
                State::Direct { .. } => {}
                State::Relayed { responses } => *responses = 0,
            }
        }
        if self.mode() == Mode::Returning && self.relay.unanswered >= QUICK_PROBES {
            self.leave_relay(now);
        }
        // A machine that is off must not keep a connection to the relay open on every node.
        if !self.terms.is_ready && self.relay.unanswered >= QUICK_PROBES {
            self.relay.due = None;
        }
        Due { direct, relay: self.relay.take(now, self.terms) }
    }

    /// Takes the response to a direct probe.
    pub fn direct_response(&mut self, round_trip_micros: u32, now: u64) {
        if self.direct.unanswered == 0 {
            return;
        }
        self.direct.record_response(round_trip_micros);
        self.probed_at = None;
        let State::Relayed { responses } = self.state else {
            self.use_direct();
            return;
        };
        if responses == 0 {
            // The response may be an echo that came through a relay that has recovered since its last probe.
            self.relay.recheck_silence(now);
        }
        let responses = responses.saturating_add(1);
        self.state = State::Relayed { responses };
        self.direct.hasten(now + self.terms.backoff(responses.saturating_sub(self.proof)));
        if responses >= self.proof {
            self.relay.hasten(now);
        }
    }

    /// Takes a direct probe of the other node, which states whether that node relays.
    pub fn direct_request(&mut self, peer_is_relayed: bool, now: u64) {
        self.probed_at = Some(self.direct.unanswered);
        if self.direct.unanswered > 0 {
            self.direct.hasten(now);
        }
        if self.is_relayed() && !peer_is_relayed {
            self.relay.hasten(now);
        }
    }

    /// Takes a request that came through the relay. Returns whether to respond.
    pub fn relay_request(&mut self, peer: Mode, now: u64) -> bool {
        if !self.terms.may_relay {
            return false;
        }
        self.direct.hasten(now);
        self.distrust_echoes();
        self.relay.recheck_silence(now);
        self.agree(peer, now);
        true
    }

    /// Takes a response that came through the relay.
    pub fn relay_response(&mut self, peer: Mode, round_trip_micros: u32, now: u64) {
        if !self.terms.may_relay {
            return;
        }
        self.distrust_echoes();
        self.relay.record_response(round_trip_micros);
        self.agree(peer, now);
        let lost = self.direct.unanswered;
        match self.state {
            State::Direct { relay_proven_at } if lost > DOUBTFUL_AFTER => {
                // Earlier probes may have been lost because the other node had not started yet.
                let proven_at = relay_proven_at.unwrap_or(lost);
                self.state = State::Direct { relay_proven_at: Some(proven_at) };
                self.direct.hasten(now);
                if lost >= proven_at.saturating_add(DOUBTFUL_AFTER) {
                    self.enter_relay(now);
                }
            }
            State::Relayed { .. } if peer == Mode::Direct => self.relay.hasten(now),
            _ => {}
        }
    }

    /// A relay that seemed silent works, so the echoes that were counted meanwhile prove nothing.
    fn distrust_echoes(&mut self) {
        if self.is_relayed() && self.relay.is_silent() {
            self.state = State::Relayed { responses: 0 };
        }
    }

    fn agree(&mut self, peer: Mode, now: u64) {
        match (self.mode(), peer) {
            (Mode::Direct, Mode::Relayed) => self.enter_relay(now),
            (Mode::Returning, Mode::Direct | Mode::Returning) => self.leave_relay(now),
            _ => {}
        }
    }

    fn enter_relay(&mut self, now: u64) {
        let has_flapped = self.returned_at.is_some_and(|at| now < at + STABLE_AFTER);
        self.proof = if has_flapped { (self.proof * 4).min(PROOF.1) } else { PROOF.0 };
        self.state = State::Relayed { responses: 0 };
        self.direct.hasten(now);
        self.relay.unanswered = 0;
        self.relay.due = Some(now);
    }

    fn leave_relay(&mut self, now: u64) {
        self.returned_at = Some(now);
        self.use_direct();
    }

    fn use_direct(&mut self) {
        self.state = DIRECT;
        self.relay = Probes::default();
    }

    /// The path in use. It is never [`Path::RelayOff`], since the switch is only one reason not to relay.
    pub fn path(&self) -> Path {
        let is_relay_pending = self.terms.may_relay && !self.relay.is_silent();
        match self.state {
            State::Relayed { .. } if self.relay.is_silent() => Path::RelayLost,
            State::Relayed { .. } => Path::Relayed,
            State::Direct { .. } if self.direct.is_silent() && !is_relay_pending => Path::Unreachable,
            State::Direct { .. } if self.direct.is_silent() || self.direct.round_trip_micros.is_none() => {
                Path::Checking
            }
            State::Direct { .. } => Path::Direct,
        }
    }

    pub fn round_trip_micros(&self) -> Option<u32> {
        match self.path() {
            Path::Direct => self.direct.round_trip_micros,
            Path::Relayed => self.relay.round_trip_micros,
            _ => None,
        }
    }

    pub fn obstacle(&self) -> Option<Obstacle> {
        let is_probed = self.probed_at.is_some_and(|at| self.direct.unanswered.abs_diff(at) <= SILENT_AFTER);
        match self.state {
            State::Direct { .. } if !self.direct.is_silent() => None,
            State::Relayed { responses: 1.. } => Some(Obstacle::Unstable),
            _ if is_probed => Some(Obstacle::OneWay),
            _ => Some(Obstacle::NoResponse),
        }
    }
}
