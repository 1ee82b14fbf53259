//! The writable layers on disk, measured and freed without a running runtime.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use coracle_host::tree;

use super::cgroup::Hierarchy;
use super::embedded::unmount;
use super::history;

/// What one container of the built-in runtime has written.
pub struct WritableLayer {
    /// The container's ID.
    pub id: String,
    pub pod_uid: String,
    pub folder: PathBuf,
    cgroup: String,
    rootfs: PathBuf,
}

impl WritableLayer {
    /// Those of the instance with these folders that have not been freed.
    #[must_use]
    pub fn all(agent_dir: &Path, run_dir: &Path) -> Vec<Self> {
        let read = |folder: PathBuf| {
            let history::Created { sandbox, container } = history::load(&folder)?;
            let rootfs = run_dir.join("pods").join(&sandbox.id).join(&container.id).join("rootfs");
            let pod_uid = sandbox.config.metadata.uid;
            Some(Self { id: container.id, pod_uid, folder, cgroup: container.cgroup, rootfs })
        };
        let entries = fs::read_dir(agent_dir.join("containers")).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).filter(|folder| folder.join("upper").exists()).filter_map(read).collect()
    }

    /// Whether its container has a process.
    #[must_use]
    pub fn is_in_use(&self, cgroups: &Hierarchy) -> bool {
        !cgroups.pids(&self.cgroup).is_empty()
    }

    /// Deletes the files of a container that has exited. Its status and its logs stay.
    pub fn free(&self) {
        // The overlay's cached entries keep deleted files allocated.
        unmount(&self.rootfs);
        for part in ["volumes", "work", "upper"] {
            if let Err(error) = tree::remove(&self.folder.join(part))
                && error.kind() != ErrorKind::NotFound
            {
                tracing::warn!(container = self.id, %error, "failed to free a writable layer");
            }
        }
    }
}
