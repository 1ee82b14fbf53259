//! Keeps of each scanned object only what findings, metrics and `coracle volume ls` read.

use std::collections::{BTreeMap, HashMap};

use coracle_apimachinery::client::Resource;
use coracle_apimachinery::client::resource::{CONFIG_MAPS, NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use coracle_apimachinery::conditions;
use coracle_apimachinery::failover::CLUSTER_RESTORED;
use coracle_apimachinery::reading::Item;
use coracle_apimachinery::scan::text;
use coracle_volume_types::replicated;
use k8s_openapi::api::core::v1::{ConfigMap, Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

use crate::cluster::is_ready;
use crate::former::owner;
use crate::host;
use crate::record::{Claim, NAMESPACE, Operation, STATE, State};
use crate::skipped::{Reason, Skipped};
use crate::unclaimed::{UNCLAIMED, Unclaimed};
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
    pub unclaimed: Unclaimed,
    /// They lack their lists of results and backups.
    pub(crate) operations: Vec<Operation>,
    pub(crate) usages: Vec<Usage>,
    /// The cluster has had an operation.
    pub exist: bool,
}

/// The claims of a namespace, or of all, in their order.
#[derive(Default)]
pub struct Claims {
    /// Those whose volume is a directory of a known node. They do not suffice for an operation.
    pub volumes: Vec<Volume>,
    /// Those that are not backed up, with or without such a volume.
    pub skipped: Vec<Skipped>,
}

impl Claims {
    /// Those that a backup of all takes. The leader first looks for the node of a volume that lacks one.
    pub fn wanted(&self) -> Vec<Claim> {
        let known = self.volumes.iter().filter(|volume| volume.is_wanted()).map(|volume| &volume.claim);
        let unplaced = self.skipped.iter().filter(|it| it.reason == Reason::NoNode).map(|it| &it.claim);
        known.chain(unplaced).cloned().collect()
    }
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
        } else if item.name == UNCLAIMED {
            records.unclaimed = Unclaimed::of(&map);
        } else if let Some(usage) = Usage::of(&map) {
            records.usages.push(usage);
        } else {
            records.operations.extend(Operation::of(&map).map(Operation::without_results));
        }
        Ok(())
    })?;
    Ok(records)
}

/// An unreadable node counts as ready, so that no finding advises giving up its data. So does one that has had no time to report
/// since a restore.
pub fn ready_nodes<E>(scan: Scan<'_, E>) -> Result<ReadyNodes, E> {
    let mut nodes = ReadyNodes::new();
    scan(&NODES, "", &mut |item| {
        let node = item.decode::<Node>();
        if node.as_ref().map_or(true, |node| is_ready(node) || is_awaited(node)) {
            let is_open =
                |node: &Node| is_ready(node) && node.spec.as_ref().is_none_or(|spec| spec.unschedulable != Some(true));
            nodes.insert(item.name.to_owned(), node.as_ref().is_ok_and(is_open));
        }
        node.map(drop)
    })?;
    Ok(nodes)
}

fn is_awaited(node: &Node) -> bool {
    let ready = node.status.as_ref().and_then(|status| conditions::find(&status.conditions, "Ready"));
    ready.is_some_and(|ready| ready.reason.as_deref() == Some(CLUSTER_RESTORED))
}

/// Whether any volume has or awaits copies. It decodes none.
pub fn has_replicated<E>(scan: Scan<'_, E>) -> Result<bool, E> {
    let mut is_found = false;
    scan(&PERSISTENT_VOLUMES, "", &mut |item| {
        is_found |= text(item.json, &["metadata", "annotations", replicated::STATUS]).is_some();
        Ok(())
    })?;
    Ok(is_found)
}

/// Reads [`Claims::volumes`].
pub fn volumes<E>(scan: Scan<'_, E>, namespace: &str) -> Result<Vec<Volume>, E> {
    claims(scan, namespace).map(|claims| claims.volumes)
}

/// Reads the claims of a namespace, or of all.
pub fn claims<E>(scan: Scan<'_, E>, namespace: &str) -> Result<Claims, E> {
    let mut unpaired = HashMap::new();
    scan(&PERSISTENT_VOLUMES, "", &mut |item| {
        let volume: Box<PersistentVolume> = Box::new(item.decode()?);
        let owner = owner(&volume);
        if namespace.is_empty() || owner.namespace == namespace {
            // A claim can name the volume of another.
            unpaired.insert((item.name.to_owned(), owner.namespace, owner.name), host::locate(&volume).map(|_| volume));
        }
        Ok(())
    })?;
    let mut all = Claims::default();
    scan(&PERSISTENT_VOLUME_CLAIMS, namespace, &mut |item| {
        let PersistentVolumeClaim { metadata, spec, .. } = item.decode()?;
        let name = spec.and_then(|spec| spec.volume_name).unwrap_or_default();
        let claim = Claim { namespace: item.namespace.to_owned(), name: item.name.to_owned() };
        let metadata = ObjectMeta { resource_version: Some(item.revision.to_string()), ..reduced(metadata) };
        let request = PersistentVolumeClaim { metadata, ..PersistentVolumeClaim::default() };
        let object =
            unpaired.remove(&(name, claim.namespace.clone(), claim.name.clone())).unwrap_or(Err(Reason::Unbound));
        let volume = object.and_then(|object| Volume::new(*object, request.clone()).ok_or(Reason::Unbound));
        let is_host = volume.as_ref().map(|volume| volume.is_host).map_err(|reason| *reason);
        all.skipped.extend(Skipped::of(claim, &request.metadata, is_host));
        all.volumes.extend(volume);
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
