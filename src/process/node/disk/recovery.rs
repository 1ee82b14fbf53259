//! Makes room before a start. The store cannot start on a full disk, and a server's node starts after the store, so this uses neither.
//!
//! It stops at the first of these steps that leaves room:
//! 1. Delete the trash of pushed images, the logs of deleted pods, and then what exited containers and ended pods have left.
//! 2. If a volume exceeds its claim, release one file of the reserve. If such a volume takes that space, stop its pod. If nothing
//!    does, release half of the rest: no other pod pays for that volume while the reserve lets the node start and decide.
//! 3. Evict the pods that hold significant ephemeral storage, one at a time.
//! 4. Release the reserve as in step 2, but evict any pod that takes the space.
//! 5. Purge deleted volumes, if that makes enough room.
//! 6. Wait.
//!
//! Only the store knows which images are needed, so no other file of an image goes.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use coracle_common::findings::{Code, Finding};
use coracle_common::instance::Instance;
use coracle_common::room::{self, Amount, Goal, Kind, Need};
use coracle_kubelet::eviction::benefit::least_gain;
use coracle_kubelet::eviction::pod_files::{Footprints, PodFiles};
use coracle_kubelet::eviction::signals::{Resource, Shortage};
use coracle_runtime::{FilesystemUsage, stats};
use coracle_volumes::deleted::DeletedVolumes;
use nix::errno::Errno;
use tokio::sync::watch;

use super::probe::{self, Fault, MIN_ROOM};
use super::{Condition, Disk};
use crate::lock::{DataDirLock, pid_file};
use crate::{process, restart};

/// In the run directory: the last run has failed for lack of space.
const MARKER: &str = "disk-full";
/// How long deleted files take to become free space, and a busy writer to take it.
const SETTLE_TIME: Duration = Duration::from_millis(1500);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The first and the longest pause after the steps have failed. Each attempt may lose a file of the reserve to a foreign writer.
const RETRY_DELAY: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(1800));
/// Bytes for a log segment and a checkpoint.
const WORKING_ROOM: u64 = 4 << 20;
/// A restore is pending, and its snapshot may list files that are in the trash.
const PENDING_RESTORE: &str = "server/again.json";
/// Written by a restore. It stays for as long as the server runs no node.
const LAST_RESTORE: &str = "server/restored.json";
/// Within the range of `off_t` on every architecture.
const MAX_ROOM: u64 = 1 << 30;

impl Disk {
    /// Returns when the disk has room for a start. A first start does not wait: it has an administrator to read its error.
    pub async fn make_room(&self) {
        let has_failed = std::fs::remove_file(self.marker()).is_ok();
        let wanted = if has_failed { self.room_to_rebuild() } else { MIN_ROOM };
        if probe::fault(&self.data_dir, wanted).is_none() || !pid_file(&self.data_dir).exists() {
            return;
        }
        if DataDirLock::holder(&self.data_dir).is_none() {
            let (_report, disk) = (self.findings.keep_report(&self.data_dir, false), self.clone());
            let (condition, conditions) = watch::channel(None);
            let recovery = coracle_tasks::spawn_blocking(move || disk.recover(wanted, has_failed, &condition));
            // After a panic the start reports the state of the disk.
            let _ = tokio::join!(recovery, self.clone().keep_finding(conditions));
        }
    }

    /// Replaces this process if a full or read-only disk has caused `error`, so that recovery needs no supervisor.
    ///
    /// # Errors
    /// `error`, if it has another cause.
    pub async fn restart_after(&self, error: anyhow::Error) -> anyhow::Result<()> {
        // The consensus engine keeps only the text of an error.
        let text = format!("{error:#}");
        let was_full = text.contains(&std::io::Error::from(Errno::ENOSPC).to_string());
        // The storage engine may not even keep that, and frees its partial files when it fails.
        let needed = if text.contains("the store") { self.room_to_rebuild() } else { MIN_ROOM };
        let is_cause = was_full || probe::fault(&self.data_dir, needed).is_some();
        let is_ours = pid_file(&self.data_dir).exists() && DataDirLock::holder(&self.data_dir).is_none();
        if !is_cause || !is_ours || std::fs::write(self.marker(), "").is_err() {
            return Err(error);
        }
        tracing::error!(error = text, "failed to write to the disk; restarting");
        // The next start reports only the disk of the data directory, and the error may concern another one.
        let what = format!("Coracle restarts after an error: {text}");
        self.findings
            .set(Code::DiskFull, Some(Finding::new(what, "correct the cause; Coracle then continues by itself")));
        let lock = DataDirLock::take(&self.data_dir);
        let _report = self.findings.keep_report(&self.data_dir, false);
        if !restart::wait_unless_signalled(&self.findings, POLL_INTERVAL).await? {
            return Ok(());
        }
        if let Ok(lock) = lock {
            lock.release_for_restart();
        }
        process::restart()
    }

    fn marker(&self) -> PathBuf {
        Instance::of(&self.data_dir).run_dir().join(MARKER)
    }

    /// The store may have to write its state again, but not the copies that it keeps aside.
    fn room_to_rebuild(&self) -> u64 {
        let mut usage = FilesystemUsage::default();
        let entries = std::fs::read_dir(self.data_dir.join("server/db")).into_iter().flatten().flatten();
        for entry in entries.filter(|entry| entry.path().is_dir() && entry.file_name() != "replaced") {
            stats::measure(&entry.path(), &mut usage);
        }
        (usage.used_bytes + WORKING_ROOM).min(MAX_ROOM)
    }

    fn recover(&self, wanted: u64, has_failed: bool, condition: &watch::Sender<Option<Condition>>) {
        let (mut lock, mut delay) = (None, RETRY_DELAY.0);
        while let Some(fault) = probe::fault(&self.data_dir, wanted) {
            // The lock needs a write, which may fail.
            lock = lock.or_else(|| DataDirLock::take(&self.data_dir).ok());
            if lock.is_none() && DataDirLock::holder(&self.data_dir).is_some() {
                break;
            }
            condition.send_replace(Some(Condition::Unwritable(fault)));
            if fault != Fault::ReadOnly && self.step(fault, wanted) {
                continue;
            }
            // An agent supervises its pods without writing.
            if !self.is_server && !has_failed && lock.is_some() {
                break;
            }
            if self.wait(wanted, delay) {
                break;
            }
            delay = (delay * 2).min(RETRY_DELAY.1);
        }
        condition.send_replace(None);
    }

    /// Returns whether a start is worth trying. `wanted` is an estimate, so after a pause the minimum will do.
    fn wait(&self, wanted: u64, timeout: Duration) -> bool {
        let begin = Instant::now();
        while begin.elapsed() < timeout {
            sleep(POLL_INTERVAL);
            let needed = if begin.elapsed() < RETRY_DELAY.0 { wanted } else { MIN_ROOM };
            if probe::fault(&self.data_dir, needed).is_none() {
                return true;
            }
        }
        false
    }

    /// Returns whether anything was gained.
    fn step(&self, fault: Fault, wanted: u64) -> bool {
        if empty_trash(&self.data_dir) || coracle_kubelet::deleted_pods::purge(&self.data_dir.join("agent")) {
            sleep(SETTLE_TIME);
            return true;
        }
        let pods = PodFiles::read(&self.data_dir);
        pods.free_ended();
        sleep(SETTLE_TIME);
        if probe::fault(&self.data_dir, wanted).is_none() {
            return true;
        }
        // Without a threshold in --eviction-hard, no pod is evicted.
        let resource = if fault == Fault::NoInodes { Resource::Inodes } else { Resource::Disk };
        let shortage = self.shortages().into_iter().find(|shortage| shortage.signal.resource() == resource);
        let release = |measure: &dyn Fn() -> Footprints| self.release(&pods, measure, shortage, fault, wanted);
        let oversized = || pods.oversized(resource);
        if (pods.has_stopped_writer() || !oversized().is_empty()) && release(&oversized) {
            return true;
        }
        // Without a reserve, any room for the store is worth a pod.
        let is_last_resort = self.is_server && self.reserve().parts() == 0;
        let evict = |shortage| pods.evict_first(&shortage, if is_last_resort { 0 } else { least_gain(&shortage) });
        shortage.is_some_and(evict) || release(&|| pods.footprints()) || self.purge_deleted(fault, wanted)
    }

    /// Returns whether that has made room.
    fn purge_deleted(&self, fault: Fault, wanted: u64) -> bool {
        let mut items = Arc::new(DeletedVolumes::load(&self.data_dir.join("agent"))).items(&self.data_dir, false);
        if items.is_empty() {
            return false;
        }
        let wanted =
            Amount { bytes: wanted, inodes: if fault == Fault::NoInodes { room::SIGNIFICANT.inodes } else { 0 } };
        // Freed blocks first refill what is reserved for root. The store can use them, although they do not show as available.
        let mut rest = wanted;
        items.retain(|item| {
            let before = rest;
            rest = rest.minus(item.size);
            rest != before
        });
        let need = Need { wanted, reach: Kind::DeletedVolume, goal: Goal::Whole };
        tokio::runtime::Handle::current().block_on(room::reclaim(&self.data_dir, need, items));
        probe::fault(&self.data_dir, wanted.bytes).is_none()
    }

    /// `measure` covers the pods that may be stopped. Returns whether one was, or whether there is room.
    fn release(
        &self,
        pods: &PodFiles,
        measure: &dyn Fn() -> Footprints,
        shortage: Option<Shortage>,
        fault: Fault,
        wanted: u64,
    ) -> bool {
        let reserve = self.reserve();
        let Some(mut left) = reserve.parts().checked_sub(1) else { return false };
        let (before, size) = (measure(), reserve.part_size());
        reserve.shrink_to(left);
        sleep(SETTLE_TIME);
        if !probe::fits(&self.data_dir, size / 2) {
            let least = if fault == Fault::NoInodes { 1 } else { size / 4 };
            return shortage.is_some_and(|shortage| pods.evict_growing(&before, &measure(), least, &shortage));
        }
        loop {
            left /= 2;
            reserve.shrink_to(left);
            let has_room = probe::fault(&self.data_dir, wanted).is_none();
            if has_room || left == 0 {
                return has_room;
            }
        }
    }
}

/// Spares what a restored snapshot may list: the files that went to the trash before the restore. Returns whether one was removed.
fn empty_trash(data_dir: &Path) -> bool {
    let images = data_dir.join("server/images");
    if data_dir.join(PENDING_RESTORE).exists() || !room::frees_space_for(&images, data_dir) {
        return false;
    }
    let modified = |path: &Path| path.metadata().and_then(|found| found.modified()).ok();
    let restored = modified(&data_dir.join(LAST_RESTORE));
    let list = |folder: PathBuf| std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let trash = list(images).flat_map(|namespace| list(namespace.join("trash")));
    trash.filter(|file| modified(file) > restored && std::fs::remove_file(file).is_ok()).count() > 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_protects_only_what_was_in_the_trash_before_it() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("server/images/shop/trash")).unwrap();
        let files = ["server/images/shop/trash/old", LAST_RESTORE, "server/images/shop/trash/new"];
        for (file, seconds) in files.into_iter().zip([10, 20, 30]) {
            let time = std::time::UNIX_EPOCH + Duration::from_secs(seconds);
            std::fs::File::create(dir.path().join(file)).unwrap().set_modified(time).unwrap();
        }
        assert!(empty_trash(dir.path()));
        assert_eq!(files.map(|file| dir.path().join(file).exists()), [true, true, false]);
        std::fs::remove_file(dir.path().join(LAST_RESTORE)).unwrap();
        assert!(empty_trash(dir.path()));
    }
}
