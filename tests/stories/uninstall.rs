//! Nothing is left behind.

use std::io::Read;
use std::os::unix::fs::{lchown, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::consent::on_terminal;
use crate::harness::{Background, Host, Server, binary, run};
use crate::web;

#[test]
fn uninstall_leaves_no_trace() {
    let mut server = Server::start(&[]);
    web::deploy(&server);
    let (dir, kubeconfig) = (server.data_dir(), server.kubeconfig());
    assert!(kubeconfig.exists());
    let output = server.uninstall();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(!dir.exists());
    assert!(!kubeconfig.exists());
    assert_eq!(server.host.leftovers(), "");
    let text = dir.to_string_lossy().into_owned();
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap();
    assert!(!mounts.contains(&text), "{mounts}");
    let processes = Command::new("sh")
        .arg("-c")
        .arg(format!("grep -lsa {text} /proc/[0-9]*/cmdline | grep -v self"))
        .output()
        .unwrap();
    let mine = format!("/proc/{}/", std::process::id());
    let left: Vec<_> = String::from_utf8_lossy(&processes.stdout)
        .lines()
        .filter(|l| !l.starts_with(&mine))
        .map(str::to_owned)
        .collect();
    let alive: Vec<_> = left.iter().filter(|l| Path::new(l).exists()).collect();
    assert!(alive.is_empty(), "{alive:?}");
}

/// Imitates a server that restarts in place: it loses the first SIGTERM, releases its lock and keeps running.
const RESTARTING: &str = r#"
import fcntl, os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
with open(sys.argv[1], "w") as lock:
    fcntl.flock(lock, fcntl.LOCK_EX)
    print(os.getpid(), file=lock, flush=True)
    print(flush=True)
    signal.sigwait([signal.SIGTERM])
signal.sigwait([signal.SIGTERM])
"#;

#[test]
fn uninstall_stops_a_server_that_is_restarting() {
    let (host, dir) = (Host::new(), tempfile::tempdir().unwrap());
    std::fs::create_dir(dir.path().join("server")).unwrap();
    let mut command = host.command("python3");
    command.args(["-c", RESTARTING]).arg(dir.path().join("server/coracle.pid")).stdout(Stdio::piped());
    let mut server = Background(command.spawn().unwrap());
    server.0.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    run(host.command(binary()).args(["uninstall", "--yes", "--data-dir"]).arg(dir.path()));
    assert!(server.0.try_wait().unwrap().is_some(), "the server outlived its instance");
}

#[test]
fn a_mistyped_data_folder_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("photo"), "x").unwrap();
    let host = Host::new();
    let output = host.command(binary()).args(["uninstall", "--yes", "--data-dir"]).arg(dir.path()).output().unwrap();
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("contains no Coracle instance")
            && dir.path().join("photo").exists()
    );
}

const NOBODY: u32 = 65_534;

#[test]
fn uninstall_follows_only_the_records_that_belong_to_root() {
    for (owner, is_linked) in [(0, false), (0, true), (NOBODY, false), (NOBODY, true)] {
        let (host, dir) = (Host::new(), tempfile::tempdir().unwrap());
        let data_dir = dir.path().join("data");
        let agent = if is_linked { dir.path().join("other/agent") } else { data_dir.join("agent") };
        let records = [("copies/.copy-1", "disk/.copy-1"), ("pods/1/logs", "log/pods/default_web_1")];
        let targets = records.map(|(record, target)| {
            let (record, target) = (agent.join(record), dir.path().join(target));
            std::fs::create_dir_all(record.parent().unwrap()).unwrap();
            std::fs::create_dir_all(&target).unwrap();
            symlink(&target, record).unwrap();
            target
        });
        if is_linked {
            std::fs::create_dir(&data_dir).unwrap();
            symlink(&agent, data_dir.join("agent")).unwrap();
        }
        lchown(data_dir.join("agent"), Some(owner), None).unwrap();
        let output = run(host.command(binary()).args(["uninstall", "--yes", "--data-dir"]).arg(&data_dir));
        let is_foreign = owner != 0;
        assert_eq!(targets.map(|target| target.exists()), [is_foreign; 2], "owner {owner}, linked: {is_linked}");
        assert_eq!(String::from_utf8_lossy(&output.stdout).contains("does not belong to root"), is_foreign);
        assert!(!data_dir.exists());
    }
}

#[test]
fn an_instance_that_root_has_run_in_the_folder_of_a_user_is_removed_whole() {
    let mut server = Server::start(&[]);
    web::deploy(&server);
    let data_dir = server.data_dir();
    let pods = std::fs::read_dir(data_dir.join("agent/pods")).unwrap();
    let records: Vec<_> = pods.map(|pod| pod.unwrap().path().join("logs")).collect();
    let logs: Vec<_> = records.iter().map(|record| record.canonicalize().unwrap()).collect();
    assert_eq!(logs.len(), 3);
    for path in records.iter().chain([&data_dir.join("agent")]) {
        lchown(path, Some(NOBODY), None).unwrap();
    }
    run(server.host.command(binary()).args(["uninstall", "--keep-data", "--data-dir"]).arg(&data_dir));
    assert_eq!(server.host.leftovers(), "");
    assert!(!logs.iter().any(|folder| folder.exists()), "{logs:?}");
    let output = server.uninstall();
    assert!(output.status.success() && !data_dir.exists(), "{output:?}");
    assert!(!String::from_utf8_lossy(&output.stdout).contains("does not belong to root"), "{output:?}");
}

/// Writes the record of a deleted volume on the disk `base`, and returns the folder of its data.
fn deleted_volume(data_dir: &Path, base: &Path) -> PathBuf {
    let (records, folder) = (data_dir.join("agent/deleted-volumes"), base.join(".deleted/1"));
    for path in [&records, &folder, &data_dir.join("server")] {
        std::fs::create_dir_all(path).unwrap();
    }
    let record = serde_json::json!({"origin": {}, "base": base, "deletedAt": 0, "since": {"secs": 0, "nanos": 0}});
    std::fs::write(records.join("1.json"), record.to_string()).unwrap();
    std::fs::write(data_dir.join("server/coracle.pid"), "").unwrap();
    std::fs::write(folder.join("note"), "x").unwrap();
    folder.canonicalize().unwrap()
}

/// Returns what the terminal has shown.
fn uninstall_on_terminal(host: &Host, data_dir: &Path, response: &str) -> String {
    on_terminal(host, "uninstall", data_dir, &mut |_| response.to_owned())
}

#[test]
fn deleted_volumes_on_any_disk_are_erased_only_after_a_question() {
    for (base, is_linked) in [("data/storage", false), ("data/storage", true), ("disk", false)] {
        let (host, dir) = (Host::new(), tempfile::tempdir().unwrap());
        let data_dir = dir.path().join("data");
        if is_linked {
            std::fs::create_dir(&data_dir).unwrap();
            std::fs::create_dir(dir.path().join("disk")).unwrap();
            symlink(dir.path().join("disk"), data_dir.join("storage")).unwrap();
        }
        let folder = deleted_volume(&data_dir, &dir.path().join(base));
        let shown = uninstall_on_terminal(&host, &data_dir, "n");
        assert!(folder.join("note").exists(), "{base}, linked: {is_linked}: {shown}");
        assert_eq!(shown.matches(folder.parent().unwrap().to_str().unwrap()).count(), 1, "{shown}");
        let shown = uninstall_on_terminal(&host, &data_dir, "y");
        assert!(!folder.exists() && !shown.contains("not removed"), "{shown}");
    }
}

#[test]
fn a_deleted_volume_in_the_records_of_another_user_stays_with_a_hint() {
    let (host, dir) = (Host::new(), tempfile::tempdir().unwrap());
    let data_dir = dir.path().join("data");
    let folder = deleted_volume(&data_dir, &dir.path().join("disk"));
    lchown(data_dir.join("agent"), Some(NOBODY), None).unwrap();
    let shown = uninstall_on_terminal(&host, &data_dir, "y");
    assert!(shown.contains("deleted volumes in `.deleted`"), "{shown}");
    assert!(folder.join("note").exists() && !data_dir.exists());
}

#[test]
fn two_instances_live_side_by_side_and_leave_each_other_alone() {
    let mut one = Server::start(&[]);
    let two =
        Server::start(&["--https-listen-port=7443", "--cluster-cidr=10.52.0.0/16", "--service-cidr=10.53.0.0/16"]);
    web::deploy(&one);
    web::deploy(&two);
    assert!(one.uninstall().status.success());
    let port = web::node_port(&two, "web");
    two.fetch(&format!("http://{}:{port}/", two.host.address), true).expect("the other one goes on");
}

#[test]
fn a_second_server_takes_neither_the_network_nor_the_kubeconfig_of_the_first() {
    let mut first = Server::start(&[]);
    web::deploy(&first);
    // Its pods keep running.
    first.stop();
    let trial = first.dir.path().join("trial");
    for (flag, cause) in [("--node-name=trial", "has its pod network"), ("--disable-agent", "is the kubeconfig of")] {
        let mut command = first.host.command("timeout");
        command.arg("60").arg(binary()).args(["server", "--config=/dev/null", "--https-listen-port=7443", flag]);
        command.arg("--data-dir").arg(&trial).arg("--write-kubeconfig").arg(first.kubeconfig());
        let error = String::from_utf8(command.output().unwrap().stderr).unwrap();
        assert!(error.contains(cause), "{error}");
        assert!(!trial.exists(), "a refused server leaves nothing to uninstall");
        assert!(error.contains(first.data_dir().to_str().unwrap()), "{error}");
    }
    first.start_again();
    let port = web::node_port(&first, "web");
    first.fetch(&format!("http://{}:{port}/", first.host.address), true).expect("the first one goes on");
}
