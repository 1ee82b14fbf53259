//! The pods of this machine that were Ready before the switch, and whether they are again.

use std::path::PathBuf;

use coracle_apimachinery::client::{ApiResult, Client};
use coracle_apimachinery::conditions::is_true_json;
use coracle_apimachinery::json::{items, text, text_at};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A pod that was Ready under k3s.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReadyPod {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    /// A stored status stays Ready while its containers are down, so only a status with other IDs counts.
    containers: Vec<String>,
    /// Bytes of its processes, for a pod that a built-in component may replace.
    pub memory: u64,
}

/// What has become of a [`ReadyPod`].
#[derive(Debug, PartialEq, Eq)]
pub enum State {
    Ready,
    /// With the reason.
    Waiting(String),
    Gone,
}

impl ReadyPod {
    /// `None` unless the pod is Ready and meant to keep running.
    pub fn of(pod: &Value) -> Option<ReadyPod> {
        let field = |name| text(&pod["metadata"], name).to_owned();
        let lasts = pod["spec"]["restartPolicy"] == "Always" && field("deletionTimestamp").is_empty();
        (lasts && is_true_json(pod, "Ready")).then(|| ReadyPod {
            namespace: field("namespace"),
            name: field("name"),
            uid: field("uid"),
            containers: container_ids(pod).map(str::to_owned).collect(),
            memory: 0,
        })
    }

    /// Whether it may belong to one of k3s's packaged components.
    pub fn is_system(&self) -> bool {
        self.namespace == "kube-system"
    }

    /// Pods are matched by name, which those of StatefulSets and mirror pods keep when they are replaced.
    pub fn state(&self, pods: &[Value]) -> State {
        let is_same =
            |pod: &&Value| pod["metadata"]["name"] == self.name && pod["metadata"]["namespace"] == self.namespace;
        let Some(pod) = pods.iter().find(is_same) else { return State::Gone };
        if is_true_json(pod, "Ready") {
            let is_stale = container_ids(pod).any(|id| self.containers.iter().any(|old| old == id));
            return if is_stale { State::Waiting("it has not started again".to_owned()) } else { State::Ready };
        }
        let status = &pod["status"];
        let containers = items(&status["initContainerStatuses"]).chain(items(&status["containerStatuses"]));
        let waiting = containers.map(|container| &container["state"]["waiting"]);
        let mut causes = [status].into_iter().chain(waiting).chain(items(&status["conditions"]));
        let cause = causes.find(|cause| cause["reason"].is_string());
        let cause = cause.map(|cause| format!("{} {}", text(cause, "reason"), text(cause, "message")));
        State::Waiting(cause.as_deref().map_or("it is not Ready", str::trim).to_owned())
    }
}

/// The pods of a node.
pub async fn pods_on(client: &Client, node: &str) -> ApiResult<Vec<Value>> {
    let list: Value = client.get(&format!("/api/v1/pods?fieldSelector=spec.nodeName%3D{node}")).await?;
    Ok(items(&list["items"]).cloned().collect())
}

/// The paths of the machine that a pod or a PersistentVolume names.
pub fn host_paths(object: &Value) -> impl Iterator<Item = PathBuf> {
    let sources = items(&object["spec"]["volumes"]).chain([&object["spec"]]);
    let paths = sources.flat_map(|source| [text_at(source, "/hostPath/path"), text_at(source, "/local/path")]);
    paths.filter(|path| !path.is_empty()).map(PathBuf::from)
}

fn container_ids(pod: &Value) -> impl Iterator<Item = &str> {
    items(&pod["status"]["containerStatuses"]).filter_map(|container| container["containerID"].as_str())
}
