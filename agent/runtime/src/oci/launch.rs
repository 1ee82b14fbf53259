//! The helper's part: has the runtime create and start a container, whose first process the shim then inherits.
//!
//! Both steps are one request to the shim, so an agent that dies in between leaves no container that waits for ever.

use std::fs;
use std::io::{self, Read};
use std::os::fd::{FromRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use coracle_shim::privileges;
use coracle_shim::protocol::{HELPER_STDERR_FD, HELPER_STDIN_FD, HELPER_STDOUT_FD};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{ForkResult, Pid, fork, getpid, getppid};
use serde_json::Value;

use super::{FILE, OciRuntime, read_pid};
use crate::record;

/// For each of the runtime's commands.
const TIMEOUT: Duration = Duration::from_secs(60);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Files in the bundle. Paths are relative because that of a socket must be short.
const LOG: &str = "runtime.log";
const PID: &str = "runtime.pid";
const CONSOLE: &str = "console.sock";
/// How much of the log is searched for the error, and how many characters of that are reported.
const MAX_LOG: u64 = 64 << 10;
const MAX_MESSAGE: usize = 2000;
/// The exit code of a container whose end gVisor could not report: its kernel is gone.
const KILLED: i32 = 137;

/// The runtime of the container in `bundle`; `None` for the built-in one.
pub(crate) fn runtime_of(bundle: &Path) -> Option<OciRuntime> {
    record::load(&bundle.join(FILE)).ok()
}

/// Starts the container, and writes the process whose end is the container's to the file `pid`.
pub(crate) fn run(runtime: &OciRuntime, id: &str, bundle: &Path, has_terminal: bool) -> Result<(), String> {
    let launched = launch(runtime, id, bundle, has_terminal);
    launched.map_err(|why| format!("OCI runtime {}: {why}", runtime.program.display()))
}

fn launch(runtime: &OciRuntime, id: &str, bundle: &Path, has_terminal: bool) -> Result<(), String> {
    // The folder `state` tells the next agent that the container was launched.
    let entered = std::env::set_current_dir(bundle).and_then(|()| fs::create_dir_all("state"));
    entered.map_err(|error| format!("enter the bundle: {error}"))?;
    let command = |verb: &str| {
        let mut command = runtime.command();
        command.arg("--log").arg(bundle.join(LOG)).args(["--log-format", "json", verb]);
        command
    };
    let is_guest = runtime.is_gvisor() && !bundle.ends_with(super::gvisor::KERNEL);
    let (mut create, mut start) = (command("create"), command("start"));
    create.arg("--bundle").arg(bundle).arg("--pid-file").arg(bundle.join(PID));
    if has_terminal {
        create.args(["--console-socket", CONSOLE]);
    } else {
        let stream = |number| take_stream(number).map(super::stream).map_err(|error| format!("take a stream: {error}"));
        // A container that joins a running gVisor gets the streams of `start`.
        let giver = if is_guest { &mut start } else { &mut create };
        giver.stdin(stream(HELPER_STDIN_FD)?).stdout(stream(HELPER_STDOUT_FD)?).stderr(stream(HELPER_STDERR_FD)?);
    }
    finish(create.arg(id), "create")?;
    // The shim will signal this process.
    let pid = read_pid(Path::new(PID)).filter(|pid| is_sibling(*pid));
    let pid = pid.ok_or("create reported no process of the container")?;
    finish(start.arg(id), "start")?;
    let pid = if is_guest { fork_monitor(runtime, id)? } else { pid };
    fs::write("pid", pid.to_string()).map_err(|error| format!("record the process: {error}"))
}

/// One of the container's streams, under a number that other programs do not inherit.
fn take_stream(number: i32) -> io::Result<OwnedFd> {
    // SAFETY: the shim opened it for this process; taken once.
    unsafe { OwnedFd::from_raw_fd(number) }.try_clone()
}

/// Whether the shim has inherited this process.
fn is_sibling(pid: i32) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok());
    pid != getpid().as_raw() && parent == Some(getppid().as_raw())
}

/// Makes the command end with this process, which the shim kills to abandon a launch.
fn tie(command: &mut Command) -> &mut Command {
    // SAFETY: the closure makes one system call.
    unsafe { command.pre_exec(|| Ok(nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?)) }
}

/// Runs a command of the runtime to its end.
fn finish(command: &mut Command, verb: &str) -> Result<(), String> {
    let mut child = tie(command).process_group(0).spawn().map_err(|error| format!("cannot be executed: {error}"))?;
    drop(child.stdin.take());
    let begin = Instant::now();
    let status = loop {
        match child.try_wait().map_err(|error| format!("wait for {verb}: {error}"))? {
            Some(status) => break status,
            None if begin.elapsed() < TIMEOUT => std::thread::sleep((begin.elapsed() / 8).min(MAX_POLL_INTERVAL)),
            None => {
                let _ = killpg(Pid::from_raw(child.id().cast_signed()), Signal::SIGKILL);
                let _ = child.wait();
                return Err(format!("{verb} did not finish within {TIMEOUT:?}"));
            }
        }
    };
    if status.success() {
        return Ok(());
    }
    Err(format!("{verb} failed: {}", logged_error(Path::new(LOG)).unwrap_or_else(|| status.to_string())))
}

pub(super) fn logged_error(path: &Path) -> Option<String> {
    let mut log = Vec::new();
    let _ = fs::File::open(path).and_then(|file| file.take(MAX_LOG).read_to_end(&mut log));
    last_error(&String::from_utf8_lossy(&log))
}

/// The last error in a log of JSON lines, on one line.
fn last_error(log: &str) -> Option<String> {
    let mut entries = log.lines().rev().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let entry =
        entries.find(|entry| entry["level"].as_str().is_some_and(|level| level.eq_ignore_ascii_case("error")))?;
    let message = entry["msg"].as_str().or(entry["message"].as_str())?;
    Some(message.trim().replace('\n', " ").chars().take(MAX_MESSAGE).collect())
}

/// A container in gVisor is no process of the node, so the shim gets one that ends with it, and with its exit code.
fn fork_monitor(runtime: &OciRuntime, id: &str) -> Result<i32, String> {
    // SAFETY: the helper has one thread.
    match unsafe { fork() }.map_err(|errno| format!("fork: {}", errno.desc()))? {
        ForkResult::Parent { child } => Ok(child.as_raw()),
        ForkResult::Child => {
            privileges::close_others(&[]);
            let output = tie(runtime.command().args(["wait", id])).output();
            let report = output.ok().and_then(|output| serde_json::from_slice::<Value>(&output.stdout).ok());
            let code = report.and_then(|report| u8::try_from(report["exitStatus"].as_u64()?).ok());
            // SAFETY: ends the child without running the parent's destructors.
            unsafe { libc::_exit(code.map_or(KILLED, i32::from)) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_error_of_the_log_is_reported() {
        let log = r#"{"level":"error","msg":"first"}
            {"level":"error","msg":"no such\nfile"}
            {"level":"warning","msg":"cleanup"}
            garbage"#;
        assert_eq!(last_error(log).as_deref(), Some("no such file"));
        assert_eq!(last_error("garbage\n[]\n{\"level\":\"error\"}"), None);
    }
}
