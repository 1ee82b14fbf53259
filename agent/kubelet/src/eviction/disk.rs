//! Watches the node's disks, and offers its files and pods to [their owner](coracle_common::room), which decides what goes.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_common::pod::containers;
use coracle_common::room::{self, Amount, Consumer, Goal, Item, Kind, Need, Outcome};
use coracle_image_format::format_size;
use coracle_runtime::{ContainerFilter, ContainerState, FilesystemUsage, stats};
use futures::future::{BoxFuture, join_all};
use k8s_openapi::api::core::v1::Pod;

use super::growth::{self, Growth, Level};
use super::pod_files::{self, PodFiles};
use super::rank::{self, PodUsage};
use super::signals::{self, Conditions, Resource, Shortage, Signal};
use super::{CLEANUP_INTERVAL, EvictionManager, INTERVAL, USAGE_TIMEOUT, benefit, record};
use crate::worker::Published;
use crate::{deleted_pods, status};

/// How often a disk is measured that is about to run short.
const NEAR_INTERVAL: Duration = Duration::from_secs(2);

/// A shortage of one disk.
#[derive(Clone, Copy)]
pub(super) struct Crisis<'a> {
    pub disk: &'a Path,
    pub shortage: Shortage,
    pub goal: Goal,
    /// The most seconds that an evicted pod gets.
    pub grace: u64,
}

impl Crisis<'_> {
    pub async fn reclaim(self, reach: Kind, items: Vec<Item<'_>>) -> Outcome {
        room::reclaim(self.disk, Need { wanted: self.shortage.wanted(), reach, goal: self.goal }, items).await
    }
}

impl Consumer for EvictionManager {
    fn items(self: Arc<Self>, disk: PathBuf, reach: Kind) -> BoxFuture<'static, Vec<Item<'static>>> {
        Box::pin(async move {
            let mut items = self.images_on(&disk, reach).await;
            let (agent_dir, deleted) = (self.context.config.agent_dir(), self.context.volumes.deleted.clone());
            let files = coracle_tasks::spawn_blocking(move || {
                let mut items = if reach >= Kind::DeletedVolume { deleted.items(&disk, false) } else { Vec::new() };
                if reach >= Kind::OldLogs && room::frees_space_for(&agent_dir, &disk) {
                    items.push(old_logs(agent_dir));
                }
                items
            });
            items.extend(files.await.unwrap_or_default());
            items
        })
    }
}

/// Those of the node's files and of its images.
pub(super) fn signals_of(resource: Resource) -> [Signal; 2] {
    if resource == Resource::Inodes {
        [Signal::NodeFsInodes, Signal::ImageFsInodes]
    } else {
        [Signal::NodeFs, Signal::ImageFs]
    }
}

fn old_logs(agent_dir: PathBuf) -> Item<'static> {
    let mut usage = FilesystemUsage::default();
    stats::measure(&agent_dir.join(deleted_pods::FOLDER), &mut usage);
    Item::new(Kind::OldLogs, Amount { bytes: usage.used_bytes, inodes: usage.inodes_used }, async move {
        drop(coracle_tasks::spawn_blocking(move || deleted_pods::purge(&agent_dir)).await);
    })
}

impl EvictionManager {
    /// Never returns. Reclaiming may take long, so memory is watched separately.
    pub(super) async fn watch_disks(&self) {
        let (agent_dir, store) = (self.context.config.agent_dir(), self.context.config.image_store_dir());
        let (mut conditions, mut growth) = (Conditions::default(), Growth::default());
        loop {
            let folders = (agent_dir.clone(), store.clone());
            let read = coracle_tasks::spawn_blocking(move || signals::read_disks(&folders.0, &folders.1));
            let observations = read.await.unwrap_or_default();
            let (pressure, due) = self.judge(&observations, &mut conditions);
            self.context
                .pressure
                .send_if_modified(|known| std::mem::replace(&mut known.disk, pressure.disk) != pressure.disk);
            if !pressure.disk
                && let Some(mut writers) = self.writers.try_lock()
            {
                *writers = Default::default();
            }
            let level = Level::of(&observations, &|resource, available, capacity| {
                let is_short = due.iter().any(|(it, _)| it.signal.resource() == resource && available < it.threshold);
                (self.thresholds.highest(&signals_of(resource), capacity), is_short)
            });
            growth.update(&agent_dir, &agent_dir, level).await;
            let mut is_busy = due.is_empty() && level.is_near();
            for (shortage, grace) in due {
                let is_forced =
                    observations.get(&shortage.signal).is_some_and(|seen| shortage.threshold >= seen.capacity);
                let disk = if matches!(shortage.signal, Signal::ImageFs | Signal::ImageFsInodes) {
                    &store
                } else {
                    &agent_dir
                };
                let crisis =
                    Crisis { disk, shortage, goal: if is_forced { Goal::Forced } else { Goal::Relief }, grace };
                is_busy = Box::pin(self.relieve_disk(crisis, &mut growth)).await != Some(Outcome::Exhausted);
                // A shortage that nothing relieves must not hide the next one.
                if is_busy {
                    break;
                }
            }
            tokio::time::sleep(if is_busy { NEAR_INTERVAL } else { INTERVAL }).await;
        }
    }

    /// Returns `None` while the cause of the shortage is being measured.
    async fn relieve_disk(&self, crisis: Crisis<'_>, growth: &mut Growth) -> Option<Outcome> {
        self.announce(&crisis.shortage);
        let leftovers = Item::new(Kind::Leftovers, Amount::default(), self.free_leftovers());
        let outcome = self.relieve_cheaply(crisis, growth, vec![leftovers]).await?;
        if outcome != Outcome::Exhausted {
            return Some(outcome);
        }
        let mut items = self.pod_items(crisis).await;
        let reach = if crisis.goal == Goal::Forced { Kind::EphemeralPod } else { Kind::GrowingPod };
        // A pod that still writes needs the room, whoever has caused the shortage.
        if growth.is_held() && items.iter().all(|item| item.kind != Kind::GrowingPod) {
            tracing::warn!("the disk stays short because a volume exceeds its claim; no other data is removed for it");
            return Some(Outcome::Exhausted);
        }
        items.extend(room::survey(crisis.disk, reach).await);
        let outcome = crisis.reclaim(reach, items).await;
        if outcome == Outcome::Exhausted {
            let resource = crisis.shortage.signal.resource();
            tracing::warn!(%resource, "the node is low on resources and has no pod to evict");
        }
        Some(outcome)
    }

    /// The order as far as an overgrown pod, which needs no measurement of pods. Returns `None` if the rest must wait.
    pub(super) async fn relieve_cheaply<'a>(
        &'a self,
        crisis: Crisis<'a>,
        growth: &mut Growth,
        mut items: Vec<Item<'a>>,
    ) -> Option<Outcome> {
        items.extend(room::survey(crisis.disk, Kind::OldLogs).await);
        let resource = crisis.shortage.signal.resource();
        let may_stop = self.watches(resource) && resource == growth.resource();
        for found in self.active().into_iter().filter(|found| may_stop && !rank::is_critical(&found.pod)) {
            let uid = containers::uid(&found.pod).to_owned();
            let Some(volume) = growth.overgrown().find(|volume| volume.pods.contains(&uid)) else { continue };
            let (bytes, inodes) = volume.size.map_or((0, 0), |size| (size.bytes, size.inodes));
            let (share, held) = if resource == Resource::Inodes {
                ("the share of inodes of ", format!("{inodes} files"))
            } else {
                ("", format_size(bytes))
            };
            let message = format!(
                "{}The volume of claim {} keeps growing beyond {share}its {} and holds {held}. Its data is kept. ",
                rank::message(&crisis.shortage, &found.pod, None),
                volume.claim,
                format_size(volume.requested.unwrap_or_default()),
            );
            items.push(Item::new(Kind::OvergrownPod, Amount::default(), async move {
                growth::note_stop(&self.context.config.agent_dir(), crisis.disk);
                self.stop(crisis, found, message).await;
            }));
        }
        let outcome = crisis.reclaim(Kind::OvergrownPod, items).await;
        if outcome == Outcome::PodStopped {
            growth.restart();
        }
        let must_wait =
            outcome == Outcome::Exhausted && crisis.goal != Goal::Forced && growth.is_undecided(Instant::now());
        (!must_wait).then_some(outcome)
    }

    /// Whether the settings evict pods for a resource of a disk.
    pub(super) fn watches(&self, resource: Resource) -> bool {
        signals_of(resource).into_iter().any(|signal| self.thresholds.amount(signal, u64::MAX) > 0)
    }

    /// The next pod in rank of those whose eviction would free the disk, and the pod that keeps filling it.
    async fn pod_items<'a>(&'a self, crisis: Crisis<'a>) -> Vec<Item<'a>> {
        let (shortage, active) = (crisis.shortage, self.active());
        let usages = join_all(active.iter().map(|found| self.usage(found))).await;
        let mut pods: Vec<_> = active.iter().map(|found| &*found.pod).zip(usages).collect();
        let mut writer = None;
        if crisis.goal != Goal::Forced {
            writer = self.measure_hidden(&mut pods, shortage).await;
            benefit::select(&mut pods, &shortage, benefit::least_gain(&shortage));
        }
        let item = |kind: Kind, held: u64, uid: &str, usage: Option<&PodUsage>| {
            let found = active.iter().find(|found| containers::uid(&found.pod) == uid)?.clone();
            let message = rank::message(&shortage, &found.pod, usage);
            // Only the resource of the shortage is compared.
            Some(Item::new(kind, Amount { bytes: held, inodes: held }, self.stop(crisis, found, message)))
        };
        let held: u64 = pods.iter().map(|(_, usage)| benefit::held(usage.as_ref(), &shortage)).sum();
        let first = rank::first(shortage.signal.resource(), &pods);
        let first = first.and_then(|(pod, usage)| item(Kind::EphemeralPod, held, containers::uid(pod), usage.as_ref()));
        first.into_iter().chain(writer.and_then(|uid| item(Kind::GrowingPod, 0, &uid, None))).collect()
    }

    async fn stop(&self, crisis: Crisis<'_>, found: Published, message: String) {
        record::write(&self.context.pod_dir(&found.pod), &message);
        let uid = self.evict_for(&found, &crisis.shortage, message, crisis.grace);
        self.pause(&[uid]).await;
    }

    /// Adds the files that no statistics show to the usage of the pods. Returns the uid of a pod that keeps filling the disk.
    async fn measure_hidden(&self, pods: &mut [(&Pod, Option<PodUsage>)], shortage: Shortage) -> Option<String> {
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
        writer
    }

    /// The files of ended containers would otherwise stay until their pod is deleted.
    async fn free_leftovers(&self) {
        self.context.volumes.discard_copies().await;
        self.sweep_images(true).await;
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
}
