//! One attempt to place a pod, from the decision to the end of its binding.

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::Object;
use coracle_apimachinery::client::resource::PODS;
use coracle_apimachinery::quarantine::{self, SetAside, Work};
use coracle_controller_runtime::EventType;
use futures::FutureExt;
use tokio::time::Instant;

use super::write::{preempt, report_unschedulable};
use super::{COMPONENT, NAME, Report, Scheduler};
use crate::bind::{BindError, bind, is_slow};
use crate::decide::{Decision, decide};
use crate::devices::{self, Release, binding, reserve};
use crate::filter::Plugin;
use crate::pod_info::PodInfo;
use crate::preempt::Preemption;
use crate::queue::Hint;
use crate::{metrics, volumes};

/// Decisions in a row before others get their turn on this thread.
const TURN: usize = 32;
/// A turn also ends after this time: the bindings of all namespaces wait for its end.
const TURN_TIME: Duration = Duration::from_millis(100);

impl Scheduler {
    pub(super) fn take_turn(&mut self) {
        let begin = Instant::now();
        for _ in 0..TURN {
            if !self.schedule_one() || begin.elapsed() > TURN_TIME {
                break;
            }
        }
    }

    fn schedule_one(&mut self) -> bool {
        let Some(pod) = self.queue.pop(Instant::now()) else { return false };
        if devices::is_early(&self.world.devices, &pod) {
            self.queue.unschedulable(&pod.uid, [Plugin::ResourceClaim].into(), Instant::now());
            return true;
        }
        let begin = std::time::Instant::now();
        let work = Work { component: COMPONENT, key: pod.key.as_str() };
        let object = || self.pods.get(&pod.key);
        let version = || object().as_deref().map(quarantine::version_of).unwrap_or_default();
        let search = || decide(&self.world, &self.nominations, &pod, &mut self.last_node);
        let decision = match work.attempt((self.unit_budget)(), &version, search) {
            Ok(decision) => decision,
            Err(SetAside { message }) => {
                if let Some((message, object)) = message.zip(object()) {
                    self.events.record(&PODS, &object, EventType::Warning, quarantine::REASON, message);
                }
                self.queue.failed(&pod.uid);
                return true;
            }
        };
        let result = if matches!(decision, Decision::Bind(_)) { "scheduled" } else { "unschedulable" };
        metrics::ALGORITHM.observe(&[], begin.elapsed());
        metrics::ATTEMPTS.add(&[result, NAME]);
        metrics::DURATION.observe(&[result, NAME], begin.elapsed());
        match decision {
            Decision::Bind(node) => self.bind(pod, node),
            Decision::Unschedulable { message, plugins, preemption, nominated, release } => {
                let reason = if plugins.contains(&Plugin::DeviceSelector) { "SchedulerError" } else { "Unschedulable" };
                self.queue.unschedulable(&pod.uid, plugins, Instant::now());
                self.refuse(&pod, reason, message, preemption, nominated);
                release.into_iter().for_each(|release| self.release(pod.clone(), release));
            }
        }
        true
    }

    /// The change of the claim wakes its pod.
    fn release(&mut self, pod: Arc<PodInfo>, release: Release) {
        let (Release::Deallocate(key) | Release::Delete(key)) = &release;
        let (api, Some(claim)) = (self.api.clone(), self.world.devices.claim(key).cloned()) else { return };
        self.requests.push(
            async move {
                if let Err(error) = reserve::release(&api, &pod.key, &claim, &release).await {
                    tracing::debug!(claim = %claim.key, %error, "a ResourceClaim could not be released");
                }
                Report::Reported
            }
            .boxed(),
        );
    }

    fn bind(&mut self, pod: Arc<PodInfo>, node: Box<str>) {
        let reserved = self.world.node(&node).map(|node| devices::reservations(&self.world.devices, &pod, node));
        let Some(Ok(reserved)) = reserved else { return self.queue.failed(&pod.uid) };
        self.world.devices.assume(&pod.uid, &reserved);
        self.world.assume(&pod, &node);
        // Or it would count twice until the API shows it there.
        self.withdraw_nomination(&pod.uid, Some(&node));
        let waiting = volumes::waiting(&self.world, &pod);
        if reserved.iter().any(|reservation| binding::has_conditions(&reservation.allocation))
            && let Some(object) = self.pods.get(&pod.key)
        {
            let message = format!("waiting for binding conditions for device on node {node}");
            self.events.record(&PODS, &object, EventType::Normal, "BindingConditionsPending", message);
        }
        let attempts = self.queue.attempts(&pod.uid);
        let api = self.api.clone();
        self.requests.push(
            async move {
                let result = bind(&api, &pod, &node, &waiting, &reserved).await;
                if let (Ok(()), Some((attempts, first))) = (&result, attempts) {
                    // Upstream's bound on the values of the label.
                    let attempts = if attempts < 15 { attempts.to_string() } else { "15+".to_owned() };
                    metrics::POD_DURATION.observe(&[&attempts], first.elapsed());
                }
                Report::Bound { pod, node, is_nominated: is_slow(&waiting, &reserved), result }
            }
            .boxed(),
        );
    }

    fn refuse(
        &mut self,
        pod: &Arc<PodInfo>,
        reason: &'static str,
        message: String,
        preemption: Option<Preemption>,
        nominated: Option<Box<str>>,
    ) {
        let Some(object) = self.pods.get(&pod.key).filter(|object| object.uid == pod.uid) else { return };
        self.events.record(&PODS, &object, EventType::Warning, "FailedScheduling", message.clone());
        self.nominate(pod, nominated.as_deref());
        let victims = preemption.map(|preemption| preemption.victims).unwrap_or_default();
        let victims: Vec<Arc<Object>> = victims.iter().filter_map(|victim| self.pods.get(&victim.key)).collect();
        let (api, events, pod) = (self.api.clone(), self.events.clone(), pod.clone());
        self.requests.push(
            async move {
                let reported = report_unschedulable(&api, &object, reason, &message, nominated.as_deref()).await;
                if let Err(error) = reported {
                    tracing::debug!(pod = %object.key, %error, "the pod's condition could not be written");
                }
                for victim in victims {
                    if let Err(error) = preempt(&api, &events, &pod, &victim, nominated.as_deref()).await {
                        tracing::warn!(pod = %victim.key, %error, "a pod could not be preempted");
                    }
                }
                Report::Reported
            }
            .boxed(),
        );
    }

    pub(super) fn end_binding(
        &mut self,
        pod: &Arc<PodInfo>,
        node: &str,
        is_nominated: bool,
        result: Result<(), BindError>,
    ) {
        // What was written is in `changes` already, and counts again before the next decision.
        if self.world.devices.forget(&pod.uid) && result.is_err() {
            self.queue.hint(Hint::DeviceClaim, Instant::now());
            self.queue.hint(Hint::Devices, Instant::now());
        }
        match result {
            Ok(()) => {
                self.queue.remove(&pod.uid);
                if let Some(object) = self.pods.get(&pod.key) {
                    let message = format!("Successfully assigned {} to {node}", pod.key);
                    self.events.record(&PODS, &object, EventType::Normal, "Scheduled", message);
                }
            }
            Err(error) => {
                tracing::debug!(pod = %pod.key, %error, "binding failed");
                if self.world.is_assumed(&pod.uid) {
                    self.world.remove_pod(&pod.uid);
                    self.queue.hint(Hint::PodGone, Instant::now());
                }
                let object = self.pods.get(&pod.key).filter(|object| object.uid == pod.uid);
                // The report also ends the nomination, or the next attempt would choose the same node.
                if is_nominated || !matches!(error, BindError::Api(_)) {
                    self.refuse(pod, "SchedulerError", error.to_string(), None, None);
                }
                let gone = matches!(&error, BindError::Api(error) if error.is_not_found());
                if gone || object.is_none() {
                    self.queue.remove(&pod.uid);
                } else {
                    self.queue.failed(&pod.uid);
                }
            }
        }
    }
}
