//! Which pod is evicted, and with which message: pure rules over what pods use, request and are limited to.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Write;

use coracle_apimachinery::qos::QosClass;
use coracle_apimachinery::quantity::{Notation, Quantity};
use coracle_apimachinery::resource::{PodResources, Requirements};
use coracle_apimachinery::taint;
use coracle_common::pod::containers;
use coracle_runtime::qos;
use k8s_openapi::api::core::v1::{Pod, Taint};

use super::signals::{Resource, Shortage};
use crate::manager::mirror;
use crate::node::Pressure;

/// `system-cluster-critical`: from this priority on nothing is evicted.
const CRITICAL_PRIORITY: i32 = 2_000_000_000;

/// What a pod uses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PodUsage {
    /// Bytes of memory that cannot be reclaimed.
    pub memory: u64,
    /// Processes.
    pub processes: u64,
    /// Inodes of containers and volumes.
    pub inodes: u64,
    /// By name.
    pub containers: BTreeMap<String, ContainerUsage>,
    /// Bytes of `emptyDir` volumes, by name.
    pub volumes: BTreeMap<String, u64>,
    /// The volumes hold too many files to be measured in time.
    pub is_incomplete: bool,
}

/// What a container uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ContainerUsage {
    /// Bytes of memory that cannot be reclaimed.
    pub memory: u64,
    /// Bytes of its writable layer and its logs.
    pub disk: u64,
}

impl PodUsage {
    fn disk(&self) -> u64 {
        self.containers.values().map(|container| container.disk).chain(self.volumes.values().copied()).sum()
    }

    pub(super) fn of(&self, resource: Resource) -> u64 {
        match resource {
            Resource::Memory => self.memory,
            Resource::Disk => self.disk(),
            Resource::Inodes => self.inodes,
            Resource::Pids => self.processes,
        }
    }
}

/// Whether a pod stays whatever the node lacks: nobody would bring a static pod back, and the cluster needs the others.
pub fn is_critical(pod: &Pod) -> bool {
    containers::is_static(pod) || mirror::source(pod).is_some() || priority(pod) >= CRITICAL_PRIORITY
}

fn priority(pod: &Pod) -> i32 {
    containers::spec(pod).priority.unwrap_or(0)
}

fn request(pod: &Pod, resource: Resource) -> u64 {
    let requests = PodResources::from_spec(containers::spec(pod)).with_defaults().requests();
    let request = requests.get(&resource.to_string()).map_or(0, Quantity::value);
    u64::try_from(request).unwrap_or(0)
}

/// The pod to evict first: one that uses more than it requests, of the lowest priority, that is furthest over its request.
/// A pod of unknown usage goes before all others.
pub fn first<'a>(
    resource: Resource,
    pods: &'a [(&'a Pod, Option<PodUsage>)],
) -> Option<&'a (&'a Pod, Option<PodUsage>)> {
    let order = |(pod, usage): &&(&Pod, Option<PodUsage>)| {
        let Some(usage) = usage else { return (false, false, priority(pod), Reverse(i128::MAX)) };
        let (used, requested) = (usage.of(resource), request(pod, resource));
        let is_modest = resource != Resource::Pids && used <= requested;
        (true, is_modest, priority(pod), Reverse(i128::from(used) - i128::from(requested)))
    };
    pods.iter().filter(|(pod, _)| !is_critical(pod)).min_by_key(order)
}

fn bytes(amount: u64) -> Quantity {
    Quantity::from_int(i64::try_from(amount).unwrap_or(i64::MAX), Notation::Binary)
}

/// `status.message` of a pod that goes because the node lacks something.
pub fn message(shortage: &Shortage, pod: &Pod, usage: Option<&PodUsage>) -> String {
    let resource = shortage.signal.resource();
    let notation = match resource {
        Resource::Memory | Resource::Disk => Notation::Binary,
        Resource::Inodes | Resource::Pids => Notation::Decimal,
    };
    let amount = |amount| Quantity::from_int(i64::try_from(amount).unwrap_or(i64::MAX), notation);
    let (threshold, available) = (amount(shortage.threshold), amount(shortage.available));
    let mut text =
        format!("The node was low on resource: {resource}. Threshold quantity: {threshold}, available: {available}. ");
    for container in containers::containers(pod).iter().map(|found| &found.container) {
        let Some(used) = usage.and_then(|usage| usage.containers.get(&container.name)) else { continue };
        let used = match resource {
            Resource::Memory => bytes(used.memory),
            Resource::Disk => bytes(used.disk),
            Resource::Inodes | Resource::Pids => continue,
        };
        let requests = Requirements::from_api(container.resources.as_ref()).requests;
        let requested = requests.get(&resource.to_string()).copied().unwrap_or(bytes(0));
        if used > requested {
            let name = &container.name;
            let _ = write!(
                text,
                "Container {name} was using {used}, request is {requested}, has larger consumption of {resource}. "
            );
        }
    }
    text
}

/// Whether somebody has set a limit to what the pod may store on the node.
pub fn has_storage_limit(pod: &Pod) -> bool {
    let volumes = containers::spec(pod).volumes.iter().flatten();
    let mut limits = volumes.filter_map(|volume| volume.empty_dir.as_ref()?.size_limit.as_ref());
    limits.next().is_some() || storage_limit(pod).is_some()
}

fn storage_limit(pod: &Pod) -> Option<Quantity> {
    PodResources::from_spec(containers::spec(pod)).limits().remove("ephemeral-storage")
}

/// `status.message` of a pod that has stored more than it may.
pub fn over_storage_limit(pod: &Pod, usage: &PodUsage) -> Option<String> {
    for volume in containers::spec(pod).volumes.iter().flatten() {
        let limit = volume.empty_dir.as_ref().and_then(|source| Quantity::parse(&source.size_limit.as_ref()?.0).ok());
        let used = usage.volumes.get(&volume.name).map(|used| bytes(*used));
        if let Some((limit, used)) = limit.zip(used)
            && limit > bytes(0)
            && used > limit
        {
            return Some(format!("Usage of EmptyDir volume {:?} exceeds the limit \"{limit}\". ", volume.name));
        }
    }
    if let Some(limit) = storage_limit(pod).filter(|limit| bytes(usage.disk()) > *limit) {
        return Some(format!("Pod ephemeral local storage usage exceeds the total limit of containers {limit}. "));
    }
    let sidecars = containers::init_containers(pod).iter().filter(|container| containers::is_sidecar(container));
    for container in containers::spec(pod).containers.iter().chain(sidecars) {
        let limits = Requirements::from_api(container.resources.as_ref()).limits;
        let limit = limits.get("ephemeral-storage").filter(|limit| **limit > bytes(0));
        let used = usage.containers.get(&container.name).map_or(0, |used| used.disk);
        if let Some(limit) = limit.filter(|limit| bytes(used) > **limit) {
            let name = &container.name;
            return Some(format!("Container {name} exceeded its local ephemeral storage limit \"{limit}\". "));
        }
    }
    None
}

/// Why a new pod must not start on a node under pressure: `status.message`.
pub fn refuse(pod: &Pod, pressure: Pressure) -> Option<String> {
    let names = [("MemoryPressure", pressure.memory), ("DiskPressure", pressure.disk), ("PIDPressure", pressure.pid)];
    let names: Vec<&str> = names.into_iter().filter_map(|(name, is)| is.then_some(name)).collect();
    if names.is_empty() || is_critical(pod) {
        return None;
    }
    if names == ["MemoryPressure"] {
        let taint = Taint {
            key: "node.kubernetes.io/memory-pressure".to_owned(),
            effect: "NoSchedule".to_owned(),
            ..Taint::default()
        };
        let tolerations = containers::spec(pod).tolerations.as_deref().unwrap_or_default();
        if qos::class(pod) != QosClass::BestEffort || taint::is_tolerated(tolerations, &taint) {
            return None;
        }
    }
    Some(format!("The node had condition: [{}]. ", names.join(" ")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::eviction::signals::Signal;
    use serde_json::json;

    const MIB: u64 = 1 << 20;

    fn pod(name: &str, priority: i32, request: &str) -> Pod {
        let resources = json!({"requests": {"memory": request, "ephemeral-storage": request}});
        let containers = json!([{"name": "c", "resources": resources}]);
        serde_json::from_value(
            json!({"metadata": {"name": name}, "spec": {"priority": priority, "containers": containers}}),
        )
        .unwrap()
    }

    fn memory(amount: u64) -> Option<PodUsage> {
        let containers = BTreeMap::from([("c".to_owned(), ContainerUsage { memory: amount * MIB, disk: 0 })]);
        Some(PodUsage { memory: amount * MIB, containers, ..PodUsage::default() })
    }

    #[test]
    fn greedy_pods_of_low_priority_go_first() {
        let modest = pod("modest", 0, "200Mi");
        let important = pod("important", 100, "10Mi");
        let (greedy, greedier) = (pod("greedy", 0, "10Mi"), pod("greedier", 0, "20Mi"));
        let critical = pod("critical", CRITICAL_PRIORITY, "0");
        let mut pods = vec![
            (&critical, memory(900)),
            (&modest, memory(150)),
            (&important, memory(500)),
            (&greedy, memory(50)),
            (&greedier, memory(80)),
        ];
        let mut order = Vec::new();
        while let Some((pod, _)) = first(Resource::Memory, &pods) {
            let name = containers::name(pod).to_owned();
            pods.retain(|(pod, _)| containers::name(pod) != name);
            order.push(name);
        }
        assert_eq!(order, ["greedier", "greedy", "important", "modest"]);
    }

    #[test]
    fn an_eviction_names_its_cause() {
        let shortage = Shortage { signal: Signal::Memory, threshold: 100 * MIB, available: 50 * MIB };
        assert_eq!(
            message(&shortage, &pod("p", 0, "10Mi"), memory(80).as_ref()),
            "The node was low on resource: memory. Threshold quantity: 100Mi, available: 50Mi. \
             Container c was using 80Mi, request is 10Mi, has larger consumption of memory. "
        );
    }

    #[test]
    fn limits_of_storage_hold_for_volumes_pods_and_containers() {
        let pod: Pod = serde_json::from_value(json!({"spec": {
            "volumes": [{"name": "v", "emptyDir": {"sizeLimit": "10Mi"}}, {"name": "w", "emptyDir": {}}],
            "containers": [{"name": "a", "resources": {"limits": {"ephemeral-storage": "20Mi"}}},
                {"name": "b", "resources": {"limits": {"ephemeral-storage": "20Mi"}}}],
        }}))
        .unwrap();
        assert!(has_storage_limit(&pod));
        let says = |v: u64, w: u64, a: u64| {
            let containers = BTreeMap::from([("a".to_owned(), ContainerUsage { memory: 0, disk: a * MIB })]);
            let volumes = BTreeMap::from([("v".to_owned(), v * MIB), ("w".to_owned(), w * MIB)]);
            over_storage_limit(&pod, &PodUsage { containers, volumes, ..PodUsage::default() })
        };
        assert_eq!(says(10, 10, 20), None);
        assert_eq!(says(200, 0, 0).unwrap(), "Usage of EmptyDir volume \"v\" exceeds the limit \"10Mi\". ");
        let total = "Pod ephemeral local storage usage exceeds the total limit of containers 40Mi. ";
        assert_eq!(says(0, 41, 0).unwrap(), total);
        assert_eq!(says(0, 0, 21).unwrap(), "Container a exceeded its local ephemeral storage limit \"20Mi\". ");
    }

    #[test]
    fn a_sidecar_is_held_to_its_limit_of_storage() {
        let limit = |amount: &str| json!({"limits": {"ephemeral-storage": amount}});
        let sidecar = json!({"name": "s", "restartPolicy": "Always", "resources": limit("1Mi")});
        let spec = json!({"initContainers": [sidecar], "containers": [{"name": "a", "resources": limit("1Gi")}]});
        let pod: Pod = serde_json::from_value(json!({"spec": spec})).unwrap();
        let containers = BTreeMap::from([("s".to_owned(), ContainerUsage { memory: 0, disk: 2 * MIB })]);
        let message = over_storage_limit(&pod, &PodUsage { containers, ..PodUsage::default() });
        assert!(message.unwrap().starts_with("Container s exceeded"));
    }

    #[test]
    fn a_node_under_pressure_takes_only_what_it_must() {
        let (memory, disk) =
            (Pressure { memory: true, ..Pressure::default() }, Pressure { disk: true, ..Pressure::default() });
        let (best_effort, burstable) = (Pod::default(), pod("p", 0, "10Mi"));
        assert_eq!(refuse(&best_effort, Pressure::default()), None);
        assert_eq!(refuse(&best_effort, memory).unwrap(), "The node had condition: [MemoryPressure]. ");
        assert_eq!(refuse(&burstable, memory), None);
        assert!(refuse(&burstable, disk).is_some() && refuse(&pod("p", CRITICAL_PRIORITY, "0"), disk).is_none());
    }
}
