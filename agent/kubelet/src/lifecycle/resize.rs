//! In-place resizes: which cgroups of a pod differ from its specification, and how they are brought to it.

use coracle_common::pod::containers;
use coracle_runtime::{
    ContainerStatus, LinuxContainerResources, PodSandboxFilter, PodSandboxStatus, RuntimeError, labels, qos,
};
use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};
use serde::Serialize;

use super::observed::Observed;
use super::steps::Run;
use crate::setup::cgroups;

/// What a running container needs to get the resources of its specification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// It has them.
    None,
    /// New limits for its cgroup.
    InPlace,
    /// Its `resizePolicy` demands a restart.
    Restart,
}

/// Compares a running container with its specification.
pub fn change(pod: &Pod, container: &Container, status: &ContainerStatus) -> Change {
    let actual = &status.resources;
    let wanted = qos::container_resources(pod, container, 0, actual.cpu_period.unwrap_or(qos::CPU_PERIOD));
    let restarts = |resource: &str| {
        let mut policies = container.resize_policy.iter().flatten();
        policies.any(|policy| policy.resource_name == resource && policy.restart_policy == "RestartContainer")
    };
    let cpu = differs(actual.cpu_shares, wanted.cpu_shares) || differs(actual.cpu_quota, wanted.cpu_quota);
    let memory = differs(actual.memory_limit_in_bytes, wanted.memory_limit_in_bytes);
    // A request of memory changes nothing in place.
    let request = || {
        let recorded = status.annotations.get(labels::MEMORY_REQUEST);
        recorded.is_some_and(|recorded| *recorded != qos::memory_request(container).to_string())
    };
    if (cpu && restarts("cpu")) || (restarts("memory") && (memory || request())) {
        Change::Restart
    } else if cpu || memory {
        Change::InPlace
    } else {
        Change::None
    }
}

/// False if the first is unknown or not set.
fn differs<T: PartialEq>(first: Option<T>, second: Option<T>) -> bool {
    first.is_some() && first != second
}

/// Whether the pod's own cgroup lacks the resources of the specification. That of a pod that was never updated stays as it
/// was made, also by another release.
pub fn is_pod_outdated(pod: &Pod, observed: &Observed) -> bool {
    let Some(actual) = observed.pod_cgroup().filter(|_| pod.metadata.generation > Some(1)) else { return false };
    let wanted = qos::pod_resources(pod, observed.cpu_period());
    differs(wanted.cpu_shares, actual.cpu_shares)
        || differs(wanted.cpu_quota, actual.cpu_quota)
        || differs(wanted.memory_limit_in_bytes, actual.memory_limit_in_bytes)
}

/// Whether the pod or a running container does not have the resources of the specification yet.
pub fn is_in_progress(pod: &Pod, observed: &Observed) -> bool {
    let is_outdated = |status: &ContainerStatus| {
        let found = containers::find(pod, &status.metadata.name);
        found.is_some_and(|found| change(pod, &found.container, status) != Change::None)
    };
    observed.running().any(is_outdated) || is_pod_outdated(pod, observed)
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Summary<'a> {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    init_containers: Vec<Allocation<'a>>,
    containers: Vec<Allocation<'a>>,
    generation: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<&'a str>,
}

#[derive(Serialize)]
struct Allocation<'a> {
    name: &'a str,
    resources: ResourceRequirements,
}

fn allocations(list: &[Container]) -> Vec<Allocation<'_>> {
    list.iter()
        .map(|one| Allocation { name: &one.name, resources: one.resources.clone().unwrap_or_default() })
        .collect()
}

/// The message of an event about a resize to the resources of `pod`, in upstream's format.
pub fn message(pod: &Pod, stage: &str, error: Option<&str>) -> String {
    let summary = Summary {
        init_containers: allocations(containers::init_containers(pod)),
        containers: allocations(&containers::spec(pod).containers),
        generation: pod.metadata.generation.unwrap_or(0),
        error,
    };
    format!("Pod resize {stage}: {}", serde_json::to_string(&summary).unwrap_or_default())
}

/// Why a resize is incomplete, in the words of the condition `PodResizeInProgress`.
#[derive(Debug, thiserror::Error)]
pub(super) enum ResizeError {
    /// With cgroup v2 the kernel would kill a container.
    #[error("attempting to set {what} memory limit ({limit}) below current usage ({used})")]
    BelowUsage { what: String, limit: u64, used: u64 },
    #[error("resize of pod failed: {0}")]
    Runtime(RuntimeError),
}

fn memory_limit(resources: &LinuxContainerResources) -> Option<u64> {
    resources.memory_limit_in_bytes.and_then(|limit| u64::try_from(limit).ok())
}

impl Run {
    /// Applies as much as it can to the pod and these containers (id, name); the pod is limited at every moment.
    pub(super) async fn resize(&self, ids: &[(String, String)]) -> Result<(), ResizeError> {
        let (runtime, period) = (self.context.runtime.as_ref(), self.observed.cpu_period());
        let Some(sandbox) = self.observed.ready_sandbox() else { return Ok(()) };
        let (mut wanted, mut refused, mut outcome) = (qos::pod_resources(&self.pod, period), Vec::new(), Ok(()));
        // Huge pages cannot be resized, and a pod that was started without this limit may hold more.
        wanted.hugepage_limits.clear();
        // Also while memory QoS is off: the thresholds of an earlier setting must not outlast the limits that they were for.
        let (memory_qos, allocatable) = (self.context.config.reserves.memory_qos, self.context.allocatable_memory());
        wanted.unified.extend(memory_qos.of_pod(&self.pod));
        for (id, name) in ids {
            let Some(found) = containers::find(&self.pod, name) else { continue };
            let own = self.observed.by_id(id).and_then(|status| status.resources.cpu_period).unwrap_or(qos::CPU_PERIOD);
            let mut resources = qos::container_resources(&self.pod, &found.container, self.context.memory, own);
            resources.oom_score_adj = None;
            resources.unified.extend(memory_qos.of_container(&self.pod, &found.container, allocatable));
            cgroups::set_swap_and_oom_group(&self.context, &self.pod, &found.container, &mut resources);
            resources.memory_swap_limit_in_bytes = resources.memory_limit_in_bytes;
            let stats = self.context.stats.container_stats(id).await;
            let used = stats.map_or(0, |stats| stats.usage.memory_working_set_bytes);
            if let Some(limit) = memory_limit(&resources).filter(|limit| *limit < used) {
                outcome = Err(ResizeError::BelowUsage { what: format!("container {name:?}"), limit, used });
            } else if runtime.update_container_resources(id, &resources).await.is_err() {
                // With cgroup v1 a container cannot grow before its pod has.
                refused.push((id, resources));
            }
        }
        if outcome.is_ok() {
            outcome = self.check_pod_memory(sandbox, &wanted).await;
        }
        if outcome.is_err() {
            wanted.memory_limit_in_bytes = None;
            wanted.unified.clear();
        }
        let updated = runtime.update_pod_sandbox_resources(&sandbox.id, &wanted).await;
        outcome = outcome.and(updated.map_err(ResizeError::Runtime));
        for (id, resources) in refused {
            let updated = runtime.update_container_resources(id, &resources).await;
            outcome = outcome.and(updated.map_err(ResizeError::Runtime));
        }
        outcome
    }

    /// Containers that each fit their limit may still exceed the pod's together.
    async fn check_pod_memory(
        &self,
        sandbox: &PodSandboxStatus,
        wanted: &LinuxContainerResources,
    ) -> Result<(), ResizeError> {
        let is_lower = |limit: &u64| memory_limit(&sandbox.resources).is_none_or(|present| *limit < present);
        let Some(limit) = memory_limit(wanted).filter(is_lower) else { return Ok(()) };
        let filter = PodSandboxFilter { id: Some(sandbox.id.clone()), ..PodSandboxFilter::default() };
        let stats = self.context.stats.list_pod_sandbox_stats(&filter).await.unwrap_or_default();
        match stats.first().map(|stats| stats.usage.memory_working_set_bytes).filter(|used| limit < *used) {
            Some(used) => Err(ResizeError::BelowUsage { what: "pod".to_owned(), limit, used }),
            None => Ok(()),
        }
    }
}
