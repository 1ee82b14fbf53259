//! The agent's part: `exec`, `kill` and `delete`.

use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use coracle_shim::wire::send_with_fds;
use futures::future::BoxFuture;
use nix::fcntl::OFlag;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tokio::process::Child;

use super::{OciRuntime, read_pid};
use crate::RuntimeResult;
use crate::cgroup::Hierarchy;
use crate::embedded::{Embedded, step};
use crate::record::{self, ContainerRecord};

/// For `kill` and `delete`. Afterwards the cgroup is killed anyway.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Until `exec` has started its command.
const START_TIMEOUT: Duration = Duration::from_secs(120);
const START_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl OciRuntime {
    /// Runs a command whose failure only means that there was nothing to do; returns whether it succeeded.
    pub(super) async fn attempt(&self, arguments: &[&str]) -> bool {
        let mut command = self.command();
        command.args(arguments).process_group(0);
        let Ok(mut child) = tokio::process::Command::from(command).kill_on_drop(true).spawn() else { return false };
        let Ok(status) = tokio::time::timeout(TIMEOUT, child.wait()).await else {
            tracing::warn!(program = %self.program.display(), ?arguments, "an OCI runtime is not responding");
            kill_group(&child);
            return false;
        };
        status.is_ok_and(|status| status.success())
    }

    /// Signals a container's first process.
    pub(crate) async fn kill(&self, id: &str, signal: i32) -> bool {
        self.attempt(&["kill", id, &signal.to_string()]).await
    }

    /// Kills a container, runs its `poststop` hooks and releases what the runtime holds for it.
    pub(crate) async fn delete(&self, id: &str) {
        self.attempt(&["delete", "--force", id]).await;
    }
}

/// Reads output that nobody requested, so that its writer does not block.
fn discard(output: Option<impl tokio::io::AsyncRead + Send + Unpin + 'static>) {
    if let Some(mut output) = output {
        coracle_tasks::spawn(async move { tokio::io::copy(&mut output, &mut tokio::io::sink()).await });
    }
}

/// Kills a child that leads a process group, unless it has been reaped.
fn kill_group(child: &Child) {
    if let Some(pid) = child.id() {
        let _ = killpg(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL);
    }
}

/// `exec` in the foreground, which ends with the command and with its exit code. Dropping it kills the command.
struct Execution {
    runtime: OciRuntime,
    container: String,
    cgroups: Hierarchy,
    cgroup: String,
    process_file: PathBuf,
    pid_file: PathBuf,
    child: Option<Child>,
}

impl Execution {
    fn start(&mut self, process: &Value, tty: bool, fds: Vec<OwnedFd>) -> io::Result<()> {
        record::save(&self.process_file, process)?;
        let mut command = self.runtime.command();
        let pid_option = if self.runtime.is_gvisor() { "--internal-pid-file" } else { "--pid-file" };
        command.args(["exec", "--process"]).arg(&self.process_file).arg(pid_option).arg(&self.pid_file);
        command.arg(&self.container);
        match (tty, <[OwnedFd; 3]>::try_from(fds)) {
            (false, Ok(fds)) => {
                let [stdin, stdout, stderr] = fds.map(super::stream);
                command.stdin(stdin).stdout(stdout).stderr(stderr).process_group(0);
            }
            (true, Err(fds)) if fds.len() == 1 => connect_terminal(&mut command, &fds[0])?,
            _ => return Err(io::ErrorKind::InvalidInput.into()),
        }
        let child = self.child.insert(tokio::process::Command::from(command).spawn()?);
        drop(child.stdin.take());
        discard(child.stdout.take());
        discard(child.stderr.take());
        Ok(())
    }

    /// The time that the runtime takes does not count against the timeout of a probe.
    async fn started(&mut self) -> io::Result<()> {
        let (child, begin) = (self.child.as_mut().ok_or(io::ErrorKind::NotFound)?, std::time::Instant::now());
        while !self.pid_file.exists() && child.try_wait()?.is_none() {
            if begin.elapsed() > START_TIMEOUT {
                return Err(io::ErrorKind::TimedOut.into());
            }
            tokio::time::sleep(START_POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn wait(mut self) -> io::Result<i32> {
        let status = self.child.as_mut().ok_or(io::ErrorKind::NotFound)?.wait().await?;
        self.child = None;
        Ok(status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0)))
    }

    fn kill_command(&self, pid: i32) {
        if !self.runtime.is_gvisor() {
            // Membership proves that the number is that of the command.
            if self.cgroups.pids(&self.cgroup).contains(&pid) {
                let _ = killpg(Pid::from_raw(pid), Signal::SIGKILL);
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
        } else if let Ok(tasks) = tokio::runtime::Handle::try_current() {
            let (runtime, container) = (self.runtime.clone(), self.container.clone());
            tasks.spawn(coracle_tasks::boxed(async move {
                runtime.attempt(&["kill", "--pid", &pid.to_string(), &container, "KILL"]).await
            }));
        }
    }
}

impl Drop for Execution {
    fn drop(&mut self) {
        if let Some(child) = &self.child {
            if let Some(pid) = read_pid(&self.pid_file) {
                self.kill_command(pid);
            }
            kill_group(child);
        }
        let _ = fs::remove_file(&self.process_file);
        let _ = fs::remove_file(&self.pid_file);
    }
}

/// Gives the command a new controlling terminal, from which the runtime takes the size, and sends its master to `socket`.
fn connect_terminal(command: &mut Command, socket: &OwnedFd) -> io::Result<()> {
    use std::os::unix::fs::OpenOptionsExt;
    let master = nix::pty::posix_openpt(OFlag::O_RDWR | OFlag::O_NOCTTY | OFlag::O_CLOEXEC)?;
    nix::pty::unlockpt(&master)?;
    let name = nix::pty::ptsname_r(&master)?;
    let terminal = fs::File::options().read(true).write(true).custom_flags(libc::O_NOCTTY).open(name)?;
    command.stdin(terminal.try_clone()?).stdout(terminal.try_clone()?).stderr(terminal);
    let lead = || {
        nix::unistd::setsid()?;
        // SAFETY: plain numbers; standard input is the terminal.
        if unsafe { libc::ioctl(0, libc::TIOCSCTTY, 0) } < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    };
    // SAFETY: the closure only makes system calls.
    unsafe { command.pre_exec(lead) };
    send_with_fds(socket.as_raw_fd(), b"\n", &[master.into()]).map(drop)
}

impl Embedded {
    /// The runtime of a sandbox; `None` for the built-in one.
    pub(crate) fn oci_runtime(&self, sandbox: &str) -> Option<OciRuntime> {
        self.inner.state.lock().sandboxes.get(sandbox)?.record.runtime.clone()
    }

    /// Has the runtime execute a command. `fds` are as for the shim; the future has the exit code.
    pub(crate) async fn oci_exec(
        &self,
        runtime: OciRuntime,
        record: &ContainerRecord,
        request: &coracle_shim::protocol::Exec,
        fds: Vec<OwnedFd>,
        is_timed: bool,
    ) -> RuntimeResult<BoxFuture<'static, RuntimeResult<i32>>> {
        let (bundle, what) = (self.container_dir(record), format!("run {} exec", runtime.program.display()));
        let mut spec: Value = record::load(&bundle.join("config.json")).map_err(step(&what))?;
        let process = &mut spec["process"];
        (process["args"], process["env"], process["terminal"]) =
            (json!(request.args), json!(request.env), json!(request.tty));
        let mut execution = Execution {
            runtime,
            container: record.id.clone(),
            cgroups: self.inner.cgroups.clone(),
            cgroup: record.cgroup.clone(),
            process_file: bundle.join(format!("{}.json", request.exec)),
            pid_file: bundle.join(format!("{}.pid", request.exec)),
            child: None,
        };
        execution.start(process, request.tty, fds).map_err(step(&what))?;
        if is_timed {
            execution.started().await.map_err(step(&what))?;
        }
        Ok(Box::pin(async move { execution.wait().await.map_err(step(what)) }))
    }
}
