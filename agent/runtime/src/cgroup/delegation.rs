//! Version 2: enabling controllers for the cgroups below, also inside a container.
//!
//! Only the machine's root may hold processes and enable controllers at once (cgroup-v2.rst, "No Internal Process Constraint").
//! The root of a container's cgroup namespace is an ordinary cgroup, and Docker starts the container's processes right in it.

use std::fs;
use std::path::Path;

use super::{Hierarchy, make, write_file};

/// Controllers that are handed down to pods and containers.
const CONTROLLERS: [&str; 6] = ["cpu", "memory", "pids", "cpuset", "hugetlb", "io"];
/// Where the processes of a container's root go. runc looks for the cgroup of process 1, so `docker exec` follows.
pub(crate) const LEAF: &str = "init";
/// A process may fork between the listing and its move.
const MOVE_ATTEMPTS: usize = 5;

impl Hierarchy {
    /// Moves the processes in the root of a cgroup namespace to a leaf. Does nothing at the machine's root, or at one that belongs
    /// to systemd.
    pub fn vacate_root(&self) {
        let Hierarchy::V2(root) = self else { return };
        if self.is_managed_by_systemd() || blocking_processes(root).is_empty() {
            return;
        }
        // A threaded controller that was enabled beside processes has made every child unusable.
        if read(root, "cgroup.type").trim() == "domain threaded" {
            for controller in read(root, "cgroup.subtree_control").split_whitespace() {
                let _ = write_file(&root.join("cgroup.subtree_control"), &format!("-{controller}"));
            }
        }
        let leaf = root.join(LEAF);
        if let Err(error) = make(&leaf) {
            return tracing::warn!(%error, "failed to move the container's processes out of its root cgroup");
        }
        for _ in 0..MOVE_ATTEMPTS {
            // 0 stands for a process of another PID namespace; written, it would mean this one.
            for pid in blocking_processes(root).iter().filter(|pid| *pid != "0") {
                if let Err(error) = write_file(&leaf.join("cgroup.procs"), pid) {
                    tracing::debug!(pid, %error, "failed to move a process out of the root cgroup");
                }
            }
        }
    }
}

/// Enables what the parent has, one by one: one refused controller must not cost the others.
pub(super) fn hand_down(folder: &Path) {
    let (available, enabled) = (read(folder, "cgroup.controllers"), read(folder, "cgroup.subtree_control"));
    let has = |list: &str, controller: &str| list.split_whitespace().any(|name| name == controller);
    let wanted: Vec<_> = CONTROLLERS.iter().filter(|name| has(&available, name) && !has(&enabled, name)).collect();
    // Beside processes the kernel accepts the threaded controllers, and then no child can hold a process.
    if wanted.is_empty() || !blocking_processes(folder).is_empty() {
        return;
    }
    for controller in wanted {
        let _ = write_file(&folder.join("cgroup.subtree_control"), &format!("+{controller}"));
    }
}

/// The processes that keep a cgroup from enabling controllers. The machine's root has no `cgroup.type`.
fn blocking_processes(folder: &Path) -> Vec<String> {
    if !folder.join("cgroup.type").exists() {
        return Vec::new();
    }
    read(folder, "cgroup.procs").lines().map(str::to_owned).collect()
}

fn read(folder: &Path, file: &str) -> String {
    fs::read_to_string(folder.join(file)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::super::testing::FakeTree;

    const ROOT: [(&str, &str); 4] = [
        ("cgroup.controllers", "memory misc\n"),
        ("cgroup.subtree_control", ""),
        ("cgroup.procs", "7\n0\n"),
        ("init/cgroup.procs", ""),
    ];

    #[test]
    fn the_root_of_a_container_enables_controllers_once_its_processes_have_moved() {
        let tree = FakeTree::v2(&ROOT);
        tree.write("cgroup.type", "domain\n");
        tree.cgroups.create("ours", true).unwrap();
        assert_eq!(tree.read("cgroup.subtree_control"), "");
        tree.cgroups.vacate_root();
        assert_eq!(tree.read("init/cgroup.procs"), "7");
        tree.write("cgroup.procs", "");
        tree.cgroups.create("ours", true).unwrap();
        assert_eq!(tree.read("cgroup.subtree_control"), "+memory");
    }

    #[test]
    fn the_processes_of_a_container_with_systemd_stay_where_they_are() {
        let tree = FakeTree::v2(&ROOT);
        tree.write("cgroup.type", "domain\n");
        tree.write("init.scope/cgroup.procs", "1\n");
        tree.cgroups.vacate_root();
        assert_eq!(tree.read("init/cgroup.procs"), "");
    }

    #[test]
    fn the_processes_of_a_machine_stay_where_they_are() {
        let tree = FakeTree::v2(&ROOT);
        tree.cgroups.vacate_root();
        tree.cgroups.create("ours", true).unwrap();
        assert_eq!([tree.read("init/cgroup.procs"), tree.read("cgroup.subtree_control")], ["", "+memory"]);
    }
}
