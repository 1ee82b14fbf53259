//! The store, under the names that upstream's API server and etcd use.

use std::time::Instant;

use coracle_apimachinery::metrics::{Counter, Histogram, SECONDS, Text};
use coracle_raft::Node;

static DURATION: Histogram =
    Histogram::new("etcd_request_duration_seconds", "Latency of requests to the store.", &["operation"], SECONDS);
static ERRORS: Counter = Counter::new("etcd_request_errors_total", "Failed requests to the store.", &["operation"]);

/// Counts a request that has ended.
pub(crate) fn observe(operation: &str, begin: Instant, failed: bool) {
    DURATION.observe(&[operation], begin.elapsed());
    if failed {
        ERRORS.add(&[operation]);
    }
}

/// Writes the requests and the state of this member.
pub fn write(text: &mut Text, node: &Node) {
    DURATION.write(text);
    ERRORS.write(text);
    write_state(text, node);
    if let Ok(bytes) = node.store().size() {
        text.gauge(
            "apiserver_storage_size_bytes",
            "Size of the store on disk.",
            &[("storage_cluster_id", "etcd-0")],
            bytes,
        );
    }
}

/// Writes what etcd serves on its own port.
pub fn write_member(text: &mut Text, node: &Node) {
    write_state(text, node);
    coracle_raft::metrics::write(text);
    if let Ok(bytes) = node.store().size() {
        text.gauge("etcd_mvcc_db_total_size_in_bytes", "Size of the store on disk.", &[], bytes);
    }
}

fn write_state(text: &mut Text, node: &Node) {
    let (store, has_leader) = (node.store(), node.has_majority() && node.leader().borrow().is_some());
    text.gauge("etcd_server_has_leader", "1 if this server knows a leader.", &[], has_leader.into());
    text.gauge("etcd_server_is_leader", "1 if this server is the leader.", &[], node.is_leader().into());
    text.gauge("etcd_debugging_mvcc_current_revision", "The newest revision.", &[], store.revision());
    text.gauge(
        "etcd_debugging_mvcc_compact_revision",
        "The oldest readable revision.",
        &[],
        store.compacted_revision(),
    );
}
