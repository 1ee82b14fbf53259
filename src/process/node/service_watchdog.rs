//! Feeds systemd's watchdog (`WatchdogSec=`, `sd_notify(3)`) while this process responds.
//!
//! A thread of its own sends the notifications, so they depend neither on the disk nor on the API. It withholds them only after
//! the async runtime or the pod manager has ignored its probes for `STALL_LIMIT`. Time in which a thread waits for a disk does
//! not count: a restart would only wait for the same disk.
//!
//! The watchdog is suspended across an exec, because the next binary may be a release that sends no notifications. One that does
//! sets the timeout again with its first.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// The kubelet's limit for its own loop.
const STALL_LIMIT: Duration = Duration::from_secs(300);
/// The kubelet refuses a timeout up to this one.
const TIMEOUT_MIN: Duration = Duration::from_secs(1);
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(500);

static WATCHDOG: OnceLock<Watchdog> = OnceLock::new();
static RUNTIME: OnceLock<Handle> = OnceLock::new();

/// Why the watchdog that the service asks for cannot be fed.
#[derive(Debug, thiserror::Error)]
pub enum WatchdogError {
    /// The timeout is no number, or too short.
    #[error(
        "WATCHDOG_USEC is {0:?}, expected more than 1000000: set WatchdogSec=60 in the service, or remove that line"
    )]
    Timeout(String),
    /// The socket or the thread cannot be created.
    #[error("failed to set up the notifications for systemd's watchdog")]
    Setup(#[from] io::Error),
}

struct Watchdog {
    timeout: Duration,
    socket: UnixDatagram,
    address: SocketAddr,
    /// Locked while a notification is sent, so that none sets the timeout after [`suspend`].
    is_suspended: Mutex<bool>,
}

/// Keeps the watchdog suspended. It is dropped only if the exec has failed.
pub(crate) struct Suspension;

/// For how long the probes have been ignored.
#[derive(Default)]
struct Stall(Duration);

/// Starts the notifications if the service has a watchdog.
///
/// # Errors
/// Its timeout is invalid, or the notifications cannot be set up.
pub fn start() -> Result<(), WatchdogError> {
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let Some(path) = variable("NOTIFY_SOCKET") else { return Ok(()) };
    let Some(timeout) = timeout(variable("WATCHDOG_USEC"), variable("WATCHDOG_PID").as_deref())? else { return Ok(()) };
    let address = match path.strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(&path)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    let watchdog = WATCHDOG.get_or_init(|| Watchdog { timeout, socket, address, is_suspended: Mutex::new(false) });
    std::thread::Builder::new().name("sd-notify".to_owned()).spawn(move || watchdog.run())?;
    Ok(())
}

/// Probes this runtime from now on.
pub fn watch(runtime: &Handle) {
    RUNTIME.get_or_init(|| runtime.clone());
}

/// Call it right before an exec.
pub(crate) fn suspend() -> Suspension {
    if let Some(watchdog) = WATCHDOG.get() {
        let mut is_suspended = watchdog.is_suspended.lock();
        *is_suspended = true;
        if let Err(error) = watchdog.send("WATCHDOG_USEC=0") {
            tracing::warn!(%error, "failed to suspend systemd's watchdog");
        }
    }
    Suspension
}

impl Drop for Suspension {
    fn drop(&mut self) {
        if let Some(watchdog) = WATCHDOG.get() {
            *watchdog.is_suspended.lock() = false;
        }
    }
}

impl Watchdog {
    fn run(&self) {
        let interval = self.timeout / 2;
        let mut stall = Stall::default();
        let mut task = None;
        let mut has_failed = false;
        loop {
            let is_runtime_alive = probe_runtime(&mut task);
            let is_manager_alive = coracle_kubelet::manager::liveness::probe();
            if is_runtime_alive && is_manager_alive {
                stall = Stall::default();
            } else {
                stall.add(interval, is_waiting_for_disk());
            }
            if stall.is_hang() {
                tracing::error!(
                    is_runtime_alive,
                    is_manager_alive,
                    "the process hangs; not notifying systemd's watchdog"
                );
            } else if let Err(error) = self.feed() {
                if !std::mem::replace(&mut has_failed, true) {
                    tracing::warn!(%error, "failed to notify systemd's watchdog");
                }
            } else {
                has_failed = false;
            }
            std::thread::sleep(interval);
        }
    }

    /// Retries once, because the next notification is due only when the timeout ends.
    fn feed(&self) -> io::Result<()> {
        let attempt = || {
            let is_suspended = self.is_suspended.lock();
            if *is_suspended {
                return Ok(());
            }
            self.send(&format!("WATCHDOG_USEC={}\nWATCHDOG=1", self.timeout.as_micros()))
        };
        attempt().or_else(|_| {
            std::thread::sleep(RETRY_DELAY);
            attempt()
        })
    }

    fn send(&self, message: &str) -> io::Result<()> {
        self.socket.send_to_addr(message.as_bytes(), &self.address).map(drop)
    }
}

impl Stall {
    /// Counts intervals instead of reading a clock, so a machine that was paused or starved has not stalled.
    fn add(&mut self, interval: Duration, is_waiting_for_disk: bool) {
        if !is_waiting_for_disk {
            self.0 = self.0.saturating_add(interval);
        }
    }

    fn is_hang(&self) -> bool {
        self.0 > STALL_LIMIT
    }
}

/// None without a watchdog, or with one that belongs to the process that has started this one.
fn timeout(microseconds: Option<String>, pid: Option<&str>) -> Result<Option<Duration>, WatchdogError> {
    let Some(text) = microseconds else { return Ok(None) };
    if pid.is_some_and(|pid| pid.parse() != Ok(std::process::id())) {
        return Ok(None);
    }
    match text.parse().map(Duration::from_micros) {
        Ok(timeout) if timeout > TIMEOUT_MIN => Ok(Some(timeout)),
        _ => Err(WatchdogError::Timeout(text)),
    }
}

/// Spawns an empty task, and returns whether the previous one has run.
fn probe_runtime(task: &mut Option<JoinHandle<()>>) -> bool {
    if task.as_ref().is_some_and(|task| !task.is_finished()) {
        return false;
    }
    *task = RUNTIME.get().map(|runtime| runtime.spawn(async {}));
    true
}

/// Whether a thread of this process is in the state `D` of `proc_pid_stat(5)`.
fn is_waiting_for_disk() -> bool {
    let threads = std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let mut lines = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
    lines.any(|line| line.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with('D')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeout_applies_to_this_process_only_and_exceeds_a_second() {
        let own = std::process::id().to_string();
        let read = |microseconds: &str, pid| timeout(Some(microseconds.to_owned()), pid);
        assert_eq!(timeout(None, None).unwrap(), None);
        assert_eq!(read("30000000", Some(own.as_str())).unwrap(), Some(Duration::from_secs(30)));
        assert_eq!(read("30000000", Some("0")).unwrap(), None);
        for invalid in ["1000000", "0", "30s"] {
            assert!(matches!(read(invalid, None), Err(WatchdogError::Timeout(_))), "{invalid}");
        }
    }

    #[test]
    fn only_a_long_stall_that_no_disk_explains_is_a_hang() {
        let is_hang = |intervals: u32, is_waiting_for_disk| {
            let mut stall = Stall::default();
            (0..intervals).for_each(|_| stall.add(Duration::from_secs(30), is_waiting_for_disk));
            stall.is_hang()
        };
        assert_eq!([is_hang(10, false), is_hang(11, false), is_hang(1000, true)], [false, true, false]);
    }

    #[test]
    fn a_runtime_that_runs_no_task_fails_the_probe() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        watch(runtime.handle());
        let mut task = None;
        assert!(probe_runtime(&mut task));
        assert!(!probe_runtime(&mut task));
        runtime.block_on(task.as_mut().unwrap()).unwrap();
        assert!(probe_runtime(&mut task));
    }
}
