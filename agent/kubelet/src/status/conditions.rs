//! The pod conditions that the kubelet owns.

use coracle_apimachinery::conditions::{find as condition, is_true};
use coracle_common::pod::containers;
use k8s_openapi::api::core::v1::{Container, ContainerStatus as ApiStatus, PodCondition, PodStatus};

use super::Input;
use crate::lifecycle::{resize, restart_all};

/// Conditions the kubelet writes; all others belong to somebody else and are kept.
pub const OWNED: [&str; 6] =
    ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled", restart_all::CONDITION];

/// Conditions of the kubelet that exist only while they are true.
pub const TRANSIENT: [&str; 2] = [RESIZE_PENDING, RESIZE_IN_PROGRESS];
const RESIZE_PENDING: &str = "PodResizePending";
pub(crate) const RESIZE_IN_PROGRESS: &str = "PodResizeInProgress";
const DISRUPTION: &str = "DisruptionTarget";

#[derive(Default)]
struct Verdict {
    met: bool,
    reason: &'static str,
    message: String,
}

impl Verdict {
    fn met() -> Self {
        Self { met: true, ..Self::default() }
    }

    fn unmet(reason: &'static str, message: String) -> Self {
        Self { met: false, reason, message }
    }
}

/// Foreign conditions first, then the kubelet's own in upstream's order.
pub(crate) fn conditions(input: &Input<'_>, status: &PodStatus, restarts_all: bool) -> Vec<PodCondition> {
    let foreign = input.pod.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let mut all: Vec<_> = foreign.iter().filter(|other| !OWNED.contains(&other.type_.as_str())).cloned().collect();
    all.retain(|other| !TRANSIENT.contains(&other.type_.as_str()));
    if let Some(pending) = input.pending_resize {
        all.push(build(
            input,
            RESIZE_PENDING,
            Verdict { met: true, reason: pending.reason, message: pending.message.clone() },
        ));
    }
    if resize::is_in_progress(input.pod, input.observed) {
        let failed = |why: &str| Verdict { met: true, reason: "Error", message: why.to_owned() };
        all.push(build(input, RESIZE_IN_PROGRESS, input.resize_error.map_or_else(Verdict::met, failed)));
    }
    let containers_ready = containers_ready(input, status);
    let ready = ready(input, &all, &containers_ready);
    let own = [
        ("PodReadyToStartContainers", sandbox(input)),
        ("Initialized", initialized(input, status)),
        ("Ready", ready),
        ("ContainersReady", containers_ready),
        ("PodScheduled", Verdict::met()),
    ];
    for (kind, verdict) in own {
        let condition = build(input, kind, verdict);
        all.push(condition);
    }
    if restart_all::is_possible(input.pod) {
        let condition = build(input, restart_all::CONDITION, restarting(status, restarts_all));
        all.push(PodCondition { observed_generation: None, ..condition });
    }
    if let Some(message) = input.disruption {
        let verdict = Verdict { met: true, reason: "TerminationByKubelet", message: message.to_owned() };
        all.retain(|condition| condition.type_ != DISRUPTION);
        all.push(build(input, DISRUPTION, verdict));
    }
    all
}

fn build(input: &Input<'_>, kind: &str, verdict: Verdict) -> PodCondition {
    let status = if verdict.met { "True" } else { "False" };
    let old = condition(&input.old.conditions, kind)
        .or_else(|| input.pod.status.as_ref().and_then(|status| condition(&status.conditions, kind)));
    let since = old.filter(|old| old.status == status).and_then(|old| old.last_transition_time.clone());
    let some = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    PodCondition {
        type_: kind.to_owned(),
        status: status.to_owned(),
        reason: some(verdict.reason),
        message: some(&verdict.message),
        last_transition_time: since.or_else(|| Some(input.now.clone())),
        observed_generation: input.pod.metadata.generation,
        ..PodCondition::default()
    }
}

fn sandbox(input: &Input<'_>) -> Verdict {
    let message = match input.observed.sandbox_change(input.pod) {
        None => return Verdict::met(),
        Some(0) => "no pod sandbox exists",
        Some(_) if input.observed.ready_sandbox().is_none() => "pod sandbox is not ready",
        Some(_) => "pod sandbox has no IP address",
    };
    Verdict::unmet("PodSandboxNotReady", message.to_owned())
}

fn restarting(status: &PodStatus, restarts_all: bool) -> Verdict {
    match status.phase.as_deref() {
        Some("Succeeded") => Verdict::unmet("PodCompleted", String::new()),
        Some("Failed") => Verdict::unmet("PodFailed", String::new()),
        _ if restarts_all => {
            let message = "container exited with restart policy rule".to_owned();
            Verdict { met: true, reason: "RestartAllContainersStarted", message }
        }
        _ => Verdict::default(),
    }
}

fn find<'a>(list: Option<&'a Vec<ApiStatus>>, container: &Container) -> Option<&'a ApiStatus> {
    list?.iter().find(|status| status.name == container.name)
}

/// Names as Go prints a slice: `[a b]`.
fn list(names: &[&str]) -> String {
    format!("[{}]", names.join(" "))
}

fn explain(reason: &'static str, unknown: &[&str], unready: &[&str], word: &str) -> Option<Verdict> {
    let mut parts = Vec::new();
    if !unknown.is_empty() {
        parts.push(format!("containers with unknown status: {}", list(unknown)));
    }
    if !unready.is_empty() {
        parts.push(format!("containers with {word} status: {}", list(unready)));
    }
    (!parts.is_empty()).then(|| Verdict::unmet(reason, parts.join(", ")))
}

fn containers_ready(input: &Input<'_>, status: &PodStatus) -> Verdict {
    let mut unknown = Vec::new();
    let mut unready = Vec::new();
    let sidecars = containers::init_containers(input.pod)
        .iter()
        .filter(|container| containers::is_sidecar(container))
        .map(|container| (container, status.init_container_statuses.as_ref()));
    let regular =
        containers::spec(input.pod).containers.iter().map(|container| (container, status.container_statuses.as_ref()));
    for (container, list) in sidecars.chain(regular) {
        match find(list, container) {
            None => unknown.push(container.name.as_str()),
            Some(found) if !found.ready => unready.push(container.name.as_str()),
            Some(_) => {}
        }
    }
    // Such a pod has the phase Failed although nothing in it has failed.
    let mut all = status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
    let is_deleted_unstarted = input.pod.metadata.deletion_timestamp.is_some()
        && status.reason.is_none()
        && all.all(|one| one.container_id.is_none());
    match status.phase.as_deref() {
        Some("Succeeded") if unknown.is_empty() => Verdict::unmet("PodCompleted", String::new()),
        Some("Failed") if !is_deleted_unstarted => Verdict::unmet("PodFailed", String::new()),
        _ => explain("ContainersNotReady", &unknown, &unready, "unready").unwrap_or_else(Verdict::met),
    }
}

fn ready(input: &Input<'_>, foreign: &[PodCondition], containers_ready: &Verdict) -> Verdict {
    if !containers_ready.met {
        return Verdict::unmet(containers_ready.reason, containers_ready.message.clone());
    }
    let mut missing = Vec::new();
    for gate in containers::spec(input.pod).readiness_gates.iter().flatten() {
        let kind = &gate.condition_type;
        match foreign.iter().find(|condition| condition.type_ == *kind) {
            None => missing.push(format!("corresponding condition of pod readiness gate {kind:?} does not exist.")),
            Some(found) if found.status != "True" => {
                missing
                    .push(format!("the status of pod readiness gate {kind:?} is not \"True\", but {}", found.status));
            }
            Some(_) => {}
        }
    }
    if missing.is_empty() { Verdict::met() } else { Verdict::unmet("ReadinessGatesNotReady", missing.join(", ")) }
}

fn initialized(input: &Input<'_>, status: &PodStatus) -> Verdict {
    let mut unknown = Vec::new();
    let mut incomplete = Vec::new();
    for container in containers::init_containers(input.pod) {
        let Some(found) = find(status.init_container_statuses.as_ref(), container) else {
            unknown.push(container.name.as_str());
            continue;
        };
        let done = if containers::is_sidecar(container) { found.started == Some(true) } else { found.ready };
        if !done {
            incomplete.push(container.name.as_str());
        }
    }
    if status.phase.as_deref() == Some("Succeeded") && unknown.is_empty() {
        return Verdict { met: true, reason: "PodCompleted", message: String::new() };
    }
    let started = status.container_statuses.iter().flatten().any(|found| {
        let ran = |state: &Option<k8s_openapi::api::core::v1::ContainerState>| {
            state.as_ref().is_some_and(|state| state.running.is_some() || state.terminated.is_some())
        };
        ran(&found.state) || ran(&found.last_state)
    });
    // It stays true when the init containers run again.
    if started || is_true(&input.old.conditions, "Initialized") {
        return Verdict::met();
    }
    explain("ContainersNotInitialized", &unknown, &incomplete, "incomplete").unwrap_or_else(Verdict::met)
}
