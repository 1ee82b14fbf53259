//! The pods of this machine that were Ready before the switch, and whether they are again.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use coracle_apimachinery::client::{ApiResult, Client, Target};
use coracle_apimachinery::conditions::is_true_json;
use coracle_apimachinery::json::{items, text, text_at};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::memory;

/// How long a pod must stay Ready. A container without a readiness probe is Ready between its crashes.
pub const MIN_READY: Duration = Duration::from_secs(5);

/// For each container of a Ready pod, by ID: when it was first seen so.
pub type ReadySince = BTreeMap<String, Duration>;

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
    /// Ready for less than [`MIN_READY`].
    Settling,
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

    /// Whether none of its containers runs. Its sandbox may.
    pub fn has_ended(&self) -> bool {
        self.containers.iter().all(|id| memory::of_cgroup(id.rsplit('/').next().unwrap_or(id)) == 0)
    }

    /// Pods are matched by name, which those of StatefulSets and mirror pods keep when they are replaced.
    fn is(&self, pod: &Value) -> bool {
        pod["metadata"]["name"] == self.name && pod["metadata"]["namespace"] == self.namespace
    }

    /// What [`Self::state`] reads of a pod. `None` if it is another one.
    pub fn status_in(&self, pod: &Value) -> Option<Value> {
        self.is(pod)
            .then(|| json!({"metadata": {"namespace": self.namespace, "name": self.name}, "status": pod["status"]}))
    }

    /// Its state among the `pods` of the node.
    pub fn state(&self, pods: &[Value], since: &mut ReadySince, now: Duration) -> State {
        let Some(pod) = pods.iter().find(|pod| self.is(pod)) else { return State::Gone };
        if is_true_json(pod, "Ready") {
            if container_ids(pod).any(|id| self.containers.iter().any(|old| old == id)) {
                return State::Waiting("it has not started again".to_owned());
            }
            let latest = container_ids(pod).map(|id| *since.entry(id.to_owned()).or_insert(now)).max();
            return if latest.is_some_and(|latest| now < latest + MIN_READY) { State::Settling } else { State::Ready };
        }
        container_ids(pod).for_each(|id| _ = since.remove(id));
        let status = &pod["status"];
        let containers = items(&status["initContainerStatuses"]).chain(items(&status["containerStatuses"]));
        let waiting = containers.map(|container| &container["state"]["waiting"]);
        let mut causes = [status].into_iter().chain(waiting).chain(items(&status["conditions"]));
        let cause = causes.find(|cause| cause["reason"].is_string());
        let cause = cause.map(|cause| format!("{} {}", text(cause, "reason"), text(cause, "message")));
        State::Waiting(cause.as_deref().map_or("it is not Ready", str::trim).to_owned())
    }
}

/// What `keep` makes of each pod of a node.
pub async fn pods_on<T: Send>(
    client: &Client,
    node: &str,
    keep: impl Fn(&Value) -> Option<T> + Send,
) -> ApiResult<Vec<T>> {
    let pods = client.scan(Target::all("/api/v1/pods").with_fields(format!("spec.nodeName={node}")));
    Ok(pods.project(move |pod: Value| keep(&pod)).await?.complete()?)
}

/// The paths of a machine that its pods name.
pub async fn host_paths_on(client: &Client, node: &str) -> ApiResult<Vec<PathBuf>> {
    let paths = pods_on(client, node, |pod| Some(host_paths(pod).collect::<Vec<_>>())).await?;
    Ok(paths.concat())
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
