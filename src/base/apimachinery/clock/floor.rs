//! A lower bound of the true time: the last confirmed reading of the system clock plus the running time since. No I/O.
//!
//! | the system clock | the floor |
//! | --- | --- |
//! | is synchronized, or accepted by the administrator | becomes that time, even if it is earlier |
//! | has jumped forward, also across a restart | follows after [`PROBATION`], so a brief error leaves no trace |
//! | is behind | keeps running, unless it rests on an unconfirmed reading at the first start |

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

/// No clock is right before 2025-12-17, the release of Kubernetes 1.35.
pub const EARLIEST: Timestamp = Timestamp::constant(1_765_929_600, 0);
/// Clocks within this distance agree.
pub const TOLERANCE: SignedDuration = SignedDuration::from_mins(5);
/// How long a clock must run without a jump to be trusted. Longer than the longest polling interval of NTP clients.
const PROBATION: SignedDuration = SignedDuration::from_hours(1);
/// The lifetime of certificates. A floor that is this far ahead locks out every other machine.
const YEAR: SignedDuration = SignedDuration::from_hours(365 * 24);
/// Time alone does not confirm a longer jump: a floor beyond the lifetime of the CAs would stop the cluster.
const MAX_JUMP: SignedDuration = SignedDuration::from_hours(5 * 365 * 24);
/// The floor loses one part in so many, so that a clock that has lost an hour in a power cut catches up without NTP.
const SLEW: i32 = 10;

/// What is known about the system clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trust {
    /// Nothing contradicts it.
    Trusted,
    /// It has jumped recently, or the machine was off. It may be right.
    Unconfirmed,
    /// It is further ahead than a machine is ever off.
    Ahead,
    /// It shows a time that has passed.
    Behind,
}

/// The clocks at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reading {
    /// The system clock.
    pub system: Timestamp,
    /// The lower bound by this machine's own history.
    pub floor: Timestamp,
    /// The time for credentials.
    pub now: Timestamp,
    /// What is known about the system clock.
    pub trust: Trust,
}

/// The floor with its history. The serialized form is a file format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Floor {
    floor: Timestamp,
    /// The last reading of the system clock.
    system: Timestamp,
    /// What remains of [`PROBATION`] after the last jump.
    probation: SignedDuration,
    /// How long the system clock has agreed with the floor, up to [`PROBATION`].
    agreed: SignedDuration,
    /// The time by other servers. It never enters the floor, so their errors end when they are corrected.
    #[serde(skip)]
    peers: Option<Timestamp>,
}

impl Floor {
    /// For a machine without a history.
    pub fn new(system: Timestamp) -> Floor {
        let zero = SignedDuration::ZERO;
        Floor { floor: system.max(EARLIEST), system, probation: zero, agreed: zero, peers: None }
    }

    /// The clocks as of the last change.
    pub fn reading(&self) -> Reading {
        let Floor { floor, system, .. } = *self;
        let now = system.max(floor).max(self.peers.unwrap_or(floor));
        let trust = if now.duration_since(system) > TOLERANCE {
            Trust::Behind
        } else if system.duration_since(floor) > MAX_JUMP {
            Trust::Ahead
        } else if self.probation.is_positive() {
            Trust::Unconfirmed
        } else {
            Trust::Trusted
        };
        Reading { system, floor, now, trust }
    }

    /// The system clock reads `system` after `elapsed` of running time.
    pub fn advance(&mut self, system: Timestamp, elapsed: SignedDuration) {
        let has_jumped = (system.duration_since(self.system) - elapsed).abs() > TOLERANCE;
        let is_catching_up = (EARLIEST..self.floor).contains(&self.system);
        self.floor = add(self.floor, if is_catching_up { elapsed - elapsed / SLEW } else { elapsed });
        self.peers = self.peers.map(|time| add(time, elapsed));
        self.system = system;
        let lead = system.duration_since(self.floor);
        let agrees = lead.abs() <= TOLERANCE;
        self.probation = match (has_jumped, agrees) {
            (true, true) => SignedDuration::ZERO,
            (true, false) => PROBATION,
            (false, _) => self.probation.saturating_sub(elapsed).clamp(SignedDuration::ZERO, PROBATION),
        };
        if agrees {
            self.floor = self.floor.max(system);
            self.agreed = self.agreed.saturating_add(elapsed).min(PROBATION);
        } else if lead.is_positive() {
            if self.probation.is_zero() && lead <= MAX_JUMP {
                self.confirm();
            }
        } else if self.agreed < PROBATION && system >= EARLIEST && (self.probation.is_zero() || lead < -YEAR) {
            *self = Floor { peers: self.peers, ..Floor::new(system) };
        }
    }

    /// Continues in a new process. So does a probation, or a machine that runs for half an hour a day would never end one.
    pub fn resume(&mut self, system: Timestamp) {
        let remaining = self.probation;
        self.advance(system, SignedDuration::ZERO);
        if remaining.is_positive() {
            self.probation = self.probation.min(remaining.max(TOLERANCE));
        }
    }

    /// The system clock is synchronized. A probation continues, since time servers can be wrong too.
    pub fn confirm(&mut self) {
        if self.system >= EARLIEST {
            (self.floor, self.agreed, self.peers) = (self.system, PROBATION, None);
        }
    }

    /// For a machine whose administrator has declared that the time is `time`.
    pub fn accepted(time: Timestamp) -> Floor {
        Floor { agreed: PROBATION, ..Floor::new(time) }
    }

    /// Sets or withdraws the time by other servers.
    pub fn follow(&mut self, peers: Option<Timestamp>) {
        self.peers = peers;
    }
}

fn add(time: Timestamp, duration: SignedDuration) -> Timestamp {
    time.checked_add(duration).unwrap_or(time)
}
