//! Keeps of each scanned object only what findings, metrics and `coracle volume ls` read.

use std::collections::{BTreeMap, HashMap};

use coracle_apimachinery::client::Resource;
use coracle_apimachinery::client::resource::{CONFIG_MAPS, NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use coracle_apimachinery::reading::Item;
use coracle_controllers::local_path::Site;
use k8s_openapi::api::core::v1::{ConfigMap, Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

use crate::cluster::is_ready;
use crate::former::owner;
use crate::record::{NAMESPACE, Operation, STATE, State};
use crate::usage::Usage;
use crate::volume::{SCHEDULE, SCHEDULE_MAX, Volume, WANTED, is_pod};

/// Takes one object of a scan.
pub type Visitor<'a> = &'a mut (dyn FnMut(Item<'_>) -> serde_json::Result<()> + Send);

/// Shows the objects of a resource in a namespace, or in all, and reports those that the visitor cannot read.
pub type Scan<'a, E> = &'a dyn Fn(&Resource, &str, Visitor<'_>) -> Result<(), E>;

/// The ConfigMaps in the namespace of the operations.
#[derive(Default)]
pub struct Records {
    pub state: Option<State>,
    /// They lack their lists of results and backups.
    pub(crate) operations: Vec<Operation>,
    pub(crate) usages: Vec<Usage>,
    /// The cluster has had an operation.
    pub exist: bool,
}

/// Whether each ready node takes new pods, by name.
pub type ReadyNodes = BTreeMap<String, bool>;

/// Reads the records.
pub fn records<E>(scan: Scan<'_, E>) -> Result<Records, E> {
    let mut records = Records::default();
    scan(&CONFIG_MAPS, NAMESPACE, &mut |item| {
        let map: ConfigMap = item.decode()?;
        records.exist = true;
        if item.name == STATE {
            records.state = Some(State::of(&map));
        } else if let Some(usage) = Usage::of(&map) {
            records.usages.push(usage);
        } else {
            records.operations.extend(Operation::of(&map).map(Operation::without_results));
        }
        Ok(())
    })?;
    Ok(records)
}

/// An unreadable node counts as ready, so that no finding advises giving up its data.
pub fn ready_nodes<E>(scan: Scan<'_, E>) -> Result<ReadyNodes, E> {
    let mut nodes = ReadyNodes::new();
    scan(&NODES, "", &mut |item| {
        let node = item.decode::<Node>();
        if node.as_ref().map_or(true, is_ready) {
            let is_open = |node: &Node| node.spec.as_ref().is_none_or(|spec| spec.unschedulable != Some(true));
            nodes.insert(item.name.to_owned(), node.as_ref().is_ok_and(is_open));
        }
        node.map(drop)
    })?;
    Ok(nodes)
}

/// The bound volumes of a namespace, or of all, in the order of their claims. They do not suffice for an operation.
pub fn volumes<E>(scan: Scan<'_, E>, namespace: &str) -> Result<Vec<Volume>, E> {
    let mut unpaired = HashMap::new();
    scan(&PERSISTENT_VOLUMES, "", &mut |item| {
        let volume: Box<PersistentVolume> = Box::new(item.decode()?);
        let owner = owner(&volume);
        if Site::of(&volume).is_some() && (namespace.is_empty() || owner.namespace == namespace) {
            // A claim can name the volume of another.
            unpaired.insert((item.name.to_owned(), owner.namespace, owner.name), volume);
        }
        Ok(())
    })?;
    let mut all = Vec::with_capacity(unpaired.len());
    scan(&PERSISTENT_VOLUME_CLAIMS, namespace, &mut |item| {
        let PersistentVolumeClaim { metadata, spec, .. } = item.decode()?;
        let name = spec.and_then(|spec| spec.volume_name).unwrap_or_default();
        if let Some(volume) = unpaired.remove(&(name, item.namespace.to_owned(), item.name.to_owned())) {
            let claim = PersistentVolumeClaim { metadata: reduced(metadata), ..PersistentVolumeClaim::default() };
            all.extend(Volume::new(*volume, claim));
        }
        Ok(())
    })?;
    Ok(all)
}

/// Leaves nothing of a claim whose size its tenant chooses.
fn reduced(metadata: ObjectMeta) -> ObjectMeta {
    let ObjectMeta { namespace, name, uid, deletion_timestamp, annotations, owner_references, .. } = metadata;
    let mut kept = BTreeMap::new();
    for (key, value) in annotations.into_iter().flatten().filter(|(key, _)| key == WANTED || key == SCHEDULE) {
        kept.insert(key, value.chars().take(SCHEDULE_MAX + 1).collect());
    }
    let pod = owner_references.into_iter().flatten().find(is_pod);
    let owner_references =
        pod.map(|pod| vec![OwnerReference { kind: pod.kind, controller: pod.controller, ..OwnerReference::default() }]);
    ObjectMeta {
        namespace,
        name,
        uid,
        deletion_timestamp,
        annotations: Some(kept),
        owner_references,
        ..ObjectMeta::default()
    }
}
