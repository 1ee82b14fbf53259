//! What all operations of a term share: the caches, the state of the repository, and who works on which claim.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::resource::{
    CONFIG_MAPS, JOBS, NAMESPACES, NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS, STORAGE_CLASSES,
};
use coracle_apimachinery::client::{Api, ApiError, Informer, Key, Object, PatchKind, Resource};
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::reading::Unreadable;
use coracle_apimachinery::{conditions, defaults, migration};
use coracle_controller_runtime::{EventType, Events, ReconcileError};
use coracle_controllers::local_path::{NAME, Site, class_of};
use k8s_openapi::api::core::v1::{ConfigMap, Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::catalog::NoBackup;
use crate::record::{self, Claim, NAMESPACE, Order, STATE, STATE_MANAGER, State};
use crate::refusal::Refusal;
use crate::settings::Settings;
use crate::skipped::Reason;
use crate::turns::Turns;
use crate::volume::{Volume, is_bound};
use crate::{Host, Situation, host};

/// Why an attempt has ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("{}", explain(.0))]
    Api(#[from] ApiError),
    #[error("decode an object: {0}")]
    Decode(#[from] serde_json::Error),
    /// A node, a Job or a workspace was lost; another attempt may succeed.
    #[error("{0}")]
    Interrupted(String),
    /// A pod still has the folder mounted.
    #[error("{0}")]
    InUse(String),
    /// Its first line quotes nothing of the pod.
    #[error("{0}")]
    Hook(String),
    #[error(transparent)]
    NoBackup(#[from] NoBackup),
    /// A mistake in a claim, which its tenant may read.
    #[error("{0}")]
    Claim(String),
    /// Only an administrator can change it.
    #[error(transparent)]
    Refused(#[from] Refusal),
}

pub(crate) type Outcome<T = ()> = Result<T, Failure>;

pub(crate) struct Cluster {
    pub api: Api,
    pub settings: Settings,
    pub host: Arc<dyn Host>,
    pub situation: Situation,
    pub claims: Arc<Informer>,
    pub volumes: Arc<Informer>,
    pub nodes: Arc<Informer>,
    pub pods: Arc<Informer>,
    pub jobs: Arc<Informer>,
    /// The caches of [`crate::workloads::KINDS`], in their order.
    pub workloads: Vec<Arc<Informer>>,
    /// Metadata only.
    pub config_maps: Arc<Informer>,
    /// The Jobs that an operation is waiting for.
    pub active_jobs: Mutex<BTreeSet<String>>,
    /// Held while the Secret or the state is changed.
    pub writing: tokio::sync::Mutex<()>,
    /// Restores take no lock in the repository, so they share this one with pruning.
    pub pruning: tokio::sync::RwLock<()>,
    pub turns: Turns,
    classes: Arc<Informer>,
    namespaces: Arc<Informer>,
    events: Events,
    /// The operation that works on each claim.
    busy: Mutex<BTreeMap<Claim, String>>,
    /// The reserved claims whose release would let a waiting operation begin.
    contested: Mutex<BTreeSet<Claim>>,
}

/// While it lives, no other operation works on its claims.
pub(crate) struct Reservation<'a>(&'a Cluster, Vec<Claim>);

/// The volumes of some claims.
pub(crate) struct Volumes<'a>(&'a Cluster, std::vec::IntoIter<Key>);

impl Iterator for Volumes<'_> {
    type Item = Volume;

    fn next(&mut self) -> Option<Volume> {
        self.1.find_map(|key| self.0.volume(&Claim::of(&key)).ok())
    }
}

impl Failure {
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Api(error) => error.is_conflict() || error.code().is_none_or(|code| code >= 429),
            Self::Interrupted(_) | Self::InUse(_) => true,
            _ => false,
        }
    }
}

impl From<ReconcileError> for Failure {
    fn from(error: ReconcileError) -> Self {
        match error {
            ReconcileError::Api(error) => error.into(),
            ReconcileError::Decode(error) => error.into(),
            ReconcileError::NotYet(why) => Refusal::Provisioner(why).into(),
        }
    }
}

impl Cluster {
    /// Returns when the caches are filled.
    pub async fn new(api: Api, events: Events, settings: Settings, host: Arc<dyn Host>, situation: Situation) -> Self {
        let kinds =
            [&PERSISTENT_VOLUME_CLAIMS, &PERSISTENT_VOLUMES, &NODES, &PODS, &JOBS, &STORAGE_CLASSES, &NAMESPACES];
        let (all, config_maps) =
            (kinds.map(|kind| api.informers().of(kind)), api.informers().metadata_of(&CONFIG_MAPS));
        let workloads: Vec<_> = crate::workloads::KINDS.iter().map(|kind| api.informers().of(kind)).collect();
        for informer in all.iter().chain(&workloads).chain([&config_maps]) {
            informer.synced().await;
        }
        let [claims, volumes, nodes, pods, jobs, classes, namespaces] = all;
        let (active_jobs, writing, pruning, busy) = Default::default();
        Self {
            api,
            settings,
            host,
            situation,
            claims,
            volumes,
            nodes,
            pods,
            jobs,
            workloads,
            config_maps,
            active_jobs,
            writing,
            pruning,
            turns: Turns::default(),
            classes,
            namespaces,
            events,
            busy,
            contested: Mutex::default(),
        }
    }

    pub fn incarnation(&self) -> String {
        format!("{:x}", self.situation.incarnation)
    }

    pub fn request(&self, claim: &Claim) -> Outcome<PersistentVolumeClaim> {
        let missing = || Failure::Refused(Refusal::NoClaim(claim.clone()));
        decode(&PERSISTENT_VOLUME_CLAIMS, &*self.claims.get(&claim.key()).ok_or_else(missing)?)
    }

    pub fn volume(&self, claim: &Claim) -> Outcome<Volume> {
        let (object, request) = self.bound(claim)?;
        let unsupported = |reason| Failure::Refused(Refusal::Unsupported(claim.clone(), reason));
        host::locate(&object).map_err(unsupported)?;
        Volume::new(object, request).ok_or_else(|| unsupported(Reason::Unbound))
    }

    /// The claim with its volume of any kind.
    pub fn bound(&self, claim: &Claim) -> Outcome<(PersistentVolume, PersistentVolumeClaim)> {
        let request = self.request(claim)?;
        let name = request.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default();
        let unbound = || Failure::Refused(Refusal::Unbound(claim.clone()));
        let object = decode(&PERSISTENT_VOLUMES, &*self.volumes.get(&Key::new("", name)).ok_or_else(unbound)?)?;
        if is_bound(&object, &request) { Ok((object, request)) } else { Err(unbound()) }
    }

    /// Decodes one volume at a time, and leaves out the unreadable ones.
    pub fn all_volumes(&self) -> Volumes<'_> {
        let claims: Vec<Key> = self.claims.read().iter().map(|claim| claim.key.clone()).collect();
        Volumes(self, claims.into_iter())
    }

    pub fn volumes_in(&self, namespace: &str) -> Volumes<'_> {
        let claims: Vec<Key> = self.claims.read().namespace(namespace).map(|claim| claim.key.clone()).collect();
        Volumes(self, claims.into_iter())
    }

    /// Refuses a folder that is, contains or lies in that of another volume than `own`, as a `pathPattern` allows.
    pub fn require_own_folder(&self, own: &str, node: &str, path: &str) -> Outcome {
        let others: Vec<_> = self.volumes.read().iter().filter(|other| other.key.name() != own).cloned().collect();
        for other in others {
            let site = match decode(&PERSISTENT_VOLUMES, &other) {
                Ok(volume) => Site::of(&volume),
                Err(failure) if may_overlap(&other, path) => return Err(failure),
                Err(_) => None,
            };
            let Some(site) = site else { continue };
            let (ours, theirs) = (format!("{path}/"), format!("{}/{}/", site.base, site.folder));
            if (site.is_shared || site.node == node) && (ours.starts_with(&theirs) || theirs.starts_with(&ours)) {
                return Err(Failure::Refused(Refusal::Overlap {
                    path: path.to_owned(),
                    volume: other.key.to_string(),
                    is_released: other.phase() == "Released",
                }));
            }
        }
        Ok(())
    }

    /// A volume can outlive its class.
    pub fn class(&self, claim: &PersistentVolumeClaim) -> StorageClass {
        self.classes.get(&Key::new("", class_of(claim))).and_then(|class| class.decode().ok()).unwrap_or_default()
    }

    /// The `preferred` class if it is a `local-path` one, and else another that is.
    pub fn local_class(&self, preferred: &str) -> Option<String> {
        let classes = self.classes.read();
        let mut all = [preferred, "local-path"].into_iter().filter_map(|name| classes.get(name)).chain(classes.iter());
        let found = all.find(|class| class.decode::<StorageClass>().is_ok_and(|class| class.provisioner == NAME));
        found.map(|class| class.key.name().to_owned())
    }

    pub fn node(&self, name: &str) -> Outcome<Node> {
        let missing = || Failure::Refused(Refusal::NoNode(name.to_owned()));
        decode(&NODES, &*self.nodes.get(&Key::new("", name)).ok_or_else(missing)?)
    }

    /// An unreadable node exists too.
    pub fn has_node(&self, name: &str) -> bool {
        self.nodes.get(&Key::new("", name)).is_some()
    }

    pub fn node_names(&self) -> Vec<String> {
        self.nodes.read().iter().map(|node| node.key.name().to_owned()).collect()
    }

    pub fn is_ready(&self, name: &str) -> bool {
        self.node(name).is_ok_and(|node| is_ready(&node))
    }

    pub fn namespace_uid(&self, name: &str) -> Outcome<String> {
        let missing = || Failure::Refused(Refusal::NoNamespace(name.to_owned()));
        Ok(self.namespaces.get(&Key::new("", name)).ok_or_else(missing)?.uid.to_string())
    }

    /// Whether a migration from k3s can still be reverted.
    pub fn is_migrating(&self) -> bool {
        let system = self.namespaces.get(&Key::new("", defaults::NAMESPACE)).and_then(|it| it.decode::<Value>().ok());
        system.is_some_and(|system| system["metadata"]["annotations"][migration::FROM].is_string())
    }

    pub async fn config_map(&self, name: &str) -> Outcome<Option<ConfigMap>> {
        Ok(optional(self.api.get(&CONFIG_MAPS, &Key::new(NAMESPACE, name)).await)?)
    }

    pub async fn state(&self) -> Outcome<State> {
        Ok(self.config_map(STATE).await?.as_ref().map(State::of).unwrap_or_default())
    }

    pub async fn update_state(&self, change: &(dyn Fn(&mut State) + Sync)) -> Outcome {
        let _writing = self.writing.lock().await;
        let before = self.state().await?;
        let mut state = before.clone();
        change(&mut state);
        if state != before {
            self.api.apply(&CONFIG_MAPS, &Key::new(NAMESPACE, STATE), "", STATE_MANAGER, state.fields()).await?;
        }
        Ok(())
    }

    pub async fn create_namespace(&self) -> Outcome {
        if self.namespaces.get(&Key::new("", NAMESPACE)).is_some() {
            return Ok(());
        }
        unless_existing(self.api.create(&NAMESPACES, "", &record::namespace()).await)
    }

    /// Creates an operation, unless one has its name.
    pub async fn submit(&self, order: &Order, name: Option<&str>) -> Outcome {
        self.create_namespace().await?;
        unless_existing(self.api.create(&CONFIG_MAPS, NAMESPACE, &order.config_map(name)).await)
    }

    /// Merges into the annotations of this very volume.
    pub async fn annotate(&self, volume: &PersistentVolume, annotations: Value) -> Outcome {
        let patch = json!({"metadata": {"uid": volume.metadata.uid, "annotations": annotations}});
        let key = Key::new("", volume.metadata.name.as_deref().unwrap_or_default());
        Ok(self.api.patch(&PERSISTENT_VOLUMES, &key, "", PatchKind::Merge, &patch).await.map(drop)?)
    }

    /// The message is for the claim's tenant, so it must name nothing of the repository.
    pub fn event(&self, claim: &Claim, kind: EventType, reason: &'static str, message: String) {
        if let Some(object) = self.claims.get(&claim.key()) {
            self.events.record(&PERSISTENT_VOLUME_CLAIMS, &object, kind, reason, message);
        }
    }

    /// For a volume whose claim is gone.
    pub fn volume_event(&self, volume: &Object, kind: EventType, reason: &'static str, message: String) {
        self.events.record(&PERSISTENT_VOLUMES, volume, kind, reason, message);
    }

    /// Takes all claims or none, and then returns the operation that has one.
    pub fn reserve(&self, claims: &[Claim], operation: &str) -> Result<Reservation<'_>, String> {
        let mut busy = self.busy.lock();
        if let Some(other) = claims.iter().find_map(|claim| busy.get(claim)) {
            return Err(other.clone());
        }
        busy.extend(claims.iter().map(|claim| (claim.clone(), operation.to_owned())));
        Ok(Reservation(self, claims.to_vec()))
    }

    pub fn filling_namespaces(&self) -> Vec<String> {
        let busy = self.busy.lock();
        busy.iter().filter(|(_, by)| by.starts_with("fill-")).map(|(claim, _)| claim.namespace.clone()).collect()
    }

    /// Requests the release of those `claims` that are reserved.
    pub fn contest(&self, claims: &[Claim]) {
        let busy = self.busy.lock();
        self.contested.lock().extend(sole_obstacle(&busy, claims));
    }

    pub fn is_contested(&self, claims: &[Claim]) -> bool {
        let contested = self.contested.lock();
        claims.iter().any(|claim| contested.contains(claim))
    }

    pub fn is_reserved(&self, claim: &Claim) -> bool {
        self.busy.lock().contains_key(claim)
    }
}

impl Reservation<'_> {
    pub fn release(&mut self) {
        let claims = std::mem::take(&mut self.1);
        // In this order, no free claim stays contested.
        self.0.busy.lock().retain(|claim, _| !claims.contains(claim));
        self.0.contested.lock().retain(|claim| !claims.contains(claim));
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.release();
    }
}

/// The reserved ones of the `claims`, if one operation has them all. Otherwise a backup would release its claims in vain, take
/// them again, and repeat its survey for as long as the other operation runs.
fn sole_obstacle(busy: &BTreeMap<Claim, String>, claims: &[Claim]) -> Vec<Claim> {
    let mut operations = claims.iter().filter_map(|claim| busy.get(claim));
    let first = operations.next();
    if operations.any(|other| Some(other) != first) {
        return Vec::new();
    }
    claims.iter().filter(|claim| busy.contains_key(*claim)).cloned().collect()
}

/// A failure also becomes the finding of that object.
pub(crate) fn decode<T: DeserializeOwned>(kind: &Resource, object: &Object) -> Outcome<T> {
    #[cfg(test)]
    crate::testing::count_decoded(object.size());
    object.decode().map_err(|error| {
        let key = &object.key;
        let unreadable = Unreadable::new(kind, key.namespace(), key.name(), object.resource_version, &error);
        unreadable.report();
        Refusal::Unreadable(Box::new(unreadable)).into()
    })
}

/// Whether an unreadable volume names the path, one below it, or one above it.
fn may_overlap(volume: &Object, path: &str) -> bool {
    let is_named = |parent: &str| volume.mentions_any(&[&format!("\"{parent}\""), &format!("\"{parent}/\"")]);
    volume.mentions(path) || path.match_indices('/').skip(1).any(|(at, _)| is_named(&path[..at]))
}

pub(crate) fn is_ready(node: &Node) -> bool {
    node.status.as_ref().is_some_and(|status| conditions::is_true(&status.conditions, "Ready"))
}

pub(crate) fn unless_existing<T>(created: Result<T, ApiError>) -> Outcome {
    match created {
        Err(error) if !error.is_already_exists() => Err(error.into()),
        _ => Ok(()),
    }
}

/// `a, b, c`
pub(crate) fn listed<T: std::fmt::Display>(items: impl IntoIterator<Item = T>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_are_contested_only_if_their_release_lets_the_waiting_operation_begin() {
        let group = ["data", "log", "cache"].map(|name| Claim { namespace: "shop".into(), name: name.into() });
        let contested = |operations: [&str; 2]| {
            let busy: BTreeMap<_, _> = group.iter().cloned().zip(operations.map(str::to_owned)).collect();
            sole_obstacle(&busy, &group)
        };
        assert_eq!(contested(["backup-1", "backup-1"]), group[..2].to_vec());
        assert!(contested(["backup-1", "move-1"]).is_empty());
    }
}
