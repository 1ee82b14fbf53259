//! How close the process is to its memory limit, at which the kernel would kill it.
//!
//! Buffers belong to hyper, rustls and the kernel, so the gauge measures their sum instead of counting each. Memory grows only
//! when the proxy admits a client or reads bytes. Both report here, and cause a measurement after a certain amount.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::ReadBuf;
use tokio::time::Instant;

/// Below this percentage of the limit, buffers may grow for the sake of speed.
const PLENTIFUL: u64 = 25;
/// The percentages at which the levels begin.
const SHORT: u64 = 70;
const EXHAUSTED: u64 = 80;
const CRITICAL: u64 = 90;
/// Exhaustion lasts until the use is below this percentage. Transfers would only crawl while it hovers around [`EXHAUSTED`].
const RECOVERED: u64 = 75;
/// How long memory may stay exhausted before that is critical.
const EXHAUSTED_MAX: Duration = Duration::from_secs(10);
/// The bytes of possible growth between two measurements, and what a connection or request counts as.
const STEP: usize = 1 << 20;
const ADMISSION: usize = 32 << 10;
/// How long a measurement that has found a shortage is valid.
pub(crate) const MEASUREMENT_VALID: Duration = Duration::from_millis(100);
/// Streams that may be broken off until the next measurement shows whether that was enough, unless the limit is near.
const BREAKS_MAX: usize = 16;
const RELEASE_INTERVAL: Duration = Duration::from_millis(250);

/// The memory of the proxy's process, as its kernel and its allocator see it.
pub trait ProcessMemory: Send + Sync {
    /// The part of the limit that is in use and that the kernel cannot reclaim. None without a limit.
    fn percent_used(&self) -> Option<u64>;

    /// Returns the allocator's free pages to the kernel.
    fn release(&self);

    /// Returns the pages of a buffer's unfilled part to the kernel. The buffer stays usable.
    fn discard(&self, buffer: &mut ReadBuf<'_>);
}

/// Each level adds to the measures of the lower ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Level {
    #[default]
    Ample,
    /// New connections are refused, which leaves room for the open ones.
    Short,
    /// New requests are refused, and large transfers wait.
    Exhausted,
    /// The transfers that wait are broken off.
    Critical,
}

pub(crate) struct Gauge {
    memory: Option<Arc<dyn ProcessMemory>>,
    /// Spares each read the lock while memory is ample.
    is_ample: AtomicBool,
    is_plentiful: AtomicBool,
    unmeasured: AtomicUsize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    level: Level,
    measured: Option<Instant>,
    released: Option<Instant>,
    exhausted_since: Option<Instant>,
    breaks_left: usize,
}

impl Gauge {
    pub(crate) fn new(memory: Option<Arc<dyn ProcessMemory>>) -> Self {
        Self {
            memory,
            is_ample: AtomicBool::new(true),
            is_plentiful: AtomicBool::new(true),
            unmeasured: AtomicUsize::new(0),
            state: Mutex::default(),
        }
    }

    pub(crate) fn level(&self) -> Level {
        if self.is_ample.load(Relaxed) { Level::Ample } else { self.recent(|state| state.level) }
    }

    pub(crate) fn is_plentiful(&self) -> bool {
        self.is_plentiful.load(Relaxed)
    }

    /// The level that a new connection or request meets.
    pub(crate) fn admit(&self) -> Level {
        self.grow(ADMISSION);
        self.level()
    }

    /// Reports bytes that may now be held in a buffer.
    pub(crate) fn grow(&self, bytes: usize) {
        if self.unmeasured.fetch_add(bytes, Relaxed) + bytes >= STEP {
            self.unmeasured.store(0, Relaxed);
            self.measure(&mut self.state.lock());
        }
    }

    pub(crate) fn has_been_exhausted_for(&self, duration: Duration) -> bool {
        self.recent(|state| {
            state.level >= Level::Exhausted && state.exhausted_since.is_some_and(|since| since.elapsed() >= duration)
        })
    }

    /// Whether one more stream may be broken off.
    pub(crate) fn take_break(&self) -> bool {
        let mut state = self.state.lock();
        let is_allowed = state.breaks_left > 0;
        state.breaks_left = state.breaks_left.saturating_sub(1);
        is_allowed
    }

    /// Gives back the buffer of an idle stream, and those that it has freed. An idle allocator would keep them.
    pub(crate) fn give_back(&self, buffer: &mut ReadBuf<'_>) {
        if let Some(memory) = &self.memory {
            memory.discard(buffer);
            self.state.lock().release_if_due(&**memory);
        }
    }

    fn recent<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        let mut state = self.state.lock();
        if state.measured.is_none_or(|at| at.elapsed() >= MEASUREMENT_VALID) {
            self.measure(&mut state);
        }
        read(&state)
    }

    fn measure(&self, state: &mut State) {
        let Some(memory) = &self.memory else { return };
        let mut used = memory.percent_used();
        if used >= Some(SHORT) && state.release_if_due(&**memory) {
            used = memory.percent_used();
        }
        let (used, now) = (used.unwrap_or(0), Instant::now());
        state.measured = Some(now);
        state.breaks_left = if used >= CRITICAL { usize::MAX } else { BREAKS_MAX };
        if used >= EXHAUSTED {
            state.exhausted_since.get_or_insert(now);
        } else if used < RECOVERED {
            state.exhausted_since = None;
        }
        state.level = match state.exhausted_since.filter(|_| used >= EXHAUSTED) {
            Some(since) if used >= CRITICAL || now - since >= EXHAUSTED_MAX => Level::Critical,
            Some(_) => Level::Exhausted,
            None if used >= SHORT => Level::Short,
            None => Level::Ample,
        };
        self.is_plentiful.store(used < PLENTIFUL, Relaxed);
        self.is_ample.store(state.level == Level::Ample, Relaxed);
    }
}

impl State {
    fn release_if_due(&mut self, memory: &dyn ProcessMemory) -> bool {
        let is_due = self.released.is_none_or(|at| at.elapsed() >= RELEASE_INTERVAL);
        if is_due {
            memory.release();
            self.released = Some(Instant::now());
        }
        is_due
    }
}

/// Memory whose use a test sets.
#[cfg(test)]
#[derive(Default)]
pub(crate) struct FakeMemory {
    pub percent: std::sync::atomic::AtomicU64,
    pub discarded: AtomicUsize,
}

#[cfg(test)]
impl FakeMemory {
    /// The gauge sees the change at once.
    pub(crate) fn set(&self, gauge: &Gauge, percent: u64) {
        self.percent.store(percent, Relaxed);
        gauge.grow(STEP);
    }
}

#[cfg(test)]
impl ProcessMemory for FakeMemory {
    fn percent_used(&self) -> Option<u64> {
        Some(self.percent.load(Relaxed))
    }

    fn release(&self) {}

    fn discard(&self, buffer: &mut ReadBuf<'_>) {
        self.discarded.fetch_add(buffer.remaining(), Relaxed);
    }
}
