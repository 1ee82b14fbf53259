//! Data that outlives pods and servers: the storage class `local-path`, and what else pods mount.

use std::path::PathBuf;

use serde_json::{Value, json};

use crate::assert_eventually;
use crate::harness::{Server, binary};
use crate::image::ImageFiles;

/// An image with a shell, `shell:1`.
pub fn import_shell(server: &Server) {
    let files = ImageFiles::shell(server, "shell", &["sh", "cat", "echo", "sleep", "sync", "id", "stat"]);
    files.import(server, "shell:1", json!({"Env": ["PATH=/bin"]}));
}

const DATABASE: &str = "
apiVersion: v1
kind: Service
metadata: {name: db}
spec: {clusterIP: None, selector: {app: db}, ports: [{port: 5432}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      securityContext: {runAsUser: 999, runAsGroup: 999, fsGroup: 999}
      containers:
      - name: db
        image: shell:1
        command: [sh, -c, 'echo start >> /var/lib/data/log; sleep 1000000']
        volumeMounts: [{name: data, mountPath: /var/lib/data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
";

/// Folders of the storage class on the node.
fn folders(server: &Server) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(server.data_dir().join("storage"));
    entries.into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

#[test]
fn a_database_keeps_its_data_until_its_claim_is_deleted() {
    let mut server = Server::start(&[]);
    import_shell(&server);
    server.apply(DATABASE);
    let ready = |server: &Server| server.kubectl(&["rollout", "status", "statefulset/db", "--timeout=90s"]);
    ready(&server);
    let file = "/var/lib/data/precious";
    server.kubectl(&["exec", "db-0", "--", "sh", "-c", &format!("echo kept > {file}; sync")]);
    let volume = server.kubectl(&["get", "pvc", "data-db-0", "-o", "jsonpath={.spec.volumeName}"]);
    let folder = server.data_dir().join("storage").join(format!("{volume}_default_data-db-0"));
    assert_eq!(folders(&server), [folder.as_path()]);

    let replace_pod = |server: &Server| {
        server.kubectl(&["delete", "pod", "db-0"]);
        ready(server);
        assert_eq!(server.kubectl(&["exec", "db-0", "--", "cat", file]), "kept");
    };
    replace_pod(&server);
    server.kill9();
    server.start_again();
    assert_eventually!(60, "the pod is reached again", server.kubectl_try(&["exec", "db-0", "--", "cat", file]));
    replace_pod(&server);

    let request = |size: &str, outcome: &str| {
        let patch = json!({"spec": {"resources": {"requests": {"storage": size}}}}).to_string();
        server.kubectl(&["patch", "pvc", "data-db-0", "-p", &patch]);
        server.kubectl(&["wait", "pvc/data-db-0", &format!("--for=jsonpath={outcome}"), "--timeout=60s"]);
        let shown = "jsonpath={.status.capacity.storage} {.status.conditions[?(@.reason==\"Infeasible\")].type}";
        server.kubectl(&["get", "pvc", "data-db-0", "-o", shown]).trim().to_owned()
    };
    let infeasible = "{.status.allocatedResourceStatuses.storage}=ControllerResizeInfeasible";
    assert_eq!(request("900Pi", infeasible), "1Gi ControllerResizeError");
    assert_eq!(request("2Gi", "{.status.capacity.storage}=2Gi"), "2Gi");

    server.kubectl(&["delete", "statefulset", "db"]);
    server.kubectl(&["wait", "pod/db-0", "--for=delete", "--timeout=60s"]);
    assert!(folder.join("precious").exists(), "a claim outlives its StatefulSet");

    let shows = |exists: bool, mebibytes: Option<u64>| {
        assert_eventually!(60, "the node reports the volume without a pod", {
            let list: Value = serde_json::from_str(&server.coracle(&["volume", "ls", "-o", "json"])).unwrap();
            let row = &list["volumes"][0];
            let is_shown = row["exists"] == exists && row["used"].as_u64().map(|bytes| bytes >> 20) == mebibytes;
            if is_shown { Ok(()) } else { Err(row.to_string()) }
        });
    };
    std::fs::write(folder.join("large"), vec![1; 3 << 20]).unwrap();
    shows(true, Some(3));
    let away = server.data_dir().join("away");
    std::fs::rename(&folder, &away).unwrap();
    shows(false, None);
    server.wait_for_status("pvc default/data-db-0 has no data");
    std::fs::rename(&away, &folder).unwrap();

    server.kubectl(&["delete", "pvc", "data-db-0"]);
    server.kubectl(&["wait", &format!("pv/{volume}"), "--for=delete", "--timeout=60s"]);
    assert_eq!(folders(&server), [folder.with_file_name(".deleted")]);
}

#[test]
fn a_volume_that_a_pod_brings_along_goes_with_it() {
    let server = Server::start(&[]);
    server.apply(
        "
apiVersion: v1
kind: Pod
metadata: {name: p}
spec:
  containers:
  - {name: c, image: coracle.local/hello, args: [sleep, '1000000'], volumeMounts: [{name: scratch, mountPath: /scratch}]}
  volumes:
  - name: scratch
    ephemeral:
      volumeClaimTemplate:
        spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
",
    );
    server.kubectl(&["wait", "pod/p", "--for=condition=Ready", "--timeout=60s"]);
    assert_eq!(folders(&server).len(), 1);
    server.kubectl(&["delete", "pod", "p", "--grace-period=1"]);
    assert_eventually!(60, "claim, volume and folder are gone", {
        let left = server.kubectl(&["get", "pvc,pv", "-o", "name"]);
        if left.is_empty() && folders(&server).is_empty() {
            Ok(())
        } else {
            Err(format!("{left} {:?}", folders(&server)))
        }
    });
}

#[test]
fn the_files_of_an_image_are_a_volume_that_nobody_changes() {
    let server = Server::start(&[]);
    import_shell(&server);
    server.apply(
        "
apiVersion: v1
kind: Pod
metadata: {name: p}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: c
    image: shell:1
    command: [sh, -c, 'echo x > /files/bin/new || echo refused; sleep 1000000']
    volumeMounts: [{name: files, mountPath: /files}]
  volumes: [{name: files, image: {reference: 'shell:1', pullPolicy: IfNotPresent}}]
",
    );
    server.kubectl(&["wait", "pod/p", "--for=condition=Ready", "--timeout=60s"]);
    assert_eventually!(60, "the container has tried to write", {
        let log = server.kubectl(&["logs", "p"]);
        if log.contains("refused") { Ok(()) } else { Err(log) }
    });
    server.kubectl(&["exec", "p", "--", "/files/bin/busybox", "true"]);
    server.kubectl(&["delete", "pod", "p"]);
    let mounts = std::fs::read_to_string("/proc/mounts").unwrap();
    let left =
        |line: &&str| line.contains("kubernetes.io~image") && line.contains(&*server.data_dir().to_string_lossy());
    assert_eq!(mounts.lines().find(left), None);
}

#[test]
fn what_keeps_a_volume_from_a_pod_is_an_event() {
    let server = Server::start(&[]);
    server.apply(
        "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: shared}
spec: {accessModes: [ReadWriteMany], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: shares}
spec:
  containers: [{name: c, image: coracle.local/hello, volumeMounts: [{name: v, mountPath: /v}]}]
  volumes: [{name: v, persistentVolumeClaim: {claimName: shared}}]
---
apiVersion: v1
kind: Pod
metadata: {name: files}
spec:
  containers: [{name: c, image: coracle.local/hello, volumeMounts: [{name: v, mountPath: /v}]}]
  volumes: [{name: v, nfs: {server: 127.0.0.1, path: /export}}]
",
    );
    for (name, expected) in [
        ("shared", "NodePath only supports ReadWriteOnce"),
        ("files", "connect to the NFS server 127.0.0.1:2049: Connection refused"),
    ] {
        let selector = format!("involvedObject.name={name}");
        assert_eventually!(60, expected, {
            let template = "jsonpath={.items[*].message}";
            let messages = server.kubectl(&["get", "events", "--field-selector", &selector, "-o", template]);
            if messages.contains(expected) { Ok(()) } else { Err(messages) }
        });
    }
    for expected in ["pod default/files does not start: ", "pvc default/shared has no volume: "] {
        assert_eventually!(60, "coracle status says it, too", {
            let mut status = server.host.command(binary());
            let status = status.args(["status", "--data-dir"]).arg(server.data_dir()).output().unwrap();
            let text = String::from_utf8_lossy(&status.stdout).into_owned();
            if !status.status.success() && text.contains(expected) { Ok(()) } else { Err(text) }
        });
    }
}

pub(crate) const WITH_OPTIONS: &str = "
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: guarded}
provisioner: rancher.io/local-path
volumeBindingMode: WaitForFirstConsumer
mountOptions: ['ro,noexec', nosuid, nodev, noatime, discard]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: guarded}
spec: {storageClassName: guarded, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: user}
spec:
  volumes: [{name: v, persistentVolumeClaim: {claimName: guarded}}]
  containers:
  - name: c
    image: coracle.local/hello
    volumeMounts: [{name: v, mountPath: /whole}, {name: v, mountPath: /part, subPath: .}]
";

#[test]
fn mount_options_apply_in_the_container_or_are_reported() {
    let server = Server::start(&[]);
    assert_eventually!(60, "the pod is admitted", server.apply_try(WITH_OPTIONS));
    server.kubectl(&["wait", "pod/user", "--for=condition=Ready", "--timeout=90s"]);
    let mounts = server.kubectl(&["exec", "user", "--", "cat", "/proc/self/mountinfo"]);
    for point in ["/whole", "/part"] {
        assert!(mounts.contains(&format!(" {point} ro,nosuid,nodev,noexec,noatime ")), "{mounts}");
    }
    let warning = || {
        let events = server.kubectl_try(&["get", "events", "--field-selector=reason=MountOptionIgnored"])?;
        if events.contains(r#"["discard"]"#) { Ok(()) } else { Err(events) }
    };
    assert_eventually!(60, "the option of a file system is reported", warning());
    server.apply(&WITH_OPTIONS.replace("name: user", "name: other").replace("subPath: .", "subPath: absent"));
    let refused = "--for=jsonpath={.status.containerStatuses[0].state.waiting.reason}=CreateContainerConfigError";
    server.kubectl(&["wait", "pod/other", refused, "--timeout=90s"]);
    assert!(!folders(&server)[0].join("absent").exists());
}

const CONFIGURED: &str = r#"
apiVersion: v1
kind: List
items:
- apiVersion: v1
  kind: ConfigMap
  metadata: {name: local-path-config, namespace: kube-system}
  data: {config.json: '{"nodePathMap": [{"node": "n1", "paths": ["DISKS/hdd", "DISKS/ssd"]}]}'}
- apiVersion: storage.k8s.io/v1
  kind: StorageClass
  metadata: {name: ssd, annotations: {defaultVolumeType: local}}
  provisioner: rancher.io/local-path
  volumeBindingMode: WaitForFirstConsumer
  parameters: {nodePath: DISKS/ssd, pathPattern: '{{ .PVC.Namespace }}/{{ .PVC.Name }}/'}
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: data}
  spec: {storageClassName: ssd, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
- apiVersion: v1
  kind: Pod
  metadata: {name: user}
  spec:
    terminationGracePeriodSeconds: 1
    volumes: [{name: a, persistentVolumeClaim: {claimName: data}}, {name: b, emptyDir: {medium: Memory}}]
    containers: [{name: c, image: coracle.local/hello, volumeMounts: [{name: a, mountPath: /a}, {name: b, mountPath: /b}]}]
"#;

#[test]
fn a_backup_tool_restores_into_a_volume_on_the_disk_that_its_class_names() {
    let disks = tempfile::tempdir().unwrap();
    let server = Server::start(&[]);
    let objects = CONFIGURED.replace("DISKS", disks.path().to_str().unwrap());
    assert_eventually!(60, "the pod is admitted", server.apply_try(&objects));
    server.kubectl(&["wait", "pod/user", "--for=condition=Ready", "--timeout=90s"]);
    let uid = server.kubectl(&["get", "pod/user", "-ojsonpath={.metadata.uid}"]);
    let volume = server.kubectl(&["get", "pvc/data", "-ojsonpath={.spec.volumeName}"]);
    let views = server.data_dir().join("agent/kubelet/pods").join(uid);
    for (view, file) in [(&*format!("local-volume/{volume}"), "/a/file"), ("empty-dir/b", "/b/file")] {
        std::fs::write(views.join(format!("volumes/kubernetes.io~{view}/file")), view).unwrap();
        assert_eq!(server.kubectl(&["exec", "user", "--", "cat", file]), view);
        let point = format!(" {}/volumes/kubernetes.io~{view} ", views.display());
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
        assert!(mounts.lines().any(|line| line.contains(&point) && line.contains(" shared:")), "{point} is private");
    }
    server.kubectl(&["delete", "pod/user", "--timeout=60s"]);
    let folder = disks.path().join("ssd/default/data");
    assert!(folder.join("file").exists() && !views.exists());
    server.kubectl(&["delete", "pvc/data"]);
    server.kubectl(&["wait", &format!("pv/{volume}"), "--for=delete", "--timeout=60s"]);
    assert!(!folder.exists());
}
