//! Keeps long computations off the async workers.
//!
//! Work that is known to be long runs in [`off_workers`]. Any other poll passes its worker to another thread at the first
//! checkpoint after `LONG_POLL`, and finishes on the thread that it has.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};

use crate::{Task, cpu_clock, watchdog};

/// CPU time after which a poll leaves its worker.
const LONG_POLL: Duration = Duration::from_millis(50);
/// Time for another thread to take the worker. Otherwise tokio returns it, so the offer is repeated after each `LONG_POLL`.
const HANDOVER_TIME: Duration = Duration::from_millis(1);
/// Polls that have left at once. Each occupies a thread of the blocking pool, which the store needs too.
const DETACHED_MAX: usize = 16;

static DETACHED: AtomicUsize = AtomicUsize::new(0);
/// The owners of detached polls, each with the work that waits for that poll.
static BUSY_OWNERS: Mutex<Vec<(u64, Vec<Waker>)>> = Mutex::new(Vec::new());

thread_local! {
    /// During a poll on a worker: the CPU time at its start, or at its last offer of the worker.
    static SINCE: Cell<Option<Duration>> = const { Cell::new(None) };
    static NAME: Cell<Option<&'static str>> = const { Cell::new(None) };
    static IS_DETACHED: Cell<bool> = const { Cell::new(false) };
    /// The owner of the work that is being polled, and whether this thread has added it to [`BUSY_OWNERS`].
    static OWNER: Cell<Option<(u64, bool)>> = const { Cell::new(None) };
    static TASK: Cell<Option<Task>> = const { Cell::new(None) };
    /// The work that is being polled has called [`stay_responsive`].
    static IS_QUEUED: Cell<bool> = const { Cell::new(false) };
    /// In [`off_workers_with`]: the CPU time from which the callback is due.
    static ON_LONG: RefCell<Option<(Duration, OnLong)>> = const { RefCell::new(None) };
}

/// Called at the checkpoints of long work until it returns true. It must not reach a checkpoint itself.
pub type OnLong = Box<dyn FnMut() -> bool>;

/// A poll in progress. Polls nest, and the innermost name counts.
pub(crate) struct Polling {
    outer: Option<&'static str>,
}

impl Polling {
    pub(crate) fn begin(name: &'static str) -> Self {
        let outer = NAME.replace(Some(name));
        if outer.is_none() {
            let now = cpu_clock::tick();
            SINCE.set(Some(cpu_clock::at(now)));
            watchdog::tick(now);
        }
        publish();
        Self { outer }
    }
}

impl Drop for Polling {
    fn drop(&mut self) {
        if let Some((name, since)) = blocking_name().zip(SINCE.get()) {
            let now = cpu_clock::now();
            if now.saturating_sub(since) >= watchdog::CPU_LIMIT {
                watchdog::report_own(name);
                SINCE.set(Some(now));
            }
        }
        NAME.set(self.outer);
        if self.outer.is_none() {
            SINCE.set(None);
            if IS_DETACHED.take() {
                DETACHED.fetch_sub(1, Ordering::Relaxed);
            }
        }
        publish();
    }
}

/// The name of the poll that occupies a worker on this thread.
fn blocking_name() -> Option<&'static str> {
    NAME.get().filter(|_| SINCE.get().is_some() && !IS_DETACHED.get())
}

fn publish() {
    watchdog::publish(blocking_name());
}

/// Names `pin!(work)` for the [`watchdog`], and lets its long polls leave the worker.
pub fn named<F: Future + Unpin>(name: &'static str, mut work: F) -> impl Future<Output = F::Output> + Unpin {
    poll_fn(move |context| {
        let _polling = Polling::begin(name);
        Pin::new(&mut work).poll(context)
    })
}

/// Pauses `pin!(work)` while a long poll of the same owner runs, so that one owner cannot occupy all threads.
pub fn owned_by<F: Future + Unpin>(owner: u64, mut work: F) -> impl Future<Output = F::Output> + Unpin {
    let mut is_queued = false;
    poll_fn(move |context| {
        let Some(_turn) = Turn::take(owner, is_queued, context.waker()) else { return Poll::Pending };
        let outer = IS_QUEUED.take();
        let polled = Pin::new(&mut work).poll(context);
        is_queued = IS_QUEUED.get();
        IS_QUEUED.set(outer || is_queued);
        polled
    })
}

/// Exempts the next poll from the pause of [`owned_by`]. For work that waits for a permit, which it would withhold from other owners.
pub fn stay_responsive() {
    IS_QUEUED.set(true);
}

struct Turn {
    outer: Option<(u64, bool)>,
}

impl Turn {
    fn take(owner: u64, is_queued: bool, waker: &Waker) -> Option<Self> {
        if !is_queued
            && DETACHED.load(Ordering::Relaxed) > 0
            && let Some((_, waiting)) = BUSY_OWNERS.lock().iter_mut().find(|(busy, _)| *busy == owner)
        {
            waiting.push(waker.clone());
            return None;
        }
        Some(Self { outer: OWNER.replace(Some((owner, false))) })
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        if let Some((owner, true)) = OWNER.replace(self.outer) {
            let entry = BUSY_OWNERS.lock().extract_if(.., |(busy, _)| *busy == owner).next();
            entry.into_iter().flat_map(|(_, waiting)| waiting).for_each(Waker::wake);
        }
    }
}

/// Offers the worker to another thread if the poll is long at the CPU time `now`, or will be after `expected`.
pub(crate) fn leave_if_long(now: Duration, expected: Duration) {
    ON_LONG.with_borrow_mut(|on_long| {
        if let Some((due, callback)) = on_long
            && now.saturating_add(expected) > *due
            && callback()
        {
            *due = Duration::MAX;
        }
    });
    let is_long = |since| now.saturating_sub(since).saturating_add(expected) >= LONG_POLL;
    if !SINCE.get().is_some_and(is_long) || !can_leave() {
        return;
    }
    let add = |count| (count < DETACHED_MAX).then_some(count + 1);
    if !IS_DETACHED.get() && DETACHED.try_update(Ordering::Relaxed, Ordering::Relaxed, add).is_err() {
        return;
    }
    IS_DETACHED.set(true);
    SINCE.set(Some(now));
    publish();
    if let Some((owner, false)) = OWNER.get() {
        BUSY_OWNERS.lock().push((owner, Vec::new()));
        OWNER.set(Some((owner, true)));
    }
    tokio::task::block_in_place(|| std::thread::sleep(HANDOVER_TIME));
}

/// Whether another thread can take over the worker of this one.
#[must_use]
pub fn can_leave() -> bool {
    Handle::try_current().is_ok_and(|handle| handle.runtime_flavor() == RuntimeFlavor::MultiThread)
}

/// Runs `work` at once, while another thread takes over this worker. The caller bounds how many do so.
pub fn off_workers<T>(work: impl FnOnce() -> T) -> T {
    if !can_leave() {
        return work();
    }
    let _absence = Absence::begin();
    tokio::task::block_in_place(work)
}

/// As [`off_workers`], and reports when `work` has computed for `LONG_POLL`. `on_long` is dropped when `work` ends.
pub fn off_workers_with<T>(on_long: OnLong, work: impl FnOnce() -> T) -> T {
    let _scope = OnLongScope(ON_LONG.replace(Some((cpu_clock::now() + LONG_POLL, on_long))));
    off_workers(work)
}

struct OnLongScope(Option<(Duration, OnLong)>);

impl Drop for OnLongScope {
    fn drop(&mut self) {
        ON_LONG.replace(self.0.take());
    }
}

struct Absence {
    was_polling: bool,
}

impl Absence {
    fn begin() -> Self {
        let was_polling = SINCE.take().is_some();
        publish();
        Self { was_polling }
    }
}

impl Drop for Absence {
    fn drop(&mut self) {
        SINCE.set(self.was_polling.then(cpu_clock::now));
        publish();
    }
}

/// Attributes this thread to a task until it is dropped.
pub(crate) struct TaskScope(Option<Task>);

impl TaskScope {
    pub(crate) fn enter(task: Task) -> Self {
        Self(TASK.replace(Some(task)))
    }
}

impl Drop for TaskScope {
    fn drop(&mut self) {
        TASK.set(self.0);
    }
}

pub(crate) fn current_task() -> Option<Task> {
    TASK.get()
}
