//! Whether this process could start again. Its configuration may have changed since it was read, so whatever stops a working
//! process in order to restart it checks here first.

use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;

use coracle_common::findings::{Code, Finding, Findings};
use tokio::signal::unix::{SignalKind, signal};

use crate::lock::DataDirLock;

/// How long `coracle show-config` may take. It needs neither a sync nor the network, so slow disks and links add nothing.
const TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_secs(3);
const BUSY_DELAY: Duration = Duration::from_millis(200);
/// Bytes that are kept of a binary's error.
const MAX_TEXT: usize = 2048;
const OWN_PROGRAM: &str = "/proc/self/exe";
const KEY: Code = Code::RestartBlocked;

/// Why a restart would fail.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// The error of `coracle show-config`.
    #[error("it would not start again with its current settings: {0}")]
    Settings(String),
    /// It would start as another machine.
    #[error("its configuration now has data-dir {0:?}, which is not the one in use: change it back")]
    DataDir(String),
}

/// Checks the running binary.
///
/// # Errors
/// It would not start.
pub async fn check() -> Result<(), Obstacle> {
    check_with(Path::new(OWN_PROGRAM)).await
}

/// Has `program` validate the arguments, environment and files of this process. A check that cannot run or gives no reason passes:
/// it must not block the upgrade or the restore that would repair the machine.
///
/// # Errors
/// It would not start.
pub async fn check_with(program: &Path) -> Result<(), Obstacle> {
    let arguments: Vec<OsString> = ["show-config".into()].into_iter().chain(std::env::args_os().skip(1)).collect();
    if arguments.get(1).is_none_or(|role| role != "server" && role != "agent") {
        return Ok(());
    }
    match output(program, &arguments, TIMEOUT).await {
        Ok(output) => judge(&output, program == Path::new(OWN_PROGRAM)),
        Err(error) => {
            tracing::warn!(%error, program = %program.display(), "failed to check the settings");
            Ok(())
        }
    }
}

/// `show-config` also fails after its listing, for a file that only pods need. This binary already runs without that file, so
/// only another one would lose something.
fn judge(output: &Output, is_own: bool) -> Result<(), Obstacle> {
    let error = String::from_utf8_lossy(&output.stderr).split_whitespace().collect::<Vec<_>>().join(" ");
    let shown = String::from_utf8_lossy(&output.stdout);
    let data_dir = shown.lines().find_map(|line| line.strip_prefix("data-dir="));
    let would_start = is_own && data_dir.is_some();
    if matches!(output.status.code(), Some(1 | 2)) && !error.is_empty() && !would_start {
        let error = error.trim_start_matches("coracle: ");
        return Err(Obstacle::Settings(error[..error.floor_char_boundary(MAX_TEXT)].to_owned()));
    }
    match data_dir {
        Some(path) if !DataDirLock::was_taken(path.as_ref()) => Err(Obstacle::DataDir(path.to_owned())),
        _ => Ok(()),
    }
}

/// Returns once [`check`] passes. Until then the obstacle is a finding.
pub async fn wait(findings: &Findings) {
    while let Err(obstacle) = check().await {
        let what = format!("this machine has to restart Coracle, but {obstacle}");
        findings.set(KEY, Some(Finding::new(what, "correct the settings; the restart then follows by itself")));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    findings.set(KEY, None);
}

/// [`wait`] after a delay. Returns false after SIGTERM or SIGINT.
pub(crate) async fn wait_unless_signalled(findings: &Findings, delay: Duration) -> io::Result<bool> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let possible = async {
        tokio::time::sleep(delay).await;
        wait(findings).await;
    };
    Ok(tokio::select! {
        () = possible => true,
        _ = terminate.recv() => false,
        _ = interrupt.recv() => false,
    })
}

/// Runs a binary that this process may have just written.
pub(crate) async fn output(program: &Path, arguments: &[OsString], timeout: Duration) -> io::Result<Output> {
    let mut command = tokio::process::Command::new(program);
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    let run = async {
        loop {
            match command.output().await {
                // A child that another thread has forked holds the file open until it executes its own program.
                Err(error) if error.kind() == ErrorKind::ExecutableFileBusy => tokio::time::sleep(BUSY_DELAY).await,
                output => return output,
            }
        }
    };
    tokio::time::timeout(timeout, run).await.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stated_fault_or_another_data_directory_is_an_obstacle() {
        let output = |script: &str| std::process::Command::new("sh").args(["-c", script]).output().unwrap();
        let run = |script: &str| judge(&output(script), true);
        let refused_file = output("echo data-dir=/nonexistent; echo file >&2; exit 1");
        assert_eq!(judge(&refused_file, false), Err(Obstacle::Settings("file".to_owned())));
        assert_eq!(judge(&refused_file, true), Err(Obstacle::DataDir("/nonexistent".to_owned())));
        assert_eq!(run("printf 'coracle: bad\n  key' >&2; exit 1"), Err(Obstacle::Settings("bad key".to_owned())));
        assert_eq!(run("echo data-dir=/nonexistent"), Err(Obstacle::DataDir("/nonexistent".to_owned())));
        assert_eq!(["exit 1", "echo warning >&2", "echo memory >&2; kill -9 $$"].map(run), [Ok(()), Ok(()), Ok(())]);
    }
}
