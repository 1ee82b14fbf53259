//! Taking an instance's runtime away, for `coracle uninstall`.

use std::path::Path;
use std::time::Duration;

use coracle_host::tree;

use super::cgroup::Hierarchy;
use super::sandbox::unmount_below;
use super::userns::HostIdRanges;

/// Kills everything in the instance's cgroup (pods and shims), removes its mounts, its cgroups and `run_dir`.
///
/// Needs no agent and must not run beside one. Works from any network namespace; a mount namespace other than the
/// agent's keeps the agent's mounts out of reach.
pub fn purge(run_dir: &Path, cgroup: &str) -> Vec<std::io::Error> {
    let mut errors = Vec::new();
    if let Ok(cgroups) = Hierarchy::detect() {
        if !cgroups.kill(cgroup, Duration::from_secs(20)) {
            errors.push(std::io::Error::other(format!("processes of {cgroup} did not exit")));
        }
        // Its record is on the file system that is unmounted next.
        errors.extend(super::own_process::release(&cgroups, run_dir).err());
        unmount_below(run_dir);
        errors.extend(cgroups.remove(cgroup).err());
        super::cgroup::remove_everywhere(cgroup);
    }
    unmount_below(run_dir);
    match tree::remove(run_dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => errors.push(error),
        _ => {}
    }
    HostIdRanges::beside(run_dir).tidy();
    errors
}
