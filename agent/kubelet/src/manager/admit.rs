//! The manager's part of [`admission`]: which pods are new, which hold room, and what follows from a verdict.

use std::sync::Arc;

use coracle_apimachinery::resource::{self, ResourceList};
use coracle_apimachinery::turns;
use coracle_apimachinery::volume::claim_names;
use coracle_common::pod::containers;
use coracle_host::events::EventType;
use coracle_tasks::Task;
use k8s_openapi::api::core::v1::{Node, Pod};
use tokio_util::sync::CancellationToken;

use super::Manager;
use crate::admission::{self, Situation};
use crate::status;
use crate::worker::event::PodFailure;
use crate::worker::{Admission, Handle, Wanted, set_aside};

const PREEMPTED: &str = "Preempted in order to admit critical pod";

impl Manager {
    /// Whether a pod has yet to be admitted. The durable copy knows of an admission that the API has not learned of.
    pub(super) fn is_new(&self, pod: &Pod) -> bool {
        let has_started = pod.status.as_ref().is_some_and(|status| status.start_time.is_some());
        let was_admitted =
            |copy: Pod| !status::is_finished(&copy) || copy.status.is_none_or(|status| status.reason.is_none());
        !has_started
            && !status::is_finished(pod)
            && pod.metadata.deletion_timestamp.is_none()
            && !coracle_volumes::pod_copy::load_copy(&self.context.pod_dir(pod)).is_some_and(was_admitted)
    }

    /// Whether a restore may have brought the pod back. It waits with the new ones, since its successor may still use its claims.
    pub(super) fn returns_to_claims(&self, pod: &Pod) -> bool {
        claim_names(pod).next().is_some()
            && !status::is_finished(pod)
            && pod.metadata.deletion_timestamp.is_none()
            && self
                .allocated(pod)
                .is_none_or(|copy| copy.metadata.deletion_timestamp.is_some() || status::is_finished(&copy))
    }

    /// The ends of the pods that are gone from the API, but may still write to a claim of `pod`. After a restore or a forced
    /// deletion no controller waits for them, and the lock files of a database do not work between pods.
    pub(super) fn lost_users(&self, pod: &Pod) -> Vec<CancellationToken> {
        let end = |handle: &Handle| {
            let other = handle.wanted.borrow();
            if !other.removed || handle.stopped.is_cancelled() || other.pod.metadata.namespace != pod.metadata.namespace
            {
                return None;
            }
            let claim = claim_names(pod).find(|own| claim_names(&other.pod).any(|name| name == *own))?;
            let name = containers::name(&other.pod);
            let message = format!("the deleted pod {name} must stop first, because it has the claim {claim}");
            self.context.recorder.pod(pod, EventType::Normal, turns::WAITING, message);
            Some(handle.stopped.clone())
        };
        self.workers.values().filter_map(end).collect()
    }

    /// New pods wait during a list: only its end shows which pods hold room and which are gone.
    pub(super) fn may_admit(&self) -> bool {
        self.synced && self.listed.is_none() && !self.queue.is_empty() && self.context.shutdown_turn.borrow().is_none()
    }

    /// Judges a new pod and gives it its worker.
    pub(super) fn admit(&mut self, wanted: Wanted, node: Option<&Node>) {
        let pod = wanted.pod.clone();
        // One that is set aside is not refused: its controller would replace it with an equal pod.
        if set_aside::holds(&self.context, &pod) || !self.is_new(&pod) {
            return self.start(containers::uid(&pod).to_owned(), wanted);
        }
        let context = self.context.clone();
        let judge = || set_aside::run(&context, &pod, || self.judge(wanted.clone(), node));
        if Task::PodAdmission.contain(&set_aside::key(&pod), judge).flatten().is_none() {
            self.give_up(wanted);
        }
    }

    /// For a pod whose handling has panicked: a new one fails, one that runs goes on, and either can be deleted.
    pub(super) fn give_up(&mut self, wanted: Wanted) {
        let (pod, uid) = (wanted.pod.clone(), containers::uid(&wanted.pod).to_owned());
        match self.workers.get(&uid) {
            Some(handle) if pod.metadata.deletion_timestamp.is_some() => drop(handle.wanted.send_replace(wanted)),
            None if !self.tombstones.contains(&uid) && !self.mirrors.contains_key(&uid) => {
                let admission = if self.is_new(&pod) {
                    let message = "the node failed while processing it; see the node's log".to_owned();
                    Admission::Refused(admission::Refusal { reason: "UnexpectedAdmissionError".to_owned(), message })
                } else {
                    Admission::After(Vec::new())
                };
                self.spawn(uid, wanted, admission);
            }
            _ => {}
        }
    }

    fn judge(&mut self, wanted: Wanted, node: Option<&Node>) {
        let (pod, uid) = (wanted.pod.clone(), containers::uid(&wanted.pod).to_owned());
        let pressure = *self.context.pressure.borrow();
        let verdict = match admission::unsupported(&pod, &self.context.config.allowed_unsafe_sysctls) {
            Some(refusal) => Err(refusal),
            None => self.beside_others(&uid, |others, allocatable| {
                let victims = admission::admit(&pod, &Situation { node, allocatable, pressure, others })?;
                Ok(victims.into_iter().map(|victim| containers::uid(victim).to_owned()).collect::<Vec<_>>())
            }),
        };
        let admission = verdict.map_or_else(Admission::Refused, |victims| {
            victims.iter().for_each(|victim| self.preempt(victim));
            // A pod that is gone from the API has its ports until it has stopped.
            let in_the_way = self.workers.iter().filter(|(other, handle)| {
                victims.contains(other) || admission::shares_port(&pod, &handle.wanted.borrow().pod)
            });
            Admission::After(
                in_the_way.map(|(_, handle)| handle.stopped.clone()).chain(self.lost_users(&pod)).collect(),
            )
        });
        self.spawn(uid, wanted, admission);
    }

    fn preempt(&mut self, uid: &str) {
        let Some(handle) = self.workers.get_mut(uid) else { return };
        handle.has_room = false;
        self.context.recorder.pod(&handle.wanted.borrow().pod, EventType::Warning, "Preempting", PREEMPTED);
        let (reason, message) = ("Preempting".to_owned(), PREEMPTED.to_owned());
        // A worker that has ended has no pod any more.
        let _ = handle.fail.send(PodFailure { reason, message, grace: None, is_disruption: true });
    }

    /// Calls `judge` with the pods that hold resources besides `uid`, and what the node has. Pods free theirs in the order of the
    /// API's changes, so what the scheduler saw as free is free here too.
    pub(super) fn beside_others<T>(&self, uid: &str, judge: impl FnOnce(&[&Pod], &ResourceList) -> T) -> T {
        let holders = self.workers.iter().filter(|(other, handle)| *other != uid && handle.has_room);
        let wanted = holders.map(|(_, handle)| handle.wanted.borrow()).filter(|wanted| !wanted.removed);
        let all: Vec<_> = wanted.map(|wanted| wanted.pod.clone()).collect();
        let others: Vec<_> = all.iter().map(Arc::as_ref).filter(|pod| !status::is_finished(pod)).collect();
        let allocatable = resource::from_api(Some(&self.context.node.read().allocatable));
        judge(&others, &allocatable)
    }
}
