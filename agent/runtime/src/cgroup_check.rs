//! What the machine's cgroups lack, with the consequence and the remedy.

use std::fs;
use std::io;
use std::path::Path;

use coracle_common::findings::Finding;

use super::cgroup::{Hierarchy, slices, subfolders};

const NO_MEMORY: &str = "the kernel's memory cgroup controller is off: containers with a memory limit do not start, \
                         and pods have no overall memory limit";
const ENABLE_MEMORY: &str = "append `cgroup_enable=memory cgroup_memory=1` to the kernel's command line (Raspberry Pi OS: the \
     one line of /boot/firmware/cmdline.txt, before Bookworm /boot/cmdline.txt), remove `cgroup_disable=memory` from it, and \
     reboot; inside a container, have its host delegate the controller";

/// Features of the machine that make a missing controller matter.
#[derive(Debug, Clone, Copy, Default)]
struct InUse {
    swap: bool,
    huge_pages: bool,
}

/// The controllers and features that this machine lacks. Reads only.
#[must_use]
pub fn missing_controllers() -> Vec<Finding> {
    missing_at("")
}

/// The same for what reaches the existing cgroup at `path`.
#[must_use]
pub fn missing_at(path: &str) -> Vec<Finding> {
    let Ok(cgroups) = Hierarchy::detect() else {
        let remedy = "mount them: `mount -t cgroup2 none /sys/fs/cgroup` (OpenRC: `rc-update add cgroups boot`)";
        return vec![Finding::blocking("no cgroups are mounted", remedy)];
    };
    // systemd enables a controller for a slice only once a limit needs it.
    let path = if slices::unit(path).is_some() { "" } else { path };
    let huge_pages = coracle_host::huge_pages::huge_pages().iter().any(|(_, bytes)| *bytes > 0);
    missing(&cgroups, path, InUse { swap: !super::swap::devices().is_empty(), huge_pages })
}

/// Makes a scratch cgroup in every hierarchy and removes it.
///
/// # Errors
/// No cgroups are mounted, or they cannot be written.
pub fn probe() -> io::Result<()> {
    let name = format!("coracle-probe-{:08x}", rand::random::<u32>());
    Hierarchy::detect()?.folders(&name).iter().try_for_each(|folder| {
        let result = fs::create_dir(folder).and_then(|()| fs::remove_dir(folder));
        result.map_err(|error| io::Error::new(error.kind(), format!("create {}: {error}", folder.display())))
    })
}

fn missing(cgroups: &Hierarchy, path: &str, in_use: InUse) -> Vec<Finding> {
    let v2 = cgroups.is_v2();
    let has = |controller: &str| match cgroups.folder(controller, path) {
        Some(folder) if v2 => {
            let list = fs::read_to_string(folder.join("cgroup.controllers")).unwrap_or_default();
            list.split_whitespace().any(|name| name == controller)
        }
        folder => folder.is_some(),
    };
    let lacks = |controller: &str, files| cgroups.folder(controller, path).is_some_and(|at| lacks_file(&at, files));
    let off = |controller: &str, option: &str, consequence: &str| {
        Finding::new(
            format!("the kernel's {controller} cgroup controller is off: {consequence}"),
            format!(
                "remove `cgroup_disable={controller}` from the kernel's command line, or use a kernel with {option}; inside a \
                 container, have its host delegate the controller"
            ),
        )
    };
    let swap = if v2 { ["memory.max", "memory.swap.max"] } else { ["memory.stat", "memory.memsw.limit_in_bytes"] };
    let quota = if v2 { ["cpu.weight", "cpu.max"] } else { ["cpu.shares", "cpu.cfs_quota_us"] };
    let mut found = Vec::new();
    if !has("memory") {
        found.push(Finding::new(NO_MEMORY, ENABLE_MEMORY));
    } else if in_use.swap && lacks("memory", swap) {
        found.push(Finding::new(
            "the kernel does not account swap: containers can use swap beyond their memory limits",
            "append `swapaccount=1` to the kernel's command line and reboot, or turn swap off",
        ));
    }
    if !has("cpu") {
        let consequence = "containers with a CPU limit do not start, and CPU requests have no effect";
        found.push(off("cpu", "CONFIG_FAIR_GROUP_SCHED", consequence));
    } else if lacks("cpu", quota) {
        found.push(Finding::new(
            "the kernel has no CPU bandwidth control: containers with a CPU limit do not start",
            "use a kernel with CONFIG_CFS_BANDWIDTH, or remove the CPU limits",
        ));
    }
    if !v2 && !has("cpuacct") {
        found.push(off("cpuacct", "CONFIG_CGROUP_CPUACCT", "the CPU usage of pods reads as zero"));
    }
    if !has("pids") {
        found.push(off("pids", "CONFIG_CGROUP_PIDS", "pods can start any number of processes, despite --pod-max-pids"));
    }
    if in_use.huge_pages && !has("hugetlb") {
        found.push(off("hugetlb", "CONFIG_CGROUP_HUGETLB", "containers with a limit of huge pages do not start"));
    }
    found
}

/// Whether a cgroup with the controller's `usual` file has no `optional` one. The root of version 2 has neither, so its children count.
fn lacks_file(folder: &Path, [usual, optional]: [&str; 2]) -> bool {
    let mut candidates = std::iter::once(folder.to_owned()).chain(subfolders(folder));
    candidates.find(|at| at.join(usual).exists()).is_some_and(|at| !at.join(optional).exists())
}

#[cfg(test)]
mod tests {
    use super::super::cgroup::testing::FakeTree;
    use super::*;

    #[test]
    fn a_raspberry_pi_gets_the_line_for_its_cmdline() {
        let v2 = FakeTree::v2(&[("cgroup.controllers", "cpuset cpu io pids\n")]);
        for tree in [v2, FakeTree::v1(&["cpu", "cpuacct", "pids"], &[])] {
            let [finding] = &missing(&tree.cgroups, "", InUse::default())[..] else { panic!("{:?}", tree.cgroups) };
            assert!(!finding.blocking && finding.what.contains("memory cgroup"));
            assert!(finding.remedy.contains("cgroup_enable=memory") && finding.remedy.contains("cmdline.txt"));
        }
    }

    #[test]
    fn features_of_controllers_are_reported_where_they_matter() {
        let files = [("cgroup.controllers", "cpu memory pids\n"), ("a/cpu.weight", ""), ("a/memory.max", "")];
        let tree = FakeTree::v2(&files);
        let found = |in_use| missing(&tree.cgroups, "", in_use).into_iter().map(|one| one.what).collect::<Vec<_>>();
        assert!(matches!(&found(InUse::default())[..], [only] if only.contains("bandwidth")));
        tree.write("a/cpu.max", "");
        assert!(found(InUse::default()).is_empty());
        let all = found(InUse { swap: true, huge_pages: true });
        assert!(matches!(&all[..], [swap, huge] if swap.contains("swap") && huge.contains("hugetlb")), "{all:?}");
    }
}
