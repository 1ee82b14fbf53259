//! The volumes and claims that the controller works on, and the changes that wake them. Other loops keep these caches anyway.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use coracle_apimachinery::client::cache::Delta;
use coracle_apimachinery::client::resource::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, STORAGE_CLASSES};
use coracle_apimachinery::client::{Informer, Informers, Key, Object, Subscription};
use coracle_apimachinery::scan;
use coracle_controllers::local_path::copies::unapproved_node;
use coracle_controllers::local_path::{SELECTED_NODE, class_of};
use coracle_volume_types::conversion::{self, DEFERRED, RETIRED};
use coracle_volume_types::replicated::{COPIES, RECORD, STATUS};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::cluster::Cluster;
use crate::former::owner;
use crate::pods::{may_generate, names};
use crate::record::Claim;
use crate::replicated::replicas;

/// A volume with one of these annotations has a [`Slot`].
const MARKS: [&str; 5] = [COPIES, RECORD, STATUS, DEFERRED, RETIRED];

#[derive(Default)]
pub(super) struct Signals {
    /// A slot has come, gone or changed, or a claim waits.
    pub changed: Notify,
    pub claims_changed: Notify,
    slots: Mutex<BTreeMap<Key, Arc<Slot>>>,
    /// Those that wait for an approval.
    claims: Mutex<BTreeSet<Key>>,
}

/// What the tasks of a volume share with the handlers of the caches.
pub(super) struct Slot {
    pub key: Key,
    pub uid: Box<str>,
    pub wake: Notify,
    pub wake_retired: Notify,
    /// Why the latest order or stop of pods has failed.
    pub failure: Mutex<Option<String>>,
    /// It was seen without a hold, so pods may have changed its data.
    was_released: AtomicBool,
    claim: Mutex<Claim>,
    /// Those in its record.
    nodes: Mutex<Vec<String>>,
}

impl Slot {
    fn new(object: &Object, claim: Claim) -> Self {
        let (wake, wake_retired, failure, was_released, nodes) = Default::default();
        let (key, uid, claim) = (object.key.clone(), object.uid.clone(), Mutex::new(claim));
        Self { key, uid, wake, wake_retired, failure, was_released, claim, nodes }
    }

    pub fn nodes(&self) -> Vec<String> {
        self.nodes.lock().clone()
    }

    /// Whether it was without a hold since the last call.
    pub fn take_release(&self) -> bool {
        self.was_released.swap(false, Ordering::Relaxed)
    }
}

impl Signals {
    pub fn slots(&self) -> BTreeMap<Key, Arc<Slot>> {
        self.slots.lock().clone()
    }

    pub fn claims(&self) -> BTreeSet<Key> {
        self.claims.lock().clone()
    }

    pub fn wake_volumes_of(&self, node: &str) {
        self.wake(&|slot| slot.nodes.lock().iter().any(|own| own == node));
    }

    fn wake(&self, is_concerned: &dyn Fn(&Slot) -> bool) {
        self.slots.lock().values().filter(|slot| is_concerned(slot)).for_each(|slot| slot.wake.notify_one());
    }

    /// The cache of classes must be filled.
    pub fn subscribe(self: &Arc<Self>, informers: &Informers) -> [Subscription; 2] {
        let (of_volumes, of_claims, classes) = (self.clone(), self.clone(), informers.of(&STORAGE_CLASSES));
        [
            informers.of(&PERSISTENT_VOLUMES).subscribe(move |delta| of_volumes.observe_volume(delta)),
            informers.of(&PERSISTENT_VOLUME_CLAIMS).subscribe(move |delta| of_claims.observe_claim(delta, &classes)),
        ]
    }

    /// These handlers run only once there is something to wake.
    pub fn subscribe_to_users(self: &Arc<Self>, cluster: &Cluster) -> [Subscription; 2] {
        let (of_pods, of_nodes) = (self.clone(), self.clone());
        [
            cluster.pods.subscribe(move |delta| of_pods.observe_pod(delta)),
            cluster.nodes.subscribe(move |delta| of_nodes.observe_node(delta)),
        ]
    }

    fn observe_volume(&self, delta: &Delta) {
        let Some(object) = delta.latest() else { return };
        let is_marked = |volume: &PersistentVolume| {
            volume.metadata.annotations.as_ref().is_some_and(|all| MARKS.iter().any(|key| all.contains_key(*key)))
        };
        let volume = delta.new.as_ref().filter(|new| new.mentions_any(&MARKS)).and_then(|new| new.decode().ok());
        let Some(volume) = volume.filter(is_marked) else {
            if self.slots.lock().remove(&object.key).is_some() {
                self.changed.notify_one();
            }
            return;
        };
        let mut slots = self.slots.lock();
        let known = slots.get(&object.key).filter(|slot| slot.uid == object.uid).cloned();
        let slot = known.unwrap_or_else(|| Arc::new(Slot::new(object, owner(&volume))));
        *slot.claim.lock() = owner(&volume);
        let annotations = volume.metadata.annotations.unwrap_or_default();
        let record = conversion::record(&annotations);
        *slot.nodes.lock() = record.iter().flat_map(replicas).map(|replica| replica.node.clone()).collect();
        slot.was_released.fetch_or(!conversion::is_held(&annotations), Ordering::Relaxed);
        slot.wake.notify_one();
        slot.wake_retired.notify_one();
        slots.insert(object.key.clone(), slot);
        self.changed.notify_one();
    }

    fn observe_claim(&self, delta: &Delta, classes: &Informer) {
        let Some(object) = delta.latest() else { return };
        self.wake(&|slot| is_named(&slot.claim.lock(), &object.key));
        if delta.new.as_ref().is_some_and(|claim| is_unapproved(claim, classes)) {
            self.claims.lock().insert(object.key.clone());
            self.changed.notify_one();
            self.claims_changed.notify_one();
        } else if self.claims.lock().remove(&object.key) {
            self.claims_changed.notify_one();
        }
    }

    fn observe_pod(&self, delta: &Delta) {
        let Some(pod) = delta.latest() else { return };
        if let (Some(old), Some(new)) = (&delta.old, &delta.new)
            && (&old.uid, old.node.as_deref(), old.is_finished()) == (&new.uid, new.node.as_deref(), new.is_finished())
        {
            return;
        }
        self.wake(&|slot| {
            let claim = slot.claim.lock();
            claim.namespace == pod.key.namespace() && (names(pod, &claim) || may_generate(pod, &claim))
        });
    }

    /// The `spec` has the cordon, and the taints that follow the conditions.
    fn observe_node(&self, delta: &Delta) {
        let Some(node) = delta.latest() else { return };
        if let (Some(old), Some(new)) = (&delta.old, &delta.new)
            && scan::find(&old.json(), &["spec"]) == scan::find(&new.json(), &["spec"])
        {
            return;
        }
        self.wake_volumes_of(node.key.name());
        if delta.new.is_none() {
            self.slots.lock().values().for_each(|slot| slot.wake_retired.notify_one());
        }
    }
}

fn is_named(claim: &Claim, key: &Key) -> bool {
    claim.name == key.name() && claim.namespace == key.namespace()
}

fn is_unapproved(object: &Object, classes: &Informer) -> bool {
    if object.phase() == "Bound" || object.deleting.is_some() || !object.mentions(SELECTED_NODE) {
        return false;
    }
    let Ok(claim) = object.decode::<PersistentVolumeClaim>() else { return false };
    let class = classes.get(&Key::new("", class_of(&claim))).and_then(|class| class.decode().ok());
    class.is_some_and(|class| unapproved_node(&claim, &class).is_some())
}
