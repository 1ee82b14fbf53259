//! What would stop if a machine died now, and when it would be back.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_apimachinery::client::resource::{LEASES, NODES, PODS, REPLICA_SETS};
use coracle_apimachinery::client::{Key, Object};
use coracle_apimachinery::failover::{FencedPods, LEASE_NAMESPACE};
use coracle_scheduler::rehearsal::{Departure, Obstacle, Rehearsal};
use k8s_openapi::api::core::v1::Node;
use serde::{Deserialize, Serialize};

use super::Inventory;
use super::machines::Machines;
use super::mobility::{self, Mobility};

/// The consequences of one machine's death.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Outage {
    /// The name of its node or server.
    pub node: String,
    /// The API stops, and with it all replacements and all fenced pods.
    pub loses_majority: bool,
    /// Those that stop, or stay short of replicas.
    pub workloads: Vec<Affected>,
}

/// A workload with ready pods that the outage ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Affected {
    /// Of the pods' topmost known controller, or `Pod`.
    pub kind: String,
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// Ready pods that end.
    pub lost: usize,
    /// Ready pods that remain. Without any, it stops.
    pub remaining: usize,
    /// When its pods are replaced, without their start; none if they wait for the machine.
    pub replaced_after_seconds: Option<u64>,
    /// Why not sooner, for people.
    pub reason: String,
}

/// The times of the cluster.
#[derive(Clone, Copy)]
pub struct Delays {
    /// As [`super::delay`].
    pub failover: Option<Duration>,
    /// After which a silent node is tainted.
    pub grace: Duration,
}

/// Kind, namespace and name.
type Workload<'a> = (&'a str, &'a str, &'a str);

/// Predicts the outages of one cluster.
pub struct Forecast<'a> {
    inventory: &'a Inventory,
    delays: Delays,
    rehearsal: Rehearsal,
    machines: Machines,
    /// The ready pods of each.
    workloads: BTreeMap<Workload<'a>, usize>,
}

/// `None` for a pod that is not ready, or serves only its own machine.
fn workload<'a>(inventory: &'a Inventory, pod: &'a Object) -> Option<Workload<'a>> {
    let top = inventory.controller(&REPLICA_SETS, pod).and_then(|set| set.controller()).or(pod.controller());
    let (kind, name) = top.map_or(("Pod", pod.key.name()), |owner| (&owner.kind, &owner.name));
    (pod.pod.ready && pod.is_active() && kind != "DaemonSet" && kind != "Node").then_some((
        kind,
        pod.key.namespace(),
        name,
    ))
}

impl<'a> Forecast<'a> {
    /// Reads all pods.
    ///
    /// # Errors
    /// An object cannot be decoded.
    pub fn new(inventory: &'a Inventory, delays: Delays) -> Result<Self, serde_json::Error> {
        let mut workloads = BTreeMap::new();
        inventory
            .all(&PODS)
            .filter_map(|pod| workload(inventory, pod))
            .for_each(|it| *workloads.entry(it).or_default() += 1);
        Ok(Self {
            inventory,
            delays,
            rehearsal: inventory.rehearsal()?,
            machines: Machines::new(inventory, &Default::default()),
            workloads,
        })
    }

    /// The names of all nodes.
    pub fn nodes(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        self.inventory.all(&NODES).map(|node| node.key.name())
    }

    fn fenced_on(&self, node: &str) -> Option<FencedPods> {
        FencedPods::of(&self.inventory.get(&LEASES, &Key::new(LEASE_NAMESPACE, node))?.decode().ok()?)
    }

    /// The outage of a machine, which need not have a node.
    ///
    /// # Errors
    /// An object cannot be decoded.
    pub fn without(&mut self, name: &str, loses_majority: bool) -> Result<Outage, serde_json::Error> {
        let inventory = self.inventory;
        let node = inventory.get(&NODES, &Key::new("", name)).map(|node| node.decode::<Node>()).transpose()?;
        let (node, fenced, mut pods) = (node.unwrap_or_default(), self.fenced_on(name), Vec::new());
        for pod in inventory.pods_on(name).iter().filter(|pod| pod.is_active()) {
            pods.push((pod, mobility::of(inventory, &node, fenced.as_ref(), pod)?));
        }
        for other in self.nodes().filter(|other| loses_majority && *other != name) {
            let Some(fenced) = self.fenced_on(other) else { continue };
            let stopped = inventory.pods_on(other).iter().filter(|pod| fenced.pods.contains(&*pod.uid));
            pods.extend(stopped.map(|pod| (pod, Mobility::Immobile("fenced pods stop without a majority"))));
        }
        let leaving = pods.iter().filter(|(_, mobility)| !matches!(mobility, Mobility::Immobile(_)));
        let departures =
            leaving.map(|(pod, it)| Departure { uid: &pod.uid, is_removed: matches!(it, Mobility::Fenced(_)) });
        let obstacles = self.rehearsal.replace(name, &departures.collect::<Vec<_>>());
        let is_braked = self.machines.is_braked(name);
        let mut affected: BTreeMap<Workload<'_>, Affected> = BTreeMap::new();
        for (pod, mobility) in pods {
            let Some(key @ (kind, namespace, name)) = workload(inventory, pod) else { continue };
            let obstacle = obstacles.get(&pod.uid).cloned().or_else(|| self.rehearsal.pinned(&pod.uid));
            let (after, reason) = self.recovery(mobility, obstacle, loses_majority, is_braked);
            let (kind, namespace, name) = (kind.to_owned(), namespace.to_owned(), name.to_owned());
            let (remaining, replaced_after_seconds) = (self.workloads[&key], Some(0));
            let new =
                Affected { kind, namespace, name, lost: 0, remaining, replaced_after_seconds, reason: String::new() };
            let entry = affected.entry(key).or_insert(new);
            (entry.lost, entry.remaining) = (entry.lost + 1, entry.remaining - 1);
            // The slowest pod counts.
            if after.unwrap_or(u64::MAX) >= entry.replaced_after_seconds.unwrap_or(u64::MAX) {
                (entry.replaced_after_seconds, entry.reason) = (after, reason);
            }
        }
        let workloads = affected.into_values().filter(|it| it.remaining == 0 || it.replaced_after_seconds.is_none());
        Ok(Outage { node: name.to_owned(), loses_majority, workloads: workloads.collect() })
    }

    fn recovery(
        &self,
        mobility: Mobility,
        obstacle: Option<Obstacle>,
        loses_majority: bool,
        is_braked: bool,
    ) -> (Option<u64>, String) {
        let tainted = self.delays.failover.map_or(self.delays.grace, |delay| delay.min(self.delays.grace));
        let evicted = |tolerated: Duration| Some(tainted.saturating_add(tolerated));
        let (after, reason) = match (mobility, obstacle) {
            (_, Some(obstacle)) => return (None, obstacle.to_string()),
            (Mobility::Immobile(reason), _) => (None, reason),
            _ if loses_majority => (None, "nothing is replaced without a majority"),
            (Mobility::Fenced(expiry), _) => (Some(expiry), "its fence must expire"),
            _ if is_braked => (None, "too many nodes would be silent for a failover"),
            (Mobility::Stateless(_), _) if self.delays.failover.is_some() => {
                (self.delays.failover, "failover-after, if nodes exchange echo requests")
            }
            (Mobility::Stateless(tolerated), _) => (evicted(tolerated), "failover-after is off"),
            (Mobility::Tolerating(tolerated, reason), _) => (evicted(tolerated), reason),
        };
        (after.map(|after| after.as_secs()), reason.to_owned())
    }
}
