//! Keeps this process responsive when pods use up the machine's memory.
//!
//! Under pressure the kernel evicts the pages of programs long before it kills anything. This process holds the API and the
//! eviction manager, so it must not wait for the disk to get its own code back; see also [`crate::program_pages`].

use std::fs;
use std::path::Path;

use super::cgroup::{Hierarchy, LEAF, number, write_file};

/// That of upstream's kubelet. Shims and containers set their own.
const OOM_SCORE_ADJ: &str = "-999";

/// Applies each protection that the machine permits. `reserve`: bytes that reclaim should leave to this process.
pub fn protect(reserve: u64) {
    if let Err(error) = fs::write("/proc/self/oom_score_adj", OOM_SCORE_ADJ) {
        tracing::debug!(%error, "failed to lower oom_score_adj");
    }
    let membership = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    if let (Ok(cgroups), Some(own)) =
        (Hierarchy::detect(), own_cgroup(&membership, std::os::unix::process::parent_id()))
    {
        protect_cgroup(&cgroups, own, reserve);
    }
}

/// The cgroup of this process if it is there for this process: a service whose main process it is, or a container's leaf.
fn own_cgroup(membership: &str, parent: u32) -> Option<&str> {
    let path = membership.lines().find_map(|line| line.strip_prefix("0::/"))?;
    (parent == 1 && (path == LEAF || path.ends_with(".service"))).then_some(path)
}

/// A cgroup's protection is limited by that of its ancestors, so theirs is raised too, and never lowered.
fn protect_cgroup(cgroups: &Hierarchy, path: &str, bytes: u64) {
    let Hierarchy::V2(root) = cgroups else { return };
    for cgroup in Path::new(path).ancestors().filter(|cgroup| !cgroup.as_os_str().is_empty()) {
        let file = root.join(cgroup).join("memory.min");
        if number(&file).is_ok_and(|current| current < bytes)
            && let Err(error) = write_file(&file, &bytes.to_string())
        {
            tracing::debug!(%error, file = %file.display(), "failed to protect this process from reclaim");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::cgroup::testing::FakeTree;
    use super::*;

    #[test]
    fn a_service_is_protected_with_its_slices_and_a_login_session_is_not() {
        assert_eq!(own_cgroup("0::/user.slice/session-1.scope\n", 1), None);
        assert_eq!(own_cgroup("0::/system.slice/ssh.service\n", 77), None);
        let own = own_cgroup("0::/a.slice/b.slice/c.service\n", 1).unwrap();
        let files = ["a.slice/memory.min", "a.slice/b.slice/memory.min", "a.slice/b.slice/c.service/memory.min"];
        let tree = FakeTree::v2(&[(files[0], "900"), (files[1], "0"), (files[2], "0")]);
        protect_cgroup(&tree.cgroups, own, 500);
        assert_eq!(files.map(|file| tree.read(file)), ["900", "500", "500"]);
    }
}
