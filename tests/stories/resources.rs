//! What pods leave to the machine, and what becomes of them when it goes down or is a container.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use coracle_common::instance::Instance;
use serde_json::{Value, json};

use crate::assert_eventually;
use crate::harness::{Background, Server, container_of, run};
use crate::storage::import_shell;

const V1_MEMORY: &str = "/sys/fs/cgroup/memory";
const RESTARTS: &str = "{.status.containerStatuses[0].restartCount} \
    {.status.containerStatuses[0].lastState.terminated.exitCode} {.status.containerStatuses[0].ready}";

/// A container that runs a script with the story's folder `out` at `/out`.
fn script(name: &str, script: &str) -> Value {
    let mounts = json!([{"name": "out", "mountPath": "/out"}]);
    json!({"name": name, "image": "shell:1", "command": ["sh", "-c", script], "volumeMounts": mounts})
}

/// A container that writes its name on SIGTERM, and `pre-` and its name in its preStop hook.
fn service(name: &str) -> Value {
    let mut container =
        script(name, &format!("trap 'echo {name} >>/out/log; exit 7' TERM; echo started; sleep 1000000 & wait"));
    container["lifecycle"] =
        json!({"preStop": {"exec": {"command": ["sh", "-c", format!("echo pre-{name} >>/out/log")]}}});
    container
}

fn create(server: &Server, name: &str, mut spec: Value) {
    assert_eventually!(60, "the service account", server.kubectl_try(&["get", "sa/default"]));
    let folder = server.dir.path().join("out");
    spec["volumes"] = json!([{"name": "out", "hostPath": {"path": folder, "type": "DirectoryOrCreate"}}]);
    server.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string());
}

/// Waits until the container has set its trap.
fn has_started(server: &Server, pod: &str, container: &str) {
    assert_eventually!(60, format!("{pod} starts"), {
        let log = server.kubectl_try(&["logs", pod, "-c", container])?;
        if log == "started" { Ok(()) } else { Err(log) }
    });
}

/// The lines that containers have written since the last call.
fn take_log(server: &Server) -> Vec<String> {
    let path = server.dir.path().join("out/log");
    let text = std::fs::read_to_string(&path).unwrap_or_default();
    std::fs::write(path, "").unwrap();
    text.lines().map(str::to_owned).collect()
}

/// What a reboot does to a stopped instance: its processes, cgroups and its folder in `/run` are gone.
fn reboot(server: &mut Server) {
    let instance = Instance::of(&server.data_dir());
    let errors = coracle_runtime::purge(&instance.run_dir(), &instance.scoped_name());
    assert!(errors.is_empty(), "{errors:?}");
    server.start_again();
}

#[test]
fn pods_stop_in_order_at_shutdown_and_keep_their_history_across_boots() {
    let mut server = Server::start(&[]);
    import_shell(&server);
    create(&server, "web", json!({"containers": [service("web")]}));
    create(&server, "dns", json!({"priorityClassName": "system-node-critical", "containers": [service("dns")]}));
    let (once, side) = (script("once", "echo ran >>/out/runs"), script("side", "sleep 1000000"));
    create(
        &server,
        "half",
        json!({"restartPolicy": "OnFailure", "terminationGracePeriodSeconds": 1, "containers": [once, side]}),
    );
    server.wait_for_field("pod/half", "{.status.containerStatuses[0].state.terminated.reason}", "Completed");
    let all_started = |server: &Server| ["web", "dns"].into_iter().for_each(|name| has_started(server, name, name));
    all_started(&server);

    let output = server.coracle(&["stop-pods"]);
    assert_eq!(take_log(&server), ["pre-web", "web", "pre-dns", "dns"], "{output}");
    let message = server.kubectl(&["get", "node/n1", "-ojsonpath={.status.conditions[?(@.type=='Ready')].message}"]);
    assert!(message.starts_with("node is shutting down"), "{message}");
    server.stop();
    reboot(&mut server);
    server.wait_for_field("pod/web", RESTARTS, "1 7 true");
    assert_eq!(server.kubectl(&["logs", "web", "--previous"]), "started");

    // A power cut.
    server.kill9();
    reboot(&mut server);
    server.wait_for_field("pod/web", RESTARTS, "2 255 true");
    server.wait_for_field("pod/dns", RESTARTS, "2 255 true");
    assert_eq!(server.kubectl(&["logs", "web", "--previous"]), "started");
    all_started(&server);

    server.stop();
    assert_eq!(take_log(&server), [""; 0], "the end of the process is not the end of its pods");
    let output = server.coracle(&["stop-pods"]);
    assert_eq!(take_log(&server), ["web", "dns"], "{output}");
    reboot(&mut server);
    server.wait_for_field("pod/web", RESTARTS, "3 7 true");
    assert_eq!(std::fs::read_to_string(server.dir.path().join("out/runs")).unwrap(), "ran\n");
}

/// A file of the cgroup `kubepods/<below>`.
fn pods_file(server: &Server, controller: &str, below: &str, file: &str) -> PathBuf {
    let root = Path::new("/sys/fs/cgroup");
    let root = if Path::new(V1_MEMORY).exists() { root.join(controller) } else { root.to_owned() };
    root.join(Instance::of(&server.data_dir()).scoped_name()).join("kubepods").join(below).join(file)
}

#[test]
fn pods_leave_the_reserves_and_the_one_that_outgrows_them_is_evicted() {
    let machine = coracle_kubelet::node::Machine::read_capacity(Path::new("/"));
    let system = format!("--system-reserved=memory={}", machine.memory - (200 << 20));
    let server = Server::start(&[
        &system,
        "--kube-reserved=memory=0",
        "--eviction-hard=memory.available<150Mi",
        "--pod-max-pids=50",
    ]);
    server.wait_for_field("node/n1", "{.status.allocatable.memory}", "50Mi");
    import_shell(&server);
    create(&server, "modest", json!({"containers": [service("modest")]}));
    has_started(&server, "modest", "modest");
    let uid = server.kubectl(&["get", "pod/modest", "-ojsonpath={.metadata.uid}"]);
    let read = |path: PathBuf| std::fs::read_to_string(path).unwrap().trim().to_owned();
    let limit = if Path::new(V1_MEMORY).exists() { "memory.limit_in_bytes" } else { "memory.max" };
    assert_eq!(read(pods_file(&server, "memory", "", limit)), (200 << 20).to_string());
    assert_eq!(read(pods_file(&server, "pids", &format!("besteffort/pod{uid}"), "pids.max")), "50");
    assert_eq!(read(format!("/proc/{}/oom_score_adj", container_of(&uid).unwrap()).into()), "1000");

    let mounts = std::fs::read_to_string(format!("/proc/{}/mounts", container_of(&uid).unwrap())).unwrap();
    let token = mounts.lines().find(|line| line.contains("/serviceaccount ")).unwrap();
    let release = read("/proc/sys/kernel/osrelease".into());
    let version: Vec<u32> = release.split(['.', '-']).map_while(|part| part.parse().ok()).collect();
    assert_eq!(token.contains("noswap"), version >= vec![6, 4], "{token}");

    let greedy = script(
        "c",
        "a=x; for i in 1 2 3 4 5; do a=$a$a$a$a$a$a$a$a; done; \
        i=0; while [ $i -lt 2500 ]; do eval b$i=\\$a; i=$((i+1)); done; sleep 1000000 & wait",
    );
    create(&server, "greedy", json!({"containers": [greedy]}));
    server.wait_for_field("pod/greedy", "{.status.reason}", "Evicted");
    server.wait_for_field("pod/modest", RESTARTS, "0  true");
}

fn children(pid: u32) -> Vec<u32> {
    let list = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap();
    list.split_whitespace().map(|child| child.parse().unwrap()).collect()
}

/// Only cgroup v1 can hide a controller from one process; on v2 the limited pod runs.
#[test]
fn as_process_1_without_a_memory_controller_it_runs_pods_reaps_shims_and_stops_pods_with_its_container() {
    let mut server = Server::start(&[]);
    import_shell(&server);
    server.stop();
    let (inner, mut container) = (server.command(), Command::new("unshare"));
    let entrypoint = format!("if [ -d {V1_MEMORY} ]; then umount --lazy {V1_MEMORY}; fi; exec \"$@\"");
    container.args(["--pid", "--fork", "--mount-proc", "--kill-child", "sh", "-ec", &entrypoint, "sh"]);
    container.arg(inner.get_program()).args(inner.get_args()).stdin(Stdio::null());
    let log = std::fs::File::options().append(true).open(server.dir.path().join("log")).unwrap();
    let mut container = Background(container.stderr(log).spawn().unwrap());

    let mut limited = service("limited");
    limited["resources"] = json!({"limits": {"memory": "64Mi"}});
    create(&server, "limited", json!({"containers": [limited]}));
    create(&server, "web", json!({"containers": [service("web")]}));
    has_started(&server, "web", "web");
    if Path::new(V1_MEMORY).exists() {
        server.wait_for_field(
            "pod/limited",
            "{.status.containerStatuses[0].state.waiting.reason}",
            "CreateContainerConfigError",
        );
        assert!(server.kubectl(&["get", "pod/limited", "-oyaml"]).contains("the memory limit cannot be enforced"));
        assert!(server.kubectl(&["get", "node/n1", "-ojson"]).contains("cgroup_enable=memory"));
    } else {
        has_started(&server, "limited", "limited");
    }
    let summary = server.kubectl(&["get", "--raw", "/api/v1/nodes/n1/proxy/stats/summary"]);
    let summary: Value = serde_json::from_str(&summary).unwrap();
    let web = summary["pods"].as_array().unwrap().iter().find(|pod| pod["podRef"]["name"] == "web").unwrap();
    assert!(web["containers"][0]["memory"]["workingSetBytes"].as_u64() > Some(0), "{web}");

    server.kubectl(&["delete", "pod/limited"]);
    let init = children(container.0.id())[0];
    assert_eventually!(60, "only the server, one shim and the standby of the DNS are left", {
        // Zombies keep their names. A process may be reaped between the two reads.
        let name = |pid: &u32| std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
        let mut orphans: Vec<String> = children(init).iter().skip(1).map(name).collect();
        orphans.sort();
        if orphans == ["coracle-shim\n", "coracle-standby\n"] { Ok(()) } else { Err(format!("{orphans:?}")) }
    });
    take_log(&server);
    run(Command::new("kill").arg(init.to_string()));
    assert!(container.0.wait().unwrap().success());
    assert_eq!(take_log(&server), ["pre-web", "web"]);
}
