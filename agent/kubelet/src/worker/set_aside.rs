//! The kubelet's part of [`quarantine`]: a pod that is set aside is left as it is, until it changes or has to end.

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::quarantine::{self, SetAside, Unfinished, Verdict, Work};
use coracle_common::pod::{containers, limits};
use coracle_host::events::EventType;
use coracle_tasks::budget::{self, Budget, Owner};
use coracle_tasks::workers;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Pod;

use super::{Wanted, Worker};
use crate::context::Context;
use crate::status;

const COMPONENT: &str = "kubelet";
/// Restarts of a worker after which its pod ends like one that is set aside.
const MAX_RESTARTS: u32 = 3;
/// An operation may change the owner of millions of files in a volume.
const OPERATION: Budget = Budget { cpu: Duration::from_secs(1800), ..Budget::OBJECT };

/// Names the pod in marks and findings.
pub(crate) fn key(pod: &Pod) -> String {
    format!("{}/{}", containers::namespace(pod), containers::name(pod))
}

fn work(key: &str) -> Work<'_> {
    Work { component: COMPONENT, key }
}

/// Whether the pod is set aside; the first time, an event reports it.
pub fn holds(context: &Context, pod: &Pod) -> bool {
    let version = || quarantine::version(&pod.metadata);
    let Verdict::SetAside(message) = work(&key(pod)).check(version) else { return false };
    report(context, pod, SetAside { message });
    true
}

/// Records the version of a suspect. It has to precede the work on that version, whose mark names it.
pub fn announce(context: &Context, pod: &Pod) {
    if pod.metadata.deletion_timestamp.is_none() {
        holds(context, pod);
    }
}

/// Marks the pod while `admit` executes. None: it exceeded its budget.
pub fn run(context: &Context, pod: &Pod, admit: impl FnOnce()) -> Option<()> {
    let key = key(pod);
    budget::count_unit();
    let outcome = work(&key).run(|| Budget::OBJECT.run(admit));
    outcome
        .map_err(|exceeded| report(context, pod, work(&key).overran(quarantine::version(&pod.metadata), exceeded)))
        .ok()
}

/// Runs an operation that sets the pod up, unless an earlier one has exceeded its budget.
pub(super) async fn attempt<T>(context: &Context, pod: &Pod, operation: BoxFuture<'_, T>) -> Option<T> {
    let (key, version) = (key(pod), || quarantine::version(&pod.metadata));
    // Otherwise the replicas of an expensive pod would occupy all threads.
    let Owner(owner) = Owner::new(containers::namespace(pod), COMPONENT);
    match work(&key).attempt_future(OPERATION, &version, workers::owned_by(owner, operation)).await {
        Ok(output) => return Some(output),
        Err(Unfinished::SetAside(set_aside)) => report(context, pod, set_aside),
        Err(Unfinished::Postponed) => {
            tracing::warn!(pod = key, "other work of the namespace holds the memory; retrying")
        }
    }
    None
}

fn report(context: &Context, pod: &Pod, SetAside { message }: SetAside) {
    if let Some(message) = message {
        context.recorder.pod(pod, EventType::Warning, quarantine::REASON, message);
    }
}

/// Marks the pod while `future` is polled.
pub fn drive<F: Future>(pod: &Pod, future: F) -> impl Future<Output = F::Output> + use<F> {
    let (key, future) = (key(pod), Box::pin(future));
    async move { work(&key).drive(future).await }
}

/// Nothing of the pod is left.
pub(super) fn forget(pod: &Pod) {
    work(&key(pod)).check(String::new);
}

impl Worker {
    /// Waits while the pod is set aside, and decides whether the worker may see all of it.
    pub(super) async fn wait_while_set_aside(&mut self, is_refused: bool) {
        loop {
            let wanted = self.wanted.borrow_and_update().clone().unpack();
            let pod = &wanted.pod;
            let has_ended = status::is_terminal(pod.status.as_ref().and_then(|status| status.phase.as_deref()));
            // Only a pod that will start no container is stripped. Its deletion is no change that releases it.
            if wanted.removed || pod.metadata.deletion_timestamp.is_some() {
                self.is_stripped = self.runs > MAX_RESTARTS
                    || quarantine::set_aside(COMPONENT).contains(&key(pod))
                    || limits::exceeded(pod).is_some();
                return;
            } else if !holds(&self.context, pod) {
                self.is_stripped = (is_refused || has_ended) && limits::exceeded(pod).is_some();
                return;
            }
            if !matches!(self.shutdown.run_until_cancelled(self.wanted.changed()).await, Some(Ok(()))) {
                return self.shutdown.cancelled().await;
            }
        }
    }

    /// The latest version of the pod, as far as this worker may see it.
    pub(super) fn read_wanted(&mut self) -> Wanted {
        let wanted = self.wanted.borrow_and_update().clone();
        self.packed = wanted.packed.clone().filter(|_| !self.is_stripped);
        let mut wanted = wanted.unpack();
        if self.is_stripped {
            wanted.pod = Arc::new(limits::stripped(&wanted.pod));
        }
        wanted
    }
}
