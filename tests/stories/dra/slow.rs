//! The stories of `tests/run dra`.

use std::process::{Child, Stdio};
use std::time::Duration;

use serde_json::json;

use super::fake::{Behaviour, Driver};
use super::{Node, container, two_devices};
use crate::assert_eventually;
use crate::environment::number;
use crate::leaks::{footprint, leaked};

const PODS: [&str; 3] = ["a", "b", "c"];

/// Every round needs every device, so one that has leaked keeps a pod from starting.
#[test]
#[ignore = "minutes: DRA_ROUNDS rounds, 50 by default"]
fn killed_at_any_moment_a_server_leaves_no_claim_allocated_or_prepared() {
    let rounds: u32 = number("DRA_ROUNDS", 50);
    let mut node = Node::start();
    let driver = Driver::start(&node, "gpu", "v1", Behaviour::Proper);
    let spec = json!({"resourceClaims": [{"name": "gpu", "resourceClaimTemplateName": "gpu"}],
        "containers": [container("c", json!([{"name": "gpu"}]))]});
    let pods = PODS.map(|name| json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}));
    let pods = json!({"apiVersion": "v1", "kind": "List", "items": pods}).to_string();
    let check = |node: &Node| {
        PODS.iter().for_each(|name| assert!(node.output(name).starts_with(&format!("a={name}-gpu-"))));
        let devices = node.kubectl("get resourceclaims -ojsonpath={..results[*].device}");
        let mut devices: Vec<&str> = devices.split(' ').collect();
        devices.sort_unstable();
        assert_eq!(devices, ["d0", "d1", "d2", "d3", "d4", "d5"]);
    };
    let clean_up = |node: &Node| {
        node.kubectl("delete pod a b c --ignore-not-found --timeout=120s");
        assert_eventually!(120, "nothing prepared", driver.prepared().pop().map_or(Ok(()), Err));
        node.shows("resourceclaims", "{.items}", "[]");
    };
    let mut before = footprint(&node.server);
    node.server.apply(&pods);
    check(&node);
    clean_up(&node);
    // What is made once and kept, such as folders, does not count.
    before.extend(leaked(&node.server, &before));
    for round in 1..=rounds {
        node.server.apply(&pods);
        let is_stopping = rand::random_bool(0.4);
        if is_stopping {
            check(&node);
            // A forced deletion leaves only the checkpoint.
            let how = if rand::random_bool(0.5) { "--wait=false" } else { "--force" };
            node.kubectl(&format!("delete pod a b c {how}"));
        }
        std::thread::sleep(Duration::from_millis(rand::random_range(0..400)));
        node.server.kill9();
        node.server.start_again();
        // Some pods are deleted before they have started.
        if !is_stopping && rand::random_bool(0.7) {
            check(&node);
        }
        clean_up(&node);
        assert_eq!(leaked(&node.server, &before), [""; 0], "round {round}");
        println!("{round} kills, nothing leaked");
    }
}

#[test]
#[ignore = "waits for the grace period of 30 s"]
fn the_slices_of_a_driver_that_is_gone_are_deleted() {
    let mut node = Node::start();
    let [_stays, crashes, leaves] =
        ["stays", "crashes", "leaves"].map(|name| Driver::start(&node, name, "v1", Behaviour::Proper));
    assert_eventually!(60, "registration", {
        let names = std::fs::read_to_string(node.server.data_dir().join("agent/dra-drivers.json")).unwrap_or_default();
        if names.matches("example.org").count() == 3 { Ok(()) } else { Err(names) }
    });
    node.server.kill9();
    drop(leaves);
    std::fs::remove_file(node.path("kubelet/plugins_registry/leaves.sock")).unwrap();
    node.server.start_again();
    node.pod("p", "crashes");
    node.output("p");
    drop(crashes);
    node.shows("resourceslices", "{.items[*].metadata.name}", "stays");
}

struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
#[ignore = "needs upstream's test driver in DRA_TEST_DRIVER"]
fn upstreams_test_driver_publishes_and_prepares_devices() {
    let (node, name) = (Node::start(), "test-driver.cdi.k8s.io");
    std::fs::create_dir_all(node.path("kubelet/plugins").join(name)).unwrap();
    let mut command = node.server.host.command(std::env::var("DRA_TEST_DRIVER").unwrap());
    command.args(["kubelet-plugin", "--node-name=n1", "--num-devices=2", "--kubeconfig"]).arg(node.server.kubeconfig());
    for (flag, path) in
        [("plugin-registration-path", "kubelet/plugins_registry"), ("datadir", "kubelet/plugins"), ("cdi-dir", "cdi")]
    {
        command.arg(format!("--{flag}={}", node.path(path).display()));
    }
    let _driver = Process(command.stdout(Stdio::null()).spawn().unwrap());
    node.offer("test", name);
    // The driver turns the parameters into variables with the prefix `user_`.
    let mut claim = two_devices("test");
    claim["devices"]["config"] = json!([{"opaque": {"driver": name, "parameters": {"mode": "fast"}}}]);
    node.create("ResourceClaimTemplate", "configured", json!({"spec": claim}));
    let printing = json!({"name": "c", "image": "shell:1", "command": ["sh", "-c", "echo $user_mode"], "resources": {"claims": [{"name": "c"}]}});
    let claims = json!([{"name": "c", "resourceClaimTemplateName": "configured"}]);
    // Each needs both devices, so they run in turn.
    for pod in PODS {
        node.create("Pod", pod, json!({"restartPolicy": "Never", "resourceClaims": claims, "containers": [printing]}));
    }
    assert_eq!(PODS.map(|pod| node.output(pod)), ["fast"; 3]);
    node.shows("resourceclaims", "{.items}", "[]");
    assert_eq!(std::fs::read_dir(node.path("cdi")).unwrap().count(), 0);
}
