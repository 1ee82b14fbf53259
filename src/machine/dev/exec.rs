//! Runs a command in a node.

use std::ffi::OsString;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;

use nix::sched::{CloneFlags, setns, unshare};

use crate::cgroups::Cgroup;
use crate::control::Request;
use crate::error::Step;
use crate::folder::Cluster;
use crate::spec::Node;
use crate::{DevError, node};

const NAMESPACES: [&str; 6] = ["cgroup", "ipc", "uts", "net", "pid", "mnt"];
/// Variables of the caller that the command gets.
const INHERITED: [&str; 2] = ["TERM", "LANG"];

/// Moves this process into the node, runs the command there, and returns its exit code as a shell reports it.
///
/// # Errors
/// The node is not running, or the command cannot be started.
pub fn run(cluster: &Cluster, node: &Node, program: &OsString, arguments: &[OsString]) -> Result<u8, DevError> {
    let namespaces = open_namespaces(cluster, node)?;
    Cgroup::of(cluster).child(&node.name).join()?;
    unshare(CloneFlags::CLONE_FS).step("enter the node")?;
    for namespace in namespaces {
        setns(namespace, CloneFlags::empty()).step("enter the node")?;
    }
    let inherited = INHERITED.iter().filter_map(|name| Some((name, std::env::var_os(name)?)));
    let status = node::command(program).envs(inherited).args(arguments).status();
    let status = status.step(format_args!("run {} in {}", program.display(), node.name))?;
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    Ok(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX))
}

/// An open directory in `/proc` stays with its process, and that process is the node's only if it has the node's root directory.
fn open_namespaces(cluster: &Cluster, node: &Node) -> Result<Vec<File>, DevError> {
    let down = || DevError::NodeDown(node.name.clone());
    let status = cluster.request(&Request::Status)?;
    let pid = status.nodes.iter().find(|found| found.name == node.name).and_then(|found| found.pid).ok_or_else(down)?;
    let process = File::open(format!("/proc/{pid}")).map_err(|_| down())?;
    let path = PathBuf::from(format!("/proc/self/fd/{}", process.as_raw_fd()));
    let identity = |path: PathBuf| path.metadata().ok().map(|found| (found.dev(), found.ino()));
    if identity(path.join("root")).is_none_or(|root| Some(root) != identity(cluster.node_root(&node.name))) {
        return Err(down());
    }
    NAMESPACES.iter().map(|name| File::open(path.join("ns").join(name)).map_err(|_| down())).collect()
}
