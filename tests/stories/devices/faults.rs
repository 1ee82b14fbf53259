//! kill -9 while devices are allocated and released.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::json;

use super::Node;
use super::fake::{Behaviour, Plugin};
use crate::environment::number;
use crate::leaks::{footprint, leaked};

const PODS: [&str; 3] = ["a", "b", "c"];

/// Every round needs every device, so one that has leaked keeps a pod from starting.
#[test]
#[ignore = "minutes: DEVICE_ROUNDS rounds, 50 by default"]
fn killed_at_any_moment_an_agent_neither_leaks_a_device_nor_gives_it_out_twice() {
    let rounds: u32 = number("DEVICE_ROUNDS", 50);
    let mut node = Node::start();
    let devices = PODS.map(|name| {
        let edits = json!({
            "deviceNodes": [{"path": "/dev/gpu", "type": "c", "major": 60, "minor": 9}],
            "mounts": [{"hostPath": "/bin/busybox", "containerPath": "/lib/driver"}],
            "hooks": [{"hookName": "createContainer", "path": "/bin/true"}],
        });
        json!({"name": name, "containerEdits": edits})
    });
    let spec = json!({"cdiVersion": "0.6.0", "kind": "fake.io/gpu", "devices": devices});
    coracle_common::files::write(&node.path("cdi/gpu.json"), spec.to_string().as_bytes(), 0o600).unwrap();
    let ids = PODS.map(|name| format!("fake.io/gpu={name}"));
    let plugin = Plugin::start(&node, "gpu", &ids.each_ref().map(String::as_str), Behaviour::Proper);
    for minor in 0..3 {
        node.make_device(&format!("by-id/usb-{minor}"), minor);
    }
    let container = Node::container("c", json!({"fake.io/gpu": 1, "coracle.io/stick": 1}), "$IDS $DEVICE_STICK");
    let pods = PODS.map(|name| json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {"containers": [container]}}));
    let pods = json!({"apiVersion": "v1", "kind": "List", "items": pods}).to_string();
    let check = |node: &Node| {
        let outputs = PODS.map(|name| node.output(name));
        assert_eq!(outputs.iter().flat_map(|line| line.split(' ')).collect::<BTreeSet<_>>().len(), 6, "{outputs:?}");
    };
    let clean_up = |node: &Node| node.kubectl("delete pod a b c --ignore-not-found --timeout=120s");
    let mut before = footprint(&node.server);
    node.server.apply(&pods);
    check(&node);
    clean_up(&node);
    // What is made once and kept, such as folders, does not count.
    before.extend(leaked(&node.server, &before));
    for round in 1..=rounds {
        node.server.apply(&pods);
        let stopping = rand::random_bool(0.4);
        if stopping {
            check(&node);
            node.kubectl("delete pod a b c --wait=false");
        }
        std::thread::sleep(Duration::from_millis(rand::random_range(0..600)));
        node.server.kill9();
        node.server.start_again();
        plugin.register();
        if !stopping {
            check(&node);
        }
        clean_up(&node);
        assert_eq!(leaked(&node.server, &before), [""; 0], "round {round}");
        println!("{round} kills, nothing leaked");
    }
}
