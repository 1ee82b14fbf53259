//! Which applications are not ready. Only pods on ready nodes count, because the status of a workload may still be the snapshot's.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use coracle_apimachinery::client::resource::{PODS, REPLICA_SETS, REPLICATION_CONTROLLERS, STATEFUL_SETS};
use coracle_apimachinery::volume::claim_names;
use coracle_apimachinery::{conditions, json};
use coracle_volume_operations::record::Claim;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde::Deserialize;

use super::machines::Machine;
use crate::cli::client::Client;

/// Each application that is not ready, with the reason.
pub(super) type Unready = BTreeMap<String, String>;

/// An object that keeps a number of pods running.
#[derive(Deserialize)]
struct Set {
    metadata: ObjectMeta,
    spec: SetSpec,
}

#[derive(Deserialize)]
struct SetSpec {
    replicas: usize,
}

struct Replicas {
    application: String,
    wanted: usize,
    ready: usize,
    obstacle: Option<String>,
}

#[derive(Default)]
struct Census<'a> {
    machines: &'a [Machine],
    unrestored: &'a [Claim],
    /// The applications that use one of those claims.
    blocked: BTreeSet<String>,
    /// By uid.
    sets: HashMap<String, Replicas>,
    unready: Unready,
}

/// Also returns whether there are some, and each of them uses a claim that is `unrestored`.
pub(super) fn unready(client: &Client, machines: &[Machine], unrestored: &[Claim]) -> anyhow::Result<(Unready, bool)> {
    let mut census = Census { machines, unrestored, ..Census::default() };
    let kinds = [
        (&REPLICA_SETS, "ReplicaSet"),
        (&STATEFUL_SETS, "StatefulSet"),
        (&REPLICATION_CONTROLLERS, "ReplicationController"),
    ];
    for (resource, kind) in kinds {
        client.scan(&resource.collection(""), &mut |object| {
            census.add_set(kind, json::from_slice(object)?);
            Ok(())
        })?;
    }
    client.scan(&PODS.collection(""), &mut |object| {
        census.add_pod(&json::from_slice(object)?);
        Ok(())
    })?;
    Ok(census.finish())
}

impl Census<'_> {
    fn add_set(&mut self, kind: &str, Set { metadata, spec }: Set) {
        let wanted = if metadata.deletion_timestamp.is_some() { 0 } else { spec.replicas };
        let replicas = Replicas { application: application(kind, &metadata), wanted, ready: 0, obstacle: None };
        self.sets.insert(metadata.uid.unwrap_or_default(), replicas);
    }

    fn add_pod(&mut self, pod: &Pod) {
        let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
        if matches!(phase, Some("Succeeded" | "Failed")) {
            return;
        }
        let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
        let machine = self.machines.iter().find(|machine| Some(machine.name.as_str()) == node);
        let obstacle = match (node, machine) {
            (Some(node), None) => Some(format!("its node {node} was deleted")),
            (_, Some(Machine { name, is_unseen: true, .. })) => Some(format!("its node {name} has not reported")),
            (_, Some(Machine { name, is_ready: false, .. })) => Some(format!("its node {name} is not ready")),
            _ => obstacle(pod),
        };
        let owner = controller(&pod.metadata);
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let is_blocked =
            claim_names(pod).any(|name| self.unrestored.iter().any(|it| it.namespace == namespace && it.name == name));
        if let Some(set) = owner.and_then(|owner| self.sets.get_mut(&owner.uid)) {
            self.blocked.extend(is_blocked.then(|| set.application.clone()));
            set.ready += usize::from(obstacle.is_none());
            set.obstacle = obstacle.or(set.obstacle.take());
            return;
        }
        let is_needed = match owner.map(|owner| owner.kind.as_str()) {
            Some("Job") => false,
            // They serve only their own node.
            Some("DaemonSet" | "Node") => machine.is_some_and(|machine| machine.is_ready),
            _ => pod.metadata.deletion_timestamp.is_none(),
        };
        if is_needed && let Some(obstacle) = obstacle {
            self.blocked.extend(is_blocked.then(|| application("Pod", &pod.metadata)));
            self.unready.insert(application("Pod", &pod.metadata), obstacle);
        }
    }

    fn finish(mut self) -> (Unready, bool) {
        for Replicas { application, wanted, ready, obstacle } in self.sets.into_values() {
            if ready < wanted {
                let obstacle = obstacle.as_deref().unwrap_or("a pod is missing");
                self.unready.insert(application, format!("{ready} of {wanted} pods are ready; {obstacle}"));
            }
        }
        let is_blocked = !self.unready.is_empty() && self.unready.keys().all(|name| self.blocked.contains(name));
        (self.unready, is_blocked)
    }
}

fn controller(metadata: &ObjectMeta) -> Option<&OwnerReference> {
    metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))
}

/// The name of an object's controller, or else its own.
fn application(kind: &str, metadata: &ObjectMeta) -> String {
    let own = (kind, metadata.name.as_deref().unwrap_or_default());
    let (kind, name) = controller(metadata).map_or(own, |owner| (owner.kind.as_str(), owner.name.as_str()));
    format!("{kind} {}/{name}", metadata.namespace.as_deref().unwrap_or_default())
}

/// Why a pod that does not wait for its node is not ready.
fn obstacle(pod: &Pod) -> Option<String> {
    let Some(status) = &pod.status else { return Some("it has not started".to_owned()) };
    if pod.metadata.deletion_timestamp.is_some() {
        return Some("it is being deleted".to_owned());
    }
    if conditions::is_true(&status.conditions, "Ready") {
        return None;
    }
    let containers = status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
    let mut waiting = containers.filter_map(|container| container.state.as_ref()?.waiting.as_ref());
    let of_container = waiting.find_map(|waiting| waiting.message.as_ref().or(waiting.reason.as_ref()));
    let mut failed = status.conditions.iter().flatten().filter(|condition| condition.status == "False");
    let message = of_container.or_else(|| failed.find_map(|condition| condition.message.as_ref()));
    Some(message.map_or("it has not started", String::as_str).to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn metadata(name: &str, owner: &str) -> Value {
        let owners = owner.split_once('/').map(
            |(kind, name)| json!([{"apiVersion": "v1", "kind": kind, "name": name, "uid": name, "controller": true}]),
        );
        json!({"namespace": "shop", "name": name, "uid": name, "ownerReferences": owners})
    }

    #[test]
    fn a_ready_pod_counts_only_on_a_node_that_has_reported() {
        let machine = |name: &str, is_ready: bool| Machine {
            name: name.into(),
            is_ready,
            is_unseen: !is_ready,
            ..Machine::default()
        };
        let machines = [machine("new", true), machine("old", false)];
        let mut census = Census { machines: &machines, ..Census::default() };
        for (name, owner, replicas) in [("web-1", "Deployment/web", 2), ("api-1", "Deployment/api", 1), ("idle", "", 0)]
        {
            let set = json!({"metadata": metadata(name, owner), "spec": {"replicas": replicas}});
            census.add_set("ReplicaSet", serde_json::from_value(set).unwrap());
        }
        for (owner, node) in [
            ("ReplicaSet/web-1", "old"),
            ("ReplicaSet/web-1", "new"),
            ("ReplicaSet/api-1", "old"),
            ("ReplicaSet/api-1", "new"),
            ("DaemonSet/logs", "old"),
            ("Job/report", "old"),
            ("Cluster/db", "gone"),
        ] {
            let status = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
            let spec = json!({"nodeName": node, "containers": []});
            let pod = json!({"metadata": metadata("pod", owner), "spec": spec, "status": status});
            census.add_pod(&serde_json::from_value(pod).unwrap());
        }
        let lines = Vec::from_iter(census.finish().0.into_iter().map(|(name, why)| format!("{name}: {why}")));
        let expected = [
            "Cluster shop/db: its node gone was deleted",
            "Deployment shop/web: 1 of 2 pods are ready; its node old has not reported",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn the_applications_are_blocked_only_if_each_unready_one_lacks_a_volume() {
        let unrestored = [Claim { namespace: "shop".into(), name: "db".into() }];
        for (claims, expected) in [(&["db"][..], true), (&["db", "media"], false), (&[], false)] {
            let mut census = Census { unrestored: &unrestored, ..Census::default() };
            for name in claims {
                let spec =
                    json!({"containers": [], "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": name}}]});
                census.add_pod(&serde_json::from_value(json!({"metadata": metadata(name, ""), "spec": spec})).unwrap());
            }
            assert_eq!(census.finish().1, expected, "{claims:?}");
        }
    }
}
