//! Devices for pods: from `--device`, from device plug-ins, and through CDI.
//!
//! The devices have major number 60, which is reserved for local use and has no driver. So opening one fails with ENXIO if the
//! cgroup allows it and with EPERM if not.

mod cdi;
mod fake;
mod faults;
mod plugins;
mod real;

use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};

use crate::assert_eventually;
use crate::harness::{Server, run};
use crate::image::ImageFiles;

const ALLOWED: &str = "No such device or address";
const DENIED: &str = "Operation not permitted";

/// A server with `--device stick=DIR/by-id/usb-*`. `dir` also holds the kubelet's root folder and the CDI specifications.
struct Node {
    server: Server,
    dir: tempfile::TempDir,
}

impl Node {
    fn start() -> Node {
        let dir = tempfile::tempdir().unwrap();
        let flags = ["--kubelet-root-dir=DIR/kubelet", "--cdi-spec-dir=DIR/cdi", "--device=stick=DIR/by-id/usb-*"];
        let flags = flags.map(|flag| flag.replace("DIR", dir.path().to_str().unwrap()));
        let server = Server::start(&flags.each_ref().map(String::as_str));
        let applets = ["sh", "sleep", "cat", "mknod", "stat", "id", "grep", "touch", "true"];
        ImageFiles::shell(&server, "shell", &applets).import(&server, "shell:1", json!({"Env": ["PATH=/bin"]}));
        assert_eventually!(60, "the service account", server.kubectl_try(&["get", "sa/default"]));
        Node { server, dir }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn make_device(&self, name: &str, minor: u32) -> String {
        let path = self.path(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        run(Command::new("mknod").args(["-m", "660"]).arg(&path).args(["c", "60", &minor.to_string()]));
        path.display().to_string()
    }

    /// A container that prints `output` and waits until it is stopped or `/exit` exists.
    fn container(name: &str, limits: Value, output: &str) -> Value {
        let script = format!("trap exit TERM; echo \"{output}\"; until [ -e /exit ]; do sleep 0.2; done");
        json!({"name": name, "image": "shell:1", "command": ["sh", "-c", script], "resources": {"limits": limits}})
    }

    fn pod_with(&self, name: &str, spec: Value) {
        self.server
            .apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string());
    }

    fn pod(&self, name: &str, limits: Value, output: &str) {
        self.pod_with(name, json!({"containers": [Node::container("c", limits, output)]}));
    }

    fn kubectl(&self, line: &str) -> String {
        self.server.kubectl(&line.split(' ').collect::<Vec<_>>())
    }

    /// The first line of a pod's log.
    fn output(&self, pod: &str) -> String {
        assert_eventually!(120, format!("the output of {pod}"), {
            let arguments: Vec<_> = ["logs"].into_iter().chain(pod.split(' ')).collect();
            let log = self.server.kubectl_try(&arguments).unwrap_or_default();
            log.lines().next().map(str::to_owned).ok_or_else(|| self.kubectl("get events"))
        })
    }

    /// What a script prints in a pod, with its errors.
    fn exec(&self, pod: &str, script: &str) -> String {
        let script = format!("exec 2>&1; {script}; true");
        assert_eventually!(120, format!("exec in {pod}"), {
            let output = self.server.kubectl_try(&["exec", pod, "--", "sh", "-c", &script]);
            output.map_err(|error| format!("{error}\n{}", self.kubectl("get events")))
        })
    }

    fn shows(&self, object: &str, template: &str, expected: &str) {
        self.server.wait_for_field(object, template, expected);
    }

    /// Waits for the Node's `ALLOCATABLE/CAPACITY` of a resource.
    fn offers(&self, resource: &str, expected: &str) {
        let key = resource.replace('.', "\\.");
        self.shows("node/n1", &format!("{{.status.allocatable.{key}}}/{{.status.capacity.{key}}}"), expected);
    }

    fn has_event(&self, text: &str) {
        assert_eventually!(120, text, {
            let events = self.kubectl("get events");
            if events.contains(text) { Ok(()) } else { Err(events) }
        });
    }
}

#[test]
fn a_stick_that_is_plugged_in_later_goes_to_one_unprivileged_pod() {
    let node = Node::start();
    node.offers("coracle.io/stick", "0/0");
    let stick = json!({"coracle.io/stick": 1});
    node.pod("first", stick.clone(), "$(DEVICE_STICK)");
    node.has_event("Insufficient coracle.io/stick");
    let path = node.make_device("by-id/usb-a", 0);
    assert_eq!(node.output("first"), path);
    assert!(node.exec("first", "cat $DEVICE_STICK").ends_with(ALLOWED));
    assert!(node.exec("first", "mknod /dev/other c 60 1; cat /dev/other").ends_with(DENIED));

    // It comes back under another name, which the container gets when it starts again.
    std::fs::remove_file(&path).unwrap();
    node.offers("coracle.io/stick", "0/0");
    let path = node.make_device("by-id/usb-b", 1);
    node.offers("coracle.io/stick", "1/1");
    node.server.kubectl_try(&["exec", "first", "--", "touch", "/exit"]).ok();
    node.shows("pod/first", "{.status.containerStatuses[0].restartCount}", "1");
    assert_eq!(node.output("first"), path);

    node.pod("second", stick, "$(DEVICE_STICK)");
    node.shows("pod/second", "{.status.conditions[0].reason}", "Unschedulable");
    node.kubectl("delete pod first");
    assert_eq!(node.output("second"), path);
}
