//! Flags about what pods leave to the machine, and how long they get at its shutdown. Names are the kubelet's.

use std::path::Path;
use std::time::Duration;

use clap::{ArgAction, Args};
use coracle_apimachinery::quantity::Quantity;
use coracle_auth::component_config::duration;
use coracle_kubelet::config::CPU_PERIOD;
use coracle_kubelet::node::Machine;
use coracle_kubelet::node::reserves::{MemoryQos, Reserved, Reserves, SwapBehavior};
use coracle_kubelet::shutdown::GracePeriods;

use super::settings::Faults;

/// The largest value that the kernel accepts in `pids.max`.
const MAX_PIDS: i64 = 4 << 20;

/// Reserves, limits of processes, and grace periods at shutdown.
#[derive(Debug, Clone, Default, Args)]
pub struct NodeResourceArgs {
    /// Resources reserved for the operating system, such as "cpu=100m,memory=200Mi,ephemeral-storage=1Gi,pid=1000"
    /// (default: 64Mi plus 2% of memory, at most 1Gi; 10% of process IDs)
    #[arg(
        long,
        env = "CORACLE_SYSTEM_RESERVED",
        value_delimiter = ',',
        value_name = "NAME=AMOUNT",
        help_heading = "Node"
    )]
    pub system_reserved: Vec<String>,
    /// Resources reserved for Coracle, such as "cpu=100m,memory=200Mi" (default: 64Mi plus 4% of memory, at most 1Gi)
    #[arg(
        long,
        env = "CORACLE_KUBE_RESERVED",
        value_delimiter = ',',
        value_name = "NAME=AMOUNT",
        help_heading = "Node"
    )]
    pub kube_reserved: Vec<String>,
    /// Maximum number of processes and threads per pod; -1 sets no limit (default: half of the limit for all pods)
    #[arg(long, env = "CORACLE_POD_MAX_PIDS", allow_negative_numbers = true, value_name = "N", help_heading = "Node")]
    pub pod_max_pids: Option<i64>,
    /// Memory for the environments and Secret volumes of one namespace's pods (default: 1/128 of memory, at least 128Mi)
    #[arg(long, env = "CORACLE_NAMESPACE_MEMORY_SHARE", value_name = "QUANTITY", help_heading = "Node")]
    pub namespace_memory_share: Option<String>,
    /// Period in which the CPU limits of new pods are measured, from 1ms to 1s (default: 100ms)
    #[arg(long, env = "CORACLE_CPU_CFS_QUOTA_PERIOD", value_name = "DURATION", help_heading = "Node")]
    pub cpu_cfs_quota_period: Option<String>,
    /// Throttle a container at this fraction of the way from its memory request to its limit, such as 0.9; needs cgroup v2
    #[arg(long, env = "CORACLE_MEMORY_THROTTLING_FACTOR", value_name = "FACTOR", help_heading = "Node")]
    pub memory_throttling_factor: Option<String>,
    /// TieredReservation protects the memory that pods request from reclaim; needs cgroup v2 (default: None)
    #[arg(long, env = "CORACLE_MEMORY_RESERVATION_POLICY", value_name = "POLICY", help_heading = "Node")]
    pub memory_reservation_policy: Option<String>,
    /// LimitedSwap lets containers of Burstable pods swap in proportion to their memory requests; needs cgroup v2
    /// (default: NoSwap)
    #[arg(long, env = "CORACLE_MEMORY_SWAP", value_name = "BEHAVIOR", help_heading = "Node")]
    pub memory_swap: Option<String>,
    /// Kill only one process of a container that is out of memory, and not all of them (default: only with cgroup v1)
    #[arg(long, env = "CORACLE_SINGLE_PROCESS_OOM_KILL", value_parser = clap::builder::BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", action = ArgAction::Set, help_heading = "Node")]
    pub single_process_oom_kill: Option<bool>,
    /// Total time allowed for pods to stop when the machine shuts down (default: 30s)
    #[arg(long, env = "CORACLE_SHUTDOWN_GRACE_PERIOD", value_name = "DURATION", help_heading = "Node")]
    pub shutdown_grace_period: Option<String>,
    /// Final part of --shutdown-grace-period, reserved for critical pods (default: one third, at most 10s)
    #[arg(long, env = "CORACLE_SHUTDOWN_GRACE_PERIOD_CRITICAL_PODS", value_name = "DURATION", help_heading = "Node")]
    pub shutdown_grace_period_critical_pods: Option<String>,
    /// Watchdog device, such as /dev/watchdog, that lets pods with the annotation coracle.io/fence leave this node when
    /// it dies. While they run, it resets the machine if Coracle hangs
    #[arg(long, env = "CORACLE_FENCE_WATCHDOG", value_name = "DEVICE", help_heading = "Node")]
    pub fence_watchdog: Option<std::path::PathBuf>,
}

impl NodeResourceArgs {
    /// The reserves on the machine that holds `data_dir`; what is wrong is noted.
    pub(super) fn reserves(&self, data_dir: &Path, faults: &mut Faults) -> Reserves {
        let mut parse = |flag: &str, parts: &[String]| {
            let text = parts.join(",");
            faults.check(flag, &text, text.parse::<Reserved>()).unwrap_or_default()
        };
        let system = parse("system-reserved", &self.system_reserved);
        let kube = parse("kube-reserved", &self.kube_reserved);
        if let Some(limit) = self.pod_max_pids.filter(|limit| !(-1..=MAX_PIDS).contains(limit)) {
            faults.0.push(format!("--pod-max-pids {limit}: expected -1 for no limit, or a number up to {MAX_PIDS}"));
        }
        let namespace_memory_share = self
            .namespace_memory_share
            .as_ref()
            .and_then(|text| faults.check("namespace-memory-share", text, memory_share(text)));
        let memory_qos = self.memory_qos(faults);
        let swap = self.memory_swap.as_ref().and_then(|text| faults.check("memory-swap", text, swap_behavior(text)));
        let reserves = Reserves {
            system,
            kube,
            pod_max_pids: self.pod_max_pids,
            namespace_memory_share,
            memory_qos,
            swap_behavior: swap.unwrap_or_default(),
            single_process_oom_kill: self.single_process_oom_kill,
        };
        let existing = data_dir.ancestors().find(|folder| folder.exists()).unwrap_or(Path::new("."));
        if reserves != Reserves::default()
            && let Err(why) = reserves.check(&Machine::read_capacity(existing))
        {
            faults.0.push(format!("--system-reserved and --kube-reserved: {why}"));
        }
        reserves
    }

    fn memory_qos(&self, faults: &mut Faults) -> MemoryQos {
        let throttling_factor = self.memory_throttling_factor.as_ref().and_then(|text| {
            let factor = text.parse::<f64>().ok().filter(|factor| *factor > 0.0 && *factor <= 1.0);
            faults.check("memory-throttling-factor", text, factor.ok_or("expected a number above 0 and at most 1"))
        });
        let policy = self.memory_reservation_policy.as_deref().unwrap_or("None");
        let protects_requests = policy == "TieredReservation";
        if !protects_requests && policy != "None" {
            faults.0.push(format!("--memory-reservation-policy {policy:?}: expected None or TieredReservation"));
        }
        MemoryQos { throttling_factor, protects_requests }
    }

    /// The CPU bandwidth period in microseconds; what is wrong is noted.
    pub(super) fn cpu_period(&self, faults: &mut Faults) -> u64 {
        let given = self.cpu_cfs_quota_period.as_ref();
        given.and_then(|text| faults.check("cpu-cfs-quota-period", text, cpu_period(text))).unwrap_or(CPU_PERIOD)
    }

    /// The grace periods; what is wrong is noted.
    pub(super) fn grace_periods(&self, faults: &mut Faults) -> GracePeriods {
        let mut parse =
            |flag: &str, text: &Option<String>| text.as_ref().and_then(|text| faults.check(flag, text, duration(text)));
        let default = GracePeriods::default();
        let total = parse("shutdown-grace-period", &self.shutdown_grace_period);
        let total = total.unwrap_or(default.ordinary + default.critical);
        let critical = parse("shutdown-grace-period-critical-pods", &self.shutdown_grace_period_critical_pods);
        let critical = critical.unwrap_or(Duration::from_secs(total.as_secs() / 3).min(default.critical));
        if critical > total {
            faults.0.push(format!(
                "--shutdown-grace-period-critical-pods {critical:?}: expected at most --shutdown-grace-period, which is {total:?}"
            ));
        }
        GracePeriods { ordinary: total.saturating_sub(critical), critical }
    }
}

fn cpu_period(text: &str) -> Result<u64, &'static str> {
    let micros = u64::try_from(duration(text)?.as_micros()).ok();
    micros.filter(|micros| (1_000..=1_000_000).contains(micros)).ok_or("expected a duration from 1ms to 1s")
}

/// `kubelet-arg` may spell the value as a member of the kubelet's map `memorySwap`, in which it may be empty.
fn swap_behavior(text: &str) -> Result<SwapBehavior, &'static str> {
    match text.strip_prefix("swapBehavior=").unwrap_or(text) {
        "" | "NoSwap" => Ok(SwapBehavior::NoSwap),
        "LimitedSwap" => Ok(SwapBehavior::LimitedSwap),
        _ => Err("expected NoSwap or LimitedSwap"),
    }
}

fn memory_share(text: &str) -> Result<usize, &'static str> {
    let bytes = Quantity::parse(text).ok().map(|quantity| quantity.value()).filter(|bytes| *bytes >= 1 << 20);
    let bytes = bytes.ok_or("expected a quantity of at least 1Mi, such as 512Mi")?;
    Ok(usize::try_from(bytes).unwrap_or(usize::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_critical_pods_get_the_end_of_the_shutdown_grace_period() {
        let periods = |total: Option<&str>, critical: Option<&str>| {
            let args = NodeResourceArgs {
                shutdown_grace_period: total.map(str::to_owned),
                shutdown_grace_period_critical_pods: critical.map(str::to_owned),
                ..NodeResourceArgs::default()
            };
            let mut faults = Faults::default();
            let periods = args.grace_periods(&mut faults);
            faults.0.is_empty().then_some((periods.ordinary.as_secs(), periods.critical.as_secs()))
        };
        assert_eq!(periods(None, None), Some((20, 10)));
        assert_eq!(periods(Some("9s"), None), Some((6, 3)));
        assert_eq!(periods(Some("2m"), Some("30s")), Some((90, 30)));
        assert_eq!([periods(None, Some("1m")), periods(Some("soon"), None)], [None, None]);
    }

    #[test]
    fn a_cpu_period_is_one_that_the_kernel_takes() {
        let periods = ["10ms", "1s", "999us", "2s", "10"].map(|text| cpu_period(text).ok());
        assert_eq!(periods, [Some(10_000), Some(1_000_000), None, None, None]);
    }

    #[test]
    fn a_memory_share_is_a_quantity() {
        assert_eq!(["1Gi", "512", "1GB"].map(|text| memory_share(text).ok()), [Some(1 << 30), None, None]);
    }

    #[test]
    fn a_reserve_beyond_the_machine_is_refused() {
        let system_reserved = vec!["memory=1Pi".to_owned()];
        let args = NodeResourceArgs { system_reserved, pod_max_pids: Some(-2), ..NodeResourceArgs::default() };
        let mut faults = Faults::default();
        args.reserves(Path::new("/nowhere/data"), &mut faults);
        assert!(matches!(&faults.0[..], [pids, memory] if pids.contains("-2") && memory.contains("no memory")));
    }

    #[test]
    fn memory_qos_takes_a_fraction_and_a_known_policy() {
        let parse = |factor: &str, policy: &str| {
            let args = NodeResourceArgs {
                memory_throttling_factor: Some(factor.to_owned()),
                memory_reservation_policy: Some(policy.to_owned()),
                ..NodeResourceArgs::default()
            };
            let mut faults = Faults::default();
            let settings = args.memory_qos(&mut faults);
            faults.0.is_empty().then_some((settings.throttling_factor, settings.protects_requests))
        };
        assert_eq!(parse("0.9", "TieredReservation"), Some((Some(0.9), true)));
        assert_eq!(parse("1", "None"), Some((Some(1.0), false)));
        assert_eq!([parse("0", "None"), parse("1.1", "None"), parse("NaN", "None"), parse("1", "Hard")], [None; 4]);
    }
}
