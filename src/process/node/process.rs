//! What the process of a server and of an agent both do to themselves.

use std::os::unix::process::CommandExt;
use std::path::Path;

use anyhow::Context;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// A shell allows 1,024 open files where the machine allows hundreds of thousands. Containers inherit the raised limit, as they do
/// from containerd.
pub fn use_all_descriptors() {
    let files = Resource::RLIMIT_NOFILE;
    if let Err(error) = getrlimit(files).and_then(|(_, hard)| setrlimit(files, hard, hard)) {
        tracing::warn!(%error, "failed to raise the open file limit");
    }
}

/// Becomes a fresh run of the same program with the same arguments and pid, as a supervisor would start it.
///
/// # Errors
/// It returns only when the program cannot be executed.
pub fn restart() -> anyhow::Result<()> {
    replace(Path::new("/proc/self/exe"))
}

/// As [`restart`], with another binary.
///
/// # Errors
/// It returns only when that cannot be executed.
pub fn replace(program: &Path) -> anyhow::Result<()> {
    let mut args = std::env::args_os();
    let name = args.next().unwrap_or_else(|| "coracle".into());
    tracing::info!("restarting");
    crate::lock::DataDirLock::announce_restart();
    coracle_apimachinery::quarantine::close();
    let _suspension = crate::service_watchdog::suspend();
    let error = std::process::Command::new(program).arg0(name).args(args).exec();
    Err(error).with_context(|| format!("execute {}", program.display()))
}

/// The fields of `/proc/PID/stat` from the state on (proc_pid_stat(5)).
pub(crate) fn stat(pid: i32) -> Option<Vec<String>> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    Some(text.rsplit_once(')')?.1.split_whitespace().map(str::to_owned).collect())
}

/// Distinguishes a process from a later one with its pid; none after it has exited.
pub(crate) fn start_time(pid: i32) -> Option<String> {
    stat(pid).filter(|fields| fields.first().is_some_and(|state| state != "Z"))?.into_iter().nth(19)
}
