//! Admission of in-place resizes (KEP-1287). The scheduler is not asked again, so the node decides whether a pod may grow.
//!
//! Until it may, the pod's worker sees the resources that were allocated before. Its durable copy keeps them across restarts.

use std::cmp::Reverse;

use coracle_apimachinery::qos::QosClass;
use coracle_apimachinery::resource::ResourceList;
use coracle_common::pod::containers;
use coracle_runtime::qos;
use k8s_openapi::api::core::v1::{Container, Pod};

use super::{amount, request, shortages};

/// What can be resized.
const RESOURCES: [&str; 2] = ["memory", "cpu"];

/// Why a resize waits: the condition `PodResizePending`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingResize {
    /// `Deferred` while other pods are in the way, `Infeasible` when the node is too small.
    pub reason: &'static str,
    /// For people.
    pub message: String,
}

fn resizable(pod: &Pod) -> impl Iterator<Item = &Container> {
    containers::init_containers(pod).iter().chain(&containers::spec(pod).containers)
}

/// Whether two versions of a pod differ in resources.
pub fn is_resize(desired: &Pod, allocated: &Pod) -> bool {
    containers::spec(desired).resources != containers::spec(allocated).resources
        || resizable(desired).zip(resizable(allocated)).any(|(new, old)| new.resources != old.resources)
}

/// The desired pod with the resources of the allocated one.
pub fn held_back(desired: &Pod, allocated: &Pod) -> Pod {
    let mut pod = desired.clone();
    let spec = pod.spec.get_or_insert_default();
    spec.resources.clone_from(&containers::spec(allocated).resources);
    let all = spec.init_containers.iter_mut().flatten().chain(&mut spec.containers);
    all.zip(resizable(allocated)).for_each(|(new, old)| new.resources.clone_from(&old.resources));
    pod
}

fn growing<'a>(desired: &'a Pod, allocated: &'a Pod) -> impl Iterator<Item = &'static str> + use<'a> {
    RESOURCES.into_iter().filter(move |name| request(desired, name) > request(allocated, name))
}

/// The order of admission: resizes that request no more, then by priority, then Guaranteed pods.
pub fn rank(desired: &Pod, allocated: &Pod) -> (bool, Reverse<i32>, bool) {
    let priority = containers::spec(desired).priority.unwrap_or(0);
    (growing(desired, allocated).next().is_some(), Reverse(priority), qos::class(desired) != QosClass::Guaranteed)
}

/// Why a pod cannot have the desired resources beside the other pods of the node; `None` when it can.
pub fn refuse(desired: &Pod, allocated: &Pod, others: &[&Pod], allocatable: &ResourceList) -> Option<PendingResize> {
    let refusals = growing(desired, allocated).filter_map(|name| {
        let (requested, capacity) = (request(desired, name), amount(allocatable, name));
        if requested > capacity {
            let message =
                format!("Node didn't have enough capacity: {name}, requested: {requested}, capacity: {capacity}");
            return Some(PendingResize { reason: "Infeasible", message });
        }
        let shortage = shortages(desired, others, allocatable).into_iter().find(|one| one.resource == name)?;
        Some(PendingResize { reason: "Deferred", message: shortage.to_string() })
    });
    refusals.min_by_key(|refusal| refusal.reason != "Infeasible")
}
