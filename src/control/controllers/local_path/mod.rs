//! The provisioner of the storage class `local-path`: folders of nodes as PersistentVolumes, compatible with k3s's
//! `rancher.io/local-path`, in process and without helper pods.
//!
//! | when | what |
//! | --- | --- |
//! | the scheduler has chosen a node for a claim | the node makes the folder, then the volume is created, for this claim |
//! | a claim is gone and its volume's policy is Delete | the node sets the folder aside for a day or removes it, then the volume is deleted |
//! | a bound claim requests more | the node checks its disk and raises the folder's quota, if it has one; then volume and claim show the new size |
//!
//! Nodes are reached through `nodes/proxy`, over the link that serves `kubectl logs`: a node needs no rights for volumes that no
//! pod of its own uses, nobody watches for what seldom happens, and a failure is known here, where it becomes an event and is
//! tried again.
//!
//! | module | what it holds |
//! | --- | --- |
//! | `claims` | provisioning |
//! | `expansion` | claims that request more |
//! | `clone`, `repeats` | claims that begin as a copy of another, and their events |
//! | `withheld` | claims that wait for a backup after a restore of the cluster |
//! | `reclaim` | deletion |
//! | `keeping` | whether the node keeps the data of a deleted volume |
//! | `volume` | the PersistentVolume of a claim |
//! | `config`, `script` | `local-path-config` and the parameters of classes |
//! | `placement` | where a volume lies, also for restores and moves |
//! | [`copies`] | claims and volumes that are replicated |
//! | `overlap` | volumes that share a folder |

mod claims;
mod clone;
mod config;
pub mod copies;
mod expansion;
mod keeping;
mod overlap;
mod placement;
mod reclaim;
mod repeats;
mod script;
mod volume;
mod withheld;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::resource::{
    NAMESPACES, NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, STORAGE_CLASSES,
};
use coracle_apimachinery::client::{Api, Informer, JSON, Key, Object};
use coracle_apimachinery::conditions;
use coracle_controller_runtime::{
    Controller, Events, Next, Queue, Reconcile, ReconcileError, Term, enqueue_self, enqueue_self_for,
};
use futures::future::{BoxFuture, FutureExt};
use http::Method;
use k8s_openapi::api::core::v1::PersistentVolume;
use serde_json::Value;

pub(crate) use self::clone::{awaited_source, predates};
use self::config::{ConfigError, Place};
pub use self::expansion::infeasible;
pub use self::keeping::carried;
use self::overlap::Overlap;
pub use self::placement::{Site, adoption, relocation};
pub use self::volume::{is_ours, requested_size, volume_name};
use self::volume::{is_shared, location};
pub use self::withheld::{UNCLAIMED, WITHHELD, may_be_withheld};
pub use crate::binding::{SELECTED_NODE, class_of};

/// The name that storage classes refer to.
pub const NAME: &str = "rancher.io/local-path";
/// On a volume: the node that has the folder.
const NODE: &str = "local.path.provisioner/selected-node";
/// On a volume: its [`Place`], unless that is the default.
const BASE: &str = "coracle.io/local-path-base";
const FOLDER: &str = "coracle.io/local-path-folder";
/// Keeps a volume that somebody deletes until its folder is gone; upstream's name.
const FINALIZER: &str = "external-provisioner.volume.kubernetes.io/finalizer";
/// How long a node may take to make or remove a folder before the request is repeated; removing goes on meanwhile.
const NODE_TIMEOUT: Duration = Duration::from_secs(120);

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

        creation: tokio::sync::Mutex::default(),
        repeats: repeats::Repeats::default(),
        copies: parking_lot::Mutex::default(),
        last_claims: parking_lot::Mutex::default(),
    });
    let queue = Arc::new(Queue::default());
    term.start(Controller {
        name: "local-path-claims",
        subscriptions: vec![enqueue_self(&queue, &claims)],
        queue,
        concurrency: 4,
        needs: vec![claims, volumes.clone(), classes.clone(), namespaces.clone()],
        reconcile: Arc::new(Claims(provisioner.clone())),
    });
    let queue = Arc::new(Queue::default());
    term.start(Controller {
        name: "local-path-volumes",
        subscriptions: vec![
            enqueue_self_for(&queue, &volumes, node_of),
            keeping::remember_claims(&provisioner, &namespaces),
        ],
        queue,
        // Large folders take their time.
        concurrency: 4,
        needs: vec![volumes, classes, namespaces],
        reconcile: Arc::new(Volumes(provisioner)),
    });
}

/// Volumes take turns by node, so that one that does not respond leaves workers to the others.
fn node_of(volume: &Object) -> Option<String> {
    coracle_apimachinery::scan::text(&volume.json(), &["metadata", "annotations", NODE]).map(String::from)
}

impl From<ConfigError> for ReconcileError {
    fn from(error: ConfigError) -> Self {
        Self::NotYet(error.to_string())
    }
}

struct Provisioner {
    api: Api,
    events: Events,
    claims: Arc<Informer>,
    volumes: Arc<Informer>,
    classes: Arc<Informer>,
    nodes: Arc<Informer>,

    /// Held from the last check for overlaps until the new volume is in the cache.
    creation: tokio::sync::Mutex<()>,
    repeats: repeats::Repeats,
    /// The volume and the node of each existing claim that this term has requested a copy for.
    copies: parking_lot::Mutex<BTreeMap<Key, (String, String)>>,
    /// By the key of their volume.
    last_claims: parking_lot::Mutex<BTreeMap<Key, keeping::LastClaim>>,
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

    /// Has the kubelet of a node create or resize (POST) or remove (DELETE) a folder; `target` is its name and the query.
    async fn request(&self, method: Method, node: &str, target: &str) -> Result<Vec<u8>, ReconcileError> {
        let path = format!("{}/proxy/coracle/local-path/{target}", NODES.object("", node));
        let answer = self.api.send(method, &path, JSON, Vec::new());
        let late = |_| ReconcileError::NotYet(format!("node {node:?} has not responded within {NODE_TIMEOUT:?}"));
        Ok(tokio::time::timeout(NODE_TIMEOUT, answer).await.map_err(late)??.to_vec())
    }
}

/// An error for people: without what the loop was doing.
fn cause(error: &ReconcileError) -> String {
    match error {
        ReconcileError::Api(error) => error.to_string(),
        other => other.to_string(),
    }
}
