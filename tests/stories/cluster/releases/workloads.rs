//! Workloads of each kind, and all that would show that one has rolled out or restarted.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::super::hosts::Cluster;
use super::served::{items, pod};
use crate::assert_eventually;
use crate::harness::container_of;

/// Creates a Deployment, a DaemonSet, a StatefulSet and a Job, each named `KIND-STAGE`, and waits for their pods.
pub fn create(cluster: &Cluster, stage: &str) {
    let workload = |group: &str, kind: &str, mut spec: Value, pod_spec: Value| {
        let name = format!("{}-{stage}", kind.to_lowercase());
        spec["template"] = json!({"metadata": {"labels": {"app": name}}, "spec": pod(&name, pod_spec)["spec"]});
        add_changed_types(&mut spec["template"]["spec"]);
        if group == "apps" {
            spec["selector"] = json!({"matchLabels": {"app": name}});
        }
        json!({"apiVersion": format!("{group}/v1"), "kind": kind, "metadata": {"name": name}, "spec": spec})
    };
    let mut job = workload("batch", "Job", json!({}), json!({"restartPolicy": "Never"}));
    job["spec"]["template"]["spec"]["containers"][0]["command"] = json!(["/bin/true"]);
    let all = [
        workload("apps", "Deployment", json!({"replicas": 2}), json!({})),
        workload("apps", "DaemonSet", json!({}), json!({"nodeSelector": {"kubernetes.io/hostname": "a1"}})),
        workload("apps", "StatefulSet", json!({"serviceName": "none"}), json!({})),
        job,
    ];
    cluster.apply(0, &json!({"apiVersion": "v1", "kind": "List", "items": all}).to_string());
    for kind in ["deployment", "daemonset", "statefulset"] {
        wait_for_rollout(cluster, &format!("{kind}/{kind}-{stage}"));
    }
    cluster.kubectl(0, &["wait", "--for=condition=Complete", &format!("job/job-{stage}"), "--timeout=300s"]).unwrap();
}

/// Adds parts whose types or defaults differ between the versions, and a policy that makes any change of a limit a restart.
fn add_changed_types(spec: &mut Value) {
    spec["volumes"] = json!([{"name": "empty"}, {"name": "roots", "configMap": {"name": "kube-root-ca.crt"}}]);
    spec["resources"] = json!({"limits": {"memory": "256Mi"}});
    let container = &mut spec["containers"][0];
    container["volumeMounts"] =
        json!([{"name": "empty", "mountPath": "/empty"}, {"name": "roots", "mountPath": "/roots"}]);
    container["resources"] = json!({"requests": {"cpu": "10m", "memory": "8Mi"}, "limits": {"cpu": "500m"}});
    if spec["restartPolicy"].is_null() {
        let restart = |resource| json!({"resourceName": resource, "restartPolicy": "RestartContainer"});
        spec["containers"][0]["resizePolicy"] = json!(["cpu", "memory"].map(restart));
    }
}

pub fn wait_for_rollout(cluster: &Cluster, workload: &str) {
    cluster.kubectl(0, &["rollout", "status", workload, "--timeout=300s"]).unwrap();
}

/// The workloads, revisions and pods of the namespace `default`, by kind and name.
pub struct Inventory(BTreeMap<String, String>);

impl Inventory {
    pub fn of(cluster: &Cluster) -> Inventory {
        let kinds = "deployments,replicasets,daemonsets,statefulsets,controllerrevisions,jobs,pods";
        let text =
            assert_eventually!(60, "the workloads are listed", cluster.kubectl(0, &["get", kinds, "-o", "json"]));
        let list: Value = serde_json::from_str(&text).unwrap();
        let entry = |object: &Value| {
            let (metadata, status) = (&object["metadata"], &object["status"]);
            let (uid, container) = (metadata["uid"].as_str().unwrap(), &status["containerStatuses"][0]);
            let identity = json!({
                "uid": uid,
                "generation": metadata["generation"],
                "deletionTimestamp": metadata["deletionTimestamp"],
                "revision": [object["revision"], status["currentRevision"], status["updateRevision"]],
                "collisionCount": status["collisionCount"],
                "completionTime": status["completionTime"],
                "phase": status["phase"],
                "containerID": container["containerID"],
                "restartCount": container["restartCount"],
                "process": (status["phase"] == "Running").then(|| container_of(uid).ok()),
            });
            let name = format!("{}/{}", object["kind"].as_str().unwrap(), metadata["name"].as_str().unwrap());
            (name, identity.to_string())
        };
        Inventory(items(&list, "items").iter().map(entry).collect())
    }

    /// Checks that nothing has changed, and takes over the new objects, whose names must contain `added`.
    pub fn advance(&mut self, cluster: &Cluster, when: &str, added: Option<&str>) {
        let now = Inventory::of(cluster);
        let changed = self.0.iter().filter(|(name, before)| now.0.get(*name) != Some(*before));
        let changed = changed.map(|(name, before)| format!("{name}\n  was {before}\n  is  {:?}", now.0.get(name)));
        let is_known = |name: &str| self.0.contains_key(name) || added.is_some_and(|part| name.contains(part));
        let new = now.0.keys().filter(|name| !is_known(name)).map(|name| format!("{name} is new"));
        let problems: Vec<String> = changed.chain(new).collect();
        assert!(problems.is_empty(), "{when}:\n{}", problems.join("\n"));
        *self = now;
    }

    /// The names of ReplicaSets and ControllerRevisions.
    pub fn revisions(&self) -> Vec<&String> {
        self.0
            .keys()
            .filter(|name| name.starts_with("ReplicaSet/") || name.starts_with("ControllerRevision/"))
            .collect()
    }
}
