//! Attributes the allocations and the CPU time of a thread to the unit that it is executing.

use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::pool::{EXEMPT, Owner, Share};
use super::{Budget, Exceeded};
use crate::cpu_clock::{self, SLOWDOWN};
use crate::workers;

/// One in this many checkpoints reads the clock.
const CLOCK_INTERVAL: u8 = 64;
/// Growth in bytes after which the next checkpoint is a full one.
const MEMORY_INTERVAL: i64 = 256 << 10;

/// Has no destructor, so the allocator can use it at any time in the life of a thread.
struct Counters {
    allocated: Cell<i64>,
    /// `allocated` and the CPU time when they were last attributed.
    settled: Cell<(i64, Duration)>,
    countdown: Cell<u8>,
}

thread_local! {
    static COUNTERS: Counters =
        const { Counters { allocated: Cell::new(0), settled: Cell::new((0, Duration::ZERO)), countdown: Cell::new(0) } };
    static CURRENT: RefCell<Option<Account>> = const { RefCell::new(None) };
}

/// The usage of one unit on all threads.
#[derive(Clone)]
pub(crate) struct Account(Arc<Mutex<Usage>>);

struct Usage {
    budget: Budget,
    /// Bytes of the largest input.
    input: usize,
    /// Bytes of the longest scan.
    streamed: usize,
    memory: i64,
    cpu: Duration,
    /// Permanent, so that code which catches the unwinding cannot resume the unit.
    exceeded: Option<Exceeded>,
    is_inherited: bool,
    share: Option<Share>,
}

impl Usage {
    fn verdict(&mut self, bytes: usize, cpu: Duration) -> Result<(), Exceeded> {
        if self.exceeded.is_none() {
            self.exceeded = self.check(bytes, cpu).err();
        }
        self.exceeded.map_or(Ok(()), Err)
    }

    fn check(&mut self, bytes: usize, cpu: Duration) -> Result<(), Exceeded> {
        let (limit, memory) = (self.budget.with_input(self.input), usize::try_from(self.memory).unwrap_or(usize::MAX));
        if memory.saturating_add(bytes) > limit.memory {
            return Err(Exceeded::Memory(limit.memory));
        }
        let cpu_limit = self.budget.with_input(self.input.max(self.streamed)).cpu;
        if (self.cpu / SLOWDOWN).saturating_add(cpu) >= cpu_limit {
            return Err(Exceeded::Cpu(cpu_limit));
        }
        let Some(share) = &mut self.share else { return Ok(()) };
        let pooled = memory.saturating_sub(EXEMPT.with_input(self.input).memory);
        if self.budget == Budget::UNLIMITED {
            share.shrink_to(pooled);
            return Ok(());
        }
        share.resize(pooled)
    }
}

impl Drop for Usage {
    fn drop(&mut self) {
        // Before the share is free: the next unit may allocate in another arena, which cannot reuse these pages.
        if self.exceeded.is_some() {
            crate::memory::release();
        }
    }
}

impl Account {
    pub(crate) fn new(budget: Budget, owner: Option<Owner>) -> Self {
        Self::open(budget, true, owner.map(Share::new))
    }

    /// For one poll of a task, whose blocking work outlasts the poll and does not inherit the budget.
    pub(crate) fn for_poll(budget: Budget) -> Self {
        Self::open(budget, false, None)
    }

    fn open(budget: Budget, is_inherited: bool, share: Option<Share>) -> Self {
        let usage = Usage {
            budget,
            input: 0,
            streamed: 0,
            memory: 0,
            cpu: Duration::ZERO,
            exceeded: None,
            is_inherited,
            share,
        };
        Self(Arc::new(Mutex::new(usage)))
    }

    /// The account for blocking work that this thread starts.
    pub(crate) fn inherited() -> Option<Self> {
        CURRENT.with_borrow(|current| current.clone().filter(|account| account.0.lock().is_inherited))
    }

    pub(crate) fn verdict(&self) -> Result<(), Exceeded> {
        self.0.lock().verdict(0, Duration::ZERO)
    }

    /// Charges this thread to the account until the frame is dropped. Checkpoints unwind with an [`Exceeded`].
    pub(crate) fn enter(self) -> Frame {
        enter(Some(self))
    }

    /// Executes a part of the unit, unless it has ended.
    pub(crate) fn charge<T>(&self, work: impl FnOnce() -> T) -> Result<T, Exceeded> {
        let _frame = self.resume()?;
        catch_unwind(AssertUnwindSafe(work)).map_err(exceeded_or_resume)
    }

    fn resume(&self) -> Result<Frame, Exceeded> {
        let exceeded = self.0.lock().exceeded;
        exceeded.map_or_else(|| Ok(self.clone().enter()), Err)
    }
}

fn exceeded_or_resume(payload: Box<dyn std::any::Any + Send>) -> Exceeded {
    *payload.downcast().unwrap_or_else(|panic| resume_unwind(panic))
}

/// Restores the outer account when it is dropped.
pub(crate) struct Frame(Option<Account>);

impl Drop for Frame {
    fn drop(&mut self) {
        settle();
        CURRENT.set(self.0.take());
    }
}

pub(super) fn enter(account: Option<Account>) -> Frame {
    settle();
    Frame(CURRENT.replace(account))
}

fn with_usage<T>(read: impl FnOnce(&mut Usage) -> T) -> Option<T> {
    CURRENT.with_borrow(|current| current.as_ref().map(|account| read(&mut account.0.lock())))
}

/// Charges what the thread has used since the last call. Returns its CPU time.
fn settle() -> Duration {
    let (memory, cpu) = (allocated(), cpu_clock::now());
    let before = COUNTERS.with(|counters| counters.settled.replace((memory, cpu)));
    with_usage(|usage| {
        // Freeing what others have allocated earns no credit.
        usage.memory = (usage.memory + (memory - before.0)).max(0);
        usage.cpu += cpu.saturating_sub(before.1);
    });
    cpu
}

/// For the global allocator: this thread has allocated `bytes`, or freed them if negative. It does not allocate.
#[inline]
pub fn count(bytes: isize) {
    COUNTERS.with(|counters| counters.allocated.set(counters.allocated.get().wrapping_add(bytes as i64)));
}

/// The bytes that this thread has allocated minus those that it has freed.
#[must_use]
pub fn allocated() -> i64 {
    COUNTERS.with(|counters| counters.allocated.get())
}

/// Ends the current unit if it is past its budget, and moves a long poll off its async worker. Cheap enough for inner loops.
pub fn checkpoint() {
    let is_due = COUNTERS.with(|counters| {
        let left = counters.countdown.get();
        counters.countdown.set(left.checked_sub(1).unwrap_or(CLOCK_INTERVAL));
        left == 0 || counters.allocated.get() - counters.settled.get().0 > MEMORY_INTERVAL
    });
    if is_due {
        reserve(0, Duration::ZERO);
    }
}

/// A [`checkpoint`] that also counts the estimated cost of an uninterruptible call that follows.
pub fn reserve(bytes: usize, cpu: Duration) {
    // Unwinding out of a destructor during a panic would abort.
    if std::thread::panicking() {
        return;
    }
    let now = settle();
    if let Some(Err(exceeded)) = with_usage(|usage| usage.verdict(bytes, cpu)) {
        resume_unwind(Box::new(exceeded));
    }
    workers::leave_if_long(now, cpu);
}

/// Gives the current unit [room](Budget::with_input) for input that it has read. Only the largest counts, so a loop gains nothing.
pub fn allow_input(bytes: usize) {
    with_usage(|usage| usage.input = usage.input.max(bytes));
}

/// A [`checkpoint`] in a scan that has read `bytes` so far. They add CPU time but no memory, so a unit cannot keep them all.
pub fn allow_streamed(bytes: usize) {
    with_usage(|usage| usage.streamed = usage.streamed.max(bytes));
    checkpoint();
}

/// The last checkpoint of the current unit, before an effect that must be completed and reported.
pub fn commit() {
    reserve(0, Duration::ZERO);
    with_usage(|usage| usage.budget = Budget::UNLIMITED);
}

/// Gives the current unit its whole budget again, for the next part of a stream. It must retain nothing of the earlier parts.
pub fn renew() {
    settle();
    with_usage(|usage| (usage.memory, usage.cpu) = (0, Duration::ZERO));
}

/// The owner of the current unit.
#[must_use]
pub fn owner() -> Option<Owner> {
    with_usage(|usage| usage.share.as_ref().map(|share| share.owner)).flatten()
}
