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
    coracle_apimachinery::quarantine::close();
    let _suspension = crate::service_watchdog::suspend();
    let error = std::process::Command::new(program).arg0(name).args(args).exec();
    Err(error).with_context(|| format!("execute {}", program.display()))
}
