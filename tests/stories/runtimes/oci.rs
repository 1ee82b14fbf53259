//! RuntimeClasses that name runc, crun and gVisor, and runtimes that misbehave.

use serde_json::json;

use super::*;
use crate::storage::import_shell;

const IMAGE: &str = "shell:1";

/// A server with the image, and with a RuntimeClass of the same name for each handler.
fn start(flags: &[String], handlers: &[&str]) -> Server {
    let server = Server::start(&flags.iter().map(String::as_str).collect::<Vec<_>>());
    import_shell(&server);
    for name in handlers {
        let class = json!({"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": name},
            "handler": name, "overhead": {"podFixed": {"memory": "100Mi"}}});
        server.apply(&class.to_string());
    }
    server
}

/// The flag for a handler that is a script.
fn scripted(folder: &tempfile::TempDir, handler: &str, body: &str) -> String {
    format!("--runtime-handler={handler}={}", write_script(&folder.path().join(handler), body))
}

/// crun refuses a machine with controllers in both versions of cgroups, so it gets a mount namespace without the second.
fn crun(folder: &tempfile::TempDir) -> String {
    let hidden = r#"'umount /sys/fs/cgroup/unified 2>/dev/null; exec crun "$@"'"#;
    scripted(folder, "crun", &format!(r#"exec unshare --mount --propagation slave sh -c {hidden} crun "$@""#))
}

/// Debian 12's runsc takes a namespace with `net.core.rmem_default` for the node's, and recent kernels show that in all of them.
fn runsc(folder: &tempfile::TempDir) -> String {
    let hidden = r#"'mount -t tmpfs tmpfs /proc/sys/net && exec runsc "$@"'"#;
    let start = format!(r#"exec unshare --mount --propagation slave sh -c {hidden} runsc "$@""#);
    scripted(
        folder,
        "runsc",
        &format!(r#"case " $PWD $* " in *"/gvisor "*" start "*) {start} ;; esac; exec runsc "$@""#),
    )
}

/// The file that the runtime keeps for a running pod tells which runtime it is.
fn has_state_file(server: &Server, name: &str) -> bool {
    let pods = Instance::of(&server.data_dir()).run_dir().join("pods");
    !Command::new("find")
        .arg(pods)
        .args(["-maxdepth", "4", "-path", &format!("*/oci/*/{name}")])
        .output()
        .unwrap()
        .stdout
        .is_empty()
}

#[test]
fn a_pod_runs_in_runc_with_the_overhead_of_its_class() {
    let mut server = start(&[], &["runc"]);
    start_workload(&server, "web", IMAGE, Some("runc"));
    let mut limited = container("web", IMAGE, "busybox grep -E 'CapEff|Seccomp:' /proc/1/status; busybox sleep 1000");
    limited["resources"] = json!({"limits": {"memory": "28Mi"}});
    limited["tty"] = json!(true);
    create_pod(
        &server,
        "limited",
        json!({"runtimeClassName": "runc", "terminationGracePeriodSeconds": 0, "containers": [limited]}),
    );
    await_field(&server, "pod/limited", "{.status.phase}", "Running");
    assert!(has_state_file(&server, "state.json"));
    assert!(field(&server, "node/n1", "{.status.runtimeHandlers[*].name}").contains("runc"));

    let pod = format!(
        "{}/kubepods/burstable/pod{}",
        Instance::of(&server.data_dir()).scoped_name(),
        field(&server, "pod/limited", "{.metadata.uid}")
    );
    let id = field(&server, "pod/limited", "{.status.containerStatuses[0].containerID}").replace("coracle://", "");
    let cgroups = coracle_runtime::cgroup::Hierarchy::detect().unwrap();
    assert_eq!(
        [cgroups.memory_limit(&pod), cgroups.memory_limit(&format!("{pod}/{id}"))],
        [Some(128 << 20), Some(28 << 20)]
    );
    assert_eventually!(60, "the default capabilities and filter", {
        let log = server.kubectl(&["logs", "limited"]);
        if log.contains("a80425fb") && log.ends_with("Seccomp:\t2") { Ok(()) } else { Err(log) }
    });
    server.kubectl(&["delete", "pod/limited", "--wait=false"]);

    assert_eq!(use_workload(&mut server, "web").as_deref(), Some("bye"));
    await_no_remains(&server);
}

#[test]
#[ignore = "slow"]
fn the_default_runtime_may_be_crun() {
    let folder = tempfile::tempdir().unwrap();
    let mut server = start(&[crun(&folder), "--default-runtime=crun".to_owned()], &[]);
    start_workload(&server, "web", IMAGE, None);
    await_field(&server, "pod/web", "{.status.phase}", "Running");
    assert!(has_state_file(&server, "status"));
    assert_eq!(use_workload(&mut server, "web").as_deref(), Some("bye"));
    await_no_remains(&server);
}

#[test]
#[ignore = "slow"]
fn the_containers_of_a_pod_share_one_gvisor() {
    let owner = || std::os::unix::fs::MetadataExt::uid(&std::fs::metadata("/dev/null").unwrap());
    let before = owner();
    let folder = tempfile::tempdir().unwrap();
    let mut server = start(&[runsc(&folder)], &["runsc"]);
    start_workload(&server, "web", IMAGE, Some("runsc"));
    let containers = [container("web", IMAGE, "true")];
    create_pod(&server, "host", json!({"runtimeClassName": "runsc", "hostNetwork": true, "containers": containers}));
    await_event(&server, "host", r#"hostNetwork is not supported with the runtime "runsc""#);
    server.kubectl(&["delete", "pod/host"]);
    await_field(&server, "pod/web", "{.status.containerStatuses[*].ready}", "true true");
    assert!(exec(&server, "web", "busybox dmesg").unwrap().contains("gVisor"));
    let from_reader = ["exec", "web", "-c", "reader", "--", "busybox", "wget", "-qO-", "http://127.0.0.1:8080/"];
    assert_eq!(server.kubectl(&from_reader), "page");
    assert_eq!(use_workload(&mut server, "web").as_deref(), Some("bye"));
    await_no_remains(&server);
    assert_eq!(owner(), before, "runsc changes the owner of its streams, so it must not get /dev/null");
}

#[test]
fn a_runtime_that_crashes_or_lies_fails_only_its_own_pods() {
    let folder = tempfile::tempdir().unwrap();
    let bystander = Background(Command::new("sleep").arg("1000").spawn().unwrap());
    let lie = format!("[ ! -e config.json ] || echo {} > runtime.pid", bystander.0.id());
    let flags = [scripted(&folder, "crash", "kill -KILL $$"), scripted(&folder, "liar", &lie)];
    let server = start(&flags, &["crash", "liar", "runc"]);
    for class in ["crash", "liar", "runc"] {
        let containers = [json!({"name": "c", "image": IMAGE, "command": ["missing"]})];
        create_pod(
            &server,
            class,
            json!({"runtimeClassName": class, "restartPolicy": "Never", "containers": containers}),
        );
    }
    create_pod(&server, "plain", json!({"restartPolicy": "Never", "containers": [container("c", IMAGE, "true")]}));
    await_event(&server, "crash", "/crash: create failed: signal: 9");
    await_event(&server, "liar", "/liar: create reported no process");
    await_event(&server, "runc", "executable file not found");
    await_field(&server, "pods", "{.items[*].status.phase}", "Failed Failed Succeeded Failed");
    server.kubectl(&["delete", "pods", "--all"]);
    await_no_remains(&server);
    assert!(crate::harness::status_of(bystander.0.id(), "State").starts_with('S'));
}

#[test]
#[ignore = "slow"]
fn a_runtime_that_hangs_fails_only_its_own_pods() {
    let folder = tempfile::tempdir().unwrap();
    let server = start(&[scripted(&folder, "hang", "sleep 1000")], &["hang"]);
    for (name, class) in [("hang", Some("hang")), ("plain", None)] {
        let containers = [container("c", IMAGE, "true")];
        create_pod(
            &server,
            name,
            json!({"runtimeClassName": class, "restartPolicy": "Never", "containers": containers}),
        );
    }
    await_field(&server, "pod/plain", "{.status.phase}", "Succeeded");
    await_event(&server, "hang", "/hang: create did not finish within 60s");
    server.kubectl(&["delete", "pods", "--all"]);
    await_no_remains(&server);
}

#[test]
#[ignore = "slow"]
fn fifty_kills_of_the_agent_leak_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let mut server = start(&[runsc(&folder)], &["runc", "runsc"]);
    survive_kills(&mut server, IMAGE, &[Some("runc"), Some("runsc")]);
}

/// Edits the bundle as NVIDIA's runtime does in its modes `cdi` and `legacy`, and does not see the machine's runc.
const NVIDIA: &str = r#"if [ "$1" = prestart ]; then
    set -e -- $(jq -r '.pid, .bundle')
    set -- "$1" $(jq -r '.root.path, (.process.env[] | select(startswith("GPUS=")))' "$2/config.json")
    exec nsenter -t "$1" -m sh -c "echo $3 >$2/dev/hooked"
fi
for word; do
    [ "$last" != --bundle ] || { edited=$(jq --arg self "$0" '.process.env += ["DRIVER=1"]
        | .mounts += [{source: $self, destination: "/lib/driver", options: ["ro", "nosuid", "rbind"]}]
        | .linux.devices += [{path: "/dev/gpu", type: "c", major: 1, minor: 5}]
        | .linux.resources.devices += [{allow: true, type: "c", major: 1, minor: 5, access: "rw"}]
        | .hooks.prestart += [{path: $self, args: ["hook", "prestart"], env: ["PATH=" + env.PATH]}]' "$word/config.json") &&
        printf %s "$edited" >"$word/config.json"; }
    last=$word
done
case $(command -v runc) in /run/coracle/*) exec runc "$@" ;; *) exit 1 ;; esac"#;

#[test]
fn the_class_nvidia_works_without_runc_and_with_a_seccomp_profile_below_the_kubelets_root() {
    let folder = tempfile::tempdir().unwrap();
    let program = write_script(&folder.path().join("nvidia-container-runtime"), NVIDIA);
    let root = format!("--kubelet-root-dir={}", folder.path().join("kubelet").display());
    let mut server = start(&[format!("--runtime-handler=nvidia={program}"), root], &[]);
    let mut web = container("web", IMAGE, "busybox sleep 1000");
    web["env"] = json!([{"name": "GPUS", "value": "all"}]);
    web["securityContext"] = json!({"seccompProfile": {"type": "Localhost", "localhostProfile": "a/b.json"}});
    create_pod(
        &server,
        "gpu",
        json!({"runtimeClassName": "nvidia", "terminationGracePeriodSeconds": 0, "containers": [web]}),
    );
    await_field(&server, "pod/gpu", "{.status.containerStatuses[0].state.waiting.reason}", "CreateContainerError");
    let profile = br#"{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO"}]}"#;
    coracle_common::files::write(&folder.path().join("kubelet/seccomp/a/b.json"), profile, 0o644).unwrap();
    await_field(&server, "pod/gpu", "{.status.phase}", "Running");
    let script =
        "[ -c /dev/gpu ] && [ -s /lib/driver ] && ! busybox mkdir /new && echo $DRIVER $(busybox cat /dev/hooked)";
    assert_eq!(exec(&server, "gpu", script).as_deref(), Ok("1 GPUS=all"));

    server.kubectl(&["delete", "pod/gpu", "runtimeclass/nvidia"]);
    await_no_remains(&server);
    server.kill9();
    server.start_again();
    assert_eq!(
        server.kubectl(&["get", "runtimeclasses", "-o=name"]).lines().count(),
        9,
        "an existing cluster gets none"
    );
}
