//! Replaces the pods of a dead machine sooner than taints do: those without state once no node reaches it, and fenced ones once
//! its lease has expired.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | here | the task: which leases are overdue, and what follows for each node |
//! | `inventory` | the objects that the rules read |
//! | `summary` | the few fields of workloads and claims that they read |
//! | `vantage` | whether the leader is on the connected side |
//! | `machines` | the brakes, and which nodes to consult (pure) |
//! | `mobility` | how a pod can leave its node (pure) |
//! | `replicas` | which pods of a ReplicaSet count, by their marks |
//! | `stateless` | the marking of lost pods, and their eviction once they are replaced |
//! | `spread` | the controller that marks pods to move to a machine that has returned |
//! | `handover` | the controller that ends the marks of pods whose machines run |
//! | `fence` | the removal of fenced pods |
//! | [`outage`] | what would stop if a machine died (pure) |

mod fence;
mod handover;
#[cfg(test)]
mod handover_tests;
#[cfg(test)]
mod interruption_tests;
mod inventory;
mod machines;
mod mobility;
pub mod outage;
mod replicas;
mod spread;
mod stateless;
mod summary;
#[cfg(test)]
mod tests;
mod vantage;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::cache::Delta;
use coracle_apimachinery::client::resource::{LEASES, NAMESPACES, NODES, PODS};
use coracle_apimachinery::client::{Api, ApiError, Informer, Key, Object};
use coracle_apimachinery::defaults::{self, WiderDefault};
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::failover::{FencedPods, Handover, LEASE_NAMESPACE, PEERS_PATH, Sighting};
use coracle_apimachinery::metered;
use coracle_apimachinery::ordering::Gather;
use coracle_apimachinery::taint::UNREACHABLE;
use coracle_controller_runtime::{EventType, Events, Term};
use coracle_scheduler::rehearsal::{Departure, Rehearsal};
use futures::future::join_all;
use k8s_openapi::api::core::v1::Node;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout};

use self::inventory::Inventory;
use self::machines::Machines;
use self::mobility::Mobility;
pub use self::mobility::requests_fence;
pub(crate) use self::replicas::Replicas;
pub use self::vantage::OwnServer;
pub(crate) use self::vantage::{Standing, Vantage};
use crate::Settings;
use crate::isolation::{self, PodWriter, Written};
use crate::node::{NodeMonitor, condition, is_awaited, is_out_of_sight, is_pending, mark_silent};

/// The least `--failover-after`, and its default, in seconds.
pub const DEFAULT_SECONDS: u32 = 15;
/// Nodes renew their leases every ten seconds.
const OVERDUE: Duration = Duration::from_secs(12);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// For a node that has been silent for hours.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(300);
/// For the taints that follow a node's conditions.
const TAINT_DELAY: Duration = Duration::from_millis(250);
/// The least time between rehearsals for a node, which read all pods.
const REHEARSAL_INTERVAL: Duration = Duration::from_secs(5);
const SIGHTING_TIMEOUT: Duration = Duration::from_secs(2);
const REASON: &str = "Failover";

/// After how long pods without state leave a dead machine. `setting` is `--failover-after` in seconds, and 0 for `never`.
pub fn delay(setting: Option<u32>, monitor: NodeMonitor, system: Option<&Object>) -> Option<Duration> {
    let by_default = || {
        let system = system?.decode::<serde_json::Value>().ok()?;
        // A longer grace period shows that nodes are expected to be away.
        let is_on = WiderDefault::Failover.is_on_in(&system) && monitor.grace <= NodeMonitor::default().grace;
        is_on.then_some(DEFAULT_SECONDS)
    };
    setting.or_else(by_default).filter(|seconds| *seconds > 0).map(|seconds| Duration::from_secs(seconds.into()))
}

/// Starts the loops.
pub(crate) fn start(term: &Term, settings: &Settings, vantage: Vantage) {
    let api = term.api("node-controller");
    let this = Arc::new(Failover {
        events: term.recorder.events(&api, "node-controller"),
        api,
        reader: term.api_as("system:apiserver"),
        informers: Inventory::resources().map(|resource| term.informers.of(resource)).collect(),
        writer: PodWriter::default(),
        setting: settings.failover_after,
        monitor: settings.node_monitor,
        server: settings.server.clone(),
        vantage,
    });
    handover::start(term);
    spread::start(term, this.clone());
    term.start_task("failover", move || this.clone().run());
}

/// A node's lease, and when this leader saw it change. Each term counts afresh.
#[derive(Clone)]
struct Renewal {
    lease: Arc<Object>,
    seen: Instant,
    /// When the node is examined next.
    due: Instant,
    /// What a metered node has announced; zero for others.
    delay: Duration,
}

impl Renewal {
    fn new(lease: Arc<Object>, seen: Instant) -> Self {
        let delay = metered::renewal_delay(&lease);
        Self { lease, seen, due: seen + OVERDUE + delay, delay }
    }

    fn is_overdue(&self, now: Instant) -> bool {
        self.seen + OVERDUE + self.delay <= now
    }
}

type Renewals = HashMap<String, Renewal>;

fn observe(renewals: &mut Renewals, delta: &Delta) {
    let Some(lease) = delta.latest().filter(|lease| lease.key.namespace() == LEASE_NAMESPACE) else { return };
    let (name, seen) = (lease.key.name().to_owned(), Instant::now());
    match delta.new {
        Some(_) => renewals.insert(name, Renewal::new(lease.clone(), seen)),
        None => renewals.remove(&name),
    };
}

struct Failover {
    api: Api,
    /// For leases and for requests to nodes, which upstream's role does not allow.
    reader: Api,
    writer: PodWriter,
    events: Events,
    informers: Vec<Arc<Informer>>,
    setting: Option<u32>,
    monitor: NodeMonitor,
    server: Option<Arc<dyn OwnServer>>,
    vantage: Vantage,
}

/// What the examinations of one round share.
struct Round {
    began: Instant,
    standing: Standing,
    inventory: Arc<Inventory>,
    /// The nodes with an overdue lease.
    silent: BTreeSet<String>,
    machines: Option<Machines>,
    rehearsal: Option<Rehearsal>,
}

/// Whether the node is Unknown because of its own silence. A restore, and an isolation that has ended, say nothing about it.
fn is_marked_silent(node: &Node, is_reliable: bool) -> bool {
    let is_excused = is_awaited(node) || (is_reliable && is_out_of_sight(node));
    !is_excused && condition(node, "Ready").is_some_and(|ready| ready.status == "Unknown")
}

impl Failover {
    async fn run(self: Arc<Self>) {
        join_all(self.informers.iter().map(|informer| informer.synced())).await;
        let renewals = Arc::new(Mutex::new(Renewals::new()));
        let observed = renewals.clone();
        let _subscription = self.api.informers().of(&LEASES).subscribe(move |it| observe(&mut observed.lock(), it));
        loop {
            let next = renewals.lock().values().map(|renewal| renewal.due).min();
            // A lease that is renewed meanwhile is due no sooner.
            sleep_until(next.into_iter().fold(Instant::now() + OVERDUE, Instant::min)).await;
            let now = Instant::now();
            let standing = self.standing(&renewals).await;
            self.vantage.record(standing);
            let due: Vec<Renewal> = renewals.lock().values().filter(|renewal| renewal.due <= now).cloned().collect();
            if due.is_empty() {
                continue;
            }
            let is_overdue = |(name, renewal): (&String, &Renewal)| renewal.is_overdue(now).then(|| name.clone());
            let silent = renewals.lock().iter().filter_map(is_overdue).gather();
            let mut round = Round {
                began: now,
                standing,
                inventory: Arc::new(Inventory::cached(&self.informers)),
                silent,
                machines: None,
                rehearsal: None,
            };
            for renewal in due {
                let name = renewal.lease.key.name();
                if renewals.lock().get(name).is_none_or(|known| known.seen != renewal.seen) {
                    continue;
                }
                let poll = (renewal.seen.elapsed() / 20).clamp(POLL_INTERVAL, MAX_POLL_INTERVAL);
                let wait = Box::pin(self.examine(&mut round, &renewal, poll)).await.unwrap_or_else(|error| {
                    if !error.is_conflict() && !error.is_not_found() {
                        tracing::warn!(node = name, error = explain(&error), "failed to replace the pods of a node");
                    }
                    poll
                });
                if let Some(known) = renewals.lock().get_mut(name).filter(|known| known.seen == renewal.seen) {
                    known.due = Instant::now() + wait;
                }
                tokio::task::yield_now().await;
            }
            // However many nodes are silent.
            tokio::time::sleep(TAINT_DELAY).await;
        }
    }

    /// Takes the next step for a node with an overdue lease, and returns the time until the one after it.
    async fn examine(&self, round: &mut Round, renewal: &Renewal, poll: Duration) -> Result<Duration, ApiError> {
        let (inventory, name, silence) = (round.inventory.clone(), renewal.lease.key.name(), renewal.seen.elapsed());
        let Some(object) = inventory.get(&NODES, &Key::new("", name)) else { return Ok(MAX_POLL_INTERVAL) };
        let node: Node = isolation::decode(&NODES, object)?;
        if is_pending(&node) {
            return Ok(MAX_POLL_INTERVAL);
        }
        let fenced = FencedPods::of(&isolation::decode(&LEASES, &renewal.lease)?);
        let left = fenced.as_ref().and_then(|fenced| fenced.expiry().checked_sub(silence));
        let poll = left.map_or(poll, |left| left.min(poll));
        let (mut expired, mut stateless) = (Vec::new(), Vec::new());
        for pod in inventory.pods_on(name) {
            // Large pods must not exceed the budget of a poll, because a restart counts all leases afresh.
            tokio::task::yield_now().await;
            match mobility::of(&inventory, &node, fenced.as_ref(), pod) {
                Mobility::Fenced(_) if left.is_none() => expired.push(pod),
                Mobility::Stateless(_) if pod.is_active() => stateless.push(pod),
                _ => {}
            }
        }
        let is_reliable = self.vantage.is_reliable();
        let is_marked = is_marked_silent(&node, is_reliable);
        let is_dead = (!is_marked || !stateless.is_empty()) && self.is_dead(round, name).await;
        if !is_marked && (is_dead || !expired.is_empty()) {
            tracing::warn!(node = name, "a machine is lost; its node becomes NotReady");
            return mark_silent(&self.api, &self.events, object, is_reliable).await.map(|_| TAINT_DELAY);
        }
        // The first keeps replacements away. The second is given to one node at a time.
        let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
        let has_taint = |effect| taints.clone().any(|taint| taint.key == UNREACHABLE && taint.effect == effect);
        expired.retain(|_| has_taint("NoSchedule"));
        stateless.retain(|_| is_dead && has_taint("NoExecute"));
        let (marked, mut stateless): (Vec<_>, Vec<_>) =
            stateless.into_iter().partition(|pod| pod.pod.handover == Some(Handover::NodeLost));
        if round.standing == Standing::Connected {
            self.evict_replaced(&inventory, &marked).await;
        }
        if expired.is_empty() && stateless.is_empty() {
            return Ok(poll);
        }
        self.keep_placeable(round, name, [&mut expired, &mut stateless]).await;
        let has_marked = self.request_replacements(name, &stateless).await;
        self.remove_fenced(&inventory, object, &renewal.lease, &expired).await?;
        if has_marked {
            return Ok(poll);
        }
        Ok(poll.max(left.map_or(REHEARSAL_INTERVAL, |left| left.min(REHEARSAL_INTERVAL))))
    }

    /// Whether a node has missed the machine for `--failover-after`, none that was consulted reaches it, and no brake applies.
    async fn is_dead(&self, round: &mut Round, name: &str) -> bool {
        let Some(delay) = self.delay() else { return false };
        // The standing is as old as the round, so later silence does not count.
        let delay = delay + round.began.elapsed();
        let machines = round.machines.get_or_insert_with(|| self.machines(&round.inventory, &round.silent));
        let delay = if machines.awaits_metered_leases(name) { delay + metered::RENEWAL_DELAY } else { delay };
        if !self.vantage.is_reliable() || machines.is_braked(name) {
            return false;
        }
        let sightings = join_all(machines.observers(name).into_iter().map(|peer| self.sighting(peer, name)));
        let sightings = sightings.await.into_iter().flatten();
        let has_timed_out = self.server.as_ref().is_some_and(|server| server.has_timed_out(name));
        machines::is_lost(sightings, delay, has_timed_out)
    }

    fn machines(&self, inventory: &Inventory, silent: &BTreeSet<String>) -> Machines {
        let mut machines = Machines::new(inventory, silent);
        if let Some(server) = &self.server {
            machines.split_sites(|node, address| server.nat_address(node, address));
        }
        machines
    }

    fn delay(&self) -> Option<Duration> {
        let system = self.api.informers().of(&NAMESPACES).get(&Key::new("", defaults::NAMESPACE));
        delay(self.setting, self.monitor, system.as_deref())
    }

    async fn sighting(&self, observer: &str, name: &str) -> Option<Sighting> {
        let path = format!("{}/proxy{PEERS_PATH}/{name}", NODES.object("", observer));
        let response = timeout(SIGHTING_TIMEOUT, self.reader.get_path(&path)).await.ok()?.ok()?;
        serde_json::from_slice(&response).ok()
    }

    /// Leaves out the pods that no other node would take: the fenced ones, then those without state.
    async fn keep_placeable(&self, round: &mut Round, node: &str, groups: [&mut Vec<&Arc<Object>>; 2]) {
        let pods = groups.iter().zip([true, false]);
        let pods: Vec<_> =
            pods.flat_map(|(pods, is_removed)| pods.iter().map(move |it| (it.uid.clone(), is_removed))).collect();
        let (inventory, known, node) = (round.inventory.clone(), round.rehearsal.take(), node.to_owned());
        let rehearsed = coracle_tasks::spawn_blocking(move || {
            let departures =
                Vec::from_iter(pods.iter().map(|(uid, is_removed)| Departure { uid, is_removed: *is_removed }));
            let mut rehearsal = known.unwrap_or_else(|| inventory.rehearsal());
            (rehearsal.replace(&node, &departures), rehearsal)
        });
        let obstacles;
        (obstacles, round.rehearsal) = rehearsed.await.ok().unzip();
        for pods in groups {
            pods.retain(|pod| {
                let Some(obstacle) = obstacles.as_ref().map(|all| all.get(&pod.uid)) else { return false };
                if let Some(obstacle) = obstacle {
                    let message = format!("The pod stays on its lost node: {obstacle}");
                    self.events.record(&PODS, pod, EventType::Warning, "FailoverBlocked", message);
                }
                obstacle.is_none()
            });
        }
    }

    /// Reports the pods for which a step has failed, and returns the others. The next round tries again.
    fn without_failures<'a>(&self, written: Written<'a>) -> Vec<&'a Arc<Object>> {
        for (pod, error) in written.failed.iter().filter(|(_, error)| !error.is_conflict()) {
            let error = explain(error);
            tracing::warn!(pod = %pod.key, error, "failed to replace a pod");
            let message = format!("The pod stays on its lost node: {error}");
            self.events.record(&PODS, pod, EventType::Warning, "FailoverBlocked", message);
        }
        written.done
    }
}
