use std::fs;

use coracle_common::deleted_pods::Namespace;
use coracle_common::evidence::responses::Responses;
use coracle_common::history::{Figures, PERIOD};
use jiff::Timestamp;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tempfile::TempDir;

use super::sampler::Sampler;
use super::*;
use crate::node::usage::{Total, Totals};
use crate::worker::Published;

const INTERVAL: Duration = Duration::from_secs(15);
const WEB: &str = "Deployment/web";

fn at(period: u64) -> Moment {
    Moment { boot: "first".to_owned(), period, booted: Some(1_000_000) }
}

fn web(figures: Figures) -> Rows {
    Rows::from([("shop".to_owned(), BTreeMap::from([(WEB.to_owned(), figures)]))])
}

fn memory(memory_kib: u64) -> Rows {
    web(Figures { memory_kib, ..Figures::default() })
}

fn day(recorder: &Recorder, now: Moment) -> History {
    recorder.read(&Selection { periods: PERIODS, ..Selection::default() }, now)
}

/// The ages and the memory of the workload, as a new process reads them.
fn after_restart(folder: &TempDir, now: Moment) -> Vec<(u16, u64)> {
    let history = day(&Recorder::new(folder.path()), now);
    let series = history.series.get("shop").map(|objects| &objects[WEB]);
    series.into_iter().flatten().map(|(age, figures)| (*age, figures.memory_kib)).collect()
}

/// A recorder whose workload has used N KiB in period N.
fn recorded(periods: u64) -> (TempDir, Arc<Recorder>) {
    let folder = TempDir::new().unwrap();
    let recorder = Recorder::new(folder.path());
    for period in 1..=periods {
        recorder.record(at(period), memory(period), INTERVAL).unwrap();
    }
    (folder, recorder)
}

#[test]
fn a_period_has_the_mean_of_cpu_the_peak_of_memory_and_the_sum_of_counts() {
    let (_folder, recorder) = recorded(0);
    let sample = |microcores, memory_kib| web(Figures { microcores, memory_kib, restarts: 1, ..Figures::default() });
    recorder.record(at(7), sample(900, 50), INTERVAL).unwrap();
    recorder.record(at(7), sample(300, 20), INTERVAL).unwrap();
    recorder.record(at(7), Rows::new(), INTERVAL).unwrap();
    let expected = Figures { microcores: 400, memory_kib: 50, restarts: 2, ..Figures::default() };
    assert_eq!(day(&recorder, at(7)).series["shop"][WEB][&0], expected);
}

#[test]
fn a_power_cut_loses_only_the_period_in_progress_and_a_stop_loses_nothing() {
    let (folder, recorder) = recorded(3);
    assert_eq!(after_restart(&folder, at(3)), [(1, 2), (2, 1)]);
    recorder.save().unwrap();
    assert_eq!(after_restart(&folder, at(3)), [(0, 3), (1, 2), (2, 1)]);

    let successor = Recorder::new(folder.path());
    successor.record(at(3), memory(1), INTERVAL).unwrap();
    successor.record(at(5), memory(5), INTERVAL).unwrap();
    successor.save().unwrap();
    assert_eq!(after_restart(&folder, at(5)), [(0, 5), (2, 3), (3, 2), (4, 1)]);
}

#[test]
fn a_torn_slot_costs_one_period_and_a_ruined_file_is_reused() {
    let (folder, recorder) = recorded(4);
    recorder.save().unwrap();
    let mut bytes = fs::read(&recorder.ring.0).unwrap();
    for slot in [1, 3] {
        bytes[slot * ring::SLOT_BYTES + 40..][..8].fill(0);
    }
    fs::write(&recorder.ring.0, &bytes).unwrap();
    assert_eq!(after_restart(&folder, at(4)), [(1, 3), (3, 1)]);

    fs::write(&recorder.ring.0, [0xff; 10_000]).unwrap();
    assert_eq!(after_restart(&folder, at(4)), []);
    let successor = Recorder::new(folder.path());
    successor.record(at(5), memory(5), INTERVAL).unwrap();
    successor.save().unwrap();
    assert_eq!(after_restart(&folder, at(5)), [(0, 5)]);
}

#[test]
fn a_reboot_leaves_a_gap_as_long_as_the_clocks_show() {
    let (folder, _recorder) = recorded(3);
    let rebooted = |periods: Option<i64>| Moment {
        boot: "second".to_owned(),
        period: 1,
        booted: periods.map(|periods| 1_000_000 + periods * PERIOD.as_secs() as i64),
    };
    assert_eq!(after_restart(&folder, rebooted(Some(20))), [(19, 2), (20, 1)]);
    assert_eq!(after_restart(&folder, rebooted(Some(1000))), []);
    for wrong_clock in [None, Some(-1000)] {
        assert_eq!(after_restart(&folder, rebooted(wrong_clock)), [(2, 2), (3, 1)]);
    }
}

#[test]
fn a_selection_names_a_namespace_objects_or_kinds_and_periods() {
    let (_folder, recorder) = recorded(5);
    let points = |namespace: &str, object: &str, periods| {
        let selection = Selection { namespace: Some(namespace.to_owned()), objects: vec![object.to_owned()], periods };
        recorder.read(&selection, at(5)).series.values().flat_map(BTreeMap::values).flatten().count()
    };
    assert_eq!(points("shop", WEB, 3), 3);
    assert_eq!(points("shop", &WEB.to_lowercase(), 3), 3);
    assert_eq!(points("shop", "Deployment", 9), 5);
    assert_eq!(points("shop", "Deployment/we", 9), 0);
    assert_eq!(points("other", WEB, 9), 0);
    assert_eq!(points("", WEB, 9), 0);
}

/// Digits that do not compress.
fn noise(seed: impl std::fmt::Debug) -> u64 {
    u64::from_le_bytes(Sha256::digest(format!("{seed:?}"))[..8].try_into().unwrap())
}

fn bytes_written() -> u64 {
    let counters = fs::read_to_string("/proc/thread-self/io").unwrap_or_default();
    counters.lines().find_map(|line| line.strip_prefix("wchar: ")?.parse().ok()).unwrap_or(0)
}

#[test]
fn a_hundred_workloads_with_services_and_claims_fit_into_two_mebibytes_for_ever() {
    let sample = |period: u64| {
        let mut rows = Rows::new();
        for number in 0..100 {
            let objects = rows.entry(format!("{:012x}", noise(number % 25) >> 16)).or_default();
            let name = format!("app-{:08x}", noise(("name", number)) >> 32);
            let below = |limit: u64| 1 + noise((period, number, limit)) % limit;
            let used = Figures { microcores: below(500_000), memory_kib: below(2 << 20), ..Figures::default() };
            objects.insert(format!("Deployment/{name}"), used);
            let served = Figures { requests: below(50_000), errors: below(20), ..Figures::default() };
            objects.insert(format!("Service/{name}"), served);
            let filled = Figures { used_kib: below(10 << 20), capacity_kib: 10 << 20, ..Figures::default() };
            objects.insert(format!("PersistentVolumeClaim/data-{name}"), filled);
        }
        rows
    };
    let (_folder, recorder) = recorded(0);
    let (hours, before) = (25, bytes_written());
    let last = hours * 3600 / PERIOD.as_secs();
    for period in 0..=last {
        recorder.record(at(period), sample(period), INTERVAL).unwrap();
    }
    let hourly = (bytes_written() - before) / hours;
    let size = fs::metadata(&recorder.ring.0).unwrap().len();
    println!("{size} bytes, and {hourly} written in an hour");
    assert!(size <= 2 << 20, "{size}");
    assert!(hourly < 100_000, "{hourly}");

    for (namespace, objects) in sample(last - 287).into_iter().take(1) {
        let selection = Selection { namespace: Some(namespace.clone()), objects: Vec::new(), periods: u16::MAX };
        let history = recorder.read(&selection, at(last));
        for (object, figures) in objects {
            assert_eq!(history.series[&namespace][&object].last_key_value(), Some((&287, &figures)), "{object}");
        }
    }
    assert_eq!(recorder.ring.newest().unwrap().rows, sample(last - 1));
}

#[test]
fn a_namespace_with_too_many_objects_displaces_only_its_own_jobs() {
    let (folder, recorder) = recorded(0);
    let mut rows = memory(1);
    let jobs = (0..2000).map(|number| format!("Job/{:x}{:x}", noise(number), noise(-number)));
    rows.insert("busy".to_owned(), jobs.chain([WEB.to_owned()]).map(|name| (name, Figures::default())).collect());
    recorder.record(at(0), rows, INTERVAL).unwrap();
    assert_eq!(recorder.current.lock().as_ref().unwrap().count_rows(), 512);
    recorder.save().unwrap();
    assert_eq!(after_restart(&folder, at(0)), [(0, 1)]);
    let busy = &recorder.ring.newest().unwrap().rows["busy"];
    assert!(busy.contains_key(WEB));
    assert!((100..500).contains(&busy.len()), "{}", busy.len());
}

fn replica(revision: u64, started: Timestamp, restarts: u32) -> Published {
    let owner =
        json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web-5d", "uid": "1", "controller": true});
    let metadata = json!({"name": "web-5d-x", "namespace": "shop", "resourceVersion": revision.to_string(),
        "labels": {"pod-template-hash": "5d"}, "ownerReferences": [owner]});
    let container = json!({"name": "c", "image": "", "imageID": "", "ready": true, "restartCount": restarts});
    let status = json!({"phase": "Running", "startTime": started.to_string(), "containerStatuses": [container]});
    Published {
        pod: Arc::new(serde_json::from_value(json!({"metadata": metadata})).unwrap()),
        packed: None,
        status: Arc::new(serde_json::from_value(status).unwrap()),
        is_reported: true,
        fail: tokio::sync::mpsc::unbounded_channel().0,
    }
}

/// The rows of a reading of pods with their uids and seconds of CPU time. The namespace was created at revision 10.
fn observe(sampler: &mut Sampler, pods: &[(&str, u64, Published)], responses: Vec<Responses>) -> Value {
    let total = |seconds: u64| Total { cpu: Duration::from_secs(seconds), memory: 2048 };
    let totals = Totals { node: total(0), pods: pods.iter().map(|pod| (pod.0.to_owned(), total(pod.1))).collect() };
    let statuses = pods.iter().map(|pod| (pod.0.to_owned(), pod.2.clone())).collect();
    let (_, observations) = sampler.observe(&totals, &statuses, responses, INTERVAL);
    let shop = Namespace { name: "shop".to_owned(), uid: "0-0-key".to_owned(), revision: 10 };
    sampler.namespaces.update(vec!["shop".to_owned()], &[shop]);
    json!(sampler.rows(observations))["key"].clone()
}

#[test]
fn replicas_add_up_and_only_what_happened_between_readings_counts() {
    let old = |restarts| replica(11, Timestamp::UNIX_EPOCH, restarts);
    let mut sampler = Sampler::default();
    assert_eq!(observe(&mut sampler, &[("a", 900, old(7))], vec![]), json!({WEB: {"memoryKib": 2}}));

    // Pod b has returned after a reboot, and pod c is new.
    let pods = [("a", 903, old(8)), ("b", 6, old(50)), ("c", 6, replica(12, Timestamp::now(), 2))];
    let expected = json!({WEB: {"microcores": 1_000_000, "memoryKib": 6, "restarts": 3}});
    assert_eq!(observe(&mut sampler, &pods, vec![]), expected);

    assert_eq!(observe(&mut sampler, &[("a", 0, old(8))], vec![])[WEB]["microcores"], Value::Null);
    assert_eq!(observe(&mut sampler, &[("a", 906, old(8))], vec![])[WEB]["microcores"], 200_000);
}

#[test]
fn a_new_namespace_gets_nothing_from_a_pod_of_its_predecessor() {
    let left_over = replica(9, Timestamp::UNIX_EPOCH, 0);
    assert_eq!(observe(&mut Sampler::default(), &[("a", 1, left_over)], vec![]), Value::Null);
}

#[test]
fn requests_count_once_across_restarts_of_the_agent_and_of_the_proxy() {
    let mut sampler = Sampler::default();
    let mut count = |totals: Option<(u64, u64)>| {
        let responses = totals.map(|(requests, errors)| Responses {
            namespace: "shop".to_owned(),
            service: "web".to_owned(),
            requests,
            errors,
            ..Responses::default()
        });
        observe(&mut sampler, &[], responses.into_iter().collect())["Service/web"].clone()
    };
    assert_eq!(count(Some((1000, 100))), Value::Null);
    assert_eq!(count(Some((1010, 101))), json!({"requests": 10, "errors": 1}));
    assert_eq!(count(None), Value::Null);
    assert_eq!(count(Some((1015, 101))), json!({"requests": 5}));
    assert_eq!(count(Some((3, 2))), json!({"requests": 3, "errors": 2}));
}
