//! The pods API (`pods/v1alpha1` of `k8s.io/kubelet`, KEP-4188): the node's pods with the statuses that it computed last, for
//! programs on the node. Nothing is kept for it; each watch remembers what it has sent.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_common::grpc::{Call, Code, GrpcError, Reply};
use coracle_schema::proto;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use tokio::sync::{mpsc, watch};

use crate::worker::PodStatuses;
use crate::worker::packed::PackedPod;

/// The folder of its socket, in the kubelet's root folder.
pub(crate) const FOLDER: &str = "pods-api";
pub(crate) const SOCKET: &str = "pods-api.sock";

/// Tells watches that [`PodStatuses`] has changed.
#[derive(Clone, Default)]
pub struct PodChanges {
    /// True once the manager knows the node's pods.
    is_complete: watch::Sender<bool>,
}

impl PodChanges {
    pub(crate) fn notify(&self) {
        self.is_complete.send_if_modified(|_| self.is_complete.receiver_count() > 0);
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<bool> {
        self.is_complete.subscribe()
    }

    pub(crate) fn set_complete(&self) {
        self.is_complete.send_replace(true);
    }
}

/// `GetPodRequest`
#[derive(Clone, PartialEq, prost::Message)]
struct Uid {
    #[prost(string, tag = "1")]
    uid: String,
}

/// `ListPodsResponse`. With one pod, it is also encoded like `GetPodResponse`.
#[derive(Clone, PartialEq, prost::Message)]
struct Pods {
    #[prost(bytes = "vec", repeated, tag = "1")]
    pods: Vec<Vec<u8>>,
}

/// `WatchPodsEvent`
#[derive(Clone, PartialEq, prost::Message)]
struct Event {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(bytes = "vec", tag = "2")]
    pod: Vec<u8>,
}

const ADDED: i32 = 1;
const MODIFIED: i32 = 2;
const DELETED: i32 = 3;
const INITIAL_SYNC_COMPLETE: i32 = 4;

#[derive(Clone)]
struct Shown {
    pod: Arc<Pod>,
    packed: Option<PackedPod>,
    status: Arc<PodStatus>,
}

impl Shown {
    fn is_same(&self, other: &Shown) -> bool {
        (Arc::ptr_eq(&self.pod, &other.pod) || self.pod == other.pod)
            && (Arc::ptr_eq(&self.status, &other.status) || self.status == other.status)
    }

    fn encode(&self) -> Vec<u8> {
        let pod = self.packed.as_ref().map_or_else(|| Pod::clone(&self.pod), PackedPod::unpack);
        encode(&Pod { status: Some((*self.status).clone()), ..pod })
    }

    /// All that the event of its deletion has.
    fn encode_names(&self) -> Vec<u8> {
        let ObjectMeta { name, namespace, uid, .. } = self.pod.metadata.clone();
        encode(&Pod { metadata: ObjectMeta { name, namespace, uid, ..ObjectMeta::default() }, ..Pod::default() })
    }
}

/// The pod's message, without the envelope that the API server puts around it.
fn encode(pod: &Pod) -> Vec<u8> {
    let (schema, value) = (coracle_schema::builtin(), serde_json::to_value(pod).unwrap_or_default());
    let body = schema.by_gvk("", "v1", "Pod").map(|id| proto::encode(schema, id, &value)).unwrap_or_default();
    proto::open(&body).map(|envelope| envelope.raw.to_vec()).unwrap_or_default()
}

/// By uid.
fn snapshot(statuses: &PodStatuses) -> BTreeMap<String, Shown> {
    let mut all = BTreeMap::new();
    for (uid, one) in statuses.read().iter() {
        all.insert(uid.clone(), Shown { pod: one.pod.clone(), packed: one.packed.clone(), status: one.status.clone() });
    }
    all
}

pub(crate) fn handle(changes: &PodChanges, statuses: &PodStatuses, call: &Call) -> Result<Reply, GrpcError> {
    if !*changes.is_complete.borrow() {
        return Err(GrpcError::status(Code::FailedPrecondition, "Kubelet is initializing"));
    }
    match call.path.strip_prefix("/v1alpha1.Pods/") {
        Some("ListPods") => Ok(Reply::one(&Pods { pods: snapshot(statuses).values().map(Shown::encode).collect() })),
        Some("GetPod") => {
            let Uid { uid } = call.message()?;
            let missing = || GrpcError::status(Code::NotFound, format!("pod with UID {uid} not found"));
            let pod = snapshot(statuses).get(&uid).ok_or_else(missing)?.encode();
            Ok(Reply::one(&Pods { pods: vec![pod] }))
        }
        Some("WatchPods") => Ok(Reply::stream(start_watch(changes, statuses))),
        _ => Err(call.unimplemented()),
    }
}

/// A slow client skips intermediate states, so nothing queues up for it.
fn start_watch(changes: &PodChanges, statuses: &PodStatuses) -> mpsc::Receiver<Event> {
    let (mut changes, statuses, (sender, events)) =
        (changes.is_complete.subscribe(), statuses.clone(), mpsc::channel(1));
    coracle_tasks::spawn(async move {
        let mut sent = BTreeMap::new();
        send_changes(&mut sent, &statuses, &sender).await?;
        sender.send(Event { kind: INITIAL_SYNC_COMPLETE, pod: Vec::new() }).await.ok()?;
        loop {
            tokio::select! {
                Ok(()) = changes.changed() => send_changes(&mut sent, &statuses, &sender).await?,
                () = sender.closed() => return Some(()),
            }
        }
    });
    events
}

/// `None` when the client has gone.
async fn send_changes(
    sent: &mut BTreeMap<String, Shown>,
    statuses: &PodStatuses,
    sender: &mpsc::Sender<Event>,
) -> Option<()> {
    let before = std::mem::replace(sent, snapshot(statuses));
    for (uid, gone) in &before {
        if !sent.contains_key(uid) {
            sender.send(Event { kind: DELETED, pod: gone.encode_names() }).await.ok()?;
        }
    }
    for (uid, shown) in &*sent {
        let kind = match before.get(uid) {
            None => ADDED,
            Some(known) if known.is_same(shown) => continue,
            Some(_) => MODIFIED,
        };
        sender.send(Event { kind, pod: shown.encode() }).await.ok()?;
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use coracle_common::grpc;
    use serde_json::{Value, json};
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::devices::pod_resources::ListResponse;
    use crate::testing::TestNode;

    /// The next event, with its pod.
    async fn next(events: &mut mpsc::Receiver<Event>) -> (i32, Value) {
        let (schema, event) = (coracle_schema::builtin(), events.recv().await.unwrap());
        (event.kind, proto::decode(schema, schema.by_gvk("", "v1", "Pod").unwrap(), &event.pod).unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_lists_the_pods_and_follows_them_to_their_end() {
        let node = TestNode::new();
        node.start("p", json!({"containers": [{"name": "c", "image": "app"}]}));
        node.until("running", |node| node.status("p").phase.as_deref() == Some("Running")).await;
        let changes = &node.context.pod_changes;
        assert!(*changes.is_complete.borrow());
        let mut events = start_watch(changes, &node.statuses);
        let (kind, pod) = next(&mut events).await;
        assert_eq!((kind, &pod["status"]["phase"]), (ADDED, &json!("Running")));
        assert_eq!(next(&mut events).await.0, INITIAL_SYNC_COMPLETE);
        node.runtime.ignores_signals("c");
        node.api.delete_pod("p", 30);
        assert_eq!(next(&mut events).await.0, MODIFIED);
        let last = loop {
            if let (DELETED, pod) = next(&mut events).await {
                break pod;
            }
        };
        assert_eq!(last["metadata"]["uid"], "uid-p");
        drop(events);
        node.until("the watch has ended", |_| changes.is_complete.receiver_count() == 0).await;
    }

    #[tokio::test]
    async fn the_socket_serves_ended_pods_which_the_pod_resources_api_omits() {
        let node = TestNode::new();
        node.runtime.exits_at_once("done", Some(0));
        for (name, phase) in [("runs", "Running"), ("done", "Succeeded")] {
            node.start(name, json!({"restartPolicy": "Never", "containers": [{"name": name, "image": "app"}]}));
            node.until(phase, |node| node.status(name).phase.as_deref() == Some(phase)).await;
        }
        tokio::spawn(crate::devices::run(node.context.clone(), node.statuses.clone(), CancellationToken::new()));
        let (root, timeout) = (node.context.config.kubelet_root_dir(), Duration::from_secs(60));
        let count = async |method: &str, uid: &str| {
            let (socket, request) = (root.join("pods-api/pods-api.sock"), Uid { uid: uid.to_owned() });
            let found: Result<Pods, _> =
                grpc::call_unix(&socket, "v1alpha1.Pods", method, &request, timeout, grpc::LARGE).await;
            found.map(|found| found.pods.len()).map_err(|error| error.code())
        };
        assert_eq!(count("ListPods", "").await, Ok(2));
        assert_eq!(count("GetPod", "uid-done").await, Ok(1));
        assert_eq!(count("GetPod", "other").await, Err(Some(Code::NotFound)));
        let socket = root.join("pod-resources/kubelet.sock");
        let active: ListResponse =
            grpc::call_unix(&socket, "v1.PodResourcesLister", "List", &(), timeout, grpc::LARGE).await.unwrap();
        assert_eq!(active.pods.iter().map(|pod| pod.name.as_str()).collect::<Vec<_>>(), ["runs"]);
    }
}
