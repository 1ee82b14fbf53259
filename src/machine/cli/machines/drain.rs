//! Empties a node through the eviction API, as `kubectl drain` does. A server need not have kubectl.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use coracle_apimachinery::client::resource::PODS;
use http::Method;
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use super::POLL_INTERVAL;
use super::cluster::{ELECTION_TIMEOUT, retry};
use crate::cli::client::{Client, Refused};

/// A pod that has to leave the node.
pub struct Evictee {
    namespace: String,
    name: String,
    uid: String,
    has_controller: bool,
    is_terminating: bool,
}

impl Evictee {
    /// `None` for a pod that has finished or that belongs to its node.
    fn of(pod: Pod) -> Option<Self> {
        let meta = pod.metadata;
        let controller = meta.owner_references.iter().flatten().find(|owner| owner.controller == Some(true));
        let phase = pod.status.and_then(|status| status.phase);
        let belongs_to_node = controller.is_some_and(|owner| matches!(owner.kind.as_str(), "DaemonSet" | "Node"));
        if belongs_to_node || matches!(phase.as_deref(), Some("Succeeded" | "Failed")) {
            return None;
        }
        Some(Self {
            has_controller: controller.is_some(),
            is_terminating: meta.deletion_timestamp.is_some(),
            namespace: meta.namespace?,
            name: meta.name?,
            uid: meta.uid?,
        })
    }

    fn key(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    fn evict(&self, client: &Client) -> anyhow::Result<()> {
        let Self { namespace, name, uid, .. } = self;
        let eviction = json!({
            "apiVersion": "policy/v1", "kind": "Eviction",
            "metadata": {"namespace": namespace, "name": name},
            "deleteOptions": {"preconditions": {"uid": uid}},
        });
        client.send(Method::POST, &format!("{}/{name}/eviction", PODS.collection(namespace)), &eviction).map(drop)
    }
}

/// The path that lists the pods of a node.
pub fn pods_path(node: &str) -> String {
    format!("{}?fieldSelector=spec.nodeName%3D{node}", PODS.collection(""))
}

pub fn evictees(client: &Client, node: &str) -> anyhow::Result<Vec<Evictee>> {
    let mut found = Vec::new();
    client.scan(&pods_path(node), &mut |bytes| {
        found.extend(Evictee::of(coracle_apimachinery::json::from_slice(bytes)?));
        Ok(())
    })?;
    Ok(found)
}

pub fn require_controllers(pods: &[Evictee]) -> anyhow::Result<()> {
    let lost: Vec<_> = pods.iter().filter(|pod| !pod.has_controller && !pod.is_terminating).map(Evictee::key).collect();
    ensure!(
        lost.is_empty(),
        "no controller would replace these pods; delete them, or add --force: {}",
        lost.join(", ")
    );
    Ok(())
}

pub fn cordon(client: &Client, node: &str) -> anyhow::Result<()> {
    let patch = json!({"spec": {"unschedulable": true}});
    let path = format!("/api/v1/nodes/{node}");
    retry(ELECTION_TIMEOUT, || client.send(Method::PATCH, &path, &patch)).map(drop).context("cordon the node")
}

/// Evicts the pods that the node has now; one that tolerates the cordon may return. Only a kubelet ends a terminating pod, so
/// without one an accepted eviction suffices.
pub fn run(
    client: &Client,
    node: &str,
    has_kubelet: bool,
    timeout: Duration,
    report: &dyn Fn(&str),
) -> anyhow::Result<()> {
    let begin = Instant::now();
    let list = || retry(timeout.saturating_sub(begin.elapsed()), || evictees(client, node)).context("list the pods");
    let uids: Vec<String> = list()?.into_iter().map(|pod| pod.uid).collect();
    let mut reported = Vec::new();
    loop {
        let mut obstacles = Vec::new();
        for pod in list()?.iter().filter(|pod| uids.contains(&pod.uid)) {
            let outcome = if pod.is_terminating { Ok(()) } else { pod.evict(client) };
            match outcome {
                Ok(()) if has_kubelet => obstacles.push(format!("pod {} is terminating", pod.key())),
                Ok(()) => {}
                Err(error) if matches!(error.downcast_ref(), Some(Refused { code: 404, .. })) => {}
                Err(error) => obstacles.push(format!("pod {}: {error:#}", pod.key())),
            }
        }
        if obstacles.is_empty() {
            return Ok(());
        }
        ensure!(begin.elapsed() < timeout, "pods are left after --timeout:\n{}", obstacles.join("\n"));
        for obstacle in obstacles.iter().filter(|obstacle| !reported.contains(*obstacle)) {
            report(obstacle);
        }
        reported = obstacles;
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn evictee(owner: Option<&str>, phase: &str) -> Option<Evictee> {
        let owner =
            owner.map(|kind| json!({"apiVersion": "v1", "kind": kind, "name": "o", "uid": "1", "controller": true}));
        let metadata = json!({"namespace": "shop", "name": "a", "uid": "2", "ownerReferences": Vec::from_iter(owner)});
        Evictee::of(serde_json::from_value(json!({"metadata": metadata, "status": {"phase": phase}})).unwrap())
    }

    #[test]
    fn pods_of_the_node_stay_and_pods_without_a_controller_need_force() {
        assert!(evictee(Some("DaemonSet"), "Running").is_none());
        assert!(evictee(Some("Node"), "Running").is_none());
        assert!(evictee(None, "Succeeded").is_none());
        require_controllers(&[evictee(Some("ReplicaSet"), "Running").unwrap()]).unwrap();
        let error = require_controllers(&[evictee(None, "Running").unwrap()]).unwrap_err();
        assert!(error.to_string().ends_with("--force: shop/a"), "{error}");
    }
}
