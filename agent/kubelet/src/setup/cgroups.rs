//! What the node and its settings add to the cgroups of a pod: huge pages that were not requested, swap, and memory QoS.

use coracle_apimachinery::budget::Lazy;
use coracle_apimachinery::qos::QosClass;
use coracle_apimachinery::quantity::Quantity;
use coracle_apimachinery::resource::Requirements;
use coracle_host::huge_pages::huge_pages;
use coracle_runtime::{LinuxContainerResources, qos, swap};
use k8s_openapi::api::core::v1::{Container, Pod};

use crate::context::Context;
use crate::eviction::rank::is_critical;
use crate::node::reserves::SwapBehavior;

/// The kernel fixes them when it boots.
static HUGE_PAGE_SIZES: Lazy<Vec<String>> =
    Lazy::new(|| huge_pages().iter().map(|(size, _)| qos::huge_page_size(size)).collect());

/// Completes the limits of a new sandbox.
pub fn complete_pod(context: &Context, pod: &Pod, resources: &mut LinuxContainerResources) {
    let reserves = &context.config.reserves;
    resources.pids_limit = reserves.pod_max_pids;
    deny_other_huge_pages(&HUGE_PAGE_SIZES, resources);
    if reserves.memory_qos.is_enabled() {
        resources.unified.extend(reserves.memory_qos.of_pod(pod));
    }
}

/// Completes the limits of a new container.
pub fn complete_container(
    context: &Context,
    pod: &Pod,
    container: &Container,
    resources: &mut LinuxContainerResources,
) {
    deny_other_huge_pages(&HUGE_PAGE_SIZES, resources);
    set_swap_and_oom_group(context, pod, container, resources);
    let memory_qos = context.config.reserves.memory_qos;
    if memory_qos.is_enabled() {
        resources.unified.extend(memory_qos.of_container(pod, container, context.allocatable_memory()));
    }
}

/// Replaces the defaults of a new or resized container where the settings differ from them.
pub fn set_swap_and_oom_group(
    context: &Context,
    pod: &Pod,
    container: &Container,
    resources: &mut LinuxContainerResources,
) {
    let reserves = &context.config.reserves;
    if reserves.single_process_oom_kill == Some(true) {
        resources.unified.insert(qos::OOM_GROUP.to_owned(), "0".to_owned());
    }
    if reserves.swap_behavior == SwapBehavior::LimitedSwap {
        // The size is read each time, because zram is often set up late in the boot.
        let bytes = swap_limit(pod, container, context.memory, swap::capacity());
        resources.unified.insert(qos::SWAP_MAX.to_owned(), bytes.to_string());
    }
}

/// The scheduler has promised the machine's pages to the pods that request them.
fn deny_other_huge_pages(sizes: &[String], resources: &mut LinuxContainerResources) {
    for size in sizes {
        resources.hugepage_limits.entry(size.clone()).or_insert(0);
    }
}

/// Under `LimitedSwap` (KEP-2400), a container gets the same part of the machine's `swap` as it requests of its `memory`. Only
/// containers of Burstable pods swap, and none that is critical or has requested all the memory that it may use.
fn swap_limit(pod: &Pod, container: &Container, memory: i64, swap: i64) -> i128 {
    let own = Requirements::from_api(container.resources.as_ref());
    let request = own.requests.get("memory").map_or(0, Quantity::value);
    let limit = own.limits.get("memory").map_or(0, Quantity::value);
    if qos::class(pod) != QosClass::Burstable || is_critical(pod) || request == limit || request > memory {
        return 0;
    }
    i128::from(request) * i128::from(swap) / i128::from(memory.max(1))
}

#[cfg(test)]
mod tests {
    use coracle_common::pod::containers;
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_burstable_container_swaps_in_proportion_to_its_request() {
        let mebibytes = |priority: i32, resources: Value| {
            let spec = json!({"priority": priority, "containers": [{"name": "c", "resources": resources}]});
            let pod: Pod = serde_json::from_value(json!({"spec": spec})).unwrap();
            swap_limit(&pod, &containers::spec(&pod).containers[0], 1000 << 20, 500 << 20) >> 20
        };
        let memory = |amount: &str| json!({"memory": amount});
        assert_eq!(mebibytes(0, json!({"requests": memory("100Mi")})), 50);
        assert_eq!(mebibytes(0, json!({"requests": memory("100Mi"), "limits": memory("1Gi")})), 50);
        assert_eq!(mebibytes(0, json!({"requests": memory("100Mi"), "limits": memory("100Mi")})), 0);
        assert_eq!(mebibytes(0, json!({"requests": memory("2Gi")})), 0);
        assert_eq!(mebibytes(0, json!({"requests": {"cpu": "1"}})), 0);
        assert_eq!(mebibytes(0, json!({})), 0);
        assert_eq!(mebibytes(2_000_000_000, json!({"requests": memory("100Mi")})), 0);
    }

    #[test]
    fn huge_pages_that_were_not_requested_are_denied() {
        let mut resources =
            LinuxContainerResources { hugepage_limits: [("2MB".to_owned(), 4 << 20)].into(), ..Default::default() };
        deny_other_huge_pages(&["1Gi", "2Mi"].map(qos::huge_page_size), &mut resources);
        assert_eq!(Vec::from_iter(resources.hugepage_limits), [("1GB".to_owned(), 0), ("2MB".to_owned(), 4 << 20)]);
    }
}
