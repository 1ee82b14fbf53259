//! Claims that begin as a copy of another claim, whose pods keep running.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;

use crate::assert_eventually;
use crate::harness::{Server, container_of, kill9, run};
use crate::image::ImageFiles;

/// Each transaction moves money between two of many pages, so a copy of mixed ages has another sum.
const BANK: &str = "cd /data; [ -e bank ] || sqlite3 bank 'pragma journal_mode=wal; create table accounts(balance, filler);
    insert into accounts select 0, zeroblob(3000) from generate_series(1, 10000)'
touch ready
yes 'pragma synchronous=off; begin; update accounts set balance = balance - 1 where rowid = (select abs(random()) % 10000 + 1);
    update accounts set balance = balance + 1 where rowid = (select abs(random()) % 10000 + 1); commit;' | sqlite3 bank";
/// A large file that never rests makes the pause long enough to act in it.
const RESTLESS: &str = "cd /data; [ -e large ] || dd if=/dev/zero of=large bs=1M count=300; touch ready
while :; do touch large; sleep 0.5; done";

/// The pod `writer` runs the script on the claim `source`. Claims of the class `eager` need no pod.
fn start(script: &str) -> Server {
    let server = Server::start(&[]);
    let files = ImageFiles::shell(&server, "writer", &["sh", "dd", "sleep", "test", "touch", "true", "yes"]);
    files.program("/usr/bin/sqlite3").import(&server, "writer:1", json!({"Env": ["PATH=/bin:/usr/bin"]}));
    let container = json!({
        "name": "c", "image": "writer:1", "command": ["sh", "-c", script], "volumeMounts": [{"name": "v", "mountPath": "/data"}],
        "readinessProbe": {"exec": {"command": ["test", "-e", "/data/ready"]}, "periodSeconds": 1, "timeoutSeconds": 5},
        "livenessProbe": {"exec": {"command": ["true"]}, "periodSeconds": 1, "timeoutSeconds": 5, "failureThreshold": 1},
    });
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "source"}}]);
    let spec = json!({"terminationGracePeriodSeconds": 1, "containers": [container], "volumes": volumes});
    server.apply("apiVersion: storage.k8s.io/v1\nkind: StorageClass\nmetadata: {name: eager}\nprovisioner: rancher.io/local-path");
    server.apply(&claim("source", "").to_string());
    assert_eventually!(60, "pods are admitted", server.kubectl_try(&["get", "serviceaccount/default"]));
    server.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "writer"}, "spec": spec}).to_string());
    server.kubectl(&["wait", "pod/writer", "--for=condition=Ready", "--timeout=120s"]);
    server
}

fn claim(name: &str, source: &str) -> serde_json::Value {
    let mut spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    if !source.is_empty() {
        spec["storageClassName"] = "eager".into();
        spec["dataSource"] = json!({"kind": "PersistentVolumeClaim", "name": source});
    }
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec})
}

/// Waits for the claim's volume.
fn folder(server: &Server, name: &str) -> PathBuf {
    server.kubectl(&["wait", "pvc", name, "--for=jsonpath={.status.phase}=Bound", "--timeout=180s"]);
    let volume = server.kubectl(&["get", "pvc", name, "-o", "jsonpath={.spec.volumeName}"]);
    server.data_dir().join(format!("storage/{volume}_default_{name}"))
}

fn await_event(server: &Server, name: &str, text: &str) {
    assert_eventually!(120, text, {
        let events = server.kubectl_try(&["get", "events", &format!("--field-selector=involvedObject.name={name}")])?;
        if events.contains(text) { Ok(()) } else { Err(events) }
    });
}

fn restarts(server: &Server) -> String {
    server.kubectl(&["get", "pod/writer", "-o", "jsonpath={.status.containerStatuses[0].restartCount}"])
}

/// Tells whether the writer is frozen, with either version of cgroups.
fn freezer(server: &Server) -> impl Fn() -> bool + use<> {
    let pid = container_of(&server.kubectl(&["get", "pod/writer", "-o", "jsonpath={.metadata.uid}"])).unwrap();
    let cgroups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap();
    let path = |marker: &str| cgroups.lines().find_map(|line| Some(line.split_once(marker)?.1));
    let (file, frozen) = match path(":freezer:") {
        Some(path) => (format!("/sys/fs/cgroup/freezer{path}/freezer.state"), "FROZEN"),
        None => (format!("/sys/fs/cgroup{}/cgroup.events", path("0::").unwrap()), "frozen 1"),
    };
    move || std::fs::read_to_string(&file).unwrap().contains(frozen)
}

/// Suspends the server during a pause. Returns the clone, which is a new one if the pause of an earlier one was missed.
fn suspend_in_pause(server: &Server, prefix: &str, is_frozen: &impl Fn() -> bool) -> String {
    let signal = |signal| kill(Pid::from_raw(server.pid().cast_signed()), signal).unwrap();
    for name in (0..20).map(|attempt| format!("{prefix}-{attempt}")) {
        server.apply(&claim(&name, "source").to_string());
        let deadline = Instant::now() + Duration::from_secs(60);
        while !is_frozen() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
        signal(Signal::SIGSTOP);
        // The signal takes a moment to reach every thread.
        std::thread::sleep(Duration::from_millis(200));
        if is_frozen() {
            return name;
        }
        signal(Signal::SIGCONT);
    }
    panic!("no pause was observed");
}

/// The process that guards a pause of the server's pods.
fn guard(server: &Server) -> u32 {
    let run_dir = coracle_common::instance::Instance::of(&server.data_dir()).run_dir();
    let start = format!("coracle-pause\0{}/", run_dir.display());
    let pids =
        std::fs::read_dir("/proc").unwrap().flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let is_guard =
        |pid: &u32| std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.starts_with(start.as_bytes()));
    pids.into_iter().find(is_guard).unwrap()
}

fn count(folder: &Path) -> usize {
    std::fs::read_dir(folder).unwrap().count()
}

#[test]
fn every_clone_of_a_busy_database_opens_and_keeps_its_sum() {
    let server = start(BANK);
    let rounds = std::env::var("CLONES").map_or(2, |text| text.parse().unwrap());
    for name in (0..rounds).map(|round| format!("clone-{round}")) {
        server.apply(&claim(&name, "source").to_string());
        let query = "pragma integrity_check; select sum(balance), count(*), max(balance) > 0 from accounts";
        let result = run(Command::new("sqlite3").arg(folder(&server, &name).join("bank")).arg(query)).stdout;
        assert_eq!(String::from_utf8_lossy(&result), "ok\n0|10000|1\n", "{name}");
        await_event(&server, &name, "The pods of the dataSource were paused for");
        server.kubectl(&["delete", "pvc", &name]);
    }
    assert_eq!(restarts(&server), "0");
    server.kubectl(&["delete", "pod/writer"]);
    server.apply(&claim("orphan", "absent").to_string());
    await_event(&server, "orphan", "the dataSource \"absent\" does not exist");

    let mut small = claim("small", "source");
    small["spec"]["resources"]["requests"]["storage"] = "1Mi".into();
    server.apply(&small.to_string());
    await_event(&server, "small", "request at least that");
    server.kubectl(&["delete", "pvc/source", "--wait=false"]);
    assert!(server.kubectl_try(&["wait", "pvc/source", "--for=delete", "--timeout=2s"]).is_err());
    server.kubectl(&["delete", "pvc/small"]);
    assert_eventually!(60, "the source goes", server.kubectl_try(&["get", "pvc/source"]).map_or(Ok(()), Err));
}

#[test]
fn a_pause_ends_although_its_agent_fails_and_the_clone_is_made_again() {
    let mut server = start(RESTLESS);
    let (is_frozen, storage) = (freezer(&server), server.data_dir().join("storage"));
    let thawed = || if is_frozen() { Err("frozen".to_owned()) } else { Ok(()) };
    let first = suspend_in_pause(&server, "hung", &is_frozen);
    assert_eventually!(60, "the guard thaws the pod of a server that hangs", thawed());
    server.kill9();
    server.start_again();
    assert_eq!(std::fs::metadata(folder(&server, &first).join("large")).unwrap().len(), 300 << 20);

    let second = suspend_in_pause(&server, "killed", &is_frozen);
    kill9(guard(&server));
    server.kill9();
    assert!(is_frozen());
    server.start_again();
    folder(&server, &second);
    thawed().unwrap();
    assert_eventually!(120, "unfinished copies are removed", {
        // A clone whose pause was missed may have been too slow, and then has no volume until its retry.
        let volumes = server.kubectl(&["get", "pv", "-o", "name"]).lines().count();
        let left = (count(&storage), count(&server.data_dir().join("agent/copies")));
        if left == (volumes, 0) { Ok(()) } else { Err(format!("{left:?} for {volumes} volumes")) }
    });
    assert_eq!(restarts(&server), "0");
}
