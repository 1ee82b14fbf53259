//! The scheduler's picture of the cluster: nodes with the pods on them, those just assumed among them.
//!
//! One task owns it and is the only one that changes it.

use std::borrow::Borrow;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{Hash, Hasher};
use std::ops::Bound;
use std::sync::Arc;

use coracle_apimachinery::client::Key;
use coracle_apimachinery::intern::Interned;
use coracle_apimachinery::memory::Shrink;
use coracle_apimachinery::node_features::Kubelet;
use coracle_apimachinery::quantity::value;
use coracle_apimachinery::resource;
use coracle_apimachinery::selector::{Labels, Selector};
use k8s_openapi::api::core::v1::{
    Node as ApiNode, PersistentVolume, PersistentVolumeClaim, Taint, TopologySelectorTerm,
};
use k8s_openapi::api::storage::v1::StorageClass;

use super::bind::SELECTED_NODE;
use super::csi::Drivers;
use super::devices::inventory::Inventory;
use super::pod_info::{NodeTerm, PodInfo, Resources};
use super::spread;

/// The memory of a typical placed pod with its places in the indexes, without what it shares.
const POD_BYTES: usize = 290;
/// The same for a node.
const NODE_BYTES: usize = 700;
/// The same for a claim or a volume.
const STORAGE_BYTES: usize = 400;

/// A node and what is on it.
#[derive(Clone, Debug, Default)]
pub struct Node {
    /// Name.
    pub name: Box<str>,
    /// Labels.
    pub labels: Labels,
    /// See [`spread::default_domains`].
    pub default_domains: [Option<u64>; 2],
    /// What pods may request together.
    pub allocatable: Resources,
    /// How many pods may be there.
    pub max_pods: usize,
    /// `spec.unschedulable`.
    pub unschedulable: bool,
    /// Taints.
    pub taints: Vec<Taint>,
    /// What it can do.
    pub kubelet: Kubelet,
    /// Image names and their sizes in bytes.
    pub images: HashMap<Interned<str>, i64>,
    /// Sum of the pods' requests.
    pub requested: Resources,
    /// Sum of the pods' estimated CPU (milli) and memory (bytes).
    pub estimated: (i64, i64),
    /// The pods.
    pub pods: Vec<Arc<PodInfo>>,
}

impl Node {
    fn read(&mut self, node: &ApiNode) {
        self.name = node.metadata.name.as_deref().unwrap_or_default().into();
        self.labels = Labels::from_map(node.metadata.labels.as_ref());
        self.default_domains = spread::default_domains(&self.labels);
        let spec = node.spec.as_ref();
        self.unschedulable = spec.and_then(|spec| spec.unschedulable).unwrap_or(false);
        self.taints = spec.and_then(|spec| spec.taints.clone()).unwrap_or_default();
        self.kubelet = Kubelet::of(node);
        let status = node.status.as_ref();
        let allocatable = status.and_then(|status| status.allocatable.as_ref().or(status.capacity.as_ref()));
        self.allocatable = Resources::new(&resource::from_api(allocatable));
        let pods = allocatable.and_then(|allocatable| allocatable.get("pods"));
        self.max_pods = usize::try_from(pods.map_or(0, value)).unwrap_or(0);
        self.images.clear();
        for image in status.and_then(|status| status.images.as_ref()).into_iter().flatten() {
            for name in image.names.iter().flatten() {
                self.images.insert(name.as_str().into(), image.size_bytes.unwrap_or(0));
            }
        }
    }

    /// Puts a pod on the node.
    pub fn add(&mut self, pod: Arc<PodInfo>) {
        self.requested.add(&pod.template.requests);
        self.estimated.0 = self.estimated.0.saturating_add(pod.template.estimated.0);
        self.estimated.1 = self.estimated.1.saturating_add(pod.template.estimated.1);
        self.pods.push(pod);
    }

    /// Takes a pod off the node.
    pub fn remove(&mut self, uid: &str) -> Option<Arc<PodInfo>> {
        let index = self.pods.iter().position(|pod| *pod.uid == *uid)?;
        let pod = self.pods.swap_remove(index);
        self.pods.shrink_if_sparse();
        self.requested.subtract(&pod.template.requests);
        self.estimated.0 = self.estimated.0.saturating_sub(pod.template.estimated.0);
        self.estimated.1 = self.estimated.1.saturating_sub(pod.template.estimated.1);
        Some(pod)
    }
}

/// A claim as volume binding sees it.
#[derive(Clone, Debug, Default)]
pub struct Claim {
    /// `spec.volumeName`.
    pub volume: Box<str>,
    /// Phase is `Bound` (by annotation or status).
    pub bound: bool,
    /// Being deleted.
    pub deleting: bool,
    /// `spec.storageClassName`.
    pub class: Box<str>,
    /// Access modes wanted.
    pub modes: Vec<String>,
    /// The node for which its volume is being provisioned.
    pub selected_node: Option<String>,
    /// Bytes wanted.
    pub request: i64,
}

/// A volume as volume binding sees it.
#[derive(Clone, Debug, Default)]
pub struct Volume {
    /// Where it can be used; `None` is everywhere.
    pub affinity: Option<Vec<NodeTerm>>,
    /// The claim it is for, `namespace/name`.
    pub claim: Option<Key>,
    /// `spec.storageClassName`.
    pub class: Box<str>,
    /// Access modes offered.
    pub modes: Vec<String>,
    /// Bytes offered.
    pub capacity: i64,
    /// Its CSI driver.
    pub driver: Option<String>,
    /// Its data is being replaced or moved.
    pub is_held: bool,
}

/// A storage class as volume binding sees it.
#[derive(Clone, Debug)]
pub struct Class {
    /// Claims are bound when their first pod has a node.
    pub waits: bool,
    /// Who makes its volumes, if anybody does.
    pub provisioner: Option<String>,
    /// `allowedTopologies`; empty is everywhere.
    pub topologies: Vec<TopologySelectorTerm>,
}

/// A disruption budget as preemption sees it.
#[derive(Clone, Debug)]
pub struct Budget {
    /// Namespace of the pods.
    pub namespace: Box<str>,
    /// The pods.
    pub selector: Selector,
    /// How many of them may go now.
    pub allowed: i32,
}

/// Counts by name; names whose count is zero take no room.
#[derive(Default)]
pub(crate) struct Tally(HashMap<Interned<str>, i64>);

impl Tally {
    pub(crate) fn get(&self, name: &str) -> i64 {
        self.0.get(name).copied().unwrap_or(0)
    }

    pub(crate) fn add(&mut self, name: &str, by: i64) {
        let count = self.0.entry(name.into()).or_default();
        *count += by;
        if *count == 0 {
            self.0.remove(name);
            self.0.shrink_if_sparse();
        }
    }
}

/// A pod in a set, where it is found by its uid without a copy of that.
struct ByUid(Arc<PodInfo>);

impl Borrow<str> for ByUid {
    fn borrow(&self) -> &str {
        &self.0.uid
    }
}

impl Hash for ByUid {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.uid.hash(state);
    }
}

impl PartialEq for ByUid {
    fn eq(&self, other: &Self) -> bool {
        self.0.uid == other.0.uid
    }
}

impl Eq for ByUid {}

/// The cluster, with the indexes that keep the cost of placing an ordinary pod independent of the number of pods.
#[derive(Default)]
pub struct ClusterSnapshot {
    nodes: BTreeMap<Box<str>, Node>,
    /// How many of `nodes` exist; the others only hold pods.
    node_count: usize,
    /// How many nodes have each image.
    image_counts: Tally,
    /// By the uid of a controller: how many of its pods, but for those being deleted, each node has.
    replicas: HashMap<Box<str>, Tally>,
    /// The placed pods with inter-pod affinity or anti-affinity, by uid.
    with_affinity: HashSet<ByUid>,
    /// Pods on nodes by uid; the node may not be known (yet).
    placed: HashSet<ByUid>,
    /// Uids of pods that are bound by us, but not yet by the API's word.
    assumed: HashSet<Box<str>>,
    /// Labels of namespaces.
    pub namespaces: HashMap<Box<str>, Labels>,
    /// Claims by key.
    pub claims: HashMap<Key, Claim>,
    /// Volumes by name.
    pub volumes: HashMap<Box<str>, Volume>,
    /// Storage classes by name.
    pub classes: HashMap<Box<str>, Class>,
    /// Limits and capacities of CSI drivers.
    pub csi: Drivers,
    /// What dynamic resource allocation hands out.
    pub devices: Inventory,
    /// Disruption budgets by key.
    pub budgets: BTreeMap<Key, Budget>,
}

impl ClusterSnapshot {
    /// All nodes that exist, by name.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values().filter(|node| !node.name.is_empty())
    }

    /// An estimate of its memory.
    pub fn bytes(&self) -> usize {
        let storage = self.claims.len() + self.volumes.len();
        self.placed.len() * POD_BYTES + self.nodes.len() * NODE_BYTES + storage * STORAGE_BYTES
    }

    /// How many nodes exist.
    pub fn node_count(&self) -> usize {
        self.node_count
    }

    /// All nodes that exist, beginning behind `name` and wrapping around.
    pub fn nodes_after<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a Node> + use<'a> {
        let after = self.nodes.range::<str, _>((Bound::Excluded(name), Bound::Unbounded));
        let before = self.nodes.range::<str, _>((Bound::Unbounded, Bound::Included(name)));
        after.chain(before).map(|(_, node)| node).filter(|node| !node.name.is_empty())
    }

    /// How many nodes have an image.
    pub fn nodes_with_image(&self, image: &str) -> i64 {
        self.image_counts.get(image)
    }

    /// The nodes with pods of a controller, and how many each has.
    pub fn replicas_of(&self, owner: &str) -> impl Iterator<Item = (&Node, i64)> {
        let counts = self.replicas.get(owner).into_iter().flat_map(|tally| &tally.0);
        counts.filter_map(|(node, count)| Some((self.node(node)?, *count)))
    }

    /// Placed pods with their nodes: `all`, or only those with inter-pod affinity or anti-affinity.
    pub fn affinity_candidates(&self, all: bool) -> Box<dyn Iterator<Item = (&Node, &Arc<PodInfo>)> + '_> {
        if all {
            return Box::new(self.nodes().flat_map(|node| node.pods.iter().map(move |pod| (node, pod))));
        }
        Box::new(self.with_affinity.iter().filter_map(|ByUid(pod)| Some((self.node(pod.node.as_deref()?)?, pod))))
    }

    /// A node.
    pub fn node(&self, name: &str) -> Option<&Node> {
        self.nodes.get(name).filter(|node| !node.name.is_empty())
    }

    pub(crate) fn node_mut(&mut self, name: &str) -> Option<&mut Node> {
        self.nodes.get_mut(name).filter(|node| !node.name.is_empty())
    }

    /// Labels of a namespace.
    pub fn namespace_labels(&self, name: &str) -> Labels {
        self.namespaces.get(name).cloned().unwrap_or_default()
    }

    /// Takes in a node.
    pub fn set_node(&mut self, node: &ApiNode) {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let known = self.nodes.entry(name.into()).or_default();
        self.node_count += usize::from(known.name.is_empty());
        known.images.keys().for_each(|image| self.image_counts.add(image, -1));
        known.read(node);
        known.images.keys().for_each(|image| self.image_counts.add(image, 1));
    }

    /// Takes in that a node is gone. Its pods stay known until they are gone too.
    pub fn remove_node(&mut self, name: &str) {
        let Some(node) = self.nodes.get_mut(name) else { return };
        self.node_count -= usize::from(!node.name.is_empty());
        node.images.keys().for_each(|image| self.image_counts.add(image, -1));
        if node.pods.is_empty() {
            self.nodes.remove(name);
        } else {
            let pods = std::mem::take(&mut node.pods);
            *node = Node::default();
            pods.into_iter().for_each(|pod| node.add(pod));
        }
    }

    /// Whether a pod of this uid is on a node, assumed or confirmed.
    pub fn placed(&self, uid: &str) -> Option<&Arc<PodInfo>> {
        self.placed.get(uid).map(|pod| &pod.0)
    }

    /// Whether we have bound the pod and wait for the API's word.
    pub fn is_assumed(&self, uid: &str) -> bool {
        self.assumed.contains(uid)
    }

    /// Counts a pod on a node before the API says so.
    pub fn assume(&mut self, pod: &PodInfo, node: &str) {
        let mut pod = pod.clone();
        pod.node = Some(node.into());
        self.assumed.insert(pod.uid.clone());
        self.place(Arc::new(pod));
    }

    /// Takes in a pod that the API says is on a node.
    pub fn set_pod(&mut self, pod: Arc<PodInfo>) {
        self.assumed.remove(&pod.uid);
        self.place(pod);
    }

    fn place(&mut self, pod: Arc<PodInfo>) {
        self.unplace(&pod.uid);
        if let Some(node) = &pod.node {
            self.nodes.entry(node.clone()).or_default().add(pod.clone());
        }
        if pod
            .rules
            .iter()
            .flat_map(|rules| [&rules.affinity, &rules.anti_affinity, &rules.preferred])
            .any(|terms| !terms.is_empty())
        {
            self.with_affinity.insert(ByUid(pod.clone()));
        }
        self.count_replica(&pod, 1);
        self.placed.insert(ByUid(pod));
    }

    fn count_replica(&mut self, pod: &PodInfo, by: i64) {
        let (Some(owner), Some(node), false) = (&pod.template.owner, &pod.node, pod.deleting) else { return };
        let tally = self.replicas.entry(owner.clone()).or_default();
        tally.add(node, by);
        if tally.0.is_empty() {
            self.replicas.remove(owner);
        }
    }

    fn unplace(&mut self, uid: &str) -> Option<Arc<PodInfo>> {
        let ByUid(pod) = self.placed.take(uid)?;
        self.with_affinity.remove(uid);
        self.count_replica(&pod, -1);
        let name = pod.node.as_deref().unwrap_or_default();
        if let Some(node) = self.nodes.get_mut(name) {
            node.remove(uid);
            if node.name.is_empty() && node.pods.is_empty() {
                self.nodes.remove(name);
            }
        }
        Some(pod)
    }

    /// Takes in that a pod is gone, has ended or could not be bound.
    pub fn remove_pod(&mut self, uid: &str) -> bool {
        self.assumed.remove(uid);
        let was_placed = self.unplace(uid).is_some();
        self.assumed.shrink_if_sparse();
        self.placed.shrink_if_sparse();
        self.with_affinity.shrink_if_sparse();
        self.replicas.shrink_if_sparse();
        was_placed
    }

    /// Takes in a claim.
    pub fn set_claim(&mut self, key: &Key, claim: &PersistentVolumeClaim) {
        let spec = claim.spec.as_ref();
        let annotations = claim.metadata.annotations.as_ref();
        let volume = spec.and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default();
        let completed = annotations.is_some_and(|all| all.contains_key("pv.kubernetes.io/bind-completed"));
        let phase = claim.status.as_ref().and_then(|status| status.phase.as_deref());
        let requests = spec.and_then(|spec| spec.resources.as_ref()).and_then(|resources| resources.requests.as_ref());
        let entry = Claim {
            volume: volume.into(),
            bound: !volume.is_empty() && (completed || phase == Some("Bound")),
            deleting: claim.metadata.deletion_timestamp.is_some(),
            class: spec.and_then(|spec| spec.storage_class_name.as_deref()).unwrap_or_default().into(),
            modes: spec.and_then(|spec| spec.access_modes.clone()).unwrap_or_default(),
            selected_node: annotations.and_then(|all| all.get(SELECTED_NODE)).cloned(),
            request: requests.and_then(|requests| requests.get("storage")).map_or(0, value),
        };
        self.claims.insert(key.clone(), entry);
    }

    /// Takes in a volume.
    pub fn set_volume(&mut self, name: &str, volume: &PersistentVolume) {
        let spec = volume.spec.as_ref();
        let required =
            spec.and_then(|spec| spec.node_affinity.as_ref()).and_then(|affinity| affinity.required.as_ref());
        let claim = spec.and_then(|spec| spec.claim_ref.as_ref()).map(|claim| {
            Key::new(claim.namespace.as_deref().unwrap_or_default(), claim.name.as_deref().unwrap_or_default())
        });
        let capacity = spec.and_then(|spec| spec.capacity.as_ref());
        let entry = Volume {
            affinity: required
                .map(|selector| selector.node_selector_terms.iter().map(|t| NodeTerm::new(t, 0)).collect()),
            claim,
            is_held: volume.metadata.annotations.as_ref().is_some_and(coracle_volume_types::conversion::is_held),
            driver: spec.and_then(|spec| Some(spec.csi.as_ref()?.driver.clone())),
            class: spec.and_then(|spec| spec.storage_class_name.as_deref()).unwrap_or_default().into(),
            modes: spec.and_then(|spec| spec.access_modes.clone()).unwrap_or_default(),
            capacity: capacity.and_then(|capacity| capacity.get("storage")).map_or(0, value),
        };
        self.volumes.insert(name.into(), entry);
    }

    /// Takes in a storage class.
    pub fn set_class(&mut self, name: &str, class: &StorageClass) {
        let waits = class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer");
        let provisioner = Some(class.provisioner.clone()).filter(|name| name != "kubernetes.io/no-provisioner");
        let topologies = class.allowed_topologies.clone().unwrap_or_default();
        self.classes.insert(name.into(), Class { waits, provisioner, topologies });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{node, pod};
    use serde_json::json;

    #[test]
    fn an_assumed_pod_counts_until_it_is_confirmed_or_forgotten_and_never_twice() {
        let mut world = ClusterSnapshot::default();
        world.set_node(&node("a", json!({})));
        let waiting =
            pod("p", json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "100m"}}}]}}));
        world.assume(&waiting, "a");
        assert_eq!(world.node("a").unwrap().requested.milli_cpu, 100);
        assert!(world.is_assumed("p"));
        let bound = Arc::new(PodInfo { node: Some("a".into()), ..(*waiting).clone() });
        world.set_pod(bound);
        assert!(!world.is_assumed("p"));
        assert_eq!((world.node("a").unwrap().requested.milli_cpu, world.node("a").unwrap().pods.len()), (100, 1));
        assert!(world.remove_pod("p"));
        assert_eq!((world.node("a").unwrap().requested.milli_cpu, world.remove_pod("p")), (0, false));
    }

    #[test]
    fn pods_of_an_unknown_node_are_counted_when_it_appears_and_outlive_it() {
        let mut world = ClusterSnapshot::default();
        world.set_pod(pod("p", json!({"spec": {"nodeName": "a"}})));
        assert_eq!(world.nodes().count(), 0);
        world.set_node(&node("a", json!({})));
        assert_eq!(world.node("a").unwrap().pods.len(), 1);
        world.remove_node("a");
        assert!(world.node("a").is_none());
        world.set_node(&node("a", json!({})));
        assert_eq!(world.node("a").unwrap().pods.len(), 1);
    }

    #[test]
    fn removed_pods_leave_no_capacity_behind() {
        let pods: Vec<_> = (0..500).map(|n| pod(&format!("p{n}"), json!({"spec": {"nodeName": "a"}}))).collect();
        let mut world = crate::testing::world(&[node("a", json!({}))], &pods);
        pods.iter().for_each(|pod| assert!(world.remove_pod(&pod.uid)));
        assert!(world.placed.capacity() <= 16);
        assert!(world.node("a").unwrap().pods.capacity() <= 16);
    }
}
