//! What the scheduler counts, under upstream's names.

use coracle_apimachinery::client::metrics::ClientMetrics;
use coracle_apimachinery::metrics::{Counter, Gauge, Histogram, SECONDS, Text};

/// Decisions; `result` is `scheduled`, `unschedulable` or `error`.
pub static ATTEMPTS: Counter = Counter::new(
    "scheduler_schedule_attempts_total",
    "Number of attempts to schedule pods, by the result.",
    &["result", "profile"],
);
/// How long a decision took.
pub static DURATION: Histogram = Histogram::new(
    "scheduler_scheduling_attempt_duration_seconds",
    "Scheduling attempt latency in seconds (scheduling algorithm + binding)",
    &["result", "profile"],
    &[0.0001, 0.001, 0.004, 0.016, 0.064, 0.256, 1.024, 4.096, 16.384],
);
/// The same whatever the result.
pub static ALGORITHM: Histogram =
    Histogram::new("scheduler_scheduling_algorithm_duration_seconds", "Time to choose a node.", &[], SECONDS);
/// From the first attempt to the binding.
pub static POD_DURATION: Histogram = Histogram::new(
    "scheduler_pod_scheduling_sli_duration_seconds",
    "Time to schedule a pod, over all its attempts.",
    &["attempts"],
    SECONDS,
);
/// Requests of the scheduler to the API.
pub static API_REQUESTS: ClientMetrics = ClientMetrics::empty();
/// Pods that wait.
pub static PENDING: Gauge =
    Gauge::new("scheduler_pending_pods", "Number of pending pods, by the queue type.", &["queue"]);

/// Writes all of it.
pub fn write(text: &mut Text) {
    ATTEMPTS.write(text);
    DURATION.write(text);
    ALGORITHM.write(text);
    POD_DURATION.write(text);
    API_REQUESTS.write(text);
    PENDING.write(text);
}
