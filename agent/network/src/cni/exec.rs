//! One call of one plug-in: a process with bounded time and output (CNI specification, section 2).

use std::io;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

use super::config::ConfigError;

const MAX_OUTPUT_BYTES: usize = 1 << 20;
/// So much of an error text reaches an event.
const MAX_MESSAGE_BYTES: usize = 512;
/// A daemon that a plug-in has started may keep its pipes open.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a call of an agent that died may go on, and how often that is checked.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(10);
const ORPHAN_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How a call failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The program is not there.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The program could not be run.
    #[error("cannot run it")]
    Run(#[from] io::Error),
    /// It was killed after the timeout.
    #[error("no response within {0:?} (--cni-timeout)")]
    Timeout(Duration),
    /// It returned an error as the specification defines it.
    #[error("{message} (code {code})")]
    Reported {
        /// The specification defines those below 100.
        code: u32,
        /// `msg` and `details`.
        message: String,
    },
    /// It failed without such an error.
    #[error("{status}: {output:?}")]
    Crashed {
        /// Exit code or signal.
        status: ExitStatus,
        /// The beginning of what it wrote.
        output: String,
    },
    /// It was killed because it wrote too much.
    #[error("its output exceeds 1 MiB")]
    TooLong,
    /// It succeeded, but its result cannot be used.
    #[error("invalid result: {0}")]
    Invalid(String),
}

#[derive(Deserialize)]
struct Reported {
    code: u32,
    msg: String,
    #[serde(default)]
    details: String,
}

/// Runs a plug-in and returns its output. If the future is dropped the process goes on: half a step is harder to undo than a whole.
pub async fn call(
    program: &Path,
    variables: &[(&str, String)],
    input: &[u8],
    timeout: Duration,
) -> Result<Vec<u8>, CallError> {
    let mut child = tokio::process::Command::from(coracle_common::child::command(program))
        .envs(variables.iter().cloned())
        .current_dir("/")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0)
        .spawn()?;
    let (stdin, stdout, stderr) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let (mut output, mut log) = (Vec::new(), Vec::new());
    let exchange = async {
        let write = async {
            if let Some(mut stdin) = stdin {
                // The exit status explains why a plug-in did not read.
                let _ = stdin.write_all(input).await;
            }
            Ok(())
        };
        let pipes = async { tokio::try_join!(write, read_output(stdout, &mut output), read_log(stderr, &mut log)) };
        let ended = async {
            let _ = child.wait().await;
            tokio::time::sleep(DRAIN_TIMEOUT).await;
        };
        tokio::select! {
            read = pipes => read.map(drop)?,
            () = ended => {}
        }
        Ok(child.wait().await?)
    };
    let status = tokio::time::timeout(timeout, exchange).await.unwrap_or(Err(CallError::Timeout(timeout)));
    // There is an id only until the process is reaped, so the group is still its own. Delegates are in it.
    if let Some(group) = child.id().and_then(|id| i32::try_from(id).ok()) {
        let _ = killpg(Pid::from_raw(group), Signal::SIGKILL);
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, child.wait()).await;
    }
    let status = status?;
    if status.success() {
        return Ok(output);
    }
    Err(match serde_json::from_slice::<Reported>(&output) {
        Ok(Reported { code, msg, details }) => {
            let message = if details.is_empty() { msg } else { format!("{msg}; {details}") };
            CallError::Reported { code, message: excerpt(message.as_bytes()) }
        }
        Err(_) => CallError::Crashed { status, output: excerpt(if log.is_empty() { &output } else { &log }) },
    })
}

async fn read_output(pipe: Option<impl AsyncRead + Unpin>, output: &mut Vec<u8>) -> Result<(), CallError> {
    let Some(mut pipe) = pipe else { return Ok(()) };
    while pipe.read_buf(output).await? > 0 {
        if output.len() > MAX_OUTPUT_BYTES {
            return Err(CallError::TooLong);
        }
    }
    Ok(())
}

/// Keeps the beginning. The rest is read too, or a verbose plug-in would block.
async fn read_log(pipe: Option<impl AsyncRead + Unpin>, log: &mut Vec<u8>) -> Result<(), CallError> {
    let Some(mut pipe) = pipe else { return Ok(()) };
    while log.len() < MAX_MESSAGE_BYTES && pipe.read_buf(log).await? > 0 {}
    tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await?;
    Ok(())
}

/// The beginning of a plug-in's output, for a message.
pub fn excerpt(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(MAX_MESSAGE_BYTES)]).trim().to_owned()
}

/// Waits for the plug-ins that an earlier agent started for a sandbox, and kills those that take too long. An ADD that overtook its
/// DEL would leak an address. Blocking.
pub fn await_orphans(container_id: &str) {
    let (variable, deadline) = (format!("CNI_CONTAINERID={container_id}"), Instant::now() + ORPHAN_TIMEOUT);
    let is_orphan = |pid: &i32| {
        let environment = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        environment.split(|byte| *byte == 0).any(|entry| entry == variable.as_bytes())
    };
    // A process shows no environment for a moment while it executes another program, so one empty list proves nothing.
    let mut empty_lists = 0;
    while empty_lists < 2 {
        let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let orphans: Vec<i32> =
            processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(is_orphan).collect();
        if Instant::now() >= deadline {
            return orphans.into_iter().for_each(|pid| _ = kill(Pid::from_raw(pid), Signal::SIGKILL));
        }
        empty_lists = if orphans.is_empty() { empty_lists + 1 } else { 0 };
        std::thread::sleep(ORPHAN_POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn shell(script: &str, timeout: Duration) -> Result<String, String> {
        let output = call(Path::new("/bin/sh"), &[("CNI_COMMAND", "ADD".into())], script.as_bytes(), timeout).await;
        output.map(|bytes| excerpt(&bytes)).map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn output_is_bounded_and_every_way_to_fail_is_described() {
        let run = |script| shell(script, Duration::from_secs(60));
        assert_eq!(run("head -c 3000000 /dev/zero >&2; echo $CNI_COMMAND").await.unwrap(), "ADD");
        assert_eq!(run("sleep 3 & echo done").await.unwrap(), "done");
        assert_eq!(run("yes").await.unwrap_err(), "its output exceeds 1 MiB");
        assert_eq!(run("echo panic >&2; kill -9 $$").await.unwrap_err(), "signal: 9 (SIGKILL): \"panic\"");
        let reported = run(r#"echo '{"code": 11, "msg": "busy", "details": "later"}'; exit 1"#).await;
        assert_eq!(reported.unwrap_err(), "busy; later (code 11)");
        assert!(shell("sleep 600", Duration::from_millis(100)).await.unwrap_err().starts_with("no response within"));
    }
}
