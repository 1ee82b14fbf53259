//! Without the API, nothing replaces a pod that was evicted for disk space. It is stopped and loses its files, but fails only when
//! the API responds. If the disk has room before that, the pod starts again as its own replacement.

use std::sync::Arc;
use std::time::Duration;

use coracle_common::pod::containers;
use k8s_openapi::api::core::v1::Pod;
use tokio::time::sleep;

use super::{Worker, observe, set_aside};
use crate::context::Context;
use crate::eviction::pod_files::PodFiles;
use crate::eviction::{GRACE, record};
use crate::lifecycle::steps::Tools;
use crate::lifecycle::stop::{self, StopRequest};
use crate::status;

/// Long enough for a new process to measure the disk and to reach the API.
const RESTART_DELAY: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl Worker {
    /// Whether the pod has such an eviction. One that runs to completion must not run twice.
    pub(super) fn awaits_replacement(&self) -> bool {
        let wanted = self.wanted.borrow().clone();
        let pod = &wanted.pod;
        record::read(&self.context.pod_dir(pod)).is_some()
            && containers::restart_policy(pod) == "Always"
            && !self.context.fence.lists(containers::uid(pod))
            && !wanted.removed
            && pod.metadata.deletion_timestamp.is_none()
            && !status::is_terminal(pod.status.as_ref().and_then(|status| status.phase.as_deref()))
            && !set_aside::holds(&self.context, pod)
    }

    /// Returns when the API responds, the eviction is withdrawn, or the agent stops.
    pub(super) async fn wait_for_api_or_room(&mut self) {
        let (context, pod) = (self.context.clone(), self.wanted.borrow().pod.clone());
        release(&context, &pod).await;
        self.statuses.write().remove(containers::uid(&pod));
        context.pod_changes.notify();
        self.tools = Tools::default();
        tokio::select! {
            () = self.shutdown.cancelled() => {}
            () = api_responds(&context) => {}
            () = withdraw_when_there_is_room(&context, &pod) => {}
        }
        // The record stands for them.
        while self.failures.1.try_recv().is_ok() {}
    }
}

/// Stops the pod and deletes its ephemeral files.
async fn release(context: &Arc<Context>, pod: &Pod) {
    let Some(observed) = observe(context, pod).await else { return };
    if let Err(error) = stop::pod(StopRequest { context, pod, observed: &observed, grace: GRACE }).await {
        return tracing::warn!(%error, pod = containers::describe(pod), "failed to stop a pod");
    }
    let (data_dir, uid) = (context.config.data_dir.clone(), containers::uid(pod).to_owned());
    let _ = coracle_tasks::spawn_blocking(move || PodFiles::read(&data_dir).free(&[], &[uid])).await;
}

async fn api_responds(context: &Context) {
    let path = format!("/api/v1/nodes/{}", context.config.node_name);
    while context.config.contact.is_alone() || context.api.get_bytes(&path).await.is_err_and(|e| e.is_no_answer()) {
        sleep(RETRY_DELAY).await;
    }
}

async fn withdraw_when_there_is_room(context: &Context, pod: &Pod) {
    sleep(RESTART_DELAY).await;
    let is_due = || context.config.contact.is_alone() && !context.pressure.borrow().disk;
    while !is_due() || record::remove(&context.pod_dir(pod)).is_err() {
        sleep(RETRY_DELAY).await;
    }
    tracing::info!(
        pod = containers::describe(pod),
        "restarting an evicted pod, which nothing replaces without the API"
    );
}
