//! What would stop if a machine died now, and when it would be back.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::resource::{NODES, PODS, REPLICA_SETS};
use coracle_apimachinery::client::{Object, Resource};
use coracle_apimachinery::failover::{FencedPods, LEASE_NAMESPACE};
use coracle_apimachinery::metered;
use coracle_scheduler::rehearsal::{Departure, Obstacle, Rehearsal};
use coracle_volume_types::conversion;
use coracle_volume_types::replicated::{RECORD, Record, Standing};
use k8s_openapi::api::core::v1::{Node, NodeStatus, PersistentVolume};
use serde::{Deserialize, Serialize};

use super::inventory::{Inventory, is_undecided, rehearse, standby_node};
use super::machines::Machines;
use super::mobility::{self, Mobility};
use super::summary;
use crate::isolation;

/// About how long the replication controller takes to promote the second copy of a volume.
const VOLUME_FAILOVER: Duration = Duration::from_secs(20);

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
    /// The replicated volumes that have a copy on it.
    #[serde(default)]
    pub volumes: Vec<AffectedVolume>,
}

/// A replicated volume that loses a copy in the outage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AffectedVolume {
    /// The namespace of its claim.
    pub namespace: String,
    /// The name of its claim.
    pub name: String,
    /// The node on which it serves afterwards; none if it stops.
    pub serves_on: Option<String>,
    /// What happens to it, for people.
    pub reason: String,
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
type Workload = Rc<[String; 3]>;

/// Predicts the outages of one cluster. It takes in one object at a time, and keeps no pod, workload or claim whole.
#[derive(Default)]
pub struct Forecast {
    /// The only machine that will be asked about.
    only: Option<String>,
    inventory: Inventory,
    rehearsal: Rehearsal,
    machines: Option<Machines>,
    hosts: BTreeMap<String, Host>,
    /// The ready pods of each.
    workloads: BTreeMap<Workload, usize>,
    /// The replicated volumes by the namespace and name of their claims, and whether each is undecided.
    records: BTreeMap<[String; 2], (Record, bool)>,
}

#[derive(Default)]
struct Host {
    /// It has only its attached volumes. `None` if it cannot be decoded.
    node: Option<Box<Node>>,
    fenced: Option<FencedPods>,
    pods: Vec<ActivePod>,
}

struct ActivePod {
    uid: Box<str>,
    workload: Option<Workload>,
    mobility: Mobility,
    is_fenced: bool,
}

/// `None` for a pod that is not ready, or serves only its own machine.
fn workload(inventory: &Inventory, pod: &Object) -> Option<Workload> {
    let top = inventory.controller(&REPLICA_SETS, pod).and_then(|set| set.controller()).or(pod.controller());
    let (kind, name) = top.map_or(("Pod", pod.key.name()), |owner| (&owner.kind, &owner.name));
    let is_counted = pod.pod.ready && kind != "DaemonSet" && kind != "Node";
    is_counted.then(|| Rc::new([kind, pod.key.namespace(), name].map(str::to_owned)))
}

fn with_attached_volumes_only(node: Node) -> Box<Node> {
    let volumes_attached = node.status.and_then(|status| status.volumes_attached);
    Box::new(Node { status: Some(NodeStatus { volumes_attached, ..NodeStatus::default() }), ..Node::default() })
}

/// The claim and the record of a volume whose data is in replicated copies.
fn claimed_record(object: &Object) -> Option<([String; 2], (Record, bool))> {
    if !object.mentions(RECORD) {
        return None;
    }
    let volume = object.decode::<PersistentVolume>().ok()?;
    let annotations = volume.metadata.annotations?;
    let record = conversion::record(&annotations).filter(|record| record.seed.is_none())?;
    let claim = volume.spec?.claim_ref?;
    Some(([claim.namespace?, claim.name?], (record, is_undecided(&annotations))))
}

/// `None` if the volume has no copy on the lost node.
fn affected_volume(
    claim: &[String; 2],
    (record, is_undecided): &(Record, bool),
    lost: &str,
    loses_majority: bool,
) -> Option<AffectedVolume> {
    let primary = record.primary.node.as_str();
    let secondary = record.secondary.as_ref().map(|replica| replica.node.as_str());
    let (serves_on, reason) = if primary != lost && secondary != Some(lost) {
        return None;
    } else if *is_undecided {
        (None, "does not serve already; `coracle status` names the decision".to_owned())
    } else if primary == lost {
        match secondary.filter(|_| record.standing == Standing::Both) {
            None => (None, "stops: no other copy is known to be current".to_owned()),
            Some(node) if loses_majority => (None, format!("stops: it cannot fail over to {node} without a majority")),
            Some(node) => (Some(node), format!("fails over to {node} if its pods fit there, with one copy")),
        }
    } else if loses_majority && record.standing != Standing::Alone {
        (None, format!("stops: it cannot continue alone on {primary} without a majority"))
    } else {
        (Some(primary), format!("continues with one copy on {primary}"))
    };
    let [namespace, name] = claim.clone();
    Some(AffectedVolume { namespace, name, serves_on: serves_on.map(str::to_owned), reason })
}

impl Forecast {
    /// For all machines, or for one.
    pub fn new(only: Option<&str>) -> Self {
        Self { only: only.map(str::to_owned), ..Self::default() }
    }

    /// What it needs, in the order in which it must be added.
    pub fn resources() -> impl Iterator<Item = &'static Resource> {
        Inventory::resources().filter(|resource| **resource != PODS).chain([&PODS])
    }

    /// Takes in an object. One that cannot be decoded is reported, and has the effect that it would have on a failover.
    pub fn add(&mut self, resource: &Resource, object: Arc<Object>) {
        rehearse(&mut self.rehearsal, resource, &object);
        match &*resource.kind {
            "Pod" if object.is_active() => self.add_pod(&object),
            "Node" => {
                let node = isolation::decode(&NODES, &object).ok().map(with_attached_volumes_only);
                self.hosts.insert(object.key.name().to_owned(), Host { node, ..Host::default() });
                self.inventory.add(resource, vec![object]);
            }
            "Lease" if object.key.namespace() == LEASE_NAMESPACE => {
                if let Some(host) = self.hosts.get_mut(object.key.name()) {
                    host.fenced = isolation::decode(resource, &object).ok().as_ref().and_then(FencedPods::of);
                }
            }
            "ReplicaSet" | "Deployment" | "PersistentVolumeClaim" => {
                let reduced = summary::reduce(resource, &object).map_or(object, Arc::new);
                self.inventory.add(resource, vec![reduced]);
            }
            "PersistentVolume" => {
                self.records.extend(claimed_record(&object));
                if let Some(node) = standby_node(&object) {
                    self.rehearsal.add_volume_node(object.key.name(), &node);
                }
                self.inventory.add(resource, vec![object]);
            }
            _ => {}
        }
    }

    fn add_pod(&mut self, pod: &Object) {
        let workload = workload(&self.inventory, pod).map(|workload| {
            let entry = self.workloads.entry(workload);
            let shared = entry.key().clone();
            *entry.or_default() += 1;
            shared
        });
        let name = pod.node.as_deref().unwrap_or_default();
        let Some(host) = self.hosts.get_mut(name) else { return };
        let is_fenced = host.fenced.as_ref().is_some_and(|fenced| fenced.pods.contains(&*pod.uid));
        if is_fenced || self.only.as_deref().is_none_or(|only| only == name) {
            let mobility = match &host.node {
                Some(node) => mobility::of(&self.inventory, node, host.fenced.as_ref(), pod),
                None => Mobility::Immobile("its node cannot be decoded"),
            };
            host.pods.push(ActivePod { uid: pod.uid.clone(), workload, mobility, is_fenced });
        }
    }

    /// The names of all nodes.
    pub fn nodes(&self) -> impl Iterator<Item = &String> {
        self.hosts.keys()
    }

    /// The outage of a machine, which need not have a node.
    pub fn without(&mut self, name: &str, delays: Delays, loses_majority: bool) -> Outage {
        let own = self.hosts.get(name).into_iter().flat_map(|host| &host.pods);
        let mut pods: Vec<_> = own.map(|pod| (pod, pod.mobility)).collect();
        if loses_majority {
            let others = self.hosts.iter().filter(|(other, _)| *other != name).flat_map(|(_, host)| &host.pods);
            let stopped = others.filter(|pod| pod.is_fenced);
            pods.extend(stopped.map(|pod| (pod, Mobility::Immobile("fenced pods stop without a majority"))));
        }
        let leaving = pods.iter().filter(|(_, mobility)| !matches!(mobility, Mobility::Immobile(_)));
        let departures = leaving.map(|(pod, it)| Departure {
            uid: &pod.uid,
            is_removed: matches!(it, Mobility::Fenced(_) | Mobility::Replicated),
        });
        let obstacles = self.rehearsal.replace(name, &departures.collect::<Vec<_>>());
        let machines = self.machines.get_or_insert_with(|| Machines::new(&self.inventory, &Default::default()));
        let is_braked = machines.is_braked(name);
        let delays = if machines.is_metered(name) { delays.for_metered_node() } else { delays };
        let mut affected: BTreeMap<&Workload, Affected> = BTreeMap::new();
        for (pod, mobility) in pods {
            let Some(key) = &pod.workload else { continue };
            let obstacle = obstacles.get(&pod.uid).cloned().or_else(|| self.rehearsal.pinned(&pod.uid));
            let (after, reason) = delays.recovery(mobility, obstacle, loses_majority, is_braked);
            let [kind, namespace, name] = (**key).clone();
            let (remaining, replaced_after_seconds) = (self.workloads[key], Some(0));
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
        let volumes = self.records.iter().filter_map(|(claim, it)| affected_volume(claim, it, name, loses_majority));
        Outage { node: name.to_owned(), loses_majority, workloads: workloads.collect(), volumes: volumes.collect() }
    }
}

impl Delays {
    fn for_metered_node(self) -> Self {
        Self {
            failover: self.failover.map(|delay| delay + metered::RENEWAL_DELAY + metered::PROBE_INTERVAL),
            grace: self.grace.saturating_add(metered::RENEWAL_DELAY),
        }
    }

    fn recovery(
        self,
        mobility: Mobility,
        obstacle: Option<Obstacle>,
        loses_majority: bool,
        is_braked: bool,
    ) -> (Option<u64>, String) {
        let tainted = self.failover.map_or(self.grace, |delay| delay.min(self.grace));
        let evicted = |tolerated: Duration| Some(tainted.saturating_add(tolerated));
        let (after, reason) = match (mobility, obstacle) {
            (_, Some(obstacle)) => return (None, obstacle.to_string()),
            (Mobility::Immobile(reason), _) => (None, reason),
            _ if loses_majority => (None, "nothing is replaced without a majority"),
            (Mobility::Fenced(expiry), _) => (Some(expiry), "its fence must expire"),
            (Mobility::Replicated, _) => (Some(VOLUME_FAILOVER), "its replicated volume fails over"),
            _ if is_braked => (None, "too many nodes would be silent for a failover"),
            (Mobility::Stateless(_), _) if self.failover.is_some() => {
                (self.failover, "failover-after, if nodes exchange echo requests")
            }
            (Mobility::Stateless(tolerated), _) => (evicted(tolerated), "failover-after is off"),
            (Mobility::Tolerating(tolerated, reason), _) => (evicted(tolerated), reason),
        };
        (after.map(|after| after.as_secs()), reason.to_owned())
    }
}
