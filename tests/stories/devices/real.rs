//! Plug-ins of others, deployed by their own manifests. `tests/run devices` builds them into `DEVICE_PLUGINS`.

use std::path::PathBuf;

use serde_json::{Value, json};

use super::Node;
use crate::image::ImageFiles;

/// Applies a plug-in's manifest with a local image, and with the test's folders in place of the machine's.
fn deploy(node: &Node, name: &str, change: impl FnOnce(&mut Value)) {
    let program = PathBuf::from(std::env::var_os("DEVICE_PLUGINS").expect("tests/run devices sets it")).join(name);
    let config = json!({"Entrypoint": [program]});
    let files = ImageFiles::shell(&node.server, name, &[]);
    files.copy(program.to_str().unwrap()).open_folder("/tmp").import(&node.server, "plugin:1", config);
    let manifest = std::fs::read_to_string(program.with_extension("yaml")).unwrap();
    let manifest = manifest
        .replace(" path: /var/lib/kubelet", &format!(" path: {}", node.path("kubelet").display()))
        .replace(" path: /var/run/cdi", &format!(" path: {}", node.path("cdi").display()));
    let mut manifest: Value = serde_yaml::from_str(&manifest).unwrap();
    let container = &mut manifest["spec"]["template"]["spec"]["containers"][0];
    container["image"] = json!("plugin:1");
    // The default would be created in the machine's `/dev`, which both mount.
    container["terminationMessagePath"] = json!("/message");
    change(container);
    node.server.apply(&manifest.to_string());
}

#[test]
#[ignore = "needs Go: tests/run devices"]
fn generic_device_plugin_registers_again_after_a_restart() {
    let mut node = Node::start();
    deploy(&node, "generic-device-plugin", |container| {
        let device = "{name: camera, groups: [{count: 2, paths: [{path: /dev/full, mountPath: /dev/camera}]}]}";
        container["args"].as_array_mut().unwrap().extend([
            json!("--device"),
            json!(device),
            json!("--domain=generic.io"),
        ]);
    });
    node.offers("generic.io/camera", "2/2");
    node.pod("first", json!({"generic.io/camera": 1}), "`stat -c %t:%T /dev/camera`");
    assert_eq!(node.output("first"), "1:7");
    node.server.kill9();
    node.server.start_again();
    node.pod("second", json!({"generic.io/camera": 1}), "`stat -c %t:%T /dev/camera`");
    assert_eq!(node.output("second"), "1:7");
    node.shows("pod/first", "{.status.containerStatuses[0].restartCount}", "0");
    node.kubectl("delete -n kube-system daemonset generic-device-plugin");
    node.offers("generic.io/camera", "0/2");
}

#[test]
#[ignore = "needs Go: tests/run devices"]
fn upstreams_sample_plugin_hands_out_cdi_devices() {
    // It has the machine's `/tmp/ID` mounted, which the runtime creates.
    let created: Vec<_> =
        ["/tmp/Dev-1", "/tmp/Dev-2"].into_iter().filter(|path| !PathBuf::from(path).exists()).collect();
    let mut node = Node::start();
    deploy(&node, "sample-device-plugin", |container| {
        container["env"].as_array_mut().unwrap().push(json!({"name": "CDI_ENABLED", "value": "1"}));
    });
    node.offers("example.com/resource", "2/2");
    let output = "$CDI_DEVICE `stat -c %F /tmp/$CDI_DEVICE`";
    node.pod("first", json!({"example.com/resource": 1}), output);
    assert_eq!(node.output("first"), "CDI-Dev-1 block special file");
    node.server.kill9();
    node.server.start_again();
    node.pod("second", json!({"example.com/resource": 1}), output);
    assert_eq!(node.output("second"), "CDI-Dev-2 block special file");
    drop(node);
    created.into_iter().for_each(|path| std::fs::remove_dir(path).unwrap());
}
