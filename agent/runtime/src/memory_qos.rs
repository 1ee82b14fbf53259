//! Memory QoS with cgroup v2 (KEP-2570): requested memory is protected from reclaim, and usage near the limit is throttled.

use std::io;
use std::path::Path;

use coracle_apimachinery::qos::QosClass;
use coracle_apimachinery::quantity::Quantity;
use coracle_apimachinery::resource::{Requirements, ResourceList};
use coracle_common::pod::containers;
use k8s_openapi::api::core::v1::{Container, Pod};
use nix::unistd::{SysconfVar, sysconf};

use crate::cgroup::{Hierarchy, number, slices};
use crate::{LinuxContainerResources, qos};

pub(crate) const MIN: &str = "memory.min";
pub(crate) const LOW: &str = "memory.low";
pub(crate) const HIGH: &str = "memory.high";

/// The files of one cgroup with their contents. Those that do not apply have the kernel's default.
pub type Files = [(String, String); 3];

/// The settings of a node. As in upstream, both are off by default.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct MemoryQos {
    /// `--memory-throttling-factor`: above 0 and at most 1, so never NaN.
    pub throttling_factor: Option<f64>,
    /// `--memory-reservation-policy TieredReservation`.
    pub protects_requests: bool,
}

impl Eq for MemoryQos {}

impl MemoryQos {
    pub fn is_enabled(&self) -> bool {
        *self != Self::default()
    }

    /// Without a limit of its own or of its pod, a container is throttled near the `allocatable` bytes of the node.
    pub fn of_container(&self, pod: &Pod, container: &Container, allocatable: i64) -> Files {
        let own = Requirements::from_api(container.resources.as_ref());
        let whole = Requirements::from_api(containers::spec(pod).resources.as_ref());
        let limit = memory(&own.limits).or(memory(&whole.limits).is_none().then_some(allocatable));
        // A pod from a file lacks the default of its request.
        let request = own.requests.get("memory").or(own.limits.get("memory")).map_or(0, Quantity::value);
        self.files(pod, request, limit)
    }

    /// A pod is throttled as a whole only if it has resources of its own.
    pub fn of_pod(&self, pod: &Pod) -> Files {
        let all = qos::resources(pod);
        let has_own = all.pod_level.as_ref().is_some_and(|own| !own.requests.is_empty() || !own.limits.is_empty());
        let limit = all.enforced_limit("memory").filter(|_| has_own).map(|limit| limit.value());
        self.files(pod, memory(&all.requests()).unwrap_or(0), limit)
    }

    fn files(&self, pod: &Pod, request: i64, limit: Option<i64>) -> Files {
        let protected = if self.protects_requests { request } else { 0 };
        let (min, low) = if qos::class(pod) == QosClass::Guaranteed { (protected, 0) } else { (0, protected) };
        let threshold = |(factor, limit): (f64, i64)| {
            whole_pages((request as f64 + limit.saturating_sub(request) as f64 * factor) as i64)
        };
        let high = self.throttling_factor.zip(limit).map(threshold).filter(|high| *high > request);
        let high = high.map_or_else(|| "max".to_owned(), |bytes| bytes.to_string());
        [(MIN.to_owned(), min.to_string()), (LOW.to_owned(), low.to_string()), (HIGH.to_owned(), high)]
    }
}

/// The bytes that the pods of a node request, by class.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Requests {
    pub guaranteed: i64,
    pub burstable: i64,
}

impl Requests {
    pub fn count(&mut self, pod: &Pod) {
        let sum = if qos::class(pod) == QosClass::Guaranteed { &mut self.guaranteed } else { &mut self.burstable };
        *sum = sum.saturating_add(memory(&qos::resources(pod).requests()).unwrap_or(0));
    }

    /// Gives the sums to the cgroups above the pods, because a cgroup has no more protection than its ancestors. Blocks.
    ///
    /// # Errors
    /// The kernel or systemd refuses a value.
    pub fn protect(self, cgroups: &Hierarchy, kubepods: &str) -> io::Result<()> {
        let Hierarchy::V2(root) = cgroups else { return Ok(()) };
        let burstable = slices::child(kubepods, "burstable");
        let above = Path::new(kubepods).ancestors().filter_map(Path::to_str).filter(|path| !path.is_empty());
        let all = self.guaranteed.saturating_add(self.burstable);
        for (path, min) in above.map(|path| (path, all)).chain([(burstable.as_str(), 0)]) {
            let mut resources = LinuxContainerResources::default();
            for (file, bytes) in [(MIN, whole_pages(min)), (LOW, whole_pages(self.burstable))] {
                // The cgroup of a class is created with its first pod.
                if number(&root.join(path).join(file)).is_ok_and(|present| present.cast_signed() != bytes) {
                    resources.unified.insert(file.to_owned(), bytes.to_string());
                }
            }
            if !resources.unified.is_empty() {
                cgroups.apply_supported(path, &resources)?;
            }
        }
        Ok(())
    }
}

fn memory(list: &ResourceList) -> Option<i64> {
    list.get("memory").map(Quantity::value).filter(|bytes| *bytes > 0)
}

/// Rounds down, as the kernel does.
#[allow(clippy::useless_conversion, reason = "`c_long` has 32 bits on armv7")]
fn whole_pages(bytes: i64) -> i64 {
    let page = i64::from(sysconf(SysconfVar::PAGE_SIZE).ok().flatten().unwrap_or(4096));
    bytes / page * page
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::cgroup::testing::FakeTree;

    const BOTH: MemoryQos = MemoryQos { throttling_factor: Some(0.5), protects_requests: true };

    fn pod(whole: &Value, own: &Value) -> Pod {
        let spec = json!({"resources": whole, "containers": [{"name": "c", "resources": own}]});
        serde_json::from_value(json!({"spec": spec})).unwrap()
    }

    fn burstable() -> Value {
        json!({"requests": {"memory": "100Mi"}, "limits": {"memory": "200Mi"}})
    }

    fn guaranteed() -> Value {
        json!({"limits": {"cpu": "1", "memory": "64Mi"}})
    }

    fn tree(cgroups: &[&str]) -> FakeTree {
        let tree = FakeTree::v2(&[]);
        for cgroup in cgroups {
            for (file, text) in [(MIN, "0"), (LOW, "0"), (HIGH, "max")] {
                tree.write(&format!("{cgroup}/{file}"), text);
            }
        }
        tree
    }

    /// "MIN LOW HIGH" in MiB.
    fn shown(tree: &FakeTree, cgroup: &str) -> String {
        let texts = [MIN, LOW, HIGH].map(|file| tree.read(&format!("{cgroup}/{file}")));
        texts.map(|text| text.parse::<u64>().map_or(text, |bytes| (bytes >> 20).to_string())).join(" ")
    }

    #[test]
    fn requests_are_protected_by_class_and_throttling_begins_between_request_and_limit() {
        let (tree, none) = (tree(&["c"]), Value::Null);
        for (settings, pod, wanted) in [
            (BOTH, pod(&none, &burstable()), ["0 100 max", "0 100 150"]),
            (BOTH, pod(&none, &guaranteed()), ["64 0 max", "64 0 max"]),
            (BOTH, pod(&none, &none), ["0 0 max", "0 0 500"]),
            (BOTH, pod(&burstable(), &none), ["0 100 150", "0 0 max"]),
            (MemoryQos { protects_requests: false, ..BOTH }, pod(&none, &burstable()), ["0 0 max", "0 0 150"]),
            (MemoryQos::default(), pod(&none, &burstable()), ["0 0 max", "0 0 max"]),
        ] {
            let container = &containers::spec(&pod).containers[0];
            let written = [settings.of_pod(&pod), settings.of_container(&pod, container, 1000 << 20)].map(|files| {
                tree.cgroups
                    .apply("c", &LinuxContainerResources { unified: files.into(), ..Default::default() })
                    .unwrap();
                shown(&tree, "c")
            });
            assert_eq!(written, wanted);
        }
    }

    #[test]
    fn the_cgroups_above_the_pods_cover_their_requests() {
        let paths = ["top", "top/kubepods", "top/kubepods/burstable"];
        let (tree, mut requests) = (tree(&paths), Requests::default());
        for own in [burstable(), burstable(), guaranteed(), Value::Null] {
            requests.count(&pod(&Value::Null, &own));
        }
        requests.protect(&tree.cgroups, paths[1]).unwrap();
        assert_eq!(paths.map(|path| shown(&tree, path)), ["264 200 max", "264 200 max", "0 200 max"]);
        Requests::default().protect(&tree.cgroups, paths[1]).unwrap();
        assert_eq!(paths.map(|path| shown(&tree, path)), ["0 0 max"; 3]);
    }
}
