//! Process 1 of a container: runs the server or agent as its child, and reaps the orphans that the kernel hands to it.
//!
//! Shims are orphans by design. The async runtime waits for its own children by pid, so reaping in the same process would take
//! their exit statuses away.

use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use anyhow::Context;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

/// The signals that are passed on. LXC halts a container with SIGPWR.
const FORWARDED: [(Signal, Signal); 6] = [
    (Signal::SIGTERM, Signal::SIGTERM),
    (Signal::SIGINT, Signal::SIGINT),
    (Signal::SIGHUP, Signal::SIGHUP),
    (Signal::SIGQUIT, Signal::SIGQUIT),
    (Signal::SIGUSR1, Signal::SIGUSR1),
    (Signal::SIGPWR, Signal::SIGTERM),
];

/// Whether this process is the first of its PID namespace.
#[must_use]
pub fn is_needed() -> bool {
    std::process::id() == 1
}

/// Runs this program again with the same arguments and returns its exit code. Must be called before any thread is started.
///
/// # Errors
/// The child cannot be started.
pub fn run() -> anyhow::Result<ExitCode> {
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_else(|| "coracle".into());
    let program = std::env::current_exe().context("find this program")?;
    let child = Command::new(program).arg0(name).args(arguments).spawn().context("start the child of process 1")?;
    let (mut child, mut is_stopping) = (Pid::from_raw(i32::try_from(child.id())?), false);
    // After the spawn, because a child inherits the mask. An exit before this point is found by the first `reap`.
    let signals: SigSet = FORWARDED.iter().map(|(received, _)| *received).chain([Signal::SIGCHLD]).collect();
    signals.thread_block()?;
    loop {
        if let Some(code) = reap(child) {
            // A binary that fails its trial must not take the container with it: the guard becomes the previous binary.
            match coracle_node::upgrade::guard::find_child().filter(|_| !is_stopping) {
                Some(guard) => child = Pid::from_raw(guard),
                None => return Ok(ExitCode::from(u8::try_from(code).unwrap_or(u8::MAX))),
            }
        }
        let signal = signals.wait()?;
        if let Some((_, forwarded)) = FORWARDED.iter().find(|(received, _)| *received == signal) {
            is_stopping |= matches!(forwarded, Signal::SIGTERM | Signal::SIGINT);
            // It may have exited meanwhile.
            let _ = kill(child, *forwarded);
        }
    }
}

/// Reaps what has exited; returns the exit code of `child`, as a shell reports it, if it is among them.
fn reap(child: Pid) -> Option<i32> {
    loop {
        match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::Exited(pid, code)) if pid == child => return Some(code),
            Ok(WaitStatus::Signaled(pid, signal, _)) if pid == child => return Some(128 + signal as i32),
            Ok(WaitStatus::StillAlive) | Err(nix::Error::ECHILD) => return None,
            // nix reports an end by a real-time signal as an error; the process is reaped all the same.
            Ok(_) | Err(_) => {}
        }
    }
}
