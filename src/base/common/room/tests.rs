use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::sync::Arc;

use futures::future::BoxFuture;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::order::next;
use super::*;

const MIB: u64 = 1 << 20;
const CAPACITY: u64 = 1000 * MIB;
const THRESHOLD: u64 = CAPACITY / 20;

fn pressure() -> Need {
    Need { wanted: Amount::of_bytes(THRESHOLD), reach: Kind::GrowingPod, goal: Goal::Relief }
}

/// The kinds that go next when so many MiB are missing.
fn chosen(items: &[(Kind, u64)], need: Need, lack: u64) -> Vec<Kind> {
    let sizes: Vec<_> = items.iter().map(|(kind, size)| (*kind, Amount::of_bytes(size * MIB))).collect();
    next(&sizes, need, Amount::of_bytes(lack * MIB)).into_iter().map(|at| items[at].0).collect()
}

#[test]
fn nothing_goes_that_would_not_help() {
    use Kind::{DeletedVolume, EphemeralPod, GrowingPod, PulledImage, UnnamedImport};
    assert_eq!(chosen(&[(DeletedVolume, 5), (PulledImage, 2)], pressure(), 40), []);
    assert_eq!(chosen(&[(DeletedVolume, 5), (GrowingPod, 0)], pressure(), 40), [GrowingPod]);
    assert_eq!(chosen(&[(DeletedVolume, 5), (PulledImage, 15)], pressure(), 40), [PulledImage]);
    assert_eq!(chosen(&[(DeletedVolume, 30)], pressure(), 40), [DeletedVolume]);
    let three = [(DeletedVolume, 100), (EphemeralPod, 20), (UnnamedImport, 1)];
    assert_eq!(chosen(&three, pressure(), 40), [DeletedVolume], "the others would be lost for nothing");
    assert_eq!(chosen(&three, pressure(), 10), [EphemeralPod]);
    assert_eq!(chosen(&[(PulledImage, 30)], Need { goal: Goal::Whole, ..pressure() }, 40), []);
    assert_eq!(chosen(&[(PulledImage, 1)], Need { goal: Goal::Collection, ..pressure() }, 40), [PulledImage]);
}

#[test]
fn a_shortage_of_inodes_takes_what_has_them() {
    let items = [
        (Kind::DeletedVolume, Amount { bytes: MIB, inodes: 1 }),
        (Kind::DeletedVolume, Amount { bytes: 1, inodes: 900 }),
    ];
    let wanted = Amount { bytes: 0, inodes: 1000 };
    assert_eq!(next(&items, Need { wanted, ..pressure() }, Amount { bytes: 0, inodes: 500 }), [1]);
}

/// A disk that the real order relieves.
#[derive(Default)]
struct Model {
    /// What is never removed.
    fixed: u64,
    items: Vec<(Kind, Amount)>,
    purged: usize,
}

impl Model {
    fn space(&self) -> Space {
        let available = Amount::of_bytes(CAPACITY - self.fixed - self.bytes(|_| true));
        Space { capacity: Amount::of_bytes(CAPACITY), available, free: available }
    }

    fn bytes(&self, accepts: impl Fn(Kind) -> bool) -> u64 {
        self.items.iter().filter(|(kind, _)| accepts(*kind)).map(|(_, size)| size.bytes).sum()
    }

    fn has(&self, accepts: impl Fn(Kind) -> bool) -> bool {
        self.items.iter().any(|(kind, _)| accepts(*kind))
    }

    fn reclaim(&mut self, need: Need) {
        while let Some(lack) = self.space().lack(need.wanted) {
            let chosen = next(&self.items, need, lack);
            let Some(kind) = chosen.first().map(|at| self.items[*at].0) else { return };
            assert!(kind <= need.reach, "{kind:?} is out of reach");
            if matches!(kind, Kind::UnnamedImport | Kind::DeletedVolume) {
                assert!(!self.has(|other| other <= Kind::OvergrownPod), "{kind:?} went before {:?}", self.items);
                assert!(self.bytes(|other| other < kind) < lack.bytes, "{kind:?} went although others would do");
                assert!(self.bytes(|_| true) >= lack.bytes.min(THRESHOLD / 2), "{kind:?} went for nothing");
                self.purged += 1;
            }
            for at in chosen.into_iter().rev() {
                self.items.remove(at);
            }
        }
    }

    /// Writes what a grant allows, or whatever fits for a writer that asks for none.
    fn write(&mut self, purpose: Option<Purpose>, kind: Option<Kind>, bytes: u64) {
        if let Some(purpose) = purpose {
            let (wanted, before) = (purpose.kept(&self.space(), 0).plus(Amount::of_bytes(bytes)), self.items.len());
            self.reclaim(Need { wanted, reach: Kind::EXPENDABLE, goal: Goal::Whole });
            if self.space().lack(wanted).is_some() {
                return assert_eq!(self.items.len(), before, "a refused request has removed something");
            }
        }
        let bytes = bytes.min(self.space().available.bytes);
        match kind {
            Some(kind) if bytes > 0 => self.items.push((kind, Amount::of_bytes(bytes))),
            _ => self.fixed += bytes,
        }
    }
}

#[test]
fn a_disk_that_all_consumers_fill_loses_no_only_copy_while_anything_else_could_go() {
    let writers = [
        (Some(Purpose::Image), Some(Kind::PulledImage)),
        (Some(Purpose::Image), Some(Kind::UnnamedImport)),
        (Some(Purpose::Push), Some(Kind::RemovedImage)),
        (Some(Purpose::Push), Some(Kind::SupersededImage)),
        (Some(Purpose::Push), Some(Kind::AbandonedPush)),
        (Some(Purpose::Push), None),
        (Some(Purpose::File), None),
        (None, Some(Kind::OldLogs)),
        (None, Some(Kind::EphemeralPod)),
        (None, Some(Kind::DeletedVolume)),
        (None, None),
    ];
    let mut purged = 0;
    for seed in 0..500 {
        let (mut random, mut disk) = (StdRng::seed_from_u64(seed), Model::default());
        for _ in 0..80 {
            // Several write between two measurements.
            for _ in 0..random.random_range(1..4) {
                let (purpose, kind) = writers[random.random_range(0..writers.len())];
                let most = 1_u64 << random.random_range(0..8_u32);
                disk.write(purpose, kind, random.random_range(1..=most) * MIB);
            }
            if random.random_bool(0.1) {
                disk.items.push((Kind::OvergrownPod, Amount::default()));
            }
            let is_curable = disk.fixed <= CAPACITY - THRESHOLD;
            disk.reclaim(pressure());
            assert!(!is_curable || disk.space().available.bytes >= THRESHOLD, "seed {seed}: the disk stays short");
        }
        purged += disk.purged;
    }
    assert!(purged > 100, "only {purged} shortages have reached an only copy");
}

#[test]
fn each_purpose_leaves_its_floor() {
    let kept = |purpose: Purpose, available: u64, capacity: u64, protected: u64| {
        let [available, capacity] = [available, capacity].map(Amount::of_bytes);
        purpose.kept(&Space { capacity, available, free: available }, protected).bytes
    };
    assert_eq!(kept(Purpose::File, 3 << 30, 1 << 40, 0), EVICTION_MAX);
    assert_eq!(kept(Purpose::File, 1 << 30, 1 << 40, 0), 64 * MIB);
    assert_eq!(kept(Purpose::File, MIB, 100 * MIB, 0), 5 * MIB / 8);
    assert_eq!(kept(Purpose::Push, 3000, 10_000, 0), 1000);
    assert_eq!(kept(Purpose::Push, 3000, 10_000, 2000), 2000);
    assert_eq!(kept(Purpose::Image, 3000, 10_000, 4000), 500);
    assert!(check(&std::env::temp_dir(), u64::MAX).unwrap_err().to_string().ends_with("free disk space"));
}

#[test]
fn a_grant_counts_against_others_until_it_is_written_or_dropped() {
    // No other test holds a grant on this file system.
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let (file, anything) = (dir.path().join("file"), Purpose::Copy(Amount::default()));
    let most = Amount::of_bytes(measure(dir.path()).unwrap().available.bytes / 3 * 2);
    let first = anything.try_grant(dir.path(), most).unwrap();
    assert!(anything.try_grant(&file, most).is_err());
    drop(first);
    let _second = anything.try_grant(&file, most).unwrap();
    assert!(anything.try_grant(dir.path(), most).is_err());
    std::fs::File::create(&file).unwrap().set_len(most.bytes).unwrap();
    assert!(anything.try_grant(dir.path(), most).is_ok());
}

#[tokio::test(start_paused = true)]
async fn removals_run_in_order_and_end_with_a_pod() {
    let removed = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let kinds = [Kind::EphemeralPod, Kind::OldLogs, Kind::PulledImage, Kind::DeletedVolume, Kind::PulledImage];
    let items = kinds.into_iter().enumerate().map(|(at, kind)| {
        let removed = removed.clone();
        Item::new(kind, SIGNIFICANT, async move { removed.lock().push(at) })
    });
    let need = Need { wanted: Amount::of_bytes(u64::MAX), reach: Kind::GrowingPod, goal: Goal::Forced };
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(reclaim(dir.path(), need, items.collect()).await, Outcome::PodStopped);
    assert_eq!(*removed.lock(), [2, 4, 1, 0]);
}

/// A file that would relieve any shortage of its folder.
struct Cache(PathBuf);

impl Consumer for Cache {
    fn items(self: Arc<Self>, disk: PathBuf, _: Kind) -> BoxFuture<'static, Vec<Item<'static>>> {
        let size = Amount::of_bytes(if self.0.parent() == Some(&disk) { u64::MAX } else { 0 });
        let item = Item::new(Kind::PulledImage, size, async move { std::fs::remove_file(&self.0).unwrap() });
        Box::pin(async { vec![item] })
    }
}

#[tokio::test]
async fn a_command_waits_until_the_instance_has_reclaimed() {
    let dir = tempfile::tempdir().unwrap();
    let (file, socket) = (dir.path().canonicalize().unwrap().join("image"), dir.path().join("socket"));
    std::fs::write(&file, "").unwrap();
    let _cache = register(Arc::new(Cache(file.clone())));
    let folder = std::fs::File::open(dir.path()).unwrap();
    let link = PathBuf::from(format!("/proc/self/fd/{}", folder.as_raw_fd()));
    let request =
        reclaim::blocking(&socket, move |socket| remote::request(socket, &link, Amount::of_bytes(1 << 60)).ok());
    tokio::select! {
        biased;
        ended = remote::serve_at(&socket) => panic!("{ended:?}"),
        response = request => assert_eq!(response, Some(())),
    }
    assert!(!file.exists());
}
