//! Owner references that cross namespaces.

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
