use std::fs;
use std::os::unix::fs::MetadataExt;

use serde_json::json;

use super::record::Record;
use super::*;
use crate::setup::pod_logs;

const HOUR: Duration = Duration::from_secs(3600);
const MAX_BYTES: u64 = 1 << 20;
const START: Now = Now { time: 1_800_000_000_000, is_trusted: true, uptime: Duration::ZERO };

struct Disk(tempfile::TempDir);

impl Disk {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn root(&self) -> PathBuf {
        self.0.path().join(FOLDER)
    }

    /// The index of a new process.
    fn start(&self, max_bytes: u64, now: Now) -> Index {
        let mut index = Index::new(self.root(), max_bytes, Arc::default());
        index.maintain(now);
        index
    }

    /// Deletes a pod of `shop` whose container `app` has logged these runs.
    fn delete(&self, name: &str, revision: u64, runs: &[&str], now: Now) -> bool {
        let ended = json!({"terminated": {"exitCode": 137, "reason": "OOMKilled"}});
        let status = json!({"name": "app", "restartCount": 2, "state": {"waiting": {}}, "lastState": ended});
        let pod: Pod = serde_json::from_value(json!({
            "metadata": {"name": name, "namespace": "shop", "uid": name, "resourceVersion": revision.to_string()},
            "spec": {"containers": [{"name": "never-started"}, {"name": "app"}]},
            "status": {"containerStatuses": [status]},
        }))
        .unwrap();
        let (own, logs) = (self.0.path().join("pods").join(name), self.0.path().join("log/pods").join(name));
        pod_logs::claim(&logs, &own).unwrap();
        fs::create_dir_all(logs.join("app")).unwrap();
        for (number, text) in runs.iter().enumerate() {
            fs::write(logs.join(format!("app/{number}.log")), text).unwrap();
        }
        intake::keep(&self.root(), MAX_BYTES, &pod, pod.status.as_ref().unwrap(), &own, now).unwrap()
    }
}

fn shop(uid: &str, revision: u64) -> Namespace {
    Namespace { name: "shop".to_owned(), uid: uid.to_owned(), revision }
}

fn names(index: &Index, namespace: &Namespace) -> Vec<String> {
    let mut names: Vec<String> = index.list(namespace, &|_| true, START).into_iter().map(|pod| pod.name).collect();
    names.sort();
    names
}

/// The clocks when the system clock shows `dated` hours after the start.
fn after(dated: i64, uptime: u32, is_trusted: bool) -> Now {
    Now { time: START.time + dated * 3_600_000, is_trusted, uptime: HOUR * uptime }
}

#[test]
fn the_last_two_runs_are_linked_with_their_exit_state() {
    let disk = Disk::new();
    assert!(!disk.delete("silent", 5, &[""], START));
    assert!(!disk.root().exists());
    assert!(disk.delete("web", 5, &["first", "second", "third"], START));
    assert_eq!(fs::read_to_string(disk.root().join("web/app.log")).unwrap(), "third");
    assert_eq!(fs::read_to_string(disk.root().join("web/app.previous.log")).unwrap(), "second");
    assert_eq!(fs::metadata(disk.0.path().join("log/pods/web/app/2.log")).unwrap().nlink(), 2);
    let listed = disk.start(MAX_BYTES, START).list(&shop("a", 1), &|_| true, after(2, 0, true));
    let container = json!({"name": "app", "restarts": 2, "exitCode": 137, "reason": "OOMKilled", "hasPrevious": true});
    assert_eq!(json!(listed[0].containers), json!([container]));
    assert_eq!(listed[0].workload, "Pod/web");
    assert_eq!(listed[0].age_seconds, 7200);
}

#[test]
fn a_recreated_namespace_sees_nothing_of_its_predecessor_and_ends_its_logs() {
    let disk = Disk::new();
    disk.delete("known", 15, &["text"], START);
    let mut index = disk.start(MAX_BYTES, START);
    index.follow(&index.namespaces(), &[shop("old", 10)]);
    // The node is offline from here on.
    disk.delete("unknown", 16, &["text"], START);
    disk.delete("new", 25, &["text"], START);
    let mut index = disk.start(MAX_BYTES, START);
    assert_eq!(names(&index, &shop("new", 20)), ["new"]);
    assert!(!names(&index, &shop("restored", 1)).contains(&"known".to_owned()));

    let asked = index.namespaces();
    disk.delete("later", 35, &["text"], START);
    index.maintain(START);
    index.follow(&asked, &[shop("new", 20)]);
    assert_eq!(fs::read_dir(disk.root()).unwrap().count(), 2);
    assert_eq!(names(&index, &shop("third", 30)), ["later"]);
    index.follow(&index.namespaces(), &[]);
    assert!(!disk.root().exists());
}

#[test]
fn logs_expire_after_a_day_whatever_the_clock_shows() {
    let disk = Disk::new();
    let is_kept = || disk.root().exists();
    disk.delete("web", 5, &["text"], START);
    disk.start(MAX_BYTES, after(23, 0, true));
    assert!(is_kept());
    let mut index = disk.start(MAX_BYTES, after(9000, 0, false));
    assert!(is_kept(), "a clock that has jumped ahead ends nothing");
    index.maintain(after(-9000, 24, false));
    assert!(!is_kept(), "the uptime does");

    disk.delete("web", 5, &["text"], after(-9000, 0, false));
    disk.start(MAX_BYTES, after(-9000, 0, false)).maintain(after(2, 2, true));
    assert_eq!(Record::read(&disk.root().join("web")).unwrap().time, Some(START.time));
    disk.start(MAX_BYTES, after(24, 0, true));
    assert!(!is_kept());
}

#[test]
fn what_a_crash_has_left_is_removed_but_not_what_is_being_filled() {
    let disk = Disk::new();
    for name in ["whole", "torn", "half-removed"] {
        disk.delete(name, 5, &["text"], START);
    }
    fs::write(disk.root().join("torn").join(record::FILE), "").unwrap();
    fs::remove_file(disk.root().join("half-removed").join(record::FILE)).unwrap();
    fs::create_dir(disk.root().join(".filling")).unwrap();
    let intake = Arc::<RwLock<()>>::default();
    let mut index = Index::new(disk.root(), MAX_BYTES, intake.clone());
    let filling = intake.read();
    index.maintain(START);
    assert_eq!(fs::read_dir(disk.root()).unwrap().count(), 2);
    drop(filling);
    index.maintain(START);
    assert_eq!(fs::read_dir(disk.root()).unwrap().count(), 1);
    // The kept log is a hard link, so writing to the original would change it too.
    fs::remove_file(disk.0.path().join("log/pods/whole/app/0.log")).unwrap();
    assert!(!disk.delete("whole", 5, &["repeated after a crash"], START));
    assert_eq!(fs::read_to_string(disk.root().join("whole/app.log")).unwrap(), "text");
}

#[test]
fn a_lower_bound_removes_the_oldest_and_zero_everything() {
    let disk = Disk::new();
    disk.delete("older", 5, &["text"], after(-1, 0, true));
    disk.delete("newer", 5, &["text"], START);
    assert_eq!(names(&disk.start(16 << 10, START), &shop("a", 1)), ["newer"]);
    disk.start(0, START);
    assert!(!disk.root().exists());
}

#[test]
fn a_log_above_the_part_of_its_pod_keeps_its_last_whole_lines() {
    let disk = Disk::new();
    let line = format!("{}\n", "x".repeat(999));
    disk.delete("web", 5, &["short\n", &format!("{}last\n", line.repeat(2000))], START);
    let kept = fs::read_to_string(disk.root().join("web/app.log")).unwrap();
    assert!(kept == format!("{}last\n", line.repeat(262)), "{} bytes", kept.len());
    assert_eq!(fs::read_to_string(disk.root().join("web/app.previous.log")).unwrap(), "short\n");
    assert_eq!(names(&disk.start(MAX_BYTES, START), &shop("a", 1)), ["web"]);
}

#[test]
fn an_interrupted_intake_is_repeated() {
    let disk = Disk::new();
    fs::create_dir_all(disk.root().join(".web")).unwrap();
    fs::write(disk.root().join(".web/app.log"), "par").unwrap();
    assert!(disk.delete("web", 5, &["whole"], START));
    assert_eq!(fs::read_to_string(disk.root().join("web/app.log")).unwrap(), "whole");
    assert_eq!(fs::read_dir(disk.root()).unwrap().count(), 1);
}

#[test]
fn the_index_follows_a_purge() {
    let disk = Disk::new();
    disk.delete("before", 5, &["text"], START);
    let mut index = disk.start(MAX_BYTES, START);
    assert!(purge(disk.0.path()));
    assert!(!purge(disk.0.path()), "the recovery from a full disk would never reach its next step");
    disk.delete("after", 5, &["text"], START);
    index.maintain(START);
    assert_eq!(names(&index, &shop("a", 1)), ["after"]);
}

#[test]
fn a_purge_empties_every_link_to_the_logs_of_the_selected_pods() {
    let disk = Disk::new();
    let mut index = disk.start(MAX_BYTES, START);
    disk.delete("web", 15, &["password", "password"], START);
    disk.delete("db", 15, &["text"], START);
    assert_eq!(index.erase(&shop("later", 20), &|_| true, START).unwrap(), []);
    let erased = index.erase(&shop("a", 10), &|pod| pod.name == "web", START).unwrap();
    assert_eq!(erased.len(), 1);
    assert!(!disk.root().join("web").exists());
    for (log, text) in [("web/app/0.log", ""), ("web/app/1.log", ""), ("db/app/0.log", "text")] {
        assert_eq!(fs::read_to_string(disk.0.path().join("log/pods").join(log)).unwrap(), text);
    }
    assert_eq!(names(&index, &shop("a", 10)), ["db"]);
}
