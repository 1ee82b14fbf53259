//! Plug-ins of others. `tests/run devices` builds them into `DEVICE_PLUGINS`.

use std::path::PathBuf;

use serde_json::json;

use super::Node;
use crate::image::ImageFiles;

const SOCKETS: &str = "/var/lib/kubelet/device-plugins";

/// Runs a plug-in in a privileged DaemonSet, with the test's folders where it expects the kubelet's and those of CDI.
fn deploy(node: &Node, name: &str, arguments: &[&str], environment: &[(&str, &str)]) {
    let program = PathBuf::from(std::env::var_os("DEVICE_PLUGINS").expect("tests/run devices sets it")).join(name);
    let config = json!({"Entrypoint": [program]});
    let files = ImageFiles::shell(&node.server, name, &[]);
    files.copy(program.to_str().unwrap()).open_folder("/tmp").import(&node.server, "plugin:1", config);
    let folders = [
        ("sockets", node.path("kubelet/device-plugins"), SOCKETS),
        ("cdi", node.path("cdi"), "/var/run/cdi"),
        ("dev", PathBuf::from("/dev"), "/dev"),
    ];
    let volumes = folders.each_ref().map(|(name, path, _)| json!({"name": name, "hostPath": {"path": path}}));
    let mounts = folders.each_ref().map(|(name, _, path)| json!({"name": name, "mountPath": path}));
    let variables: Vec<_> = environment.iter().map(|(name, value)| json!({"name": name, "value": value})).collect();
    let container = json!({
        "name": "plugin",
        "image": "plugin:1",
        "args": arguments,
        "env": variables,
        "securityContext": {"privileged": true},
        // The default would be created in the machine's `/dev`.
        "terminationMessagePath": "/message",
        "volumeMounts": mounts,
    });
    let labels = json!({"app": name});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container], "volumes": volumes}});
    let daemon_set = json!({
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": {"name": name, "namespace": "kube-system"},
        "spec": {"selector": {"matchLabels": labels}, "template": template},
    });
    node.server.apply(&daemon_set.to_string());
}

#[test]
#[ignore = "needs Go: tests/run devices"]
fn generic_device_plugin_registers_again_after_a_restart() {
    let mut node = Node::start();
    let device = "{name: camera, groups: [{count: 2, paths: [{path: /dev/full, mountPath: /dev/camera}]}]}";
    deploy(&node, "generic-device-plugin", &["--device", device, "--domain=generic.io"], &[]);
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
    deploy(&node, "sample-device-plugin", &[], &[("PLUGIN_SOCK_DIR", SOCKETS), ("CDI_ENABLED", "1")]);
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
