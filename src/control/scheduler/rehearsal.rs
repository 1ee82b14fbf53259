//! Whether other nodes would take the pods of a node that has died. Preemption counts as room; dynamic resources are not considered.

use std::collections::HashMap;
use std::sync::Arc;

use coracle_apimachinery::client::resource::{
    CSI_DRIVERS, CSI_NODES, NAMESPACES, NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS, STORAGE_CLASSES,
};
use coracle_apimachinery::client::{Object, Resource};
use coracle_apimachinery::intern::Interned;
use k8s_openapi::api::core::v1::{NodeSelectorRequirement, NodeSelectorTerm, Pod, Taint};

use super::decide::{Decision, Nominations, decide};
use super::pod_info::{NodeTerm, PodInfo, Rules};
use super::volumes;
use super::world::ClusterSnapshot;

/// What a [`Rehearsal`] reads.
pub static RESOURCES: [&Resource; 8] = [
    &NODES,
    &PODS,
    &NAMESPACES,
    &PERSISTENT_VOLUME_CLAIMS,
    &PERSISTENT_VOLUMES,
    &STORAGE_CLASSES,
    &CSI_NODES,
    &CSI_DRIVERS,
];

/// Why no other node would take a pod.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// The name of a claim whose volume no other node reaches.
    #[error("claim {0} is pinned to this node")]
    Pinned(String),
    /// The scheduler's message.
    #[error("{0}")]
    NoRoom(String),
}

/// A pod that leaves the dead node.
#[derive(Clone, Copy)]
pub struct Departure<'a> {
    /// Its uid.
    pub uid: &'a str,
    /// It is deleted by force. Otherwise it stays terminating, and counts for the rules of its replacement.
    pub is_removed: bool,
}

/// A cluster as the scheduler would see it.
#[derive(Default)]
pub struct Rehearsal(ClusterSnapshot);

impl Rehearsal {
    /// Takes in an object; those of other resources than [`RESOURCES`] are left out.
    ///
    /// # Errors
    /// It cannot be decoded. Such a pod still takes room on its node, as it does in the scheduler.
    pub fn add(&mut self, resource: &Resource, object: &Object) -> Result<(), serde_json::Error> {
        let (world, key) = (&mut self.0, &object.key);
        match &*resource.kind {
            "Node" => world.set_node(&object.decode()?),
            "Pod" if object.node.is_some() && !object.is_finished() => {
                let mut pod: Pod = object.decode().inspect_err(|_| world.set_pod(PodInfo::of_undecodable(object)))?;
                // Its replacement gets new claims for these.
                pod.spec
                    .iter_mut()
                    .flat_map(|spec| &mut spec.volumes)
                    .for_each(|all| all.retain(|it| it.ephemeral.is_none()));
                world.set_pod(PodInfo::new(&pod));
            }
            "Namespace" => drop(world.namespaces.insert(key.name().into(), object.labels.clone())),
            "PersistentVolumeClaim" => world.set_claim(key, &object.decode()?),
            "PersistentVolume" => world.set_volume(key.name(), &object.decode()?),
            "StorageClass" => world.set_class(key.name(), &object.decode()?),
            "CSINode" => world.csi.set_node(key, Some(object.decode()?)),
            "CSIDriver" => world.csi.set_driver(key, Some(object.decode()?)),
            _ => {}
        }
        Ok(())
    }

    /// Lets a further node reach a volume that is restricted to some.
    pub fn add_volume_node(&mut self, volume: &str, node: &str) {
        let values = Some(vec![node.to_owned()]);
        let name = NodeSelectorRequirement { key: "metadata.name".to_owned(), operator: "In".to_owned(), values };
        if let Some(terms) = self.0.volumes.get_mut(volume).and_then(|volume| volume.affinity.as_mut()) {
            terms.push(NodeTerm::new(&NodeSelectorTerm { match_expressions: None, match_fields: Some(vec![name]) }, 0));
        }
    }

    /// The cluster, for other questions than that of a dead node.
    pub fn into_snapshot(self) -> ClusterSnapshot {
        self.0
    }

    /// The obstacle of a pod whose volume only its own node reaches.
    pub fn pinned(&self, uid: &str) -> Option<Obstacle> {
        let pod = self.0.placed(uid)?;
        pinned(&self.0, pod.node.as_deref()?, pod)
    }

    /// Moves a running pod to where its replacement would go, if that needs no preemption and the node is wanted. Returns the node.
    pub fn relocate(&mut self, uid: &str, is_wanted: &dyn Fn(&str) -> bool) -> Option<Box<str>> {
        let new = replacement(self.0.placed(uid)?);
        match decide(&self.0, &Nominations::new(), &new, &mut Box::default()) {
            Decision::Bind(node) if is_wanted(&node) => {
                self.0.remove_pod(uid);
                self.0.assume(&new, &node);
                Some(node)
            }
            _ => None,
        }
    }

    /// Places a replacement for each pod, and returns the obstacles by uid. The cluster is unchanged afterwards.
    pub fn replace(&mut self, node: &str, departures: &[Departure<'_>]) -> HashMap<Box<str>, Obstacle> {
        let world = &mut self.0;
        let Some(dead) = world.node_mut(node) else { return HashMap::new() };
        let before = (dead.taints.clone(), std::mem::take(&mut dead.max_pods));
        let key = coracle_apimachinery::taint::UNREACHABLE.to_owned();
        dead.taints.push(Taint { key, effect: "NoSchedule".to_owned(), ..Taint::default() });
        let mut pods = Vec::new();
        for Departure { uid, is_removed } in departures {
            let Some(pod) = world.placed(uid).cloned() else { continue };
            match is_removed {
                true => drop(world.remove_pod(uid)),
                false => world.set_pod(Arc::new(PodInfo { deleting: true, ..PodInfo::clone(&pod) })),
            }
            pods.push(pod);
        }
        pods.sort_by_cached_key(|pod| std::cmp::Reverse(pod.priority));
        let mut place = |pod: &Arc<PodInfo>| Some((pod.uid.clone(), place(world, node, &replacement(pod)).err()?));
        let first: HashMap<_, _> = pods.iter().filter_map(&mut place).collect();
        // A pod may need another one beside it that came later.
        let obstacles = pods.iter().filter(|pod| first.contains_key(&pod.uid)).filter_map(place).collect();
        for pod in pods {
            world.remove_pod(&replacement(&pod).uid);
            world.set_pod(pod);
        }
        if let Some(dead) = world.node_mut(node) {
            (dead.taints, dead.max_pods) = before;
        }
        obstacles
    }
}

fn replacement(pod: &PodInfo) -> PodInfo {
    let mut new = PodInfo { uid: format!("{}+", pod.uid).into(), node: None, deleting: false, ..pod.clone() };
    if let Some(rules) = new.rules.as_mut().filter(|rules| !rules.device_claims.is_empty()) {
        *rules = Interned::by_key(&pod.uid, Rules { device_claims: Vec::new(), ..Rules::clone(rules) });
    }
    new
}

fn pinned(world: &ClusterSnapshot, node: &str, pod: &PodInfo) -> Option<Obstacle> {
    let claim = volumes::claims(pod).find(|claim| volumes::is_pinned(world, claim, node))?;
    Some(Obstacle::Pinned(claim.name().to_owned()))
}

fn place(world: &mut ClusterSnapshot, dead: &str, pod: &PodInfo) -> Result<(), Obstacle> {
    pinned(world, dead, pod).map_or(Ok(()), Err)?;
    let node = match decide(world, &Nominations::new(), pod, &mut Box::default()) {
        Decision::Bind(node) => node,
        Decision::Unschedulable { preemption: Some(preemption), .. } => preemption.node,
        Decision::Unschedulable { message, .. } => {
            return Err(Obstacle::NoRoom(message.split(". preemption:").next().unwrap_or_default().to_owned()));
        }
    };
    world.assume(pod, &node);
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{node, pod, world};

    #[test]
    fn an_outdated_agent_does_not_count_as_room_for_a_pod_that_it_cannot_run() {
        let volumes = json!([{"name": "v", "projected": {"sources": [{"clusterTrustBundle": {"path": "ca"}}]}}]);
        let outdated = node("b", crate::testing::outdated());
        let trusting = pod("x", json!({"spec": {"nodeName": "a", "volumes": volumes}}));
        let mut rehearsal = Rehearsal(world(&[node("a", json!({})), outdated], &[trusting]));
        let obstacles = rehearsal.replace("a", &[Departure { uid: "x", is_removed: false }]);
        assert!(obstacles["x"].to_string().contains("upgrade of their agent for ClusterTrustBundleProjection"));
    }

    #[test]
    fn replacements_share_the_room_and_leave_no_trace() {
        let using = |name| {
            let containers = json!([{"name": "c", "resources": {"requests": {"cpu": "3"}}}]);
            pod(name, json!({"spec": {"nodeName": "a", "containers": containers}}))
        };
        let mut rehearsal = Rehearsal(world(&[node("a", json!({})), node("b", json!({}))], &[using("x"), using("y")]));
        let departures = ["x", "y"].map(|uid| Departure { uid, is_removed: false });
        let message = "0/2 nodes are available: 1 Insufficient cpu, 1 node(s) had untolerated taint(s)";
        for _ in 0..2 {
            assert_eq!(rehearsal.replace("a", &departures), [("y".into(), Obstacle::NoRoom(message.into()))].into());
        }
        assert!(rehearsal.0.node("a").unwrap().taints.is_empty());
    }

    #[test]
    fn an_undecodable_pod_keeps_its_room() {
        let containers = json!([{"name": "c", "resources": {"requests": {"cpu": "3"}}}]);
        let leaving = pod("x", json!({"spec": {"nodeName": "a", "containers": containers}}));
        let mut rehearsal = Rehearsal(world(&[node("a", json!({})), node("b", json!({}))], &[leaving]));
        let odd = json!({"metadata": {"namespace": "n", "name": "odd", "uid": "odd"},
            "spec": {"nodeName": "b", "hostIPC": "yes", "containers": containers}});
        let odd = coracle_apimachinery::client::object::parse(&PODS, odd.to_string().as_bytes(), false).unwrap();
        assert!(rehearsal.add(&PODS, &odd).is_err());
        let obstacles = rehearsal.replace("a", &[Departure { uid: "x", is_removed: true }]);
        assert!(matches!(obstacles.get("x"), Some(Obstacle::NoRoom(_))), "{obstacles:?}");
    }
}
