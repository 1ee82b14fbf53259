//! Applies the changes of the informers to the world and the queue.

use std::sync::Arc;

use coracle_apimachinery::budget;
use coracle_apimachinery::client::cache::Delta;
use coracle_apimachinery::client::resource::{
    CSI_DRIVERS, CSI_NODES, CSI_STORAGE_CAPACITIES, DEVICE_CLASSES, DEVICE_TAINT_RULES, NAMESPACES, NODES,
    PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, POD_DISRUPTION_BUDGETS, PODS, RESOURCE_CLAIMS, RESOURCE_SLICES,
    STORAGE_CLASSES,
};
use coracle_apimachinery::client::{Informer, Object, Resource, Subscription};
use coracle_apimachinery::failover::Handover;
use coracle_apimachinery::memory::Shrink;
use coracle_apimachinery::quarantine::{self, Verdict, Work};
use coracle_apimachinery::reading::Unreadable;
use coracle_controller_runtime::EventType;
use futures::future::{FutureExt, join_all};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::resource::v1::{DeviceTaintRule, ResourceSlice};
use k8s_openapi::api::storage::v1::StorageClass;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::{COMPONENT, NAME, Report, Scheduler};
use crate::devices;
use crate::pod_info::PodInfo;
use crate::queue::Hint;
use crate::world::{Budget, ClusterSnapshot};

/// Which informer a change came from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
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

pub(super) const SOURCES: [(&Resource, Source); 10] = [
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

/// Followed from the first pod with claims or extended resources on.
const DEVICE_SOURCES: [(&Resource, Source); 4] = [
    (&RESOURCE_CLAIMS, Source::DeviceClaim),
    (&DEVICE_CLASSES, Source::DeviceClass),
    (&RESOURCE_SLICES, Source::DeviceSlice),
    (&DEVICE_TAINT_RULES, Source::DeviceRule),
];

pub(super) type Changes = mpsc::UnboundedSender<(Source, Delta)>;

pub(super) fn subscribe(informer: &Arc<Informer>, source: Source, changes: &Changes) -> Subscription {
    let changes = changes.clone();
    // The receiver lives as long as the subscriptions do.
    informer.subscribe(move |delta| drop(changes.send((source, delta.clone()))))
}

fn report_undecodable(source: Source, object: &Object, error: &serde_json::Error) {
    if let Some((resource, _)) = SOURCES.into_iter().chain(DEVICE_SOURCES).find(|(_, known)| *known == source) {
        Unreadable::new(resource, object.key.namespace(), object.key.name(), object.resource_version, error).report();
    }
}

impl Scheduler {
    pub(super) fn observe(&mut self, source: Source, delta: &Delta) {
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
        self.charge.set(self.world.bytes() + self.queue.bytes());
        if let (Err(error), Some(object)) = (result, delta.latest()) {
            report_undecodable(source, object, &error);
        }
    }

    /// Observes a pod unless it is set aside. Such a pod is forgotten, except that a running one keeps its room.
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
        let is_running = delta.new.is_some() && pod.node.is_some() && !pod.is_finished();
        if !is_running || self.world.placed(&pod.uid).is_none() {
            self.forget_pod(&pod.uid);
        }
        Ok(())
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
            && (object.generation <= 1 || known.template.requests == PodInfo::of(object)?.template.requests)
        {
            return Ok(());
        }
        let first = known.is_none();
        let pod = match PodInfo::of(object) {
            Ok(pod) => pod,
            Err(error) => {
                report_undecodable(Source::Pod, object, &error);
                if !first {
                    // Its earlier state stays counted.
                    return Ok(());
                }
                PodInfo::of_undecodable(object)
            }
        };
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
        let pod = PodInfo::of(object)?;
        if *pod.template.scheduler != *NAME || pod.deleting {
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
        match new.decode::<Node>() {
            Ok(node) => self.world.set_node(&node),
            Err(error) => {
                // The change may be a cordon or a taint, so the node gets no more pods.
                self.world.remove_node(new.key.name());
                return Err(error);
            }
        }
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
        self.world.claims.shrink_if_sparse();
        self.world.volumes.shrink_if_sparse();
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
        let mut lists = Vec::new();
        for (resource, source) in DEVICE_SOURCES {
            let informer = self.api.informers().of(resource);
            self.device_subscriptions.push(subscribe(&informer, source, &self.changes));
            lists.push(async move { informer.synced().await });
        }
        self.requests.push(join_all(lists).map(|_| Report::DevicesListed).boxed());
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
}
