//! How long changes of cgroups take, under the kubelet's name.

use std::time::Instant;

use coracle_apimachinery::metrics::{Histogram, SECONDS};

/// Of `create`, `update` and `destroy`.
pub static DURATION: Histogram =
    Histogram::new("kubelet_cgroup_manager_duration_seconds", "Time to change a cgroup.", &["operation_type"], SECONDS);

/// Counts an operation when it is dropped.
pub(super) struct Timer(&'static str, Instant);

pub(super) fn time(operation: &'static str) -> Timer {
    Timer(operation, Instant::now())
}

impl Drop for Timer {
    fn drop(&mut self) {
        DURATION.observe(&[self.0], self.1.elapsed());
    }
}
