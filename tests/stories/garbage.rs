//! Owner references: orphans, and references that cross namespaces.

use serde_json::json;

use crate::harness::Server;

#[test]
fn an_object_of_another_namespace_is_orphaned_but_blocks_no_deletion() {
    let server = Server::start(&[]);
    for policy in ["foreground", "orphan"] {
        let uid = server.kubectl(&["create", "configmap", policy, "-o=jsonpath={.metadata.uid}"]);
        let owner =
            json!({"apiVersion": "v1", "kind": "ConfigMap", "name": policy, "uid": uid, "blockOwnerDeletion": true});
        let metadata = json!({"name": policy, "namespace": "kube-public", "ownerReferences": [owner],
            "finalizers": ["example.com/a"]});
        server.apply(&json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata}).to_string());
        server.kubectl(&["delete", "configmap", policy, &format!("--cascade={policy}"), "--timeout=90s"]);
    }
    let fields = "-o=jsonpath={.metadata.ownerReferences[*].name}{.metadata.deletionTimestamp}";
    assert_eq!(server.kubectl(&["get", "configmap", "orphan", "--namespace=kube-public", fields]), "");
}

/// Another revision would replace the pods, also after a restore by Velero, which drops owner references.
#[test]
fn a_recreated_set_adopts_its_orphaned_revision() {
    let server = Server::start(&[]);
    for (kind, name) in [("StatefulSet", "db"), ("DaemonSet", "agent")] {
        let pod = json!({"nodeSelector": {"absent": "true"}, "containers": [{"name": "a", "image": "a"}]});
        let spec = json!({"selector": {"matchLabels": {"app": name}},
            "template": {"metadata": {"labels": {"app": name}}, "spec": pod}});
        let set = json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name}, "spec": spec});
        let create = || {
            server.apply(&set.to_string());
            server.kubectl(&["wait", kind, name, "--for=jsonpath={.status.observedGeneration}=1", "--timeout=90s"]);
            let fields = "-o=jsonpath={.items[*].metadata.name} {.items[*].metadata.ownerReferences[*].name}";
            server.kubectl(&["get", "controllerrevisions", &format!("--selector=app={name}"), fields])
        };
        let revisions = create();
        server.kubectl(&["delete", kind, name, "--cascade=orphan", "--timeout=90s"]);
        assert_eq!(create(), revisions);
    }
}
