//! Pods leave nodes with NoExecute taints: at once, or as long after as their tolerations allow.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::resource::{NODES, PODS};
use coracle_apimachinery::client::{Api, ApiError, Informer, Key, Object, PatchKind, Subscription};
use coracle_apimachinery::taint::tolerates;
use coracle_controller_runtime::{Controller, EventType, Events, Next, Queue, Reconcile, ReconcileError, Term};
use futures::future::{BoxFuture, FutureExt};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod, Taint, Toleration};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::Instant;

/// Starts the loop.
pub fn start(term: &Term) {
    let queue = Arc::new(Queue::default());
    let (pods, nodes) = (term.informers.of(&PODS), term.informers.of(&NODES));
    // Upstream's policy has no role of its own for this loop.
    let api = term.api("node-controller");
    let subscriptions = vec![enqueue_placed(&queue, &pods, &nodes), enqueue_on_taints(&queue, &pods, &nodes)];
    let reconcile = Arc::new(TaintEviction {
        events: term.recorder.events(&api, "taint-eviction-controller"),
        api,
        pods: pods.clone(),
        nodes: nodes.clone(),
        planned: Mutex::default(),
    });
    let needs = vec![pods, nodes];
    term.start(Controller { name: "taint-eviction", queue, concurrency: 8, needs, subscriptions, reconcile });
}

/// Leaves out the pods of untainted nodes, or a follower's queue would hold every pod. A later taint enqueues them.
fn enqueue_placed(queue: &Arc<Queue>, pods: &Arc<Informer>, nodes: &Arc<Informer>) -> Subscription {
    let (queue, nodes) = (queue.clone(), nodes.clone());
    pods.subscribe(move |delta| {
        // Tolerations can only be added, which raises the generation.
        if let (Some(old), Some(new)) = (&delta.old, &delta.new)
            && (&old.uid, &old.node, old.generation) == (&new.uid, &new.node, new.generation)
        {
            return;
        }
        // A node that is listed later enqueues its pods itself. One that is gone may have left a planned eviction.
        let is_gone = delta.new.is_none();
        let may_be_tainted = |name: &str| nodes.read().get(name).map_or(is_gone, |node| node.mentions("NoExecute"));
        if let Some(pod) = delta.states().find(|pod| pod.node.as_deref().is_some_and(may_be_tainted)) {
            queue.add(pod.key.clone());
        }
    })
}

fn enqueue_on_taints(queue: &Arc<Queue>, pods: &Arc<Informer>, nodes: &Arc<Informer>) -> Subscription {
    let (queue, pods) = (queue.clone(), pods.clone());
    nodes.subscribe(move |delta| {
        let Some(node) = &delta.new else { return };
        let before = delta.old.as_ref().map(|old| executing(old)).unwrap_or_default();
        if before != executing(node) {
            pods.read().on_node(node.key.name()).for_each(|pod| queue.add(pod.key.clone()));
        }
    })
}

/// The NoExecute taints of a node.
fn executing(node: &Object) -> Vec<Taint> {
    let node: Option<Node> = node.mentions("NoExecute").then(|| node.decode().ok()).flatten();
    let taints = node.and_then(|node| node.spec?.taints).unwrap_or_default();
    taints.into_iter().filter(|taint| taint.effect == "NoExecute").collect()
}

/// How long a pod may stay.
#[derive(Debug, PartialEq, Eq)]
pub enum TolerationPeriod {
    /// For ever.
    Always,
    /// This long after it first had to go.
    For(Duration),
}

/// How long the taints allow a pod with these tolerations to stay.
pub fn stay(taints: &[Taint], tolerations: &[Toleration]) -> TolerationPeriod {
    let mut shortest: Option<Duration> = None;
    for taint in taints {
        let matching: Vec<&Toleration> = tolerations.iter().filter(|toleration| tolerates(toleration, taint)).collect();
        if matching.is_empty() {
            return TolerationPeriod::For(Duration::ZERO);
        }
        for seconds in matching.iter().filter_map(|toleration| toleration.toleration_seconds) {
            let this = Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
            shortest = Some(shortest.map_or(this, |shortest| shortest.min(this)));
        }
    }
    shortest.map_or(TolerationPeriod::Always, TolerationPeriod::For)
}

struct TaintEviction {
    api: Api,
    events: Events,
    pods: Arc<Informer>,
    nodes: Arc<Informer>,
    /// Since when each pod has to go, by its key; with the uid.
    planned: Mutex<BTreeMap<Key, (Box<str>, Instant)>>,
}

impl Reconcile for TaintEviction {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.sync(key).boxed()
    }
}

impl TaintEviction {
    async fn sync(&self, key: &Key) -> Result<Next, ReconcileError> {
        let pod = self.pods.get(key).filter(|pod| pod.deleting.is_none() && !pod.is_finished());
        let Some(pod) = pod else {
            self.planned.lock().remove(key);
            return Ok(Next::Done);
        };
        let node = pod.node.as_deref().and_then(|name| self.nodes.read().get(name).cloned());
        let mut taints = node.map(|node| executing(&node)).unwrap_or_default();
        // Its replacement would start while it may still run.
        if !taints.is_empty() && crate::failover::requests_fence(&pod)? {
            taints.retain(|taint| taint.key != coracle_apimachinery::taint::UNREACHABLE);
        }
        let tolerations = match taints.is_empty() {
            true => Vec::new(),
            false => pod.decode::<Pod>()?.spec.and_then(|spec| spec.tolerations).unwrap_or_default(),
        };
        let TolerationPeriod::For(allowed) = stay(&taints, &tolerations) else {
            if self.planned.lock().remove(key).is_some() {
                let message = format!("Cancelling deletion of Pod {key}");
                self.events.record(&PODS, &pod, EventType::Normal, "TaintManagerEviction", message);
            }
            return Ok(Next::Done);
        };
        let since = self.since(&pod);
        // Later than any clock can hold.
        let Some(due) = since.checked_add(allowed) else { return Ok(Next::Done) };
        let now = Instant::now();
        if due > now {
            return Ok(Next::After(due - now));
        }
        self.evict(&pod).await?;
        self.planned.lock().remove(key);
        Ok(Next::Done)
    }

    fn since(&self, pod: &Object) -> Instant {
        let mut planned = self.planned.lock();
        let entry = planned.entry(pod.key.clone()).or_insert_with(|| (pod.uid.clone(), Instant::now()));
        if entry.0 != pod.uid {
            *entry = (pod.uid.clone(), Instant::now());
        }
        entry.1
    }

    async fn evict(&self, pod: &Object) -> Result<(), ApiError> {
        let message = format!("Marking for deletion Pod {}", pod.key);
        self.events.record(&PODS, pod, EventType::Normal, "TaintManagerEviction", message);
        evict(&self.api, pod, "Taint manager: deleting due to NoExecute taint").await
    }
}

/// Deletes a pod because of its node's taint.
pub async fn evict(api: &Api, pod: &Object, message: &str) -> Result<(), ApiError> {
    evict_for(api, pod, "DeletionByTaintManager", message).await
}

/// Deletes a pod after giving it the condition `DisruptionTarget`.
pub async fn evict_for(api: &Api, pod: &Object, reason: &str, message: &str) -> Result<(), ApiError> {
    let patch = json!({"metadata": {"uid": &*pod.uid}, "status": {"conditions": [
        {"type": "DisruptionTarget", "status": "True", "reason": reason,
            "message": message, "lastTransitionTime": Time(Timestamp::now())}]}});
    match api.patch(&PODS, &pod.key, "status", PatchKind::Strategic, &patch).await {
        Err(error) if error.is_not_found() => return Ok(()),
        Err(error) => return Err(error),
        Ok(_) => {}
    }
    api.delete(&PODS, &pod.key, &pod.uid).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shortest_toleration_of_all_taints_decides() {
        let taint = |key: &str| Taint { key: key.to_owned(), effect: "NoExecute".to_owned(), ..Taint::default() };
        let toleration = |key: &str, seconds: Option<i64>| Toleration {
            key: Some(key.to_owned()),
            operator: Some("Exists".to_owned()),
            toleration_seconds: seconds,
            ..Toleration::default()
        };
        let seconds = |seconds| TolerationPeriod::For(Duration::from_secs(seconds));
        assert_eq!(stay(&[], &[]), TolerationPeriod::Always);
        assert_eq!(stay(&[taint("a")], &[]), seconds(0));
        assert_eq!(stay(&[taint("a")], &[toleration("a", None)]), TolerationPeriod::Always);
        assert_eq!(stay(&[taint("a"), taint("b")], &[toleration("a", Some(9)), toleration("b", Some(5))]), seconds(5));
        assert_eq!(stay(&[taint("a"), taint("b")], &[toleration("a", Some(9))]), seconds(0));
        assert_eq!(stay(&[taint("a")], &[toleration("a", Some(-1))]), seconds(0));
    }

    #[tokio::test]
    async fn only_the_pods_of_tainted_nodes_are_enqueued() {
        let (api, ..) = crate::testing::scripted(Vec::new());
        let [pods, nodes] = [&PODS, &NODES].map(|resource| api.informers().of(resource));
        let queue = Arc::new(Queue::default());
        let _subscriptions = [enqueue_placed(&queue, &pods, &nodes), enqueue_on_taints(&queue, &pods, &nodes)];
        for (resource, name, revision, spec, queued) in [
            (&PODS, "first", "1", json!({"nodeName": "unlisted"}), 0),
            (&NODES, "node", "1", json!({}), 0),
            (&PODS, "early", "2", json!({"nodeName": "node"}), 0),
            (&NODES, "node", "3", json!({"taints": [{"key": "k", "effect": "NoExecute"}]}), 1),
            (&PODS, "late", "4", json!({"nodeName": "node"}), 2),
        ] {
            let object = json!({"metadata": {"name": name, "resourceVersion": revision}, "spec": spec});
            api.informers().observe(resource, object.to_string().as_bytes());
            assert_eq!(queue.len(), queued, "revision {revision}");
        }
    }
}
