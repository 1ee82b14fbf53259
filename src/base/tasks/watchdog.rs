//! Detects and names a poll that blocks an async worker.
//!
//! Workers inspect each other when they begin a poll, at most once a second, and postpone a timer. The watchdog's thread wakes only
//! if that timer expires because no poll has begun. The evidence is CPU time, or inspections that find the thread asleep. Elapsed
//! time is none, so waiting for a processor or the disk and a suspended machine cause no report.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, OnceLock, Weak};
use std::time::{Duration, Instant};

use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::Task;
use crate::cpu_clock::SLOWDOWN;

/// CPU time of a poll that blocks its worker.
pub(crate) const CPU_LIMIT: Duration = Duration::from_secs(5).saturating_mul(SLOWDOWN);
/// Inspections in a row that find such a poll asleep.
const SLEEP_LIMIT: u32 = 10;
const INSPECTION_INTERVAL: Duration = Duration::from_secs(1);
/// Longer than the interval of a node's lease, whose renewal postpones the timer of an idle process.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(15);
/// The unit of times in `/proc`.
const CLOCK_TICK: Duration = Duration::from_millis(10);

static TIMER: OnceLock<TimerFd> = OnceLock::new();
/// The second of the monotonic clock in which the last inspection began.
static INSPECTED: AtomicU64 = AtomicU64::new(0);
/// With each thread's `stat` file.
static THREADS: Mutex<Vec<(String, Weak<Mutex<Evidence>>)>> = Mutex::new(Vec::new());
static BLOCKED: LazyLock<watch::Sender<BTreeMap<&str, Blocked>>> = LazyLock::new(watch::Sender::default);

thread_local! {
    static OWN: Arc<Mutex<Evidence>> = register();
}

/// The reports about one task.
#[derive(Clone, Copy, Debug)]
pub struct Blocked {
    /// When it was last seen blocking.
    pub at: Instant,
    /// Polls that have blocked since the process started.
    pub count: u64,
}

/// What inspections have seen of the current poll of a thread.
#[derive(Default)]
struct Evidence {
    name: Option<&'static str>,
    /// Files are read only for a poll that an earlier inspection has seen.
    is_seen: bool,
    first_cpu: Option<Duration>,
    sleeps: u32,
    is_reported: bool,
}

impl Evidence {
    /// Adds a line of proc_pid_stat(5). Returns whether the poll blocks.
    fn add(&mut self, stat: &str) -> Option<bool> {
        let mut fields = stat.rsplit_once(") ")?.1.split(' ');
        self.sleeps = if fields.next()? == "S" { self.sleeps.saturating_add(1) } else { 0 };
        // User time only: the kernel's includes reclaiming memory for others.
        let cpu = CLOCK_TICK * fields.nth(10)?.parse::<u32>().ok()?;
        Some(self.sleeps >= SLEEP_LIMIT || cpu.saturating_sub(*self.first_cpu.get_or_insert(cpu)) >= CPU_LIMIT)
    }

    fn report(&mut self, name: &'static str) {
        let is_new = !std::mem::replace(&mut self.is_reported, true);
        BLOCKED.send_modify(|all| {
            let count = all.get(name).map_or(0, |last| last.count) + u64::from(is_new);
            all.insert(name, Blocked { at: Instant::now(), count });
        });
        if is_new {
            tracing::warn!(task = name, "an async worker is blocked");
        }
    }
}

/// The tasks that have blocked a worker, and each change of them. A task without a name has that of the file that spawned it.
#[must_use]
pub fn subscribe() -> watch::Receiver<BTreeMap<&'static str, Blocked>> {
    BLOCKED.subscribe()
}

/// Watches this process from now on.
///
/// # Errors
/// The timer or the thread cannot be created.
pub fn start() -> std::io::Result<()> {
    if TIMER.set(TimerFd::new(ClockId::CLOCK_MONOTONIC, TimerFlags::TFD_CLOEXEC)?).is_ok() {
        arm(SILENCE_TIMEOUT);
        let thread = std::thread::Builder::new().name("watchdog".to_owned());
        thread.spawn(|| Task::Watchdog.run_blocking("", &mut |_| run()))?;
    }
    Ok(())
}

fn run() {
    while TIMER.get().is_some_and(|timer| timer.wait().is_ok()) {
        if inspect() {
            arm(INSPECTION_INTERVAL);
        }
    }
}

fn arm(delay: Duration) {
    if let Some(timer) = TIMER.get() {
        // Fails only for invalid arguments.
        let _ = timer.set(Expiration::OneShot(delay.into()), TimerSetTimeFlags::empty());
    }
}

fn register() -> Arc<Mutex<Evidence>> {
    // Unlike gettid(2), the link is right if /proc belongs to another PID namespace.
    let folder = std::fs::read_link("/proc/thread-self").unwrap_or_default();
    let (evidence, mut threads) = (Arc::default(), THREADS.lock());
    threads.retain(|(_, evidence)| evidence.strong_count() > 0);
    threads.push((format!("/proc/{}/stat", folder.display()), Arc::downgrade(&evidence)));
    evidence
}

/// Records which poll occupies a worker on this thread.
pub(crate) fn publish(name: Option<&'static str>) {
    if TIMER.get().is_some() {
        OWN.with(|own| match name {
            Some(_) => own.lock().name = name,
            None => *own.lock() = Evidence::default(),
        });
    }
}

/// Reports the poll of this thread, which has reached [`CPU_LIMIT`].
pub(crate) fn report_own(name: &'static str) {
    OWN.with(|own| own.lock().report(name));
}

/// A poll begins.
pub(crate) fn tick(now: Duration) {
    let second = now.as_secs();
    if INSPECTED.load(Ordering::Relaxed) < second && INSPECTED.fetch_max(second, Ordering::Relaxed) < second {
        arm(SILENCE_TIMEOUT);
        inspect();
    }
}

/// Returns whether any poll is in progress.
fn inspect() -> bool {
    let mut is_polling = false;
    for (path, evidence) in THREADS.lock().iter() {
        let Some(evidence) = evidence.upgrade() else { continue };
        let mut evidence = evidence.lock();
        let Some(name) = evidence.name else { continue };
        is_polling = true;
        if std::mem::replace(&mut evidence.is_seen, true)
            && std::fs::read_to_string(path).is_ok_and(|stat| evidence.add(&stat) == Some(true))
        {
            evidence.report(name);
        }
    }
    is_polling
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workers::{named, off_workers};

    #[test]
    fn waiting_for_a_processor_or_the_disk_is_no_evidence() {
        let blocks = |state: &str, ticks: u32| {
            let mut evidence = Evidence::default();
            let stat = |n: u32| format!("7 (a) b) {state} 1 7 7 0 -1 0 0 0 0 0 {} 0 0 0", 90_000 + n * ticks);
            (0..100).any(|n| evidence.add(&stat(n)).unwrap())
        };
        assert_eq!([blocks("R", 1), blocks("D", 0), blocks("T", 0)], [false; 3]);
        assert_eq!([blocks("R", 100), blocks("S", 0)], [true; 2]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn the_task_that_blocks_the_last_worker_is_named() {
        start().unwrap();
        let [(_first, away), (_second, stuck)] = [(); 2].map(|()| std::sync::mpsc::channel::<()>());
        crate::spawn(named("away", Box::pin(async move { off_workers(|| away.recv()) })));
        crate::spawn(named("stuck", Box::pin(async move { stuck.recv() })));
        let blocked = subscribe().wait_for(|all| all.contains_key("stuck")).await.unwrap().clone();
        assert_eq!((blocked["stuck"].count, blocked.contains_key("away")), (1, false));
    }
}
