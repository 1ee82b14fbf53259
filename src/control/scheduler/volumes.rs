//! Whether a pod's volumes can be used on a node (upstream's VolumeBinding and VolumeRestrictions).

use std::collections::BTreeMap;

use coracle_apimachinery::client::Key;

use super::filter::{Plugin, Rejection};
use super::pod_info::PodInfo;
use super::world::{Claim, Class, ClusterSnapshot, Node, Volume};

const NO_VOLUME: &str = "node(s) didn't find available persistent volumes to bind";

/// The claims of a pod.
pub fn claims<'a>(pod: &'a PodInfo) -> impl Iterator<Item = Key> + 'a {
    pod.rules.iter().flat_map(|rules| &rules.claims).cloned()
}

/// What keeps the pod from any node at all, in upstream's words.
pub fn obstacle(world: &ClusterSnapshot, pod: &PodInfo) -> Option<String> {
    for key in claims(pod) {
        let Some(claim) = world.claims.get(&key) else {
            return Some(format!("persistentvolumeclaim \"{}\" not found", key.name()));
        };
        if claim.deleting {
            return Some(format!("persistentvolumeclaim \"{}\" is being deleted", key.name()));
        }
        if claim.bound && world.volumes.get(&claim.volume).is_some_and(|volume| volume.is_held) {
            let name = key.name();
            return Some(format!("persistentvolumeclaim \"{name}\" is being created, restored, moved or converted"));
        }
        if !claim.bound && !waits(world, claim) {
            return Some("pod has unbound immediate PersistentVolumeClaims".to_owned());
        }
    }
    None
}

fn waits(world: &ClusterSnapshot, claim: &Claim) -> bool {
    world.classes.get(&claim.class).is_some_and(|class| class.waits)
}

/// Whether the volumes of bound claims are reachable from the node and the others can still be bound there.
pub fn check(world: &ClusterSnapshot, pod: &PodInfo, node: &Node) -> Result<(), Rejection> {
    let reject = |reason| Err(Rejection::new(Plugin::VolumeBinding, reason, true));
    for key in claims(pod) {
        let Some(claim) = world.claims.get(&key) else { continue };
        if claim.bound {
            let Some(volume) = world.volumes.get(&claim.volume) else {
                return reject("node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)");
            };
            if !reachable(volume, node) {
                return reject("node(s) didn't match PersistentVolume's node affinity");
            }
        } else if claim.selected_node.as_ref().is_some_and(|name| **name != *node.name && world.node(name).is_some()) {
            return reject(NO_VOLUME);
        } else if let Err(reason) = provisionable(world, claim, node)
            && !bindable(world, &key, claim, node)
        {
            return reject(reason);
        }
    }
    Ok(())
}

/// Whether the volume of a claim is restricted to some nodes, of which only this one exists.
pub fn is_pinned(world: &ClusterSnapshot, claim: &Key, node: &str) -> bool {
    let volume = world.claims.get(claim).and_then(|claim| world.volumes.get(&claim.volume));
    let mut others = world.nodes().filter(|other| *other.name != *node);
    volume.is_some_and(|volume| volume.affinity.is_some() && !others.any(|other| reachable(volume, other)))
}

fn reachable(volume: &Volume, node: &Node) -> bool {
    volume.affinity.as_ref().is_none_or(|terms| terms.iter().any(|term| term.matches(&node.name, &node.labels)))
}

fn provisionable(world: &ClusterSnapshot, claim: &Claim, node: &Node) -> Result<(), &'static str> {
    let class = world.classes.get(&claim.class).filter(|class| allows(class, node));
    let provisioner = class.and_then(|class| class.provisioner.as_ref()).ok_or(NO_VOLUME)?;
    if world.csi.has_room(provisioner, claim, node) { Ok(()) } else { Err("node(s) did not have enough free storage") }
}

fn allows(class: &Class, node: &Node) -> bool {
    let has = |key: &str, values: &[String]| values.iter().any(|value| node.labels.get(key) == Some(value));
    let mut terms = class.topologies.iter().flat_map(|term| &term.match_label_expressions);
    class.topologies.is_empty() || terms.any(|term| term.iter().all(|label| has(&label.key, &label.values)))
}

fn bindable(world: &ClusterSnapshot, key: &Key, claim: &Claim, node: &Node) -> bool {
    world.volumes.values().any(|volume| suits(volume, key, claim) && reachable(volume, node))
}

fn suits(volume: &Volume, key: &Key, claim: &Claim) -> bool {
    volume.class == claim.class
        && volume.claim.as_ref().is_none_or(|owner| owner == key)
        && volume.capacity >= claim.request
        && claim.modes.iter().all(|mode| volume.modes.contains(mode))
}

/// Bytes that claims request and that are offered to them, by class.
type Demand<'a> = BTreeMap<&'a str, (i128, i128)>;

/// For each node, the percentage of its storage that the pod's unbound claims leave free (upstream's StorageCapacityScoring):
/// of the existing volumes that they would get, or else of the capacity that provisioners publish.
pub fn scores(world: &ClusterSnapshot, pod: &PodInfo, nodes: &[&Node]) -> Option<Vec<i64>> {
    let keys = Some(waiting(world, pod)).filter(|keys| !keys.is_empty())?;
    let mut demands = vec![(Demand::new(), Demand::new()); nodes.len()];
    for (key, claim) in keys.iter().filter_map(|key| world.claims.get_key_value(key)) {
        let volumes: Vec<&Volume> = world.volumes.values().filter(|volume| suits(volume, key, claim)).collect();
        let provisioner = world.classes.get(&claim.class).and_then(|class| class.provisioner.as_deref());
        let request = i128::from(claim.request);
        for (node, (existing, new)) in nodes.iter().zip(&mut demands) {
            let sizes = volumes.iter().filter(|volume| reachable(volume, node)).map(|volume| volume.capacity);
            if let Some(size) = sizes.min() {
                let sums = existing.entry(&*claim.class).or_default();
                *sums = (sums.0 + request, sums.1 + i128::from(size));
            } else if let Some(room) = provisioner.and_then(|name| world.csi.room(name, claim, node)) {
                let sums = new.entry(&*claim.class).or_default();
                *sums = (sums.0 + request, i128::from(room));
            }
        }
    }
    Some(demands.iter().map(|(existing, new)| free_percent(if existing.is_empty() { new } else { existing })).collect())
}

/// The mean over the classes.
fn free_percent(demand: &Demand<'_>) -> i64 {
    let free = |&(wanted, all): &(i128, i128)| if all > 0 { 100 - (wanted * 100 / all).clamp(0, 100) } else { 0 };
    let (sum, classes) = (demand.values().map(free).sum::<i128>(), demand.len().max(1) as i128);
    i64::try_from((sum + classes / 2) / classes).unwrap_or(0)
}

/// Claims that wait for the scheduler's choice of a node.
pub fn waiting(world: &ClusterSnapshot, pod: &PodInfo) -> Vec<Key> {
    claims(pod).filter(|key| world.claims.get(key).is_some_and(|claim| !claim.bound && waits(world, claim))).collect()
}

/// A pod's claims of mode ReadWriteOncePod, and how many other pods use one of them.
#[derive(Clone)]
pub struct ExclusiveClaims {
    claims: std::collections::HashSet<Key>,
    users: isize,
}

impl ExclusiveClaims {
    /// Visits all pods only if this one has such a claim.
    pub fn new(world: &ClusterSnapshot, pod: &PodInfo) -> Self {
        let exclusive = |key: &Key| world.claims.get(key).is_some_and(|claim| claim.modes == ["ReadWriteOncePod"]);
        let mut this = Self { claims: claims(pod).filter(exclusive).collect(), users: 0 };
        if !this.claims.is_empty() {
            world.nodes().flat_map(|node| &node.pods).for_each(|other| this.adjust(other, true));
        }
        this
    }

    /// As if `other` were added to (or removed from) a node.
    pub fn adjust(&mut self, other: &PodInfo, added: bool) {
        if claims(other).any(|claim| self.claims.contains(&claim)) {
            self.users += if added { 1 } else { -1 };
        }
    }

    /// Rejects every node while there is another user.
    pub fn check(&self) -> Result<(), Rejection> {
        let reason = "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode already in-use by another pod";
        if self.users > 0 { Err(Rejection::new(Plugin::VolumeRestrictions, reason, false)) } else { Ok(()) }
    }
}
