//! Ends pods before the node ends: when memory, disk, inodes or process ids run out, and when a pod stores more than it may.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`signals`] | what is measured, thresholds, the node's conditions |
//! | [`policy`] | soft thresholds and minimum reclaim |
//! | [`ceiling`] | the limits of all pods together, and what is left below them |
//! | [`rank`] | which pod is evicted, and its message; storage limits; what a node under pressure admits (pure) |
//! | [`benefit`] | whether an eviction would relieve the disk |
//! | `disk` | watches the node's disks, and offers its files and pods to their owner |
//! | `growth` | finds a volume that keeps growing beyond its claim |
//! | `images` | which unused images may go, and their garbage collection |
//! | `deleted_volumes` | purges the data of deleted volumes when it expires, and watches their other disks |
//! | [`pod_files`] | frees the files of pods, and evicts for disk space while the node cannot start |
//! | `record` | an eviction that the API may not have received |
//! | here | the task, which watches memory and process ids, and enforces what pods may store |

pub mod benefit;
pub mod ceiling;
mod deleted_volumes;
mod disk;
mod growth;
mod images;
pub mod pod_files;
pub mod policy;
pub mod rank;
pub(crate) mod record;
pub mod signals;

use std::collections::HashSet;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use coracle_common::pod::containers;
use coracle_host::events::EventType;
use coracle_runtime::PodSandboxFilter;
use futures::future::join_all;
use k8s_openapi::api::core::v1::Volume;
use tokio::io::unix::AsyncFd;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::context::Context;
use super::deleted_pods;
use super::node::Pressure;
use super::status;
use super::worker::event::PodFailure;
use super::worker::{PodStatuses, Published};
use ceiling::Ceiling;
use rank::{ContainerUsage, PodUsage};
use signals::{Conditions, Observations, Shortage, Signal, Thresholds};

/// How often the node is measured.
const INTERVAL: Duration = Duration::from_secs(10);
/// The same while memory is about to run short, and the least time between two measurements.
const SHORT_INTERVAL: Duration = Duration::from_millis(500);
/// How long an evicted pod may take to end before the next one goes, and how often that is checked.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
const CLEANUP_INTERVAL: Duration = Duration::from_secs(1);
/// How long the volumes of a pod may take to say how much they hold: a network file system may have lost its server.
const USAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Seconds that an evicted pod gets.
pub(crate) const GRACE: u64 = 1;

/// The task that evicts pods.
#[derive(Clone)]
pub struct EvictionManager {
    context: Arc<Context>,
    statuses: PodStatuses,
    thresholds: Thresholds,
    ceiling: Option<Arc<Ceiling>>,
    /// For bytes and for inodes.
    writers: Arc<parking_lot::Mutex<[benefit::Writers; 2]>>,
}

impl EvictionManager {
    /// Nothing was measured yet.
    pub fn new(context: Arc<Context>, statuses: PodStatuses, thresholds: Thresholds, ceiling: Option<Ceiling>) -> Self {
        Self { context, statuses, thresholds, ceiling: ceiling.map(Arc::new), writers: Arc::default() }
    }

    /// Runs until the agent stops. Measuring what pods store may take long: the node does not wait for it.
    pub async fn run(&self, shutdown: CancellationToken) {
        let _consumer = coracle_common::room::register(Arc::new(self.clone()));
        let node = async {
            let mut conditions = Conditions::default();
            let events = self.ceiling.as_ref().and_then(|ceiling| ceiling.events());
            let mut last = (Observations::new(), Instant::now());
            loop {
                let observations = self.measure().await;
                let intervals = INTERVAL.div_duration_f64(last.1.elapsed().max(SHORT_INTERVAL));
                let is_urgent = self.thresholds.is_memory_nearly_short(&last.0, &observations, intervals);
                last = (observations.clone(), Instant::now());
                match self.relieve(&observations, &mut conditions).await {
                    Some(evicted) => self.pause(&[evicted]).await,
                    None if is_urgent => tokio::time::sleep(SHORT_INTERVAL).await,
                    None => wait_for_limit(events.as_ref()).await,
                }
            }
        };
        let pods = async {
            loop {
                let evicted = self.enforce_storage_limits().await;
                self.pause(&evicted).await;
            }
        };
        tokio::select! {
            () = node => {}
            () = pods => {}
            () = Box::pin(self.watch_disks()) => {}
            () = Box::pin(self.collect_images()) => {}
            () = Box::pin(self.maintain_deleted_volumes()) => {}
            () = deleted_pods::maintain(&self.context) => {}
            () = Box::pin(crate::lifecycle::removed_images::maintain(&self.context)) => {}
            () = shutdown.cancelled() => {}
        }
    }

    async fn measure(&self) -> Observations {
        let ceiling = self.ceiling.clone();
        let read = move || {
            let mut observations = signals::read();
            observations.extend(ceiling.and_then(|ceiling| Some((Signal::PodsMemory, ceiling.observe()?))));
            observations
        };
        coracle_tasks::spawn_blocking(read).await.unwrap_or_default()
    }

    fn active(&self) -> Vec<Published> {
        self.statuses.read().values().filter(|pod| is_active(pod)).cloned().collect()
    }

    /// Takes in a measurement. Returns the conditions that it causes, and the most urgent shortage of each resource that is due,
    /// with the seconds that an evicted pod gets.
    fn judge(&self, observations: &Observations, conditions: &mut Conditions) -> (Pressure, Vec<(Shortage, u64)>) {
        conditions.history.observe(&self.thresholds, observations, Instant::now());
        let shortages: Vec<_> = conditions.history.0.iter().map(|met| met.shortage).collect();
        let pressure = conditions.observe(&shortages, Instant::now(), self.context.config.pressure_transition);
        let mut due: Vec<(Shortage, u64)> = Vec::new();
        for met in conditions.history.0.iter().filter(|met| met.is_due) {
            if due.iter().all(|(other, _)| other.signal.resource() != met.shortage.signal.resource()) {
                due.push((met.shortage, met.pod_grace));
            }
        }
        (pressure, due)
    }

    /// Acts on a measurement: the node's conditions, and at most one pod, whose uid is the answer.
    async fn relieve(&self, observations: &Observations, conditions: &mut Conditions) -> Option<String> {
        let (pressure, due) = self.judge(observations, conditions);
        self.context.pressure.send_if_modified(|known| {
            let pressure = Pressure { disk: known.disk, ..pressure };
            std::mem::replace(known, pressure) != pressure
        });
        // A shortage that no eviction relieves must not hide the next one.
        for (shortage, grace) in due {
            if let Some(uid) = self.evict_first(&shortage, grace).await {
                return Some(uid);
            }
        }
        None
    }

    /// Evicts the pods that store more than they may; answers their uids.
    async fn enforce_storage_limits(&self) -> Vec<String> {
        let mut evicted = Vec::new();
        for found in self.active().iter().filter(|found| rank::has_storage_limit(&found.pod)) {
            let usage = self.usage(found).await.unwrap_or_default();
            if let Some(message) = rank::over_storage_limit(&found.pod, &usage)
                && !rank::is_critical(&found.pod)
            {
                evicted.push(self.evict(found, message, false, GRACE));
            }
        }
        evicted
    }

    /// Evicts the first pod in rank for memory or process ids.
    async fn evict_first(&self, shortage: &Shortage, grace: u64) -> Option<String> {
        let resource = shortage.signal.resource();
        self.announce(shortage);
        let active = self.active();
        let usages = join_all(active.iter().map(|found| self.usage(found))).await;
        // The kernel may have killed the culprit meanwhile, and the next pod in rank has done nothing.
        if shortage.signal == Signal::PodsMemory && self.is_over(shortage).await {
            return None;
        }
        let pods: Vec<_> = active.iter().map(|found| &*found.pod).zip(usages).collect();
        let Some((pod, usage)) = rank::first(resource, &pods) else {
            tracing::warn!(%resource, "the node is low on resources and has no pod to evict");
            return None;
        };
        let found = active.iter().find(|found| containers::uid(&found.pod) == containers::uid(pod))?;
        Some(self.evict_for(found, shortage, rank::message(shortage, pod, usage.as_ref()), grace))
    }

    fn announce(&self, shortage: &Shortage) {
        let message = format!("Attempting to reclaim {}", shortage.signal.resource());
        let node = &self.context.config.node_name;
        self.context.recorder.node(node, EventType::Warning, "EvictionThresholdMet", message);
    }

    async fn is_over(&self, shortage: &Shortage) -> bool {
        self.measure().await.get(&shortage.signal).is_none_or(|seen| seen.available >= shortage.threshold)
    }

    fn evict_for(&self, found: &Published, shortage: &Shortage, message: String, grace: u64) -> String {
        super::metrics::EVICTIONS.add(&[shortage.signal.name()]);
        let own = containers::spec(&found.pod).termination_grace_period_seconds.and_then(|own| u64::try_from(own).ok());
        self.evict(found, message, true, grace.min(own.unwrap_or(0).max(GRACE)))
    }

    fn evict(&self, found: &Published, message: String, is_disruption: bool, grace: u64) -> String {
        tracing::warn!(pod = containers::describe(&found.pod), message, "pod evicted");
        self.context.recorder.pod(&found.pod, EventType::Warning, "Evicted", message.clone());
        // A worker that has ended has no pod any more.
        let _ = found.fail.send(PodFailure { grace: Some(grace), ..failure(message, is_disruption) });
        containers::uid(&found.pod).to_owned()
    }

    /// What a pod uses; `None` when nothing of it runs.
    async fn usage(&self, found: &Published) -> Option<PodUsage> {
        let uid = containers::uid(&found.pod);
        let filter = PodSandboxFilter { pod_uid: Some(uid.to_owned()), ..PodSandboxFilter::default() };
        let stats = self.context.stats.list_pod_sandbox_stats(&filter).await.unwrap_or_default();
        let mut usage = PodUsage::default();
        for sandbox in &stats {
            usage.memory += sandbox.usage.memory_working_set_bytes;
            usage.processes += sandbox.usage.process_count;
            for container in &sandbox.containers {
                usage.inodes += container.writable_layer.inodes_used + container.logs.inodes_used;
                let used = ContainerUsage {
                    memory: container.usage.memory_working_set_bytes,
                    disk: container.writable_layer.used_bytes + container.logs.used_bytes,
                };
                usage.containers.insert(container.metadata.name.clone(), used);
            }
        }
        let volumes = containers::spec(&found.pod).volumes.as_deref().unwrap_or_default();
        // What lies in memory counts there.
        let on_disk =
            |volume: &&Volume| volume.empty_dir.as_ref().is_some_and(|d| d.medium.as_deref() != Some("Memory"));
        let names: HashSet<String> = volumes.iter().filter(on_disk).map(|volume| volume.name.clone()).collect();
        let measuring = self.context.volumes.usage(uid, move |name| names.contains(name));
        let measured = tokio::time::timeout(USAGE_TIMEOUT, measuring).await;
        usage.is_incomplete = measured.is_err() && volumes.iter().any(|volume| on_disk(&volume));
        for (name, used) in measured.unwrap_or_default() {
            usage.inodes += used.inodes_used;
            usage.volumes.insert(name, used.used_bytes);
        }
        let is_known = !stats.is_empty() || !usage.volumes.is_empty();
        is_known.then_some(usage)
    }

    /// Waits for the next turn: until evicted pods have ended, else the usual interval.
    async fn pause(&self, evicted: &[String]) {
        if evicted.is_empty() {
            return tokio::time::sleep(INTERVAL).await;
        }
        let mut checks = tokio::time::interval(CLEANUP_INTERVAL);
        let ended = async {
            while self.statuses.read().iter().any(|(uid, pod)| evicted.contains(uid) && is_active(pod)) {
                checks.tick().await;
            }
        };
        let _ = tokio::time::timeout(CLEANUP_TIMEOUT, ended).await;
    }
}

fn failure(message: String, is_disruption: bool) -> PodFailure {
    PodFailure { reason: "Evicted".to_owned(), message, grace: Some(GRACE), is_disruption }
}

/// Waits for the regular interval, or until the pods reach their common limit. A full page cache reaches it all the time.
async fn wait_for_limit(events: Option<&AsyncFd<OwnedFd>>) {
    let Some(events) = events else { return tokio::time::sleep(INTERVAL).await };
    let earliest = Instant::now() + SHORT_INTERVAL;
    let _ = tokio::time::timeout(INTERVAL, coracle_common::files::changed(events)).await;
    tokio::time::sleep_until(earliest).await;
}

/// A pod that is being deleted counts while it runs: eviction cuts its grace period short.
fn is_active(found: &Published) -> bool {
    let is_leaving = found.pod.metadata.deletion_timestamp.is_some() && !status::has_running_container(&found.status);
    !status::is_terminal(found.status.phase.as_deref()) && !is_leaving
}

#[cfg(test)]
mod tests {
    use super::signals::{Observation, Signal};
    use super::*;
    use crate::testing::TestNode;
    use serde_json::json;

    fn manager(node: &TestNode) -> EvictionManager {
        EvictionManager::new(node.context.clone(), node.statuses.clone(), Thresholds::default(), None)
    }

    fn reason(node: &TestNode, pod: &str) -> Option<String> {
        node.status(pod).reason.filter(|_| node.status(pod).phase.as_deref() == Some("Failed"))
    }

    #[tokio::test(start_paused = true)]
    async fn a_pod_that_fills_its_volume_is_evicted() {
        let node = TestNode::new();
        let volumes = json!([{"name": "v", "emptyDir": {"sizeLimit": "1Mi"}}]);
        let container = json!({"name": "a", "image": "app", "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
        node.start("p", json!({"containers": [container], "volumes": volumes}));
        node.until("running", |node| node.runtime.running_containers() == ["a"]).await;
        let manager = manager(&node);
        assert!(manager.enforce_storage_limits().await.is_empty());
        let folder = node.context.volumes.pods_dir.join("uid-p/volumes/kubernetes.io~empty-dir/v");
        std::fs::write(folder.join("data"), vec![1; 2 << 20]).unwrap();
        assert_eq!(manager.enforce_storage_limits().await, ["uid-p"]);
        node.until("evicted", |node| reason(node, "p").as_deref() == Some("Evicted")).await;
        assert!(node.status("p").message.unwrap().contains("exceeds the limit"));
    }

    #[tokio::test(start_paused = true)]
    async fn eviction_cuts_the_grace_period_of_a_deleted_pod_short() {
        let node = TestNode::new();
        node.start("p", json!({"containers": [{"name": "c", "image": "app"}]}));
        node.runtime.ignores_signals("c");
        node.until("running", |node| node.status("p").phase.as_deref() == Some("Running")).await;
        node.api.delete_pod("p", 1_000_000);
        node.until("stopping", |node| node.api.events().iter().any(|event| event.starts_with("Killing"))).await;
        let short = Observations::from([(Signal::Memory, Observation { available: 0, capacity: 1 << 30 })]);
        assert_eq!(manager(&node).relieve(&short, &mut Conditions::default()).await.as_deref(), Some("uid-p"));
        node.until("gone", |node| node.runtime.running_containers().is_empty()).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_without_memory_evicts_one_pod_after_the_other() {
        let node = TestNode::new();
        for (name, priority) in [("low", 0), ("high", 100)] {
            node.start(name, json!({"priority": priority, "containers": [{"name": name, "image": "app"}]}));
        }
        node.until("running", |node| node.runtime.running_containers() == ["high", "low"]).await;
        let manager = manager(&node);
        let short = Observations::from([(Signal::Memory, Observation { available: 1 << 20, capacity: 1 << 30 })]);
        let mut conditions = Conditions::default();
        assert_eq!(manager.relieve(&short, &mut conditions).await.as_deref(), Some("uid-low"));
        assert!(node.context.pressure.borrow().memory);
        node.until("evicted", |node| reason(node, "low").as_deref() == Some("Evicted")).await;
        let shown = node.status("low").conditions.unwrap();
        let target = shown.iter().find(|condition| condition.type_ == "DisruptionTarget").unwrap();
        assert_eq!(target.reason.as_deref(), Some("TerminationByKubelet"));
        assert_eq!(manager.relieve(&short, &mut conditions).await.as_deref(), Some("uid-high"));
    }

    #[tokio::test(start_paused = true)]
    async fn without_the_api_an_evicted_pod_restarts_when_there_is_room_and_with_it_fails() {
        let node = TestNode::new();
        node.start("p", json!({"containers": [{"name": "c", "image": "app"}]}));
        let (manager, context) = (manager(&node), &node.context);
        let evict = async || {
            node.until("running", |node| node.runtime.running_containers() == ["c"] && manager.active().len() == 1)
                .await;
            context.pressure.send_modify(|pressure| pressure.disk = true);
            record::write(&context.volumes.pods_dir.join("uid-p"), "full");
            manager.evict(&manager.active()[0], "full".to_owned(), true, GRACE);
            tokio::time::sleep(Duration::from_secs(120)).await;
            assert!(node.runtime.running_containers().is_empty() && reason(&node, "p").is_none());
        };
        node.until("running", |node| node.status("p").phase.as_deref() == Some("Running")).await;
        context.config.contact.set_alone(true);
        evict().await;
        context.pressure.send_modify(|pressure| pressure.disk = false);
        evict().await;
        context.config.contact.set_alone(false);
        node.until("evicted", |node| reason(node, "p").as_deref() == Some("Evicted")).await;
    }
}
