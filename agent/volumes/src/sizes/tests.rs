use std::fs;

use coracle_common::evidence::volume::NodeVolume;
use coracle_runtime::FilesystemUsage;

use super::ledger::Source;
use super::walk::{Folder, Probe};
use super::*;
use crate::Usage;

const MIB: u64 = 1 << 20;
const SECOND: Duration = Duration::from_secs(1);

fn named(path: &str) -> Measured {
    Measured { path: path.into(), namespace: "shop".into(), claim: "data".into(), ..Measured::default() }
}

fn folder(device: u64, used_bytes: u64) -> Folder {
    Folder { device, disk: Usage { used_bytes, capacity_bytes: 1 << 40, ..Usage::default() }, ..Folder::default() }
}

/// Each volume has a device of its own.
fn ledger(paths: &[&str], now: Instant) -> Ledger {
    let mut ledger = Ledger::default();
    ledger.report(Source::Server, paths.iter().map(|path| named(path)).collect(), now);
    for (device, path) in (0..).zip(paths) {
        ledger.record_probe(Path::new(path), Probe::Folder(folder(device, 0)), now);
    }
    ledger
}

fn due(ledger: &mut Ledger, lane: Lane, now: Instant) -> Vec<PathBuf> {
    let Some((walker, due)) = ledger.begin(lane, now) else { return Vec::new() };
    ledger.end(walker);
    due.into_iter().map(|(path, _)| path).collect()
}

fn total(used_bytes: u64) -> Option<FilesystemUsage> {
    Some(FilesystemUsage { used_bytes, inodes_used: 1 })
}

#[test]
fn a_volume_without_a_pod_is_measured_and_its_links_count_once() {
    let dir = tempfile::tempdir().unwrap();
    let volume = dir.path().join("pvc-1_shop_data-db-0");
    fs::create_dir_all(volume.join("inner")).unwrap();
    fs::create_dir(dir.path().join(".deleted")).unwrap();
    fs::write(volume.join("inner/file"), vec![1; 1 << 20]).unwrap();
    fs::hard_link(volume.join("inner/file"), volume.join("link")).unwrap();
    std::os::unix::fs::symlink("/usr", volume.join("outside")).unwrap();
    let sizes = Sizes::default();
    sizes.list_storage(dir.path());
    assert_eq!(sizes.of(&volume).unwrap().presence, Presence::Unknown);
    sizes.probe_all();
    assert_eq!(sizes.of(&volume).unwrap().size, None);
    sizes.walk_due(Lane::Small);
    sizes.walk_due(Lane::Large);
    let [found] = &sizes.all()[..] else { panic!("{:?}", sizes.all()) };
    assert_eq!((&*found.namespace, &*found.claim, found.is_bound), ("shop", "data-db-0", false));
    assert_eq!(found.size.map(|size| (size.bytes / MIB, size.inodes)), Some((1, 5)));

    fs::remove_dir_all(&volume).unwrap();
    sizes.list_storage(dir.path());
    assert_eq!(sizes.all(), []);
}

#[tokio::test]
async fn only_a_path_that_responds_exists_or_is_missing() {
    let dir = tempfile::tempdir().unwrap();
    let sizes: &'static Sizes = Box::leak(Box::default());
    let expected = ["present", "lost", "later", "hanging", "loop"].map(|name| {
        let volume = NodeVolume { claim: name.into(), is_created_on_use: name == "later", ..NodeVolume::default() };
        (dir.path().join(name), volume)
    });
    fs::create_dir(dir.path().join("present")).unwrap();
    std::os::unix::fs::symlink("loop", dir.path().join("loop")).unwrap();
    assert!(sizes.ledger.lock().enter(&dir.path().join("hanging")));
    let evidence = sizes.check_located(expected.into()).await;
    let claims = |all: Vec<NodeVolume>| Vec::from_iter(all.into_iter().map(|volume| volume.claim));
    assert_eq!(claims(evidence.volume_sizes), ["present"]);
    assert_eq!(claims(evidence.missing_volumes), ["lost"]);
}

#[test]
fn a_dead_mount_holds_few_threads_and_leaves_room_for_others() {
    let mut ledger = Ledger::default();
    let admitted = (0..100).filter(|number| ledger.enter(Path::new(&format!("/nfs/{number}")))).count();
    assert_eq!(admitted, 4);
    assert!(ledger.enter(Path::new("/disk/a")));
    assert!(!ledger.enter(Path::new("/disk/a")));
}

#[test]
fn a_large_volume_rests_in_proportion_to_its_cost_and_while_its_disk_is_unchanged() {
    let (start, path) = (Instant::now(), Path::new("/a"));
    let mut ledger = ledger(&["/a"], start);
    ledger.record_walk(path, folder(0, 0), None, SECOND / 5, start);
    assert_eq!(due(&mut ledger, Lane::Small, start), [] as [PathBuf; 0]);
    assert_eq!(due(&mut ledger, Lane::Large, start), [path]);
    ledger.record_walk(path, folder(0, 0), total(MIB), 2 * SECOND, start);

    let mut is_due = |used, seconds: u32, is_hurried: bool| {
        let now = start + seconds * SECOND;
        ledger.hurried = is_hurried.then_some(now);
        ledger.record_probe(path, Probe::Folder(folder(0, used)), now);
        !due(&mut ledger, Lane::Large, now).is_empty()
    };
    assert!(!is_due(100 * MIB, 99, false));
    assert!(is_due(100 * MIB, 100, false));
    assert!(!is_due(100 * MIB, 19, true));
    assert!(is_due(100 * MIB, 20, true));
    assert!(!is_due(MIB, 3600, true));
    assert!(is_due(0, 6 * 3600, false));
}

#[test]
fn growth_ends_when_the_disk_rests_and_a_replaced_folder_has_no_size() {
    let (now, path) = (Instant::now(), Path::new("/a"));
    let mut ledger = ledger(&["/a"], now);
    let size = |ledger: &Ledger| ledger.of(path, Duration::MAX).unwrap().size.map(|size| (size.bytes, size.growth));
    ledger.record_walk(path, folder(0, 0), total(3), Duration::ZERO, now);
    assert_eq!(size(&ledger), Some((3, 0)));
    ledger.record_walk(path, folder(0, 4), total(7), Duration::ZERO, now);
    assert_eq!(size(&ledger), Some((7, 4)));
    ledger.record_probe(path, Probe::Failed, now);
    assert_eq!(size(&ledger), None);
    ledger.record_probe(path, Probe::Folder(folder(0, 4)), now);
    assert_eq!(size(&ledger), Some((7, 0)));
    ledger.record_probe(path, Probe::Folder(Folder { inode: 9, ..folder(0, 4) }), now);
    assert_eq!(size(&ledger), None);
}

#[test]
fn a_walk_that_hangs_holds_back_only_its_own_device() {
    let now = Instant::now();
    let mut ledger = ledger(&["/dead", "/alive"], now);
    let (walker, _) = ledger.begin(Lane::Small, now).unwrap();
    assert!(ledger.proceed(walker, Path::new("/dead"), now));
    assert!(ledger.begin(Lane::Small, now + SECOND).is_none());
    assert_eq!(due(&mut ledger, Lane::Small, now + 60 * SECOND), [Path::new("/alive")]);
    ledger.clear();
    assert!(!ledger.proceed(walker, Path::new("/dead"), now));
}

#[test]
fn an_outdated_copy_lowers_no_request_and_another_claim_inherits_none() {
    let (now, path) = (Instant::now(), Path::new("/a"));
    let mut ledger = ledger(&["/a"], now);
    ledger.raise_request(path, 5);
    let mut report = |claim: &str| {
        let volume = Measured { claim: claim.into(), requested: Some(2), pods: vec!["uid".into()], ..named("/a") };
        ledger.report(Source::Pods, vec![volume], now);
        ledger.of(path, Duration::MAX).map(|volume| (volume.requested, volume.pods.len()))
    };
    assert_eq!(report("data"), Some((Some(5), 1)));
    assert_eq!(report("other"), Some((Some(2), 1)));
}

#[test]
fn a_folder_keeps_the_latest_revision_of_its_own_claim() {
    let mut ledger = Ledger::default();
    let mut report = |source, claim: &str, revision| {
        ledger.report(source, vec![Measured { claim: claim.into(), revision, ..named("/a") }], Instant::now());
        ledger.of(Path::new("/a"), Duration::MAX).unwrap().revision
    };
    assert_eq!(report(Source::Pods, "data", Some(9)), Some(9));
    assert_eq!(report(Source::Server, "data", Some(5)), Some(9));
    assert_eq!(report(Source::StorageFolder, "data", None), Some(9));
    assert_eq!(report(Source::Server, "other", Some(5)), Some(5));
}
