//! Ends the handovers of pods whose machines run: a pod that has returned stays, and a moving pod goes once its replacement is
//! available. All state is in the marks, so any leader continues.

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::resource::{NODES, PODS, REPLICA_SETS};
use coracle_apimachinery::client::{Api, ApiError, Informer, JSON, Key, Object};
use coracle_apimachinery::conditions;
use coracle_apimachinery::failover::Handover;
use coracle_controller_runtime::{Controller, Next, Queue, Reconcile, ReconcileError, Term};
use futures::future::{BoxFuture, FutureExt};
use http::Method;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::json;

use super::replicas::{Replicas, STABLE_SECONDS, lacks_quota, mark};
use crate::node::condition;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The seconds that a pod gets to become ready after its node. Afterwards its set keeps whichever pod ranks higher.
pub(super) const RECOVERY_SECONDS: u64 = 60;
/// The seconds after which a move is given up.
const MOVE_SECONDS: u64 = 300;

pub(super) fn start(term: &Term) {
    let queue = Arc::new(Queue::default());
    let [sets, pods, nodes] = [&REPLICA_SETS, &PODS, &NODES].map(|resource| term.informers.of(resource));
    let marked = queue.clone();
    let subscriptions = vec![pods.subscribe(move |delta| {
        if let Some(pod) = delta.new.as_ref().filter(|pod| pod.pod.handover.is_some())
            && let Some(owner) = pod.controller()
        {
            marked.add(Key::new(pod.key.namespace(), &owner.name));
        }
    })];
    let needs = vec![sets.clone(), pods.clone(), nodes.clone()];
    let evictor = term.api_as("system:apiserver");
    let reconcile = Arc::new(Handovers { api: term.api("node-controller"), evictor, sets, pods, nodes });
    term.start(Controller { name: "failover-handover", queue, concurrency: 2, needs, subscriptions, reconcile });
}

struct Handovers {
    api: Api,
    /// Upstream's role for the node controller allows no evictions.
    evictor: Api,
    sets: Arc<Informer>,
    pods: Arc<Informer>,
    nodes: Arc<Informer>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Move {
    Wait,
    Complete,
    Abandon,
}

/// The next step for the moving pod of a set, which was marked `age` seconds ago.
pub(super) fn judge(set: &ReplicaSet, replicas: &Replicas, moving: &Object, age: u64, now: Timestamp) -> Move {
    if age > MOVE_SECONDS || lacks_quota(set) {
        return Move::Abandon;
    }
    let min_ready_seconds = set.spec.min_ready_seconds.unwrap_or(0).max(STABLE_SECONDS);
    if replicas.counted.iter().filter(|pod| pod.is_available(min_ready_seconds, now)).count() < replicas.wanted {
        return Move::Wait;
    }
    let beside = |pod: &Object| replicas.counted.iter().filter(|other| other.node == pod.node).count();
    match replicas.counted.iter().max_by_key(|pod| pod.created) {
        Some(new) if new.node != moving.node && beside(new) <= beside(moving) => Move::Complete,
        _ => Move::Abandon,
    }
}

/// A time in the future counts too, so that a wrong clock keeps no mark for ever.
fn seconds_from(time: Option<&Time>) -> u64 {
    time.map_or(u64::MAX, |time| Timestamp::now().as_second().abs_diff(time.0.as_second()))
}

impl Reconcile for Handovers {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.sync(key).boxed()
    }
}

impl Handovers {
    async fn sync(&self, key: &Key) -> Result<Next, ReconcileError> {
        let Some(object) = self.sets.get(key) else { return Ok(Next::Done) };
        let set: ReplicaSet = object.decode()?;
        let replicas = Replicas::cached(&set, &self.pods);
        for pod in &replicas.lost {
            if self.has_returned(pod)? {
                mark(&self.api, pod, Some(Handover::Staying)).await?;
            }
        }
        let mut is_open = !replicas.lost.is_empty() || replicas.moving.is_some();
        for pod in &replicas.counted {
            if pod.pod.handover == Some(Handover::Staying) {
                is_open = true;
                if replicas.counted.len() <= replicas.wanted {
                    mark(&self.api, pod, None).await?;
                }
            }
        }
        if let Some(moving) = &replicas.moving {
            let all = moving.decode::<Pod>()?.status.and_then(|status| status.conditions);
            let since = conditions::find(&all, Handover::CONDITION).and_then(|it| it.last_transition_time.as_ref());
            match judge(&set, &replicas, moving, seconds_from(since), Timestamp::now()) {
                Move::Wait => {}
                Move::Complete => self.evict(moving).await?,
                Move::Abandon => self.abandon(&replicas, moving).await?,
            }
        }
        Ok(if is_open { Next::After(POLL_INTERVAL) } else { Next::Done })
    }

    fn has_returned(&self, pod: &Object) -> Result<bool, serde_json::Error> {
        let Some(node) = pod.node.as_ref().and_then(|name| self.nodes.get(&Key::new("", name))) else {
            return Ok(false);
        };
        let node: Node = node.decode()?;
        let Some(ready) = condition(&node, "Ready").filter(|ready| ready.status == "True") else { return Ok(false) };
        Ok(pod.pod.ready || seconds_from(ready.last_transition_time.as_ref()) > RECOVERY_SECONDS)
    }

    async fn evict(&self, pod: &Object) -> Result<(), ApiError> {
        let path = format!("{}/eviction", PODS.object(pod.key.namespace(), pod.key.name()));
        let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.key.name()},
            "deleteOptions": {"preconditions": {"uid": &*pod.uid}}});
        match self.evictor.send(Method::POST, &path, JSON, serde_json::to_vec(&eviction)?).await {
            // A disruption budget refuses with 429.
            Err(error) if !matches!(error.code(), Some(404 | 429)) => Err(error),
            _ => Ok(()),
        }
    }

    /// Gives up all moves of a set. The current one is last, so that no other begins.
    async fn abandon(&self, replicas: &Replicas, moving: &Object) -> Result<(), ApiError> {
        for pod in &replicas.counted {
            if pod.pod.handover == Some(Handover::Moving) {
                mark(&self.api, pod, None).await?;
            }
        }
        mark(&self.api, moving, Some(Handover::Staying)).await
    }
}
