//! A pod stays inside its container. What it tries there is in `agent/tests/runtime/stories/escape.rs`.

use std::os::unix::process::CommandExt;
use std::process::Command;

use coracle_common::instance::Instance;

use crate::harness::Server;

const RESTRICTED: &str = "
apiVersion: v1
kind: Namespace
metadata: {name: closed, labels: {pod-security.kubernetes.io/enforce: restricted}}
---
apiVersion: v1
kind: Pod
metadata: {name: web, namespace: closed}
spec:
  securityContext: {runAsNonRoot: true, runAsUser: 1000, runAsGroup: 1000, seccompProfile: {type: RuntimeDefault}}
  containers:
  - name: web
    image: coracle.local/hello
    securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
";

/// Lines of `/proc/self/status` of a command in the pod.
fn rights(server: &Server, pod: &[&str]) -> Vec<String> {
    server.kubectl(&[&["wait", "--for=condition=Ready", "--timeout=60s", "pod"], pod].concat());
    let status = server.kubectl(&[&["exec"], pod, &["--", "cat", "/proc/self/status"]].concat());
    let wanted = ["Uid:", "Gid:", "CapPrm:", "CapBnd:", "NoNewPrivs:", "Seccomp:"];
    let lines = status.lines().filter(|line| wanted.iter().any(|name| line.starts_with(name)));
    lines.map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect()
}

#[test]
fn pods_are_confined_and_the_node_is_closed_to_its_users() {
    let server = Server::start(&[]);
    server.apply(RESTRICTED);
    server.kubectl(&["run", "plain", "--image=coracle.local/hello"]);
    let none = "0000000000000000";
    assert_eq!(
        rights(&server, &["-n", "closed", "web"]),
        [
            "Uid: 1000 1000 1000 1000",
            "Gid: 1000 1000 1000 1000",
            &format!("CapPrm: {none}"),
            &format!("CapBnd: {none}"),
            "NoNewPrivs: 1",
            "Seccomp: 2"
        ]
    );
    let plain = rights(&server, &["plain"]);
    assert_eq!(plain[4..], ["NoNewPrivs: 0", "Seccomp: 2"], "a pod that names no profile has the default one");
    for (path, text) in [("../../../etc/x", "must not contain '..'"), ("/etc/x", "must be a relative path")] {
        let pod =
            RESTRICTED.replace("{type: RuntimeDefault}", &format!("{{type: Localhost, localhostProfile: {path}}}"));
        let error = server.apply_try(&pod.replace("name: web, ", "name: other, ")).unwrap_err();
        assert!(error.contains(&format!("localhostProfile: Invalid value: \"{path}\": {text}")), "{error}");
    }
    let folder = Instance::of(&server.data_dir()).run_dir();
    let output = Command::new("ls").arg(&folder).uid(65534).gid(65534).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("Permission denied"), "anybody enters {}: {error}", folder.display());
}

#[test]
fn the_default_profile_can_be_turned_off() {
    let server = Server::start(&["--seccomp-default=false"]);
    server.kubectl(&["run", "plain", "--image=coracle.local/hello"]);
    assert_eq!(rights(&server, &["plain"])[5], "Seccomp: 0");
}
