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
/// Exhaustion lasts until the use is below this percentage. Peers that take nothing would otherwise keep it around [`EXHAUSTED`].
const RECOVERED: u64 = 75;
/// Transfers that have waited go on for this long after memory is exhausted again, and up to this percentage.
/// Each resumption fills a buffer, so they would only crawl if they paused at once.
const TURN: Duration = Duration::from_secs(1);
const TURN_BELOW: u64 = 85;
/// How long no waiting transfer may resume before that is critical.
const STANDSTILL_MAX: Duration = Duration::from_secs(10);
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
    /// Since when no measurement has let waiting transfers resume.
    standstill_since: Option<Instant>,
    is_turn_over: bool,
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

    /// The level that a new connection, a new request or a resumed transfer meets.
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

    /// Whether the transfers that have resumed must wait again.
    pub(crate) fn is_turn_over(&self) -> bool {
        self.recent(|state| state.is_turn_over)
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
        state.standstill_since = (used >= EXHAUSTED).then(|| state.standstill_since.unwrap_or(now));
        state.is_turn_over = used >= TURN_BELOW || state.standstill_since.is_some_and(|since| now - since >= TURN);
        state.level = match state.standstill_since {
            Some(since) if used >= CRITICAL || now - since >= STANDSTILL_MAX => Level::Critical,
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
