//! Containers that their limits slow down or deprive of processes, although their status shows nothing of it.

use coracle_common::evidence::container::{Kills, OfContainer, Throttling};
use coracle_common::evidence::responses::Cause;
use coracle_common::findings::Code;

use super::observed::Observed;
use super::probes::FailingProbe;
use super::responses::GATEWAY_TIMEOUT;
use super::{OVERDUE, duration};
use crate::cluster::Cluster;
use crate::faults::{FaultId, Faults};
use crate::kind::Kind;

/// Kills are a problem by themselves on so many occasions, while the last is no more seconds ago than this.
const RECURRING_OCCASIONS: u64 = 3;
const RECURRING_AGE: u64 = 600;

pub(super) fn apply<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) {
    for evidence in cluster.all_evidence() {
        for entry in &evidence.kills {
            if let Some(observed) = Observed::of(cluster, entry) {
                kills(observed, entry, faults);
            }
        }
        for entry in &evidence.throttling {
            if let Some(observed) = Observed::of(cluster, entry) {
                throttling(observed, entry.observed, faults);
            }
        }
    }
}

fn kills<'a>(observed: Observed<'_, 'a>, entry: &OfContainer<Kills>, faults: &mut Faults<'a>) {
    let Observed { subject, container, status } = observed;
    // The rule for containers that have ended reports these kills.
    if status.is_some_and(|status| status.state.running.is_none()) {
        return;
    }
    let (cause, remedy) = match &container.resources.limits.memory {
        Some(limit) => (
            format!("at its memory limit of {limit}"),
            "raise resources.limits.memory, or have the program start fewer or smaller workers",
        ),
        None => (
            "because its pod or node ran out of memory".to_owned(),
            "set resources.requests.memory to what it needs, or have the program start fewer or smaller workers",
        ),
    };
    let Kills { processes, occasions } = entry.observed;
    let what = format!(
        "loses processes while container {} keeps running: the kernel has killed {processes} of them {cause}, the last {} ago",
        container.name,
        duration(i64::try_from(entry.age).unwrap_or(i64::MAX))
    );
    let fault = || subject.to_edit(Code::ProcessesKilled, &what, remedy);
    // A backend has long replaced a worker that it lost earlier.
    let is_related = |id: &FaultId| entry.age <= RECURRING_AGE || !faults.is_of_caller(*id, subject.owner);
    let symptom = observed.symptom(faults).filter(is_related);
    let id = faults.suspect(fault(), symptom);
    if occasions >= RECURRING_OCCASIONS && entry.age <= RECURRING_AGE {
        faults.add(fault());
        faults.affect(id, subject.pod.id());
    }
}

fn throttling<'a>(observed: Observed<'_, 'a>, throttling: Throttling, faults: &mut Faults<'a>) {
    let Observed { subject, container, .. } = observed;
    let Some(limit) = &container.resources.limits.cpu else { return };
    let seconds = i64::try_from(throttling.seconds).unwrap_or(i64::MAX);
    let symptom = observed.symptom(faults).filter(|id| is_result_of_slowness(observed, throttling, *id, faults));
    // A batch job takes all the time that it gets.
    let is_batch = &*subject.pod.spec.restart_policy != "Always";
    if symptom.is_none() && (throttling.has_ended || seconds < OVERDUE || is_batch) {
        return;
    }
    let what = format!(
        "is slowed down by the CPU limit of {limit}: container {} {} throttled in {} % of its periods for {}",
        container.name,
        if throttling.has_ended { "was" } else { "has been" },
        throttling.percent,
        duration(seconds)
    );
    faults.suspect(subject.to_edit(Code::CpuThrottled, what, "raise resources.limits.cpu, or remove it"), symptom);
}

/// A slow program misses deadlines. It does not exit with an error, or respond with one.
fn is_result_of_slowness(observed: Observed<'_, '_>, throttling: Throttling, id: FaultId, faults: &Faults<'_>) -> bool {
    let Observed { subject, container, .. } = observed;
    let may_be_slow = |title, spec| FailingProbe { container, spec, title, is_previous: false }.may_be_slow(&subject);
    match faults.get(id).code {
        Code::LivenessProbeFailing => {
            throttling.has_ended
                && may_be_slow("Liveness", container.liveness_probe.as_deref())
                && may_be_slow("Startup", container.startup_probe.as_deref())
        }
        _ if throttling.has_ended => false,
        Code::ReadinessProbeFailing => may_be_slow("Readiness", container.readiness_probe.as_deref()),
        Code::InitContainerStuck => true,
        Code::RequestsFailing => {
            let evidence = subject.cluster.evidence(&subject.pod.metadata.namespace);
            let failing = evidence.iter().flat_map(|it| &it.responses);
            let mut timeouts = failing.filter(|it| {
                let confirmation = it.failures.and_then(|failures| failures.confirmation);
                confirmation.is_some_and(|it| {
                    matches!(it.cause, Cause::Timeout | Cause::Connection) || it.status == GATEWAY_TIMEOUT
                })
            });
            timeouts.any(|it| faults.get(id).affected.contains(&Kind::Service.named(&it.namespace, &it.service)))
        }
        _ => false,
    }
}
