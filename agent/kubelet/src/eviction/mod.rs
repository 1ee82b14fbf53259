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
//! | [`deleted_volumes`] | purges the data of deleted volumes when it expires or its room is needed |
//! | [`pod_files`] | frees the files of pods, and evicts for disk space while the node cannot start |
//! | `record` | an eviction that the API may not have received |
//! | here | the tasks: one measures and reclaims, the other enforces what pods may store |

pub mod benefit;
pub mod ceiling;
pub mod deleted_volumes;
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
use coracle_runtime::{ContainerFilter, ContainerState, PodSandboxFilter, labels};
use coracle_volumes::deleted::frees_space_for;
use futures::future::join_all;
use k8s_openapi::api::core::v1::{Pod, Volume};
use tokio::io::unix::AsyncFd;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::context::Context;
use super::deleted_pods;
use super::status;
use super::worker::event::PodFailure;
use super::worker::{PodStatuses, Published};
use ceiling::Ceiling;
use pod_files::PodFiles;
use rank::{ContainerUsage, PodUsage};
use signals::{Conditions, Observations, Resource, Shortage, Signal, Thresholds};

/// How often the node is measured.
const INTERVAL: Duration = Duration::from_secs(10);
/// The same while memory is about to run short, and the least time between two measurements.
const SHORT_INTERVAL: Duration = Duration::from_millis(500);
/// How long an evicted pod may take to end before the next one goes, and how often that is checked.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
const CLEANUP_INTERVAL: Duration = Duration::from_secs(1);
/// How long the volumes of a pod may take to say how much they hold: a network file system may have lost its server.
const USAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the pods of a node with an API may take to start again.
const BOOT_GRACE: Duration = Duration::from_secs(120);
/// Seconds that an evicted pod gets.
pub(crate) const GRACE: u64 = 1;

/// The task that evicts pods.
pub struct EvictionManager {
    context: Arc<Context>,
    statuses: PodStatuses,
    thresholds: Thresholds,
    ceiling: Option<Arc<Ceiling>>,
    /// For bytes and for inodes.
    writers: Arc<parking_lot::Mutex<[benefit::Writers; 2]>>,
    /// Held while deleted volumes are purged for a shortage.
    purge: Arc<tokio::sync::Mutex<()>>,
    started: Instant,
}

impl EvictionManager {
    /// Nothing was measured yet.
    pub fn new(context: Arc<Context>, statuses: PodStatuses, thresholds: Thresholds, ceiling: Option<Ceiling>) -> Self {
        Self {
            context,
            statuses,
            thresholds,
            ceiling: ceiling.map(Arc::new),
            writers: Arc::default(),
            purge: Arc::default(),
            started: Instant::now(),
        }
    }

    /// Runs until the agent stops. Measuring what pods store may take long: the node does not wait for it.
    pub async fn run(&self, shutdown: CancellationToken) {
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
            () = self.maintain_deleted_volumes() => {}
            () = deleted_pods::maintain(&self.context) => {}
            () = Box::pin(crate::lifecycle::removed_images::maintain(&self.context)) => {}
            () = shutdown.cancelled() => {}
        }
    }

    async fn measure(&self) -> Observations {
        let agent = self.context.config.agent_dir();
        let ceiling = self.ceiling.clone();
        let read = move || {
            let mut observations = signals::read(&agent, &agent.join("store"));
            observations.extend(ceiling.and_then(|ceiling| Some((Signal::PodsMemory, ceiling.observe()?))));
            observations
        };
        coracle_tasks::spawn_blocking(read).await.unwrap_or_default()
    }

    fn active(&self) -> Vec<Published> {
        self.statuses.read().values().filter(|pod| is_active(pod)).cloned().collect()
    }

    /// Acts on a measurement: the node's conditions, and at most one pod, whose uid is the answer.
    async fn relieve(&self, observations: &Observations, conditions: &mut Conditions) -> Option<String> {
        conditions.history.observe(&self.thresholds, observations, Instant::now());
        let shortages: Vec<_> = conditions.history.0.iter().map(|met| met.shortage).collect();
        let pressure = conditions.observe(&shortages, Instant::now(), self.context.config.pressure_transition);
        self.context.pressure.send_if_modified(|known| std::mem::replace(known, pressure) != pressure);
        if !pressure.disk
            && let Some(mut writers) = self.writers.try_lock()
        {
            *writers = Default::default();
        }
        // A shortage that no eviction relieves must not hide the next one.
        let due: Vec<_> = conditions.history.0.iter().filter(|met| met.is_due).collect();
        for (at, met) in due.iter().enumerate() {
            let shortage = &met.shortage;
            let is_first = due[..at].iter().all(|other| other.shortage.signal.resource() != shortage.signal.resource());
            let is_forced = observations.get(&shortage.signal).is_some_and(|seen| shortage.threshold >= seen.capacity);
            if is_first && let Some(uid) = self.reclaim(shortage, is_forced, met.pod_grace).await {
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

    /// Gets back what the node lacks: the logs of deleted pods first, then temporary copies of volumes and the files of ended
    /// containers, then deleted volumes, then unused images, then one pod.
    /// `is_forced`: even an empty disk would be below the threshold, which is how administrators test eviction.
    async fn reclaim(&self, shortage: &Shortage, is_forced: bool, grace: u64) -> Option<String> {
        let resource = shortage.signal.resource();
        let node = &self.context.config.node_name;
        let message = format!("Attempting to reclaim {resource}");
        self.context.recorder.node(node, EventType::Warning, "EvictionThresholdMet", message);
        let is_disk = matches!(resource, Resource::Disk | Resource::Inodes);
        if is_disk {
            if self.purge_deleted_pods(shortage.signal).await && self.is_over(shortage).await {
                return None;
            }
            self.context.volumes.discard_copies().await;
            self.free_ended().await;
            let is_purging = !is_forced && self.purge_deleted_volumes(*shortage).await;
            if is_purging || self.is_over(shortage).await {
                return None;
            }
            if !self.may_need_unused_image().await
                && let Err(error) = self.context.images.remove_unused().await
            {
                tracing::warn!(%error, "failed to remove unused images");
            }
            if self.is_over(shortage).await {
                return None;
            }
        }
        let active = self.active();
        let usages = join_all(active.iter().map(|found| self.usage(found))).await;
        // The kernel may have killed the culprit meanwhile, and the next pod in rank has done nothing.
        if shortage.signal == Signal::PodsMemory && self.is_over(shortage).await {
            return None;
        }
        let mut pods: Vec<_> = active.iter().map(|found| &*found.pod).zip(usages).collect();
        if is_disk && !is_forced {
            self.keep_consumers(&mut pods, *shortage).await;
        }
        let Some((pod, usage)) = rank::first(resource, &pods) else {
            tracing::warn!(%resource, "the node is low on resources and has no pod to evict");
            return None;
        };
        let found = active.iter().find(|found| containers::uid(&found.pod) == containers::uid(pod))?;
        super::metrics::EVICTIONS.add(&[shortage.signal.name()]);
        let message = rank::message(shortage, pod, usage.as_ref());
        if is_disk {
            record::write(&self.context.pod_dir(pod), &message);
        }
        let own = containers::spec(pod).termination_grace_period_seconds.and_then(|own| u64::try_from(own).ok());
        Some(self.evict(found, message, true, grace.min(own.unwrap_or(0).max(GRACE))))
    }

    /// Returns whether logs were removed from the disk that `signal` measures.
    async fn purge_deleted_pods(&self, signal: Signal) -> bool {
        let agent_dir = self.context.config.agent_dir();
        let disk = deleted_volumes::disk_of(signal, &agent_dir);
        let purge = move || frees_space_for(&agent_dir, &disk) && deleted_pods::purge(&agent_dir);
        coracle_tasks::spawn_blocking(purge).await.unwrap_or(false)
    }

    async fn is_over(&self, shortage: &Shortage) -> bool {
        self.measure().await.get(&shortage.signal).is_none_or(|seen| seen.available >= shortage.threshold)
    }

    /// After a boot, no container holds the image of a pod that has yet to start, and the registry may be unreachable.
    async fn may_need_unused_image(&self) -> bool {
        if self.started.elapsed() > BOOT_GRACE && !self.context.config.contact.is_alone() {
            return false;
        }
        let mut all = self.context.runtime.list_containers(&ContainerFilter::default()).await.unwrap_or_default();
        all.retain(|one| one.state == ContainerState::Running);
        let lacks_container = |pod: &Pod| {
            let is_own = |uid: &String| uid == containers::uid(pod);
            let own = || all.iter().filter(|one| one.labels.get(labels::POD_UID).is_some_and(is_own));
            !status::is_terminal(pod.status.as_ref().and_then(|status| status.phase.as_deref()))
                && containers::spec(pod).containers.iter().any(|it| own().all(|one| one.metadata.name != it.name))
        };
        crate::setup::files::load_durable(&self.context.volumes.pods_dir).any(|pod| lacks_container(&pod))
    }

    /// Keeps the pods whose eviction would free the disk, or stop it from filling.
    async fn keep_consumers(&self, pods: &mut Vec<(&Pod, Option<PodUsage>)>, shortage: Shortage) {
        let uids: Vec<_> = pods.iter().map(|(pod, _)| containers::uid(pod).to_owned()).collect();
        let dirs: Vec<_> = pods.iter().map(|(pod, _)| self.context.pod_dir(pod)).collect();
        // Shared, so that what was found before a timeout counts.
        let found = Arc::new(parking_lot::Mutex::new(vec![0_u64; pods.len()]));
        let (context, writers, sums) = (self.context.clone(), self.writers.clone(), found.clone());
        let measuring = coracle_tasks::spawn_blocking(move || {
            let add = |pod: usize, bytes: u64| sums.lock()[pod] += bytes;
            for (pod, dir) in dirs.iter().enumerate() {
                add(pod, crate::setup::files::mounted(dir).iter().map(|file| pod_files::allocated(file)).sum());
            }
            // An earlier measurement may still run.
            let mut writers = writers.try_lock()?;
            let writers = &mut writers[usize::from(shortage.signal.resource() == Resource::Inodes)];
            benefit::deleted_files(&context.config.agent_dir(), &uids, USAGE_TIMEOUT / 2, &add);
            writers.growing(&context.config.data_dir, &shortage)
        });
        let writer = tokio::time::timeout(USAGE_TIMEOUT, measuring).await.ok().and_then(Result::ok).flatten();
        for ((_, usage), &bytes) in pods.iter_mut().zip(found.lock().iter()) {
            usage.get_or_insert_default().volumes.insert(String::new(), bytes);
        }
        let writer = pods.iter().find(|(pod, _)| Some(containers::uid(pod)) == writer.as_deref()).cloned();
        benefit::select(pods, &shortage, benefit::least_gain(&shortage));
        if pods.is_empty() {
            pods.extend(writer);
        }
    }

    /// Otherwise these files stay until their pod is deleted, and other pods would be evicted for them.
    async fn free_ended(&self) {
        let all = self.context.runtime.list_containers(&ContainerFilter::default()).await.unwrap_or_default();
        let exited: Vec<String> =
            all.into_iter().filter(|one| one.state == ContainerState::Exited).map(|one| one.id).collect();
        let has_ended = |found: &&Published| {
            status::is_terminal(found.status.phase.as_deref()) && !status::has_running_container(&found.status)
        };
        let uid = |found: &Published| containers::uid(&found.pod).to_owned();
        let ended: Vec<String> = self.statuses.read().values().filter(has_ended).map(uid).collect();
        if exited.is_empty() && ended.is_empty() {
            return;
        }
        let data_dir = self.context.config.data_dir.clone();
        let _ = coracle_tasks::spawn_blocking(move || PodFiles::read(&data_dir).free(&exited, &ended)).await;
        // File systems release the blocks of large files in the background.
        tokio::time::sleep(CLEANUP_INTERVAL).await;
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

    #[tokio::test(start_paused = true)]
    async fn images_stay_for_a_cached_pod_after_a_start_and_without_the_api() {
        let node = TestNode::without_manager();
        let manager = manager(&node);
        assert!(!manager.may_need_unused_image().await);
        let pod = json!({"metadata": {"name": "p", "uid": "p"}, "spec": {"containers": [{"name": "c"}]}});
        crate::setup::files::save_durable(&node.context.volumes.pods_dir, &serde_json::from_value(pod).unwrap())
            .unwrap();
        assert!(manager.may_need_unused_image().await);
        tokio::time::sleep(2 * BOOT_GRACE).await;
        assert!(!manager.may_need_unused_image().await);
        node.context.config.contact.set_alone(true);
        assert!(manager.may_need_unused_image().await);
    }
}
