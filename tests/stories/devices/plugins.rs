//! The device plug-in and pod resources APIs.

use coracle_kubelet::devices::messages::RegisterRequest;
use coracle_kubelet::devices::pod_resources::{
    AllocatableResponse, ContainerDevices, GetRequest, GetResponse, ListResponse,
};
use serde_json::json;

use super::fake::{Behaviour, Plugin};
use super::{ALLOWED, DENIED, Node};
use crate::assert_eventually;

fn ids(devices: &[ContainerDevices]) -> String {
    devices.iter().map(|device| device.device_ids.concat()).collect()
}

#[test]
fn allocations_follow_health_and_survive_restarts() {
    let mut node = Node::start();
    let plugin = Plugin::start(&node, "gpu", &["a", "b", "c", "d"], Behaviour::Proper);
    plugin.list(&["a", "b", "c"], &["d"]);
    node.offers("fake.io/gpu", "3/4");
    let gpus = |count: u32| json!({"fake.io/gpu": count});
    let mut init = Node::container("init", gpus(1), "");
    init["command"] = json!(["true"]);
    node.pod_with("first", json!({"initContainers": [init], "containers": [Node::container("c", gpus(2), "$IDS")]}));
    assert_eq!(node.output("first"), "c,b");
    assert_eq!(plugin.take_calls(), ["Allocate c", "Allocate c,b", "PreStart c", "PreStart c,b"]);
    assert!(node.exec("first", "cat /dev/fake-b").ends_with(ALLOWED));
    assert!(node.exec("first", "echo > /dev/fake-b").ends_with(DENIED), "only reading was granted");

    node.server.kill9();
    node.server.start_again();
    let socket = node.path("kubelet/device-plugins/fake.io-gpu.sock");
    assert_eventually!(60, "the signal to register again", (!socket.exists()).then_some(()).ok_or(String::new()));
    node.pod("second", gpus(1), "$IDS");
    node.has_event("no device plug-in for fake.io/gpu is registered");
    plugin.register();
    assert_eq!(node.output("second"), "a");
    plugin.take_calls();
    node.server.kubectl_try(&["exec", "first", "--", "touch", "/exit"]).ok();
    node.shows("pod/first", "{.status.containerStatuses[0].restartCount}", "1");
    assert_eq!((node.output("first"), plugin.take_calls()), ("c,b".to_owned(), vec!["PreStart c,b".to_owned()]));

    let listed: ListResponse = plugin.pod_resources("List", &()).unwrap();
    let first = listed.pods.iter().find(|pod| pod.name == "first").unwrap();
    assert_eq!((first.containers.len(), ids(&first.containers[0].devices).as_str()), (1, "cb"));
    let get = |name: &str| {
        plugin
            .pod_resources::<GetResponse>("Get", &GetRequest { name: name.to_owned(), namespace: "default".to_owned() })
    };
    assert_eq!(ids(&get("second").unwrap().pod.unwrap().containers[0].devices), "a");
    assert!(get("third").unwrap_err().contains("NotFound"));
    assert_eq!(
        ids(&plugin.pod_resources::<AllocatableResponse>("GetAllocatableResources", &()).unwrap().devices),
        "abc"
    );

    node.pod("third", gpus(2), "$IDS");
    node.kubectl("delete pod first --force");
    assert_eq!(node.output("third"), "b,c");
}

#[test]
fn a_broken_plug_in_fails_only_its_own_pods() {
    let node = Node::start();
    let broken = [
        ("hangs", Behaviour::Hangs),
        ("fails", Behaviour::Fails),
        ("relative", Behaviour::RelativePath),
        ("garbage", Behaviour::NoProtobuf),
        ("proper", Behaviour::Proper),
    ];
    let [hangs, _fails, _relative, _garbage, proper] = broken.map(|(name, behaviour)| {
        let plugin = Plugin::start(&node, name, &["a"], behaviour);
        node.pod(name, json!({format!("fake.io/{name}"): 1}), "$IDS");
        plugin
    });
    assert_eventually!(120, "the call that hangs", hangs.take_calls().pop().ok_or(String::new()));
    assert_eq!(node.output("proper"), "a");
    node.has_event("fake.io/fails at fake.io-fails.sock: Allocate: rpc error: code = Internal desc = the firmware");
    node.has_event("fake.io/relative at fake.io-relative.sock: invalid response to Allocate: path \"lib\"");
    node.has_event("fake.io/garbage at fake.io-garbage.sock: Allocate: failed to decode");
    node.kubectl("delete pod hangs fails");

    for (version, endpoint, name, expected) in [
        ("v1alpha", "a.sock", "fake.io/a", "expected v1beta1"),
        ("v1beta1", "a.sock", "cpu", "resource name is invalid"),
        ("v1beta1", "../a.sock", "fake.io/a", "endpoint is invalid"),
        ("v1beta1", "fake.io-proper.sock", "coracle.io/stick", "--device offers this resource"),
    ] {
        let request =
            RegisterRequest { version: version.into(), endpoint: endpoint.into(), resource_name: name.into() };
        assert!(proper.send(&request).unwrap_err().contains(expected), "{expected}");
    }

    drop(proper);
    node.offers("fake.io/proper", "0/1");
    node.has_event("Device plug-in fake.io/proper at fake.io-proper.sock is disconnected");
    assert_eq!(node.exec("proper", "echo $IDS"), "a");
    let _repaired = Plugin::start(&node, "relative", &["b"], Behaviour::Proper);
    assert_eq!(node.output("relative"), "b");
}
