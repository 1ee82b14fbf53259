//! Gives every pod of this node its worker: pods of the API, static pods, and after a restart without an API server the
//! durable copies of pods. What is left over from pods that nobody wants any more is cleaned up here.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | `admit` | the manager's part of `admission` |
//! | [`liveness`] | whether the manager's loop still turns |
//! | [`mirror`] | mirror pods: how the API sees static pods |
//! | [`static_pods`] | pods from files in `DATA/agent/pod-manifests` |

mod admit;
pub mod liveness;
pub mod mirror;
#[cfg(test)]
mod restore_tests;
pub mod static_pods;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::watch::{Event, Target, Watcher};
use coracle_apimachinery::client::{Backoff, Client};
use coracle_apimachinery::ordering::Gather;
use coracle_common::pod::containers;
use coracle_host::tree;
use coracle_runtime::{PodSandboxFilter, qos};
use coracle_tasks::Task;
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tracing::Instrument as _;

use super::admission;
use super::admission::queue::Queue;
use super::context::Context;
use super::worker::api_status::CONFIRMATION_TIMEOUT;
use super::worker::{Admission, Handle, PodStatuses, Wanted, Worker, set_aside};
use crate::admission::resize;
use crate::manager::static_pods::StaticPods;
use crate::pod_span;
use crate::setup::{files, pod_logs};

/// How long the API server may take before the durable copies are started.
const API_TIMEOUT: Duration = Duration::from_secs(5);
/// Uids of pods that ended before the watch reported their deletion, so that a late event does not start them again.
const TOMBSTONES: usize = 512;
/// First and longest delay before a mirror is tried to be removed again.
const MIRROR_RETRY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(30));
/// Changes of pods that may wait for the manager.
const CHANGES: usize = 64;

/// The pods of the node.
pub struct Manager {
    context: Arc<Context>,
    statuses: PodStatuses,
    shutdown: CancellationToken,
    workers: BTreeMap<String, Handle>,
    tasks: TaskTracker,
    finished: (mpsc::UnboundedSender<String>, mpsc::UnboundedReceiver<String>),
    tombstones: VecDeque<String>,
    /// The last event of each pod that a restore brought back while its worker was still ending it, by uid.
    restored: BTreeMap<String, Event>,
    /// Uids seen since the list began.
    listed: Option<BTreeSet<String>>,
    /// Mirrors of static pods, by their own uid.
    mirrors: BTreeMap<String, Arc<Pod>>,
    /// The removals of orphaned mirrors, by uid. Each is repeated until the watch confirms it, because a restore may undo it.
    removals: BTreeMap<String, DropGuard>,
    /// Static pods that wait until another one of their name has ended, by uid.
    successors: BTreeMap<String, Pod>,
    /// New pods of the API that have not been judged yet.
    queue: Queue,
    /// Pods whose resize has not been admitted, as the API has them; the longest waiting first.
    resizes: Vec<Arc<Pod>>,
    /// Which sources have been read as a whole.
    synced: bool,
    static_pods_read: bool,
}

impl Manager {
    /// No pods yet.
    pub fn new(context: Arc<Context>, statuses: PodStatuses, shutdown: CancellationToken) -> Self {
        Self {
            queue: Queue::new(context.api.clone(), &context.config.node_name),
            context,
            statuses,
            shutdown,
            workers: BTreeMap::new(),
            tasks: TaskTracker::new(),
            finished: mpsc::unbounded_channel(),
            tombstones: VecDeque::new(),
            restored: BTreeMap::new(),
            listed: None,
            mirrors: BTreeMap::new(),
            removals: BTreeMap::new(),
            successors: BTreeMap::new(),
            resizes: Vec::new(),
            synced: false,
            static_pods_read: false,
        }
    }

    /// Runs until the agent stops; workers end with it, their pods go on.
    pub fn run(self, client: Client, static_pods: StaticPods) -> impl Future<Output = ()> {
        Task::PodManager
            .observing(&self.shutdown)
            .run_with((self, client, static_pods), |(manager, client, static_pods)| {
                Box::pin(manager.work(client, static_pods))
            })
    }

    /// Workers outlast a restart. What the failed run has lost comes back with a new list, and by their own observation.
    async fn work(&mut self, client: &Client, static_pods: &mut StaticPods) {
        self.queue = Queue::new(self.context.api.clone(), &self.context.config.node_name);
        (self.listed, self.synced) = (None, false);
        self.restored = BTreeMap::new();
        let (mut changes, mut _watch) = follow(client, &self.context.config.node_name);
        let mut events = self.context.runtime.events();
        let mut probes = liveness::subscribe();
        self.wake(None);
        let timeout = tokio::time::sleep(API_TIMEOUT);
        tokio::pin!(timeout);
        let mut waiting = true;
        loop {
            tokio::select! {
                Some(event) = changes.recv() => self.handle(event).await,
                (node, pods) = self.queue.next(), if self.may_admit() => {
                    pods.into_iter().for_each(|pod| self.admit(Wanted::new(pod), node.as_ref()));
                    self.admit_resizes();
                }
                event = events.recv() => match event {
                    Ok(event) => self.wake(Some(&event.pod_uid)),
                    // Some events were missed: every worker observes its pod.
                    Err(RecvError::Lagged(_)) => self.wake(None),
                    Err(RecvError::Closed) => return,
                },
                changed = static_pods.next() => {
                    for uid in changed.removed {
                        self.successors.remove(&uid);
                        self.remove(&uid, None);
                    }
                    changed.applied.into_iter().for_each(|pod| self.apply_static(pod));
                    if !std::mem::replace(&mut self.static_pods_read, true) {
                        self.clean_orphans().await;
                    }
                }
                Some(()) = probes.recv() => {}
                Some(uid) = self.finished.1.recv() => {
                    // The worker has taken a 404 for a deletion, and only a list shows whether a restore has undone that.
                    if self.workers.get(&uid).is_some_and(|handle| !handle.wanted.borrow().is_ending()) {
                        (changes, _watch) = follow(client, &self.context.config.node_name);
                    }
                    let restored = self.restored.remove(&uid);
                    self.forget(uid);
                    if let Some(event) = restored {
                        self.handle(event).await;
                    }
                }
                () = &mut timeout, if waiting => {
                    waiting = false;
                    if !self.synced {
                        self.start_copies();
                        self.context.pod_changes.set_complete();
                    }
                }
                () = self.shutdown.cancelled() => return self.end().await,
            }
        }
    }

    async fn end(&mut self) {
        self.tasks.close();
        self.tasks.wait().await;
    }

    fn wake(&self, uid: Option<&str>) {
        match uid {
            Some(uid) => {
                if let Some(handle) = self.workers.get(uid) {
                    handle.wake.notify_one();
                }
            }
            None => self.workers.values().for_each(|handle| handle.wake.notify_one()),
        }
    }

    async fn handle(&mut self, event: Event) {
        match event {
            Event::Restarted => {
                self.listed = Some(BTreeSet::new());
                // A list is never late, so it has a deleted pod only if a restore has brought that back.
                self.tombstones.clear();
                self.restored = BTreeMap::new();
            }
            Event::Applied(object) => {
                if let Some(listed) = &mut self.listed {
                    listed.insert(object.uid.clone());
                }
                let pod = read_pod(&object.json);
                if pod.as_ref().is_ok_and(|pod| self.undoes_deletion(pod)) {
                    self.remove(&object.uid, None);
                }
                if self.is_reported_gone(&object.uid) {
                    self.restored.insert(object.uid.clone(), Event::Applied(object));
                    return;
                }
                match pod {
                    Ok(pod) => {
                        if Task::PodAdmission.contain(&set_aside::key(&pod), || self.apply(pod)).is_none()
                            && let Ok(pod) = read_pod(&object.json)
                        {
                            self.give_up(Wanted::new(pod));
                        }
                    }
                    Err(error) => {
                        tracing::error!(%error, namespace = object.namespace, name = object.name, "failed to decode a pod");
                    }
                }
            }
            Event::Deleted(object) if self.mirrors.contains_key(&object.uid) => self.forget_mirror(&object.uid),
            Event::Deleted(object) => {
                self.removals.remove(&object.uid);
                let last = read_pod(&object.json).ok();
                self.remove(&object.uid, last);
            }
            Event::Synced => {
                let listed = self.listed.take().unwrap_or_default();
                self.queue.retain(|uid| listed.contains(uid));
                self.removals.retain(|uid, _| listed.contains(uid));
                let gone = |uid: &&String| !listed.contains(*uid);
                for uid in self.mirrors.keys().filter(gone).cloned().collect::<Vec<_>>() {
                    self.forget_mirror(&uid);
                }
                let from_api = |handle: &Handle| !containers::is_static(&handle.wanted.borrow().pod);
                let workers = self.workers.iter().filter(|(uid, handle)| gone(uid) && from_api(handle));
                for uid in workers.map(|(uid, _)| uid.clone()).collect::<Vec<_>>() {
                    self.remove(&uid, None);
                }
                if !std::mem::replace(&mut self.synced, true) {
                    self.clean_orphans().await;
                    self.context.pod_changes.set_complete();
                }
            }
        }
        // The scheduler has counted on the room of the pods that wait.
        if self.queue.is_empty() {
            self.admit_resizes();
        }
    }

    /// A pod exists or has changed.
    fn apply(&mut self, pod: Pod) {
        let uid = containers::uid(&pod).to_owned();
        self.removals.remove(&uid);
        // What runs as a pod of its own is no mirror, whatever its annotations have become.
        if let Some(source) = mirror::source(&pod).filter(|_| !self.workers.contains_key(&uid)) {
            let source = source.to_owned();
            self.mirrors.insert(uid, Arc::new(pod));
            return self.show_mirror(&source);
        }
        if self.tombstones.contains(&uid) {
            return;
        }
        set_aside::announce(&self.context, &pod);
        let waiting = self.resizes.iter().position(|other| containers::uid(other) == uid);
        if let Some(allocated) = self.allocated(&pod).filter(|allocated| resize::is_resize(&pod, allocated)) {
            if !self.workers.contains_key(&uid) {
                self.start(uid, Wanted::new(resize::held_back(&pod, &allocated)));
            }
            return match waiting {
                Some(at) => self.resizes[at] = Arc::new(pod),
                None => self.resizes.push(Arc::new(pod)),
            };
        }
        self.resizes.retain(|other| containers::uid(other) != uid);
        match self.workers.get(&uid) {
            Some(handle) => drop(handle.wanted.send_replace(Wanted::new(pod).pack())),
            None if self.is_new(&pod) || self.returns_to_claims(&pod) => self.queue.push(pod),
            None => self.start(uid, Wanted::new(pod)),
        }
    }

    /// The version of a pod whose resources this node has granted, also before the agent started.
    fn allocated(&self, pod: &Pod) -> Option<Arc<Pod>> {
        match self.workers.get(containers::uid(pod)) {
            Some(handle) => Some(handle.wanted.borrow().pod.clone()),
            None => coracle_volumes::pod_copy::load_copy(&self.context.pod_dir(pod)).map(Arc::new),
        }
    }

    /// Admits waiting resizes, once all pods of the node are known. One that is admitted may make room for those before it.
    fn admit_resizes(&mut self) {
        while self.synced {
            let mut order = self.resizes.clone();
            order.sort_by_cached_key(|pod| self.allocated(pod).map(|allocated| resize::rank(pod, &allocated)));
            let try_resize = |pod: &Pod| Task::PodAdmission.contain(&set_aside::key(pod), || self.try_resize(pod));
            let Some(admitted) = order.iter().find(|pod| try_resize(pod) == Some(true)) else { return };
            self.resizes.retain(|pod| !Arc::ptr_eq(pod, admitted));
        }
    }

    /// Sends a worker its pod, with the desired resources if they fit. False while the resize has to wait.
    fn try_resize(&self, desired: &Pod) -> bool {
        let uid = containers::uid(desired);
        let Some(handle) = self.workers.get(uid).filter(|handle| !handle.wanted.borrow().removed) else { return true };
        let before = handle.wanted.borrow().clone();
        let pending_resize =
            self.beside_others(uid, |others, allocatable| resize::refuse(desired, &before.pod, others, allocatable));
        if let Some(pending) = &pending_resize
            && (desired.metadata.generation != before.pod.metadata.generation
                || before.pending_resize.as_ref().is_none_or(|known| known.reason != pending.reason))
        {
            let message = crate::lifecycle::resize::message(desired, pending.reason, Some(&pending.message));
            self.context.recorder.record_named(desired, format!("Resize{}", pending.reason), message);
        }
        let fits = pending_resize.is_none();
        let pod = if fits { desired.clone() } else { resize::held_back(desired, &before.pod) };
        if fits || pod.metadata != before.pod.metadata || pending_resize != before.pending_resize {
            handle.wanted.send_replace(Wanted { pending_resize, ..Wanted::new(pod) });
        }
        fits
    }

    /// A file has a new static pod. Another one of its name ends first: it may have the same ports.
    fn apply_static(&mut self, mut pod: Pod) {
        let is_in_the_way = |handle: &Handle| {
            let wanted = handle.wanted.borrow();
            let is_namesake = containers::namespace(&wanted.pod) == containers::namespace(&pod)
                && containers::name(&wanted.pod) == containers::name(&pod);
            is_namesake && containers::is_static(&wanted.pod)
        };
        let uid = containers::uid(&pod).to_owned();
        if self.workers.values().any(is_in_the_way) {
            self.successors.insert(uid, pod);
            return;
        }
        // Like a pod of the API it keeps its class, and so its cgroup, when the rule for classes changes.
        let class = qos::class(self.allocated(&pod).as_deref().unwrap_or(&pod));
        pod.status.get_or_insert_default().qos_class = Some(class.to_string());
        let mirror = self.mirror_of(&pod);
        let wanted = Wanted { mirror, ..Wanted::new(pod) };
        // It does not wait for the API, which may need it.
        let apply = || match self.is_new(&wanted.pod) {
            true => self.admit(wanted.clone(), None),
            false => self.start(uid, wanted.clone()),
        };
        // Each file is reported once, so a restart of the manager would lose the rest of the batch.
        if Task::PodAdmission.contain(&set_aside::key(&wanted.pod), apply).is_none() {
            self.give_up(wanted);
        }
    }

    /// A deleted mirror may still be known when its successor comes.
    fn mirror_of(&self, pod: &Pod) -> Option<Arc<Pod>> {
        let mirrors = self.mirrors.values().filter(|mirror| mirror::is_of(mirror, pod));
        mirrors.max_by_key(|mirror| mirror.metadata.creation_timestamp.clone()).cloned()
    }

    /// The API shows a static pod, or no longer.
    fn show_mirror(&mut self, source: &str) {
        if let Some(handle) = self.workers.get(source) {
            let pod = handle.wanted.borrow().pod.clone();
            let mirror = self.mirror_of(&pod);
            handle.wanted.send_modify(|wanted| wanted.mirror = mirror);
        }
        self.remove_orphaned_mirrors();
    }

    fn forget_mirror(&mut self, uid: &str) {
        let Some(mirror) = self.mirrors.remove(uid) else { return };
        if let Some(source) = mirror::source(&mirror) {
            self.show_mirror(source);
        }
    }

    /// Mirrors whose static pod is gone.
    fn remove_orphaned_mirrors(&mut self) {
        if !self.static_pods_read {
            return;
        }
        let (workers, successors) = (&self.workers, &self.successors);
        let is_orphan = |mirror: &Pod| {
            let uid = mirror::source(mirror).unwrap_or_default();
            let runs = workers.get(uid).is_some_and(|handle| mirror::is_of(mirror, &handle.wanted.borrow().pod));
            !runs && !successors.get(uid).is_some_and(|pod| mirror::is_of(mirror, pod))
        };
        for (uid, mirror) in self.mirrors.extract_if(.., |_, mirror| is_orphan(mirror)) {
            let (api, end) = (self.context.api.clone(), self.shutdown.child_token());
            self.removals.insert(uid, end.clone().drop_guard());
            self.tasks.spawn(coracle_tasks::boxed(async move {
                let mut retry = Backoff::new(MIRROR_RETRY.0, MIRROR_RETRY.1);
                let has_finalizer = mirror.metadata.finalizers.as_ref().is_some_and(|names| !names.is_empty());
                loop {
                    let delay = match mirror::remove(&api, &mirror).await {
                        Ok(()) if has_finalizer => return,
                        Ok(()) => CONFIRMATION_TIMEOUT,
                        Err(error) => {
                            tracing::warn!(%error, pod = containers::describe(&mirror), "failed to remove a mirror pod");
                            retry.delay()
                        }
                    };
                    tokio::select! {
                        () = tokio::time::sleep(delay) => {}
                        () = end.cancelled() => return,
                    }
                }
            }));
        }
    }

    /// A pod is gone from its source.
    fn remove(&mut self, uid: &str, last: Option<Pod>) {
        self.queue.remove(uid);
        self.restored.remove(uid);
        self.tombstones.retain(|other| other != uid);
        let Some(handle) = self.workers.get(uid) else { return };
        handle.wanted.send_modify(|wanted| {
            wanted.removed = true;
            if let Some(last) = last {
                (wanted.pod, wanted.packed) = (Arc::new(last), None);
            }
        });
    }

    /// Whether a pod has a worker although its source has reported its deletion. No late event follows that report.
    fn is_reported_gone(&self, uid: &str) -> bool {
        self.workers.get(uid).is_some_and(|handle| handle.wanted.borrow().removed)
    }

    /// Whether a restore has brought back a pod that is in its grace period. A worker never returns from stopping.
    fn undoes_deletion(&self, pod: &Pod) -> bool {
        let handle = self.workers.get(containers::uid(pod));
        pod.metadata.deletion_timestamp.is_none() && handle.is_some_and(|handle| handle.wanted.borrow().is_ending())
    }

    /// Nothing of a pod is left.
    fn forget(&mut self, uid: String) {
        if !self.is_reported_gone(&uid) {
            self.tombstones.push_back(uid.clone());
        }
        self.workers.remove(&uid);
        self.admit_resizes();
        if self.tombstones.len() > TOMBSTONES {
            self.tombstones.pop_front();
        }
        std::mem::take(&mut self.successors).into_values().for_each(|pod| self.apply_static(pod));
        self.remove_orphaned_mirrors();
    }

    /// Gives its worker to a pod that was admitted before, or that is ending.
    fn start(&mut self, uid: String, wanted: Wanted) {
        let refusal = admission::unsupported(&wanted.pod, &self.context.config.allowed_unsafe_sysctls);
        let refusal = refusal.filter(|_| !wanted.removed && !crate::status::is_finished(&wanted.pod));
        let waits = refusal.is_none() && !wanted.is_ending();
        let after = Admission::After(if waits { self.lost_users(&wanted.pod) } else { Vec::new() });
        self.spawn(uid, wanted, refusal.map_or(after, Admission::Refused));
    }

    fn spawn(&mut self, uid: String, wanted: Wanted, admission: Admission) {
        self.queue.remove(&uid);
        let has_room = matches!(admission, Admission::After(_));
        let (worker, handle) =
            Worker::new(self.context.clone(), self.statuses.clone(), wanted.pack(), has_room, self.shutdown.clone());
        let finished = self.finished.0.clone();
        let name = uid.clone();
        set_aside::announce(&self.context, &handle.wanted.borrow().pod);
        let span = pod_span::new(&handle.wanted.borrow().pod);
        let run = set_aside::drive(&handle.wanted.borrow().pod, worker.run(admission)).instrument(span);
        self.tasks.spawn(coracle_tasks::boxed(async move {
            run.await;
            let _ = finished.send(name);
        }));
        self.workers.insert(uid, handle);
    }

    /// No API server answers: the pods of this node start from their copies.
    fn start_copies(&mut self) {
        for pod in files::load_durable(&self.context.volumes.pods_dir) {
            let uid = containers::uid(&pod).to_owned();
            if !self.workers.contains_key(&uid)
                && (pod.metadata.deletion_timestamp.is_none() || self.context.fence.lists(&uid))
                && !containers::is_static(&pod)
            {
                tracing::info!(
                    pod = containers::describe(&pod),
                    "no API server is reachable; starting a pod from its cached copy"
                );
                self.start(uid, Wanted::new(pod));
            }
        }
    }

    /// Sandboxes, folders and mirrors of pods that are not of this node any more, once all sources have been read.
    async fn clean_orphans(&mut self) {
        if !self.synced || !self.static_pods_read {
            return;
        }
        self.remove_orphaned_mirrors();
        let copies: BTreeMap<String, Pod> = files::load_durable(&self.context.volumes.pods_dir)
            .filter(|pod| !self.workers.contains_key(containers::uid(pod)))
            .map(|pod| (containers::uid(&pod).to_owned(), pod))
            .gather();
        let sandboxes = self.context.runtime.list_pod_sandboxes(&PodSandboxFilter::default()).await;
        let queued: BTreeSet<String> = self.queue.uids().cloned().gather();
        // Without the list, any of them may still run. Its worker asks the runtime until that responds.
        for (uid, pod) in copies.iter().filter(|(uid, _)| sandboxes.is_err() && !queued.contains(*uid)) {
            self.start(uid.clone(), Wanted { removed: true, ..Wanted::new(pod.clone()) });
        }
        for sandbox in sandboxes.unwrap_or_default() {
            let uid = &sandbox.metadata.uid;
            if self.workers.contains_key(uid) || queued.contains(uid) {
                continue;
            }
            match copies.get(uid) {
                Some(pod) => self.start(uid.clone(), Wanted { removed: true, ..Wanted::new(pod.clone()) }),
                None => {
                    let (runtime, id) = (self.context.runtime.clone(), sandbox.id.clone());
                    self.tasks.spawn(coracle_tasks::boxed(async move {
                        if let Err(error) = runtime.remove_pod_sandbox(&id).await {
                            tracing::warn!(%error, sandbox = id, "failed to remove an orphaned sandbox");
                        }
                    }));
                }
            }
        }
        // Their drivers may not have registered yet; a worker retries.
        for uid in self.context.volumes.csi.pods().into_iter().chain(self.context.volumes.dra.pods()) {
            if !self.workers.contains_key(&uid) && !queued.contains(&uid) {
                let mut pod = copies.get(&uid).cloned().unwrap_or_default();
                pod.metadata.uid = Some(uid.clone());
                self.start(uid, Wanted { removed: true, ..Wanted::new(pod) });
            }
        }
        let keep: BTreeSet<String> = self.workers.keys().cloned().chain(queued).gather();
        let folders = [&self.context.volumes.pods_dir, &self.context.volumes.memory_dir];
        let entries = folders.into_iter().filter_map(|folder| std::fs::read_dir(folder).ok()).flatten().flatten();
        let left: BTreeSet<String> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).gather();
        let left: Vec<String> =
            left.difference(&keep).filter(|uid| !coracle_volumes::csi::is_holder(uid)).cloned().collect();
        let (context, shutdown) = (self.context.clone(), self.shutdown.clone());
        self.tasks.spawn(coracle_tasks::boxed(async move {
            tokio::select! {
                () = remove_folders(context, left) => {}
                () = shutdown.cancelled() => {}
            }
        }));
    }
}

/// Volumes, logs and folders of pods that are gone. A volume may take its time: its server may be away.
async fn remove_folders(context: Arc<Context>, uids: Vec<String>) {
    for uid in uids {
        context.devices.release(&uid);
        let folder = context.volumes.pods_dir.join(&uid);
        let result = match context.volumes.tear_down(&uid).await {
            Ok(()) => {
                let context = context.clone();
                let remove = move || {
                    if let Some(mut pod) = coracle_volumes::pod_copy::load_copy(&folder) {
                        let status = pod.status.take().unwrap_or_default();
                        crate::deleted_pods::keep(&context, &pod, &status);
                    }
                    pod_logs::remove_all(&folder).and_then(|()| tree::remove(&folder))
                };
                coracle_tasks::spawn_blocking(remove).await.unwrap_or(Ok(()))
            }
            Err(error) => Err(std::io::Error::other(error)),
        };
        if let Err(error) = result
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(%error, uid, "failed to remove the directory of a deleted pod");
        }
    }
}

/// A pod of the API. That it comes from a file is for this node to say: such pods are never evicted.
fn read_pod(json: &[u8]) -> serde_json::Result<Pod> {
    let mut pod: Pod = coracle_apimachinery::json::from_slice(json)?;
    // No node reads them, and they are half of a pod in memory and on disk.
    pod.metadata.managed_fields = None;
    if let Some(source) = pod.metadata.annotations.as_mut().and_then(|all| all.get_mut(containers::SOURCE)) {
        "api".clone_into(source);
    }
    Ok(pod)
}

/// A task of its own: a list that is under way must not be given up because something else happens.
fn follow(client: &Client, node: &str) -> (mpsc::Receiver<Event>, AbortOnDropHandle<()>) {
    let target = Target::all("/api/v1/pods").with_fields(format!("spec.nodeName={node}"));
    let (sender, receiver) = mpsc::channel(CHANGES);
    let task = Task::PodWatch.owned().run((client.clone(), target, sender), |(client, target, sender)| async move {
        let mut watcher = Watcher::new(client, target);
        while sender.send(watcher.next().await).await.is_ok() {}
    });
    (receiver, AbortOnDropHandle::new(coracle_tasks::spawn(task)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestNode;

    #[tokio::test(start_paused = true)]
    async fn a_static_pod_shows_in_the_api_and_follows_its_file() {
        let node = TestNode::new();
        let file = node.context.config.agent_dir().join("pod-manifests/web.yaml");
        let write = |image: &str| {
            let ports = "[{containerPort: 80, hostPort: 80, protocol: TCP}]";
            let containers = format!("[{{name: c, image: {image}, ports: {ports}}}]");
            std::fs::write(&file, format!("metadata: {{name: web}}\nspec: {{containers: {containers}}}")).unwrap();
        };
        let shows = |node: &TestNode, image: &str| {
            let pod = node.api.pod("web-node").filter(|pod| pod.metadata.deletion_timestamp.is_none());
            let phase = pod.as_ref().and_then(|pod| pod.status.as_ref()?.phase.as_deref());
            phase == Some("Running")
                && containers::spec(pod.as_ref().unwrap()).containers[0].image.as_deref() == Some(image)
        };
        write("one");
        node.until("shown", |node| shows(node, "one")).await;
        node.api.delete_pod("web-node", 30);
        node.until("shown again", |node| shows(node, "one")).await;
        assert_eq!(node.runtime.ready_sandboxes(), 1, "only the file ends it");
        write("two");
        node.until("replaced, with the same port", |node| shows(node, "two")).await;
        let node = node.restart();
        node.until("adopted", |node| shows(node, "two") && !node.statuses.read().is_empty()).await;
        std::fs::remove_file(&file).unwrap();
        node.until("gone", |node| node.api.pod("web-node").is_none() && node.runtime.is_empty()).await;
        write("two");
        node.until("back", |node| shows(node, "two")).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_static_pod_keeps_the_class_that_an_earlier_rule_gave_it() {
        let node = TestNode::new();
        let spec = "{resources: {}, containers: [{name: c, image: i, resources: {requests: {memory: 1Mi}}}]}";
        let file = node.context.config.agent_dir().join("pod-manifests/web.yaml");
        std::fs::write(&file, format!("metadata: {{name: web}}\nspec: {spec}")).unwrap();
        node.until("shown", |node| node.status("web-node").phase.as_deref() == Some("Running")).await;
        let pod_dir = std::fs::read_dir(&node.context.volumes.pods_dir).unwrap().next().unwrap().unwrap();
        let copy = pod_dir.path().join(coracle_volumes::pod_copy::FILE);
        std::fs::write(&copy, std::fs::read_to_string(&copy).unwrap().replace("Burstable", "BestEffort")).unwrap();
        let is_kept = |node: &TestNode| {
            node.statuses.read().values().any(|it| it.status.qos_class.as_deref() == Some("BestEffort"))
        };
        assert!(!is_kept(&node));
        node.restart().until("adopted with its class", is_kept).await;
    }

    #[tokio::test(start_paused = true)]
    async fn annotations_make_no_static_pod_and_no_mirror() {
        let node = TestNode::new();
        let file = node.context.config.agent_dir().join("pod-manifests/web.yaml");
        std::fs::write(&file, "metadata: {name: web}\nspec: {containers: [{name: c, image: i}]}").unwrap();
        node.until("shown", |node| node.status("web-node").phase.as_deref() == Some("Running")).await;
        let pod = node.api.pod("web-node").unwrap();
        let hash = mirror::source(&pod).unwrap();
        let annotate = |name: &str, annotations: serde_json::Value| {
            let path = format!("/api/v1/namespaces/default/pods/{name}");
            let metadata =
                serde_json::json!({"name": name, "namespace": "default", "uid": name, "annotations": annotations});
            let containers = serde_json::json!([{"name": name, "image": "app"}]);
            node.api.put(&path, serde_json::json!({"metadata": metadata, "spec": {"containers": containers}}));
        };
        annotate("file", serde_json::json!({(containers::SOURCE): "file"}));
        annotate("mirror", serde_json::json!({"kubernetes.io/config.mirror": hash}));
        node.until("a pod like others", |node| node.status("file").phase.as_deref() == Some("Running")).await;
        node.until("nobody's mirror", |node| node.api.pod("mirror").is_none()).await;
        assert_eq!(node.status("web-node").phase.as_deref(), Some("Running"));
        node.api.delete_pod("file", 1);
        node.until("gone", |node| node.api.pod("file").is_none()).await;
        assert_eq!(node.runtime.running_containers(), ["c"]);
    }

    #[tokio::test(start_paused = true)]
    async fn what_was_deleted_while_no_agent_ran_is_cleaned_up() {
        let node = TestNode::new();
        for name in ["a", "b"] {
            node.start(name, serde_json::json!({"containers": [{"name": name, "image": "app"}]}));
        }
        node.until("running", |node| node.runtime.running_containers() == ["a", "b"]).await;
        node.runtime.crash_at(0, coracle_runtime::fake::CrashPoint::Before);
        node.api.delete_pod("a", 0);
        node.until("dead", |node| node.runtime.is_dead()).await;
        node.api.remove("/api/v1/namespaces/default/pods/a");
        let node = node.restart();
        node.until("cleaned", |node| node.runtime.running_containers() == ["b"] && node.statuses.read().len() == 1)
            .await;
    }
}
