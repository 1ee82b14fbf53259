//! Purges the data of deleted volumes, so that it costs no pod its place.

use std::path::{Path, PathBuf};

use coracle_volumes::Usage;
use coracle_volumes::deleted::DeletedVolumes;

use super::signals::{Resource, Shortage, Signal, Thresholds};
use super::{EvictionManager, INTERVAL, USAGE_TIMEOUT};

impl EvictionManager {
    /// Never returns, and has no timer while nothing is kept.
    pub(super) async fn maintain_deleted_volumes(&self) {
        loop {
            let deleted = self.context.volumes.deleted.clone();
            deleted.wait_for_any().await;
            let thresholds = self.thresholds.clone();
            let _ = coracle_tasks::spawn_blocking(move || deleted.maintain(&|disk| headroom(&thresholds, disk))).await;
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Returns whether the purge still runs. Memory is not measured during the wait, which therefore is short.
    pub(super) async fn purge_deleted_volumes(&self, shortage: Shortage) -> bool {
        let deleted = self.context.volumes.deleted.clone();
        let agent_dir = self.context.config.agent_dir();
        let disk = disk_of(shortage.signal, &agent_dir);
        // A disk that hangs holds one thread, not one for each measurement.
        if let Ok(turn) = self.purge.clone().try_lock_owned() {
            let disk = disk.clone();
            let purge = coracle_tasks::spawn_blocking(move || {
                let _turn = turn;
                deleted.make_room(&disk, &|_| wanted(&shortage))
            });
            let _ = tokio::time::timeout(USAGE_TIMEOUT, purge).await;
        }
        self.context.volumes.deleted.is_making_room(&disk)
    }
}

/// Makes room for `bytes` more than the thresholds require, while the node is not running. Returns whether anything was purged.
pub fn purge_for_start(data_dir: &Path, thresholds: &Thresholds, bytes: u64) -> bool {
    DeletedVolumes::load(&data_dir.join("agent")).make_room(data_dir, &|disk| {
        let (least, inodes) = headroom(thresholds, disk);
        (least.saturating_add(bytes), inodes)
    })
}

/// More than the thresholds: at those, the node already refuses pods and images.
fn headroom(thresholds: &Thresholds, disk: &Usage) -> (u64, u64) {
    let above = |signals: &[Signal], capacity: u64| {
        thresholds.highest(signals, capacity).saturating_add(Thresholds::default().highest(signals, capacity))
    };
    let bytes = above(&[Signal::NodeFs, Signal::ImageFs], disk.capacity_bytes);
    (bytes, above(&[Signal::NodeFsInodes, Signal::ImageFsInodes], disk.inodes))
}

fn wanted(shortage: &Shortage) -> (u64, u64) {
    if shortage.signal.resource() == Resource::Inodes { (0, shortage.threshold) } else { (shortage.threshold, 0) }
}

fn disk_of(signal: Signal, agent_dir: &Path) -> PathBuf {
    if matches!(signal, Signal::ImageFs | Signal::ImageFsInodes) {
        agent_dir.join("store")
    } else {
        agent_dir.to_owned()
    }
}
