//! The CPU time of the current thread. Reading it is a system call, so it is sampled once in each tick of the kernel.

use std::cell::Cell;
use std::time::Duration;

use nix::time::ClockId;

/// How much slower than a release this build computes.
pub(crate) const SLOWDOWN: u32 = if cfg!(debug_assertions) { 10 } else { 1 };

thread_local! {
    /// A [`tick`], and the CPU time at the first reading in it.
    static SAMPLE: Cell<(Duration, Duration)> = const { Cell::new((Duration::MAX, Duration::ZERO)) };
}

/// Lags by up to one tick, which is 1 to 10 ms.
#[must_use]
pub fn now() -> Duration {
    at(tick())
}

/// The monotonic time of the last tick. Unlike `Instant::now`, it reads no hardware counter.
pub(crate) fn tick() -> Duration {
    read(ClockId::CLOCK_MONOTONIC_COARSE)
}

/// [`now`] for a caller that has just read the [`tick`].
pub(crate) fn at(tick: Duration) -> Duration {
    if SAMPLE.get().0 != tick {
        SAMPLE.set((tick, read(ClockId::CLOCK_THREAD_CPUTIME_ID)));
    }
    SAMPLE.get().1
}

fn read(clock: ClockId) -> Duration {
    clock.now().map(Duration::from).unwrap_or_default()
}
