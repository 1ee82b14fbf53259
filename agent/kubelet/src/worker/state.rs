//! What a pod's worker does next: a state machine without clock, files or network.
//!
//! The worker passes in what happened and performs the actions it returns. It decides only on what the runtime has
//! just listed: every other event answers [`Action::Observe`], so that nothing is started twice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use coracle_apimachinery::client::{ApiError, Backoff};
use coracle_apimachinery::conditions::is_true;
use coracle_apimachinery::device_claim;
use coracle_apimachinery::ordering::Gather;
use coracle_common::pod::containers;
use coracle_host::events::EventType;
use coracle_runtime::ContainerState;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use tokio::time::Instant;

use super::api_status::{ApiStatus, CONFIRMATION_TIMEOUT};
use super::event::{Action, Event, Outcome, PodFailure, Suspension};
use super::refresh::RefreshSchedule;
use super::resizing::Resizing;
use super::{Wanted, replaced};
use crate::admission::resize::{self, PendingResize};
use crate::context::Facts;
use crate::devices::health::{self, PodHealth};
use crate::lifecycle::backoff::Backoffs;
use crate::lifecycle::observed::{Observed, ProbeKind, ProbeResults, WaitReasons, api_time};
use crate::lifecycle::plan::{self, Step};
use crate::lifecycle::steps::{Ended, Progress};
use crate::lifecycle::{restart_all, stop};
use crate::status::container_status::runtime_id;
use crate::status::{self, final_states};

/// How long a status is held back while a container is replaced because its definition changed. Upstream polls
/// containers once a second, so such a pod seldom shows that it was not ready in between, and its Services keep it.
const REPLACEMENT_DELAY: Duration = Duration::from_secs(1);

/// How long the statuses of a new or deleted pod are merged while its actions follow each other. Most pods get their
/// sandbox, or stop, within that time, and then cost one write for it. Upstream's polling delays a status by as much.
const MERGE_WINDOW: Duration = Duration::from_secs(1);

/// The longest delay after a failed resize, which may fail for good: restarts wait for it too.
const RESIZE_RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Containers are kept as the plan says.
    Running,
    /// Containers are ended with their grace.
    Stopping,
    /// Nothing runs: volumes go, the last status is written, then the pod may go from the API.
    Stopped,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Running {
    Steps,
    Refresh,
    Stop { grace: u64 },
    TearDown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Deletion {
    NotYet,
    Requested,
    Done,
}

/// All that the decisions about one pod depend on.
pub struct PodState {
    pod: Arc<Pod>,
    /// How the API shows a static pod.
    mirror: Option<Arc<Pod>>,
    /// It is gone from its source.
    removed: bool,
    stage: Stage,
    observed: Observed,
    /// `observed` was emptied to save memory, or would pass for the end of a removed pod, so nothing is decided before the runtime has
    /// responded.
    is_unobserved: bool,
    probes: ProbeResults,
    /// Id of the container whose `postStart` hook runs. Until that ends it is not shown as running, nor probed.
    in_hook: Option<String>,
    /// Why containers could not be started, and when that is tried again.
    failures: WaitReasons,
    not_before: BTreeMap<String, Instant>,
    /// Containers in their restart delay, and when the first of these ends.
    backing_off: WaitReasons,
    backing_off_until: Option<Instant>,
    backoffs: Backoffs,
    failure: Option<PodFailure>,
    suspension: Option<Suspension>,
    /// The most seconds that eviction or shutdown leave to its containers.
    grace_limit: u64,
    pending_resize: Option<PendingResize>,
    resizing: Resizing,
    device_health: PodHealth,
    status: Arc<PodStatus>,
    api: ApiStatus,
    /// The end of the [`MERGE_WINDOW`], which also closes as soon as no action runs.
    merge_until: Option<Instant>,
    running: Option<Running>,
    /// Ids of the containers that are killed to be started again, until their successors have started.
    replaced: Vec<String>,
    deletion: Deletion,
    torn_down: bool,
    refresh: RefreshSchedule,
    /// The phase in the durable copy; `None` when the copy is out of date.
    saved: Option<Option<String>>,
    retry: Backoff,
    /// The last attempt lacked a plug-in, so the next one is as soon as that of a resize.
    awaits_plugin: bool,
    /// The node failed: nothing is done before.
    retry_at: Option<Instant>,
}

impl PodState {
    /// A pod that nothing is known of but what its source says. `refused`: it must not run here.
    pub fn new(wanted: Wanted, refused: Option<PodFailure>) -> Self {
        let shown = wanted.shown();
        Self {
            removed: wanted.removed,
            stage: Stage::Running,
            observed: Observed::default(),
            is_unobserved: wanted.removed,
            probes: passed_startup(shown),
            in_hook: None,
            failures: WaitReasons::new(),
            not_before: BTreeMap::new(),
            backing_off: WaitReasons::new(),
            backing_off_until: None,
            backoffs: Backoffs::default(),
            failure: refused,
            suspension: None,
            grace_limit: u64::MAX,
            status: Arc::new(shown.and_then(|pod| pod.status.clone()).unwrap_or_default()),
            api: ApiStatus::new(shown),
            merge_until: None,
            running: None,
            replaced: Vec::new(),
            deletion: Deletion::NotYet,
            torn_down: false,
            refresh: RefreshSchedule::new(),
            saved: None,
            retry: Backoff::new(Duration::from_millis(500), Duration::from_secs(120)),
            awaits_plugin: false,
            retry_at: None,
            resizing: Resizing::default(),
            device_health: PodHealth::new(),
            pending_resize: wanted.pending_resize,
            mirror: wanted.mirror,
            pod: wanted.pod,
        }
    }

    /// Sets the longest delay before a container is restarted.
    pub fn limit_restart_delay(&mut self, limit: Duration) {
        self.backoffs = Backoffs::up_to(limit);
    }

    /// Continues a restart of all containers that the durable copy shows. The API may not know of it, and the containers that
    /// it has killed would then end the pod.
    pub fn resume(&mut self, saved: PodStatus) {
        if is_true(&saved.conditions, restart_all::CONDITION) {
            self.status = Arc::new(saved);
        }
    }

    /// Continues the replacements of containers and the resize that an earlier agent may have begun.
    pub fn resume_updates(&mut self, replaced: Vec<String>, follows_requests: bool) {
        (self.replaced, self.resizing) = (replaced, Resizing::resume(&self.pod, follows_requests));
    }

    fn restarts_all(&self) -> bool {
        is_true(&self.status.conditions, restart_all::CONDITION)
    }

    /// The pod as its source has it.
    pub fn pod(&self) -> &Arc<Pod> {
        &self.pod
    }

    /// Replaces the pod with another form of the same version: see [`super::packed`].
    pub(super) fn set_pod(&mut self, pod: Arc<Pod>) {
        self.pod = pod;
    }

    /// Frees what a pod that is torn down does not need until its next event.
    pub(super) fn shrink(&mut self, facts: &Facts) {
        // The lists of a clone have no spare capacity.
        self.status = Arc::new(PodStatus::clone(&self.status));
        self.api.share(&self.status);
        if self.is_status_written() && self.wake_at(facts).is_none() {
            self.observed = Observed::default();
            self.is_unobserved = true;
        }
    }

    /// How the API shows a static pod.
    pub fn mirror(&self) -> Option<&Arc<Pod>> {
        self.mirror.as_ref()
    }

    /// The status computed last.
    pub fn status(&self) -> &Arc<PodStatus> {
        &self.status
    }

    /// What the runtime listed last.
    pub fn observed(&self) -> &Observed {
        &self.observed
    }

    /// The verdicts of the probes.
    pub fn probes(&self) -> &ProbeResults {
        &self.probes
    }

    /// Whether the pod's containers are to end.
    pub fn is_stopping(&self) -> bool {
        self.stage != Stage::Running || matches!(self.suspension, Some(Suspension::Stop(_)))
    }

    /// Whether the API has the status computed last, or takes none.
    pub fn is_status_written(&self) -> bool {
        !self.is_reported() || self.is_settled()
    }

    /// Whether the pod has not begun to end.
    pub fn is_running(&self) -> bool {
        self.stage == Stage::Running && self.failure.is_none()
    }

    /// Whether nothing of the pod runs any more.
    pub fn is_stopped(&self) -> bool {
        self.stage == Stage::Stopped
    }

    /// Whether its volumes are gone too.
    pub fn is_torn_down(&self) -> bool {
        self.torn_down
    }

    /// Whether the `postStart` hook of this container has not ended.
    pub fn is_in_hook(&self, id: &str) -> bool {
        self.in_hook.as_deref() == Some(id)
    }

    /// Takes in the health of its devices, for the next status.
    pub fn set_device_health(&mut self, health: PodHealth) {
        self.device_health = health;
    }

    /// Takes in what happened and answers what to do.
    pub fn step(&mut self, event: Event, facts: &Facts) -> Vec<Action> {
        let mut actions = Vec::new();
        match event {
            Event::Observed(None) if self.is_unobserved => {
                self.try_later(facts);
                return actions;
            }
            Event::Observed(observed) => {
                self.is_unobserved = false;
                match observed {
                    Some(observed) => self.observed = observed,
                    None => self.try_later(facts),
                }
                self.decide(facts, &mut actions);
                return actions;
            }
            Event::Woken => {}
            Event::CopyOutdated => self.saved = None,
            Event::Updated(wanted) => self.update(wanted, &mut actions),
            Event::VolumesOutdated => self.outdate_volumes(),
            Event::Probed(verdict) => {
                self.probes.set(&verdict.id, verdict.kind, verdict.success);
            }
            Event::Suspended(suspension) => self.suspend(suspension, &mut actions),
            Event::Failed(failure) => {
                self.grace_limit = self.grace_limit.min(failure.grace.unwrap_or(u64::MAX));
                if self.stage == Stage::Running {
                    self.failure.get_or_insert(failure);
                }
            }
            Event::Progress(Progress::InHook(id)) => self.in_hook = Some(id),
            Event::Progress(Progress::Started(name)) => {
                self.in_hook = None;
                self.failures.remove(&name);
                self.not_before.remove(&name);
            }
            Event::Progress(Progress::Failed(name, reason, delay)) => {
                self.in_hook = None;
                self.not_before.insert(name.clone(), facts.instant + delay);
                self.failures.insert(name, reason);
            }
            Event::Progress(Progress::Held(reasons)) => {
                self.failures = reasons;
                // The rollout waits for this status.
                self.merge_until = None;
            }
            Event::Progress(Progress::AwaitsPlugin) => self.awaits_plugin = true,
            Event::Progress(Progress::ResizeFailed(why)) => self.resizing.fail(why),
            Event::Ended(outcome) => self.end(outcome, facts),
            Event::Reported(answer) => {
                let is_gone = answer.as_ref().as_ref().is_err_and(ApiError::is_not_found);
                self.removed |= is_gone && !containers::is_static(&self.pod);
                self.api.answer(*answer, facts.instant);
            }
            Event::Deleted(Err(error)) if !error.is_not_found() && !error.is_conflict() => {
                self.deletion = Deletion::NotYet;
                self.try_later(facts);
            }
            Event::Deleted(_) => {
                self.deletion = Deletion::Done;
                self.retry_at = self.awaits_removal().then(|| facts.instant + CONFIRMATION_TIMEOUT);
            }
        }
        actions.push(Action::Observe);
        actions
    }

    /// When to come back with [`Event::Woken`] although nothing has happened.
    pub fn wake_at(&self, facts: &Facts) -> Option<Instant> {
        let idle = self.running.is_none();
        let is_wanted = self.stage == Stage::Running;
        // Nothing is started or renewed before a retry is due.
        let free = idle && is_wanted && self.retry_at.is_none() && self.suspension.is_none();
        let starts = self.not_before.values().copied().chain(self.backing_off_until).min().filter(|_| free);
        let renewal = self.refresh.due_at(facts).filter(|_| free);
        let deadline = self.deadline().filter(|_| is_wanted).map(|at| facts.instant_of(at));
        let retry = self.retry_at.filter(|_| idle);
        let report = self.api.due_at().filter(|_| self.may_report());
        [starts, renewal, deadline, retry, report, self.merge_until].into_iter().flatten().min()
    }

    /// Whether there is anything in the API to write to.
    fn is_reported(&self) -> bool {
        !self.removed && self.deletion != Deletion::Done
    }

    /// Whether the API has removed the pod, and the watch has yet to say so. It never does if a restore comes first.
    fn awaits_removal(&self) -> bool {
        self.deletion == Deletion::Done && self.pod.metadata.finalizers.as_ref().is_none_or(Vec::is_empty)
    }

    fn is_settled(&self) -> bool {
        self.api.is_settled(&final_states::keep(&self.pod, self.api.shown(), &self.status, &self.replaced))
    }

    fn may_report(&self) -> bool {
        self.is_reported() && !self.holds_claims() && self.merge_until.is_none()
    }

    /// The devices of a pod that the API shows as ended go to other pods, so their drivers must have released them before.
    fn holds_claims(&self) -> bool {
        device_claim::has_claims(&self.pod) && !self.torn_down && status::is_terminal(self.status.phase.as_deref())
    }

    fn outdate_volumes(&mut self) {
        self.refresh.is_outdated = true;
        // A late change of a removed pod is no reason to repeat its deletion.
        if !self.awaits_removal() {
            self.retry_at = None;
        }
    }

    fn try_later(&mut self, facts: &Facts) {
        let is_soon = std::mem::take(&mut self.awaits_plugin) || self.resizing.error.is_some();
        let longest = if is_soon { RESIZE_RETRY_DELAY } else { Duration::MAX };
        self.retry_at = Some(facts.instant + self.retry.delay().min(longest));
    }

    fn suspend(&mut self, suspension: Suspension, actions: &mut Vec<Action>) {
        (self.suspension, self.retry_at) = (Some(suspension), None);
        if self.running == Some(Running::Steps) {
            actions.push(Action::Cancel);
        }
        let Suspension::Stop(limit) = suspension else { return };
        self.grace_limit = self.grace_limit.min(limit);
        // Its containers may exit with 0 without having done their work.
        let is_busy = self.observed.running().next().is_some() || !self.replaced.is_empty();
        if self.stage == Stage::Running && plan::never_restarts(&self.pod) && is_busy {
            let message = "Pod was terminated in response to imminent node shutdown.".to_owned();
            self.failure.get_or_insert(PodFailure {
                reason: "Terminated".to_owned(),
                message,
                grace: None,
                is_disruption: true,
            });
        }
    }

    fn update(&mut self, wanted: Wanted, actions: &mut Vec<Action>) {
        self.removed |= wanted.removed;
        self.api.see(wanted.shown());
        let (old, new) = (&self.pod.metadata, &wanted.pod.metadata);
        let changed =
            old.generation != new.generation || old.labels != new.labels || old.annotations != new.annotations;
        let is_resized = resize::is_resize(&wanted.pod, &self.pod);
        // Without a server, the durable copy is the only source of these conditions.
        self.saved.take_if(|_| open_gates(&self.pod) != open_gates(&wanted.pod));
        if is_resized && self.stage == Stage::Running {
            actions.push(self.resizing.start(&wanted.pod));
        }
        self.pending_resize = wanted.pending_resize;
        self.pod = wanted.pod;
        self.mirror = wanted.mirror;
        if changed || is_resized {
            self.outdate_volumes();
            self.not_before.clear();
            if self.stage == Stage::Running && !self.removed {
                self.saved = None;
                actions.push(Action::Watch);
            }
        }
    }

    fn end(&mut self, outcome: Outcome, facts: &Facts) {
        let was_refresh = self.running == Some(Running::Refresh);
        (self.running, self.in_hook) = (None, None);
        let complete = match outcome {
            Outcome::Steps { ended, renew_at } => {
                self.refresh.renew_at = renew_at;
                match ended {
                    Ended::Cancelled => return,
                    Ended::Complete => true,
                    Ended::Failed => false,
                }
            }
            Outcome::Stopped(complete) => complete,
            Outcome::TornDown(complete) => {
                self.torn_down = complete;
                complete
            }
        };
        if was_refresh {
            self.refresh.end(complete, facts);
        } else if complete {
            self.retry.reset();
        } else {
            self.try_later(facts);
        }
    }

    fn decide(&mut self, facts: &Facts, actions: &mut Vec<Action>) {
        self.check_deadline(facts, actions);
        let observed = &self.observed;
        self.probes.retain(|id| observed.by_id(id).is_some());
        let is_newly_deleted = self.stage == Stage::Running && self.pod.metadata.deletion_timestamp.is_some();
        if self.status.start_time.is_none() || is_newly_deleted {
            self.merge_until = Some(facts.instant + MERGE_WINDOW);
        }
        let restarted_all = self.restarts_all();
        self.compute(facts);
        if self.restarts_all() != restarted_all && !self.removed {
            // Before a container is killed: see `resume`.
            self.saved = Some(self.status.phase.clone());
            actions.push(Action::Save);
        }
        if self.stage == Stage::Running && self.must_stop() {
            self.stage = Stage::Stopping;
            self.retry_at = None;
            if self.running.is_some() {
                actions.push(Action::Cancel);
            }
        }
        self.act(facts, actions);
        // The network policies of other nodes need a pod's address before its containers connect.
        let has_address = self.stage == Stage::Running && self.status.pod_ip.is_some();
        self.merge_until.take_if(|until| has_address || self.running.is_none() || *until <= facts.instant);
        if !self.removed && self.saved.as_ref() != Some(&self.status.phase) {
            self.saved = Some(self.status.phase.clone());
            actions.push(Action::Save);
        }
        if self.may_report() {
            let status = final_states::keep(&self.pod, self.api.shown(), &self.status, &self.replaced);
            let report = self.api.next(&status, facts.instant);
            actions.extend(report.map(|change| Action::Report(Box::new(change))));
        }
        if self.removed && self.torn_down && self.running.is_none() {
            actions.push(Action::Finish);
        }
    }

    /// The end of `spec.activeDeadlineSeconds`.
    fn deadline(&self) -> Option<SystemTime> {
        let seconds = containers::spec(&self.pod).active_deadline_seconds?;
        let start = self.status.start_time.as_ref()?;
        SystemTime::from(start.0).checked_add(Duration::from_secs(u64::try_from(seconds).unwrap_or(0)))
    }

    fn check_deadline(&mut self, facts: &Facts, actions: &mut Vec<Action>) {
        let passed = self.deadline().is_some_and(|deadline| deadline <= facts.now);
        if !passed || self.stage != Stage::Running || self.failure.is_some() {
            return;
        }
        let message = "Pod was active on the node longer than the specified deadline".to_owned();
        let failure = PodFailure {
            reason: "DeadlineExceeded".to_owned(),
            message: message.clone(),
            grace: None,
            is_disruption: false,
        };
        self.failure = Some(failure);
        actions.push(Action::Record { container: None, kind: EventType::Normal, reason: "DeadlineExceeded", message });
    }

    fn must_stop(&self) -> bool {
        let phases =
            [self.pod.status.as_ref().and_then(|status| status.phase.as_deref()), self.status.phase.as_deref()];
        self.removed
            || self.pod.metadata.deletion_timestamp.is_some()
            || self.failure.is_some()
            || ((self.replaced.is_empty() || self.running.is_none()) && plan::is_over(&self.pod, &self.observed))
            || phases.into_iter().any(status::is_terminal)
    }

    fn compute(&mut self, facts: &Facts) {
        // Between create and start a container is neither what it was nor what it will be.
        let mut shown = self.observed.clone();
        if self.running.is_some() {
            shown
                .containers
                .retain(|container| container.state != ContainerState::Created && !self.is_in_hook(&container.id));
        }
        let mut waiting = self.failures.clone();
        waiting.extend(self.backing_off.clone());
        let input = status::Input {
            pod: &self.pod,
            old: &self.status,
            observed: &shown,
            probes: &self.probes,
            waiting: &waiting,
            host_ips: &facts.host_ips,
            replaced: &self.replaced,
            stopped: self.stage == Stage::Stopped,
            failed: self.failure.as_ref().map(|failure| (failure.reason.as_str(), failure.message.as_str())),
            disruption: self
                .failure
                .as_ref()
                .filter(|failure| failure.is_disruption)
                .map(|failure| failure.message.as_str()),
            pending_resize: self.pending_resize.as_ref(),
            resize_error: self.resizing.error.as_deref(),
            now: api_time(facts.now),
        };
        let mut computed = status::status(&input);
        health::show(&self.device_health, &self.status, &mut computed);
        self.status = Arc::new(computed);
    }

    fn act(&mut self, facts: &Facts, actions: &mut Vec<Action>) {
        match self.running {
            // A second deletion with less grace: stop anew with what is left.
            Some(Running::Stop { grace }) if self.grace() < grace => return actions.push(Action::Cancel),
            Some(_) => return,
            None => {}
        }
        if self.retry_at.is_some_and(|at| at > facts.instant) {
            return;
        }
        self.retry_at = None;
        match self.stage {
            Stage::Running => match self.suspension {
                None => self.keep(facts, actions),
                Some(Suspension::Hold) => {}
                Some(Suspension::Stop(_)) => _ = self.stop_containers(actions),
            },
            Stage::Stopping => self.stop(facts, actions),
            Stage::Stopped => self.settle(actions),
        }
    }

    /// Starts, restarts and kills containers as the plan says.
    fn keep(&mut self, facts: &Facts, actions: &mut Vec<Action>) {
        self.not_before.retain(|_, at| *at > facts.instant);
        let held: BTreeSet<String> = self.not_before.keys().cloned().gather();
        let input = plan::Input {
            pod: &self.pod,
            observed: &self.observed,
            probes: &self.probes,
            backoffs: &self.backoffs,
            held: &held,
            replaced: &self.replaced,
            now: facts.now,
        };
        let restart = self.restarts_all().then(|| restart_all::plan(&self.pod, &self.observed, facts.now));
        let mut plan = restart.flatten().unwrap_or_else(|| plan::plan(&input));
        let outdated = self.refresh.is_due(facts);
        if plan.steps.is_empty() && !outdated {
            actions.extend(self.resizing.complete(&self.pod, &self.observed));
            plan.steps.extend(self.resizing.take_update(&self.pod, &self.observed));
        }
        let replaced = replaced::next(&self.replaced, &self.observed, &plan.steps);
        if replaced != self.replaced {
            self.replaced.clone_from(&replaced);
            actions.push(Action::SaveReplaced(replaced));
        }
        for name in plan.waiting.keys().filter(|name| !self.backing_off.contains_key(*name)) {
            let message =
                format!("Back-off restarting failed container {name} in pod {}", containers::describe(&self.pod));
            let container = Some(name.clone());
            actions.push(Action::Record { container, kind: EventType::Warning, reason: "BackOff", message });
        }
        self.backing_off = plan.waiting;
        self.backing_off_until = plan.wake.map(|wake| facts.instant + wake);
        // A resize may fail for good, and tokens must not expire meanwhile.
        let is_stuck = self.resizing.error.is_some() && matches!(plan.steps[..], [Step::Resize { .. }]);
        if plan.steps.is_empty() || (is_stuck && outdated) {
            if outdated {
                self.refresh.is_outdated = false;
                self.running = Some(Running::Refresh);
                actions.push(Action::RefreshVolumes);
            }
            return;
        }
        for step in &plan.steps {
            let Step::Start { name, .. } = step else { continue };
            if let Some(dead) = self.observed.of(name).find(|found| found.state == ContainerState::Exited) {
                self.backoffs.escalate(name, dead.finished_at.unwrap_or(dead.created_at), facts.now);
            }
        }
        if plan::replaces(&plan.steps) {
            self.api.hold_back(facts.instant + REPLACEMENT_DELAY);
        }
        self.running = Some(Running::Steps);
        actions.push(Action::Run(plan.steps));
    }

    /// Seconds that the containers get.
    fn grace(&self) -> u64 {
        stop::grace(&self.pod).min(self.grace_limit.max(1))
    }

    /// False when nothing is left to stop.
    fn stop_containers(&mut self, actions: &mut Vec<Action>) -> bool {
        let busy = self.observed.running().next().is_some() || self.observed.ready_sandbox().is_some();
        if busy {
            let grace = self.grace();
            self.running = Some(Running::Stop { grace });
            actions.push(Action::Stop(grace));
        }
        busy
    }

    fn stop(&mut self, facts: &Facts, actions: &mut Vec<Action>) {
        if self.stop_containers(actions) {
            return;
        }
        self.stage = Stage::Stopped;
        self.replaced.clear();
        self.compute(facts);
        self.settle(actions);
    }

    /// Nothing runs: volumes go, then the pod may go from the API.
    fn settle(&mut self, actions: &mut Vec<Action>) {
        if !self.torn_down {
            self.running = Some(Running::TearDown);
            actions.push(Action::TearDown);
            return;
        }
        let wanted = self.pod.metadata.deletion_timestamp.is_some() && !self.removed;
        if self.awaits_removal() {
            self.deletion = Deletion::NotYet;
        }
        if wanted && self.deletion == Deletion::NotYet && self.is_settled() {
            self.deletion = Deletion::Requested;
            actions.push(Action::Delete);
        }
    }
}

/// For each readiness gate, whether its condition is true.
fn open_gates(pod: &Pod) -> Vec<bool> {
    let is_open = |kind: &str| pod.status.as_ref().is_some_and(|status| is_true(&status.conditions, kind));
    containers::spec(pod).readiness_gates.iter().flatten().map(|gate| is_open(&gate.condition_type)).collect()
}

/// The startup probes that an earlier agent saw succeed. They are not repeated: what they check may hold only at the start.
fn passed_startup(shown: Option<&Pod>) -> ProbeResults {
    let mut results = ProbeResults::default();
    let Some(status) = shown.and_then(|pod| pod.status.as_ref()) else { return results };
    let all = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
    let started = all.filter(|container| container.started == Some(true));
    for id in started.filter_map(|container| runtime_id(container.container_id.as_deref()?)) {
        results.set(id, ProbeKind::Startup, true);
    }
    results
}

#[cfg(test)]
#[path = "state_tests.rs"]
mod tests;
