//! Rollouts that do not end although no pod explains it, and StatefulSets without their Service.

use std::collections::{HashMap, HashSet};

use coracle_common::findings::Code;

use super::{OVERDUE, STUCK, detail};
use crate::cluster::Cluster;
use crate::faults::{Fault, Faults};
use crate::kind::Kind;
use crate::model::condition;
use crate::model::workload::Workload;
use crate::reference::Ref;

/// Parts of the scheduler's messages about a pod that would fit in the place of an earlier one.
const NO_ROOM: [&str; 4] = ["Insufficient ", "Too many pods", "free ports", "anti-affinity"];

pub(super) fn apply<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) {
    let cloning = cluster.all.pods.iter().filter(|pod| pod.is_active() && cluster.awaits_clone(pod));
    let cloning: HashSet<Ref> = cloning.map(|pod| cluster.owner(pod)).collect();
    let mut revisions: HashMap<Ref, Vec<&Workload>> = HashMap::new();
    for set in cluster.all.workloads.iter().filter(|one| one.is(Kind::ReplicaSet) && one.wanted() > 0) {
        revisions.entry(cluster.top(set.id())).or_default().push(set);
    }
    for workload in &cluster.all.workloads {
        if let Some(sets) = revisions.get(&workload.id()).filter(|sets| sets.len() > 1) {
            note_stuck_update(cluster, faults, workload, sets);
        }
        if workload.metadata.is_deleted() || workload.wanted() == 0 || faults.of(workload.id()).is_some() {
            continue;
        }
        let fault = match workload.kind {
            Some(Kind::Deployment) if !cloning.contains(&workload.id()) => rollout(workload),
            Some(Kind::StatefulSet) => governing_service(cluster, workload),
            _ => None,
        };
        if let Some(fault) = without_pods(cluster, workload).or(fault) {
            faults.add(fault);
        }
    }
}

/// Adds to the problem of a Deployment that it concerns only the latest ReplicaSet, while the earlier ones are ready.
fn note_stuck_update<'a>(
    cluster: &Cluster<'a>,
    faults: &mut Faults<'a>,
    deployment: &'a Workload,
    sets: &[&'a Workload],
) {
    let revision = |one: &'a Workload| one.metadata.annotation(|all| &all.revision);
    let (new, old): (Vec<&Workload>, Vec<_>) = sets.iter().partition(|set| revision(set) == revision(deployment));
    let (Some(id), [new]) = (faults.of(deployment.id()), &*new) else { return };
    let fault = faults.get(id);
    let mut of_new = cluster.pods_of(new.id()).iter().map(|pod| pod.id()).chain([new.id()]);
    let is_stuck = fault.object == deployment.id()
        && !deployment.spec.paused
        && old.iter().any(|set| set.status.ready_replicas >= set.wanted())
        && of_new.any(|object| fault.affected.contains(&object));
    if !is_stuck {
        return;
    }
    let lacks_room = fault.code == Code::QuotaExceeded
        || (fault.code == Code::Unschedulable && NO_ROOM.iter().any(|part| fault.finding.what.contains(part)));
    let surge = if lacks_room { "maxSurge: 0 with maxUnavailable: 1 needs no room for an extra pod; " } else { "" };
    let finding = faults.finding_mut(id);
    finding.what =
        format!("{}; only the update is stuck, and earlier replicas still serve", finding.what.trim_end_matches('.'));
    let command = finding.command.as_ref().map(|command| format!(": {command}")).unwrap_or_default();
    let remedy = finding.remedy.strip_suffix(&command).unwrap_or(&finding.remedy);
    finding.remedy = format!("{remedy} ({surge}`kubectl rollout undo` withdraws the update){command}");
}

/// The reason may have been in an event that has expired.
fn without_pods<'a>(cluster: &Cluster<'a>, workload: &'a Workload) -> Option<Fault<'a>> {
    let id = workload.id();
    let latest = cluster.events(&workload.metadata).next().map(|event| event.time());
    let is_stuck = !workload.is(Kind::Deployment)
        && workload.status.replicas == 0
        && cluster.pods_of(id).is_empty()
        && cluster.since(latest.unwrap_or(workload.metadata.creation_timestamp)) > STUCK
        && cluster.knows(Kind::Pod, id.namespace);
    is_stuck.then(|| {
        let remedy = "check the log of the controllers, which run on the leading server";
        Fault::new(Code::PodsRefused, cluster.top(id), "is missing pods: its controller has created none", remedy)
    })
}

fn rollout(deployment: &Workload) -> Option<Fault<'_>> {
    let (id, status) = (deployment.id(), &deployment.status);
    if deployment.spec.paused {
        let fault = Fault::new(Code::RolloutPaused, id, "is paused, so its latest template is not rolled out", "");
        let command = id.command("rollout resume", "");
        return (status.updated_replicas < deployment.wanted())
            .then(|| fault.command(command).advice_if(status.replicas > 0));
    }
    let is_complete = status.updated_replicas.min(status.ready_replicas) >= deployment.wanted().max(status.replicas);
    let stalled = condition(&status.conditions, "Progressing", false).filter(|_| !is_complete)?;
    let what = format!("has a rollout that makes no progress{}", detail(&stalled.message));
    let fault = Fault::new(
        Code::RolloutStalled,
        id,
        what,
        "raise progressDeadlineSeconds if its pods start slowly, or roll back",
    );
    Some(fault.command(id.command("rollout undo", "")))
}

fn governing_service<'a>(cluster: &Cluster<'a>, set: &'a Workload) -> Option<Fault<'a>> {
    let service = Kind::Service.named(&set.metadata.namespace, &set.spec.service_name);
    (!service.name.is_empty() && cluster.age(&set.metadata) > OVERDUE && cluster.is_missing(service)).then(|| {
        let what =
            format!("has pods without DNS names: the Service {:?} of its serviceName does not exist", service.name);
        let remedy = "create that Service with clusterIP: None and the selector of the pods";
        Fault::new(Code::ServiceMissing, set.id(), what, remedy).related(service).advice()
    })
}
