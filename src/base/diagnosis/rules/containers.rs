//! Containers that cannot be created, or keep ending.

use coracle_apimachinery::quantity::Quantity;
use coracle_apimachinery::turns;
use coracle_common::findings::Code;

use super::pods::{Subject, first_problem};
use super::probes::FailingProbe;
use super::{STUCK, detail, duration, images};
use crate::faults::Fault;
use crate::model::condition;
use crate::model::other::Event;
use crate::model::pod::{Container, ContainerStatus, Pod, Probe, Runtime, SANDBOX_READY, Terminated, Waiting};

/// Seconds of a run after which the kubelet forgets earlier crashes.
const STABLE_RUN: i64 = 600;
/// Seconds for which a container that runs again is reported for having run out of memory.
const OOM_SHOWN: i64 = 3600;
/// Seconds that a probe's restart may lie before the end of the container: its grace period.
const KILL_DELAY: i64 = 120;

pub(super) fn examine<'a>(subject: &Subject<'_, 'a>) -> Option<Fault<'a>> {
    let faults = subject.pod.containers().filter_map(|(container, status)| {
        let waiting = status.state.waiting.as_deref().and_then(|waiting| not_created(subject, container, waiting));
        let fault = waiting.or_else(|| crashing(subject, container, status))?;
        let is_of_start = matches!(fault.code, Code::ContainerCannotStart | Code::OutOfMemory);
        Some(is_of_start.then(|| tiny_limit(subject, container)).flatten().unwrap_or(fault))
    });
    first_problem(faults)
}

/// No container starts with less than a MiB, and the errors that result do not name the limit.
fn tiny_limit<'a>(subject: &Subject<'_, 'a>, container: &Container) -> Option<Fault<'a>> {
    let limit = container.resources.limits.memory.as_deref()?;
    (Quantity::parse(limit).ok()?.value() < 1 << 20).then(|| {
        let what =
            format!("does not start: the memory limit {limit} of container {} is less than a MiB", container.name);
        subject.to_edit(
            Code::ContainerConfigInvalid,
            what,
            "write it with the unit Mi or Gi; m is a thousandth of a byte",
        )
    })
}

fn not_created<'a>(subject: &Subject<'_, 'a>, container: &Container, waiting: &Waiting) -> Option<Fault<'a>> {
    let (name, Waiting { reason, message }) = (&container.name, waiting);
    let what = format!("does not start: container {name}: {reason}{}", subject.message(message));
    match &**reason {
        "" | "ContainerCreating" | "PodInitializing" | "CrashLoopBackOff" => None,
        turns::WAITING => {
            let is_paused = subject.cluster.workloads.get(&subject.owner).is_some_and(|it| it.spec.paused);
            (subject.cluster.age(&subject.pod.metadata) > STUCK).then(|| match is_paused {
                true => {
                    let fault =
                        subject.fault(Code::RolloutPaused, "is paused, so its new pod waits for the old one", "");
                    fault.command(subject.owner.command("rollout resume", "")).advice_if(true)
                }
                false => {
                    subject.fault(Code::PodNotStarting, what, "find out why that pod has not stopped, or delete it")
                }
            })
        }
        reason if reason.contains("Image") || reason == "RegistryUnavailable" => {
            Some(images::unavailable(subject, container, waiting))
        }
        "CreateContainerConfigError" => {
            subject.missing_key(message).or_else(|| subject.missing_source(true)).or_else(|| {
                let remedy = match message.contains("runAsNonRoot") || message.contains("non-root") {
                    true => "set securityContext.runAsUser to a number other than 0, or remove runAsNonRoot",
                    false => "correct that setting of the container",
                };
                Some(subject.to_edit(Code::ContainerConfigInvalid, what, remedy))
            })
        }
        "PostStartHookError" => {
            // The message has the hook's command and output.
            let what =
                format!("does not start: the postStart hook of container {name} fails{}", subject.output(message));
            Some(subject.to_edit(Code::ContainerCannotStart, what, "correct that hook"))
        }
        _ if let Some(remedy) = profile_remedy(message, &subject.pod.node_name) => {
            Some(subject.fault(Code::ContainerCannotStart, what, remedy))
        }
        _ => Some(cannot_start(subject, what, message)),
    }
}

fn cannot_start<'a>(subject: &Subject<'_, 'a>, what: String, message: &str) -> Fault<'a> {
    let remedy = images::format_remedy(subject, message);
    subject.to_edit(
        Code::ContainerCannotStart,
        what,
        remedy.as_deref().unwrap_or("correct its command, image or mounts"),
    )
}

/// The remedy if the node lacks a profile of type Localhost. The built-in runtime and containerd use the same words for that.
fn profile_remedy(message: &str, node: &str) -> Option<String> {
    let action = if message.contains("apparmor profile not found") {
        format!("load that AppArmor profile on the node {node} (`apparmor_parser -r FILE`)")
    } else if message.contains("cannot load seccomp profile") {
        format!("put a valid seccomp profile at that path on the node {node}")
    } else {
        return None;
    };
    Some(format!("{action}, and the container starts by itself; if the name is wrong, correct localhostProfile"))
}

/// Between two back-offs a crashing container is running or has just ended, and the fault must last through these states.
fn crashing<'a>(subject: &Subject<'_, 'a>, container: &Container, status: &ContainerStatus) -> Option<Fault<'a>> {
    let Subject { cluster, pod, .. } = *subject;
    let (name, restarts) = (&*container.name, status.restart_count);
    let is_backing_off = status.state.waiting.as_ref().is_some_and(|waiting| &*waiting.reason == "CrashLoopBackOff");
    let Some(end) = status.state.terminated.as_deref().or(status.last_state.terminated.as_deref()) else {
        let fault = || {
            subject.fault(Code::CrashLoop, format!("keeps crashing: container {name}"), "correct what its log reports")
        };
        return is_backing_off.then(|| fault().command(subject.logs(name, true)));
    };
    let is_repeated =
        &*container.restart_policy == "Always" || (!pod.is_init(container) && &*pod.spec.restart_policy == "Always");
    let is_over = status.state.terminated.is_some()
        && !is_repeated
        && (end.exit_code == 0 || &*pod.spec.restart_policy == "Never");
    // A reboot ends a container in this way.
    if is_over || (end.reason.ends_with("Unknown") && !is_backing_off) {
        return None;
    }
    let last_run = if end.started_at.is_set() { end.finished_at.0 - end.started_at.0 } else { 0 };
    let is_looping = is_backing_off
        || match &status.state.running {
            Some(_) if was_stopped(pod, status, end) => false,
            Some(run) => restarts >= 2 && last_run < STABLE_RUN && cluster.since(run.started_at) < last_run * 3 / 2 + 5,
            None => restarts >= 1 && last_run < STABLE_RUN,
        };
    if &*end.reason == "OOMKilled" && (is_looping || cluster.since(end.finished_at) < OOM_SHOWN) {
        let (what, remedy) = out_of_memory(container);
        let what = format!("{}: {what}", if is_looping { "keeps crashing" } else { "was restarted" });
        return Some(
            subject
                .to_edit(Code::OutOfMemory, what, remedy)
                .advice_if(!is_looping && (restarts < 3 || last_run > OOM_SHOWN)),
        );
    }
    is_looping.then(|| looping(subject, container, status, end))
}

/// Whether the previous run ended with its sandbox or under another runtime, as in a migration from k3s. A crash keeps both.
fn was_stopped(pod: &Pod, status: &ContainerStatus, end: &Terminated) -> bool {
    let sandbox = condition(&pod.status.conditions, SANDBOX_READY, true);
    let has_new_sandbox =
        end.finished_at.is_set() && sandbox.is_some_and(|it| it.last_transition_time >= end.finished_at);
    has_new_sandbox || (end.runtime != Runtime::Other && end.runtime != status.runtime)
}

fn looping<'a>(
    subject: &Subject<'_, 'a>,
    container: &Container,
    status: &ContainerStatus,
    end: &Terminated,
) -> Fault<'a> {
    let name = &*container.name;
    if matches!(&*end.reason, "StartError" | "ContainerCannotRun") {
        let what = format!("does not start: container {name}: {}{}", end.reason, subject.message(&end.message));
        return cannot_start(subject, what, &end.message);
    }
    // Events are thinned out, so that of the latest restart may be missing. With these codes programs end on a signal.
    let earliest = if matches!(end.exit_code, 0 | 2 | 137 | 143) { 0 } else { end.started_at.0 };
    let is_recent = |event: &&Event| (earliest..end.finished_at.0 + KILL_DELAY).contains(&event.time().0);
    for event in events_of(subject, name).filter(is_recent) {
        if &*event.reason == "FailedPostStartHook" {
            let what = format!("does not start: container {name}: PostStartHookError: its postStart hook fails");
            return subject.to_edit(Code::ContainerCannotStart, what, "correct its postStart hook");
        }
        for (probe, title, remedy) in [
            (
                "liveness",
                "Liveness",
                "correct the probe's port, path or timeout, or add a startup probe if the program starts slowly",
            ),
            ("startup", "Startup", "correct the probe's port or path, or raise its failureThreshold"),
        ] {
            if &*event.reason == "Killing" && event.message.contains(&format!("failed {probe} probe")) {
                let spec = if probe == "startup" { &container.startup_probe } else { &container.liveness_probe };
                let failure = probe_failure(subject, name, spec.as_deref(), title);
                let is_previous = status.state.terminated.is_none();
                let log = subject.log_excerpt(name, is_previous);
                let what = format!("keeps being restarted: the {probe} probe of container {name} fails{failure}{log}");
                let failing = FailingProbe { container, spec: spec.as_deref(), title, is_previous };
                return failing.fault(subject, Code::LivenessProbeFailing, &what, remedy);
            }
        }
    }
    let kind = if subject.pod.is_init(container) { "init container" } else { "container" };
    let ran = duration((end.finished_at.0 - end.started_at.0).max(0));
    if end.exit_code == 0 {
        let what =
            format!("keeps restarting: {kind} {name} exits with code 0 after {ran}, but is expected to keep running");
        return subject.to_edit(
            Code::CrashLoop,
            what,
            "use a Job for a task that ends, or give it a command that stays in the foreground",
        );
    }
    let remedy = match end.exit_code {
        126 | 127 => "correct the command that it cannot find or execute, which its log names",
        _ => "correct what the end of its log reports",
    };
    let is_previous = status.state.terminated.is_none();
    let why = subject.output(&end.message) + &subject.log_excerpt(name, is_previous);
    let what = format!("keeps crashing: {kind} {name} exits with code {} after {ran}{why}", end.exit_code);
    subject.fault(Code::CrashLoop, what, remedy).command(subject.logs(name, is_previous))
}

fn out_of_memory(container: &Container) -> (String, &'static str) {
    let name = &container.name;
    match &container.resources.limits.memory {
        Some(limit) => (
            format!("container {name} exceeds its memory limit of {limit} (OOMKilled)"),
            "raise resources.limits.memory, or reduce what the program uses",
        ),
        None => (
            format!(
                "container {name} has no memory limit of its own, and its pod or node ran out of memory (OOMKilled)"
            ),
            "set resources.requests.memory to what it needs, or reduce what the program uses",
        ),
    }
}

/// Why a pod has failed, the remedy and its command.
pub(super) fn end_of(subject: &Subject<'_, '_>) -> (String, &'static str, Option<String>) {
    let pod = subject.pod;
    let ends =
        pod.containers().filter_map(|(container, status)| Some((container, status.state.terminated.as_deref()?)));
    match ends.into_iter().find(|(_, end)| end.exit_code != 0).filter(|_| pod.status.reason.is_empty()) {
        None => {
            let why = format!(
                "{}{}",
                if pod.status.reason.is_empty() { "Failed" } else { &pod.status.reason },
                detail(&pod.status.message)
            );
            (why, "correct that in the pod's template or on its node", None)
        }
        Some((container, end)) if &*end.reason == "OOMKilled" => {
            let (why, remedy) = out_of_memory(container);
            (why, remedy, None)
        }
        Some((container, end)) if matches!(&*end.reason, "StartError" | "ContainerCannotRun") => (
            format!("container {} cannot start{}", container.name, subject.message(&end.message)),
            "correct its command, image or mounts",
            None,
        ),
        Some((container, end)) => {
            let why = format!(
                "container {} exited with code {}{}{}",
                container.name,
                end.exit_code,
                subject.output(&end.message),
                subject.log_excerpt(&container.name, false)
            );
            (why, "correct what the end of its log reports", subject.logs(&container.name, false))
        }
    }
}

/// `: RESULT` of the latest failure of the probe with that title, or nothing.
pub(super) fn probe_failure(subject: &Subject<'_, '_>, container: &str, probe: Option<&Probe>, title: &str) -> String {
    let failure =
        events_of(subject, container).find(|event| &*event.reason == "Unhealthy" && event.message.starts_with(title));
    let result =
        failure.map_or("", |event| event.message.split_once(": ").map_or(&event.message, |(_, result)| result));
    let is_command = probe.is_some_and(|probe| probe.tcp_socket.is_none());
    let is_of_kubelet =
        !is_command && ["HTTP probe failed with", "dial tcp ", "Get \""].iter().any(|start| result.starts_with(start));
    if is_of_kubelet { subject.message(result) } else { subject.output(result) }
}

pub(super) fn events_of<'a>(subject: &Subject<'_, 'a>, container: &str) -> impl Iterator<Item = &'a Event> + use<'a> {
    let path = format!("{{{container}}}");
    subject.cluster.events(&subject.pod.metadata).filter(move |event| event.involved_object.field_path.ends_with(&path))
}
