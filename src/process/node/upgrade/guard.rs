//! The guard of a trial: a process of the old binary that brings that binary back when the new one exits or hangs.

use std::ffi::OsString;
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::record::{Record, Trial};
use crate::lock::DataDirLock;
use crate::process::{start_time, stat};

/// The first argument of a guard. The data directory and the command line of the guarded process follow.
pub const NAME: &str = "coracle-upgrade-guard";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// After the trial's timeout, a binary that works at all has this long to go back by itself.
const KILL_DELAY: Duration = Duration::from_secs(15);
/// A supervisor that is not recognized has this long to start the installed binary.
const RESTART_DELAY: Duration = Duration::from_secs(3);
/// Parents that restart their child, as `/proc/PID/comm` names them: OpenRC, runit, s6.
const SUPERVISORS: [&str; 3] = ["supervise-daemo", "runsv", "s6-supervise"];

/// Starts the guard of the recorded trial.
pub(super) fn spawn(data_dir: &Path) -> anyhow::Result<()> {
    let mut command = Command::new("/proc/self/exe");
    let status = command.arg0(NAME).arg(data_dir).args(std::env::args_os()).stdin(Stdio::null()).status();
    let status = status.context("start the guard")?;
    ensure!(status.success(), "the guard failed to start ({status})");
    Ok(())
}

/// Whether a supervisor restarts this process. The guard must not do that too: it would undo a `systemctl stop`.
pub(crate) fn is_supervised() -> bool {
    let parent = fs::read_to_string(format!("/proc/{}/comm", std::os::unix::process::parent_id())).unwrap_or_default();
    // An orphan has systemd as its parent, too, and may have inherited the variables of another service.
    let is_service = match std::env::var("SYSTEMD_EXEC_PID") {
        Ok(pid) => pid == std::process::id().to_string(),
        Err(_) => std::env::var_os("INVOCATION_ID").is_some(),
    };
    SUPERVISORS.contains(&parent.trim()) || (parent.trim() == "systemd" && is_service)
}

/// The guard that is a child of this process, for a process 1 whose first child has exited.
pub fn find_child() -> Option<i32> {
    let own = std::process::id().to_string();
    let pids = fs::read_dir("/proc").ok()?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let is_guard =
        |pid: &i32| fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.starts_with(NAME.as_bytes()));
    pids.filter(|pid| stat(*pid).is_some_and(|fields| fields.get(1) == Some(&own))).find(is_guard)
}

/// Runs the guard if this process was started as one; `warn` writes to the log. Must be called before any thread exists.
pub fn run_if_requested(warn: fn(&str)) -> Option<anyhow::Result<()>> {
    let mut arguments = std::env::args_os();
    arguments.next().filter(|name| name == NAME)?;
    let data_dir = PathBuf::from(arguments.next()?);
    Some(run(&data_dir, &arguments.collect::<Vec<_>>(), warn))
}

fn run(data_dir: &Path, command_line: &[OsString], warn: fn(&str)) -> anyhow::Result<()> {
    let trial = Record::read(data_dir)?.trial.context("there is no trial to guard")?;
    let pid = i32::try_from(trial.pid)?;
    let started = start_time(pid).context("the process of the trial has ended")?;
    // The parent exits: the new binary has no child to reap, and learns that the guard is ready.
    nix::unistd::daemon(true, true).context("detach the guard")?;
    let deadline = Instant::now() + Duration::from_secs(trial.attempt.timeout) + KILL_DELAY;
    loop {
        std::thread::sleep(POLL_INTERVAL);
        // In this order: a process that ended its trial and then exited is not restarted.
        let is_alive = start_time(pid).as_ref() == Some(&started);
        if !is_open(data_dir, &trial) {
            return Ok(());
        }
        if !is_alive {
            reject(data_dir, "exited before it became healthy; the machine's log has the cause");
            break;
        }
        if Instant::now() > deadline {
            reject(data_dir, &format!("did not become healthy within {} s and was killed", trial.attempt.timeout));
            // The verdict prevents the installation, unless that came first.
            if is_open(data_dir, &trial) {
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
        }
    }
    if trial.is_supervised {
        return Ok(());
    }
    std::thread::sleep(RESTART_DELAY);
    if !is_open(data_dir, &trial) || DataDirLock::holder(data_dir).is_some() {
        return Ok(());
    }
    let (name, arguments) = command_line.split_first().context("the guard has no command line")?;
    let installed = &trial.installation.installed;
    warn(&format!("version {} failed its trial; starting {}", trial.version, installed.display()));
    Err(Command::new(installed).arg0(name).args(arguments).exec()).context("start the previous binary")
}

/// A record that cannot be read keeps the guard at work.
fn is_open(data_dir: &Path, trial: &Trial) -> bool {
    let is_same = |known: Trial| (known.pid, &known.attempt) == (trial.pid, &trial.attempt);
    Record::read(data_dir).map_or(true, |record| record.trial.is_some_and(is_same))
}

/// On a full disk the reason is lost; the old binary still finds the open trial.
fn reject(data_dir: &Path, reason: &str) {
    let _ = Record::update(data_dir, |record| {
        record.reject(reason);
        Ok(())
    });
}
