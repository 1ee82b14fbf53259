//! The cgroups that hold all processes of a cluster: `coracle-dev-ID/keeper`, and `coracle-dev-ID/NODE` for each node.
//!
//! They lie at the root of every hierarchy, including those in which systemd tracks sessions, so a cluster outlives the login that
//! created it. Membership, not a pid, decides which processes a command may kill.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_runtime::cgroup::{Hierarchy, remove_everywhere};

use crate::DevError;
use crate::error::Step;
use crate::folder::Cluster;

pub(crate) const ROOT: &str = "/sys/fs/cgroup";
pub(crate) const KEEPER: &str = "keeper";
/// On cgroup v2, a node moves its own processes here, so that it can enable controllers for its pods.
const NODE_LEAF: &str = "init";
const KILL_TIMEOUT: Duration = Duration::from_secs(30);

/// A cgroup in all hierarchies.
pub(crate) struct Cgroup(String);

impl Cgroup {
    pub fn of(cluster: &Cluster) -> Cgroup {
        Cgroup(format!("coracle-dev-{}", cluster.id()))
    }

    pub fn child(&self, name: &str) -> Cgroup {
        Cgroup(format!("{}/{name}", self.0))
    }

    /// Its folder in the hierarchy that is mounted at `mount`.
    pub fn folder(&self, mount: &Path) -> PathBuf {
        mount.join(&self.0)
    }

    pub fn create(&self) -> Result<(), DevError> {
        let step = format_args!("create the cgroup {} (a container must be privileged)", self.0);
        let hierarchy = Hierarchy::detect().step(step)?;
        hierarchy.vacate_root();
        hierarchy.create(&self.0, false).step(step)?;
        mounts().iter().try_for_each(|mount| fs::create_dir_all(self.folder(mount)).step(step))
    }

    /// Moves this process into it.
    pub fn join(&self) -> Result<(), DevError> {
        for mount in mounts() {
            let leaf = self.folder(&mount).join(NODE_LEAF);
            let folder = if leaf.is_dir() { leaf } else { self.folder(&mount) };
            fs::write(folder.join("cgroup.procs"), "0").step(format_args!("join the cgroup {}", folder.display()))?;
        }
        Ok(())
    }

    /// Kills all processes in and below it.
    pub fn kill(&self) -> Result<(), DevError> {
        match Hierarchy::detect() {
            Ok(hierarchy) if !hierarchy.kill(&self.0, KILL_TIMEOUT) => Err(DevError::Unkillable(self.0.clone())),
            _ => Ok(()),
        }
    }

    /// Kills its processes, and removes it with those below it.
    pub fn remove(&self) -> Result<(), DevError> {
        self.kill()?;
        let deadline = std::time::Instant::now() + KILL_TIMEOUT;
        // A cgroup stays busy while a process that is no longer listed releases its mounts.
        while mounts().iter().any(|mount| self.folder(mount).exists()) {
            if std::time::Instant::now() > deadline {
                return Err(DevError::Unkillable(self.0.clone()));
            }
            remove_everywhere(&self.0);
        }
        Ok(())
    }
}

/// Where the hierarchies are mounted.
pub(crate) fn mounts() -> Vec<PathBuf> {
    parse_mounts(&String::from_utf8_lossy(&fs::read("/proc/self/mounts").unwrap_or_default()))
}

fn parse_mounts(table: &str) -> Vec<PathBuf> {
    let mut points = Vec::new();
    for line in table.lines() {
        if let [_, point, "cgroup" | "cgroup2", ..] = line.split(' ').collect::<Vec<_>>()[..]
            && Path::new(point).ancestors().take(2).any(|path| path == Path::new(ROOT))
            && !points.contains(&point.into())
        {
            points.push(PathBuf::from(point));
        }
    }
    points
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hierarchies_that_other_programs_have_mounted_elsewhere_are_left_alone() {
        let table = "tmpfs /sys/fs/cgroup tmpfs rw 0 0\ncgroup /sys/fs/cgroup/systemd cgroup rw,name=systemd 0 0\n\
            none /run/cilium/cgroupv2 cgroup2 rw 0 0\ncgroup /sys/fs/cgroup/systemd cgroup rw,name=systemd 0 0\n";
        assert_eq!(parse_mounts(table), [Path::new("/sys/fs/cgroup/systemd")]);
        assert_eq!(parse_mounts("cgroup2 /sys/fs/cgroup cgroup2 rw 0 0"), [Path::new(ROOT)]);
    }
}
