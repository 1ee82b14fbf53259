//! The CPU time of the current thread. Reading it is a system call, so it is extrapolated between samples.

use std::cell::Cell;
use std::time::{Duration, Instant};

use nix::time::ClockId;

/// How much slower than a release this build computes.
pub(crate) const SLOWDOWN: u32 = if cfg!(debug_assertions) { 10 } else { 1 };
/// Also the largest error of a reading.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(1);

thread_local! {
    static SAMPLE: Cell<Option<(Instant, Duration)>> = const { Cell::new(None) };
}

/// May step back by up to a millisecond.
#[must_use]
pub fn now() -> Duration {
    at(Instant::now())
}

/// [`now`] for a caller that has just read the monotonic clock.
pub(crate) fn at(now: Instant) -> Duration {
    match SAMPLE.get().map(|(taken, cpu)| (now - taken, cpu)) {
        Some((age, cpu)) if age < SAMPLE_INTERVAL => cpu + age,
        _ => {
            let cpu = ClockId::CLOCK_THREAD_CPUTIME_ID.now().map(Duration::from).unwrap_or_default();
            SAMPLE.set(Some((now, cpu)));
            cpu
        }
    }
}
