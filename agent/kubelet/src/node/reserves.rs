//! What the node keeps from pods, and what is left for them (upstream's "node allocatable").
//!
//! Pods together are limited to the capacity less both reserves. Less the eviction threshold too, that is `status.allocatable`.

use coracle_apimachinery::quantity::Quantity;
pub use coracle_runtime::memory_qos::MemoryQos;

use super::Machine;

/// The part of each default memory reserve that does not depend on the machine, and the largest default.
const BASE_MEMORY: i64 = 64 << 20;
const MAX_MEMORY: i64 = 1 << 30;
/// Reserves that leave pods less are refused.
const MIN_POD_MEMORY: i64 = 32 << 20;
/// Process ids that the system keeps by default at least.
const MIN_PIDS: i64 = 500;

/// `--system-reserved` or `--kube-reserved`. A resource that is not named has its default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reserved {
    milli_cpu: Option<i64>,
    memory: Option<i64>,
    storage: Option<i64>,
    pids: Option<i64>,
}

impl std::str::FromStr for Reserved {
    type Err = String;

    /// `cpu=100m,memory=200Mi,ephemeral-storage=1Gi,pid=1000`
    fn from_str(text: &str) -> Result<Self, String> {
        let mut reserved = Self::default();
        for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            let (name, value) =
                part.split_once('=').ok_or_else(|| format!("{part:?}: expected NAME=AMOUNT, such as memory=200Mi"))?;
            let amount = Quantity::parse(value.trim()).ok().filter(|amount| amount.nanos() >= 0);
            let amount = amount.ok_or_else(|| format!("{part:?}: expected an amount of 0 or more, such as 200Mi"))?;
            match name.trim() {
                "cpu" => reserved.milli_cpu = Some(amount.milli_value()),
                "memory" => reserved.memory = Some(amount.value()),
                "ephemeral-storage" => reserved.storage = Some(amount.value()),
                "pid" => reserved.pids = Some(amount.value()),
                other => {
                    return Err(format!(
                        "cannot reserve {other:?}; expected one of cpu, memory, ephemeral-storage, pid"
                    ));
                }
            }
        }
        Ok(reserved)
    }
}

/// `--memory-swap`, which is the kubelet's `memorySwap.swapBehavior`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SwapBehavior {
    /// No container swaps.
    #[default]
    NoSwap,
    /// Containers of Burstable pods swap in proportion to their memory requests.
    LimitedSwap,
}

/// The settings that divide the machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reserves {
    /// For the operating system.
    pub system: Reserved,
    /// For this process and the shims.
    pub kube: Reserved,
    /// Processes and threads of one pod; negative or 0: no limit of its own; `None`: [`Reserves::pod_pids`] decides.
    pub pod_max_pids: Option<i64>,
    /// `--namespace-memory-share`, in bytes.
    pub namespace_memory_share: Option<usize>,
    /// How the memory of pods is protected and throttled.
    pub memory_qos: MemoryQos,
    /// Which containers may swap.
    pub swap_behavior: SwapBehavior,
    /// Whether the kernel kills only one process of a container that is out of memory. By default it does so only with cgroup v1.
    pub single_process_oom_kill: Option<bool>,
}

/// What all pods together may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PodShare {
    /// Thousandths of a CPU.
    pub milli_cpu: i64,
    /// Bytes.
    pub memory: i64,
    /// Bytes.
    pub storage: i64,
    /// Processes and threads.
    pub pids: i64,
}

impl Reserves {
    /// The capacity less both reserves.
    #[must_use]
    pub fn pod_share(&self, machine: &Machine) -> PodShare {
        let less = |capacity: i64, system: Option<i64>, kube: Option<i64>| {
            capacity.saturating_sub(system.unwrap_or(0)).saturating_sub(kube.unwrap_or(0)).max(0)
        };
        let (system, kube) = (&self.system, &self.kube);
        let system_memory = system.memory.unwrap_or_else(|| default_memory(machine, 2));
        let system_pids = system.pids.unwrap_or_else(|| (machine.pids / 10).max(MIN_PIDS).min(machine.pids / 2));
        PodShare {
            milli_cpu: less(machine.cpus * 1000, system.milli_cpu, kube.milli_cpu),
            memory: less(machine.memory, Some(system_memory), Some(self.kube_memory(machine))),
            storage: less(machine.storage, system.storage, kube.storage),
            pids: less(machine.pids, Some(system_pids), kube.pids),
        }
    }

    /// Bytes that are reserved for this process and the shims.
    #[must_use]
    pub fn kube_memory(&self, machine: &Machine) -> i64 {
        self.kube.memory.unwrap_or_else(|| default_memory(machine, 4))
    }

    /// Whether the administrator has chosen the memory of a reserve.
    #[must_use]
    pub fn names_memory(&self) -> bool {
        self.system.memory.or(self.kube.memory).is_some()
    }

    /// Whether the cgroups of a container depend on its memory request.
    #[must_use]
    pub fn follows_memory_requests(&self) -> bool {
        self.memory_qos.is_enabled() || self.swap_behavior == SwapBehavior::LimitedSwap
    }

    /// The limit of one pod. By default it leaves half of the pods' share to the others.
    #[must_use]
    pub fn pod_pids(&self, machine: &Machine) -> i64 {
        self.pod_max_pids.unwrap_or_else(|| self.pod_share(machine).pids / 2)
    }

    /// Checks that the named reserves leave something to pods.
    ///
    /// # Errors
    /// The resource that they use up, with its capacity.
    pub fn check(&self, machine: &Machine) -> Result<(), String> {
        let (left, unreserved) = (self.pod_share(machine), Self::default().pod_share(machine));
        let resources = [
            ("cpu", left.milli_cpu, unreserved.milli_cpu, 1, machine.cpus.to_string()),
            ("memory", left.memory, unreserved.memory, MIN_POD_MEMORY, format!("{}Mi", machine.memory >> 20)),
            ("ephemeral-storage", left.storage, unreserved.storage, 1, format!("{}Mi", machine.storage >> 20)),
            ("pid", left.pids, unreserved.pids, 1, machine.pids.to_string()),
        ];
        match resources.into_iter().find(|(_, left, unreserved, least, _)| left < least && left < unreserved) {
            Some((name, .., capacity)) => {
                Err(format!("the reservations leave no {name} for pods; this machine has {capacity}"))
            }
            None => Ok(()),
        }
    }
}

/// Never more than a fifth of a very small machine.
fn default_memory(machine: &Machine, percent: i64) -> i64 {
    let bytes = (BASE_MEMORY + machine.memory / 100 * percent).min(MAX_MEMORY).min(machine.memory / 5);
    bytes >> 20 << 20
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::AgentConfig;

    fn machine(mebibytes: i64, pids: i64) -> Machine {
        let mut machine = Machine::default();
        (machine.cpus, machine.memory, machine.storage, machine.pids) = (2, mebibytes << 20, 100 << 30, pids);
        machine
    }

    #[test]
    fn the_defaults_suit_512_mb_and_scale() {
        let shown = |mebibytes, pids| {
            let (reserves, machine) = (Reserves::default(), machine(mebibytes, pids));
            let share = reserves.pod_share(&machine);
            (share.memory >> 20, share.pids, reserves.pod_pids(&machine))
        };
        assert_eq!(shown(470, 3600), (315, 3100, 1550));
        assert_eq!(shown(4000, 30_000), (3632, 27_000, 13_500));
        assert_eq!(shown(65_536, 500_000), (63_488, 450_000, 225_000));
    }

    #[test]
    fn allocatable_is_the_capacity_less_reserves_thresholds_and_huge_pages() {
        let mut config = AgentConfig::new("/data".into(), "n".into());
        config.reserves.system = "cpu=200m, memory=1Gi,ephemeral-storage=10Gi".parse().unwrap();
        config.reserves.kube = "cpu=0.3,memory=0".parse().unwrap();
        config.eviction = "memory.available<512Mi,nodefs.available<10%".parse().unwrap();
        let mut machine = machine(4096, 1000);
        machine.huge_pages = vec![("2Mi".to_owned(), 512 << 20)];
        let allocatable = machine.allocatable(&config);
        let of = |name: &str| Quantity::from(&allocatable[name]);
        assert_eq!((of("cpu").milli_value(), of("memory").value()), (1500, 2 << 30));
        assert_eq!(of("ephemeral-storage").value(), 80 << 30);
    }

    #[test]
    fn reserves_that_cannot_work_are_refused() {
        for bad in ["memory", "memory=", "memory=-1", "memory=1GB", "pids=1"] {
            assert!(bad.parse::<Reserved>().is_err(), "{bad}");
        }
        for (text, name) in [("cpu=2", "cpu"), ("memory=400Mi", "memory"), ("pid=8Ei", "pid")] {
            let reserves = Reserves { kube: text.parse().unwrap(), ..Reserves::default() };
            assert!(reserves.check(&machine(470, 3600)).unwrap_err().contains(name), "{text}");
        }
        assert_eq!(Reserves::default().check(&Machine::default()), Ok(()));
    }
}
