//! Containers under AppArmor, on a kernel that stacks labels as Ubuntu's does.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};

use super::require_guest;
use crate::assert_eventually;
use crate::harness::{Server, container_of, run, status_of};
use crate::storage::import_shell;

const INTERFACE: &str = "/sys/kernel/security/apparmor";
const DEFAULT_LABEL: &str = "coracle-default (enforce)";
const STACKED_LABEL: &str = "coracle-default//&unconfined";
const SIGNAL_CHILD: &str = "sleep 1000 >/dev/null 2>&1 & kill $! 2>&1 && echo sent";

/// Loading a profile fails until this is dropped.
struct LoadRefusal;

impl LoadRefusal {
    fn start() -> Self {
        run(Command::new("mount").args(["--bind", "/dev/full", &format!("{INTERFACE}/.replace")]));
        Self
    }
}

impl Drop for LoadRefusal {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg(format!("{INTERFACE}/.replace")).status();
    }
}

fn start() -> Server {
    require_guest();
    fs::write("/proc/sys/kernel/apparmor_restrict_unprivileged_unconfined", "1").unwrap();
    let server = Server::start(&[]);
    import_shell(&server);
    assert_eventually!(60, "the service account", server.kubectl_try(&["get", "sa/default"]));
    server
}

/// Runs a pod whose first process signals a child and logs the result. `spec` holds further fields.
fn run_pod(server: &Server, name: &str, mut spec: Value) {
    let script = format!("{SIGNAL_CHILD}; exec sleep 1000000");
    spec["containers"] = json!([{"name": "c", "image": "shell:1", "command": ["sh", "-c", script]}]);
    spec["terminationGracePeriodSeconds"] = json!(1);
    server.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string());
    server.kubectl(&["wait", "pod", name, "--for=condition=Ready", "--timeout=120s"]);
}

fn shell(server: &Server, pod: &str, script: &str) -> Result<String, String> {
    server.kubectl_try(&["exec", pod, "--", "sh", "-c", script])
}

fn label_of(server: &Server, pod: &str, process: &str) -> String {
    shell(server, pod, &format!("cat /proc/{process}/attr/current")).unwrap()
}

fn assert_signals_work(server: &Server, pod: &str) {
    let logged = assert_eventually!(60, format!("the log of {pod}"), {
        let log = server.kubectl_try(&["logs", pod])?;
        if log.is_empty() { Err("empty".to_owned()) } else { Ok(log) }
    });
    assert_eq!(logged, "sent", "the first process of {pod}");
    assert_eq!(shell(server, pod, SIGNAL_CHILD).as_deref(), Ok("sent"), "a command in {pod}");
    // Reading the link needs the `ptrace` rule.
    let inspected = shell(server, pod, "kill -0 1 && busybox readlink /proc/1/exe");
    assert_eq!(inspected.as_deref(), Ok("/bin/busybox"), "a command in {pod}");
}

/// Loads a profile whose rules name only its own plain label, as most profiles for containers do.
fn load_plain_profile(server: &Server, name: &str) {
    let file = server.dir.path().join("profile");
    let rules =
        format!("file, capability, network, signal (receive) peer=unconfined, signal peer={name}, ptrace peer={name},");
    let inspection = "ptrace (readby, tracedby) peer=unconfined,";
    fs::write(&file, format!("profile {name} flags=(attach_disconnected) {{ {rules} {inspection} }}\n")).unwrap();
    run(Command::new("apparmor_parser").args(["--replace", "--skip-cache"]).arg(file));
}

fn remove_profile(name: &str) {
    fs::write(format!("{INTERFACE}/.remove"), name).unwrap();
}

#[test]
#[ignore = "needs AppArmor: run it with tests/uml/run"]
fn the_processes_of_a_container_signal_and_inspect_each_other() {
    let server = start();
    load_plain_profile(&server, "story-own");
    let own = json!({"appArmorProfile": {"type": "Localhost", "localhostProfile": "story-own"}});
    let pods = [
        ("root", json!({}), DEFAULT_LABEL),
        ("user", json!({"securityContext": {"runAsUser": 1000}}), DEFAULT_LABEL),
        ("own", json!({"securityContext": own}), "story-own (enforce)"),
        // A capability in a user namespace does not prevent the stacking.
        ("mapped", json!({"hostUsers": false}), STACKED_LABEL),
    ];
    for (name, spec, label) in pods {
        run_pod(&server, name, spec);
        assert_signals_work(&server, name);
        for process in ["1", "self"] {
            let found = label_of(&server, name, process);
            assert!(found.starts_with(label), "process {process} of {name} has the label {found}");
        }
    }

    // The capability that prevents the stacking does not reach the programs.
    for (name, expected) in [("root", "00000000a80425fb"), ("user", "0000000000000000")] {
        let uid = server.kubectl(&["get", "pod", name, "-ojsonpath={.metadata.uid}"]);
        assert_eq!(status_of(container_of(&uid).unwrap(), "CapPrm"), expected, "{name}");
        let of_command = shell(&server, name, "busybox grep CapPrm /proc/$$/status");
        assert_eq!(of_command, Ok(format!("CapPrm:\t{expected}")), "{name}");
    }
    remove_profile("story-own");
}

#[test]
#[ignore = "needs AppArmor: run it with tests/uml/run"]
fn running_pods_get_the_profile_of_the_binary_that_starts() {
    let mut server = start();
    run_pod(&server, "mapped", json!({"hostUsers": false}));
    load_plain_profile(&server, "coracle-default");
    shell(&server, "mapped", SIGNAL_CHILD).unwrap_err();

    server.restart_with(&[]);

    assert_eventually!(60, "a signal to a child", shell(&server, "mapped", SIGNAL_CHILD));
    let restarts = server.kubectl(&["get", "pod", "mapped", "-ojsonpath={.status.containerStatuses[0].restartCount}"]);
    assert_eq!(restarts, "0");
}

#[test]
#[ignore = "needs AppArmor: run it with tests/uml/run"]
fn containers_and_commands_start_after_the_default_profile_was_removed() {
    let server = start();
    remove_profile("coracle-default");
    run_pod(&server, "later", json!({}));
    assert_eq!(label_of(&server, "later", "1"), DEFAULT_LABEL);

    remove_profile("coracle-default");
    assert_eq!(label_of(&server, "later", "self"), "unconfined");
    shell(&server, "later", "kill -CONT 1").unwrap();
    assert!(server.log().contains("unconfined until they restart"), "{}", server.log());
}

#[test]
#[ignore = "needs AppArmor: run it with tests/uml/run"]
fn commands_run_in_a_container_whose_lost_profile_cannot_be_loaded_again() {
    let server = start();
    run_pod(&server, "web", json!({}));
    let refusal = LoadRefusal::start();
    remove_profile("coracle-default");
    for process in ["1", "self"] {
        assert_eq!(label_of(&server, "web", process), "unconfined");
    }
    assert_eq!(server.log().matches("failed to load the AppArmor profile").count(), 1, "{}", server.log());

    drop(refusal);
    run_pod(&server, "later", json!({}));
    assert_eq!(label_of(&server, "later", "self"), DEFAULT_LABEL);
}

#[test]
#[ignore = "needs AppArmor: run it with tests/uml/run"]
fn uninstalling_one_instance_leaves_the_containers_of_another_confined() {
    let mut other = start();
    let server = start();
    run_pod(&server, "mapped", json!({"hostUsers": false}));

    assert!(other.uninstall().status.success());

    let label = label_of(&server, "mapped", "1");
    assert!(label.starts_with(STACKED_LABEL), "{label}");
}
