//! The weights of the cgroups above the pods, with either version of cgroups.

use std::path::PathBuf;

use coracle_common::instance::Instance;
use coracle_runtime::cgroup::Hierarchy;
use serde_json::{Value, json};

use crate::assert_eventually;
use crate::harness::Server;
use crate::storage::import_shell;

/// A file of a cgroup; `below` is its path below the instance's own.
pub fn file(server: &Server, below: &str, name: &str) -> PathBuf {
    let root = match Hierarchy::detect().unwrap() {
        Hierarchy::V1(mounts) => mounts[name.split('.').next().unwrap()].clone(),
        Hierarchy::V2(root) => root,
    };
    root.join(Instance::of(&server.data_dir()).scoped_name()).join(below).join(name)
}

pub fn read(file: PathBuf) -> String {
    std::fs::read_to_string(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display())).trim().to_owned()
}

/// Starts a pod with one idle container of an image that has busybox, and waits until it runs.
pub fn run_pod(server: &Server, name: &str, image: &str, resources: &Value) {
    assert_eventually!(60, "the service account", server.kubectl_try(&["get", "sa/default"]));
    let command = ["/bin/busybox", "sleep", "1000000"];
    let container = json!({"name": "c", "image": image, "command": command, "resources": resources});
    let spec = json!({"terminationGracePeriodSeconds": 1, "containers": [container]});
    server.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string());
    server.kubectl(&["wait", "--for=condition=Ready", "--timeout=180s", "pod", name]);
}

/// Changes the requests of such a pod in place.
pub fn resize(server: &Server, name: &str, requests: &Value) {
    let patch = json!({"spec": {"containers": [{"name": "c", "resources": {"requests": requests}}]}});
    server.kubectl(&["patch", "pod", name, "--subresource=resize", "-p", &patch.to_string()]);
}

/// The file of a cgroup's weight, and which of the values for version 1 and 2 applies.
fn weight(server: &Server, below: &str, values: [u64; 2]) -> (PathBuf, String) {
    let is_v2 = Hierarchy::detect().unwrap().is_v2();
    (file(server, below, if is_v2 { "cpu.weight" } else { "cpu.shares" }), values[usize::from(is_v2)].to_string())
}

fn await_weight(server: &Server, below: &str, values: [u64; 2]) {
    let (file, wanted) = weight(server, below, values);
    assert_eventually!(60, format!("{} holds {wanted}", file.display()), {
        let present = read(file.clone());
        if present == wanted { Ok(()) } else { Err(present) }
    });
}

/// Lets pods come, grow and go on a node with any runtime.
pub fn classes_follow_their_pods(server: &mut Server, image: &str) {
    run_pod(server, "first", image, &json!({"requests": {"cpu": "200m"}}));
    run_pod(server, "second", image, &json!({"requests": {"cpu": "300m"}}));
    run_pod(server, "guaranteed", image, &json!({"limits": {"cpu": "100m", "memory": "64Mi"}}));
    run_pod(server, "batch", image, &json!({}));
    await_weight(server, "kubepods/burstable", [512, 20]);
    await_weight(server, "kubepods/besteffort", [2, 1]);

    resize(server, "first", &json!({"cpu": "400m"}));
    await_weight(server, "kubepods/burstable", [716, 28]);
    server.kubectl(&["delete", "pod/second"]);
    await_weight(server, "kubepods/burstable", [409, 16]);

    // The previous release leaves the kernel's defaults.
    server.stop();
    for below in ["kubepods/burstable", "kubepods/besteffort"] {
        let (file, default) = weight(server, below, [1024, 100]);
        std::fs::write(file, default).unwrap();
    }
    server.start_again();
    await_weight(server, "kubepods/burstable", [409, 16]);
    await_weight(server, "kubepods/besteffort", [2, 1]);
}

#[test]
fn cpu_requests_count_across_classes_and_against_the_machines_services() {
    let machine = coracle_kubelet::node::Machine::read_capacity(std::path::Path::new("/"));
    let mut server = Server::start(&[&format!("--system-reserved=cpu={}m", machine.cpus * 1000 - 900)]);
    import_shell(&server);
    classes_follow_their_pods(&mut server, "shell:1");
    for below in ["", "kubepods"] {
        await_weight(&server, below, [921, 36]);
    }
}
