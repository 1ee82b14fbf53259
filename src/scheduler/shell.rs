//! The task that owns queue and world: follows the informers, decides, and sends bindings off.

#[cfg(test)]
#[path = "shell_tests.rs"]
mod tests;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::cache::Delta;
use coracle_apimachinery::client::resource::{
    CSI_DRIVERS, CSI_NODES, CSI_STORAGE_CAPACITIES, DEVICE_CLASSES, DEVICE_TAINT_RULES, NAMESPACES, NODES,
    PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, POD_DISRUPTION_BUDGETS, PODS, RESOURCE_CLAIMS, RESOURCE_SLICES,
    STORAGE_CLASSES,
};
use coracle_apimachinery::client::{Api, ApiError, Informer, Informers, Object, PatchKind, Resource, Subscription};
use coracle_apimachinery::failover::Handover;
use coracle_apimachinery::quarantine::{self, SetAside, Verdict, Work};
use coracle_apimachinery::{budget, kubernetes};
use coracle_controller_runtime::{EventType, Events, Term};
use futures::future::{BoxFuture, FutureExt, join, join_all};
use futures::stream::{FuturesUnordered, StreamExt};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::resource::v1::{DeviceTaintRule, ResourceSlice};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::bind::{BindError, bind, is_slow};
use super::decide::{Decision, Nominations, decide};
use super::devices::{self, Release, binding, reserve};
use super::filter::Plugin;
use super::pod_info::PodInfo;
use super::preempt::Preemption;
use super::queue::{Hint, SchedulingQueue};
use super::world::{Budget, ClusterSnapshot};
use super::{metrics, volumes};

/// Name that pods ask for in `spec.schedulerName`.
const NAME: &str = "default-scheduler";
/// The scheduler in [`quarantine`].
const COMPONENT: &str = "scheduler";
/// Decisions in a row before others get their turn on this thread.
const TURN: usize = 32;
/// A turn also ends after this time: the bindings of all namespaces wait for its end.
const TURN_TIME: Duration = Duration::from_millis(100);
/// How often a report is repeated because the pod has changed.
const REPORT_RETRIES: usize = 8;

/// Starts the scheduler for a term of leadership.
pub fn start(term: &Term) {
    let api = term.api_as(super::USER);
    let events = term.recorder.events(&api, NAME);
    let (informers, activated) = (term.informers.clone(), term.activated());
    term.start_standby_task("scheduler", move || {
        run(informers.clone(), api.clone(), events.clone(), activated.clone())
    });
}

/// Which informer a change came from.
#[derive(Clone, Copy)]
enum Source {
    Pod,
    Node,
    Namespace,
    Claim,
    Volume,
    Class,
    CsiNode,
    CsiDriver,
    Capacity,
    Budget,
    DeviceClaim,
    DeviceClass,
    DeviceSlice,
    DeviceRule,
}

const SOURCES: [(&Resource, Source); 10] = [
    (&NODES, Source::Node),
    (&NAMESPACES, Source::Namespace),
    (&PERSISTENT_VOLUMES, Source::Volume),
    (&PERSISTENT_VOLUME_CLAIMS, Source::Claim),
    (&STORAGE_CLASSES, Source::Class),
    (&CSI_NODES, Source::CsiNode),
    (&CSI_DRIVERS, Source::CsiDriver),
    (&CSI_STORAGE_CAPACITIES, Source::Capacity),
    (&POD_DISRUPTION_BUDGETS, Source::Budget),
    (&PODS, Source::Pod),
];

/// Followed from the first pod with claims or extended resources on, each once its minor version is served. Sorted by that.
const DEVICE_SOURCES: [(&Resource, Source, u32); 4] = [
    (&RESOURCE_CLAIMS, Source::DeviceClaim, 0),
    (&DEVICE_CLASSES, Source::DeviceClass, 0),
    (&RESOURCE_SLICES, Source::DeviceSlice, 0),
    (&DEVICE_TAINT_RULES, Source::DeviceRule, 37),
];

type Changes = mpsc::UnboundedSender<(Source, Delta)>;

fn subscribe(informer: &Arc<Informer>, source: Source, changes: &Changes) -> Subscription {
    let changes = changes.clone();
    // The receiver lives as long as the subscriptions do.
    informer.subscribe(move |delta| drop(changes.send((source, delta.clone()))))
}

fn unit_budget() -> budget::Budget {
    budget::Budget::OBJECT.with_cluster()
}

/// How a request to the API ended.
enum Report {
    Bound { pod: Arc<PodInfo>, node: Box<str>, is_nominated: bool, result: Result<(), BindError> },
    Reported,
    DevicesListed { sources: usize },
    VersionRisen,
}

type Requests = FuturesUnordered<BoxFuture<'static, Report>>;

async fn run(informers: Arc<Informers>, api: Api, events: Events, activated: impl Future<Output = ()>) {
    let (sender, mut changes) = mpsc::unbounded_channel::<(Source, Delta)>();
    // All at once, so that the garbage collector shares them instead of starting its own.
    let sources = SOURCES.map(|(resource, source)| (informers.of(resource), source));
    let _subscriptions = sources.each_ref().map(|(informer, source)| subscribe(informer, *source, &sender));
    let pods = informers.of(&PODS);
    let _reports = quarantine::Reports(COMPONENT);
    let mut scheduler = Scheduler::new(api, events, pods, sender);
    // Objects are taken in during the lists and on standby; nothing is decided before both have ended.
    let mut synced = pin!(join(activated, join_all(sources.iter().map(|(informer, _)| informer.synced()))));
    loop {
        tokio::select! {
            Some((source, delta)) = changes.recv() => scheduler.observe(source, &delta),
            _ = &mut synced => break,
        }
    }
    loop {
        while let Ok((source, delta)) = changes.try_recv() {
            scheduler.observe(source, &delta);
            tokio::task::coop::consume_budget().await;
        }
        scheduler.take_turn();
        if scheduler.has_work() {
            scheduler.collect_reports();
            tokio::task::yield_now().await;
            continue;
        }
        for (queue, count) in scheduler.queue.counts() {
            metrics::PENDING.set(&[queue], i64::try_from(count).unwrap_or(i64::MAX));
        }
        let due = scheduler.queue.next_due().unwrap_or_else(|| Instant::now() + Duration::from_secs(3600));
        tokio::select! {
            change = changes.recv() => match change {
                Some((source, delta)) => scheduler.observe(source, &delta),
                None => return,
            },
            Some(report) = scheduler.requests.next(), if !scheduler.requests.is_empty() => scheduler.report(report),
            () = tokio::time::sleep_until(due) => {}
        }
    }
}

struct Scheduler {
    api: Api,
    events: Events,
    pods: Arc<Informer>,
    world: ClusterSnapshot,
    queue: SchedulingQueue,
    nominations: Nominations,
    /// Where the last search for feasible nodes ended.
    last_node: Box<str>,
    requests: Requests,
    changes: Changes,
    device_subscriptions: Vec<Subscription>,
    unit_budget: fn() -> budget::Budget,
}

impl Scheduler {
    fn new(api: Api, events: Events, pods: Arc<Informer>, changes: Changes) -> Self {
        Self {
            api,
            events,
            pods,
            world: ClusterSnapshot::default(),
            queue: SchedulingQueue::default(),
            nominations: Nominations::new(),
            last_node: Box::default(),
            requests: FuturesUnordered::new(),
            changes,
            device_subscriptions: Vec::new(),
            unit_budget,
        }
    }

    /// Observes a pod unless it is set aside, and then forgets it.
    fn observe_marked(&mut self, delta: &Delta) -> Result<(), serde_json::Error> {
        let Some(pod) = delta.latest() else { return Ok(()) };
        let work = Work { component: COMPONENT, key: pod.key.as_str() };
        let version = || delta.new.as_deref().map(quarantine::version_of).unwrap_or_default();
        let budget = (self.unit_budget)();
        let message = match work.check(version) {
            Verdict::SetAside(message) => message,
            // A pod whose decision is over budget stays in the queue.
            Verdict::Admitted | Verdict::OverBudget => match work.run(|| budget.run(|| self.observe_pod(delta))) {
                Ok(result) => return result,
                Err(exceeded) => work.overran(version(), exceeded).message,
            },
        };
        if let Some(message) = message {
            self.events.record(&PODS, pod, EventType::Warning, quarantine::REASON, message);
        }
        self.forget_pod(&pod.uid);
        Ok(())
    }

    fn has_work(&mut self) -> bool {
        self.queue.has_active()
    }

    fn collect_reports(&mut self) {
        while let Some(Some(report)) = self.requests.next().now_or_never() {
            self.report(report);
        }
    }

    // ---- observing

    fn observe(&mut self, source: Source, delta: &Delta) {
        let result = match source {
            Source::Pod => self.observe_marked(delta),
            Source::Node => self.observe_node(delta),
            Source::Namespace => self.observe_namespace(delta),
            Source::Claim | Source::Volume | Source::Class | Source::CsiNode | Source::CsiDriver | Source::Capacity => {
                self.observe_storage(source, delta)
            }
            Source::Budget => self.observe_budget(delta),
            Source::DeviceClaim | Source::DeviceClass | Source::DeviceSlice | Source::DeviceRule => {
                self.observe_devices(source, delta)
            }
        };
        if let Err(error) = result {
            let key = delta.latest().map(|object| object.key.to_string()).unwrap_or_default();
            tracing::warn!(key, %error, "the scheduler cannot read an object");
        }
    }

    fn observe_pod(&mut self, delta: &Delta) -> Result<(), serde_json::Error> {
        if let (Some(old), Some(new)) = (&delta.old, &delta.new)
            && old.uid != new.uid
        {
            self.forget_pod(&old.uid);
        }
        let Some(new) = &delta.new else {
            if let Some(old) = &delta.old {
                self.forget_pod(&old.uid);
            }
            return Ok(());
        };
        if new.is_finished() {
            self.forget_pod(&new.uid);
            return Ok(());
        }
        if new.node.is_some() { self.observe_placed(new) } else { self.observe_waiting(new) }
    }

    fn forget_pod(&mut self, uid: &str) {
        self.queue.remove(uid);
        self.withdraw_nomination(uid, None);
        if budget::shared(|| self.world.remove_pod(uid)) {
            self.queue.hint(Hint::PodGone, Instant::now());
        }
    }

    fn observe_placed(&mut self, object: &Object) -> Result<(), serde_json::Error> {
        let known = self.world.placed(&object.uid).filter(|_| !self.world.is_assumed(&object.uid));
        if let Some(known) = known
            && known.generation == object.generation
            && known.labels == object.labels
            && known.deleting == (object.deleting.is_some() || object.pod.handover == Some(Handover::NodeLost))
            // What a resized pod holds changes with its status, once the node has acted.
            && (object.generation <= 1 || known.requests == PodInfo::new(&object.decode::<Pod>()?).requests)
        {
            return Ok(());
        }
        let first = known.is_none();
        let pod = PodInfo::new(&object.decode::<Pod>()?);
        self.queue.remove(&object.uid);
        self.withdraw_nomination(&object.uid, pod.node.as_deref());
        budget::shared(|| self.world.set_pod(pod));
        self.queue.hint(if first { Hint::PodPlaced } else { Hint::PodGone }, Instant::now());
        Ok(())
    }

    fn observe_waiting(&mut self, object: &Object) -> Result<(), serde_json::Error> {
        if self.world.is_assumed(&object.uid) {
            return Ok(());
        }
        let pod = PodInfo::new(&object.decode::<Pod>()?);
        if *pod.scheduler != *NAME || pod.deleting {
            self.forget_pod(&object.uid);
            return Ok(());
        }
        if self.device_subscriptions.is_empty() && devices::may_need_devices(&pod) {
            self.follow_devices();
        }
        self.nominate(&pod, pod.nominated.as_deref());
        self.queue.put(pod, Instant::now());
        Ok(())
    }

    /// Promises a pod this node and no other.
    fn nominate(&mut self, pod: &Arc<PodInfo>, node: Option<&str>) {
        self.withdraw_nomination(&pod.uid, node);
        if let Some(node) = node {
            self.nominations.entry(node.into()).or_default().push(pod.clone());
        }
    }

    /// Ends the promise to a pod. Others may then have room, unless the pod `stays` on that node.
    fn withdraw_nomination(&mut self, uid: &str, stays: Option<&str>) {
        let mut frees = false;
        self.nominations.retain(|node, pods| {
            let before = pods.len();
            pods.retain(|pod| *pod.uid != *uid);
            frees |= pods.len() < before && stays != Some(node);
            !pods.is_empty()
        });
        if frees {
            self.queue.hint(Hint::PodGone, Instant::now());
        }
    }

    fn observe_node(&mut self, delta: &Delta) -> Result<(), serde_json::Error> {
        let Some(new) = &delta.new else {
            if let Some(old) = &delta.old {
                self.world.remove_node(old.key.name());
            }
            return Ok(());
        };
        let filtered = |world: &ClusterSnapshot| {
            let node = world.node(new.key.name())?;
            let (labels, allocatable, taints) = (node.labels.clone(), node.allocatable.clone(), node.taints.clone());
            Some((labels, allocatable, taints, node.max_pods, node.unschedulable, node.kubelet))
        };
        let before = filtered(&self.world);
        self.world.set_node(&new.decode::<Node>()?);
        if before != filtered(&self.world) {
            self.queue.hint(Hint::Node, Instant::now());
        }
        Ok(())
    }

    fn observe_namespace(&mut self, delta: &Delta) -> Result<(), serde_json::Error> {
        let Some(object) = delta.latest() else { return Ok(()) };
        if delta.new.is_none() {
            self.world.namespaces.remove(object.key.name());
        } else {
            let before = self.world.namespaces.insert(object.key.name().into(), object.labels.clone());
            if before.is_some_and(|before| before != object.labels) {
                self.queue.hint(Hint::Namespace, Instant::now());
            }
        }
        Ok(())
    }

    fn observe_storage(&mut self, source: Source, delta: &Delta) -> Result<(), serde_json::Error> {
        let Some(object) = delta.latest() else { return Ok(()) };
        let (key, gone) = (&object.key, delta.new.is_none());
        match source {
            Source::Claim if gone => drop(self.world.claims.remove(key)),
            Source::Claim => self.world.set_claim(key, &object.decode::<PersistentVolumeClaim>()?),
            Source::Volume if gone => drop(self.world.volumes.remove(key.name())),
            Source::Volume => self.world.set_volume(key.name(), &object.decode::<PersistentVolume>()?),
            Source::CsiNode => self.world.csi.set_node(key, (!gone).then(|| object.decode()).transpose()?),
            Source::CsiDriver => self.world.csi.set_driver(key, (!gone).then(|| object.decode()).transpose()?),
            Source::Capacity => self.world.csi.set_capacity(key, (!gone).then(|| object.decode()).transpose()?),
            _ if gone => drop(self.world.classes.remove(key.name())),
            _ => self.world.set_class(key.name(), &object.decode::<StorageClass>()?),
        }
        match source {
            Source::Claim => self.queue.hint_claim(key, Instant::now()),
            _ => self.queue.hint(Hint::Storage, Instant::now()),
        }
        Ok(())
    }

    fn observe_budget(&mut self, delta: &Delta) -> Result<(), serde_json::Error> {
        let Some(object) = delta.latest() else { return Ok(()) };
        match object.selector.as_deref().filter(|_| delta.new.is_some()) {
            None => drop(self.world.budgets.remove(&object.key)),
            Some(selector) => {
                let status = object.decode::<PodDisruptionBudget>()?.status;
                let allowed = status.and_then(|status| status.disruptions_allowed).unwrap_or(0);
                let budget = Budget { namespace: object.key.namespace().into(), selector: selector.clone(), allowed };
                self.world.budgets.insert(object.key.clone(), budget);
            }
        }
        Ok(())
    }

    /// All listed objects are in `changes` before the report, and the loop empties that before it decides.
    fn follow_devices(&mut self) {
        // A standby learns of a risen version only when it takes over, and by then there may be taint rules.
        self.world.devices.is_listed = false;
        let mut lists = Vec::new();
        for (index, (resource, source, minor)) in DEVICE_SOURCES.into_iter().enumerate() {
            if !kubernetes::serves(minor) {
                self.requests.push(kubernetes::until_served(minor).map(|()| Report::VersionRisen).boxed());
                break;
            }
            let informer = self.api.informers().of(resource);
            if index == self.device_subscriptions.len() {
                self.device_subscriptions.push(subscribe(&informer, source, &self.changes));
            }
            lists.push(async move { informer.synced().await });
        }
        self.requests.push(join_all(lists).map(|lists| Report::DevicesListed { sources: lists.len() }).boxed());
    }

    fn observe_devices(&mut self, source: Source, delta: &Delta) -> Result<(), serde_json::Error> {
        let Some(key) = delta.latest().map(|object| &object.key) else { return Ok(()) };
        let inventory = &mut self.world.devices;
        match (source, delta.new.as_deref()) {
            (Source::DeviceClaim, new) => {
                let frees = inventory.set_claim(key, new.map(Object::decode).transpose()?);
                self.queue.hint(Hint::DeviceClaim, Instant::now());
                if !frees {
                    return Ok(());
                }
            }
            (Source::DeviceSlice, new) => {
                let slice = new.map(Object::decode::<ResourceSlice>).transpose()?;
                inventory.set_slice(key.name(), slice.map(|slice| slice.spec));
            }
            (Source::DeviceRule, new) => {
                let rule = new.map(Object::decode::<DeviceTaintRule>).transpose()?;
                if !inventory.set_rule(key.name(), rule.map(|rule| rule.spec)) {
                    return Ok(());
                }
            }
            (_, new) => {
                inventory.set_class(key.name(), new.map(Object::decode).transpose()?);
                self.queue.hint_device_class(Instant::now());
            }
        }
        self.queue.hint(Hint::Devices, Instant::now());
        Ok(())
    }

    // ---- deciding

    fn take_turn(&mut self) {
        let begin = Instant::now();
        for _ in 0..TURN {
            if !self.schedule_one() || begin.elapsed() > TURN_TIME {
                break;
            }
        }
    }

    fn schedule_one(&mut self) -> bool {
        let Some(pod) = self.queue.pop(Instant::now()) else { return false };
        if devices::is_early(&self.world.devices, &pod) {
            self.queue.unschedulable(&pod.uid, [Plugin::ResourceClaim].into(), Instant::now());
            return true;
        }
        let begin = std::time::Instant::now();
        let work = Work { component: COMPONENT, key: pod.key.as_str() };
        let object = || self.pods.get(&pod.key);
        let version = || object().as_deref().map(quarantine::version_of).unwrap_or_default();
        let search = || decide(&self.world, &self.nominations, &pod, &mut self.last_node);
        let decision = match work.attempt((self.unit_budget)(), &version, search) {
            Ok(decision) => decision,
            Err(SetAside { message }) => {
                if let Some((message, object)) = message.zip(object()) {
                    self.events.record(&PODS, &object, EventType::Warning, quarantine::REASON, message);
                }
                self.queue.failed(&pod.uid);
                return true;
            }
        };
        let result = if matches!(decision, Decision::Bind(_)) { "scheduled" } else { "unschedulable" };
        metrics::ALGORITHM.observe(&[], begin.elapsed());
        metrics::ATTEMPTS.add(&[result, NAME]);
        metrics::DURATION.observe(&[result, NAME], begin.elapsed());
        match decision {
            Decision::Bind(node) => self.bind(pod, node),
            Decision::Unschedulable { message, plugins, preemption, nominated, release } => {
                let reason = if plugins.contains(&Plugin::DeviceSelector) { "SchedulerError" } else { "Unschedulable" };
                self.queue.unschedulable(&pod.uid, plugins, Instant::now());
                self.refuse(&pod, reason, message, preemption, nominated);
                release.into_iter().for_each(|release| self.release(pod.clone(), release));
            }
        }
        true
    }

    /// The change of the claim wakes its pod.
    fn release(&mut self, pod: Arc<PodInfo>, release: Release) {
        let (Release::Deallocate(key) | Release::Delete(key)) = &release;
        let (api, Some(claim)) = (self.api.clone(), self.world.devices.claim(key).cloned()) else { return };
        self.requests.push(
            async move {
                if let Err(error) = reserve::release(&api, &pod.key, &claim, &release).await {
                    tracing::debug!(claim = %claim.key, %error, "a ResourceClaim could not be released");
                }
                Report::Reported
            }
            .boxed(),
        );
    }

    fn bind(&mut self, pod: Arc<PodInfo>, node: Box<str>) {
        let reserved = self.world.node(&node).map(|node| devices::reservations(&self.world.devices, &pod, node));
        let Some(Ok(reserved)) = reserved else { return self.queue.failed(&pod.uid) };
        self.world.devices.assume(&pod.uid, &reserved);
        self.world.assume(&pod, &node);
        // Or it would count twice until the API shows it there.
        self.withdraw_nomination(&pod.uid, Some(&node));
        let waiting = volumes::waiting(&self.world, &pod);
        if reserved.iter().any(|reservation| binding::has_conditions(&reservation.allocation))
            && let Some(object) = self.pods.get(&pod.key)
        {
            let message = format!("waiting for binding conditions for device on node {node}");
            self.events.record(&PODS, &object, EventType::Normal, "BindingConditionsPending", message);
        }
        let attempts = self.queue.attempts(&pod.uid);
        let api = self.api.clone();
        self.requests.push(
            async move {
                let result = bind(&api, &pod, &node, &waiting, &reserved).await;
                if let (Ok(()), Some((attempts, first))) = (&result, attempts) {
                    // Upstream's bound on the values of the label.
                    let attempts = if attempts < 15 { attempts.to_string() } else { "15+".to_owned() };
                    metrics::POD_DURATION.observe(&[&attempts], first.elapsed());
                }
                Report::Bound { pod, node, is_nominated: is_slow(&waiting, &reserved), result }
            }
            .boxed(),
        );
    }

    fn refuse(
        &mut self,
        pod: &Arc<PodInfo>,
        reason: &'static str,
        message: String,
        preemption: Option<Preemption>,
        nominated: Option<Box<str>>,
    ) {
        let Some(object) = self.pods.get(&pod.key).filter(|object| object.uid == pod.uid) else { return };
        self.events.record(&PODS, &object, EventType::Warning, "FailedScheduling", message.clone());
        self.nominate(pod, nominated.as_deref());
        let victims = preemption.map(|preemption| preemption.victims).unwrap_or_default();
        let victims: Vec<Arc<Object>> = victims.iter().filter_map(|victim| self.pods.get(&victim.key)).collect();
        let (api, events, pod) = (self.api.clone(), self.events.clone(), pod.clone());
        self.requests.push(
            async move {
                let reported = report_unschedulable(&api, &object, reason, &message, nominated.as_deref()).await;
                if let Err(error) = reported {
                    tracing::debug!(pod = %object.key, %error, "the pod's condition could not be written");
                }
                for victim in victims {
                    if let Err(error) = preempt(&api, &events, &pod, &victim, nominated.as_deref()).await {
                        tracing::warn!(pod = %victim.key, %error, "a pod could not be preempted");
                    }
                }
                Report::Reported
            }
            .boxed(),
        );
    }

    fn report(&mut self, report: Report) {
        match report {
            Report::Bound { pod, node, is_nominated, result } => self.end_binding(&pod, &node, is_nominated, result),
            Report::Reported => {}
            Report::DevicesListed { sources } => {
                self.world.devices.is_listed |= sources == self.device_subscriptions.len();
                self.queue.hint(Hint::DeviceClaim, Instant::now());
            }
            Report::VersionRisen => {
                self.follow_devices();
                // From now on, classes provide extended resources.
                self.queue.hint_device_class(Instant::now());
            }
        }
    }

    fn end_binding(&mut self, pod: &Arc<PodInfo>, node: &str, is_nominated: bool, result: Result<(), BindError>) {
        // What was written is in `changes` already, and counts again before the next decision.
        if self.world.devices.forget(&pod.uid) && result.is_err() {
            self.queue.hint(Hint::DeviceClaim, Instant::now());
            self.queue.hint(Hint::Devices, Instant::now());
        }
        match result {
            Ok(()) => {
                self.queue.remove(&pod.uid);
                if let Some(object) = self.pods.get(&pod.key) {
                    let message = format!("Successfully assigned {} to {node}", pod.key);
                    self.events.record(&PODS, &object, EventType::Normal, "Scheduled", message);
                }
            }
            Err(error) => {
                tracing::debug!(pod = %pod.key, %error, "binding failed");
                if self.world.is_assumed(&pod.uid) {
                    self.world.remove_pod(&pod.uid);
                    self.queue.hint(Hint::PodGone, Instant::now());
                }
                let object = self.pods.get(&pod.key).filter(|object| object.uid == pod.uid);
                // The report also ends the nomination, or the next attempt would choose the same node.
                if is_nominated || !matches!(error, BindError::Api(_)) {
                    self.refuse(pod, "SchedulerError", error.to_string(), None, None);
                }
                let gone = matches!(&error, BindError::Api(error) if error.is_not_found());
                if gone || object.is_none() {
                    self.queue.remove(&pod.uid);
                } else {
                    self.queue.failed(&pod.uid);
                }
            }
        }
    }
}

// ---- writing

/// A later attempt can bind the pod first, so the report holds only for a version without a node.
async fn report_unschedulable(
    api: &Api,
    object: &Object,
    reason: &str,
    message: &str,
    nominated: Option<&str>,
) -> Result<(), ApiError> {
    // Many reports can wait at once, so none keeps its decoded pod.
    let patch_for = |pod: Pod| unschedulable_patch(pod, &object.uid, reason, message, nominated);
    let (mut next, mut retries) = (object.decode().map(patch_for)?, 0);
    while let Some(patch) = next {
        match api.patch(&PODS, &object.key, "status", PatchKind::Strategic, &patch).await {
            Err(error) if error.is_conflict() && retries < REPORT_RETRIES => retries += 1,
            result => return result.map(drop),
        }
        next = api.get(&PODS, &object.key).await.map(patch_for)?;
    }
    Ok(())
}

/// `None` if the pod has been bound or replaced, or says so already.
fn unschedulable_patch(pod: Pod, uid: &str, reason: &str, message: &str, nominated: Option<&str>) -> Option<Value> {
    let (metadata, status) = (pod.metadata, pod.status.unwrap_or_default());
    let is_bound = pod.spec.and_then(|spec| spec.node_name).is_some_and(|node| !node.is_empty());
    if is_bound || metadata.uid.as_deref() != Some(uid) {
        return None;
    }
    let present = status.conditions.iter().flatten().find(|condition| condition.type_ == "PodScheduled").cloned();
    let same = present.as_ref().is_some_and(|condition| {
        condition.status == "False"
            && condition.reason.as_deref() == Some(reason)
            && condition.message.as_deref() == Some(message)
    });
    if same && status.nominated_node_name.as_deref() == nominated {
        return None;
    }
    let since = present.filter(|condition| condition.status == "False").and_then(|c| c.last_transition_time);
    let since = since.unwrap_or(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(Timestamp::now()));
    let mut patch = json!({
        "metadata": {"uid": uid, "resourceVersion": metadata.resource_version},
        "status": {"conditions": [{"type": "PodScheduled", "status": "False", "reason": reason,
            "message": message, "lastProbeTime": Value::Null, "lastTransitionTime": since,
            "observedGeneration": metadata.generation}]},
    });
    patch["status"]["nominatedNodeName"] = json!(nominated);
    Some(patch)
}

async fn preempt(
    api: &Api,
    events: &Events,
    pod: &PodInfo,
    victim: &Object,
    node: Option<&str>,
) -> Result<(), ApiError> {
    if victim.deleting.is_none() {
        let message = format!("{}: preempting to accommodate a higher priority pod", pod.scheduler);
        let now = k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(Timestamp::now());
        let patch = json!({"metadata": {"uid": &*victim.uid}, "status": {"conditions": [
            {"type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler", "message": message,
                "lastTransitionTime": now}]}});
        match api.patch(&PODS, &victim.key, "status", PatchKind::Strategic, &patch).await {
            Err(error) if !error.is_not_found() => return Err(error),
            _ => {}
        }
        api.delete(&PODS, &victim.key, &victim.uid).await?;
    }
    let message = format!("Preempted by pod {} on node {}", pod.uid, node.unwrap_or_default());
    events.record(&PODS, victim, EventType::Normal, "Preempted", message);
    Ok(())
}
