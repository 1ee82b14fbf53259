//! The limits of the cgroup that holds all pods, and how much of its memory is left.

use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};

use coracle_apimachinery::ordering::Gather;
use coracle_common::findings::{Code, Finding, Findings};
use coracle_runtime::cgroup::Hierarchy;
use coracle_runtime::{LinuxContainerResources, qos};
use nix::sys::inotify::AddWatchFlags;
use tokio::io::unix::AsyncFd;

use super::signals::{Observation, Signal};
use crate::AgentConfig;
use crate::node::Machine;

const FINDING: Code = Code::PodCeiling;

/// The cgroup `kubepods` with its limits.
pub struct Ceiling {
    cgroups: Hierarchy,
    path: String,
    /// Bytes of the machine.
    capacity: u64,
    /// Bytes that the reserves leave.
    wanted: u64,
    /// The limit in force. It is higher than `wanted` while that would kill pods that were running before.
    enforced: AtomicU64,
    /// Bytes above the working set that keep the pods clear of both eviction and the kernel.
    margin: u64,
    /// The administrator chose the reserve, so pods are evicted until it is free.
    evicts_to_fit: bool,
    findings: Findings,
}

impl Ceiling {
    /// Limits the existing cgroup at `path`, as far as the kernel has the controllers.
    pub fn enforce(cgroups: Hierarchy, path: String, config: &AgentConfig, machine: &Machine) -> Self {
        let share = config.reserves.pod_share(machine);
        let bytes = |amount: i64| u64::try_from(amount).unwrap_or(0);
        let (capacity, wanted) = (bytes(machine.memory), bytes(share.memory - machine.huge_page_bytes()));
        let margin = config.eviction.amount(Signal::Memory, capacity).max(32 << 20).saturating_mul(2);
        let needed = cgroups.working_set(&path).filter(|_| !cgroups.pids(&path).is_empty());
        // The previous limit bounds it, so that restarts cannot raise it step by step.
        let previous = cgroups.memory_limit(&path).unwrap_or(capacity);
        let enforced = needed.map_or(0, |used| used.saturating_add(margin).min(previous)).max(wanted);
        let (evicts_to_fit, findings) = (config.reserves.names_memory(), config.findings.clone());
        let ceiling =
            Self { cgroups, path, capacity, wanted, enforced: enforced.into(), margin, evicts_to_fit, findings };
        let huge_pages = machine.huge_pages.iter().map(|(size, all)| (qos::huge_page_size(size), bytes(*all)));
        let others = LinuxContainerResources {
            cpu_shares: Some(qos::shares(share.milli_cpu)),
            pids_limit: Some(share.pids),
            hugepage_limits: huge_pages.gather(),
            ..Default::default()
        };
        ceiling.limit(enforced, others);
        ceiling
    }

    /// What is left of the pods' memory; `None` without the memory controller. Lowers a raised limit as soon as the pods fit.
    pub fn observe(&self) -> Option<Observation> {
        let used = self.cgroups.working_set(&self.path)?;
        let room = if self.evicts_to_fit { self.margin / 2 } else { self.margin };
        if self.enforced.load(Ordering::Relaxed) > self.wanted && used.saturating_add(room) <= self.wanted {
            self.limit(self.wanted, LinuxContainerResources::default());
        }
        let limit = if self.evicts_to_fit { self.wanted } else { self.enforced.load(Ordering::Relaxed) };
        Some(Observation { available: limit.saturating_sub(used), capacity: self.capacity })
    }

    /// Becomes readable when the pods reach the limit; cgroup v2 only.
    pub fn events(&self) -> Option<AsyncFd<OwnedFd>> {
        coracle_common::files::watch(&self.cgroups.memory_events(&self.path)?, AddWatchFlags::IN_MODIFY).ok()
    }

    fn apply(&self, resources: &LinuxContainerResources) -> std::io::Result<()> {
        self.cgroups.apply_supported(&self.path, resources)?;
        // It is the instance's cgroup that competes with the machine's services, as upstream's `kubepods` does.
        match (self.path.rsplit_once('/'), resources.cpu_shares) {
            (Some((instance, _)), Some(shares)) => self.cgroups.ensure_shares(instance, shares),
            _ => Ok(()),
        }
    }

    fn limit(&self, memory: u64, others: LinuxContainerResources) {
        self.enforced.store(memory, Ordering::Relaxed);
        let resources = LinuxContainerResources { memory_limit_in_bytes: i64::try_from(memory).ok(), ..others };
        let finding = match self.apply(&resources) {
            Err(error) => Some(Finding::new(
                format!("the overall resource limits for pods are not enforced: {error}"),
                "check --system-reserved and --kube-reserved, and restart Coracle",
            )),
            Ok(()) if memory > self.wanted => Some(Finding::new(
                format!(
                    "running pods need more than the {}Mi of memory left after reservations; the limit stays at {}Mi until they use less",
                    self.wanted >> 20,
                    memory >> 20
                ),
                "move pods to another node before the next reboot, or lower --system-reserved and --kube-reserved",
            )),
            Ok(()) => None,
        };
        self.findings.set(FINDING, finding);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_runtime::cgroup::testing::FakeTree;

    const MIB: u64 = 1 << 20;

    /// A machine of 1,000 MiB, of which the default reserves leave 812.
    fn start(tree: &FakeTree, config: &AgentConfig) -> Ceiling {
        let mut machine = Machine::default();
        (machine.memory, machine.pids) = (1000 << 20, 10_000);
        Ceiling::enforce(tree.cgroups.clone(), "pods".to_owned(), config, &machine)
    }

    fn tree(used: u64) -> FakeTree {
        let used = (used * MIB).to_string();
        let files = [("pods/memory.current", &*used), ("pods/memory.max", "max"), ("pods/pids.max", "max")];
        let tree = FakeTree::v2(&files);
        tree.write("pods/p/cgroup.procs", "7");
        tree
    }

    fn limit(tree: &FakeTree) -> u64 {
        tree.read("pods/memory.max").parse::<u64>().unwrap() / MIB
    }

    #[test]
    fn pods_together_leave_the_reserves() {
        let (tree, config) = (tree(12), AgentConfig::new("/data".into(), "n".into()));
        let ceiling = start(&tree, &config);
        assert_eq!((limit(&tree), &*tree.read("pods/pids.max")), (812, "9000"));
        assert_eq!(ceiling.observe().unwrap().available, 800 * MIB);
        tree.write("pods/memory.current", &(750 * MIB).to_string());
        let shortages = config.eviction.met(&[(Signal::PodsMemory, ceiling.observe().unwrap())].into());
        assert_eq!(shortages.iter().map(|one| one.available).collect::<Vec<_>>(), [62 * MIB]);
    }

    #[test]
    fn pods_together_weigh_as_much_as_their_processors_and_have_the_huge_pages() {
        let files = ["top/cpu.weight", "top/pods/cpu.weight", "top/pods/hugetlb.2MB.max"];
        let tree = FakeTree::v2(&files.map(|file| (file, "")));
        let mut config = AgentConfig::new("/data".into(), "n".into());
        config.reserves.system = "cpu=1".parse().unwrap();
        let mut machine = Machine::default();
        machine.cpus = 5;
        machine.huge_pages = vec![("2Mi".to_owned(), 4 << 20)];
        Ceiling::enforce(tree.cgroups.clone(), "top/pods".to_owned(), &config, &machine);
        assert_eq!(files.map(|file| tree.read(file)), ["157", "157", "4194304"]);
    }

    #[test]
    fn default_reserves_do_not_end_pods_that_ran_before_them() {
        let (tree, config) = (tree(790), AgentConfig::new("/data".into(), "n".into()));
        let ceiling = start(&tree, &config);
        assert_eq!((limit(&tree), ceiling.observe().unwrap().available), (990, 200 * MIB));
        assert_eq!(config.findings.list().len(), 1);
        tree.write("pods/memory.current", &(880 * MIB).to_string());
        let ceiling = start(&tree, &config);
        assert_eq!(limit(&tree), 990, "a restart does not raise it further");
        tree.write("pods/memory.current", &(500 * MIB).to_string());
        ceiling.observe().unwrap();
        assert_eq!((limit(&tree), config.findings.list().len()), (812, 0));
    }

    #[test]
    fn a_chosen_reserve_is_reached_by_eviction_and_not_by_the_kernel() {
        let (tree, mut config) = (tree(600), AgentConfig::new("/data".into(), "n".into()));
        config.reserves.system = "memory=500Mi".parse().unwrap();
        let available = start(&tree, &config).observe().unwrap().available;
        assert_eq!((available, limit(&tree)), (0, 800));
    }

    #[test]
    fn without_controllers_there_is_no_signal() {
        let (tree, config) = (FakeTree::v2(&[("pods/cgroup.procs", "")]), AgentConfig::new("/d".into(), "n".into()));
        assert_eq!((start(&tree, &config).observe(), config.findings.list()), (None, Vec::new()));
    }
}
