//! What the kubelet counts of its own work, under upstream's names.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Instant;

use coracle_apimachinery::client::metrics::ClientMetrics;
use coracle_apimachinery::metrics::{Counter, Histogram, SECONDS, Text};
use coracle_common::pod::containers;
use coracle_network::scrapers::Scrapers;
use coracle_runtime::RuntimeResult;
use coracle_volumes::metrics::STORAGE;
use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, PodStatus};
use tokio::sync::{SetOnce, watch};

use super::worker::PodStatuses;

const OPERATION: &[&str] = &["operation_type"];

/// Requests of this node to the API.
pub static API_REQUESTS: ClientMetrics = ClientMetrics::empty();
/// When the node's client certificate expires, in seconds since the epoch; 0 without one.
pub static CERTIFICATE_EXPIRY: AtomicI64 = AtomicI64::new(0);
/// Failed attempts to renew it.
pub static RENEWAL_ERRORS: AtomicU64 = AtomicU64::new(0);
/// Evictions because the node ran short.
pub static EVICTIONS: Counter = Counter::new("kubelet_evictions", "Evicted pods, by signal.", &["eviction_signal"]);
/// Pods that were running already when the agent started are not counted.
pub static POD_START: Histogram = Histogram::new(
    "kubelet_pod_start_duration_seconds",
    "Time from first seeing a pod until it is running.",
    &[],
    SECONDS,
);
/// One pass over the steps of a pod: `create` if it had no sandbox, else `sync`.
pub static POD_WORKER: Histogram =
    Histogram::new("kubelet_pod_worker_duration_seconds", "Time to sync one pod.", OPERATION, SECONDS);
static TERMINATIONS: Counter = Counter::new(
    "kubelet_terminated_containers_total",
    "Containers that have ended.",
    &["container_type", "exit_code", "reason"],
);
static RUNTIME_CALLS: Counter = Counter::new("kubelet_runtime_operations_total", "Container runtime calls.", OPERATION);
static RUNTIME_ERRORS: Counter =
    Counter::new("kubelet_runtime_operations_errors_total", "Failed container runtime calls.", OPERATION);
static RUNTIME_DURATION: Histogram = Histogram::new(
    "kubelet_runtime_operations_duration_seconds",
    "Duration of container runtime calls.",
    OPERATION,
    SECONDS,
);

/// What a node and its metrics ports know of each other.
#[derive(Debug, Default)]
pub struct Ports {
    /// Set when the node's network has started.
    pub scrapers: SetOnce<watch::Receiver<Scrapers>>,
    /// Whether the kubelet's port is open. The Node names only open ports, so that no token goes to another program.
    pub kubelet: watch::Sender<bool>,
    /// Whether that of the DNS is.
    pub dns: watch::Sender<bool>,
}

/// Awaits and counts a call of the container runtime.
///
/// # Errors
/// Those of the call.
pub async fn measured<T>(operation: &str, call: impl Future<Output = RuntimeResult<T>>) -> RuntimeResult<T> {
    let begin = Instant::now();
    let result = call.await;
    RUNTIME_CALLS.add(&[operation]);
    RUNTIME_DURATION.observe(&[operation], begin.elapsed());
    if result.as_ref().is_err_and(|error| !error.is_not_found()) {
        RUNTIME_ERRORS.add(&[operation]);
    }
    result
}

/// Counts the containers that have ended between two statuses of a pod.
pub fn count_terminations(old: &PodStatus, new: &PodStatus) {
    fn end(status: &ContainerStatus) -> Option<&ContainerStateTerminated> {
        status.state.as_ref()?.terminated.as_ref()
    }
    for (kind, old, new) in [
        ("init_container", &old.init_container_statuses, &new.init_container_statuses),
        ("container", &old.container_statuses, &new.container_statuses),
        ("ephemeral_container", &old.ephemeral_container_statuses, &new.ephemeral_container_statuses),
    ] {
        for status in new.iter().flatten() {
            let is_counted = |known: &ContainerStatus| {
                let is_backing_off = known.last_state.as_ref().and_then(|last| last.terminated.as_ref()) == end(status);
                known.container_id == status.container_id && (end(known).is_some() || is_backing_off)
            };
            // Without an id the container never existed, or its end is presumed.
            if let Some(ended) = end(status)
                && status.container_id.is_some()
                && !old.iter().flatten().any(is_counted)
            {
                TERMINATIONS.add(&[kind, &ended.exit_code.to_string(), ended.reason.as_deref().unwrap_or_default()]);
            }
        }
    }
}

/// Writes all of it.
pub fn write(text: &mut Text, node: &str, statuses: &PodStatuses) {
    text.gauge("kubelet_node_name", "Always 1; rules join on it to identify an instance.", &[("node", node)], 1);
    write_pods(text, statuses);
    API_REQUESTS.write(text);
    coracle_apimachinery::traffic::write(text);
    crate::node::memory_protection::write_metrics(text);
    coracle_volumes::metrics::write_certificates(text);
    for counter in [&EVICTIONS, &TERMINATIONS, &RUNTIME_CALLS, &RUNTIME_ERRORS] {
        counter.write(text);
    }
    for histogram in [&POD_START, &POD_WORKER, &STORAGE, &RUNTIME_DURATION, &coracle_runtime::cgroup::metrics::DURATION]
    {
        histogram.write(text);
    }
    let expiry = CERTIFICATE_EXPIRY.load(Ordering::Relaxed);
    if expiry != 0 {
        let name = "kubelet_certificate_manager_client_expiration_renew_errors";
        text.metric(name, "counter", "Failed renewals of the node's certificate.");
        text.sample(name, &[], RENEWAL_ERRORS.load(Ordering::Relaxed));
        let left = u64::try_from(expiry - jiff::Timestamp::now().as_second()).unwrap_or(0);
        text.gauge(
            "kubelet_certificate_manager_client_ttl_seconds",
            "Remaining validity of the node's certificate.",
            &[],
            left,
        );
    }
}

fn write_pods(text: &mut Text, statuses: &PodStatuses) {
    let pods = statuses.read();
    let running = pods.values().filter(|pod| pod.status.phase.as_deref() == Some("Running")).count();
    text.gauge("kubelet_running_pods", "Running pods.", &[], running as u64);

    let from_files = pods.values().filter(|pod| containers::is_static(&pod.pod)).count();
    let name = "kubelet_desired_pods";
    text.metric(name, "gauge", "Pods that the kubelet should run.");
    text.sample(name, &[("static", "")], pods.len() - from_files);
    text.sample(name, &[("static", "true")], from_files);

    let lists = pods.values().flat_map(|pod| [&pod.status.init_container_statuses, &pod.status.container_statuses]);
    let states = lists.flatten().flatten().filter_map(|container| container.state.as_ref());
    let name = "kubelet_running_containers";
    text.metric(name, "gauge", "Containers, by state.");
    text.sample(
        name,
        &[("container_state", "running")],
        states.clone().filter(|state| state.running.is_some()).count(),
    );
    text.sample(name, &[("container_state", "exited")], states.filter(|state| state.terminated.is_some()).count());
}
