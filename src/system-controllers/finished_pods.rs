//! Deletes the oldest finished pods of a namespace before they fill its [`footprint`]. The pod garbage collector counts the pods of
//! the whole cluster, and large ones reach a namespace's limit first.

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::resource::PODS;
use coracle_apimachinery::client::{Api, Informer, Key, Object};
use coracle_apimachinery::ordering::Order;
use coracle_apiserver::footprint;
use coracle_controller_runtime::{
    Controller, EventType, Events, INFORMER_USER, Next, Queue, Reconcile, ReconcileError, Term,
};
use coracle_store::Store;
use futures::future::{BoxFuture, FutureExt, join_all};

/// Sixteenths of the namespace's limit that its pods may take. Controllers stop at eight, which claims and endpoints share.
const THRESHOLD: u64 = 5;
/// Sixteenths that remain for the pods that finished last, whose owners may not have read the result yet.
const KEPT: u64 = 1;
/// A footprint of pods that is below the threshold of any limit.
const NEGLIGIBLE: u64 = 1 << 20;
/// Pods from which the footprint of all is estimated.
const SAMPLE: usize = 256;
/// Deletions in one pass, and at once.
const DELETIONS: (usize, usize) = (256, 8);
const BATCH_DELAY: Duration = Duration::from_secs(5);
/// The limit can fall while no pod changes.
const POLL_INTERVAL: Duration = Duration::from_secs(60);

/// Starts the loop, whose keys are namespaces.
pub fn start(term: &Term, store: &Store) {
    let (queue, pods) = (Arc::new(Queue::default()), term.informers.of(&PODS));
    let changed = queue.clone();
    let subscription = pods.subscribe(move |delta| {
        if let Some(pod) = delta.new.as_ref().filter(|pod| pod.is_finished() || delta.old.is_none()) {
            changed.add_after(Key::new(pod.key.namespace(), ""), BATCH_DELAY);
        }
    });
    let api = term.api("pod-garbage-collector");
    // Upstream's role for the collector has no rule for events.
    let events = term.recorder.events(&term.api_as(INFORMER_USER), "pod-garbage-collector");
    let reconcile = Arc::new(FinishedPods { api, events, pods: pods.clone(), store: store.clone() });
    let subscriptions = vec![subscription];
    term.start(Controller {
        name: "finished-pods",
        queue,
        concurrency: 2,
        needs: vec![pods],
        subscriptions,
        reconcile,
    });
}

struct FinishedPods {
    api: Api,
    events: Events,
    pods: Arc<Informer>,
    store: Store,
}

impl Reconcile for FinishedPods {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.sync(key.namespace()).boxed()
    }
}

impl FinishedPods {
    async fn sync(&self, namespace: &str) -> Result<Next, ReconcileError> {
        let pods: Vec<Arc<Object>> = self.pods.read().namespace(namespace).cloned().collect();
        let weight = if pods.iter().any(|pod| pod.is_finished()) { estimate(&pods) } else { 0 };
        if weight < NEGLIGIBLE {
            return Ok(Next::Done);
        }
        let (store, name) = (self.store.clone(), namespace.to_owned());
        let limit = coracle_tasks::spawn_blocking(move || footprint::limit_of(&store, &name, weight)).await;
        let Some(limit) = limit.map_err(unreadable)?.map_err(unreadable)? else { return Ok(Next::Done) };
        let excess = excess(pods, weight, limit);
        if let Some(first) = excess.first() {
            let message = "Deleting the pods that finished first; to keep more, raise the namespace's limit in the \
                           ConfigMap kube-system/coracle-namespace-limits";
            self.events.record(&PODS, first, EventType::Normal, "NamespaceNearlyFull", message.to_owned());
            tracing::info!(namespace, pods = excess.len(), "deleting finished pods near the namespace's limit");
        }
        let mut failure = None;
        for batch in excess.chunks(DELETIONS.1) {
            let results = join_all(batch.iter().map(|pod| self.api.delete(&PODS, &pod.key, &pod.uid))).await;
            failure = results.into_iter().find_map(Result::err).or(failure);
        }
        let delay = if excess.len() == DELETIONS.0 { Duration::ZERO } else { POLL_INTERVAL };
        failure.map_or(Ok(Next::After(delay)), |error| Err(error.into()))
    }
}

fn unreadable(error: impl std::fmt::Display) -> ReconcileError {
    ReconcileError::NotYet(format!("failed to read the namespace's limit: {error}"))
}

fn bytes(pod: &Arc<Object>) -> u64 {
    pod.bytes.len() as u64
}

/// The footprint of `pods`.
fn estimate(pods: &[Arc<Object>]) -> u64 {
    let sample = || pods.iter().step_by(pods.len() / SAMPLE + 1);
    let weight: u64 = sample().map(|pod| footprint::of_pod(&pod.bytes)).sum();
    pods.iter().map(bytes).sum::<u64>().saturating_mul(weight) / sample().map(bytes).sum::<u64>().max(1)
}

/// Which to delete of `pods`, whose footprint is `weight`. Deleting a pod with finalizers would free nothing.
fn excess(mut pods: Vec<Arc<Object>>, weight: u64, limit: u64) -> Vec<Arc<Object>> {
    let Some(over) = weight.checked_sub(limit / 16 * THRESHOLD) else { return Vec::new() };
    pods.retain(|pod| pod.is_finished() && pod.finalizers.is_empty());
    let mut left = over.min(estimate(&pods).saturating_sub(limit / 16 * KEPT));
    // By their last change: the pod that was created first may have finished just now.
    pods.order_by(|a, b| a.resource_version.cmp(&b.resource_version));
    let fits = |pod: &Arc<Object>| left.checked_sub(footprint::of_pod(&pod.bytes)).map(|rest| left = rest).is_some();
    pods.into_iter().take(DELETIONS.0).take_while(fits).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_apimachinery::client::object::parse;
    use serde_json::json;

    #[test]
    fn the_pods_that_finished_first_are_deleted_and_the_last_ones_never() {
        let pod = |version: u64, phase: &str| {
            let metadata = json!({"name": "p", "resourceVersion": version.to_string()});
            let json = json!({"metadata": metadata, "status": {"phase": phase}});
            Arc::new(parse(&PODS, format!("{:200}", json.to_string()).as_bytes(), false).unwrap())
        };
        let limit = 32 * footprint::of_pod(&pod(1, "Failed").bytes);
        let deleted = |running| -> Vec<u64> {
            let mut pods = vec![pod(1, "Running"); running];
            pods.extend((2..8).rev().map(|version| pod(version, "Failed")));
            let weight = estimate(&pods);
            excess(pods, weight, limit).iter().map(|pod| pod.resource_version).collect()
        };
        assert_eq!([4, 6, 1000].map(deleted), [vec![], vec![2, 3], vec![2, 3, 4, 5]]);
    }
}
