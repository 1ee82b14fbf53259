//! The provisioner of the storage class `local-path`: folders of nodes as PersistentVolumes, compatible with k3s's
//! `rancher.io/local-path`, in process and without helper pods.
//!
//! | when | what |
//! | --- | --- |
//! | the scheduler has chosen a node for a claim | the node makes the folder, then the volume is created, for this claim |
//! | a claim is gone and its volume's policy is Delete | the node removes the folder, then the volume is deleted |
//! | a bound claim requests more | the node raises the folder's quota, if it has one; then volume and claim show the new size |
//!
//! Nodes are reached through `nodes/proxy`, over the link that serves `kubectl logs`: a node needs no rights for volumes that no
//! pod of its own uses, nobody watches for what seldom happens, and a failure is known here, where it becomes an event and is
//! tried again.

mod config;
mod overlap;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::resource::{
    CONFIG_MAPS, NAMESPACES, NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, STORAGE_CLASSES,
};
use coracle_apimachinery::client::{Api, Informer, JSON, Key, Object, PatchKind};
use coracle_apimachinery::defaults::{self, WiderDefault};
use coracle_apimachinery::{conditions, quantity};
use coracle_controller_runtime::{
    Controller, EventType, Events, Next, Queue, Reconcile, ReconcileError, Term, enqueue_self,
};
use futures::future::{BoxFuture, FutureExt};
use http::Method;
use k8s_openapi::api::core::v1::{ConfigMap, Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde::Deserialize;
use serde_json::{Value, json};

use self::config::{Config, ConfigError, Place, entry};
use self::overlap::Overlap;
use super::binding::{SELECTED_NODE, class_of};
use super::volume::{PROVISIONED_BY, PROVISIONER};

/// The name that storage classes refer to.
pub const NAME: &str = "rancher.io/local-path";
/// On a volume: the node that has the folder.
const NODE: &str = "local.path.provisioner/selected-node";
/// On a volume: its [`Place`], unless that is the default.
const BASE: &str = "coracle.io/local-path-base";
const FOLDER: &str = "coracle.io/local-path-folder";
const HOSTNAME: &str = "kubernetes.io/hostname";
/// Keeps a volume that somebody deletes until its folder is gone; upstream's name.
const FINALIZER: &str = "external-provisioner.volume.kubernetes.io/finalizer";
/// On a class or claim: `local` or `hostPath`.
const CLASS_TYPE: &str = "defaultVolumeType";
const CLAIM_TYPE: &str = "volumeType";
/// How long a node may take to make or remove a folder before the request is repeated; removing goes on meanwhile.
const NODE_TIMEOUT: Duration = Duration::from_secs(120);
/// When a refused claim is tried again, because the ConfigMap is not watched.
const CONFIG_INTERVAL: Duration = Duration::from_secs(300);
/// NAME_MAX
const FOLDER_MAX: usize = 255;

/// Starts both loops.
pub fn start(term: &Term) {
    let (claims, volumes) = (term.informers.of(&PERSISTENT_VOLUME_CLAIMS), term.informers.of(&PERSISTENT_VOLUMES));
    let (classes, namespaces) = (term.informers.of(&STORAGE_CLASSES), term.informers.of(&NAMESPACES));
    let api = term.api("local-path-provisioner");
    let provisioner = Arc::new(Provisioner {
        events: term.recorder.events(&api, NAME),
        api,
        claims: claims.clone(),
        volumes: volumes.clone(),
        classes: classes.clone(),
        nodes: term.informers.of(&NODES),
        namespaces: namespaces.clone(),
        creation: tokio::sync::Mutex::default(),
    });
    let queue = Arc::new(Queue::default());
    term.start(Controller {
        name: "local-path-claims",
        subscriptions: vec![enqueue_self(&queue, &claims)],
        queue,
        concurrency: 4,
        needs: vec![claims, volumes.clone(), classes, namespaces],
        reconcile: Arc::new(Claims(provisioner.clone())),
    });
    let queue = Arc::new(Queue::default());
    term.start(Controller {
        name: "local-path-volumes",
        subscriptions: vec![enqueue_self(&queue, &volumes)],
        queue,
        // Large folders take their time.
        concurrency: 4,
        needs: vec![volumes],
        reconcile: Arc::new(Volumes(provisioner)),
    });
}

/// What is to be done about a volume.
#[derive(Debug, PartialEq, Eq)]
enum VolumePlan {
    Nothing,
    /// Remove the folder, then the volume.
    Delete,
    /// The volume is being deleted, the folder stays.
    Release,
}

fn plan_volume(volume: &PersistentVolume) -> VolumePlan {
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default();
    let policy = volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    let finalizers = volume.metadata.finalizers.iter().flatten();
    let guarded = finalizers.into_iter().any(|finalizer| finalizer == FINALIZER);
    match (phase, policy) {
        _ if !is_ours(volume) => VolumePlan::Nothing,
        ("Released", Some("Delete")) => VolumePlan::Delete,
        ("Bound", _) => VolumePlan::Nothing,
        _ if guarded && volume.metadata.deletion_timestamp.is_some() => VolumePlan::Release,
        _ => VolumePlan::Nothing,
    }
}

/// Whether this provisioner has made a volume.
pub fn is_ours(volume: &PersistentVolume) -> bool {
    volume.metadata.annotations.as_ref().and_then(|all| all.get(PROVISIONED_BY)).is_some_and(|by| by == NAME)
}

/// The folder of a volume, as k3s names it.
fn folder(volume: &str, namespace: &str, claim: &str) -> String {
    let mut name = format!("{volume}_{namespace}_{claim}");
    // The uid of the claim in front keeps it unique.
    name.truncate(FOLDER_MAX);
    name
}

/// Why no volume can be made for a claim, in upstream's words where it has some.
fn refusal(claim: &PersistentVolumeClaim, is_shared: bool) -> Option<String> {
    let spec = claim.spec.as_ref()?;
    let single = |mode: &String| matches!(mode.as_str(), "ReadWriteOnce" | "ReadWriteOncePod");
    if spec.selector.is_some() {
        return Some("claim.Spec.Selector is not supported".to_owned());
    }
    if !is_shared && !spec.access_modes.iter().flatten().all(single) {
        return Some("NodePath only supports ReadWriteOnce and ReadWriteOncePod (1.22+) access modes".to_owned());
    }
    if spec.volume_mode.as_deref() == Some("Block") {
        return Some("volumeMode Block is not supported".to_owned());
    }
    (spec.data_source.is_some() || spec.data_source_ref.is_some()).then(|| "a dataSource is not supported".to_owned())
}

/// The volume for a claim: its folder has been made at `path`.
fn volume_for(claim: &PersistentVolumeClaim, class: &StorageClass, node: &Node, path: &str) -> Result<Value, String> {
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    let annotation = |all: &Option<BTreeMap<String, String>>, name: &str| all.as_ref()?.get(name).cloned();
    let kind = annotation(&claim.metadata.annotations, CLAIM_TYPE)
        .or_else(|| annotation(&class.metadata.annotations, CLASS_TYPE));
    let (source, details) = match kind.as_deref().unwrap_or("hostPath").to_ascii_lowercase().as_str() {
        "local" => ("local", json!({"path": path})),
        "hostpath" => ("hostPath", json!({"path": path, "type": "Directory"})),
        other => return Err(format!("{other:?} is not a recognised volume type")),
    };
    let node_name = text(&node.metadata.name);
    let spec = claim.spec.clone().unwrap_or_default();
    let only_this = |key: &str| json!([{"key": key, "operator": "In", "values": [node_name]}]);
    // A node chooses its own labels and could claim another's, so its name decides. Tools written for k3s read the label.
    let mut term = json!({"matchFields": only_this("metadata.name")});
    if node.metadata.labels.as_ref().and_then(|labels| labels.get(HOSTNAME)) == Some(&node_name) {
        term["matchExpressions"] = only_this(HOSTNAME);
    }
    if let Some(key) = entry(&class.parameters, "nodeAffinityKey").filter(|key| *key != HOSTNAME)
        && let Some(value) = entry(&node.metadata.labels, key)
    {
        term = json!({"matchExpressions": [{"key": key, "operator": "In", "values": [value]}]});
    }
    Ok(json!({
        "apiVersion": "v1", "kind": "PersistentVolume",
        "metadata": {
            "name": volume_name(claim),
            "annotations": {PROVISIONED_BY: NAME, NODE: node_name},
            "finalizers": [FINALIZER],
        },
        "spec": {
            "capacity": {"storage": requested_size(claim)},
            "accessModes": spec.access_modes,
            "volumeMode": "Filesystem",
            "persistentVolumeReclaimPolicy": class.reclaim_policy.as_deref().unwrap_or("Delete"),
            "storageClassName": class_of(claim),
            "mountOptions": class.mount_options,
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
            "claimRef": {
                "apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": claim.metadata.namespace,
                "name": claim.metadata.name, "uid": claim.metadata.uid, "resourceVersion": claim.metadata.resource_version,
            },
            source: details,
        },
    }))
}

/// Refuses a path in a node's response that is not the requested folder in some storage folder.
fn check_path(path: &str, folder: &str) -> Result<(), String> {
    /// PATH_MAX
    const LENGTH_MAX: usize = 4096;
    let is_plain =
        path.len() < LENGTH_MAX && !path.contains(char::is_control) && path.split('/').all(|part| part != "..");
    if is_plain && path.starts_with('/') && path.strip_suffix(folder).is_some_and(|base| base.ends_with('/')) {
        return Ok(());
    }
    let shown: String = path.chars().take(FOLDER_MAX).collect();
    Err(format!("the node reports the path {shown:?}: expected an absolute path that ends in {folder:?}"))
}

fn volume_name(claim: &PersistentVolumeClaim) -> String {
    format!("pvc-{}", claim.metadata.uid.as_deref().unwrap_or_default())
}

/// The size that a claim requests.
fn requested_size(claim: &PersistentVolumeClaim) -> Option<&Quantity> {
    claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?.get("storage")
}

/// The node and the folder of a volume.
fn location(volume: &PersistentVolume) -> Result<(&str, Place), ReconcileError> {
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    let node = volume.metadata.annotations.as_ref().and_then(|all| all.get(NODE)).map_or("", String::as_str);
    let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()).unwrap_or_default();
    let (namespace, claim) = (claim.namespace.unwrap_or_default(), claim.name.unwrap_or_default());
    if node.is_empty() || namespace.is_empty() || claim.is_empty() {
        return Err(ReconcileError::NotYet(format!("volume {name} does not name its node or claim")));
    }
    let [base, custom] = [BASE, FOLDER].map(|key| entry(&volume.metadata.annotations, key).map(str::to_owned));
    let is_custom = custom.is_some();
    let folder = custom.unwrap_or_else(|| folder(name, &namespace, &claim));
    Ok((node, Place { base: base.unwrap_or_default(), folder, is_custom }))
}

/// Whether a volume lies on a file system that all nodes mount.
fn is_shared(volume: &PersistentVolume) -> bool {
    entry(&volume.metadata.annotations, BASE).is_some()
        && volume.spec.as_ref().is_some_and(|spec| spec.node_affinity.is_none())
}

impl From<ConfigError> for ReconcileError {
    fn from(error: ConfigError) -> Self {
        Self::NotYet(error.to_string())
    }
}

/// A node's answer about a folder that it has created.
#[derive(Deserialize)]
struct Provisioned {
    path: String,
    /// A project quota enforces the claim's size.
    #[serde(default)]
    limited: bool,
}

struct Provisioner {
    api: Api,
    events: Events,
    claims: Arc<Informer>,
    volumes: Arc<Informer>,
    classes: Arc<Informer>,
    nodes: Arc<Informer>,
    namespaces: Arc<Informer>,
    /// Held from the last check for overlaps until the new volume is in the cache.
    creation: tokio::sync::Mutex<()>,
}

struct Claims(Arc<Provisioner>);
struct Volumes(Arc<Provisioner>);

impl Reconcile for Claims {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.0.sync_claim(key).boxed()
    }
}

impl Reconcile for Volumes {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.0.sync_volume(key).boxed()
    }
}

impl Provisioner {
    async fn sync_claim(&self, key: &Key) -> Result<Next, ReconcileError> {
        let Some(object) = self.claims.get(key).filter(|claim| claim.deleting.is_none()) else { return Ok(Next::Done) };
        let claim: PersistentVolumeClaim = object.decode()?;
        let chosen = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default();
        if !chosen.is_empty() {
            return self.expand(&object, &claim, chosen).await;
        }
        let annotation = |name: &str| claim.metadata.annotations.as_ref().and_then(|all| all.get(name));
        // How the binder requests a volume, after it has found none that exists.
        let requested = PROVISIONER.iter().all(|name| annotation(name).is_some_and(|by| by == NAME));
        let made = self.volumes.get(&Key::new("", &volume_name(&claim))).is_some();
        let Some(class) = self.classes.get(&Key::new("", class_of(&claim))).filter(|_| requested && !made) else {
            return Ok(Next::Done);
        };
        let class: StorageClass = class.decode()?;
        if class.provisioner != NAME {
            return Ok(Next::Done);
        }
        let report =
            |kind, reason, message| self.events.record(&PERSISTENT_VOLUME_CLAIMS, &object, kind, reason, message);
        let failed = |why: &str| {
            let message = format!("failed to provision volume with StorageClass {:?}: {why}", class_of(&claim));
            report(EventType::Warning, "ProvisioningFailed", message);
        };
        let mut data = self.config_data().await.inspect_err(|error| failed(&cause(error)))?;
        if !data.is_empty() && !self.is_configurable(&class) {
            let message = format!("local-path-config has no effect until: {}", WiderDefault::LocalPathConfig.remedy());
            report(EventType::Warning, "ConfigIgnored", message);
            data.clear();
        }
        let config = Config::parse(&data, class_of(&claim)).inspect_err(|error| failed(&error.to_string()))?;
        let any = config.is_shared().then(|| self.ready_node("")).transpose()?;
        let Some(node) = annotation(SELECTED_NODE).or(any.as_ref()) else {
            // A class that does not wait for the first pod; a later choice of a node comes as a change of the claim.
            failed("configuration error, no node was specified");
            return Ok(Next::After(CONFIG_INTERVAL));
        };
        if let Some(why) = refusal(&claim, config.is_shared()) {
            failed(&why);
            return Ok(Next::After(CONFIG_INTERVAL));
        }
        if config.has_custom_setup {
            let message = "the setup script of local-path-config is not run: the directory gets mode 0777";
            report(EventType::Warning, "SetupIgnored", message.to_owned());
        }
        let message = format!("External provisioner is provisioning volume for claim \"{key}\"");
        report(EventType::Normal, "Provisioning", message);
        match self.provision(&claim, &class, &config, node).await {
            Ok(Provisioned { limited, .. }) => {
                let note =
                    if limited { "" } else { " (its size is not enforced: the file system has no project quotas)" };
                let message = format!("Successfully provisioned volume {}{note}", volume_name(&claim));
                report(EventType::Normal, "ProvisioningSucceeded", message);
                Ok(Next::Done)
            }
            Err(error) => {
                failed(&cause(&error));
                Err(error)
            }
        }
    }

    /// An upgrade must neither move nor refuse the new volumes of a class that worked: one without parameters.
    fn is_configurable(&self, class: &StorageClass) -> bool {
        let namespace = self.namespaces.get(&Key::new("", defaults::NAMESPACE));
        let namespace: Value = namespace.and_then(|object| object.decode().ok()).unwrap_or_default();
        class.parameters.as_ref().is_some_and(|all| !all.is_empty())
            || namespace["metadata"]["annotations"][WiderDefault::LocalPathConfig.annotation()] == "true"
    }

    async fn config_data(&self) -> Result<BTreeMap<String, String>, ReconcileError> {
        let map: Option<ConfigMap> =
            optional(self.api.get(&CONFIG_MAPS, &Key::new("kube-system", "local-path-config")).await)?;
        Ok(map.and_then(|map| map.data).unwrap_or_default())
    }

    /// A node for work on a shared file system.
    fn ready_node(&self, preferred: &str) -> Result<String, ReconcileError> {
        let nodes = self.nodes.read();
        let is_ready =
            |node: &&Arc<Object>| node.decode::<Value>().is_ok_and(|node| conditions::is_true_json(&node, "Ready"));
        let name =
            nodes.get(preferred).into_iter().chain(nodes.iter()).find(is_ready).map(|node| node.key.name().to_owned());
        name.ok_or_else(|| ReconcileError::NotYet("no node is ready".to_owned()))
    }

    /// The node that works on the folder of a volume, and the folder.
    fn locate(&self, volume: &PersistentVolume) -> Result<(String, Place), ReconcileError> {
        let (node, place) = location(volume)?;
        Ok((if is_shared(volume) { self.ready_node(node)? } else { node.to_owned() }, place))
    }

    /// The other volumes whose folders are, contain or lie in `place`, as a `pathPattern` allows.
    fn overlapping(&self, own: &str, node: &str, place: &Place) -> Vec<Overlap> {
        if !place.is_custom {
            return Vec::new();
        }
        let top = place
            .folder
            .split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '-')
            .next()
            .unwrap_or_default();
        let others: Vec<_> = self
            .volumes
            .read()
            .iter()
            .filter(|other| other.key.name() != own && other.mentions(top))
            .cloned()
            .collect();
        others.iter().filter_map(|other| Overlap::of(&other.decode().ok()?, node, place)).collect()
    }

    async fn provision(
        &self,
        claim: &PersistentVolumeClaim,
        class: &StorageClass,
        config: &Config,
        node: &str,
    ) -> Result<Provisioned, ReconcileError> {
        let node: Node = match self.api.get(&NODES, &Key::new("", node)).await {
            Ok(node) => node,
            Err(error) if error.is_not_found() => {
                // The scheduler chooses again.
                let (namespace, name) = (claim.metadata.namespace.as_deref(), claim.metadata.name.as_deref());
                let key = Key::new(namespace.unwrap_or_default(), name.unwrap_or_default());
                let patch = json!({"metadata": {"annotations": {SELECTED_NODE: null}}});
                self.api.patch(&PERSISTENT_VOLUME_CLAIMS, &key, "", PatchKind::Merge, &patch).await?;
                return Err(ReconcileError::NotYet(format!("node {node:?} does not exist")));
            }
            Err(error) => return Err(error.into()),
        };
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let place = config.place(claim, class, name)?;
        // Only a pattern without variables is meant for several namespaces.
        let is_common = entry(&class.parameters, "pathPattern").is_some_and(|pattern| !pattern.contains("{{"));
        let namespace = claim.metadata.namespace.as_deref().filter(|_| !is_common);
        let check_free = || {
            if self.overlapping(&volume_name(claim), name, &place).iter().all(|other| other.admits(namespace)) {
                return Ok(());
            }
            Err(ReconcileError::NotYet(format!(
                "the directory {:?} overlaps with that of another volume",
                place.folder
            )))
        };
        check_free()?;
        let bytes = requested_size(claim).map_or(0, quantity::value);
        let answer = self.request(Method::POST, name, &place.target(&format!("bytes={bytes}"))).await?;
        let made: Provisioned = serde_json::from_slice(&answer)?;
        let path = if place.base.is_empty() { made.path.clone() } else { format!("{}/{}", place.base, place.folder) };
        check_path(&path, &place.folder).map_err(ReconcileError::NotYet)?;
        let mut volume = volume_for(claim, class, &node, &path).map_err(ReconcileError::NotYet)?;
        if place.is_custom {
            volume["metadata"]["annotations"][BASE] = place.base.as_str().into();
            volume["metadata"]["annotations"][FOLDER] = place.folder.as_str().into();
        }
        if config.is_shared()
            && let Some(spec) = volume["spec"].as_object_mut()
        {
            // A `local` volume requires a node affinity.
            spec.retain(|key, _| key != "local" && key != "nodeAffinity");
            spec.insert("hostPath".to_owned(), json!({"path": path, "type": "Directory"}));
        }
        let _guard = self.creation.lock().await;
        check_free()?;
        match self.api.create(&PERSISTENT_VOLUMES, "", &volume).await {
            Err(error) if !error.is_already_exists() => Err(error.into()),
            _ => Ok(made),
        }
    }

    /// Grows a volume to what its claim requests. The API shows the new size only once the node allows it.
    async fn expand(
        &self,
        object: &Object,
        claim: &PersistentVolumeClaim,
        volume: &str,
    ) -> Result<Next, ReconcileError> {
        let Some(volume_object) = self.volumes.get(&Key::new("", volume)) else { return Ok(Next::Done) };
        let volume: PersistentVolume = volume_object.decode()?;
        if object.phase() != "Bound" || !is_ours(&volume) {
            return Ok(Next::Done);
        }
        let Some(wanted) = requested_size(claim) else { return Ok(Next::Done) };
        let smaller = |capacity: Option<&BTreeMap<String, Quantity>>| {
            capacity
                .and_then(|capacity| capacity.get("storage"))
                .is_none_or(|size| quantity::value(size) < quantity::value(wanted))
        };
        if smaller(volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref())) {
            let (node, place) = self.locate(&volume)?;
            let target = place.target(&format!("bytes={}&expand=true", quantity::value(wanted)));
            self.request(Method::POST, &node, &target).await.inspect_err(|error| {
                let message = cause(error);
                self.events.record(
                    &PERSISTENT_VOLUME_CLAIMS,
                    object,
                    EventType::Warning,
                    "VolumeResizeFailed",
                    message,
                );
            })?;
            let patch = json!({"spec": {"capacity": {"storage": wanted}}});
            self.api.patch(&PERSISTENT_VOLUMES, &volume_object.key, "", PatchKind::Merge, &patch).await?;
        }
        if smaller(claim.status.as_ref().and_then(|status| status.capacity.as_ref())) {
            let patch = json!({"status": {"capacity": {"storage": wanted}}});
            self.api.patch(&PERSISTENT_VOLUME_CLAIMS, &object.key, "status", PatchKind::Merge, &patch).await?;
            let message = "Resize volume succeeded".to_owned();
            self.events.record(&PERSISTENT_VOLUME_CLAIMS, object, EventType::Normal, "VolumeResizeSuccessful", message);
        }
        Ok(Next::Done)
    }

    async fn sync_volume(&self, key: &Key) -> Result<Next, ReconcileError> {
        let Some(object) = self.volumes.get(key) else { return Ok(Next::Done) };
        match plan_volume(&object.decode()?) {
            VolumePlan::Nothing => {}
            VolumePlan::Release => self.drop_finalizer(&object).await?,
            VolumePlan::Delete => {
                // Data is at stake: the last word has the API, not the cache.
                let volume: PersistentVolume = match self.api.get(&PERSISTENT_VOLUMES, key).await {
                    Err(error) if error.is_not_found() => return Ok(Next::Done),
                    found => found?,
                };
                if plan_volume(&volume) != VolumePlan::Delete {
                    return Err(ReconcileError::NotYet("the cached volume is out of date".to_owned()));
                }
                if let Err(error) = self.remove_folder(&volume).await {
                    let message = cause(&error);
                    self.events.record(&PERSISTENT_VOLUMES, &object, EventType::Warning, "VolumeFailedDelete", message);
                    return Err(error);
                }
                self.api.delete(&PERSISTENT_VOLUMES, key, &object.uid).await?;
                if let Some(object) = self.volumes.get(key) {
                    self.drop_finalizer(&object).await?;
                }
            }
        }
        Ok(Next::Done)
    }

    /// Has the node remove the folder of a volume. One on a node that has left the cluster is out of reach, and left to it.
    async fn remove_folder(&self, volume: &PersistentVolume) -> Result<(), ReconcileError> {
        let (node, place) = self.locate(volume)?;
        let (node, folder) = (node.as_str(), place.folder.as_str());
        match self.api.get::<Value>(&NODES, &Key::new("", node)).await {
            Ok(_) => {}
            Err(error) if error.is_not_found() => {
                tracing::info!(
                    node,
                    folder,
                    "the node no longer exists; the directory of a deleted volume remains on it"
                );
                return Ok(());
            }
            Err(error) => return Err(error.into()),
        }
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        // The data goes with the last volume that has it.
        if self.overlapping(name, node, &place).iter().any(|other| !other.is_released) {
            return Ok(());
        }
        if !place.base.is_empty() {
            let class = volume.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref());
            let config = Config::parse(&self.config_data().await?, class.unwrap_or_default())?;
            if config.has_custom_teardown {
                let why = "the teardown script of local-path-config is not run, so the data is kept: remove the script or set Retain";
                return Err(ReconcileError::NotYet(why.to_owned()));
            }
            // Annotations alone must not name any folder of a node.
            if !folder.starts_with("pvc-") && !config.bases(node)?.contains(&place.base) {
                return Err(ConfigError::Lacks("the path", place.base).into());
            }
        }
        self.request(Method::DELETE, node, &place.target("")).await?;
        Ok(())
    }

    /// Has the kubelet of a node create or resize (POST) or remove (DELETE) a folder; `target` is its name and the query.
    async fn request(&self, method: Method, node: &str, target: &str) -> Result<Vec<u8>, ReconcileError> {
        let path = format!("{}/proxy/coracle/local-path/{target}", NODES.object("", node));
        let answer = self.api.send(method, &path, JSON, Vec::new());
        let late = |_| ReconcileError::NotYet(format!("node {node:?} has not responded within {NODE_TIMEOUT:?}"));
        Ok(tokio::time::timeout(NODE_TIMEOUT, answer).await.map_err(late)??.to_vec())
    }

    async fn drop_finalizer(&self, object: &Object) -> Result<(), ReconcileError> {
        let left: Vec<&str> = object.finalizers.iter().map(|one| &**one).filter(|one| *one != FINALIZER).collect();
        if left.len() == object.finalizers.len() {
            return Ok(());
        }
        let version = object.resource_version.to_string();
        let patch = json!({"metadata": {"resourceVersion": version, "uid": &*object.uid, "finalizers": left}});
        match self.api.patch(&PERSISTENT_VOLUMES, &object.key, "", PatchKind::Merge, &patch).await {
            Err(error) if !error.is_not_found() => Err(error.into()),
            _ => Ok(()),
        }
    }
}

/// An error for people: without what the loop was doing.
fn cause(error: &ReconcileError) -> String {
    match error {
        ReconcileError::Api(error) => error.to_string(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(phase: &str, policy: &str, deleted: bool) -> PersistentVolume {
        let at = deleted.then_some("2026-01-01T00:00:00Z");
        serde_json::from_value(json!({
            "metadata": {"name": "v", "annotations": {PROVISIONED_BY: NAME}, "finalizers": [FINALIZER], "deletionTimestamp": at},
            "spec": {"persistentVolumeReclaimPolicy": policy}, "status": {"phase": phase},
        }))
        .unwrap()
    }

    #[test]
    fn a_folder_goes_only_when_its_claim_is_gone_and_the_policy_says_so() {
        for (phase, policy, deleted, expected) in [
            ("Bound", "Delete", false, VolumePlan::Nothing),
            ("Bound", "Delete", true, VolumePlan::Nothing),
            ("Released", "Delete", false, VolumePlan::Delete),
            ("Released", "Delete", true, VolumePlan::Delete),
            ("Released", "Retain", false, VolumePlan::Nothing),
            ("Released", "Retain", true, VolumePlan::Release),
            ("Available", "Delete", true, VolumePlan::Release),
        ] {
            assert_eq!(plan_volume(&volume(phase, policy, deleted)), expected, "{phase} {policy} {deleted}");
        }
        let mut foreign = volume("Released", "Delete", false);
        foreign.metadata.annotations = None;
        assert_eq!(plan_volume(&foreign), VolumePlan::Nothing);
    }

    #[test]
    fn a_volume_is_tied_to_its_claim_and_to_the_node_of_its_folder() {
        let claim = |extra: Value| -> PersistentVolumeClaim {
            let mut claim = json!({"metadata": {"name": "data-db-0", "namespace": "shop", "uid": "u"}, "spec": {
                "storageClassName": "local-path", "accessModes": ["ReadWriteOnce"],
                "resources": {"requests": {"storage": "1Gi"}}}});
            json_patch::merge(&mut claim, &extra);
            serde_json::from_value(claim).unwrap()
        };
        let class: StorageClass = serde_json::from_value(
            json!({"metadata": {"annotations": {CLASS_TYPE: "local"}}, "provisioner": NAME, "reclaimPolicy": "Retain"}),
        )
        .unwrap();
        let node: Node =
            serde_json::from_value(json!({"metadata": {"name": "n1", "labels": {HOSTNAME: "host-1"}}})).unwrap();
        let made = volume_for(&claim(json!({})), &class, &node, "/data/x").unwrap();
        assert_eq!(made["metadata"]["name"], "pvc-u");
        assert_eq!(made["spec"]["local"]["path"], "/data/x");
        assert_eq!(made["spec"]["capacity"]["storage"], "1Gi");
        assert_eq!(made["spec"]["persistentVolumeReclaimPolicy"], "Retain");
        assert_eq!(made["spec"]["claimRef"]["uid"], "u");
        let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n1"]}]});
        assert_eq!(
            made["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"],
            json!([term]),
            "not the label host-1"
        );
        assert_eq!(folder("pvc-u", "shop", "data-db-0"), "pvc-u_shop_data-db-0");
        assert_eq!(folder("pvc-u", "shop", &"x".repeat(253)).len(), 255);

        assert_eq!(refusal(&claim(json!({})), false), None);
        let shared = refusal(&claim(json!({"spec": {"accessModes": ["ReadWriteMany"]}})), false).unwrap();
        assert!(shared.starts_with("NodePath only supports ReadWriteOnce"), "{shared}");
    }

    #[test]
    fn a_node_cannot_name_another_path_than_the_requested_folder() {
        assert_eq!(check_path("/var/lib/coracle/storage/pvc-u_a_b", "pvc-u_a_b"), Ok(()));
        for path in ["/", "/etc", "pvc-u_a_b", "/s/pvc-u_a_b/..", "/s/../pvc-u_a_b", "/s/pvc-v_a_b", "/s\n/pvc-u_a_b"] {
            assert!(check_path(path, "pvc-u_a_b").is_err(), "{path}");
        }
    }
}
