//! What requests, limits and quality of service mean for cgroups (upstream's `pkg/kubelet/qos` and `cm/helpers_linux.go`).

use std::collections::BTreeMap;

use coracle_apimachinery::ordering::Gather;
use coracle_apimachinery::qos::QosClass;
use coracle_apimachinery::quantity::Quantity;
use coracle_apimachinery::resource::{PodResources, Requirements, is_huge_pages};
use coracle_common::pod::containers;
use k8s_openapi::api::core::v1::{Container, Pod};

use crate::{LinuxContainerResources, LinuxPodSandboxConfig};

/// Microseconds of a CPU bandwidth period, by default.
pub const CPU_PERIOD: u64 = 100_000;
const MIN_SHARES: i64 = 2;
const MAX_SHARES: i64 = 262_144;
const MIN_QUOTA: i64 = 1_000;
/// The kernel refuses more than 2^44 - 1 microseconds. Whole seconds leave room for a runtime that rounds up to a percent.
const MAX_QUOTA: i64 = (1 << 44) / 1_000_000 * 1_000_000;
/// With cgroup v2, whether the kernel kills all processes of a container that is out of memory.
pub const OOM_GROUP: &str = "memory.oom.group";
/// With cgroup v2, the bytes of swap that a container may use.
pub const SWAP_MAX: &str = "memory.swap.max";
/// By default the kernel kills a container as a whole, and none swaps (upstream's `NoSwap`).
const UNIFIED: [(&str, &str); 2] = [(OOM_GROUP, "1"), (SWAP_MAX, "0")];

/// The pod's class: what the API has written down, and what follows from the specification before that.
pub fn class(pod: &Pod) -> QosClass {
    let known = pod.status.as_ref().and_then(|status| QosClass::parse(status.qos_class.as_deref()?));
    known.unwrap_or_else(|| QosClass::of(&resources(pod)))
}

/// What the specification says, with the defaults that a pod from a file lacks.
pub fn resources(pod: &Pod) -> PodResources {
    PodResources::from_spec(containers::spec(pod)).with_defaults()
}

/// The pod's cgroup below the instance's: `kubepods/<qos>/pod<uid>`.
pub fn cgroup_parent(root: &str, pod: &Pod) -> String {
    let uid = containers::uid(pod);
    match class(pod) {
        QosClass::Guaranteed => format!("{root}/kubepods/pod{uid}"),
        QosClass::Burstable => format!("{root}/kubepods/burstable/pod{uid}"),
        QosClass::BestEffort => format!("{root}/kubepods/besteffort/pod{uid}"),
    }
}

/// `cpu.shares` for a request in milli-CPU.
pub fn shares(milli: i64) -> u64 {
    let shares =
        if milli == 0 { MIN_SHARES } else { (milli.saturating_mul(1024) / 1000).clamp(MIN_SHARES, MAX_SHARES) };
    u64::try_from(shares).unwrap_or(2)
}

/// The smallest request in milli-CPU that has these shares.
pub fn request(shares: u64) -> i64 {
    shares.saturating_mul(1000).div_ceil(1024).cast_signed()
}

/// The CPU shares of the cgroups of the classes below `root`: those of the sum of their pods' requests. The cgroups compete
/// with each other and with the Guaranteed pods, so without them a request would count only within its class.
pub fn class_shares<'a>(root: &str, pods: impl Iterator<Item = &'a LinuxPodSandboxConfig>) -> BTreeMap<String, u64> {
    let mut sums = ["burstable", "besteffort"].map(|class| (format!("{root}/kubepods/{class}"), 0_i64));
    for pod in pods {
        let Some((class, _)) = pod.cgroup_parent.rsplit_once('/') else { continue };
        if let Some((_, sum)) = sums.iter_mut().find(|(name, _)| name == class) {
            // A pod without a request has the minimum, which must not add up.
            let own = pod.resources.cpu_shares.filter(|own| *own > shares(0));
            *sum += own.map_or(0, request);
        }
    }
    sums.into_iter().map(|(class, milli)| (class, shares(milli))).gather()
}

/// `cpu.cfs_quota_us` for a limit in milli-CPU, and a period in microseconds.
pub fn quota(milli: i64, period: u64) -> i64 {
    (milli.saturating_mul(period.cast_signed()) / 1000).clamp(MIN_QUOTA, MAX_QUOTA)
}

/// Limits of one container's cgroup. What the container does not limit, the pod as a whole may.
pub fn container_resources(
    pod: &Pod,
    container: &Container,
    node_memory: i64,
    cpu_period: u64,
) -> LinuxContainerResources {
    let own = Requirements::from_api(container.resources.as_ref());
    let whole = Requirements::from_api(containers::spec(pod).resources.as_ref());
    let positive = |limit: &&Quantity| limit.nanos() > 0;
    let limit = |name: &str| {
        let of = |requirements: &'_ Requirements| requirements.limits.get(name).filter(positive).copied();
        of(&own).or_else(|| of(&whole))
    };
    let cpu_limit = limit("cpu").map(|limit| limit.milli_value());
    let cpu_request = own.requests.get("cpu").map(Quantity::milli_value).or(cpu_limit);
    let memory_limit = limit("memory").map(|limit| limit.value());
    let huge_pages = whole.limits.iter().chain(&own.limits).filter_map(|(name, amount)| huge_pages(name, amount));
    LinuxContainerResources {
        cpu_period: Some(cpu_period),
        cpu_quota: Some(cpu_limit.map_or(-1, |milli| quota(milli, cpu_period))),
        cpu_shares: Some(shares(cpu_request.unwrap_or(0))),
        memory_limit_in_bytes: Some(memory_limit.unwrap_or(-1)),
        memory_swap_limit_in_bytes: memory_limit,
        oom_score_adj: Some(oom_score_adj(pod, container, node_memory)),
        hugepage_limits: huge_pages.gather::<BTreeMap<_, _>>(),
        unified: UNIFIED.iter().map(|(file, value)| ((*file).to_owned(), (*value).to_owned())).collect(),
        ..LinuxContainerResources::default()
    }
}

/// `hugepages-2Mi: 4Mi` becomes `2MB` -> 4 MiB.
fn huge_pages(name: &str, amount: &Quantity) -> Option<(String, u64)> {
    let size = name.strip_prefix("hugepages-").filter(|_| is_huge_pages(name))?;
    Some((huge_page_size(size), u64::try_from(amount.value()).unwrap_or(0)))
}

/// The size `2Mi` is `2MB` in the names of a cgroup's files.
pub fn huge_page_size(size: &str) -> String {
    match Quantity::parse(size).map_or(0, |size| size.value()) {
        bytes if bytes >= 1 << 30 => format!("{}GB", bytes >> 30),
        bytes if bytes >= 1 << 20 => format!("{}MB", bytes >> 20),
        bytes => format!("{}KB", bytes >> 10),
    }
}

/// Limits of the pod's cgroup: quota and memory only when they hold for all of its containers.
pub fn pod_resources(pod: &Pod, cpu_period: u64) -> LinuxContainerResources {
    if class(pod) == QosClass::BestEffort {
        return LinuxContainerResources { cpu_shares: Some(shares(0)), ..LinuxContainerResources::default() };
    }
    let resources = resources(pod);
    let requests = resources.requests();
    let request = requests.get("cpu").map_or(0, Quantity::milli_value);
    LinuxContainerResources {
        cpu_period: Some(cpu_period),
        cpu_quota: resources.enforced_limit("cpu").map(|limit| quota(limit.milli_value(), cpu_period)),
        cpu_shares: Some(shares(request)),
        memory_limit_in_bytes: resources.enforced_limit("memory").map(|limit| limit.value()),
        hugepage_limits: requests.iter().filter_map(|(name, amount)| huge_pages(name, amount)).gather(),
        ..LinuxContainerResources::default()
    }
}

/// How early the kernel kills a container when memory runs out: the less it requested, the earlier.
pub fn oom_score_adj(pod: &Pod, container: &Container, node_memory: i64) -> i64 {
    if containers::spec(pod).priority_class_name.as_deref() == Some("system-node-critical") {
        return -997;
    }
    match class(pod) {
        QosClass::Guaranteed => -997,
        QosClass::BestEffort => 1000,
        QosClass::Burstable => {
            let spec = containers::spec(pod);
            let mut request = memory_request(container);
            if containers::init_containers(pod)
                .iter()
                .any(|one| containers::is_sidecar(one) && one.name == container.name)
            {
                // A sidecar does not go before those that it serves.
                request = request.max(spec.containers.iter().map(memory_request).min().unwrap_or(0));
            }
            let score = 1000 - 1000 * (request + spare_memory(pod)) / i128::from(node_memory.max(1));
            i64::try_from(score.clamp(3, 999)).unwrap_or(999)
        }
    }
}

/// Bytes.
pub fn memory_request(container: &Container) -> i128 {
    let requests = container.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    requests.and_then(|requests| requests.get("memory")).map_or(0, |request| Quantity::from(request).value().into())
}

/// Each container's part of the memory that the pod requests as a whole beyond what its containers do.
fn spare_memory(pod: &Pod) -> i128 {
    let resources = resources(pod);
    let memory = |requirements: &Requirements| requirements.requests.get("memory").map(Quantity::value);
    let Some(whole) = resources.pod_level.as_ref().and_then(memory).filter(|whole| *whole > 0) else { return 0 };
    let containers = resources.container_requests().get("memory").map_or(0, Quantity::value);
    let count = containers::spec(pod).containers.len() + containers::init_containers(pod).len();
    i128::from(whole.saturating_sub(containers)) / count.max(1) as i128
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn pod(spec: Value) -> Pod {
        serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}, "spec": spec})).unwrap()
    }

    #[test]
    fn cgroups_follow_the_class() {
        let limits = json!({"limits": {"cpu": "1", "memory": "1Gi"}});
        let guaranteed = pod(json!({"containers": [{"name": "a", "resources": limits}]}));
        assert_eq!(cgroup_parent("coracle-1", &guaranteed), "coracle-1/kubepods/podu");
        assert_eq!(pod_resources(&guaranteed, CPU_PERIOD).cpu_quota, Some(100_000));
        let burstable = pod(json!({"containers": [{"name": "a", "resources": limits}, {"name": "b"}]}));
        assert_eq!(class(&burstable), QosClass::Burstable);
        assert_eq!(pod_resources(&burstable, CPU_PERIOD).memory_limit_in_bytes, None);
        let best_effort = pod(json!({"containers": [{"name": "a"}]}));
        assert_eq!(cgroup_parent("c", &best_effort), "c/kubepods/besteffort/podu");
        let least = pod_resources(&best_effort, CPU_PERIOD);
        assert_eq!((least.cpu_shares, least.cpu_quota), (Some(2), None));
        let known = json!({"metadata": {"uid": "u"}, "spec": {"containers": []}, "status": {"qosClass": "Guaranteed"}});
        assert_eq!(cgroup_parent("c", &serde_json::from_value(known).unwrap()), "c/kubepods/podu");
    }

    #[test]
    fn a_pods_own_limits_hold_for_its_containers_too() {
        let whole = json!({"limits": {"cpu": "2", "memory": "1Gi", "hugepages-2Mi": "4Mi"}});
        let pod = pod(json!({"resources": whole, "containers": [{"name": "a"},
            {"name": "b", "resources": {"limits": {"cpu": "1"}}}]}));
        let of = |index: usize| {
            container_resources(&pod, &pod.spec.as_ref().unwrap().containers[index], 1 << 40, CPU_PERIOD)
        };
        assert_eq!((of(0).cpu_quota, of(1).cpu_quota), (Some(200_000), Some(100_000)));
        assert_eq!((of(0).memory_limit_in_bytes, of(1).memory_limit_in_bytes), (Some(1 << 30), Some(1 << 30)));
        assert_eq!(of(1).hugepage_limits, BTreeMap::from([("2MB".to_owned(), 4 << 20)]));
        assert_eq!(pod_resources(&pod, CPU_PERIOD).hugepage_limits, of(1).hugepage_limits);
        // Container b requests one CPU, and so does the pod.
        assert_eq!(
            (class(&pod), pod_resources(&pod, CPU_PERIOD).memory_limit_in_bytes),
            (QosClass::Burstable, Some(1 << 30))
        );
    }

    #[test]
    fn the_less_memory_a_container_requested_the_earlier_it_goes() {
        let of = |memory: &str| json!({"requests": {"memory": memory}});
        let containers = json!([{"name": "a", "resources": of("100Mi")}, {"name": "b", "resources": of("300Mi")}]);
        let sidecar = json!([{"name": "s", "restartPolicy": "Always"}]);
        let scores = |spec: Value| {
            let pod = pod(spec);
            let all = containers::containers(&pod);
            all.iter().map(|found| oom_score_adj(&pod, &found.container, 1000 << 20)).collect::<Vec<_>>()
        };
        assert_eq!(scores(json!({"containers": containers, "initContainers": sidecar})), [900, 900, 700]);
        // The 400 MiB that no container requested belong to all of them.
        assert_eq!(scores(json!({"containers": containers, "resources": of("800Mi")})), [700, 500]);
        assert_eq!(scores(json!({"containers": [{"name": "a", "resources": {"requests": {"cpu": "1"}}}]})), [999]);
        assert_eq!(scores(json!({"containers": [{"name": "a"}]})), [1000]);
    }

    #[test]
    fn a_class_has_the_shares_of_the_sum_of_its_requests() {
        let pods = [("burstable/", 100), ("burstable/", 100), ("burstable/", 100), ("burstable/", 0), ("", 900)];
        let pods = pods.into_iter().chain([("besteffort/", 0); 3]).map(|(class, milli)| LinuxPodSandboxConfig {
            cgroup_parent: format!("top/kubepods/{class}podu"),
            resources: LinuxContainerResources { cpu_shares: Some(shares(milli)), ..Default::default() },
            ..Default::default()
        });
        let wanted = [("top/kubepods/besteffort".to_owned(), 2), ("top/kubepods/burstable".to_owned(), 307)];
        assert_eq!(class_shares("top", pods.collect::<Vec<_>>().iter()), BTreeMap::from(wanted));
        assert_eq!(class_shares("top", std::iter::empty())["top/kubepods/burstable"], 2);
    }

    #[test]
    fn huge_amounts_become_values_that_the_kernel_takes() {
        let huge = json!({"limits": {"cpu": "1E", "memory": "1e30", "hugepages-2Mi": "1e30"}});
        let of_containers = json!({"containers": [{"name": "a", "resources": huge}, {"name": "b", "resources": huge}]});
        let of_pod = json!({"resources": huge, "containers": [{"name": "a"}]});
        for pod in [of_containers, of_pod].map(pod) {
            let container = &containers::spec(&pod).containers[0];
            for period in [1_000, CPU_PERIOD, 1_000_000] {
                for cgroup in [pod_resources(&pod, period), container_resources(&pod, container, 1 << 30, period)] {
                    assert_eq!(cgroup.cpu_quota, Some(17_592_186_000_000));
                    assert_eq!(cgroup.cpu_shares, Some(262_144));
                    assert_eq!(cgroup.memory_limit_in_bytes, Some(i64::MAX));
                    assert_eq!(cgroup.hugepage_limits["2MB"], i64::MAX.cast_unsigned());
                }
            }
        }
    }

    #[test]
    fn cpu_shares_and_quota_scale_as_upstream() {
        assert_eq!((shares(0), shares(1), shares(500), shares(1_000_000_000)), (2, 2, 512, 262_144));
        assert_eq!((quota(5, CPU_PERIOD), quota(100, CPU_PERIOD), quota(500, 10_000)), (1000, 10_000, 5000));
    }
}
