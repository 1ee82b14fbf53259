//! Node lifecycle: a node that stops reporting becomes Unknown, taints follow from conditions, pods of lost nodes become
//! unready. What has to leave tainted nodes is [`super::eviction`]'s business.

pub(crate) mod zone;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::cache::Delta;
use coracle_apimachinery::client::resource::{LEASES, NODES, PODS};
use coracle_apimachinery::client::{Api, ApiError, Informer, Key, Object, PatchKind, Subscription};
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::failover::{CLUSTER_RESTORED, LEASE_NAMESPACE, NOT_SEEN_SINCE_RESTORE, SERVER_ISOLATED};
use coracle_apimachinery::migration::PENDING;
use coracle_apimachinery::taint::{NOT_READY, UNREACHABLE, UNSCHEDULABLE};
use coracle_apimachinery::{conditions, metered};
use coracle_controller_runtime::{
    Controller, EventType, Events, Next, Queue, Reconcile, ReconcileError, Term, enqueue_self,
};
use futures::future::{BoxFuture, FutureExt};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, NodeCondition, Pod, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::Instant;

use self::zone::{Count, EvictionRateLimiter, Zone};
use crate::failover::Vantage;
use crate::isolation::{self, PodWriter};

/// Nodes with this label do not count for the brakes.
pub(crate) const EXCLUDE_DISRUPTION: &str = "node.kubernetes.io/exclude-disruption";
/// Upstream's reason for the conditions of a silent node.
const STATUS_UNKNOWN: &str = "NodeStatusUnknown";
/// Conditions and the taint that `True` brings.
const PRESSURES: [(&str, &str); 4] = [
    ("MemoryPressure", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "node.kubernetes.io/disk-pressure"),
    ("PIDPressure", "node.kubernetes.io/pid-pressure"),
    ("NetworkUnavailable", "node.kubernetes.io/network-unavailable"),
];

/// The times by which nodes are judged.
#[derive(Debug, Clone, Copy)]
pub struct NodeMonitor {
    /// How often each node is checked.
    pub period: Duration,
    /// Silence after which a node is Unknown.
    pub grace: Duration,
    /// The same for one that has never reported.
    pub startup_grace: Duration,
}

impl Default for NodeMonitor {
    /// Upstream's.
    fn default() -> Self {
        Self { period: Duration::from_secs(5), grace: Duration::from_secs(50), startup_grace: Duration::from_secs(60) }
    }
}

/// Starts the loop.
pub(crate) fn start(term: &Term, monitor: NodeMonitor, vantage: Vantage) {
    let queue = Arc::new(Queue::default());
    let (nodes, leases, pods) = (term.informers.of(&NODES), term.informers.of(&LEASES), term.informers.of(&PODS));
    let api = term.api("node-controller");
    let zones: Arc<Mutex<HashMap<Zone, Count>>> = Arc::default();
    let counted = zones.clone();
    let census = nodes.subscribe(move |delta| count_nodes(&mut counted.lock(), delta));
    let subscriptions = vec![census, enqueue_self(&queue, &nodes), enqueue_on_renewal(&queue, &leases)];
    let reconcile = Arc::new(NodeLifecycle {
        writer: PodWriter::default(),
        events: term.recorder.events(&api, "node-controller"),
        api,
        nodes: nodes.clone(),
        leases: leases.clone(),
        pods: pods.clone(),
        seen: Mutex::default(),
        zones,
        turns: Mutex::default(),
        monitor,
        vantage,
    });
    let needs = vec![nodes, leases, pods];
    term.start(Controller { name: "node-lifecycle", queue, concurrency: 4, needs, subscriptions, reconcile });
}

/// Moves a changed node between the counts of the zones. One that never reported counts neither way, as it has nothing to lose.
fn count_nodes(zones: &mut HashMap<Zone, Count>, delta: &Delta) {
    for (state, by) in [(&delta.old, -1), (&delta.new, 1)] {
        let Some(object) = state else { continue };
        if object.labels.get(EXCLUDE_DISRUPTION).is_some() {
            continue;
        }
        let counts = zones.entry(Zone::of(&object.labels)).or_default();
        let count = match object.decode::<Node>() {
            Ok(node) => match condition(&node, "Ready") {
                Some(ready) if ready.status == "True" => &mut counts.ready,
                Some(_) => &mut counts.silent,
                None => continue,
            },
            Err(_) => &mut counts.undecodable,
        };
        *count = count.saturating_add_signed(by);
    }
    zones.retain(|_, count| *count != Count::default());
}

/// A first lease of a node is news; later renewals are noticed on the regular check.
fn enqueue_on_renewal(queue: &Arc<Queue>, leases: &Arc<Informer>) -> Subscription {
    let queue = queue.clone();
    leases.subscribe(move |delta| {
        if let (None, Some(new)) = (&delta.old, &delta.new)
            && new.key.namespace() == LEASE_NAMESPACE
        {
            queue.add(Key::new("", new.key.name()));
        }
    })
}

/// When a node was last observed, on our clock.
#[derive(Clone, Debug)]
struct Seen {
    uid: Box<str>,
    lease_revision: u64,
    heartbeat: Option<Time>,
    at: Instant,
    /// The last resource version at which it was ready and had the right taints; 0 if there was none.
    healthy_version: u64,
}

impl Seen {
    /// Takes in the newest signs of life, and returns the time since one of them changed.
    fn silence(&mut self, lease_revision: u64, heartbeat: Option<Time>) -> Duration {
        if self.lease_revision != lease_revision || self.heartbeat != heartbeat {
            (self.lease_revision, self.heartbeat, self.at) = (lease_revision, heartbeat, Instant::now());
        }
        self.at.elapsed()
    }
}

struct NodeLifecycle {
    api: Api,
    writer: PodWriter,
    events: Events,
    nodes: Arc<Informer>,
    leases: Arc<Informer>,
    pods: Arc<Informer>,
    seen: Mutex<HashMap<Key, Seen>>,
    zones: Arc<Mutex<HashMap<Zone, Count>>>,
    turns: Mutex<EvictionRateLimiter>,
    monitor: NodeMonitor,
    vantage: Vantage,
}

pub(crate) fn condition<'a>(node: &'a Node, kind: &str) -> Option<&'a NodeCondition> {
    conditions::find(&node.status.as_ref()?.conditions, kind)
}

/// Whether its pods still run under k3s. They outlive its kubelet, which a migration stops, so silence proves nothing.
pub(crate) fn is_pending(node: &Node) -> bool {
    node.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(PENDING))
}

/// Whether it fell silent while the leader was isolated. Unlike the [`Vantage`], this outlasts a restart.
pub(crate) fn is_out_of_sight(node: &Node) -> bool {
    condition(node, "Ready").is_some_and(|ready| ready.reason.as_deref() == Some(SERVER_ISOLATED))
}

/// Whether only a restore has made it Unknown, and its grace period has not ended.
pub(crate) fn is_awaited(node: &Node) -> bool {
    condition(node, "Ready").is_some_and(|ready| ready.reason.as_deref() == Some(CLUSTER_RESTORED))
}

/// The conditions of a node that fell silent; `None` when they say so already. `is_reliable` is as [`Vantage::is_reliable`].
pub fn silent_conditions(node: &Node, is_reliable: bool, now: Timestamp) -> Option<Vec<NodeCondition>> {
    let mut conditions = node.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
    let mut changed = false;
    for kind in ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"] {
        match conditions.iter_mut().find(|condition| condition.type_ == kind) {
            None => {
                changed = true;
                conditions.push(NodeCondition {
                    type_: kind.to_owned(),
                    status: "Unknown".to_owned(),
                    reason: Some("NodeStatusNeverUpdated".to_owned()),
                    message: Some("Kubelet never posted node status.".to_owned()),
                    last_heartbeat_time: node.metadata.creation_timestamp.clone(),
                    last_transition_time: Some(Time(now)),
                });
            }
            Some(condition) if condition.status != "Unknown" => {
                changed = true;
                let may_serve = !is_reliable && kind == "Ready" && condition.status == "True";
                let reason = if may_serve { SERVER_ISOLATED } else { STATUS_UNKNOWN };
                condition.status = "Unknown".to_owned();
                condition.reason = Some(reason.to_owned());
                condition.message = Some("Kubelet stopped posting node status.".to_owned());
                condition.last_transition_time = Some(Time(now));
            }
            Some(condition) if is_reliable && condition.reason.as_deref() == Some(SERVER_ISOLATED) => {
                changed = true;
                condition.reason = Some(STATUS_UNKNOWN.to_owned());
            }
            Some(condition) if condition.reason.as_deref() == Some(CLUSTER_RESTORED) => {
                changed = true;
                condition.reason = Some(NOT_SEEN_SINCE_RESTORE.to_owned());
            }
            Some(_) => {}
        }
    }
    changed.then_some(conditions)
}

/// Makes the conditions of a node Unknown; `None` when they are already.
pub(crate) async fn mark_silent(
    api: &Api,
    events: &Events,
    object: &Object,
    is_reliable: bool,
) -> Result<Option<Arc<Object>>, ApiError> {
    let mut node: Node = object.decode()?;
    let Some(conditions) = silent_conditions(&node, is_reliable, Timestamp::now()) else { return Ok(None) };
    let was_ready = condition(&node, "Ready").is_some_and(|ready| ready.status == "True");
    let status = node.status.get_or_insert_default();
    status.conditions = Some(conditions);
    let marked = api.update_status(&NODES, object, status).await?;
    if was_ready {
        let message = format!("Node {} status is now: NodeNotReady", object.key.name());
        events.record(&NODES, &marked, EventType::Normal, "NodeNotReady", message);
    }
    Ok(Some(marked))
}

/// The taints that a node's conditions ask for; `None` when it has just these. `evict`: NoExecute taints may be added.
pub fn taints(node: &Node, evict: bool, now: Timestamp) -> Option<Vec<Taint>> {
    let mut wanted: Vec<(&str, &str)> = Vec::new();
    match condition(node, "Ready").map(|ready| ready.status.as_str()) {
        Some("True") | None => {}
        Some("Unknown") => wanted.extend([(UNREACHABLE, "NoSchedule"), (UNREACHABLE, "NoExecute")]),
        Some(_) => wanted.extend([(NOT_READY, "NoSchedule"), (NOT_READY, "NoExecute")]),
    }
    for (kind, taint) in PRESSURES {
        if condition(node, kind).is_some_and(|condition| condition.status == "True") {
            wanted.push((taint, "NoSchedule"));
        }
    }
    if node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true) {
        wanted.push((UNSCHEDULABLE, "NoSchedule"));
    }
    if !evict {
        wanted.retain(|(_, effect)| *effect != "NoExecute");
    }
    let present = node.spec.as_ref().and_then(|spec| spec.taints.clone()).unwrap_or_default();
    // Before a node reports for the first time, the taint it was registered with stays.
    let reported = condition(node, "Ready").is_some();
    let ours = |taint: &Taint| match (taint.key.as_str(), taint.effect.as_str()) {
        (NOT_READY | UNREACHABLE, "NoSchedule" | "NoExecute") => reported,
        (UNSCHEDULABLE, "NoSchedule") => true,
        (key, "NoSchedule") => PRESSURES.iter().any(|(_, taint)| *taint == key),
        _ => false,
    };
    let is = |taint: &Taint, (key, effect): &(&str, &str)| taint.key == *key && taint.effect == *effect;
    let mut result: Vec<Taint> =
        present.iter().filter(|taint| !ours(taint) || wanted.iter().any(|pair| is(taint, pair))).cloned().collect();
    for pair in &wanted {
        if !result.iter().any(|taint| is(taint, pair)) {
            let (key, effect) = (pair.0.to_owned(), pair.1.to_owned());
            result.push(Taint { key, effect, value: None, time_added: Some(Time(now)) });
        }
    }
    (result != present).then_some(result)
}

/// Whether the node is not ready and has no taint that evicts yet.
fn needs_turn(node: &Node) -> bool {
    let present = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    let tainted =
        present.iter().any(|taint| taint.effect == "NoExecute" && (taint.key == UNREACHABLE || taint.key == NOT_READY));
    let ready = condition(node, "Ready").is_none_or(|ready| ready.status == "True");
    !tainted && !ready
}

impl Reconcile for NodeLifecycle {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.sync(key).boxed()
    }
}

impl NodeLifecycle {
    async fn sync(&self, key: &Key) -> Result<Next, ReconcileError> {
        let Some(mut object) = self.nodes.get(key) else {
            self.forget(key);
            return Ok(Next::Done);
        };
        if self.is_still_healthy(&object) {
            return Ok(Next::After(self.monitor.period));
        }
        let mut node: Node = isolation::decode(&NODES, &object)?;
        let mut silence = self.silence(&object, &node);
        let grace = if condition(&node, "Ready").is_none() { self.monitor.startup_grace } else { self.monitor.grace };
        let lease = self.leases.get(&Key::new(LEASE_NAMESPACE, key.name()));
        let grace = grace.saturating_add(lease.as_deref().map(metered::renewal_delay).unwrap_or_default());
        let is_reliable = self.vantage.is_reliable();
        if silence > grace && silent_conditions(&node, is_reliable, Timestamp::now()).is_some() {
            self.refresh_lease(key.name()).await?;
            silence = self.silence(&object, &node);
        }
        if silence > grace
            && let Some(marked) = mark_silent(&self.api, &self.events, &object, is_reliable).await?
        {
            node = marked.decode()?;
            object = marked;
        }
        let ready = condition(&node, "Ready").map(|ready| ready.status.clone());
        let lacks_evidence = !self.vantage.is_reliable() || is_out_of_sight(&node) || is_awaited(&node);
        let is_excused = is_pending(&node) || (ready.as_deref() == Some("Unknown") && lacks_evidence);
        // No pod may keep the node from its taints.
        let mut marked = Ok(());
        if ready.as_deref().is_some_and(|ready| ready != "True") && !is_excused {
            marked = self.mark_pods_not_ready(key.name()).await;
        }
        let evict = !is_excused && self.may_evict(&object, &node);
        if let Some(taints) = taints(&node, evict, Timestamp::now()) {
            let patch = json!({
                "metadata": {"uid": &*object.uid, "resourceVersion": object.resource_version.to_string()},
                "spec": {"taints": taints},
            });
            let patched = self.api.patch(&NODES, key, "", PatchKind::Merge, &patch).await;
            if evict && needs_turn(&node) && patched.as_ref().is_err_and(ApiError::is_conflict) {
                self.turns.lock().give_back(&Zone::of(&object.labels));
            }
            patched?;
        } else if ready.as_deref() == Some("True")
            && !is_pending(&node)
            && let Some(seen) = self.seen.lock().get_mut(key)
        {
            seen.healthy_version = object.resource_version;
        }
        marked.map(|()| Next::After(self.monitor.period))
    }

    /// Whether a node that needed nothing is unchanged and renews its lease. Most checks end here, without decoding it.
    fn is_still_healthy(&self, object: &Object) -> bool {
        let lease_revision = self.lease_revision(object);
        let mut seen = self.seen.lock();
        let known = seen.get_mut(&object.key).filter(|known| known.healthy_version == object.resource_version);
        known.is_some_and(|known| known.silence(lease_revision, known.heartbeat.clone()) <= self.monitor.grace)
    }

    fn lease_revision(&self, node: &Object) -> u64 {
        self.leases.get(&Key::new(LEASE_NAMESPACE, node.key.name())).map_or(0, |lease| lease.resource_version)
    }

    /// Reads a node's lease into the cache, so that a cache that has fallen behind does not make live nodes Unknown.
    async fn refresh_lease(&self, node: &str) -> Result<(), ApiError> {
        match self.api.get_path(&LEASES.object(LEASE_NAMESPACE, node)).await {
            Ok(lease) => self.api.informers().observe(&LEASES, &lease),
            // A role without `autoupdate` never gains the permission, and dead nodes must still be detected.
            Err(error) if matches!(error.code(), Some(403 | 404)) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn forget(&self, key: &Key) {
        if let Some(seen) = self.seen.lock().remove(key) {
            let about = k8s_openapi::api::core::v1::ObjectReference {
                kind: Some("Node".to_owned()),
                name: Some(key.name().to_owned()),
                uid: Some(seen.uid.to_string()),
                ..Default::default()
            };
            let message = format!("Node {0} event: Removing Node {0} from Controller", key.name());
            self.events.record_about(about, EventType::Normal, "RemovingNode", message);
        }
    }

    /// How long nothing has been observed of the node, neither by its status nor by its lease.
    fn silence(&self, object: &Object, node: &Node) -> Duration {
        let lease_revision = self.lease_revision(object);
        let heartbeat = condition(node, "Ready").and_then(|ready| ready.last_heartbeat_time.clone());
        let mut seen = self.seen.lock();
        if let Some(known) = seen.get_mut(&object.key)
            && known.uid == object.uid
        {
            if is_pending(node) {
                known.at = Instant::now();
            }
            return known.silence(lease_revision, heartbeat);
        }
        let message = format!("Node {0} event: Registered Node {0} in Controller", object.key.name());
        self.events.record(&NODES, object, EventType::Normal, "RegisteredNode", message);
        let first = Seen { uid: object.uid.clone(), lease_revision, heartbeat, at: Instant::now(), healthy_version: 0 };
        seen.insert(object.key.clone(), first);
        Duration::ZERO
    }

    /// Whether the node may have NoExecute taints for its silence: it has them already, or it is its turn.
    fn may_evict(&self, object: &Object, node: &Node) -> bool {
        let (zones, zone) = (self.zones.lock(), Zone::of(&object.labels));
        let own = zones.get(&zone).copied().unwrap_or_default();
        let mut turns = self.turns.lock();
        if turns.observe(&zones) {
            // No heartbeat was received while we were cut off: everybody gets the time to report again.
            self.seen.lock().values_mut().for_each(|seen| seen.at = Instant::now());
        }
        if turns.is_halted() {
            return false;
        }
        !needs_turn(node) || turns.take(&zone, own, Instant::now())
    }

    /// Fails only with a conflict. A refusal is tried again at the next check, since a backoff would delay those checks.
    async fn mark_pods_not_ready(&self, node: &str) -> Result<(), ReconcileError> {
        let pods: Vec<Arc<Object>> =
            self.pods.read().on_node(node).filter(|pod| pod.pod.ready && !pod.is_finished()).cloned().collect();
        let pods = Vec::from_iter(&pods);
        let written = self.writer.each(&pods, &|pod| self.mark_not_ready(pod).boxed()).await;
        let mut result = Ok(());
        for (pod, error) in written.failed {
            if error.is_conflict() {
                result = Err(error.into());
            } else {
                tracing::warn!(pod = %pod.key, error = explain(&error), "failed to mark a pod as not ready");
            }
        }
        result
    }

    async fn mark_not_ready(&self, object: &Object) -> Result<(), ApiError> {
        let Some(mut status) = isolation::decode::<Pod>(&PODS, object)?.status else { return Ok(()) };
        for condition in status.conditions.iter_mut().flatten().filter(|condition| condition.type_ == "Ready") {
            condition.status = "False".to_owned();
            condition.last_transition_time = Some(Time(Timestamp::now()));
        }
        self.api.update_status(&PODS, object, &status).await?;
        self.events.record(&PODS, object, EventType::Warning, "NodeNotReady", "Node is not ready".to_owned());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    const NOW: Timestamp = Timestamp::UNIX_EPOCH;

    fn node(ready: &str, spec: Value) -> Node {
        let conditions = if ready.is_empty() { json!([]) } else { json!([{"type": "Ready", "status": ready}]) };
        serde_json::from_value(json!({"metadata": {"name": "n"}, "spec": spec, "status": {"conditions": conditions}}))
            .unwrap()
    }

    fn pairs(taints: Option<Vec<Taint>>) -> Option<Vec<String>> {
        let short = |taint: Taint| format!("{}:{}", taint.key.rsplit('/').next().unwrap_or_default(), taint.effect);
        taints.map(|taints| taints.into_iter().map(short).collect())
    }

    #[test]
    fn taints_follow_conditions_and_leave_others_alone() {
        let own = json!({"taints": [{"key": "mine", "effect": "NoSchedule"}]});
        assert_eq!(taints(&node("True", own.clone()), true, NOW), None);
        let expected = ["mine:NoSchedule", "unreachable:NoSchedule", "unreachable:NoExecute"];
        assert_eq!(pairs(taints(&node("Unknown", own.clone()), true, NOW)), Some(expected.map(str::to_owned).to_vec()));
        let calm = ["mine:NoSchedule", "not-ready:NoSchedule"];
        assert_eq!(pairs(taints(&node("False", own), false, NOW)), Some(calm.map(str::to_owned).to_vec()));
        let back = json!({"taints": [{"key": UNREACHABLE, "effect": "NoExecute"}, {"key": NOT_READY, "effect": "NoSchedule"}]});
        assert_eq!(pairs(taints(&node("True", back.clone()), true, NOW)), Some(vec![]));
        // Registered, but never reported: what it came with stays.
        assert_eq!(taints(&node("", back), true, NOW), None);
        let cordoned = taints(&node("True", json!({"unschedulable": true})), true, NOW);
        assert_eq!(pairs(cordoned), Some(vec!["unschedulable:NoSchedule".to_owned()]));
    }

    #[test]
    fn a_silent_node_becomes_unknown_once() {
        let node = node("True", json!({}));
        let conditions = silent_conditions(&node, true, NOW).unwrap();
        assert_eq!(conditions.len(), 4);
        assert_eq!(
            (conditions[0].status.as_str(), conditions[0].reason.as_deref()),
            ("Unknown", Some("NodeStatusUnknown"))
        );
        assert_eq!(conditions[1].reason.as_deref(), Some("NodeStatusNeverUpdated"));
        let mut silent = node;
        silent.status.as_mut().unwrap().conditions = Some(conditions);
        assert_eq!(silent_conditions(&silent, true, NOW), None);
    }

    #[test]
    fn only_a_node_that_was_ready_is_out_of_sight_and_only_during_the_isolation() {
        for (ready, reliabilities, expected) in [
            ("True", &[false, false][..], true),
            ("True", &[false, true], false),
            ("True", &[true, false], false),
            ("False", &[false], false),
        ] {
            let mut node = node(ready, json!({}));
            for is_reliable in reliabilities {
                if let Some(conditions) = silent_conditions(&node, *is_reliable, NOW) {
                    node.status.as_mut().unwrap().conditions = Some(conditions);
                }
            }
            assert_eq!(is_out_of_sight(&node), expected, "{ready} {reliabilities:?}");
        }
    }

    #[test]
    fn a_node_stays_unseen_when_its_grace_period_after_a_restore_ends() {
        let mut node = node("Unknown", json!({}));
        node.status.as_mut().unwrap().conditions.as_mut().unwrap()[0].reason = Some(CLUSTER_RESTORED.to_owned());
        assert!(is_awaited(&node));
        node.status.as_mut().unwrap().conditions = silent_conditions(&node, false, NOW);
        assert_eq!(condition(&node, "Ready").unwrap().reason.as_deref(), Some(NOT_SEEN_SINCE_RESTORE));
        assert_eq!(silent_conditions(&node, true, NOW), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_restarted_server_gives_a_node_that_is_out_of_sight_the_grace_period() {
        let (api, events, requests) = crate::testing::scripted(vec![(503, "{}".to_owned()); 3]);
        let informers = api.informers().clone();
        let controller = controller(api, events);
        let metadata = json!({"name": "n", "uid": "n", "resourceVersion": "1"});
        let conditions = silent_conditions(&node("True", json!({})), false, NOW);
        let spec = json!({"taints": [{"key": UNREACHABLE, "effect": "NoSchedule"}]});
        let node = json!({"metadata": metadata, "spec": spec, "status": {"conditions": conditions}});
        informers.observe(&NODES, node.to_string().as_bytes());
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        let pod = json!({"metadata": metadata, "spec": {"nodeName": "n"}, "status": status});
        informers.observe(&PODS, pod.to_string().as_bytes());
        for (seconds, sent) in [(0, 0), (49, 0), (2, 1)] {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            _ = controller.sync(&Key::new("", "n")).await;
            assert_eq!(requests.lock().len(), sent, "after {seconds} s");
        }
    }

    #[test]
    fn the_counts_of_a_zone_follow_a_node_from_its_first_report_to_its_removal() {
        let (mut zones, mut old) = (HashMap::new(), None);
        for (ready, expected) in
            [(Some(""), None), (Some("True"), Some((1, 0))), (Some("Unknown"), Some((0, 1))), (None, None)]
        {
            let json = ready.map(|ready| serde_json::to_vec(&node(ready, json!({}))).unwrap());
            let new =
                json.map(|json| Arc::new(coracle_apimachinery::client::object::parse(&NODES, &json, false).unwrap()));
            count_nodes(&mut zones, &Delta { old: std::mem::replace(&mut old, new.clone()), new });
            assert_eq!(zones.values().next().map(|count| (count.ready, count.silent)), expected);
        }
        let mut excluded = node("True", json!({}));
        excluded.metadata.labels = Some([("node.kubernetes.io/exclude-disruption".to_owned(), String::new())].into());
        let excluded =
            coracle_apimachinery::client::object::parse(&NODES, &serde_json::to_vec(&excluded).unwrap(), false);
        count_nodes(&mut zones, &Delta { old, new: Some(Arc::new(excluded.unwrap())) });
        assert!(zones.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_is_silent_only_if_the_api_confirms_its_cached_lease() {
        let lease = |version: &str| {
            json!({"metadata": {"name": "n", "namespace": LEASE_NAMESPACE, "uid": "l", "resourceVersion": version}})
                .to_string()
        };
        let answers = [200, 503, 200, 409, 403, 409].map(|code| (code, lease("3"))).to_vec();
        let (api, events, requests) = crate::testing::scripted(answers);
        let (informers, controller) = (api.informers().clone(), controller(api, events));
        let node = json!({"metadata": {"name": "n", "uid": "n", "resourceVersion": "1"},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        informers.observe(&NODES, node.to_string().as_bytes());
        informers.observe(&LEASES, lease("2").as_bytes());
        // The first check, a renewal that the cache lacks, a failure, a true silence, and a missing permission.
        for expected in ["", "GET", "GET", "GET PUT", "GET PUT"] {
            _ = controller.sync(&Key::new("", "n")).await;
            let sent = std::mem::take(&mut *requests.lock());
            let methods: Vec<&str> = sent.iter().filter_map(|request| request.split(' ').next()).collect();
            assert_eq!(methods.join(" "), expected);
            tokio::time::advance(Duration::from_secs(61)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_isolated_leader_leaves_the_pods_of_silent_nodes_alone_until_they_had_time_to_reconnect() {
        use crate::failover::Standing::{Connected, Isolated};
        let (api, events, requests) = crate::testing::scripted(vec![(503, "{}".to_owned()); 4]);
        let informers = api.informers().clone();
        let controller = controller(api, events);
        let metadata = json!({"name": "n", "uid": "n", "resourceVersion": "1"});
        let status = |ready: &str| json!({"conditions": [{"type": "Ready", "status": ready}]});
        let spec = json!({"taints": [{"key": UNREACHABLE, "effect": "NoSchedule"}]});
        let node = json!({"metadata": metadata, "spec": spec, "status": status("Unknown")});
        informers.observe(&NODES, node.to_string().as_bytes());
        let pod = json!({"metadata": metadata, "spec": {"nodeName": "n"}, "status": status("True")});
        informers.observe(&PODS, pod.to_string().as_bytes());
        // In the end the pod is written, and the taint too although that has failed.
        for (standing, seconds, sent) in [(Isolated, 900, 0), (Connected, 44, 0), (Connected, 1, 2)] {
            controller.vantage.record(standing);
            tokio::time::advance(Duration::from_secs(seconds)).await;
            _ = controller.sync(&Key::new("", "n")).await;
            assert_eq!(requests.lock().len(), sent, "after {seconds} s");
        }
    }

    fn controller(api: Api, events: Events) -> NodeLifecycle {
        let informers = api.informers().clone();
        NodeLifecycle {
            writer: PodWriter::default(),
            api,
            events,
            nodes: informers.of(&NODES),
            leases: informers.of(&LEASES),
            pods: informers.of(&PODS),
            seen: Mutex::default(),
            zones: Arc::default(),
            turns: Mutex::default(),
            monitor: NodeMonitor::default(),
            vantage: Vantage::default(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_under_k3s_is_never_silent_and_gets_the_grace_period_afterwards() {
        let (api, events, requests) = crate::testing::scripted(vec![(503, "{}".to_owned())]);
        let (informers, controller) = (api.informers().clone(), controller(api, events));
        let pending = json!({PENDING: "true"});
        for (version, annotations, seconds, sent) in
            [("1", &pending, 0, 0), ("1", &pending, 900, 0), ("2", &json!({}), 40, 0), ("2", &json!({}), 40, 1)]
        {
            let node = json!({"metadata": {"name": "n", "uid": "n", "resourceVersion": version, "annotations": annotations},
                "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
            informers.observe(&NODES, node.to_string().as_bytes());
            tokio::time::advance(Duration::from_secs(seconds)).await;
            _ = controller.sync(&Key::new("", "n")).await;
            assert_eq!(requests.lock().len(), sent, "after {seconds} s");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_current_announcement_extends_the_grace_period() {
        let renewed = "2026-01-01T00:00:10.000000Z";
        for (announced, grace) in [(renewed, 65), ("2026-01-01T00:00:00.000000Z", 50)] {
            let (api, events, requests) = crate::testing::scripted(vec![(503, "{}".to_owned())]);
            let informers = api.informers().clone();
            let controller = controller(api, events);
            let mut metadata = json!({"name": "n", "uid": "n", "resourceVersion": "1"});
            let node = json!({"metadata": metadata, "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
            informers.observe(&NODES, node.to_string().as_bytes());
            metadata["namespace"] = LEASE_NAMESPACE.into();
            metadata["annotations"] = json!({metered::ANNOTATION: announced});
            let lease = json!({"metadata": metadata, "spec": {"renewTime": renewed}});
            informers.observe(&LEASES, lease.to_string().as_bytes());
            for (seconds, expected) in [(0, 0), (grace, 0), (1, 1)] {
                tokio::time::advance(Duration::from_secs(seconds)).await;
                _ = controller.sync(&Key::new("", "n")).await;
                assert_eq!(requests.lock().len(), expected, "{grace}");
            }
        }
    }

    #[test]
    fn an_undecodable_node_counts_for_its_zone_until_it_is_removed() {
        let json = json!({"metadata": {"name": "n"}, "spec": {"unschedulable": "yes"}}).to_string();
        let node = Arc::new(coracle_apimachinery::client::object::parse(&NODES, json.as_bytes(), false).unwrap());
        let mut zones = HashMap::new();
        count_nodes(&mut zones, &Delta { old: None, new: Some(node.clone()) });
        assert_eq!(zones.values().next(), Some(&Count { undecodable: 1, ..Count::default() }));
        count_nodes(&mut zones, &Delta { old: Some(node), new: None });
        assert!(zones.is_empty());
    }
}
