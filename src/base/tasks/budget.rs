//! Meters the memory and CPU time of a unit of work, and ends it at its next checkpoint when either exceeds its [`Budget`].
//!
//! A checkpoint unwinds to the start of the unit, without the panic hook, so shared primitives can contain one without returning
//! an error. Code that changes state which outlives the unit must therefore reach no checkpoint or
//! run in [`shared`], and statics are [`Lazy`]. Outside a unit, as in the store and in consensus,
//! a checkpoint never unwinds.
//!
//! Memory is what the unit has allocated minus what it has freed. A nested unit is not charged to the outer one.

mod lazy;
mod meter;
mod pool;
#[cfg(test)]
mod tests;

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

pub use self::lazy::Lazy;
pub(crate) use self::meter::Account;
pub use self::meter::{allocated, allow_input, allow_streamed, checkpoint, commit, count, owner, renew, reserve};
pub use self::pool::Owner;
pub use crate::injection::{is_lifted, liftable};
pub use crate::workers::off_workers;
use crate::{Task, workers};

/// Room for each byte of input: decoded JSON takes ten times its length, and a write holds several copies.
const PER_INPUT_BYTE: Budget = Budget { memory: 32, cpu: Duration::from_micros(2) };
/// Room for each object that work may have to visit.
const PER_OBJECT: Budget = Budget { memory: 8 << 10, cpu: Duration::from_millis(1) };

/// Objects in the caches of this process, which maintain the count.
pub static CACHED_OBJECTS: AtomicUsize = AtomicUsize::new(0);
static UNITS: [AtomicUsize; Task::ALL.len()] = [const { AtomicUsize::new(0) }; Task::ALL.len()];

/// What one unit of work may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    /// Bytes.
    pub memory: usize,
    /// Multiplied by ten in unoptimized builds.
    pub cpu: Duration,
}

/// The limit that ended a unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exceeded {
    /// Bytes.
    Memory(usize),
    /// CPU time.
    Cpu(Duration),
    /// The memory that the concurrent units of its [`Owner`] share. The work may succeed later.
    Pool,
}

impl fmt::Display for Exceeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Memory(bytes) => write!(f, "more than {} MiB of memory", bytes >> 20),
            Self::Cpu(time) => write!(f, "more than {} s of CPU time", time.as_secs()),
            Self::Pool => f.write_str("memory that other work of the namespace is using"),
        }
    }
}

impl std::error::Error for Exceeded {}

impl Budget {
    /// For one object or request.
    pub const OBJECT: Self = Self { memory: 128 << 20, cpu: Duration::from_secs(10) };
    /// For what a supervised task does outside its units between two waits.
    pub const POLL: Self = Self { memory: 512 << 20, cpu: Duration::from_secs(60) };
    /// For streams of any length.
    pub const UNLIMITED: Self = Self { memory: usize::MAX, cpu: Duration::MAX };

    /// With room to decode and process `bytes` of input.
    #[must_use]
    pub fn with_input(self, bytes: usize) -> Self {
        self.plus(bytes, PER_INPUT_BYTE)
    }

    /// With room to visit `count` objects.
    #[must_use]
    pub fn with_objects(self, count: usize) -> Self {
        self.plus(count, PER_OBJECT)
    }

    /// With room to visit every cached object.
    #[must_use]
    pub fn with_cluster(self) -> Self {
        self.with_objects(CACHED_OBJECTS.load(Ordering::Relaxed))
    }

    fn plus(self, count: usize, each: Self) -> Self {
        Self {
            memory: self.memory.saturating_add(each.memory.saturating_mul(count)),
            cpu: self.cpu.saturating_add(each.cpu.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX))),
        }
    }

    /// Runs `work` as a unit. Its end is a checkpoint, so the result is within the budget too.
    ///
    /// # Errors
    /// It exceeded the budget.
    pub fn run<T>(self, work: impl FnOnce() -> T) -> Result<T, Exceeded> {
        Account::new(self, None).charge(|| {
            let output = work();
            reserve(0, Duration::ZERO);
            output
        })
    }

    /// Runs `pin!(work)` as a unit, including what it passes to [`crate::spawn_blocking`]. Each wait is a checkpoint.
    ///
    /// # Errors
    /// It exceeded the budget, and must not be polled again.
    pub fn drive<F: Future + Unpin>(self, work: F) -> impl Future<Output = Result<F::Output, Exceeded>> + Unpin {
        self.drive_for(None, work)
    }

    /// As [`Budget::drive`], for one of any number of concurrent units of `owner`.
    ///
    /// # Errors
    /// Also [`Exceeded::Pool`].
    pub fn drive_for<F: Future + Unpin>(
        self,
        owner: Option<Owner>,
        mut work: F,
    ) -> impl Future<Output = Result<F::Output, Exceeded>> + Unpin {
        let account = Account::new(self, owner);
        poll_fn(move |context| poll_unit(&account, Pin::<&mut F>::new(&mut work), context))
    }
}

fn poll_unit<T>(
    account: &Account,
    work: Pin<&mut (dyn Future<Output = T> + '_)>,
    context: &mut Context<'_>,
) -> Poll<Result<T, Exceeded>> {
    let polled = account.charge(|| work.poll(context))?;
    if polled.is_pending() {
        account.verdict()?;
    }
    polled.map(Ok)
}

/// Runs an update of shared state, which is neither charged to the current unit nor ended.
pub fn shared<T>(update: impl FnOnce() -> T) -> T {
    let _frame = meter::enter(None);
    update()
}

/// As [`shared`], for `pin!(work)`.
pub fn unmetered<F: Future + Unpin>(mut work: F) -> impl Future<Output = F::Output> + Unpin {
    poll_fn(move |context| shared(|| Pin::new(&mut work).poll(context)))
}

/// Counts a unit that has a budget and the quarantine for the task that is running.
pub fn count_unit() {
    if let Some(task) = workers::current_task() {
        UNITS[task as usize].fetch_add(1, Ordering::Relaxed);
    }
}

/// The calls of [`count_unit`] in `task`.
#[must_use]
pub fn units(task: Task) -> usize {
    UNITS[task as usize].load(Ordering::Relaxed)
}
