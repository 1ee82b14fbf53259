//! From a child of the agent to a process that can only use its sockets. Any step that fails ends the process.
//!
//! It has no mount namespace, which would keep the volumes of deleted pods mounted. A `chroot` is as strong for a process without
//! capabilities and without a descriptor of a directory.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;

use coracle_common::ingress::USER_ID;
use coracle_shim::privileges;
use coracle_shim::protocol::CapabilitySets;
use nix::sched::{CloneFlags, unshare};
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{self, ForkResult};

use super::memory::Cgroup;
use super::{access_log, syscalls};
use crate::protocol::{Launch, PROGRAM, STARTED};

/// After the pods, before the agent.
const OOM_SCORE_ADJ: &str = "-998";
const THREADS_MAX: libc::rlim_t = 4096;

/// What was opened with the agent's privileges.
pub(super) struct Inherited {
    pub agents: UnixListener,
    pub access_log: Option<access_log::Files>,
    pub null: File,
    pub cgroup: Option<Cgroup>,
}

fn step<T>(what: &str, result: Result<T, impl Display>) -> Result<T, String> {
    result.map_err(|error| format!("{what}: {error}"))
}

/// Returns in a child, which is the only process of its PID namespace and has no parent that waits for it.
pub(super) fn enter(launch: &Launch) -> Result<Inherited, String> {
    privileges::close_others(&[]);
    for file in &launch.cgroup_files {
        step("join its cgroup", std::fs::write(file, "0"))?;
    }
    // A container may forbid the first, and both only affect how the process is treated and shown.
    let _ = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE_ADJ);
    let _ = std::fs::write("/proc/self/comm", PROGRAM);
    detach()?;
    let agents = step("inherit its socket", io::stdin().as_fd().try_clone_to_owned())?.into();
    let access_log =
        step("open the access log", launch.settings.access_log.as_deref().map(access_log::open).transpose())?;
    let null = step("open /dev/null", File::options().read(true).write(true).open("/dev/null"))?;
    let cgroup = step("open the memory counters of its cgroup", Cgroup::open(&launch.cgroup_files))?;
    let filter = step("compile its seccomp filter", coracle_runtime::seccomp::compile(&syscalls::profile()))?;
    for (resource, limit) in [
        (Resource::RLIMIT_CORE, 0),
        (Resource::RLIMIT_FSIZE, access_log::HARD_LIMIT.into()),
        (Resource::RLIMIT_NPROC, THREADS_MAX),
    ] {
        // A lower limit of the agent stays.
        let (_, inherited) = step("read its limits", nix::sys::resource::getrlimit(resource))?;
        step("set its limits", setrlimit(resource, limit.min(inherited), limit.min(inherited)))?;
    }
    // In a static binary `rand` is seeded from /dev/urandom, which it opens on first use and then keeps open.
    rand::random::<u8>();
    step("block SIGXFSZ", SigSet::from(Signal::SIGXFSZ).thread_block())?;
    step("change its root directory", unistd::chroot(&launch.root).and_then(|()| unistd::chdir("/")))?;
    privileges::take(USER_ID, USER_ID, &[], &CapabilitySets::default())?;
    privileges::forbid_new()?;
    privileges::load_filter(&filter)?;
    Ok(Inherited { agents, access_log, null, cgroup })
}

/// Until this call the agent reads standard error, and reports it as the reason of a failed start.
pub(super) fn report_started(null: File) -> io::Result<()> {
    io::stdout().write_all(STARTED)?;
    io::stdout().flush()?;
    unistd::dup2_stdin(&null)?;
    unistd::dup2_stdout(&null)?;
    Ok(unistd::dup2_stderr(&null)?)
}

#[allow(unsafe_code, reason = "there is no safe fork")]
fn detach() -> Result<(), String> {
    step("create its namespaces", unshare(CloneFlags::CLONE_NEWPID | CloneFlags::CLONE_NEWIPC))?;
    // SAFETY: the process has one thread.
    if let ForkResult::Parent { .. } = step("fork", unsafe { unistd::fork() })? {
        std::process::exit(0);
    }
    step("leave the agent's session", unistd::setsid()).map(drop)
}
