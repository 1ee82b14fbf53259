//! What takes space on a server's disk, and what bounds each part.

use coracle_common::status::disk::DiskUsage;
use coracle_node::disk::consumers::{Layout, SNAPSHOTS};

use crate::settings::Settings;

/// Measures all parts. Blocks while it walks their folders.
pub fn measure_all(settings: &Settings) -> Vec<DiskUsage> {
    let (db, snapshots) = (settings.db(), &settings.snapshots);
    let node = settings.agent.then(|| settings.node.agent_config(&settings.data_dir));
    let retention = format!("{} scheduled snapshots, plus manual ones", snapshots.retention);
    Layout::new(&settings.data_dir, node.as_ref())
        .with(SNAPSHOTS, vec![snapshots.dir.clone()], &retention)
        .with(
            "raft log",
            vec![db.join("wal")],
            "truncated at each snapshot: 48 MiB, or the size of the objects plus 32 MiB",
        )
        .with("replaced states", vec![coracle_raft::aside::dir(&db)], "5 snapshots and 2 copies of damaged files")
        .table()
}
