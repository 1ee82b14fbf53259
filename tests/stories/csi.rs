//! Volumes of a CSI driver. The driver is `tests/csi`, in a pod; the stories play its external attacher and resizer.

use std::fs;
use std::path::PathBuf;

use serde_json::{Value, json};

use crate::assert_eventually;
use crate::cluster::failover::watchdog::Watchdog;
use crate::harness::{Server, build_go_program};
use crate::image::ImageFiles;

const PROGRAM: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/csi");
const CLAIM: &str = "persistentVolumeClaim: {claimName: data}";
const INLINE: &str =
    "csi: {driver: disks, nodePublishSecretRef: {name: key}, fsType: xfs, readOnly: true, volumeAttributes: {size: s}}";

const OBJECTS: &str = "
apiVersion: v1
kind: List
items:
- {apiVersion: v1, kind: Secret, metadata: {name: key}, stringData: {password: hush}}
- apiVersion: storage.k8s.io/v1
  kind: CSIDriver
  metadata: {name: disks}
  spec: {podInfoOnMount: true, requiresRepublish: true, tokenRequests: [{audience: vault}], volumeLifecycleModes: [Persistent, Ephemeral]}
- apiVersion: v1
  kind: PersistentVolume
  metadata: {name: pv}
  spec:
    accessModes: [ReadWriteOnce]
    capacity: {storage: 1Gi}
    mountOptions: [noatime]
    csi: {driver: disks, volumeHandle: disk-1, fsType: ext4, volumeAttributes: {tier: gold},
      nodeStageSecretRef: {name: key, namespace: default}, nodePublishSecretRef: {name: key, namespace: default},
      nodeExpandSecretRef: {name: key, namespace: default}}
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: data}
  spec: {accessModes: [ReadWriteOnce], storageClassName: '', resources: {requests: {storage: 1Gi}}}
";

/// A server with the driver `disks`. `dir` holds the kubelet's root folder and the driver's data.
struct Node {
    server: Server,
    dir: tempfile::TempDir,
}

impl Node {
    fn start() -> Node {
        Node::with(&[])
    }

    fn with(flags: &[&str]) -> Node {
        build_go_program("tests/csi", PROGRAM);
        let dir = tempfile::tempdir().unwrap();
        let root = format!("--kubelet-root-dir={}/kubelet", dir.path().display());
        let server = Server::start(&[&[root.as_str()], flags].concat());
        ImageFiles::shell(&server, "csi", &["sh", "sleep"]).copy(PROGRAM).import(
            &server,
            "csi:1",
            json!({"Env": ["PATH=/bin"]}),
        );
        assert_eventually!(60, "the service account", server.kubectl_try(&["get", "sa/default"]));
        server.apply(OBJECTS);
        let node = Node { server, dir };
        node.start_driver("disks");
        node
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// With the node's `/dev`, as real drivers have it; nothing is written there.
    fn start_driver(&self, name: &str) {
        let (root, data) = (self.path("kubelet"), self.path(name));
        self.server.apply(&format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec: {{
              containers: [{{name: c, image: 'csi:1', command: [{PROGRAM:?}, {name}, {root:?}, /data], securityContext: {{privileged: true}},
                terminationMessagePath: /message,
                volumeMounts: [{{name: root, mountPath: {root:?}, mountPropagation: Bidirectional}}, {{name: data, mountPath: /data}},
                  {{name: dev, mountPath: /dev}}, {{name: root, mountPath: /private}}, {{name: data, mountPath: /private/plugins}}]}}],
              volumes: [{{name: dev, hostPath: {{path: /dev}}}},
                {{name: root, hostPath: {{path: {root:?}}}}}, {{name: data, hostPath: {{path: {data:?}, type: DirectoryOrCreate}}}}]}}"
        ));
        self.shows("csinode/n1", &format!(".spec.drivers[?(@.name=='{name}')].nodeID"), "machine-1");
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
        assert!(!mounts.contains(&format!("{}/plugins ", root.display())), "a private mount has reached the node");
    }

    /// A pod that appends its name to `sub/log` of a volume, which only its `fsGroup` allows.
    fn pod(&self, name: &str, node: &str, volume: &str) {
        self.server.apply(&format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec: {{
              nodeName: {node}, terminationGracePeriodSeconds: 1, securityContext: {{runAsUser: 7, fsGroup: 8}}, volumes: [{{name: v, {volume}}}],
              containers: [{{name: c, image: 'csi:1', command: [sh, -c, 'echo {name} >> /v/log; sleep 9999'],
                volumeMounts: [{{name: v, mountPath: /v, subPath: sub}}]}}]}}"
        ));
    }

    fn kubectl(&self, line: &str) -> String {
        self.server.kubectl(&line.split(' ').collect::<Vec<_>>())
    }

    fn set_status(&self, object: &str, status: Value) {
        self.kubectl(&format!("patch {object} --subresource=status --type=merge -p {}", json!({"status": status})));
    }

    fn shows(&self, object: &str, field: &str, expected: &str) {
        self.server.wait_for_field(object, &format!("{{{field}}}"), expected);
    }

    fn has_event(&self, text: &str) {
        assert_eventually!(120, text, {
            let events = self.kubectl("get events");
            if events.contains(text) { Ok(()) } else { Err(events) }
        });
    }

    fn disk_holds(&self, expected: &str) {
        assert_eventually!(120, expected, {
            let found = fs::read_to_string(self.path("disks/disk-1/sub/log")).unwrap_or_default();
            if found == expected { Ok(()) } else { Err(format!("{found}\n{}", self.kubectl("get events"))) }
        });
    }

    fn attach_to(&self, node: &str) {
        self.shows("volumeattachments", ".items[*].spec.nodeName", node);
        let status = json!({"attached": true, "attachmentMetadata": {"lun": "3"}});
        self.set_status(&self.kubectl("get volumeattachments -oname"), status);
    }

    /// The requests that `disks` has received.
    fn calls(&self, method: &str) -> Vec<Value> {
        let calls = fs::read_to_string(self.path("disks/calls")).unwrap();
        calls.lines().filter_map(|line| serde_json::from_str(line.strip_prefix(method)?).ok()).collect()
    }
}

#[test]
fn a_disk_follows_its_pods_through_restarts_of_agent_and_driver() {
    let mut node = Node::start();
    node.shows("node/n1", ".metadata.labels.rack", "r1");
    node.shows("csinode/n1", ".spec.drivers[0].allocatable.count", "7");
    node.pod("a", "n1", CLAIM);
    node.shows("node/n1", ".status.volumesInUse[*]", "kubernetes.io/csi/disks^disk-1");
    assert!(node.calls("NodeStageVolume").is_empty(), "not attached yet");
    node.attach_to("n1");
    node.disk_holds("a\n");
    node.pod("b", "n1", CLAIM);
    node.disk_holds("a\nb\n");
    let [stage] = &node.calls("NodeStageVolume")[..] else { panic!("not staged once") };
    assert_eq!([&stage["secrets"]["password"], &stage["publish_context"]["lun"]], ["hush", "3"]);
    assert_eq!(
        stage["volume_capability"]["AccessType"]["Mount"],
        json!({"fs_type": "ext4", "mount_flags": ["noatime"]})
    );
    let context = &node.calls("NodePublishVolume")[0]["volume_context"];
    assert_eq!(context["csi.storage.k8s.io/pod.name"], "a");
    assert_eq!([&context["tier"], &node.calls("NodePublishVolume")[0]["secrets"]["password"]], ["gold", "hush"]);
    assert!(context["csi.storage.k8s.io/serviceAccount.tokens"].as_str().unwrap().starts_with("{\"vault\":"));

    // A new agent finds the volume, republishes it and finishes its expansion.
    node.kubectl(r#"patch pv/pv -p {"spec":{"capacity":{"storage":"2Gi"}}}"#);
    node.set_status("pvc/data", json!({"allocatedResourceStatuses": {"storage": "NodeResizePending"}}));
    node.server.kill9();
    node.server.start_again();
    node.shows("pvc/data", ".status.capacity.storage", "2Gi");
    assert_eq!(node.calls("NodeExpandVolume")[0]["capacity_range"]["required_bytes"], 2_u64 << 30);
    assert_eq!(node.calls("NodeExpandVolume")[0]["secrets"]["password"], "hush");
    assert!(node.calls("NodePublishVolume").len() > 2);
    node.kubectl("delete pod/a --timeout=120s");
    assert!(node.calls("NodeUnstageVolume").is_empty(), "b uses it");

    // Its last pod is removed by force while the driver is away: it stays attached until it is unmounted.
    node.kubectl("delete pod/disks");
    fs::remove_file(node.path("kubelet/plugins_registry/disks.sock")).unwrap();
    node.shows("csinode/n1", ".spec.drivers[*].name", "");
    node.kubectl("delete pod/b --force");
    node.server.kill9();
    node.server.start_again();
    node.server.apply("apiVersion: v1\nkind: Node\nmetadata: {name: n2}");
    node.pod("c", "n2", CLAIM);
    node.has_event("Multi-Attach error");
    node.shows("volumeattachments", ".items[*].spec.nodeName", "n1");
    node.start_driver("disks");
    node.attach_to("n2");
    assert_eventually!(60, "only the driver's pod has a folder", {
        let count = fs::read_dir(node.path("kubelet/pods")).unwrap().count();
        if count == 1 { Ok(()) } else { Err(count.to_string()) }
    });

    // That node dies with the disk mounted.
    node.set_status("node/n2", json!({"volumesInUse": ["kubernetes.io/csi/disks^disk-1"]}));
    node.kubectl("delete pod/c --force");
    node.pod("d", "n1", CLAIM);
    node.kubectl("taint node n2 node.kubernetes.io/out-of-service:NoExecute");
    node.attach_to("n1");
    node.disk_holds("a\nb\nd\n");
}

#[test]
fn a_driver_may_receive_its_tokens_among_the_secrets() {
    const TOKENS: &str = "csi.storage.k8s.io/serviceAccount.tokens";
    let node = Node::start();
    node.kubectl(r#"patch csidriver/disks -p {"spec":{"serviceAccountTokenInSecrets":true}}"#);
    node.pod("a", "n1", INLINE);
    let call =
        assert_eventually!(120, "the volume is published", node.calls("NodePublishVolume").pop().ok_or(String::new()));
    assert!(call["secrets"][TOKENS].as_str().unwrap().starts_with("{\"vault\":"));
    assert_eq!((&call["secrets"]["password"], &call["volume_context"][TOKENS]), (&json!("hush"), &Value::Null));
}

#[test]
fn an_installer_finds_the_root_folder_in_the_process_list() {
    let mut server = Server::start(&[]);
    let wanted = format!("kubelet\0--root-dir={}\0", server.data_dir().join("agent/kubelet").display());
    let count = || {
        let lines =
            fs::read_dir("/proc").unwrap().filter_map(|entry| fs::read(entry.ok()?.path().join("cmdline")).ok());
        lines.filter(|line| line == wanted.as_bytes()).count()
    };
    assert_eventually!(60, "the service account", server.kubectl_try(&["get", "sa/default"]));
    for (name, host_pid, expected) in [("plain", false, 0), ("first", true, 1), ("second", true, 1)] {
        server.apply(&format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}
spec: {{hostPID: {host_pid}, containers: [{{name: c, image: coracle.local/hello}}]}}"
        ));
        server.kubectl(&["wait", "--for=condition=Ready", "--timeout=120s", "pod", name]);
        assert_eq!(count(), expected, "beside pod {name}");
    }
    server.kill9();
    assert_eventually!(
        60,
        "its end with the agent",
        if count() == 0 { Ok(()) } else { Err("it still runs".to_owned()) }
    );
    server.start_again();
    assert_eventually!(60, "its return", if count() == 1 { Ok(()) } else { Err("it does not run".to_owned()) });
}

#[test]
fn a_faulty_driver_delays_only_its_own_pods_and_loses_no_data() {
    let mut node = Node::start();
    node.start_driver("other");
    node.pod("unaffected", "n1", "csi: {driver: other}");
    node.has_event("volume mode \"Ephemeral\" not supported by driver other");

    fs::write(node.path("disks/hang-NodePublishVolume"), "").unwrap();
    node.pod("waiting", "n1", INLINE);
    let publish = assert_eventually!(120, "the call", node.calls("NodePublishVolume").pop().ok_or(String::new()));
    assert_eq!(publish["secrets"]["password"], "hush");
    let fs_type = &publish["volume_capability"]["AccessType"]["Mount"]["fs_type"];
    assert_eq!(json!([fs_type, publish["readonly"], publish["volume_context"]["size"]]), json!(["xfs", true, "s"]));
    node.kubectl("delete pod/waiting --wait=false");
    node.server.apply("apiVersion: storage.k8s.io/v1\nkind: CSIDriver\nmetadata: {name: other}\nspec: {volumeLifecycleModes: [Ephemeral]}");
    node.shows("pod/unaffected", ".status.phase", "Running");
    assert!(node.calls("NodeUnpublishVolume").is_empty(), "it must not overtake the call that hangs");
    fs::remove_file(node.path("disks/hang-NodePublishVolume")).unwrap();
    node.kubectl("wait --for=delete pod/waiting --timeout=120s");

    // The driver reports success and leaves the disk mounted.
    node.pod("a", "n1", CLAIM);
    node.attach_to("n1");
    node.disk_holds("a\n");
    fs::write(node.path("disks/skip-NodeUnpublishVolume"), "").unwrap();
    node.kubectl("delete pod/a --wait=false");
    node.has_event("resource busy");
    let output = node.server.uninstall();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    node.disk_holds("a\n");
    assert!(!fs::read_to_string("/proc/self/mounts").unwrap().contains(node.dir.path().to_str().unwrap()));
}

#[test]
fn a_block_volume_is_a_device_at_any_path() {
    let node = Node::start();
    node.kubectl("delete pvc/data pv/pv");
    let block = OBJECTS.replace("mountOptions: [noatime]", "volumeMode: Block");
    node.server.apply(&block.replace("storageClassName", "volumeMode: Block, storageClassName"));
    let containers = [("a", "/dev/disk"), ("b", "/opt/disk")].map(|(name, path)| {
        json!({
            "name": name, "image": "csi:1", "command": ["sh", "-c", format!("test -c {path} && echo > {path}")],
            "volumeDevices": [{"name": "v", "devicePath": path}],
        })
    });
    let spec = format!("{{restartPolicy: Never, containers: {}, volumes: [{{name: v, {CLAIM}}}]}}", json!(containers));
    node.server.apply(&format!("apiVersion: v1\nkind: Pod\nmetadata: {{name: raw}}\nspec: {spec}"));
    node.attach_to("n1");
    node.shows("pod/raw", ".status.phase", "Succeeded");
    node.shows("volumeattachments", ".items[*].spec.nodeName", "");
}

#[test]
fn volumes_are_published_together_and_unstaged_after_their_pod_has_gone() {
    let mut node = Node::start();
    let [hang, skip] = ["disks/hang-NodePublishVolume", "disks/skip-NodeUnstageVolume"].map(|name| node.path(name));
    fs::write(&hang, "").and_then(|()| fs::write(&skip, "")).unwrap();
    node.server.apply(&format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: two}}\nspec: {{
          terminationGracePeriodSeconds: 1, volumes: [{{name: a, {INLINE}}}, {{name: b, {CLAIM}}}],
          containers: [{{name: c, image: coracle.local/hello, volumeMounts: [{{name: a, mountPath: /a}}, {{name: b, mountPath: /b}}]}}]}}"
    ));
    node.attach_to("n1");
    assert_eventually!(60, "both calls", node.calls("NodePublishVolume").get(1).map(drop).ok_or(String::new()));
    fs::remove_file(hang).unwrap();
    node.shows("pod/two", ".status.phase", "Running");
    node.kubectl("delete pod/two --timeout=60s");
    node.has_event("UnmountDevice failed");
    node.shows("node/n1", ".status.volumesInUse[*]", "kubernetes.io/csi/disks^disk-1");
    node.server.kill9();
    fs::remove_file(skip).unwrap();
    node.server.start_again();
    node.shows("volumeattachments", ".items[*].spec.nodeName", "");
    assert!(!fs::read_to_string("/proc/self/mounts").unwrap().contains(node.path("kubelet/plugins").to_str().unwrap()));
}

#[test]
fn the_watchdog_runs_until_the_volume_of_a_fenced_pod_is_unstaged() {
    let folder = tempfile::tempdir().unwrap();
    let device = folder.path().join("watchdog");
    let watchdog = Watchdog::new(device.clone(), || {});
    let node = Node::with(&[&format!("--fence-watchdog={}", device.display())]);
    let skip = node.path("disks/skip-NodeUnstageVolume");
    let run_once = |is_fenced: bool, volume: &str| {
        node.server.apply(&format!(
            "apiVersion: apps/v1\nkind: StatefulSet\nmetadata: {{name: db}}\nspec: {{selector: {{matchLabels: {{app: db}}}}, template: {{
              metadata: {{labels: {{app: db}}, annotations: {{coracle.io/fence: '{is_fenced}'}}}},
              spec: {{volumes: [{{name: v, {volume}}}],
                containers: [{{name: c, image: coracle.local/hello, volumeMounts: [{{name: v, mountPath: /v}}]}}]}}}}}}"
        ));
        if volume == CLAIM {
            node.attach_to("n1");
        }
        node.shows("pod/db-0", ".status.phase", "Running");
        assert_eq!(watchdog.runs(), is_fenced);
        node.kubectl("delete statefulset/db --cascade=foreground --timeout=60s");
    };
    let stops = || assert_eventually!(120, "the watchdog stops", (!watchdog.runs()).then_some(()).ok_or(String::new()));

    fs::write(&skip, "").unwrap();
    run_once(true, CLAIM);
    assert_eventually!(60, "two retries", node.calls("NodeUnstageVolume").get(2).map(drop).ok_or(String::new()));
    assert!(watchdog.runs());
    fs::remove_file(&skip).unwrap();
    stops();
    node.shows("volumeattachments", ".items[*].spec.nodeName", "");

    // The volume of another pod does not count.
    fs::write(&skip, "").unwrap();
    run_once(false, CLAIM);
    run_once(true, "emptyDir: {}");
    stops();

    // Unless the fenced pod has taken it over.
    run_once(true, CLAIM);
    let calls = node.calls("NodeUnstageVolume").len();
    assert_eventually!(60, "retries", node.calls("NodeUnstageVolume").get(calls + 1).map(drop).ok_or(String::new()));
    assert!(watchdog.runs());
    fs::remove_file(&skip).unwrap();
    stops();
    assert_eq!(watchdog.resets(), 0);
}
