//! What the actions of a pod's [`state`](super::state) do. Those that take long run beside the worker.

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::Backoff;
use coracle_common::pod::containers;
use coracle_host::events::EventType;
use coracle_host::tree;
use coracle_tasks::Task;
use coracle_volumes::certificates::Observer;
use coracle_volumes::{dra, pod_volumes};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::event::{Action, Outcome};
use super::state::PodState;
use super::{ActionEnd, Worker, replaced, set_aside};
use crate::lifecycle::plan::Step;
use crate::lifecycle::steps::{Ended, Run, Tools};
use crate::lifecycle::stop::{self, StopRequest};
use crate::lifecycle::turn;
use crate::manager::mirror;
use crate::metrics;
use crate::pod_span;
use crate::setup::{files, pod_logs};
use crate::status::report;

const SAVE_RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

impl Worker {
    /// Starts an action, or does it when it is quick. [`Action::Observe`] and [`Action::Finish`] are the loop's.
    pub(super) fn perform(&mut self, action: Action, state: &PodState) {
        let pod = state.pod();
        match action {
            Action::Observe | Action::Finish => {}
            Action::Run(steps) => self.run_steps(steps, state),
            Action::RefreshVolumes => self.refresh_volumes(state),
            Action::Stop(grace) => self.stop(grace, state),
            Action::TearDown => self.tear_down(pod),
            Action::Cancel => {
                if let Some((_, cancel)) = &self.action {
                    cancel.cancel();
                }
            }
            Action::Report(change) => self.report(state, *change),
            Action::Delete => {
                let (api, pod) = (self.context.api.clone(), pod.clone());
                self.deletion = Some(Box::pin(async move {
                    let path =
                        format!("/api/v1/namespaces/{}/pods/{}", containers::namespace(&pod), containers::name(&pod));
                    api.delete_now(&path, containers::uid(&pod)).await
                }));
            }
            Action::Save => self.save(state),
            Action::SaveReplaced(ids) => replaced::save(&self.context.pod_dir(pod), &ids),
            Action::Watch => {
                if pod.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Running"))
                    && self.context.volumes.lacks_views(containers::uid(pod))
                {
                    self.object_wake.notify_one();
                }
                let watched = pod_volumes::watched(pod);
                if pod_volumes::needs_first_refresh(pod) {
                    self.object_wake.notify_one();
                }
                self.context.watches.follow(containers::uid(pod), &watched, &self.object_wake);
            }
            Action::Record { container, kind, reason, message } => match container {
                Some(name) => self.context.recorder.container(pod, &name, kind, reason, message),
                None => self.context.recorder.pod(pod, kind, reason, message),
            },
        }
    }

    fn save(&mut self, state: &PodState) {
        let copy = Pod { status: Some((**state.status()).clone()), ..(**state.pod()).clone() };
        let Err(error) = files::save_durable(&self.context.volumes.pods_dir, &copy) else {
            (self.save_retry, self.save_at) = (None, None);
            return;
        };
        let retry = self.save_retry.get_or_insert_with(|| {
            tracing::warn!(%error, pod = containers::describe(&copy), "failed to write the cached copy of a pod; retrying");
            SAVE_RETRY
        });
        self.save_at = Some(tokio::time::Instant::now() + retry.delay());
    }

    /// The task goes on when the worker is dropped: what it does to the pod must not stop half way.
    fn start(
        &mut self,
        cancel: CancellationToken,
        work: impl Future<Output = ActionEnd> + Send + 'static,
        died: Outcome,
    ) {
        let pod = self.wanted.borrow().pod.clone();
        let (key, context, work) = (set_aside::key(&pod), self.context.clone(), coracle_tasks::boxed(work));
        // A pod that is set aside must still be able to end.
        let sets_up = matches!(died, Outcome::Steps { .. }) && pod.metadata.deletion_timestamp.is_none();
        let work = Box::pin(async move {
            if sets_up {
                set_aside::attempt(&context, &pod, work).await
            } else {
                Some(set_aside::drive(&pod, work).await)
            }
        });
        let task =
            coracle_tasks::spawn(async move { Task::PodOperation.contain_future(&key, work).await }.in_current_span());
        let action = async move { task.await.ok().flatten().flatten().unwrap_or((None, died)) };
        self.action = Some((Box::pin(action), cancel));
    }

    fn lend_tools(&mut self) -> Tools {
        let observer = Observer { wake: self.object_wake.clone(), recorder: self.context.recorder.clone() };
        self.tools.volumes.report_to(observer);
        std::mem::take(&mut self.tools)
    }

    fn run_steps(&mut self, steps: Vec<Step>, state: &PodState) {
        let cancel = CancellationToken::new();
        let run = Run {
            context: self.context.clone(),
            pod: state.pod().clone(),
            observed: state.observed().clone(),
            progress: self.progress.0.clone(),
            cancel: cancel.clone(),
        };
        let mut tools = self.lend_tools();
        // A pod that waits for its turn must not prevent the backups of the one that runs.
        let unpaused = (!turn::may_wait(state.pod(), &steps)).then(|| self.context.volumes.pauses.operate(state.pod()));
        let work = async move {
            let _unpaused = unpaused;
            let operation = if run.observed.sandboxes.is_empty() { "create" } else { "sync" };
            let begin = std::time::Instant::now();
            let ended = run.steps(steps, &mut tools).await;
            metrics::POD_WORKER.observe(&[operation], begin.elapsed());
            steps_end(tools, ended)
        };
        self.start(cancel, work, Outcome::Steps { ended: Ended::Failed, renew_at: None });
    }

    /// Files of ConfigMaps, Secrets, labels and tokens follow their sources.
    fn refresh_volumes(&mut self, state: &PodState) {
        let mut tools = self.lend_tools();
        let (context, pod, ips) = (self.context.clone(), state.pod().clone(), state.observed().ips().to_vec());
        let work = async move {
            let failures = tools.volumes.refresh(&context.volumes, &pod, &ips).await;
            for (volume, error) in &failures {
                let message = format!("MountVolume.SetUp failed for volume {volume:?} : {error}");
                context.recorder.pod(&pod, EventType::Warning, "FailedMount", message);
            }
            steps_end(tools, if failures.is_empty() { Ended::Complete } else { Ended::Failed })
        };
        self.start(CancellationToken::new(), work, Outcome::Steps { ended: Ended::Failed, renew_at: None });
    }

    fn stop(&mut self, grace: u64, state: &PodState) {
        let (context, pod, observed) = (self.context.clone(), state.pod().clone(), state.observed().clone());
        let cancel = CancellationToken::new();
        let cancelled = cancel.clone();
        let unpaused = context.volumes.pauses.operate(&pod);
        let work = async move {
            let _unpaused = unpaused;
            let request = StopRequest { context: &context, pod: &pod, observed: &observed, grace };
            let complete = tokio::select! {
                result = stop::pod(request) => result
                    .inspect_err(|error| tracing::warn!(%error, pod = containers::describe(&pod), "failed to stop a pod"))
                    .is_ok(),
                // What is left gets less time.
                () = cancelled.cancelled() => true,
            };
            (None, Outcome::Stopped(complete))
        };
        self.start(cancel, work, Outcome::Stopped(false));
    }

    fn tear_down(&mut self, pod: &Arc<Pod>) {
        let (context, uid, pod) = (self.context.clone(), containers::uid(pod).to_owned(), pod.clone());
        context.watches.forget(&uid);
        context.devices.release(&uid);
        context.volumes.keys.forget_tokens(&uid);
        // Returns the volumes' part of the namespace's memory share, and ends the renewal of certificates.
        self.tools.volumes = Default::default();
        let work = async move {
            let unprepared = Box::pin(dra::unprepare(&context.volumes, &uid)).await.inspect_err(|error| {
                let message = format!("Failed to unprepare dynamic resources: {error}");
                context.recorder.pod(&pod, EventType::Warning, "FailedUnprepareDynamicResources", message);
            });
            let result = context.volumes.tear_down(&uid).await;
            if let Err(error) = &result {
                tracing::warn!(%error, uid, "failed to tear down volumes");
                context.recorder.pod(&pod, EventType::Warning, "FailedUnmount", error.to_string());
            }
            (None, Outcome::TornDown(unprepared.is_ok() && result.is_ok()))
        };
        self.start(CancellationToken::new(), work, Outcome::TornDown(false));
    }

    fn report(&mut self, state: &PodState, (old, new): (PodStatus, PodStatus)) {
        let (api, pod) = (self.context.api.clone(), state.pod().clone());
        let (node, mirror) = (self.context.config.node_name.clone(), state.mirror().cloned());
        self.report = Some(Box::pin(async move {
            let answer = if containers::is_static(&pod) {
                mirror::show(&api, &node, &pod, mirror.as_deref(), &new).await.map(Some)
            } else {
                report::write(&api, &pod, &old, &new).await
            };
            answer.inspect_err(|error| {
                let pod = containers::describe(&pod);
                // Nobody else sees what the API refuses; what it did not answer is tried again.
                if error.is_no_answer() || error.is_not_found() || error.is_conflict() {
                    tracing::debug!(%error, pod, "failed to update the pod status");
                } else {
                    tracing::warn!(%error, pod, "the API server rejected a pod status");
                }
            })
        }));
    }

    /// The pod is gone: sandboxes, logs, folder.
    pub(super) async fn finish(&mut self, state: &PodState) {
        let pod = state.pod();
        for sandbox in &state.observed().sandboxes {
            if let Err(error) = self.context.runtime.remove_pod_sandbox(&sandbox.id).await
                && !error.is_not_found()
            {
                tracing::warn!(%error, sandbox = sandbox.id, "failed to remove a sandbox");
            }
        }
        let folder = self.context.pod_dir(pod);
        let (context, deleted, status) = (self.context.clone(), pod.clone(), state.status().clone());
        let removed = pod_span::spawn_blocking(move || {
            crate::deleted_pods::keep(&context, &deleted, &status);
            // The pod's folder knows its logs: it goes last.
            if let Err(error) = pod_logs::remove_all(&folder).and_then(|()| tree::remove(&folder))
                && error.kind() != std::io::ErrorKind::NotFound
            {
                tracing::warn!(%error, path = %folder.display(), "failed to remove the directories of a pod");
            }
        });
        let _ = removed.await;
        self.statuses.write().remove(containers::uid(pod));
        self.context.pod_changes.notify();
        set_aside::forget(pod);
    }
}

fn steps_end(tools: Tools, ended: Ended) -> ActionEnd {
    let renew_at = tools.volumes.renew_at();
    (Some(tools), Outcome::Steps { ended, renew_at })
}
