//! A node: process 1 of new PID, network, UTS, IPC, mount and cgroup namespaces.
//!
//! The keeper creates the first four and starts this program in them. That process creates the others, builds the node's root
//! directory, and executes `coracle server` or `coracle agent` with the default paths.
//!
//! # Layout
//!
//! | module | what it holds |
//! | --- | --- |
//! | `process` | the keeper's side: starts, signals and reaps a node |
//! | `root` | the mounts of a node |
//! | `etc` | its files in `/etc` |

mod etc;
mod process;
mod root;

use std::ffi::OsStr;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{SigSet, Signal};

pub(crate) use self::process::Process;
use crate::DevError;
use crate::cgroups::Cgroup;
use crate::error::Step;
use crate::folder::{Cluster, Record};
use crate::keeper::proxies;
use crate::network::addresses;
use crate::spec::{Node, Role};

/// The hidden first argument of the process that becomes a node.
pub(crate) const COMMAND: &str = "dev-node";
pub(crate) const API_PORT: u16 = 6443;
/// This process's executable, also after the file was replaced.
pub(crate) const OWN_PROGRAM: &str = "/proc/self/exe";
/// The binary in a node. It is not below `/usr`, which is the host's.
const BINARY: &str = "/opt/coracle/bin/coracle";
const PATH: &str = "/opt/coracle/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A command that inherits no variable, so that no setting of the host's Coracle or k3s reaches a node.
pub(crate) fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("PATH", PATH).env("HOME", "/root");
    command
}

/// This program, for the keeper and the setup of a node. It runs on the host, where the node's directories do not belong in `PATH`.
pub(crate) fn own_program() -> Command {
    let mut command = command(OWN_PROGRAM);
    command.env("PATH", PATH.split_once(':').unwrap_or_default().1);
    command
}

/// Turns this process into the node. It returns only if that fails.
pub(crate) fn boot(cluster: &Cluster, name: &str) -> Result<(), DevError> {
    follow_keeper()?;
    let record = cluster.record()?;
    let nodes = record.spec.nodes(cluster.name());
    let node = nodes.iter().find(|node| node.name == name).ok_or_else(|| DevError::NodeDown(name.to_owned()))?;
    let cgroup = Cgroup::of(cluster).child(name);
    cgroup.join()?;
    unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWCGROUP).step("create the node's namespaces")?;
    nix::unistd::sethostname(name).step("set the host name")?;
    nix::unistd::setsid().step("start a session")?;
    let files = etc::Files::prepare(cluster, &record, node);
    root::enter(cluster, name, &cgroup, &record.spec.mounts, || files.write())?;
    let error = command(BINARY).envs(proxies::variables()).args(arguments(&record, node)).stdin(Stdio::null()).exec();
    Err(error).step(format_args!("execute {BINARY}"))
}

/// Has the kernel kill this process, and with it the PID namespace, when the keeper ends.
fn follow_keeper() -> Result<(), DevError> {
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL).step("tie the node to the keeper")?;
    // Standard input is a pipe that only the keeper holds open, so it shows whether the keeper has ended before that call.
    let input = std::io::stdin();
    if poll(&mut [PollFd::new(input.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO).step("check the keeper")? > 0 {
        return Err(DevError::Keeper("the keeper has ended".to_owned()));
    }
    SigSet::empty().thread_set_mask().step("unblock signals")
}

fn arguments(record: &Record, node: &Node) -> Vec<String> {
    let mut arguments = vec![node.role.name().to_owned()];
    if !node.is_first() {
        arguments.push(format!("--server=https://{}:{API_PORT}", addresses::host(record.subnet, 1)));
        arguments.push(format!("--token-file={}", etc::TOKEN));
    }
    if node.role == Role::Server {
        arguments.extend_from_slice(&record.spec.server_flags);
    }
    arguments
}
