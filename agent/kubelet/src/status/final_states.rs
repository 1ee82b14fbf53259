//! The API refuses a status in which a terminated container runs again against its restart policy.
//!
//! Some do all the same: init containers in a new sandbox, and containers that the runtime has lost. Upstream's kubelet then
//! reports nothing of the pod. Here only the entry of that container stays as it is, until its new run has ended too.

use std::borrow::Cow;

use coracle_common::pod::containers::{self, ContainerKind};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodStatus};

use super::container_status::{container_id, waiting};
use super::{is_terminal, is_terminated};
use crate::lifecycle::restart_all;

fn entries(status: &PodStatus) -> impl Iterator<Item = &ContainerStatus> {
    let lists = [&status.init_container_statuses, &status.container_statuses, &status.ephemeral_container_statuses];
    lists.into_iter().flatten().flatten()
}

fn entries_mut(status: &mut PodStatus) -> impl Iterator<Item = &mut ContainerStatus> {
    let lists =
        [&mut status.init_container_statuses, &mut status.container_statuses, &mut status.ephemeral_container_statuses];
    lists.into_iter().flatten().flatten()
}

fn is_final(pod: &Pod, entry: &ContainerStatus) -> bool {
    let Some(ended) = entry.state.as_ref().and_then(|state| state.terminated.as_ref()) else { return false };
    let Some(found) = containers::find(pod, &entry.name) else { return false };
    // The API applies the rule for regular containers to init containers too.
    let restarts = containers::restarts_after_exit(pod, ContainerKind::Regular, &found.container, ended.exit_code);
    found.kind == ContainerKind::Ephemeral || !(restarts || restart_all::is_possible(pod))
}

/// `computed` as the API accepts it after `shown`. The containers with the ids `replaced` were killed to be started again, so
/// they are waiting: their end must not become final.
pub fn keep<'a>(pod: &Pod, shown: &PodStatus, computed: &'a PodStatus, replaced: &[String]) -> Cow<'a, PodStatus> {
    let mut status = Cow::Borrowed(computed);
    if !replaced.is_empty() && !is_terminal(computed.phase.as_deref()) {
        for entry in entries_mut(status.to_mut()) {
            if replaced.iter().any(|id| id == container_id(entry)) && is_final(pod, entry) {
                entry.last_state = entry.state.replace(waiting("ContainerCreating", ""));
            }
        }
    }
    for ended in entries(shown).filter(|entry| is_terminated(entry)) {
        let is_revived = |entry: &ContainerStatus| entry.name == ended.name && !is_terminated(entry);
        if entries(&status).any(is_revived) && is_final(pod, ended) {
            entries_mut(status.to_mut()).filter(|entry| is_revived(entry)).for_each(|entry| entry.clone_from(ended));
        }
    }
    status
}
