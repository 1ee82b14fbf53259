//! What a member counts, under etcd's names.

use std::fs::File;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

use coracle_apimachinery::metrics::{Histogram, SECONDS, Text};

static SYNC: Histogram =
    Histogram::new("etcd_disk_wal_fsync_duration_seconds", "Time to make the log durable.", &[], SECONDS);
pub(crate) static LEADER_CHANGES: AtomicU64 = AtomicU64::new(0);
pub(crate) static FAILED_PROPOSALS: AtomicU64 = AtomicU64::new(0);

pub(crate) fn measured_sync(file: &File) -> std::io::Result<()> {
    let begin = Instant::now();
    file.sync_data().inspect(|()| SYNC.observe(&[], begin.elapsed()))
}

/// Writes all of it.
pub fn write(text: &mut Text) {
    SYNC.write(text);
    for (name, help, count) in [
        ("etcd_server_leader_changes_seen_total", "Leaders that this member has seen.", &LEADER_CHANGES),
        ("etcd_server_proposals_failed_total", "Proposals without a result.", &FAILED_PROPOSALS),
    ] {
        text.metric(name, "counter", help);
        text.sample(name, &[], count.load(Relaxed));
    }
}
