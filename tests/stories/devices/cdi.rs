//! CDI devices, with a specification shaped like a GPU vendor's.

use std::fs;

use serde_json::json;

use super::fake::{Behaviour, Plugin};
use super::{ALLOWED, Node};
use crate::assert_eventually;

/// Like a vendor's hook, it finds the container's root through the state, and needs the library to be mounted there.
const LINK_LIBRARY: &str = r#"bundle=$(sed 's/.*"bundle":"\([^"]*\)".*/\1/')
root=$(sed 's/.*"root":{"path":"\([^"]*\)".*/\1/' "$bundle/config.json")
grep -q driver "$root/lib/libgpu.so.1" && ln -s libgpu.so.1 "$root/lib/libgpu.so""#;

#[test]
fn a_cdi_device_brings_its_nodes_libraries_and_hooks() {
    let node = Node::start();
    let hook = |stage: &str, script: &str| json!({"hookName": stage, "path": "/bin/sh", "args": ["sh", "-c", script], "env": ["PATH=/usr/bin:/bin"]});
    let note = |stage: &str| hook(stage, &format!("echo {stage} >> {}", node.path("stages").display()));
    fs::write(node.path("libgpu.so.1"), "driver\n").unwrap();
    let scratch =
        json!({"type": "tmpfs", "hostPath": "tmpfs", "containerPath": "/scratch", "options": ["noexec", "size=2m"]});
    let edits = json!({
        "env": ["GPU=0"],
        "additionalGids": [44],
        "deviceNodes": [
            {"path": "/dev/gpu0", "hostPath": node.make_device("gpu0", 3)},
            {"path": "/dev/gpu/control", "type": "c", "major": 60, "minor": 4, "fileMode": 0o640, "uid": 0, "gid": 44},
        ],
        "mounts": [{"hostPath": node.path("libgpu.so.1"), "containerPath": "/lib/libgpu.so.1", "options": ["ro", "nosuid", "nodev", "bind"]}, scratch],
        "hooks": [
            hook("createContainer", LINK_LIBRARY), hook("createContainer", r#"grep -q '"pid":1,'"#),
            hook("startContainer", "echo started > /dev/shm/hook"),
            note("poststop"), note("poststart"), note("createRuntime"), note("prestart"),
        ],
    });
    let broken = json!({"hooks": [hook("createContainer", "echo the driver is too old >&2; exit 3")]});
    let devices = json!([{"name": "0", "containerEdits": edits}, {"name": "broken", "containerEdits": broken}]);
    fs::create_dir(node.path("cdi")).unwrap();
    let spec = json!({"cdiVersion": "0.7.0", "kind": "fake.io/gpu", "devices": devices});
    fs::write(node.path("cdi/gpu.yaml"), serde_yaml::to_string(&spec).unwrap()).unwrap();
    let _plugins = ["0", "broken", "unknown"].map(|name| {
        let mut container = Node::container("c", json!({format!("fake.io/gpu-{name}"): 1}), "$GPU");
        container["securityContext"] =
            json!({"runAsUser": 7, "readOnlyRootFilesystem": true, "allowPrivilegeEscalation": false});
        node.pod_with(&format!("gpu-{name}"), json!({"containers": [container]}));
        Plugin::start(&node, &format!("gpu-{name}"), &[&format!("fake.io/gpu={name}")], Behaviour::Proper)
    });

    assert_eq!(node.output("gpu-0"), "0");
    let facts =
        node.exec("gpu-0", "cat /lib/libgpu.so /dev/shm/hook; id -G; stat -c '%t:%T %a %u' /dev/gpu0 /dev/gpu/control");
    assert_eq!(facts, "driver\nstarted\n0 44\n3c:3 660 7\n3c:4 640 0");
    assert!(node.exec("gpu-0", "cat /dev/gpu/control").ends_with(ALLOWED));
    assert!(node.exec("gpu-0", "grep libgpu /proc/mounts").contains(" ro,nosuid,nodev,"));
    let scratch = node.exec("gpu-0", "echo > /scratch/file && grep /scratch /proc/mounts");
    assert!(scratch.contains("tmpfs rw,noexec,") && scratch.contains("size=2048k"), "{scratch}");
    node.has_event("CDI hook \"/bin/sh\": exit status: 3: the driver is too old");
    node.has_event("unresolvable CDI device fake.io/gpu=unknown");
    node.kubectl("delete pod gpu-0");
    assert_eventually!(60, "all stages", {
        let stages = fs::read_to_string(node.path("stages")).unwrap();
        if stages == "prestart\ncreateRuntime\npoststart\npoststop\n" { Ok(()) } else { Err(stages) }
    });
}
