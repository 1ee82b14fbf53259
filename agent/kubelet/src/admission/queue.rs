//! New pods wait here until the Node object has been read after their arrival. A pod that was bound because of a label, a
//! taint or a resource that had just changed is so judged by that change, without a watch that every idle node would pay for.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_apimachinery::client::Client;
use coracle_apimachinery::ordering::Order;
use coracle_common::pod::containers;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Node, Pod};

/// How long the Node object may take before pods are admitted without it.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// Pods that have not been judged yet.
pub struct Queue {
    api: Client,
    path: String,
    /// By uid, each with the number of its arrival.
    pods: BTreeMap<String, (u64, Pod)>,
    arrivals: u64,
    /// The request under way, and the last arrival before it.
    request: Option<(BoxFuture<'static, Option<Node>>, u64)>,
}

impl Queue {
    /// An empty queue for this node.
    pub fn new(api: Client, node_name: &str) -> Self {
        Self { api, path: format!("/api/v1/nodes/{node_name}"), pods: BTreeMap::new(), arrivals: 0, request: None }
    }

    /// Adds a pod, or replaces it in its place.
    pub fn push(&mut self, pod: Pod) {
        self.arrivals += 1;
        let uid = containers::uid(&pod).to_owned();
        let arrival = self.pods.get(&uid).map_or(self.arrivals, |(arrival, _)| *arrival);
        self.pods.insert(uid, (arrival, pod));
    }

    /// Keeps the pods whose uid passes.
    pub fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        self.pods.retain(|uid, _| keep(uid));
    }

    /// Takes a pod out.
    pub fn remove(&mut self, uid: &str) {
        self.pods.remove(uid);
    }

    /// The pods that wait.
    pub fn uids(&self) -> impl Iterator<Item = &String> {
        self.pods.keys()
    }

    /// Whether none waits.
    pub fn is_empty(&self) -> bool {
        self.pods.is_empty()
    }

    /// The node, if it could be read, and the pods to judge by it, oldest first. May be cancelled and called again.
    pub async fn next(&mut self) -> (Option<Node>, Vec<Pod>) {
        let (request, last) = self.request.get_or_insert_with(|| {
            let (api, path) = (self.api.clone(), self.path.clone());
            let request = async move {
                let node = tokio::time::timeout(NODE_TIMEOUT, api.get::<Node>(&path)).await.ok()?;
                node.inspect_err(|error| tracing::debug!(%error, "failed to read the node for admission")).ok()
            };
            (Box::pin(request), self.arrivals)
        });
        let (node, last) = (request.await, *last);
        self.request = None;
        let mut ready: Vec<_> =
            self.pods.extract_if(.., |_, (arrival, _)| *arrival <= last).map(|(_, pod)| pod).collect();
        ready.order_by_key(|(arrival, pod)| (pod.metadata.creation_timestamp.clone(), *arrival));
        (node, ready.into_iter().map(|(_, pod)| pod).collect())
    }
}
