//! One task owns one pod: it passes events to [`state`], performs the actions that returns, and sleeps until something
//! happens.
//!
//! | stage | what it means | ends when |
//! | --- | --- | --- |
//! | `Running` | containers are kept as the plan says | the pod is deleted, removed, past its deadline or done |
//! | `Stopping` | containers are ended with their grace | nothing runs and the sandbox has stopped |
//! | `Stopped` | volumes are gone, the last status is written | the pod is gone from the API; then nothing is left |
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`state`] | the decisions: `step(event) -> actions` (pure) |
//! | [`event`] | the events and actions |
//! | [`api_status`] | what the API shows of the pod, and when to write (pure) |
//! | `refresh` | when volumes are brought up to date (pure) |
//! | `resizing` | the progress of a resize, and its events (pure) |
//! | `replaced` | containers that are killed to be started again |
//! | here | the task: events in, actions out |
//! | [`set_aside`] | pods whose processing has ended the process |
//! | `evicted` | an eviction for disk space that the API cannot receive |
//! | [`packed`] | the compact form of a finished pod |
//! | `perform` | what the actions do |

pub mod api_status;
pub mod event;
mod evicted;
pub mod packed;
mod perform;
mod refresh;
mod replaced;
#[cfg(test)]
mod resize_tests;
mod resizing;
#[cfg(test)]
mod restart_all_tests;
pub mod set_aside;
pub mod state;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use coracle_apimachinery::client::{ApiError, Backoff};
use coracle_apimachinery::clock;
use coracle_common::pod::containers;
use coracle_runtime::{ContainerFilter, PodSandboxFilter};
use coracle_tasks::Task;
use coracle_volumes::pod_copy;
use futures::future::{BoxFuture, FutureExt};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use parking_lot::RwLock;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::admission::Refusal;
use super::context::Context;
use super::metrics;
use super::probe::{Probes, Verdict};
use super::shutdown::Turn;
use crate::admission::resize::PendingResize;
use crate::devices::health::HealthWatch;
use crate::lifecycle::observed::Observed;
use crate::lifecycle::restart_all;
use crate::lifecycle::steps::{Progress, Tools};
use crate::manager::mirror;
use crate::setup::files;
use event::{Action, Event, Outcome, PodFailure};
use packed::PackedPod;
use state::PodState;

/// What the pod should be now. Later ones replace earlier ones.
#[derive(Debug, Clone)]
pub struct Wanted {
    /// The pod, or its [outline](PackedPod::outline) if `packed` is set.
    pub pod: Arc<Pod>,
    /// The whole of a finished pod.
    pub packed: Option<PackedPod>,
    /// It is gone from its source: end it whatever it says.
    pub removed: bool,
    /// How the API shows a static pod.
    pub mirror: Option<Arc<Pod>>,
    /// Why `pod` does not have the resources that the API asks for.
    pub pending_resize: Option<PendingResize>,
}

impl Wanted {
    /// A pod that is to run.
    pub fn new(pod: Pod) -> Self {
        Self { pod: Arc::new(pod), packed: None, removed: false, mirror: None, pending_resize: None }
    }

    /// Packs the pod if it has finished.
    pub fn pack(mut self) -> Self {
        if self.packed.is_none()
            && let Some(packed) = PackedPod::new(&self.pod)
        {
            self.pod = packed.outline.clone();
            self.packed = Some(packed);
        }
        self
    }

    fn unpack(mut self) -> Self {
        if let Some(packed) = self.packed.take() {
            self.pod = Arc::new(packed.unpack());
        }
        self
    }

    /// Whether it is deleted or gone.
    pub fn is_ending(&self) -> bool {
        self.removed || self.pod.metadata.deletion_timestamp.is_some()
    }

    /// What the API shows of it.
    pub fn shown(&self) -> Option<&Pod> {
        match containers::is_static(&self.pod) {
            true => self.mirror.as_deref().filter(|mirror| mirror::shows(mirror, &self.pod)),
            false => Some(&self.pod),
        }
    }
}

/// What others may read of a pod.
#[derive(Debug, Clone)]
pub struct Published {
    /// The pod, or its [outline](PackedPod::outline) if `packed` is set.
    pub pod: Arc<Pod>,
    /// The whole of a finished pod.
    pub packed: Option<PackedPod>,
    /// The status computed last.
    pub status: Arc<PodStatus>,
    /// Whether the API has that status.
    pub is_reported: bool,
    /// Ends the pod although it is wanted.
    pub fail: mpsc::UnboundedSender<PodFailure>,
}

impl Published {
    /// The whole pod with the status computed last.
    pub fn whole_pod(&self) -> Pod {
        let pod = self.packed.as_ref().map_or_else(|| Pod::clone(&self.pod), PackedPod::unpack);
        Pod { status: Some(PodStatus::clone(&self.status)), ..pod }
    }
}

/// Where a worker publishes.
pub type PodStatuses = Arc<RwLock<BTreeMap<String, Published>>>;

/// Whether a pod may run.
pub enum Admission {
    /// It may, once these pods have stopped: see [`Handle::stopped`].
    After(Vec<CancellationToken>),
    /// It only reports why not.
    Refused(Refusal),
}

/// The manager's end of a worker.
pub struct Handle {
    /// False for a pod that was refused or preempted.
    pub has_room: bool,
    /// Cancelled when nothing of the pod runs any more.
    pub stopped: CancellationToken,
    /// Ends the pod although it is wanted.
    pub fail: mpsc::UnboundedSender<PodFailure>,
    /// Takes what the pod should be.
    pub wanted: watch::Sender<Wanted>,
    /// The runtime has news about the pod.
    pub wake: Arc<Notify>,
}

/// Tools that were lent come back.
type ActionEnd = (Option<Tools>, Outcome);

/// One pod's task.
pub struct Worker {
    context: Arc<Context>,
    statuses: PodStatuses,
    shutdown: CancellationToken,
    stopped: CancellationToken,
    wanted: watch::Receiver<Wanted>,
    wake: Arc<Notify>,
    failures: (mpsc::UnboundedSender<PodFailure>, mpsc::UnboundedReceiver<PodFailure>),
    /// An object in a volume has changed.
    object_wake: Arc<Notify>,
    /// The cluster has other keys: tokens are renewed.
    keys: watch::Receiver<u64>,
    /// The node has other addresses, which the pod's status names.
    moved: watch::Receiver<()>,
    device_health: HealthWatch,
    /// Volumes that were filled from cached copies are refreshed when the API returns.
    contact: watch::Receiver<bool>,
    shutdown_turn: watch::Receiver<Option<Turn>>,
    clock_steps: clock::Steps,
    probes: Probes,
    verdicts: mpsc::UnboundedReceiver<Verdict>,
    progress: (mpsc::UnboundedSender<Progress>, mpsc::UnboundedReceiver<Progress>),
    /// Lent to steps while they run.
    tools: Tools,
    /// The pod is past a limit, or set aside and ending: see [`coracle_common::pod::limits::stripped`].
    is_stripped: bool,
    /// The version of the pod that was read last, if it has finished.
    packed: Option<PackedPod>,
    /// More than one after a panic.
    runs: u32,
    /// An eviction or a preemption, which is sent once and must outlast a restart.
    failure: Option<PodFailure>,
    /// Set while the cached copy cannot be written.
    save_retry: Option<Backoff>,
    save_at: Option<Instant>,
    action: Option<(BoxFuture<'static, ActionEnd>, CancellationToken)>,
    report: Option<BoxFuture<'static, Result<Option<Pod>, ApiError>>>,
    deletion: Option<BoxFuture<'static, Result<(), ApiError>>>,
}

impl Worker {
    /// A worker for a pod, and the way to reach it.
    pub fn new(
        context: Arc<Context>,
        statuses: PodStatuses,
        wanted: Wanted,
        has_room: bool,
        shutdown: CancellationToken,
    ) -> (Self, Handle) {
        let (sender, receiver) = watch::channel(wanted);
        let wake = Arc::new(Notify::new());
        let (probes, verdicts) = Probes::new(context.clone());
        let worker = Self {
            stopped: CancellationToken::new(),
            statuses,
            shutdown,
            wanted: receiver,
            wake: wake.clone(),
            failures: mpsc::unbounded_channel(),
            object_wake: Arc::new(Notify::new()),
            keys: context.volumes.keys.changes(),
            moved: context.moved.subscribe(),
            device_health: HealthWatch::new(&context),
            contact: context.config.contact.changes(),
            clock_steps: clock::steps(),
            shutdown_turn: context.shutdown_turn.subscribe(),
            probes,
            verdicts,
            progress: mpsc::unbounded_channel(),
            tools: Tools::default(),
            is_stripped: false,
            packed: None,
            runs: 0,
            failure: None,
            save_retry: None,
            save_at: None,
            action: None,
            report: None,
            deletion: None,
            context,
        };
        let (stopped, fail) = (worker.stopped.clone(), worker.failures.0.clone());
        (worker, Handle { wanted: sender, wake, has_room, stopped, fail })
    }

    /// Runs until nothing of the pod is left, or until the agent stops (the pod then goes on without it).
    pub fn run(self, admission: Admission) -> impl Future<Output = ()> {
        let stopped = self.stopped.clone().drop_guard();
        let task = Task::PodWorker.observing(&self.shutdown).about(&set_aside::key(&self.wanted.borrow().pod));
        let task =
            task.may_return().run_with((self, admission), |(worker, admission)| Box::pin(worker.work(admission)));
        task.map(|()| drop(stopped))
    }

    /// Discards what an interrupted run has left. The next one adopts the pod as a new agent does.
    async fn recover(&mut self) {
        (self.probes, self.verdicts) = Probes::new(self.context.clone());
        (self.report, self.deletion) = (None, None);
        // Two operations on one pod must not overlap.
        if let Some((action, cancel)) = &mut self.action {
            cancel.cancel();
            if let Some((Some(tools), _)) = self.shutdown.run_until_cancelled(action).await {
                self.tools = tools;
            }
        }
        (self.action, self.progress) = (None, mpsc::unbounded_channel());
        if let Some(failure) = self.failure.take() {
            let _ = self.failures.0.send(failure);
        }
    }

    async fn work(&mut self, admission: &Admission) {
        self.runs = self.runs.saturating_add(1);
        if self.runs > 1 {
            self.recover().await;
        }
        while self.supervise(admission).await.is_continue() {
            self.failure = None;
            self.recover().await;
        }
    }

    /// Continues if the pod was evicted without the API, and must be adopted again.
    async fn supervise(&mut self, admission: &Admission) -> ControlFlow<()> {
        self.register_fence(admission);
        if matches!(admission, Admission::After(_)) && self.awaits_replacement() {
            Box::pin(self.wait_for_api_or_room()).await;
        }
        let refused = match self.enter(admission).await.or_else(|| self.earlier_eviction()) {
            None => self.pass_fence().await,
            refused => refused,
        };
        self.wait_while_set_aside(refused.is_some()).await;
        if self.shutdown.is_cancelled() {
            return ControlFlow::Break(());
        }
        let wanted = self.read_wanted();
        let is_running = |status: &PodStatus| status.phase.as_deref() == Some("Running");
        let mut starting_since = (!wanted.pod.status.as_ref().is_some_and(is_running)).then(Instant::now);
        let mut state = PodState::new(wanted, refused);
        state.limit_restart_delay(self.context.config.max_restart_delay);
        let replaced = replaced::load(&self.context.pod_dir(state.pod()));
        state.resume_updates(replaced, self.context.config.reserves.follows_memory_requests());
        if restart_all::is_possible(state.pod())
            && let Some(saved) = pod_copy::load_copy(&self.context.pod_dir(state.pod())).and_then(|copy| copy.status)
        {
            state.resume(saved);
        }
        self.perform(Action::Watch, &state);
        let shutdown = self.shutdown.clone();
        let mut event = self.shutdown_event();
        loop {
            let mut is_stale = false;
            state.set_device_health(self.device_health.read(&self.context, state.pod()));
            let before = state.status().clone();
            let actions = state.step(event, &self.context.facts());
            metrics::count_terminations(&before, state.status());
            drop(before);
            if state.is_torn_down() {
                self.context.fence.release(containers::uid(state.pod()));
            }
            for action in actions {
                match action {
                    Action::Observe => is_stale = true,
                    Action::Finish => {
                        self.finish(&state).await;
                        return ControlFlow::Break(());
                    }
                    action => self.perform(action, &state),
                }
            }
            if is_stale {
                let observed = observe(&self.context, state.pod()).await;
                // Steps report a change before they make it, so the list may show one whose report is still queued. Without
                // that report, a container in its `postStart` hook would count as running. Each report causes a new list.
                event = self.progress.1.try_recv().map_or(Event::Observed(observed), Event::Progress);
                continue;
            }
            if let Some(since) = starting_since.take_if(|_| is_running(state.status())) {
                metrics::POD_START.observe(&[], since.elapsed());
            }
            if state.is_stopped() {
                self.stopped.cancel();
            }
            self.probes.sync(&state);
            let packed = self.packed.clone().filter(|_| state.is_torn_down());
            if packed.is_some() {
                state.shrink(&self.context.facts());
            }
            let published = self.published(&state, packed.clone());
            self.statuses.write().insert(containers::uid(state.pod()).to_owned(), published);
            self.context.pod_changes.notify();
            let wake_at = state.wake_at(&self.context.facts());
            // The whole pod is released only for the wait, so no decision is made on an outline.
            if let Some(packed) = &packed {
                state.set_pod(packed.outline.clone());
            }
            event = tokio::select! {
                event = self.next(wake_at) => event,
                () = shutdown.cancelled() => return ControlFlow::Break(()),
            };
            if let Some(packed) = packed {
                state.set_pod(Arc::new(packed.unpack()));
            }
            let is_evicted = matches!(event, Event::Failed(_)) && state.is_running();
            if is_evicted && self.context.config.contact.is_alone() && self.awaits_replacement() {
                return ControlFlow::Continue(());
            }
        }
    }

    /// Reports a refusal, or waits until the pods in the way have stopped.
    async fn enter(&mut self, admission: &Admission) -> Option<PodFailure> {
        let others = match admission {
            Admission::After(others) => others,
            Admission::Refused(Refusal { reason, message }) => {
                self.context.recorder.record_named(&self.wanted.borrow().pod, reason.clone(), message.clone());
                let message = format!("Pod was rejected: {message}");
                return Some(PodFailure { reason: reason.clone(), message, grace: None, is_disruption: false });
            }
        };
        tokio::select! {
            _ = futures::future::join_all(others.iter().map(CancellationToken::cancelled)) => {}
            _ = async { self.wanted.wait_for(Wanted::is_ending).await.is_ok() } => {}
            () = self.shutdown.cancelled() => {}
        }
        None
    }

    fn register_fence(&self, admission: &Admission) {
        let wanted = self.wanted.borrow().clone().unpack();
        let has_ended = crate::status::is_terminal(wanted.pod.status.as_ref().and_then(|it| it.phase.as_deref()));
        let is_ending = has_ended || wanted.is_ending() || matches!(admission, Admission::Refused(_));
        crate::fence::register(&self.context, &wanted.pod, is_ending, &self.failures.0);
    }

    /// Waits until a fenced pod has its lease, or reports why it must stop.
    async fn pass_fence(&mut self) -> Option<PodFailure> {
        let uid = containers::uid(&self.wanted.borrow().pod).to_owned();
        tokio::select! {
            biased;
            failure = self.context.fence.admission(&uid) => failure,
            true = async { self.wanted.wait_for(Wanted::is_ending).await.is_ok() } => None,
            () = self.shutdown.cancelled() => None,
        }
    }

    /// An eviction by an earlier process that the pod's status does not show yet.
    fn earlier_eviction(&self) -> Option<PodFailure> {
        let pod = self.wanted.borrow().pod.clone();
        let is_shown = crate::status::is_terminal(pod.status.as_ref().and_then(|status| status.phase.as_deref()));
        let failure = crate::eviction::record::read(&self.context.pod_dir(&pod)).filter(|_| !is_shown)?;
        self.context.recorder.record_named(&pod, failure.reason.clone(), failure.message.clone());
        // Only this path shortens the grace period.
        let _ = self.failures.0.send(failure.clone());
        Some(failure)
    }

    fn published(&self, state: &PodState, packed: Option<PackedPod>) -> Published {
        let pod = packed.as_ref().map_or(state.pod(), |packed| &packed.outline).clone();
        let status = state.status().clone();
        Published { pod, packed, status, is_reported: state.is_status_written(), fail: self.failures.0.clone() }
    }

    /// What the machine's shutdown means for the pod now, if there is one.
    fn shutdown_event(&mut self) -> Event {
        let turn = *self.shutdown_turn.borrow_and_update();
        let periods = crate::shutdown::GracePeriods::current(&self.context);
        turn.map_or(Event::Woken, |turn| Event::Suspended(turn.suspension(&self.wanted.borrow().pod, periods)))
    }

    /// Waits for something to happen. What steps have reported comes before their end.
    async fn next(&mut self, wake_at: Option<Instant>) -> Event {
        let action = self.action.as_mut().map(|(action, _)| action);
        tokio::select! {
            biased;
            changed = self.wanted.changed() => match changed {
                Ok(()) => Event::Updated(self.read_wanted()),
                // The manager is gone: the agent stops.
                Err(_) => std::future::pending().await,
            },
            Ok(()) = self.shutdown_turn.changed() => self.shutdown_event(),
            Some(failure) = self.failures.1.recv() => {
                self.failure.get_or_insert_with(|| failure.clone());
                Event::Failed(failure)
            }
            Some(progress) = self.progress.1.recv() => Event::Progress(progress),
            (tools, outcome) = poll_opt(action) => {
                self.action = None;
                if let Some(tools) = tools {
                    self.tools = tools;
                }
                Event::Ended(outcome)
            }
            answer = poll_opt(self.report.as_mut()) => {
                self.report = None;
                Event::Reported(Box::new(answer))
            }
            answer = poll_opt(self.deletion.as_mut()) => {
                self.deletion = None;
                Event::Deleted(answer)
            }
            Some(verdict) = self.verdicts.recv() => Event::Probed(verdict),
            () = self.object_wake.notified() => Event::VolumesOutdated,
            // The node ends before its workers do.
            Ok(()) = self.keys.changed() => Event::VolumesOutdated,
            () = self.clock_steps.next() => Event::VolumesOutdated,
            Ok(()) = self.contact.changed() => match self.context.config.contact.is_alone() {
                true => Event::Woken,
                false => Event::VolumesOutdated,
            },
            Ok(()) = self.moved.changed() => Event::Woken,
            () = self.device_health.changed() => Event::Woken,
            () = self.wake.notified() => Event::Woken,
            () = sleep_until(self.save_at) => {
                self.save_at = None;
                Event::CopyOutdated
            }
            () = sleep_until(wake_at) => Event::Woken,
        }
    }
}

/// What the runtime lists of a pod; `None` when it does not answer.
async fn observe(context: &Context, pod: &Pod) -> Option<Observed> {
    let uid = containers::uid(pod).to_owned();
    let sandboxes = PodSandboxFilter { pod_uid: Some(uid.clone()), ..PodSandboxFilter::default() };
    let selector = [(coracle_runtime::labels::POD_UID.to_owned(), uid)].into();
    let containers = ContainerFilter { label_selector: selector, ..ContainerFilter::default() };
    let sandboxes = context.runtime.list_pod_sandboxes(&sandboxes).await;
    let containers = context.runtime.list_containers(&containers).await;
    match (sandboxes, containers) {
        (Ok(sandboxes), Ok(mut containers)) => {
            files::fill_messages(&mut containers);
            Some(Observed::new(sandboxes, containers))
        }
        (Err(error), _) | (_, Err(error)) => {
            tracing::warn!(%error, pod = containers::describe(pod), "the runtime is not responding");
            None
        }
    }
}

async fn poll_opt<T>(future: Option<&mut BoxFuture<'static, T>>) -> T {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}
