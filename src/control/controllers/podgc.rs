//! Pods that nobody will ever finish are removed: those of nodes that are gone, those deleted before they had a node, those
//! leaving a node that is out of service, and the oldest of too many ended ones.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::cache::Delta;
use coracle_apimachinery::client::resource::{NODES, PODS};
use coracle_apimachinery::client::{Api, ApiError, Informer, Key, Object, PatchKind, Subscription};
use coracle_controller_runtime::{Controller, Next, Queue, Reconcile, ReconcileError, Term};
use futures::future::{BoxFuture, FutureExt};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{DeleteOptions, Preconditions, Time};
use parking_lot::Mutex;
use serde_json::json;

/// How long a node has to be gone before its pods are.
const QUARANTINE_PERIOD: Duration = Duration::from_secs(40);

/// Starts the loop, which leaves `kept` ended pods.
pub fn start(term: &Term, kept: usize) {
    let queue = Arc::new(Queue::default());
    let (pods, nodes) = (term.informers.of(&PODS), term.informers.of(&NODES));
    let ended: Arc<Mutex<Ended>> = Arc::default();
    let (counted, excess) = (ended.clone(), queue.clone());
    let census = pods.subscribe(move |delta| {
        let mut ended = counted.lock();
        let before = ended.0.len();
        ended.apply(delta);
        // One more ended pod pushes an older one over the limit.
        if let Some(key) = (ended.0.len() > before).then(|| ended.newest_excess(kept)).flatten() {
            excess.add(key.clone());
        }
    });
    let subscriptions =
        vec![census, enqueue_pods(&queue, &pods, &nodes), enqueue_on_node_change(&queue, &pods, &nodes)];
    let reconcile = Arc::new(PodGc {
        api: term.api("pod-garbage-collector"),
        pods: pods.clone(),
        nodes: nodes.clone(),
        ended,
        kept,
    });
    term.start(Controller { name: "podgc", queue, concurrency: 4, needs: vec![nodes, pods], subscriptions, reconcile });
}

fn enqueue_pods(queue: &Arc<Queue>, pods: &Arc<Informer>, nodes: &Arc<Informer>) -> Subscription {
    let (queue, nodes) = (queue.clone(), nodes.clone());
    pods.subscribe(move |delta| {
        let Some(pod) = &delta.new else { return };
        let ended = pod.is_finished() && delta.old.as_ref().is_none_or(|old| !old.is_finished());
        match &pod.node {
            _ if ended => queue.add(pod.key.clone()),
            None if pod.deleting.is_some() => queue.add(pod.key.clone()),
            Some(node) if nodes.read().get(node).is_none() => queue.add_after(pod.key.clone(), QUARANTINE_PERIOD),
            Some(_) if pod.deleting.is_some() => queue.add(pod.key.clone()),
            _ => {}
        }
    })
}

fn enqueue_on_node_change(queue: &Arc<Queue>, pods: &Arc<Informer>, nodes: &Arc<Informer>) -> Subscription {
    let (queue, pods) = (queue.clone(), pods.clone());
    nodes.subscribe(move |delta| {
        let Some(node) = delta.latest() else { return };
        for pod in pods.read().on_node(node.key.name()) {
            if delta.new.is_none() {
                queue.add_after(pod.key.clone(), QUARANTINE_PERIOD);
            } else if pod.deleting.is_some() {
                queue.add(pod.key.clone());
            }
        }
    })
}

/// The pods that have ended, by time of creation.
#[derive(Default)]
struct Ended(BTreeSet<(i64, Key)>);

impl Ended {
    fn apply(&mut self, delta: &Delta) {
        if let Some(old) = delta.old.as_ref().filter(|pod| pod.is_finished()) {
            self.0.remove(&(old.created, old.key.clone()));
        }
        self.0.extend(delta.new.iter().filter(|pod| pod.is_finished()).map(|new| (new.created, new.key.clone())));
    }

    /// The last of those that are too many.
    fn newest_excess(&self, kept: usize) -> Option<&Key> {
        self.0.iter().nth(self.0.len().checked_sub(kept)?.checked_sub(1)?).map(|(_, key)| key)
    }

    /// Whether there are too many and this is one of the oldest.
    fn is_excess(&self, pod: &Object, kept: usize) -> bool {
        self.0.iter().take(self.0.len().saturating_sub(kept)).any(|(_, key)| *key == pod.key)
    }
}

struct PodGc {
    api: Api,
    pods: Arc<Informer>,
    nodes: Arc<Informer>,
    ended: Arc<Mutex<Ended>>,
    kept: usize,
}

/// Why a pod goes.
#[derive(Debug, PartialEq, Eq)]
enum Reason {
    Orphaned,
    Unscheduled,
    OutOfService,
    Excess,
}

impl Reconcile for PodGc {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.sync(key).boxed()
    }
}

impl PodGc {
    async fn sync(&self, key: &Key) -> Result<Next, ReconcileError> {
        let Some(pod) = self.pods.get(key) else { return Ok(Next::Done) };
        let node = pod.node.as_deref().and_then(|name| self.nodes.read().get(name).cloned());
        let reason = match (&pod.node, node) {
            (None, _) if pod.deleting.is_some() => Reason::Unscheduled,
            (Some(name), None) => {
                // The cache may be behind; only what the API says counts.
                match self.api.get::<Node>(&NODES, &Key::new("", name)).await {
                    Err(error) if error.is_not_found() => Reason::Orphaned,
                    Err(error) => return Err(error.into()),
                    Ok(_) => return Ok(Next::Done),
                }
            }
            (Some(_), Some(node)) if pod.deleting.is_some() && is_out_of_service(&node.decode()?) => {
                Reason::OutOfService
            }
            _ if pod.is_finished() && self.ended.lock().is_excess(&pod, self.kept) => Reason::Excess,
            _ => return Ok(Next::Done),
        };
        match self.remove(&pod, &reason).await {
            Err(error) if !error.is_not_found() => Err(error.into()),
            _ => Ok(Next::Done),
        }
    }

    async fn remove(&self, pod: &Object, reason: &Reason) -> Result<(), ApiError> {
        tracing::info!(pod = %pod.key, ?reason, "force-deleting a pod");
        force_delete(&self.api, pod, (*reason == Reason::Orphaned).then_some("PodGC: node no longer exists")).await
    }
}

/// Fails a pod and removes it without its node. `disruption` is the message of the condition that excuses it.
pub async fn force_delete(api: &Api, pod: &Object, disruption: Option<&str>) -> Result<(), ApiError> {
    if !pod.is_finished() {
        let mut status = json!({"phase": "Failed"});
        if let Some(message) = disruption {
            status["conditions"] = json!([{"type": "DisruptionTarget", "status": "True", "reason": "DeletionByPodGC",
                "message": message, "lastTransitionTime": Time(Timestamp::now())}]);
        }
        let patch = json!({"metadata": {"uid": &*pod.uid}, "status": status});
        api.patch(&PODS, &pod.key, "status", PatchKind::Strategic, &patch).await?;
    }
    let options = DeleteOptions {
        grace_period_seconds: Some(0),
        preconditions: Some(Preconditions { uid: Some(pod.uid.to_string()), resource_version: None }),
        ..DeleteOptions::default()
    };
    api.delete_with(&PODS, &pod.key, &pod.uid, &options).await.map(drop)
}

/// Whether a node is not ready and tainted as shut down.
pub fn is_out_of_service(node: &Node) -> bool {
    let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_ref());
    let tainted =
        taints.is_some_and(|taints| taints.iter().any(|taint| taint.key == "node.kubernetes.io/out-of-service"));
    let conditions = node.status.as_ref().and_then(|status| status.conditions.as_ref());
    let ready = conditions.is_some_and(|all| all.iter().any(|one| one.type_ == "Ready" && one.status == "True"));
    tainted && !ready
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_apimachinery::client::object::parse;

    #[test]
    fn only_the_oldest_ended_pods_beyond_the_limit_are_excess() {
        let pod = |n: usize, phase: &str| {
            let json = json!({"metadata": {"name": format!("{n:05}")}, "status": {"phase": phase}});
            Arc::new(parse(&PODS, json.to_string().as_bytes(), false).unwrap())
        };
        let mut ended = Ended::default();
        ended.apply(&Delta { old: None, new: Some(pod(0, "Running")) });
        (1..=12).for_each(|n| ended.apply(&Delta { old: None, new: Some(pod(n, "Failed")) }));
        let excess = |ended: &Ended| [0, 1, 2, 3].map(|n| ended.is_excess(&pod(n, "Failed"), 10));
        assert_eq!(excess(&ended), [false, true, true, false]);
        assert_eq!([10, 12].map(|kept| ended.newest_excess(kept).map(Key::name)), [Some("00002"), None]);
        ended.apply(&Delta { old: Some(pod(9, "Failed")), new: None });
        assert_eq!(excess(&ended), [false, true, false, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_pod_without_a_node_goes_when_it_is_deleted_or_its_node_has_stayed_away() {
        let model = crate::testing::Model::led_by(|term| start(term, 10));
        model.lock().store.merge("nodes", "", "present", &json!({}));
        for (name, pod) in [
            ("deleted", json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}})),
            ("orphaned", json!({"spec": {"nodeName": "gone"}})),
            ("running", json!({"spec": {"nodeName": "present"}})),
            ("waiting", json!({})),
        ] {
            model.lock().store.merge("pods", "n", name, &pod);
        }
        tokio::time::sleep(QUARANTINE_PERIOD / 2).await;
        assert_eq!(model.lock().pods(), ["orphaned", "running", "waiting"]);
        tokio::time::sleep(QUARANTINE_PERIOD).await;
        assert_eq!(model.lock().pods(), ["running", "waiting"]);
    }
}
