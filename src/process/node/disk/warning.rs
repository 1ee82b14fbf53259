//! The finding about a disk that is filling up, full or read-only.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use coracle_common::findings::{Code, Finding, Severity};
use coracle_common::room::{self, Amount, Space};
use coracle_kubelet::eviction::signals::{Signal, Thresholds};
use coracle_volumes::sizes::{Sizes, Storage};
use tokio::sync::watch;

use super::Disk;
use super::consumers::{Layout, mebibytes};
use super::probe::Fault;

/// The conditions exclude each other, so they share this entry.
const KEY: Code = Code::DiskSpaceLow;
/// A new description walks the file system, and is a write to the Node. It is made after this time, or after a large change.
const DESCRIPTION_TTL: Duration = Duration::from_secs(3600);
/// Between two descriptions of one condition, and how many times the length of the first that is at least.
const DESCRIPTION_GAP: Duration = Duration::from_secs(10);
const GAP_FACTOR: u32 = 50;
const LARGE_CHANGE_MIN: u64 = 8 << 20;
/// A few percent of a small disk leave no time to act. Less than this is low, if it is also less than a third of the disk.
const LITTLE_SPACE: u64 = 1 << 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    /// Near an eviction threshold. The disk may be that of the storage folder, if it has its own.
    Low {
        counts_inodes: bool,
        is_storage: bool,
    },
    /// Below one.
    Short(Signal),
    Unwritable(Fault),
}

/// What the published finding rests on.
#[derive(Clone, Copy)]
pub(super) struct Described {
    condition: Condition,
    /// The bytes that were available, and those of all volumes.
    amounts: [u64; 2],
    at: Instant,
    cost: Duration,
}

impl Disk {
    /// Publishes the latest condition until its sender is dropped. A description walks folders, so whoever makes room never waits
    /// for it.
    pub(super) async fn keep_finding(mut self, mut conditions: watch::Receiver<Option<Condition>>) {
        while conditions.changed().await.is_ok() {
            let (mut disk, condition) = (self.clone(), *conditions.borrow_and_update());
            let described = coracle_tasks::spawn_blocking(move || {
                disk.report(condition);
                disk.described
            });
            self.described = described.await.unwrap_or(self.described);
        }
    }

    /// Without a condition, the disk may still be low.
    fn report(&mut self, condition: Option<Condition>) {
        let own = room::measure(&self.data_dir).unwrap_or_default();
        let storage = Sizes::global().storage().filter(|storage| is_separate(storage, &self.data_dir));
        let is_low = |disk: &Space, is_storage| {
            let counts_inodes = shortage(disk, &self.thresholds, self.described.is_some())?;
            Some(Condition::Low { counts_inodes, is_storage })
        };
        let condition = condition.or_else(|| is_low(&own, false)).or_else(|| is_low(&storage.as_ref()?.space, true));
        let Some(condition) = condition else {
            self.findings.set(KEY, None);
            self.described = None;
            return;
        };
        let (folder, disk) = match (&storage, condition) {
            (Some(storage), Condition::Low { is_storage: true, .. }) => (&storage.path, storage.space),
            _ => (&self.data_dir, own),
        };
        let of_volumes = Sizes::global().all().iter().filter_map(|volume| Some(volume.size?.bytes)).sum();
        let amounts = [disk.available.bytes, of_volumes];
        if self.described.is_some_and(|known| known.is_current(condition, amounts, Instant::now())) {
            return;
        }
        // The volumes may have grown since they were measured. The change then causes another description.
        Sizes::global().hurry();
        let began = Instant::now();
        self.findings.set(KEY, Some(describe(&self.layout, folder, &disk, condition)));
        self.described = Some(Described { condition, amounts, at: Instant::now(), cost: began.elapsed() });
    }
}

impl Described {
    fn is_current(&self, condition: Condition, amounts: [u64; 2], now: Instant) -> bool {
        let age = now.duration_since(self.at);
        let mut pairs = self.amounts.into_iter().zip(amounts);
        let has_changed = pairs.any(|(old, new)| old.abs_diff(new) > (old / 4).max(LARGE_CHANGE_MIN));
        let lifetime = if has_changed { DESCRIPTION_GAP.max(self.cost * GAP_FACTOR) } else { DESCRIPTION_TTL };
        self.condition == condition && age < lifetime.min(DESCRIPTION_TTL)
    }
}

/// Whether the storage folder has a disk of its own that can be walked. The volumes on a network file system have no device.
fn is_separate(storage: &Storage, data_dir: &Path) -> bool {
    data_dir.metadata().is_ok_and(|data| data.dev() != storage.device)
        && Sizes::global().all().iter().any(|volume| volume.device == Some(storage.device))
}

/// `Some(false)` if the disk is low on space, and `Some(true)` if on inodes. A warning ends only with some more room, so that
/// it does not come and go.
fn shortage(disk: &Space, thresholds: &Thresholds, is_warned: bool) -> Option<bool> {
    let highest = Amount {
        bytes: thresholds.highest(&[Signal::NodeFs], disk.capacity.bytes),
        inodes: thresholds.highest(&[Signal::NodeFsInodes], disk.capacity.inodes),
    };
    let little = Amount::of_bytes(LITTLE_SPACE.min(disk.capacity.bytes / 3));
    let limit = highest.plus(disk.default_threshold()).combine(little, u64::max);
    let slack = if is_warned { Amount { bytes: limit.bytes / 8, inodes: limit.inodes / 8 } } else { Amount::default() };
    disk.lack(limit.plus(slack)).map(|lack| lack.bytes == 0)
}

/// `disk` is the file system of `folder`.
pub(super) fn describe(layout: &Layout, folder: &Path, disk: &Space, condition: Condition) -> Finding {
    let path = folder.display();
    let (state, counts_inodes) = match condition {
        Condition::Unwritable(Fault::ReadOnly) => {
            let finding = Finding::coded(
                Code::DiskReadOnly,
                format!("the file system of {path} is read-only"),
                "look for disk errors in `dmesg`, then repair (fsck) or remount it; Coracle continues once it is writable",
            )
            .with_severity(Severity::Critical);
            return Finding { blocking: true, ..finding };
        }
        Condition::Unwritable(Fault::NoSpace) => ("is full".to_owned(), false),
        Condition::Unwritable(Fault::NoInodes) => ("is full (no free inodes)".to_owned(), true),
        Condition::Short(Signal::NodeFsInodes | Signal::ImageFsInodes) => {
            ("is nearly full (few free inodes)".to_owned(), true)
        }
        Condition::Short(_) => ("is nearly full".to_owned(), false),
        Condition::Low { counts_inodes: true, .. } => {
            (format!("is filling up ({} of {} inodes free)", disk.available.inodes, disk.capacity.inodes), true)
        }
        Condition::Low { counts_inodes: false, .. } => {
            let [free, size] = [disk.available.bytes, disk.capacity.bytes].map(mebibytes);
            (format!("is filling up ({free} of {size} free)"), false)
        }
    };
    let used = if counts_inodes { disk.used().inodes } else { disk.used().bytes };
    let what =
        format!("the disk of {path} {state}: {}", layout.describe(folder, counts_inodes, used, Sizes::global().all()));
    let remedy = format!("free disk space, but keep {path}/server, or enlarge the disk");
    match condition {
        Condition::Low { is_storage: true, .. } => {
            Finding::coded(Code::DiskSpaceLow, what, "free disk space, or enlarge the disk")
        }
        Condition::Low { .. } => Finding::coded(Code::DiskSpaceLow, what, remedy),
        Condition::Short(_) => Finding::coded(
            Code::DiskSpaceLow,
            what,
            format!("{remedy}; until then, a pod whose volume keeps growing is stopped"),
        ),
        Condition::Unwritable(_) => {
            Finding::coded(Code::DiskFull, what, format!("{remedy}; Coracle then continues by itself"))
                .with_severity(Severity::Critical)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn a_disk_of_any_size_is_low_well_before_its_eviction_threshold() {
        let low = |size, bytes, inodes, is_warned| {
            let available = Amount { bytes, inodes };
            let disk = Space { capacity: Amount { bytes: size, inodes: 1000 }, available, free: available };
            shortage(&disk, &Thresholds::default(), is_warned)
        };
        for (size, limit) in [(3 * GIB / 4, GIB / 4), (8 * GIB, GIB), (1000 * GIB, 4 * GIB)] {
            assert_eq!(low(size, limit - 1, 1000, false), Some(false), "{size}");
            assert_eq!(low(size, limit, 1000, false), None, "{size}");
            assert_eq!(low(size, limit, 1000, true), Some(false), "{size}");
        }
        assert_eq!(low(8 * GIB, 8 * GIB, 99, false), Some(true));
        assert_eq!(shortage(&Space::default(), &Thresholds::default(), true), None);
    }

    #[test]
    fn a_description_is_repeated_only_after_a_large_change_and_within_its_share_of_the_time() {
        let (at, low) = (Instant::now(), Condition::Low { counts_inodes: false, is_storage: false });
        let known = Described { condition: low, amounts: [GIB, 0], at, cost: Duration::from_secs(1) };
        let is_current = |condition, amounts, age| known.is_current(condition, amounts, at + Duration::from_secs(age));
        assert!(is_current(low, [GIB - (100 << 20), 1 << 20], 3000));
        assert!(is_current(low, [GIB, GIB], 49));
        assert!(!is_current(low, [GIB, GIB], 50));
        assert!(!is_current(Condition::Short(Signal::NodeFs), [GIB, 0], 0));
    }
}
