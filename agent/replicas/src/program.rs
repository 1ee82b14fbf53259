//! Runs other programs. Each inherits the lock under which it runs, so one that outlives its agent still excludes the next report.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use crate::Error;
use crate::machine::Lock;

/// The kernel's helper has no `PATH` of ours, and must find the same programs as the agent.
const FOLDERS: [&str; 9] = [
    "/usr/local/sbin",
    "/usr/sbin",
    "/sbin",
    "/usr/bin",
    "/bin",
    "/usr/local/lib/drbd",
    "/usr/lib/drbd",
    "/usr/lib64/drbd",
    "/lib/drbd",
];
/// For a command that only configures a device.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(50));

pub(crate) fn find(name: &str) -> Option<PathBuf> {
    FOLDERS.iter().map(|folder| Path::new(folder).join(name)).find(|path| path.is_file())
}

/// Returns its output, which must fit into a pipe. An error names only the first argument, since others may be secret.
pub(crate) fn run(
    lock: &Lock,
    name: &'static str,
    arguments: &[impl AsRef<OsStr>],
    timeout: Duration,
) -> Result<String, Error> {
    let path = find(name).ok_or(Error::NoProgram(name))?;
    let command = arguments.first().map_or(name.to_owned(), |first| format!("{name} {}", first.as_ref().display()));
    let mut process = coracle_common::child::command(&path);
    process.args(arguments).stdin(lock.share()?).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = process.spawn().map_err(Error::io("run", &path))?;
    if !wait_until(timeout, || !matches!(child.try_wait(), Ok(None))) {
        let _ = child.kill();
        // It may be waiting for a disk, where no signal reaches it.
        drop(std::thread::Builder::new().name("replica-work".into()).spawn(move || child.wait()));
        return Err(Error::Timeout { command, timeout });
    }
    let output = child.wait_with_output().map_err(Error::io("run", &path))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
    }
    let text = String::from_utf8_lossy(&output.stderr).split_whitespace().collect::<Vec<_>>().join(" ");
    Err(Error::Program { command, output: if text.is_empty() { output.status.to_string() } else { text } })
}

/// Polls with a growing delay, and returns whether the condition was met in time.
pub(crate) fn wait_until(timeout: Duration, mut is_met: impl FnMut() -> bool) -> bool {
    let (begun, mut delay) = (Instant::now(), POLL_INTERVAL.0);
    while !is_met() {
        if begun.elapsed() >= timeout {
            return false;
        }
        std::thread::sleep(delay);
        delay = (delay * 2).min(POLL_INTERVAL.1);
    }
    true
}

/// Repeats a step until it succeeds or the time is over.
pub(crate) fn retry(timeout: Duration, mut step: impl FnMut() -> Result<(), Error>) -> Result<(), Error> {
    let mut result = Ok(());
    wait_until(timeout, || {
        result = step();
        result.is_ok()
    });
    result
}
