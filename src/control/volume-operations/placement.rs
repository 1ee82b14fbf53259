//! Whether the pods of claims could run on another node, by the scheduler's own filters.

use std::sync::Arc;

use coracle_apimachinery::volume::claim_names;
use coracle_scheduler::filter::{self, PodState};
use coracle_scheduler::pod_info::PodInfo;
use coracle_scheduler::rehearsal::{self, Rehearsal};
use coracle_scheduler::world::ClusterSnapshot;
use k8s_openapi::api::core::v1::Pod;

use crate::cluster::{Cluster, Outcome};
use crate::pods::{User, uses};
use crate::record::Claim;
use crate::workloads::Planned;

/// A tenant chooses the number of workloads. Those beyond this one are judged by their templates.
const DRY_RUNS_MAX: usize = 16;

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
            if let Some(volume) = placement.world.volumes.get_mut(self.volume(claim)?.name()) {
                volume.affinity = None;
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

    /// Of the nodes that respond and admit the pods of the claims, that with the fewest volumes.
    pub async fn choose_node(&self, claims: &[Claim], except: &str) -> Outcome<Option<String>> {
        let mut placement = Box::pin(self.placement(claims)).await?;
        let mut counts = std::collections::BTreeMap::<String, usize>::new();
        for volume in self.all_volumes() {
            *counts.entry(volume.site.node).or_default() += 1;
        }
        let mut best = None;
        for name in self.node_names().into_iter().filter(|name| name != except && self.is_ready(name)) {
            let candidate = (counts.get(&name).copied().unwrap_or(0), name);
            if best.as_ref().is_none_or(|best| candidate < *best)
                && placement.obstacle(&candidate.1).is_none()
                && self.responds(&candidate.1).await
            {
                best = Some(candidate);
            }
        }
        Ok(best.map(|(_, name)| name))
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
