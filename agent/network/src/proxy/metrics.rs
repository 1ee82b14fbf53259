//! What the service proxy counts, under kube-proxy's names.

use std::time::{Duration, UNIX_EPOCH};

use coracle_apimachinery::metrics::{Counter, Gauge, Histogram, SECONDS, Text};

static DURATION: Histogram =
    Histogram::new("kubeproxy_sync_proxy_rules_duration_seconds", "Time to update the kernel's rules.", &[], SECONDS);
static LAST: Gauge = Gauge::new("kubeproxy_sync_proxy_rules_last_timestamp_seconds", "Time of the last update.", &[]);
pub(super) static FAILURES: Counter =
    Counter::new("kubeproxy_sync_proxy_rules_nftables_sync_failures_total", "Updates that the kernel rejected.", &[]);

pub(super) fn count_sync(duration: Duration) {
    DURATION.observe(&[], duration);
    LAST.set(&[], UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().cast_signed());
}

/// Writes all of it.
pub fn write(text: &mut Text) {
    DURATION.write(text);
    LAST.write(text);
    FAILURES.write(text);
}
