//! The progress of a pod's in-place resize, from its admission until the cgroups have the new resources.

use coracle_apimachinery::conditions::is_true;
use coracle_common::pod::containers;
use coracle_host::events::EventType;
use coracle_runtime::ContainerStatus;
use k8s_openapi::api::core::v1::Pod;

use super::event::Action;
use crate::lifecycle::observed::Observed;
use crate::lifecycle::plan::Step;
use crate::lifecycle::resize;
use crate::status::conditions::RESIZE_IN_PROGRESS;

/// What a worker knows of a resize besides the state of the cgroups.
#[derive(Default)]
pub(super) struct Resizing {
    /// Why the admitted resources could not be applied.
    pub error: Option<String>,
    /// `ResizeCompleted` has yet to be recorded.
    is_started: bool,
    follows_requests: bool,
    /// The files of memory QoS and swap follow requests, and not every runtime reports them. So each resize writes them.
    needs_update: bool,
}

impl Resizing {
    /// Continues what an earlier agent may have begun.
    pub fn resume(pod: &Pod, follows_requests: bool) -> Self {
        let is_started = pod.status.as_ref().is_some_and(|status| is_true(&status.conditions, RESIZE_IN_PROGRESS));
        let seen = pod.status.as_ref().and_then(|status| status.observed_generation);
        let needs_update = follows_requests && (is_started || (seen.is_some() && seen < pod.metadata.generation));
        Self { error: None, is_started, follows_requests, needs_update }
    }

    /// Returns the event.
    pub fn start(&mut self, pod: &Pod) -> Action {
        (self.error, self.is_started, self.needs_update) = (None, true, self.follows_requests);
        event(pod, "ResizeStarted", "started")
    }

    pub fn fail(&mut self, why: String) {
        (self.error, self.needs_update) = (Some(why), self.follows_requests);
    }

    /// The step that writes the files that follow requests, if it is due. It would hide that a starting sidecar still needs its restart.
    pub fn take_update(&mut self, pod: &Pod, observed: &Observed) -> Option<Step> {
        let stays = |found: &&ContainerStatus| {
            containers::find(pod, &found.metadata.name)
                .is_none_or(|one| resize::change(pod, &one.container, found) != resize::Change::Restart)
        };
        let running = observed.running().filter(stays).map(|found| (found.id.clone(), found.metadata.name.clone()));
        std::mem::take(&mut self.needs_update).then(|| Step::Resize { containers: running.collect() })
    }

    /// Returns the event if the resize has just completed.
    pub fn complete(&mut self, pod: &Pod, observed: &Observed) -> Option<Action> {
        if (!self.is_started && self.error.is_none()) || self.needs_update || resize::is_in_progress(pod, observed) {
            return None;
        }
        self.error = None;
        std::mem::take(&mut self.is_started).then(|| event(pod, "ResizeCompleted", "completed"))
    }
}

fn event(pod: &Pod, reason: &'static str, stage: &str) -> Action {
    Action::Record { container: None, kind: EventType::Normal, reason, message: resize::message(pod, stage, None) }
}
