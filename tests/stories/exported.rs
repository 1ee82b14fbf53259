//! Objects as `kubectl get -o yaml` prints them in k3s.

use crate::harness::Server;

const VOLUME: &str = "
apiVersion: v1
kind: PersistentVolume
metadata: {name: pvc-old, annotations: {pv.kubernetes.io/provisioned-by: rancher.io/local-path}}
spec:
  accessModes: [ReadWriteOnce]
  capacity: {storage: 1Gi}
  claimRef: {namespace: default, name: data, uid: old, resourceVersion: '7'}
  hostPath: {path: /nonexistent/pvc-old_default_data}
  persistentVolumeReclaimPolicy: Delete
  storageClassName: local-path
status: {phase: Bound}
";

const OTHERS: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data, uid: old, resourceVersion: '9', annotations: {pv.kubernetes.io/bind-completed: 'yes'}}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}, storageClassName: local-path, volumeName: pvc-old}
---
apiVersion: v1
kind: Service
metadata: {name: web, finalizers: [service.kubernetes.io/load-balancer-cleanup]}
spec: {type: LoadBalancer, ports: [{port: 8080}]}
---
apiVersion: v1
kind: Node
metadata: {name: old, finalizers: [wrangler.cattle.io/node]}
spec: {providerID: 'k3s://old'}
";

#[test]
fn exported_volumes_bind_again_and_the_finalizers_of_k3s_block_no_deletion() {
    let server = Server::start(&["--disable-agent"]);
    let wait = |object: &str, path: &str, value: &str| {
        server.kubectl(&["wait", object, &format!("--for=jsonpath={{{path}}}={value}"), "--timeout=60s"]);
    };
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, VOLUME).unwrap();
    server.kubectl(&["create", "-f", file.path().to_str().unwrap()]);
    wait("pv/pvc-old", ".status.phase", "Available");
    server.apply(OTHERS);
    wait("pvc/data", ".status.phase", "Bound");
    server.apply(VOLUME);
    wait("pv/pvc-old", ".spec.claimRef.uid", &server.kubectl(&["get", "pvc/data", "-o=jsonpath={.metadata.uid}"]));
    wait("pvc/data", ".status.phase", "Bound");
    for object in ["service/web", "node/old"] {
        server.kubectl(&["delete", object, "--timeout=60s"]);
    }
}
