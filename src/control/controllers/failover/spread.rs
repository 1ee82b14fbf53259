//! Chooses the pods that move to a machine which has returned soon. They are chosen once for each return, so moves cannot loop.
//! A set moves no more pods than it created during recent absences. Earlier ones count, because the next reboot can spoil a move.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::resource::{NODES, PODS, REPLICA_SETS};
use coracle_apimachinery::client::{ApiError, Key, Object, PatchKind};
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::failover::Handover;
use coracle_apimachinery::ordering::Order;
use coracle_apimachinery::taint::{NOT_READY, UNREACHABLE};
use coracle_controller_runtime::{Controller, EventType, Next, Queue, Reconcile, ReconcileError, Term, enqueue_self};
use futures::future::{BoxFuture, FutureExt};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use parking_lot::Mutex;
use serde_json::json;

use super::handover::RECOVERY_SECONDS;
use super::mobility::{self, Mobility};
use super::replicas::mark;
use super::{Failover, Inventory};
use crate::node::condition;

/// This annotation of a Node has the second at which its absence began. In a rolling reboot, the leader is often the next to go.
const ABSENT_SINCE: &str = "coracle.io/absent-since";
/// The longest absence after which pods move back.
const ABSENCE_SECONDS: u64 = 300;
/// A node that registers is not ready at first, which is no absence.
const REGISTRATION_SECONDS: u64 = 10;
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn start(term: &Term, failover: Arc<Failover>) {
    let queue = Arc::new(Queue::default());
    let subscriptions = vec![enqueue_self(&queue, &term.informers.of(&NODES))];
    let needs = failover.informers.clone();
    let reconcile = Arc::new(Spread { failover, returns: Mutex::default(), recent: Mutex::default() });
    term.start(Controller { name: "failover-spread", queue, concurrency: 1, needs, subscriptions, reconcile });
}

/// A node, and the seconds during which it was away.
pub(super) type Absence = (String, RangeInclusive<i64>);

struct Spread {
    failover: Arc<Failover>,
    /// When this leader first saw an absent node ready. All times are seconds since the epoch.
    returns: Mutex<HashMap<Key, i64>>,
    /// The absences that have ended within [`ABSENCE_SECONDS`].
    recent: Mutex<Vec<Absence>>,
}

impl Reconcile for Spread {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.sync(key).boxed()
    }
}

impl Spread {
    async fn sync(&self, key: &Key) -> Result<Next, ReconcileError> {
        let Failover { api, events, informers, .. } = &*self.failover;
        let Some(node) = api.informers().of(&NODES).get(key) else {
            self.returns.lock().remove(key);
            return Ok(Next::Done);
        };
        let now = Timestamp::now().as_second();
        let Some(absence) = self.ended_absence(&node, now).await? else { return Ok(Next::Done) };
        if now.abs_diff(*absence.end()) <= RECOVERY_SECONDS && self.is_recovering(&node) {
            return Ok(Next::After(POLL_INTERVAL));
        }
        self.record_absence(key, None).await?;
        self.returns.lock().remove(key);
        if absence.end().abs_diff(*absence.start()) > ABSENCE_SECONDS || self.failover.delay().is_none() {
            return Ok(Next::Done);
        }
        let absences = self.add_recent(key.name(), absence, now);
        let informers = informers.clone();
        let chosen = coracle_tasks::spawn_blocking(move || choose(&Inventory::cached(&informers), &absences));
        let chosen = chosen.await.unwrap_or_default();
        // In the order in which a set takes them, so that its moving pod does not change.
        for pod in chosen.into_iter().rev() {
            let message = format!("Moving the pod: node {key} has returned");
            match mark(api, &pod, Some(Handover::Moving)).await {
                Ok(()) => events.record(&PODS, &pod, EventType::Normal, "RestoringSpread", message),
                Err(error) => tracing::warn!(pod = %pod.key, error = explain(&error), "failed to move a pod"),
            }
        }
        Ok(Next::Done)
    }

    fn add_recent(&self, node: &str, absence: RangeInclusive<i64>, now: i64) -> Vec<Absence> {
        let mut recent = self.recent.lock();
        recent.retain(|(_, time)| now.abs_diff(*time.end()) <= ABSENCE_SECONDS);
        recent.push((node.to_owned(), absence));
        recent.clone()
    }

    /// Takes in the state of a node, and returns its absence once it is ready again.
    async fn ended_absence(&self, object: &Object, now: i64) -> Result<Option<RangeInclusive<i64>>, ApiError> {
        let node: Node = object.decode()?;
        let Some(ready) = condition(&node, "Ready") else { return Ok(None) };
        let annotation = node.metadata.annotations.as_ref().and_then(|annotations| annotations.get(ABSENT_SINCE));
        let recorded: Option<i64> = annotation.and_then(|text| text.parse().ok());
        if ready.status == "True" {
            return Ok(recorded.map(|from| from..=*self.returns.lock().entry(object.key.clone()).or_insert(now)));
        }
        self.returns.lock().remove(&object.key);
        let from = ready.last_transition_time.as_ref().map_or(now, |time| time.0.as_second().min(now));
        let is_new = recorded.is_none() && from.abs_diff(object.created) > REGISTRATION_SECONDS;
        if is_new && self.failover.delay().is_some() {
            self.record_absence(&object.key, Some(from)).await?;
        }
        Ok(None)
    }

    async fn record_absence(&self, node: &Key, from: Option<i64>) -> Result<(), ApiError> {
        let patch = json!({"metadata": {"annotations": {ABSENT_SINCE: from.map(|second| second.to_string())}}});
        self.failover.api.patch(&NODES, node, "", PatchKind::Merge, &patch).await.map(drop)
    }

    /// Whether taints, old pods or unfinished moves would distort the choice.
    fn is_recovering(&self, node: &Object) -> bool {
        let pods = self.failover.api.informers().of(&PODS);
        let is_unsettled = |pod: &Arc<Object>| {
            !pod.is_finished() && (pod.deleting.is_some() || pod.pod.handover.is_some_and(|it| it != Handover::Moving))
        };
        let is_moving =
            |pod: &Arc<Object>| pod.is_active() && pod.pod.handover.is_some_and(|it| it != Handover::NodeLost);
        if pods.read().iter().any(is_moving) {
            return true;
        }
        node.mentions(UNREACHABLE) || node.mentions(NOT_READY) || pods.read().on_node(node.key.name()).any(is_unsettled)
    }
}

/// The pods whose move makes their set more even, and whose replacement the scheduler would put on an emptier node.
pub(super) fn choose(inventory: &Inventory, absences: &[Absence]) -> Vec<Arc<Object>> {
    let mut counts: HashMap<(&str, Box<str>), usize> = HashMap::new();
    let mut allowances: HashMap<&str, usize> = HashMap::new();
    let mut candidates = Vec::new();
    for pod in inventory.all(&PODS).filter(|pod| pod.is_active() && pod.pod.handover.is_none()) {
        let (Some(set), Some(node)) = (inventory.controller(&REPLICA_SETS, pod), pod.node.as_deref()) else { continue };
        *counts.entry((&*set.uid, node.into())).or_default() += 1;
        if absences.iter().any(|(_, time)| time.contains(&pod.created) && set.created < *time.start()) {
            *allowances.entry(&*set.uid).or_default() += 1;
        }
        candidates.push((pod, &*set.uid, node));
    }
    if allowances.is_empty() {
        return Vec::new();
    }
    let mut rehearsal = inventory.rehearsal();
    let mut chosen: Vec<Arc<Object>> = Vec::new();
    candidates.order_by_key(|(pod, _, _)| std::cmp::Reverse(pod.created));
    for (pod, set, node) in candidates {
        let Some(allowance) = allowances.get_mut(set).filter(|left| **left > 0) else { continue };
        let count = |node: &str| counts.get(&(set, Box::from(node))).copied().unwrap_or(0);
        let is_emptier = |other: &str| count(other) + 1 < count(node);
        let is_stateless = matches!(mobility::of(inventory, &Node::default(), None, pod), Mobility::Stateless(_));
        // An older pod may have gathered data that the outage did not cost it.
        let has_data = absences.iter().all(|(_, time)| pod.created < *time.start()) && pod.mentions("emptyDir");
        if !is_stateless || has_data || !absences.iter().any(|(returned, _)| is_emptier(returned)) {
            continue;
        }
        let Some(destination) = rehearsal.relocate(&pod.uid, &is_emptier) else { continue };
        *counts.entry((set, node.into())).or_default() -= 1;
        *counts.entry((set, destination)).or_default() += 1;
        *allowance -= 1;
        chosen.push(pod.clone());
    }
    chosen.order_by(|a, b| a.key.cmp(&b.key));
    chosen
}
