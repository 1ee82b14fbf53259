//! Pods that wait for a node: ready to be tried, waiting out a backoff, or waiting for the cluster to change.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::Key;
use coracle_apimachinery::memory::Shrink;
use tokio::time::Instant;

use super::devices::{extended, pod_claims};
use super::filter::Plugin;
use super::pod_info::PodInfo;

const BACKOFF_BASE: Duration = Duration::from_secs(1);
const BACKOFF_CAP: Duration = Duration::from_secs(10);
/// No pod waits longer than this without another try.
const MAX_UNSCHEDULABLE_DELAY: Duration = Duration::from_secs(300);
/// The memory of a typical waiting pod, without what it shares.
const POD_BYTES: usize = 670;

/// What happened in the cluster, as far as it can make a pod schedulable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hint {
    /// A node came, or its labels, taints, capacity or features changed.
    Node,
    /// A pod left a node or shrank.
    PodGone,
    /// A pod came to a node or changed its labels.
    PodPlaced,
    /// Labels of a namespace changed.
    Namespace,
    /// A claim, volume, storage class or object of a CSI driver came or changed.
    Storage,
    /// A ResourceClaim came or changed.
    DeviceClaim,
    /// A slice or a device class changed, or devices were deallocated or lost a taint.
    Devices,
    /// A device class came or changed, and may provide an extended resource.
    DeviceClass,
}

impl Hint {
    fn helps(self, plugin: Plugin) -> bool {
        match self {
            Hint::Node => true,
            Hint::PodGone => matches!(
                plugin,
                Plugin::NodePorts
                    | Plugin::VolumeRestrictions
                    | Plugin::NodeVolumeLimits
                    | Plugin::NodeResourcesFit
                    | Plugin::PodTopologySpread
                    | Plugin::InterPodAffinity
            ),
            Hint::PodPlaced => matches!(plugin, Plugin::InterPodAffinity | Plugin::PodTopologySpread),
            Hint::Namespace => plugin == Plugin::InterPodAffinity,
            Hint::Storage => matches!(plugin, Plugin::VolumeBinding | Plugin::NodeVolumeLimits),
            Hint::DeviceClaim => plugin == Plugin::ResourceClaim,
            // Not a search that was cut short: busy devices would keep the scheduler busy with it.
            Hint::Devices => matches!(plugin, Plugin::DynamicResources | Plugin::DeviceSelector),
            Hint::DeviceClass => plugin == Plugin::NodeResourcesFit,
        }
    }
}

enum QueueState {
    Active(Rank),
    Backoff {
        until: Instant,
        /// It need not be waited out while no other pod is ready.
        is_skippable: bool,
    },
    Unschedulable {
        /// Who rejected the pod; `None` stands for nobody in particular.
        plugins: Vec<Option<Plugin>>,
        until: Instant,
    },
    Gated,
    /// Taken out, a decision or binding under way.
    Taken,
}

/// Priority, namespace and arrival. Namespaces take turns within a priority, so that the pods of one do not delay those of another.
type Rank = (Reverse<i32>, Box<str>, u64);

struct Entry {
    pod: Arc<PodInfo>,
    place: QueueState,
    attempts: u32,
    arrival: u64,
    first_try: Option<Instant>,
    last_try: Instant,
}

impl Entry {
    fn active(&self) -> QueueState {
        QueueState::Active((Reverse(self.pod.priority), self.pod.key.namespace().into(), self.arrival))
    }

    fn backoff_end(&self) -> Instant {
        self.last_try + BACKOFF_BASE.saturating_mul(1 << self.attempts.saturating_sub(1).min(10)).min(BACKOFF_CAP)
    }
}

/// The queue. One task owns it. No operation costs more with the number of pods that it does not concern.
#[derive(Default)]
pub struct SchedulingQueue {
    entries: HashMap<Box<str>, Entry>,
    order: Order,
    arrivals: u64,
}

/// The uids of the entries by their state.
#[derive(Default)]
struct Order {
    active: BTreeMap<Rank, Box<str>>,
    /// All that wait for a time, by that time and their arrival.
    due: BTreeMap<(Instant, u64), Box<str>>,
    /// Those of them in a backoff that is skippable.
    skippable: BTreeMap<(Instant, u64), Box<str>>,
    /// The unschedulable ones by who rejected them, and their number.
    rejected: HashMap<Option<Plugin>, HashSet<Box<str>>>,
    unschedulable: usize,
    /// The namespace that had the last turn.
    last: Box<str>,
}

impl Order {
    /// The active pod whose turn it is.
    fn next_active(&mut self) -> Option<Box<str>> {
        let first = self.active.first_key_value()?;
        let priority = first.0.0;
        let later = self.active.range((priority, self.last.clone(), u64::MAX)..).next();
        let (rank, uid) = later.filter(|(rank, _)| rank.0 == priority).unwrap_or(first);
        self.last.clone_from(&rank.1);
        Some(uid.clone())
    }

    fn insert(&mut self, entry: &Entry) {
        let uid = || entry.pod.uid.clone();
        match &entry.place {
            QueueState::Active(rank) => drop(self.active.insert(rank.clone(), uid())),
            QueueState::Backoff { until, is_skippable } => {
                self.due.insert((*until, entry.arrival), uid());
                self.skippable.extend(is_skippable.then(|| ((*until, entry.arrival), uid())));
            }
            QueueState::Unschedulable { plugins, until } => {
                self.due.insert((*until, entry.arrival), uid());
                self.unschedulable += 1;
                for plugin in plugins {
                    self.rejected.entry(*plugin).or_default().insert(uid());
                }
            }
            QueueState::Gated | QueueState::Taken => {}
        }
    }

    fn remove(&mut self, entry: &Entry) {
        match &entry.place {
            QueueState::Active(rank) => drop(self.active.remove(rank)),
            QueueState::Backoff { until, .. } => {
                self.due.remove(&(*until, entry.arrival));
                self.skippable.remove(&(*until, entry.arrival));
            }
            QueueState::Unschedulable { plugins, until } => {
                self.due.remove(&(*until, entry.arrival));
                self.unschedulable -= 1;
                self.rejected.retain(|plugin, uids| {
                    if plugins.contains(plugin) {
                        uids.remove(&entry.pod.uid);
                        uids.shrink_if_sparse();
                    }
                    !uids.is_empty()
                });
            }
            QueueState::Gated | QueueState::Taken => {}
        }
    }
}

impl SchedulingQueue {
    /// Takes in a pod without a node, or its new state.
    pub fn put(&mut self, pod: Arc<PodInfo>, now: Instant) {
        if let Some(entry) = self.entries.get_mut(&pod.uid) {
            let changed = entry.pod.resource_version != pod.resource_version && relevant(&entry.pod, &pod);
            let uid = pod.uid.clone();
            let gated = pod.gated;
            entry.pod = pod;
            match entry.place {
                QueueState::Gated if !gated => self.activate(&uid),
                QueueState::Unschedulable { .. } if changed => self.wake(&uid, now),
                _ => {}
            }
            return;
        }
        self.arrivals += 1;
        let (uid, gated) = (pod.uid.clone(), pod.gated);
        let entry = Entry {
            pod,
            place: QueueState::Gated,
            attempts: 0,
            arrival: self.arrivals,
            first_try: None,
            last_try: now,
        };
        self.entries.insert(uid.clone(), entry);
        if !gated {
            self.activate(&uid);
        }
    }

    /// How often a pod has been tried, and when first.
    pub fn attempts(&self, uid: &str) -> Option<(u32, Instant)> {
        let entry = self.entries.get(uid)?;
        Some((entry.attempts, entry.first_try?))
    }

    /// The pod needs no node any more.
    pub fn remove(&mut self, uid: &str) -> bool {
        let Some(entry) = self.entries.remove(uid) else { return false };
        self.entries.shrink_if_sparse();
        self.order.remove(&entry);
        true
    }

    /// The next pod to try: of the ready ones, else one whose backoff need not be waited out because nothing else waits.
    pub fn pop(&mut self, now: Instant) -> Option<Arc<PodInfo>> {
        while let Some(due) = self.order.due.first_entry().filter(|due| due.key().0 <= now) {
            let uid = due.remove();
            self.activate(&uid);
        }
        let uid = self.order.next_active().or_else(|| self.order.skippable.values().next().cloned())?;
        let entry = self.enter(&uid, |_| QueueState::Taken)?;
        entry.attempts += 1;
        entry.first_try.get_or_insert(now);
        entry.last_try = now;
        Some(entry.pod.clone())
    }

    /// The pod fits nowhere now: it waits for a change.
    pub fn unschedulable(&mut self, uid: &str, plugins: HashSet<Plugin>, now: Instant) {
        let plugins = if plugins.is_empty() { vec![None] } else { plugins.into_iter().map(Some).collect() };
        self.enter(uid, |_| QueueState::Unschedulable { plugins, until: now + MAX_UNSCHEDULABLE_DELAY });
    }

    /// Something went wrong; the pod is tried again after its backoff.
    pub fn failed(&mut self, uid: &str) {
        self.enter(uid, |entry| QueueState::Backoff { until: entry.backoff_end(), is_skippable: false });
    }

    /// Something happened: pods that it may help are tried again, after their backoff.
    pub fn hint(&mut self, hint: Hint, now: Instant) {
        self.hint_some(hint, &|_| true, now);
    }

    /// A PersistentVolumeClaim has changed, which can help only the pods that use it.
    pub fn hint_claim(&mut self, claim: &Key, now: Instant) {
        let uses = |pod: &PodInfo| {
            pod.key.namespace() == claim.namespace() && pod.rules.iter().any(|rules| rules.claims.contains(claim))
        };
        self.hint_some(Hint::Storage, &uses, now);
    }

    /// A DeviceClass has changed, which can also help pods that lack an extended resource.
    pub fn hint_device_class(&mut self, now: Instant) {
        self.hint_some(Hint::DeviceClass, &|pod| !extended::demands(pod).is_empty(), now);
    }

    fn hint_some(&mut self, hint: Hint, concerns: &dyn Fn(&PodInfo) -> bool, now: Instant) {
        let helped = self.order.rejected.iter().filter(|(plugin, _)| plugin.is_none_or(|plugin| hint.helps(plugin)));
        let woken: Vec<Box<str>> = helped
            .flat_map(|(_, uids)| uids)
            .filter(|uid| self.entries.get(*uid).is_some_and(|entry| concerns(&entry.pod)))
            .cloned()
            .collect();
        woken.iter().for_each(|uid| self.wake(uid, now));
    }

    /// Whether a pod can be tried now.
    pub fn has_active(&self) -> bool {
        !self.order.active.is_empty() || !self.order.skippable.is_empty()
    }

    /// No backoff or wait ends before this.
    pub fn next_due(&self) -> Option<Instant> {
        self.order.due.keys().next().map(|(until, _)| *until)
    }

    /// How many pods wait for what, those being decided about among them.
    pub fn counts(&self) -> [(&'static str, usize); 3] {
        let (active, waiting) = (self.order.active.len(), self.order.unschedulable);
        let rest = self.entries.len().saturating_sub(active + waiting);
        [("active", active), ("unschedulable", waiting), ("backoff", rest)]
    }

    /// An estimate of its memory.
    pub fn bytes(&self) -> usize {
        self.entries.len() * POD_BYTES
    }

    /// Number of pods.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether no pod waits.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    fn wake(&mut self, uid: &str, now: Instant) {
        self.enter(uid, |entry| match entry.backoff_end() {
            until if until > now => QueueState::Backoff { until, is_skippable: true },
            _ => entry.active(),
        });
    }

    fn activate(&mut self, uid: &str) {
        self.enter(uid, Entry::active);
    }

    /// The one way in which the state of a pod changes.
    fn enter(&mut self, uid: &str, state: impl FnOnce(&Entry) -> QueueState) -> Option<&mut Entry> {
        let entry = self.entries.get_mut(uid)?;
        self.order.remove(entry);
        entry.place = state(entry);
        self.order.insert(entry);
        Some(entry)
    }
}

/// Whether an update of a waiting pod can change where it fits. Of its status, only the names of generated claims do.
fn relevant(old: &PodInfo, new: &PodInfo) -> bool {
    old.labels != new.labels
        || old.template.requests != new.template.requests
        || old.template.tolerations != new.template.tolerations
        || old.gated != new.gated
        || old.template.node_selector != new.template.node_selector
        || pod_claims(old) != pod_claims(new)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::pod;
    use serde_json::json;

    fn waiting(name: &str, priority: i32) -> Arc<PodInfo> {
        pod(name, json!({"spec": {"priority": priority}}))
    }

    fn popped(queue: &mut SchedulingQueue, now: Instant) -> Option<String> {
        queue.pop(now).map(|pod| pod.uid.to_string())
    }

    #[test]
    fn the_most_important_pod_comes_first_then_who_waits_longest() {
        let now = Instant::now();
        let mut queue = SchedulingQueue::default();
        for (name, priority) in [("a", 0), ("b", 5), ("c", 0)] {
            queue.put(waiting(name, priority), now);
        }
        let order: Vec<_> = std::iter::from_fn(|| popped(&mut queue, now)).collect();
        assert_eq!(order, ["b", "a", "c"]);
    }

    #[test]
    fn only_what_may_help_wakes_a_pod_and_its_backoff_is_for_letting_others_pass() {
        let start = Instant::now();
        let mut queue = SchedulingQueue::default();
        queue.put(waiting("a", 0), start);
        queue.pop(start);
        queue.unschedulable("a", HashSet::from([Plugin::NodeResourcesFit]), start);
        queue.hint(Hint::PodPlaced, start);
        assert_eq!(popped(&mut queue, start + Duration::from_secs(2)), None);
        queue.hint(Hint::PodGone, start);
        queue.put(waiting("b", -1), start);
        assert_eq!(
            (popped(&mut queue, start), popped(&mut queue, start)),
            (Some("b".to_owned()), Some("a".to_owned()))
        );
    }

    #[test]
    fn a_pod_that_several_rejected_is_woken_once_and_a_removed_one_never() {
        let now = Instant::now();
        let mut queue = SchedulingQueue::default();
        let both = [Plugin::NodePorts, Plugin::VolumeBinding];
        for (name, plugins) in [("a", &both[..]), ("b", &both), ("c", &[])] {
            queue.put(waiting(name, 0), now);
            queue.pop(now);
            queue.unschedulable(name, plugins.iter().copied().collect(), now);
        }
        queue.remove("b");
        queue.hint(Hint::Node, now);
        assert_eq!(std::iter::from_fn(|| popped(&mut queue, now)).collect::<Vec<_>>(), ["a", "c"]);
        queue.hint(Hint::Storage, now);
        assert_eq!((queue.has_active(), queue.next_due(), queue.counts()[1].1), (false, None, 0));
    }

    #[test]
    fn a_claim_wakes_only_the_pods_that_use_it() {
        let (now, mut queue) = (Instant::now(), SchedulingQueue::default());
        for name in ["a", "b"] {
            let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": name}});
            queue.put(pod(name, json!({"spec": {"volumes": [volume]}})), now);
            queue.pop(now);
            queue.unschedulable(name, [Plugin::VolumeBinding].into(), now);
        }
        queue.hint_claim(&Key::new("elsewhere", "a"), now);
        queue.hint_claim(&Key::new(waiting("b", 0).key.namespace(), "b"), now);
        assert_eq!(std::iter::from_fn(|| popped(&mut queue, now)).collect::<Vec<_>>(), ["b"]);
    }

    #[test]
    fn a_device_class_wakes_only_pods_that_lack_an_extended_resource() {
        let (now, mut queue) = (Instant::now(), SchedulingQueue::default());
        for (name, resource) in [("a", "cpu"), ("b", "example.com/gpu")] {
            let containers = json!([{"name": "c", "resources": {"requests": {resource: "9"}}}]);
            queue.put(pod(name, json!({"spec": {"containers": containers}})), now);
            queue.pop(now);
            queue.unschedulable(name, [Plugin::NodeResourcesFit].into(), now);
        }
        queue.hint_device_class(now);
        assert_eq!(std::iter::from_fn(|| popped(&mut queue, now)).collect::<Vec<_>>(), ["b"]);
    }

    #[test]
    fn after_a_failure_the_backoff_is_waited_out() {
        let start = Instant::now();
        let mut queue = SchedulingQueue::default();
        queue.put(waiting("a", 0), start);
        queue.pop(start);
        queue.failed("a");
        assert_eq!((popped(&mut queue, start), queue.next_due()), (None, Some(start + BACKOFF_BASE)));
        assert_eq!(popped(&mut queue, start + BACKOFF_BASE), Some("a".to_owned()));
    }

    #[test]
    fn a_gated_pod_waits_for_its_gates_and_a_forgotten_one_for_five_minutes() {
        let start = Instant::now();
        let mut queue = SchedulingQueue::default();
        queue.put(pod("g", json!({"spec": {"schedulingGates": [{"name": "x"}]}})), start);
        assert_eq!(popped(&mut queue, start), None);
        queue.put(waiting("g", 0), start);
        assert_eq!(popped(&mut queue, start), Some("g".to_owned()));
        queue.unschedulable("g", HashSet::from([Plugin::NodePorts]), start);
        assert_eq!(popped(&mut queue, start + Duration::from_secs(299)), None);
        assert_eq!(popped(&mut queue, start + MAX_UNSCHEDULABLE_DELAY), Some("g".to_owned()));
    }

    #[test]
    fn namespaces_take_turns_within_a_priority() {
        let now = Instant::now();
        let mut queue = SchedulingQueue::default();
        for (name, namespace, priority) in
            [("a", "busy", 1), ("b", "busy", 1), ("c", "busy", 1), ("d", "quiet", 1), ("e", "z", 0)]
        {
            queue.put(pod(name, json!({"metadata": {"namespace": namespace}, "spec": {"priority": priority}})), now);
        }
        assert_eq!(std::iter::from_fn(|| popped(&mut queue, now)).collect::<Vec<_>>(), ["a", "d", "b", "c", "e"]);
    }
}
