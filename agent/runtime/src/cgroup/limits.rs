//! Limits as writes to a cgroup's files, on kernels that may lack a controller or one of its features.

use std::io;

use super::weight::Scale;
use super::{Hierarchy, number, slices, write_file};
use crate::LinuxContainerResources;

/// One file to write.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Write {
    controller: &'static str,
    file: String,
    value: String,
    /// The limit of the container that depends on the file. Weights, "no limit" and swap settings have none.
    enforces: Option<&'static str>,
}

impl Hierarchy {
    /// Writes the limits of a container.
    ///
    /// # Errors
    /// [`io::ErrorKind::Unsupported`] for a limit that the kernel cannot enforce; nothing is written then.
    pub fn apply(&self, path: &str, resources: &LinuxContainerResources) -> io::Result<()> {
        match self.unenforceable(path, resources) {
            Some(reason) => Err(io::Error::new(io::ErrorKind::Unsupported, reason)),
            None => self.perform_all(path, &plan(self.is_v2(), Scale::Quadratic, resources)),
        }
    }

    /// Writes those limits of a pod, or of a cgroup above the pods, that the kernel has files for. A [slice](slices) is started with
    /// them, which blocks.
    pub fn apply_supported(&self, path: &str, resources: &LinuxContainerResources) -> io::Result<()> {
        let mut writes = plan(self.is_v2(), Scale::Linear, resources);
        if let Some(unit) = slices::unit(path) {
            slices::start(unit, self.is_v2(), resources)?;
            // systemd manages only some hierarchies of version 1.
            if !self.is_v2() {
                self.create(path, true)?;
            }
            // This is the only controller in use for which systemd has no properties, and whose files it leaves alone.
            writes.retain(|write| write.controller == "hugetlb");
        }
        self.perform_all(path, &writes)
    }

    /// Gives CPU shares to a cgroup above the pods, unless it has them or is gone. Blocks for a slice.
    pub fn ensure_shares(&self, path: &str, shares: u64) -> io::Result<()> {
        let Some(folder) = self.folder("cpu", path) else { return Ok(()) };
        let (file, wanted) = cpu_weight(self.is_v2(), Scale::Linear, shares);
        if !folder.is_dir() || number(&folder.join(file)).is_ok_and(|present| present == wanted) {
            return Ok(());
        }
        self.apply_supported(path, &LinuxContainerResources { cpu_shares: Some(shares), ..Default::default() })
    }

    fn perform_all(&self, path: &str, writes: &[Write]) -> io::Result<()> {
        let _timer = super::metrics::time("update");
        for write in writes {
            let result = self.perform(path, write);
            // Version 1 keeps the limit of memory at or below that of memory and swap, so a larger one follows the latter.
            match writes.iter().find(|other| other.file == V1_MEMORY_AND_SWAP) {
                Some(both) if result.is_err() && write.file == V1_MEMORY => {
                    self.perform(path, both)?;
                    self.perform(path, write)?;
                }
                _ => result?,
            }
        }
        Ok(())
    }

    /// Why a cgroup with the controllers of the one at `path` cannot have these limits.
    pub fn unenforceable(&self, path: &str, resources: &LinuxContainerResources) -> Option<String> {
        plan(self.is_v2(), Scale::Quadratic, resources).into_iter().find_map(|write| {
            let (limit, file) = (write.enforces?, &write.file);
            (!self.has_file(write.controller, path, file)).then(|| {
                format!(
                    "the {limit} cannot be enforced: the cgroups of this node have no {file}; remove the limit, or see \
                     `coracle status` for how to enable the {} controller",
                    write.controller
                )
            })
        })
    }

    fn perform(&self, path: &str, write: &Write) -> io::Result<()> {
        let Some(folder) = self.folder(write.controller, path) else { return Ok(()) };
        let file = folder.join(&write.file);
        match write_file(&file, &write.value) {
            Err(error) if error.kind() != io::ErrorKind::NotFound || !folder.is_dir() => {
                Err(io::Error::new(error.kind(), format!("write {:?} to {}: {error}", write.value, file.display())))
            }
            _ => Ok(()),
        }
    }
}

const V1_MEMORY: &str = "memory.limit_in_bytes";
const V1_MEMORY_AND_SWAP: &str = "memory.memsw.limit_in_bytes";

/// Which files to write for these limits.
fn plan(v2: bool, scale: Scale, resources: &LinuxContainerResources) -> Vec<Write> {
    let mut writes = Vec::new();
    let mut add = |controller, file: &str, value: String, enforces| {
        writes.push(Write { controller, file: file.to_owned(), value, enforces });
    };
    let r = resources;
    if let Some(shares) = r.cpu_shares.filter(|shares| *shares > 0) {
        let (file, value) = cpu_weight(v2, scale, shares);
        add("cpu", file, value.to_string(), None);
    }
    let (quota, period) = (r.cpu_quota.filter(|quota| *quota != 0), r.cpu_period.filter(|period| *period > 0));
    let cpu_limit = quota.filter(|quota| *quota > 0).map(|_| "CPU limit");
    if v2 {
        if quota.is_some() || period.is_some() {
            let value = format!("{} {}", or_max(quota.unwrap_or(-1)), period.unwrap_or(100_000));
            add("cpu", "cpu.max", value, cpu_limit);
        }
    } else {
        if let Some(period) = period {
            add("cpu", "cpu.cfs_period_us", period.to_string(), None);
        }
        if let Some(quota) = quota {
            add("cpu", "cpu.cfs_quota_us", quota.to_string(), cpu_limit);
        }
    }
    if let Some(limit) = r.memory_limit_in_bytes.filter(|limit| *limit != 0) {
        let (file, value) = if v2 { ("memory.max", or_max(limit)) } else { (V1_MEMORY, limit.to_string()) };
        add("memory", file, value, (limit > 0).then_some("memory limit"));
    }
    if let Some(both) = r.memory_swap_limit_in_bytes.filter(|limit| *limit != 0) {
        if !v2 {
            add("memory", V1_MEMORY_AND_SWAP, both.to_string(), None);
        } else if !r.unified.contains_key("memory.swap.max") {
            let swap = if both < 0 { both } else { (both - r.memory_limit_in_bytes.unwrap_or(0).max(0)).max(0) };
            add("memory", "memory.swap.max", or_max(swap), None);
        }
    }
    if let Some(limit) = r.pids_limit.filter(|limit| *limit != 0) {
        add("pids", "pids.max", or_max(limit), (limit > 0).then_some("process limit"));
    }
    for (file, value) in [("cpuset.cpus", &r.cpuset_cpus), ("cpuset.mems", &r.cpuset_mems)] {
        if !value.is_empty() {
            add("cpuset", file, value.clone(), Some("cpuset"));
        }
    }
    for (size, limit) in &r.hugepage_limits {
        let suffix = if v2 { "max" } else { "limit_in_bytes" };
        let enforces = (*limit > 0).then_some("huge page limit");
        add("hugetlb", &format!("hugetlb.{size}.{suffix}"), limit.to_string(), enforces);
        // With a limit on reservations (Linux 5.7), `mmap` fails and programs can fall back. The other one ends them with SIGBUS.
        add("hugetlb", &format!("hugetlb.{size}.rsvd.{suffix}"), limit.to_string(), None);
    }
    for (file, value) in r.unified.iter().filter(|(file, _)| v2 && !file.contains('/')) {
        add("unified", file, value.clone(), None);
    }
    writes
}

fn or_max(value: i64) -> String {
    if value < 0 { "max".to_owned() } else { value.to_string() }
}

/// The file for CPU shares, and its value.
fn cpu_weight(v2: bool, scale: Scale, shares: u64) -> (&'static str, u64) {
    if v2 { ("cpu.weight", scale.weight(shares)) } else { ("cpu.shares", shares) }
}

#[cfg(test)]
mod tests {
    use super::super::testing::FakeTree;
    use super::*;
    use crate::qos;
    use serde_json::{Value, json};

    fn of_container(resources: Value) -> LinuxContainerResources {
        let pod = json!({"spec": {"containers": [{"name": "c", "resources": resources}]}});
        let pod: k8s_openapi::api::core::v1::Pod = serde_json::from_value(pod).unwrap();
        qos::container_resources(&pod, &pod.spec.as_ref().unwrap().containers[0], 1 << 30, qos::CPU_PERIOD)
    }

    #[test]
    fn without_a_controller_only_its_limits_are_refused() {
        let trees = [FakeTree::v2(&[("c/cpu.weight", "")]), FakeTree::v1(&["cpu"], &[("cpu/c/cpu.shares", "")])];
        for tree in trees {
            let requests = of_container(json!({"requests": {"cpu": "1", "memory": "1Gi"}}));
            tree.cgroups.apply("c", &requests).unwrap();
            for (name, word) in [("memory", "memory limit"), ("cpu", "CPU limit"), ("hugepages-2Mi", "huge page limit")]
            {
                let limited = of_container(json!({"limits": {name: "2Mi"}}));
                let error = tree.cgroups.apply("c", &limited).unwrap_err().to_string();
                assert!(error.contains(word) && error.contains("cannot be enforced"), "{error}");
                tree.cgroups.apply_supported("c", &limited).unwrap();
            }
            let folder = tree.cgroups.folder("cpu", "c").unwrap();
            assert_eq!(std::fs::read_dir(folder).unwrap().count(), 1, "cgroupfs refuses to create files");
        }
    }

    #[test]
    fn a_container_of_version_2_does_not_swap_and_is_killed_as_a_whole() {
        let tree = FakeTree::v2(&[("c/memory.max", ""), ("c/memory.swap.max", "max"), ("c/memory.oom.group", "0")]);
        let resized = LinuxContainerResources { memory_swap_limit_in_bytes: Some(-1), ..of_container(json!({})) };
        tree.cgroups.apply("c", &resized).unwrap();
        let shown = ["c/memory.max", "c/memory.swap.max", "c/memory.oom.group"].map(|file| tree.read(file));
        assert_eq!(shown, ["max", "0", "1"]);
    }

    #[test]
    fn limits_become_files() {
        let resources = LinuxContainerResources {
            cpu_shares: Some(1024),
            cpu_quota: Some(50_000),
            cpu_period: Some(100_000),
            memory_limit_in_bytes: Some(1 << 20),
            memory_swap_limit_in_bytes: Some(1 << 20),
            pids_limit: Some(-1),
            hugepage_limits: [("2MB".to_owned(), 4 << 20)].into(),
            unified: [("memory.high".to_owned(), "5".to_owned())].into(),
            ..Default::default()
        };
        let shown = |v2| {
            plan(v2, Scale::Linear, &resources).iter().map(|w| format!("{}={}", w.file, w.value)).collect::<Vec<_>>()
        };
        assert_eq!(
            shown(true),
            [
                "cpu.weight=39",
                "cpu.max=50000 100000",
                "memory.max=1048576",
                "memory.swap.max=0",
                "pids.max=max",
                "hugetlb.2MB.max=4194304",
                "hugetlb.2MB.rsvd.max=4194304",
                "memory.high=5"
            ]
        );
        assert_eq!(
            shown(false),
            [
                "cpu.shares=1024",
                "cpu.cfs_period_us=100000",
                "cpu.cfs_quota_us=50000",
                "memory.limit_in_bytes=1048576",
                "memory.memsw.limit_in_bytes=1048576",
                "pids.max=max",
                "hugetlb.2MB.limit_in_bytes=4194304",
                "hugetlb.2MB.rsvd.limit_in_bytes=4194304"
            ]
        );
        assert!(plan(true, Scale::Linear, &LinuxContainerResources::default()).is_empty());
    }
}
