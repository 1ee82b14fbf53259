//! `status.containerStatuses[]`: what was observed of each container, and what it was before.

use coracle_common::pod::containers::{self, ContainerKind};
use coracle_runtime::{ContainerState, ContainerStatus, labels};
use k8s_openapi::api::core::v1 as api;
use k8s_openapi::api::core::v1::{
    Container, ContainerState as ApiState, ContainerStateRunning, ContainerStateTerminated, ContainerStateWaiting,
    ContainerStatus as ApiStatus, Pod, VolumeMountStatus,
};

use super::resources;
use crate::lifecycle::image_pull;
use crate::lifecycle::observed::{Observed, ProbeKind, ProbeResults, WaitReasons, api_time};
use crate::lifecycle::restart_all;

/// The name of the node's runtime, if it is an external one.
pub static RUNTIME_NAME: std::sync::OnceLock<String> = std::sync::OnceLock::new();

/// A container's id as the API shows it: after the name of its runtime, by which collectors of logs and metrics find it.
fn api_id(container: &ContainerStatus) -> String {
    let prefix = RUNTIME_NAME.get().or(container.annotations.get(labels::ID_PREFIX));
    format!("{}://{}", prefix.map_or("coracle", String::as_str), container.id)
}

/// The runtime's part of an id in the API, whatever its prefix is.
pub fn runtime_id(id: &str) -> Option<&str> {
    id.split_once("://").map(|(_, id)| id)
}
/// Exit code of what was lost.
const LOST_EXIT_CODE: i32 = 137;
const LOST_REASON: &str = "ContainerStatusUnknown";

/// Bytes of termination messages in one pod's status, divided evenly among its containers.
const POD_MESSAGE_BYTES: usize = 12 << 10;

/// Everything the statuses of one list of containers follow from.
pub(crate) struct Input<'a> {
    pub pod: &'a Pod,
    pub observed: &'a Observed,
    pub probes: &'a ProbeResults,
    pub waiting: &'a WaitReasons,
    pub replaced: &'a [String],
    /// A container that is gone was removed for a restart of all.
    pub may_restart_all: bool,
}

/// The statuses of `list`, in the order of the API: init containers as specified, the others by name.
pub(crate) fn statuses<'a>(
    input: &Input<'_>,
    kinds: impl Iterator<Item = (ContainerKind, &'a Container)>,
    old: &[ApiStatus],
) -> Vec<ApiStatus> {
    let share = POD_MESSAGE_BYTES / containers::containers(input.pod).len().max(1);
    let one = |(kind, container): (ContainerKind, &Container)| {
        let mut status = status(input, kind, container, old.iter().find(|s| s.name == container.name));
        let states = [&mut status.state, &mut status.last_state].into_iter().flatten();
        for message in states.filter_map(|state| state.terminated.as_mut()?.message.as_mut()) {
            message.truncate(message.floor_char_boundary(share));
        }
        status
    };
    kinds.map(one).collect()
}

fn status(input: &Input<'_>, kind: ContainerKind, container: &Container, old: Option<&ApiStatus>) -> ApiStatus {
    let mut all = input.observed.of(&container.name);
    let mut status = match all.next() {
        Some(newest) => {
            let mut status = convert(newest, container, old);
            status.last_state = Some(match all.next() {
                Some(previous) => convert(previous, container, None).state.unwrap_or_default(),
                None => old.and_then(|old| carried_last_state(old, newest)).unwrap_or_default(),
            });
            status
        }
        None => missing(input, kind, container, old),
    };
    apply_waiting(input, kind, container, &mut status);
    status.started = Some(started(input, kind, container, &status, old));
    status.ready = ready(input, kind, container, &status, old);
    status
}

/// What the API knew of the container before this one, when the runtime has forgotten it.
fn carried_last_state(old: &ApiStatus, newest: &ContainerStatus) -> Option<ApiState> {
    let same = old.container_id.as_deref().and_then(runtime_id) == Some(newest.id.as_str());
    if same {
        return old.last_state.clone();
    }
    [&old.state, &old.last_state].into_iter().flatten().find(|state| state.terminated.is_some()).cloned()
}

/// A container the runtime does not know: not made yet, or lost.
fn missing(input: &Input<'_>, kind: ContainerKind, container: &Container, old: Option<&ApiStatus>) -> ApiStatus {
    let initializing = !containers::init_containers(input.pod).is_empty();
    let reason = if initializing { "PodInitializing" } else { "ContainerCreating" };
    let mut status = ApiStatus {
        name: container.name.clone(),
        image: container.image.clone().unwrap_or_default(),
        state: Some(waiting(reason, "")),
        last_state: Some(ApiState::default()),
        volume_mounts: mounts(container),
        ..ApiStatus::default()
    };
    let state = old.and_then(|old| old.state.as_ref());
    let was_running = state.is_some_and(|state| state.running.is_some());
    let has_ended = state.is_some_and(|state| state.terminated.is_some());
    let is_passed = kind == ContainerKind::Init && is_initialized(input);
    if let Some(old) = old {
        status.restart_count = old.restart_count;
        status.last_state.clone_from(&old.last_state);
    }
    if input.may_restart_all && kind != ContainerKind::Ephemeral && !is_passed && (was_running || has_ended) {
        let message = "The container is removed because RestartAllContainers in place";
        status.state = Some(waiting(restart_all::REASON, message));
        status.last_state = Some(presumed_end(LOST_EXIT_CODE, restart_all::REASON, message));
        status.restart_count = status.restart_count.saturating_add(1);
    } else if let Some(old) = old.filter(|_| has_ended) {
        return old.clone();
    } else if is_passed {
        let message = "Unable to get init container status from container runtime and pod has been initialized, treat it as exited normally";
        status.state = Some(presumed_end(0, "Completed", message));
    } else if was_running && status.last_state.as_ref().is_none_or(|state| state.terminated.is_none()) {
        let message = "The container could not be located when the pod was deleted.  The container used to be Running";
        status.last_state = Some(lost(message));
        if input.pod.metadata.deletion_timestamp.is_none() {
            status.restart_count += 1;
        }
    }
    status
}

/// Whether a regular container runs, which it does only after all init containers have completed.
fn is_initialized(input: &Input<'_>) -> bool {
    let runs = |container: &Container| {
        input.observed.latest(&container.name).is_some_and(|found| found.state == ContainerState::Running)
    };
    containers::spec(input.pod).containers.iter().any(runs)
}

fn lost(message: &str) -> ApiState {
    presumed_end(LOST_EXIT_CODE, LOST_REASON, message)
}

/// An end that the runtime has not reported.
fn presumed_end(exit_code: i32, reason: &str, message: &str) -> ApiState {
    ApiState {
        terminated: Some(ContainerStateTerminated {
            exit_code,
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            ..ContainerStateTerminated::default()
        }),
        ..ApiState::default()
    }
}

pub(super) fn waiting(reason: &str, message: &str) -> ApiState {
    let some = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    ApiState {
        waiting: Some(ContainerStateWaiting { reason: some(reason), message: some(message) }),
        ..ApiState::default()
    }
}

fn convert(found: &ContainerStatus, container: &Container, old: Option<&ApiStatus>) -> ApiStatus {
    let id = api_id(found);
    let count = i32::try_from(found.metadata.attempt).unwrap_or(i32::MAX);
    let mut restart_count = old.map_or(count, |old| count.max(old.restart_count));
    let mut state = ApiState::default();
    match found.state {
        ContainerState::Running => {
            state.running = Some(ContainerStateRunning { started_at: found.started_at.map(api_time) });
        }
        ContainerState::Exited => state.terminated = Some(terminated(found, &id)),
        ContainerState::Unknown if old.and_then(|old| old.state.as_ref()).is_some_and(|old| old.running.is_some()) => {
            state = lost("The container could not be located when the pod was terminated");
            restart_count = old.map_or(count, |old| old.restart_count + 1);
        }
        ContainerState::Created | ContainerState::Unknown => state.waiting = Some(ContainerStateWaiting::default()),
    }
    // An image can name a group for which the API would refuse the whole status.
    let is_valid = |group: &u32| i32::try_from(*group).is_ok();
    let user = found.user.as_ref().filter(|user| is_valid(&user.gid) && user.supplemental_groups.iter().all(is_valid));
    ApiStatus {
        name: container.name.clone(),
        restart_count,
        image: if found.image.is_empty() { container.image.clone().unwrap_or_default() } else { found.image.clone() },
        image_id: found.annotations.get(image_pull::IMAGE_REF).unwrap_or(&found.image_ref).clone(),
        container_id: Some(id),
        state: Some(state),
        volume_mounts: mounts(container),
        resources: container.resources.as_ref().map(|wanted| resources::of_container(wanted, found)),
        allocated_resources: container.resources.as_ref().and_then(|resources| resources.requests.clone()),
        user: user.map(|user| api::ContainerUser {
            linux: Some(api::LinuxContainerUser {
                uid: i64::from(user.uid),
                gid: i64::from(user.gid),
                supplemental_groups: Some(sorted(&user.supplemental_groups)),
            }),
        }),
        ..ApiStatus::default()
    }
}

fn sorted(groups: &[u32]) -> Vec<i64> {
    let mut groups: Vec<i64> = groups.iter().copied().map(i64::from).collect();
    groups.sort_unstable();
    groups
}

fn terminated(found: &ContainerStatus, id: &str) -> ContainerStateTerminated {
    let some = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    ContainerStateTerminated {
        exit_code: found.exit_code,
        // The API shows the signal only for runtimes that don't fold it into the exit code.
        signal: None,
        reason: some(&found.reason),
        message: some(&found.message),
        started_at: Some(found.started_at.map_or_else(|| api_time(std::time::UNIX_EPOCH), api_time)),
        finished_at: Some(found.finished_at.map_or_else(|| api_time(std::time::UNIX_EPOCH), api_time)),
        container_id: Some(id.to_owned()),
    }
}

fn mounts(container: &Container) -> Option<Vec<VolumeMountStatus>> {
    let mounts: Vec<_> = container
        .volume_mounts
        .iter()
        .flatten()
        .map(|mount| VolumeMountStatus {
            name: mount.name.clone(),
            mount_path: mount.mount_path.clone(),
            read_only: mount.read_only.filter(|read_only| *read_only),
            recursive_read_only: (mount.read_only == Some(true)).then(|| {
                let wanted = matches!(mount.recursive_read_only.as_deref(), Some("Enabled" | "IfPossible"));
                if wanted { "Enabled" } else { "Disabled" }.to_owned()
            }),
            volume_status: None,
        })
        .collect();
    (!mounts.is_empty()).then_some(mounts)
}

/// A container that will be started again is waiting, and what it was is its last state.
fn apply_waiting(input: &Input<'_>, kind: ContainerKind, container: &Container, status: &mut ApiStatus) {
    let Some(reason) = input.waiting.get(&container.name) else { return };
    if input.pod.metadata.deletion_timestamp.is_some() {
        return;
    }
    let restarts = match input.observed.latest(&container.name) {
        None => true,
        Some(found) => match found.state {
            ContainerState::Running => false,
            ContainerState::Exited if input.replaced.contains(&found.id) => true,
            ContainerState::Exited => containers::restarts_after_exit(input.pod, kind, container, found.exit_code),
            ContainerState::Created | ContainerState::Unknown => true,
        },
    };
    if !restarts {
        return;
    }
    if let Some(state) = status.state.take().filter(|state| state.terminated.is_some()) {
        status.last_state = Some(state);
    }
    status.state = Some(waiting(&reason.reason, &reason.message));
}

fn started(
    input: &Input<'_>,
    _: ContainerKind,
    container: &Container,
    status: &ApiStatus,
    old: Option<&ApiStatus>,
) -> bool {
    if status.state.as_ref().is_none_or(|state| state.running.is_none()) {
        return false;
    }
    if container.startup_probe.is_none() {
        return true;
    }
    let id = container_id(status);
    match input.probes.get(id, ProbeKind::Startup) {
        Some(success) => success,
        // An agent that has just started believes what it reported before.
        None => same_container(status, old).is_some_and(|old| old.started == Some(true)),
    }
}

fn ready(
    input: &Input<'_>,
    kind: ContainerKind,
    container: &Container,
    status: &ApiStatus,
    old: Option<&ApiStatus>,
) -> bool {
    let state = status.state.as_ref();
    match kind {
        ContainerKind::Init => {
            return state.and_then(|state| state.terminated.as_ref()).is_some_and(|ended| ended.exit_code == 0)
                && input.replaced.iter().all(|id| id != container_id(status));
        }
        ContainerKind::Ephemeral => return false,
        ContainerKind::Sidecar | ContainerKind::Regular => {}
    }
    if status.started != Some(true) || state.is_none_or(|state| state.running.is_none()) {
        return false;
    }
    if container.readiness_probe.is_none() {
        return true;
    }
    match input.probes.get(container_id(status), ProbeKind::Readiness) {
        Some(success) => success,
        None => same_container(status, old).is_some_and(|old| old.ready),
    }
}

pub(super) fn container_id(status: &ApiStatus) -> &str {
    status.container_id.as_deref().and_then(runtime_id).unwrap_or_default()
}

fn same_container<'a>(status: &ApiStatus, old: Option<&'a ApiStatus>) -> Option<&'a ApiStatus> {
    old.filter(|old| container_id(old) == container_id(status))
}

/// The pod has stopped for good: whatever has no end gets one.
pub(crate) fn terminate(statuses: &mut [ApiStatus]) {
    for status in statuses {
        if status.state.as_ref().is_none_or(|state| state.terminated.is_none()) {
            status.state = Some(lost("The container could not be located when the pod was terminated"));
            status.ready = false;
            status.started = Some(false);
        }
    }
}
