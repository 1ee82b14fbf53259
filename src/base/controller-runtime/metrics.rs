//! What the runtime counts, under the names of upstream's work queues.

use coracle_apimachinery::client::metrics::ClientMetrics;
use coracle_apimachinery::metrics::{Counter, Gauge, Histogram, SECONDS, Text};

/// Keys that were taken from a queue.
pub static ADDS: Counter = Counter::new("workqueue_adds_total", "Total number of adds handled by workqueue", &["name"]);
/// Keys that wait.
pub static DEPTH: Gauge = Gauge::new("workqueue_depth", "Current depth of workqueue", &["name"]);
/// Keys that failed and come again.
pub static RETRIES: Counter =
    Counter::new("workqueue_retries_total", "Total number of retries handled by workqueue", &["name"]);
/// How long the work on a key took.
pub static WORK: Histogram = Histogram::new(
    "workqueue_work_duration_seconds",
    "How long in seconds processing an item from workqueue takes.",
    &["name"],
    &[0.0001, 0.001, 0.01, 0.1, 1.0, 10.0],
);
/// How long a key was ready before work on it began.
pub static WAIT: Histogram =
    Histogram::new("workqueue_queue_duration_seconds", "Time that a key waits in its queue.", &["name"], SECONDS);
/// Requests of all controllers to the API.
pub static API_REQUESTS: ClientMetrics = ClientMetrics::empty();

/// Writes all of it.
pub fn write(text: &mut Text) {
    ADDS.write(text);
    DEPTH.write(text);
    RETRIES.write(text);
    WORK.write(text);
    WAIT.write(text);
    API_REQUESTS.write(text);
}
