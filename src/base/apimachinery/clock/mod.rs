//! What this process knows about the time, given a system clock that may start in 1970, be stale, or jump.
//!
//! | purpose | use |
//! | --- | --- |
//! | issuing and checking credentials | [`now`], [`timestamp`], [`for_certificate`] |
//! | deleting by age, ending a period that cannot be reopened | the system clock, and only while [`is_trusted`] |
//! | timestamps of objects and logs | the system clock; readers pass stored ones through [`unless_future`] |
//! | waiting for a date | a timer that also ends at [`Steps::next`] |
//! | timeouts and backoff | `Instant` |
//!
//! The rules are in [`Floor`]. `coracle_node::clock` persists it and calls [`read`] often enough to notice steps.

mod floor;
#[cfg(test)]
mod tests;

use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use jiff::{SignedDuration, Timestamp};
use nix::time::{ClockId, clock_gettime};
use parking_lot::Mutex;
use tokio::sync::watch;

pub use floor::{EARLIEST, Floor, Reading, TOLERANCE, Trust};

/// A smaller difference between the system clock and the uptime is not reported as a step.
const MIN_STEP: SignedDuration = SignedDuration::from_secs(10);

/// The floor, and the uptime at which it was last advanced.
static STATE: LazyLock<Mutex<(Floor, Duration)>> =
    LazyLock::new(|| Mutex::new((Floor::new(Timestamp::now()), uptime())));
static STEPS: LazyLock<watch::Sender<u64>> = LazyLock::new(|| watch::Sender::new(0));

/// The time for credentials: the system clock, but never earlier than the floor.
pub fn timestamp() -> Timestamp {
    read().now
}

/// [`timestamp`] as a `SystemTime`.
pub fn now() -> SystemTime {
    timestamp().into()
}

/// Whether ages by the system clock can justify a step that cannot be undone.
pub fn is_trusted() -> bool {
    read().trust == Trust::Trusted
}

/// Whether the system clock is known to be behind, so that [`now`] is only a lower bound.
pub fn is_behind() -> bool {
    read().trust == Trust::Behind
}

/// Whether a date may seem to have passed although it has not.
pub fn may_be_ahead() -> bool {
    matches!(read().trust, Trust::Unconfirmed | Trust::Ahead)
}

/// The time at which to verify a certificate. A lower bound proves that one has expired, but not that it is not valid yet.
pub fn for_certificate(not_before: Timestamp) -> SystemTime {
    let reading = read();
    let time = if reading.trust == Trust::Behind { not_before.max(reading.now) } else { reading.now };
    time.into()
}

/// The stored time of a past event, unless it lies in the future: a delay must not count from a clock that was ahead.
pub fn unless_future(event: Timestamp, now: Timestamp) -> Option<Timestamp> {
    (event.duration_since(now) <= TOLERANCE).then_some(event)
}

/// The test of [`unless_future`] for seconds since 1970.
pub fn is_future(event: i64, now: i64) -> bool {
    event.saturating_sub(now) > TOLERANCE.as_secs()
}

/// Reads the system clock and compares it with the floor.
pub fn read() -> Reading {
    update(&mut |_| {}).reading()
}

/// Brings the floor of this process up to date, applies `change`, and returns the result.
pub fn update(change: &mut dyn FnMut(&mut Floor)) -> Floor {
    let mut state = STATE.lock();
    let (floor, advanced) = &mut *state;
    let (before, uptime) = (floor.reading(), uptime());
    let elapsed = uptime.saturating_sub(std::mem::replace(advanced, uptime)).try_into().unwrap_or_default();
    floor.advance(Timestamp::now(), elapsed);
    change(floor);
    let after = floor.reading();
    let stepped = |from: Timestamp, to: Timestamp| (to.duration_since(from) - elapsed).abs() > MIN_STEP;
    if before.trust != after.trust || stepped(before.system, after.system) || stepped(before.now, after.now) {
        STEPS.send_modify(|count| *count += 1);
    }
    *floor
}

/// Reports steps of the system clock or of [`now`], and changes of [`Trust`].
pub struct Steps(watch::Receiver<u64>);

/// The steps from now on.
pub fn steps() -> Steps {
    Steps(STEPS.subscribe())
}

/// How many [`steps`] there have been. A date that was computed under another count is void.
pub fn step_count() -> u64 {
    *STEPS.borrow()
}

impl Steps {
    /// Waits for a step that has not been reported yet. Cancel safe.
    pub async fn next(&mut self) {
        // The sender is a static.
        let _ = self.0.changed().await;
    }

    /// Sleeps for `time`, or until the next step.
    pub async fn sleep(&mut self, time: Duration) {
        let _ = tokio::time::timeout(time, self.next()).await;
    }
}

/// The time since boot. Unlike `Instant` it includes suspension, which would otherwise look like a step.
pub fn uptime() -> Duration {
    clock_gettime(ClockId::CLOCK_BOOTTIME).map(Duration::from).unwrap_or_default()
}
