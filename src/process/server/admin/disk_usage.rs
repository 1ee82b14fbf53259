//! What takes space on a server's disk, and what bounds each part.

use std::path::Path;

use coracle_common::status::disk::DiskUsage;
use coracle_runtime::cri::FilesystemUsage;
use coracle_runtime::stats::measure;

use crate::settings::Settings;

fn size(path: &Path) -> u64 {
    let mut usage = FilesystemUsage::default();
    measure(path, &mut usage);
    usage.used_bytes
}

/// Measures all parts. Blocks while it walks their folders.
pub fn measure_all(settings: &Settings) -> Vec<DiskUsage> {
    let part = |name: &str, used, bound: &str| DiskUsage { name: name.to_owned(), used, bound: bound.to_owned() };
    let (db, snapshots) = (settings.db(), &settings.snapshots);
    let log = size(&db.join("wal"));
    let replaced = size(&coracle_raft::aside::dir(&db));
    let mut parts = vec![
        part("raft log", log, "truncated at each snapshot: 48 MiB, or the size of the objects plus 32 MiB"),
        part(
            "objects",
            size(&db).saturating_sub(log + replaced),
            "compacted above 8 MiB and twice the live size; events expire after 1h",
        ),
        part(
            "snapshots",
            size(&snapshots.dir),
            &format!("{} scheduled snapshots, plus manual ones", snapshots.retention),
        ),
    ];
    if replaced > 0 {
        parts.push(part("replaced states", replaced, "5 snapshots and 2 copies of damaged files"));
    }
    let pushed = size(&settings.data_dir.join(coracle_registry::FOLDER));
    if pushed > 0 {
        parts.push(part("pushed images", pushed, "the quota of each namespace"));
    }
    if settings.agent {
        let node = settings.node.agent_config(&settings.data_dir);
        let images = format!("unused images are removed when the disk is {}% full", node.images.collection.high);
        let logs = format!("{} files of {} KiB per container", node.logs.max_files, node.logs.max_bytes >> 10);
        parts.push(part("images", size(&node.image_store_dir()), &images));
        let (root, fallback) = (node.pod_logs_dir(), node.private_pod_logs_dir());
        let in_fallback = if root == fallback { 0 } else { size(&fallback) };
        parts.push(part("pod logs", size(&root) + in_fallback, &logs));
        let deleted = size(&node.agent_dir().join(coracle_kubelet::deleted_pods::FOLDER));
        if deleted > 0 {
            let bound = format!("one day, and {} KiB", node.logs.deleted_max_bytes >> 10);
            parts.push(part("logs of deleted pods", deleted, &bound));
        }
    }
    parts
}
