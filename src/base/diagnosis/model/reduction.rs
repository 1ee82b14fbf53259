//! Removes from a pod what no rule reads in its state. That leaves replicas equal, so that they can share their parts.

use std::collections::HashSet;
use std::mem::take;

use super::pod::{Container, ContainerStatus, Pod, PodSpec, PodStatus, SANDBOX_READY, Volume};
use super::pool::Shared;
use super::{Condition, List, Object, Text, Time, condition, retain};
use crate::rules::OVERDUE;

impl Pod {
    /// `now` is in seconds since 1970.
    pub(crate) fn new(decoded: Object<PodSpec, PodStatus>, now: i64) -> Pod {
        let Object { metadata, mut spec, mut status, .. } = decoded;
        let node_name = take(&mut spec.decoded_node_name);
        let address = take(&mut status.decoded_address);
        let starts = status.all_containers().filter_map(|it| Some(it.state.running.as_ref()?.started_at));
        let last_start = starts.max().unwrap_or_default();
        reduce_spec(&mut spec, &status);
        reduce_status(&mut status);
        if &*status.phase == "Succeeded" {
            // It can only hold up the deletion of its claims.
            retain(&mut spec.volumes, is_claim);
            spec = PodSpec { volumes: spec.volumes, ..PodSpec::default() };
            status = PodStatus { phase: status.phase, ..PodStatus::default() };
        } else if is_ready(&status) {
            reduce_ready(&mut status, &spec, now);
        }
        Pod { metadata, node_name, address, last_start, spec: Shared::new(spec), status: Shared::new(status) }
    }

    /// Whether a rule may read its events.
    pub(crate) fn needs_events(&self) -> bool {
        let is_steady = is_ready(&self.status) && self.status.all_containers().all(is_in_first_run);
        self.metadata.is_deleted() || (self.is_active() && !is_steady && !self.node_name.is_empty())
    }
}

fn is_ready(status: &PodStatus) -> bool {
    &*status.phase == "Running" && condition(&status.conditions, "Ready", true).is_some()
}

fn is_in_first_run(status: &ContainerStatus) -> bool {
    status.state.running.is_some() && status.last_state.terminated.is_none()
}

fn is_claim(volume: &Volume) -> bool {
    volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some()
}

fn reduce_spec(spec: &mut PodSpec, status: &PodStatus) {
    let lists = [&mut spec.init_containers, &mut spec.containers].into_iter().filter_map(Shared::get_mut);
    for Container { env, .. } in lists.flat_map(|list| list.iter_mut()) {
        retain(env, |it| it.value_from.as_ref().is_some_and(|from| from.secret.is_some() || from.config_map.is_some()));
    }
    retain(&mut spec.volumes, |it| {
        is_claim(it) || it.secret.is_some() || it.config_map.is_some() || it.projected.is_some()
    });
    // The volume of the ServiceAccount's token has another name in each pod.
    for volume in spec.volumes.iter_mut().filter(|volume| volume.ephemeral.is_none()) {
        volume.name = Text::default();
    }
    if !spec.unmet_gates.is_empty() {
        let met: HashSet<&str> =
            status.conditions.iter().filter(|it| &*it.status == "True").map(|it| &*it.kind).collect();
        retain(&mut spec.unmet_gates, |gate| !met.contains(&*gate.condition_type));
    }
}

fn reduce_status(status: &mut PodStatus) {
    if &*status.phase == "Failed" {
        status.failed_at = status.conditions.iter().map(|it| it.last_transition_time).max();
    }
    let first = |kind: &str| status.conditions.iter_mut().find(|it| &*it.kind == kind).map(take);
    let mut kept: List<Condition> = ["Ready", "PodScheduled", SANDBOX_READY].into_iter().filter_map(first).collect();
    // The rules need the reason why the scheduler has refused a pod, but not the time.
    for refusal in kept.iter_mut().filter(|it| &*it.kind == "PodScheduled" && &*it.status == "False") {
        refusal.last_transition_time = Time::default();
    }
    status.conditions = kept;
}

fn reduce_ready(status: &mut PodStatus, spec: &PodSpec, now: i64) {
    let sidecars = spec.init_containers.iter().filter(|it| &*it.restart_policy == "Always");
    let sidecars: HashSet<&str> = sidecars.map(|it| &*it.name).collect();
    retain(&mut status.init_container_statuses, |it| {
        sidecars.contains(&*it.name) || it.state.terminated.as_ref().is_none_or(|end| end.exit_code != 0)
    });
    let runtime = status.container_statuses.first().map(|it| it.runtime);
    if !status.all_containers().all(|it| is_in_first_run(it) && Some(it.runtime) == runtime) {
        return;
    }
    retain(&mut status.conditions, |it| &*it.kind == "Ready");
    // No rule distinguishes longer times of readiness.
    for ready in status.conditions.iter_mut().filter(|it| it.last_transition_time.is_set()) {
        ready.last_transition_time = ready.last_transition_time.max(Time(now - OVERDUE - 1));
    }
    let containers = status.init_container_statuses.iter_mut().chain(status.container_statuses.iter_mut());
    for running in containers.filter_map(|it| it.state.running.as_mut()) {
        running.started_at = Time::default();
    }
}
