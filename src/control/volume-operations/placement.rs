//! Whether the pods of claims could run on another node, by the scheduler's own filters.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use coracle_apimachinery::volume::claim_names;
use coracle_scheduler::filter::{self, PodState};
use coracle_scheduler::pod_info::PodInfo;
use coracle_scheduler::rehearsal::{self, Rehearsal};
use coracle_scheduler::world::ClusterSnapshot;
use k8s_openapi::api::core::v1::Pod;

use crate::cluster::{Cluster, Failure, Outcome};
use crate::pods::{User, uses};
use crate::record::Claim;
use crate::refusal::Refusal;
use crate::replication::NewCopy;
use crate::volume::Volume;
use crate::workloads::Planned;

/// A tenant chooses the number of workloads. Those beyond this one are judged by their templates.
const DRY_RUNS_MAX: usize = 16;

/// The obstacles that a message names.
const OBSTACLES_MAX: usize = 3;

/// Why each candidate was passed over.
#[derive(Debug, Default)]
pub(crate) struct NoNode(Vec<String>);

impl std::error::Error for NoNode {}

impl std::fmt::Display for NoNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0.len() {
            0 => f.write_str("no other node is ready"),
            1..=OBSTACLES_MAX => f.write_str(&self.0.join("; ")),
            all => write!(f, "{}; and {} more", self.0[..OBSTACLES_MAX].join("; "), all - OBSTACLES_MAX),
        }
    }
}

/// The cluster without the pods of some claims, whose volumes can be on any node.
pub(crate) struct Placement {
    world: ClusterSnapshot,
    /// The pods that have a node now. They must fit together.
    running: Vec<PodInfo>,
    /// The pods that are pending or planned. Each must fit by itself.
    stopped: Vec<PodInfo>,
}

impl Cluster {
    /// The claims are of one namespace.
    pub async fn placement(&self, claims: &[Claim]) -> Outcome<Placement> {
        let mut cluster = Rehearsal::default();
        for resource in rehearsal::RESOURCES {
            let informer = self.api.informers().of(resource);
            informer.synced().await;
            let objects: Vec<_> = informer.read().iter().cloned().collect();
            for object in objects {
                if let Err(error) = cluster.add(resource, &object) {
                    tracing::debug!(%error, key = %object.key, "failed to decode an object for the placement of a volume");
                }
            }
        }
        let mut placement = Placement { world: cluster.into_snapshot(), running: Vec::new(), stopped: Vec::new() };
        for claim in claims {
            let world = &mut placement.world;
            match self.volume(claim) {
                Ok(volume) => world.volumes.get_mut(volume.name()).into_iter().for_each(|it| it.affinity = None),
                Err(Failure::Refused(Refusal::Unbound(_))) => {
                    world.claims.get_mut(&claim.key()).into_iter().for_each(|it| it.selected_node = None);
                }
                Err(failure) => return Err(failure),
            }
        }
        let planned = self.add_pods(&mut placement, claims);
        let (first, rest) = planned.split_at(planned.len().min(DRY_RUNS_MAX));
        let admitted = futures::future::join_all(first.iter().map(|pod| self.admitted(pod))).await;
        placement.stopped.extend(admitted.iter().map(Box::as_ref).chain(rest).map(info));
        Ok(placement)
    }

    /// Returns the planned pods of the claims, which have yet to pass admission.
    fn add_pods(&self, placement: &mut Placement, claims: &[Claim]) -> Vec<Pod> {
        let namespace = claims.first().map_or("", |claim| &claim.namespace);
        let users = self.users_in(namespace, None).found;
        for user in users.iter().filter(|user| uses(&user.pod, claims)) {
            placement.world.remove_pod(&user.object.uid);
            let node = self.pinned_node(&user.object).map(String::into_boxed_str);
            let successor = PodInfo { node, ..info(&user.pod) };
            if is_running(user) {
                placement.running.push(successor);
            } else {
                placement.stopped.push(successor);
            }
        }
        let mut planned = Vec::new();
        for Planned { pod, is_batch } in self.planned_in(namespace, None).found {
            if users.iter().any(|user| is_running(user) && is_instance(&user.pod, &pod)) {
                continue;
            }
            if uses(&pod, claims) {
                planned.push(pod);
            } else if !is_batch && let Some(volume) = self.local_volumes(&pod).first() {
                // A stopped replica will return to its volume, so it counts for affinities, although it takes no room.
                let absent = info(&pod).without_demands();
                placement.world.assume(&absent, &volume.site.node);
            }
        }
        planned
    }

    /// A node for the data of the claims. Replicated ones get a node that can hold their copies, if there is one.
    pub async fn choose_node(&self, claims: &[Claim], except: &str) -> Outcome<Option<String>> {
        let replicated = claims.iter().filter_map(|claim| self.volume(claim).ok()).filter(Volume::wants_copies);
        let (bytes, except) = (replicated.map(|it| it.capacity()).reduce(u64::saturating_add), [except.to_owned()]);
        if let Some(bytes) = bytes
            && let Ok(node) =
                self.search_node(claims, &except, Some(&NewCopy { bytes, peer: None, preferred: &[] })).await?
        {
            return Ok(Some(node));
        }
        Ok(self.search_node(claims, &except, None).await?.ok())
    }

    /// The first node by [`rank`] that responds, admits the pods of the claims, and can hold the `copy`.
    pub async fn search_node(
        &self,
        claims: &[Claim],
        except: &[String],
        copy: Option<&NewCopy<'_>>,
    ) -> Outcome<Result<String, NoNode>> {
        let mut names = self.node_names();
        names.retain(|name| !except.contains(name));
        if names.is_empty() {
            return Ok(Err(NoNode::default()));
        }
        let mut placement = Box::pin(self.placement(claims)).await?;
        let mut counts = BTreeMap::<String, u64>::new();
        for volume in self.all_volumes() {
            *counts.entry(volume.site.node).or_default() += 1;
        }
        names.sort_by_cached_key(|name| rank(name, counts.get(name).copied().unwrap_or(0), claims, copy));
        let mut obstacles = Vec::new();
        for name in names {
            let rejection = match self.is_ready(&name) {
                true => placement.obstacle(&name),
                false => Some(format!("node {name} is not ready")),
            };
            let obstacle = match (rejection, copy) {
                (Some(rejection), _) => Some(rejection),
                (None, Some(copy)) => Box::pin(self.require_fit(&name, copy)).await.err().map(|it| it.to_string()),
                (None, None) => (!self.responds(&name).await).then(|| format!("node {name} does not respond")),
            };
            let Some(obstacle) = obstacle else { return Ok(Ok(name)) };
            obstacles.push(obstacle);
        }
        Ok(Err(NoNode(obstacles)))
    }

    /// Why the pods of the claims could not run on the node.
    pub async fn obstacle(&self, claims: &[Claim], node: &str) -> Outcome<Option<String>> {
        self.node(node)?;
        Ok(Box::pin(self.placement(claims)).await?.obstacle(node))
    }
}

impl Placement {
    fn obstacle(&mut self, node: &str) -> Option<String> {
        if self.world.node(node).is_some_and(|node| node.unschedulable) {
            return Some(format!("node {node} is cordoned"));
        }
        let world = &mut self.world;
        let mut left: Vec<_> =
            self.stopped.iter().map(|pod| (pod, false)).chain(self.running.iter().map(|pod| (pod, true))).collect();
        // A pod may need another one beside it that comes later.
        while let Some(at) = left.iter().position(|(pod, _)| rejection(world, pod, node).is_none()) {
            if let (pod, true) = left.remove(at) {
                world.assume(pod, node);
            }
        }
        let obstacle = left.first().and_then(|(pod, _)| rejection(world, pod, node));
        for pod in &self.running {
            world.remove_pod(&pod.uid);
        }
        obstacle
    }
}

/// Lower is better: fewer volumes. Second copies are spread by a hash instead, which no concurrent choice changes, so the claims
/// of a pod get the same node.
fn rank(node: &str, volumes: u64, claims: &[Claim], copy: Option<&NewCopy<'_>>) -> (bool, u64) {
    let Some(copy) = copy.filter(|copy| copy.peer.is_some()) else { return (false, volumes) };
    let mut hasher = DefaultHasher::new();
    (claims.first().map(Claim::to_string), node).hash(&mut hasher);
    (!copy.preferred.iter().any(|name| name == node), hasher.finish())
}

fn rejection(world: &ClusterSnapshot, pod: &PodInfo, name: &str) -> Option<String> {
    let Some(node) = world.node(name) else { return Some(format!("node {name} does not exist")) };
    let rejection = filter::check(world, &PodState::new(world, pod), pod, node).err()?;
    Some(format!("pod {} could not run on node {name}: {}", pod.key, rejection.reasons.join(", ")))
}

fn info(pod: &Pod) -> PodInfo {
    Arc::unwrap_or_clone(PodInfo::new(pod))
}

fn is_running(user: &User) -> bool {
    user.object.node.is_some() && user.object.deleting.is_none()
}

/// Whether the pod has all labels and claims of a planned one.
fn is_instance(pod: &Pod, planned: &Pod) -> bool {
    let labels = pod.metadata.labels.as_ref();
    planned.metadata.labels.iter().flatten().all(|(key, value)| labels.and_then(|own| own.get(key)) == Some(value))
        && claim_names(planned).all(|name| claim_names(pod).any(|own| own == name))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(name: &str, cpu: &str) -> PodInfo {
        let term = json!({"topologyKey": "host", "labelSelector": {"matchLabels": {"app": "rival"}}});
        let pod = json!({
            "metadata": {"namespace": "shop", "name": name, "uid": name, "labels": {"app": name}},
            "spec": {
                "containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}],
                "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}},
            },
        });
        info(&serde_json::from_value(pod).unwrap())
    }

    #[test]
    fn a_second_copy_joins_those_of_its_pod_and_is_otherwise_spread_whatever_the_load() {
        let best = |name: usize, preferred: &[String], busy: &str| {
            let claims = [Claim { namespace: "shop".into(), name: name.to_string() }];
            let copy = NewCopy { bytes: 1, peer: Some("p"), preferred };
            ["a", "b", "c"].into_iter().min_by_key(|node| rank(node, u64::from(*node == busy), &claims, Some(&copy)))
        };
        assert!((0..30).all(|name| best(name, &["b".into()], "b") == Some("b")));
        assert!((0..30).all(|name| best(name, &[], "a") == best(name, &[], "b")));
        assert_eq!((0..30).map(|name| best(name, &[], "")).collect::<std::collections::BTreeSet<_>>().len(), 3);
    }

    #[test]
    fn a_node_needs_room_for_all_running_pods_and_must_suit_the_stopped_ones() {
        let mut world = ClusterSnapshot::default();
        for (name, cpu) in [("small", "3"), ("large", "4"), ("taken", "9")] {
            let status = json!({"allocatable": {"cpu": cpu, "pods": "10"}});
            let node = json!({"metadata": {"name": name, "labels": {"host": name}}, "status": status});
            world.set_node(&serde_json::from_value(node).unwrap());
        }
        world.assume(&pod("rival", "0"), "taken");
        let mut placement =
            Placement { world, running: vec![pod("a", "2"), pod("b", "2")], stopped: vec![pod("c", "3")] };
        assert_eq!(placement.obstacle("small").unwrap(), "pod shop/b could not run on node small: Insufficient cpu");
        assert!(placement.obstacle("taken").unwrap().contains("anti-affinity"));
        assert_eq!(placement.obstacle("large"), None);
        assert_eq!(placement.obstacle("large"), None, "a check leaves no pod behind");
    }
}
