//! The objects that the rules of failover read, from the leader's caches or from a server's store.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use coracle_apimachinery::client::resource::{
    DEPLOYMENTS, LEASES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS, REPLICA_SETS,
};
use coracle_apimachinery::client::{Informer, Key, Object, Resource};
use coracle_apimachinery::volume::{claim_names, unique_name};
use coracle_scheduler::rehearsal::{self, Rehearsal};
use coracle_volume_types::conversion;
use coracle_volume_types::replicated::{Health, RECORD, STATUS, Standing, Status};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeSpec, Pod};

use super::summary::Summary;
use crate::isolation;

/// Objects of [`Inventory::resources`].
#[derive(Default)]
pub struct Inventory {
    objects: HashMap<Resource, BTreeMap<Key, Arc<Object>>>,
    pods_by_node: HashMap<Box<str>, Vec<Arc<Object>>>,
}

/// A CSI volume of a pod.
pub(super) struct CsiVolume {
    /// As a Node lists it.
    pub name: String,
    /// Only one node can have it.
    pub is_exclusive: bool,
}

impl Inventory {
    /// What it needs.
    pub fn resources() -> impl Iterator<Item = &'static Resource> {
        rehearsal::RESOURCES.into_iter().chain([&LEASES, &REPLICA_SETS, &DEPLOYMENTS])
    }

    pub(super) fn cached(informers: &[Arc<Informer>]) -> Self {
        let mut this = Self::default();
        informers.iter().for_each(|informer| this.add(informer.resource(), informer.read().iter().cloned().collect()));
        this
    }

    /// Takes in objects of one resource.
    pub fn add(&mut self, resource: &Resource, objects: Vec<Arc<Object>>) {
        let (known, is_pod) = (self.objects.entry(resource.clone()).or_default(), *resource == PODS);
        for object in objects {
            if let Some(node) = object.node.as_deref().filter(|_| is_pod) {
                self.pods_by_node.entry(node.into()).or_default().push(object.clone());
            }
            known.insert(object.key.clone(), object);
        }
    }

    /// One object.
    pub fn get(&self, resource: &Resource, key: &Key) -> Option<&Arc<Object>> {
        self.objects.get(resource)?.get(key)
    }

    /// In the order of their keys.
    pub(super) fn all(&self, resource: &Resource) -> impl Iterator<Item = &Arc<Object>> + use<'_> {
        self.objects.get(resource).into_iter().flat_map(BTreeMap::values)
    }

    pub(super) fn pods_on(&self, node: &str) -> &[Arc<Object>] {
        self.pods_by_node.get(node).map_or(&[], Vec::as_slice)
    }

    /// The controller of an object, if it is of this resource.
    pub(super) fn controller(&self, resource: &Resource, object: &Object) -> Option<&Arc<Object>> {
        let owner = object.controller().filter(|owner| owner.kind == resource.kind)?;
        self.get(resource, &Key::new(object.key.namespace(), &owner.name)).filter(|found| *found.uid == owner.uid)
    }

    /// The PersistentVolume of one of the pod's claims.
    fn volume(&self, pod: &Pod, claim: &str) -> Option<&Arc<Object>> {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let claim = self.get(&PERSISTENT_VOLUME_CLAIMS, &Key::new(namespace, claim))?;
        let name = Summary::of(&PERSISTENT_VOLUME_CLAIMS, claim).ok()?.volume_name?;
        self.get(&PERSISTENT_VOLUMES, &Key::new("", &name))
    }

    /// Whether a volume of the pod would fail over to its second copy.
    pub(super) fn has_standby(&self, pod: &Pod) -> bool {
        claim_names(pod).any(|claim| self.volume(pod, &claim).is_some_and(|volume| standby_node(volume).is_some()))
    }

    pub(super) fn csi_volumes(&self, pod: &Pod) -> Vec<CsiVolume> {
        let volume = |claim: String| {
            let volume = self.volume(pod, &claim)?;
            let volume: PersistentVolume = isolation::decode(&PERSISTENT_VOLUMES, volume).ok()?;
            let PersistentVolumeSpec { csi, access_modes, .. } = volume.spec?;
            let is_exclusive = !access_modes.iter().flatten().any(|mode| mode.ends_with("Many"));
            csi.map(|csi| CsiVolume { name: unique_name(&csi.driver, &csi.volume_handle), is_exclusive })
        };
        claim_names(pod).filter_map(volume).collect()
    }

    pub(super) fn rehearsal(&self) -> Rehearsal {
        let mut rehearsal = Rehearsal::default();
        for resource in rehearsal::RESOURCES {
            self.all(resource).for_each(|object| rehearse(&mut rehearsal, resource, object));
        }
        rehearsal
    }
}

/// The node of a replicated volume's second copy, if that is current.
pub(super) fn standby_node(volume: &Object) -> Option<String> {
    if !volume.mentions(RECORD) {
        return None;
    }
    let annotations = volume.decode::<PersistentVolume>().ok()?.metadata.annotations?;
    let record = conversion::record(&annotations)?;
    (record.standing == Standing::Both && !is_undecided(&annotations)).then_some(record.secondary?.node)
}

/// After a power cut of both nodes the record still calls both copies current, although neither may start alone.
pub(super) fn is_undecided(annotations: &conversion::Annotations) -> bool {
    conversion::decode(annotations, STATUS).is_some_and(|status: Status| status.health == Health::Undecided)
}

/// Reports an object that cannot be decoded. As in the scheduler, such a node takes no pod, and such a claim keeps its pod.
pub(super) fn rehearse(rehearsal: &mut Rehearsal, resource: &Resource, object: &Object) {
    if let Err(error) = rehearsal.add(resource, object) {
        isolation::report(resource, object, &error);
    }
}
