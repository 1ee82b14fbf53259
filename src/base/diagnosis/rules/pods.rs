//! Pods that do not run or are not ready. Their faults belong to their owner, so that replicas share one.

use std::collections::HashMap;

use coracle_apimachinery::turns::WAITING;
use coracle_common::findings::Code;

use super::probes::FailingProbe;
use super::{
    FORGOTTEN, OVERDUE, SETTLED, STUCK, containers, detail, duration, missing_volumes, replicated, scheduling,
};
use crate::cluster::Cluster;
use crate::faults::{Fault, FaultId, Faults};
use crate::kind::Kind;
use crate::model::condition;
use crate::model::other::Event;
use crate::model::pod::{Container, ContainerStatus, Pod};
use crate::reference::{Ref, kubectl};
use crate::report::FURTHER_PODS;
use crate::trace::Target;

/// Seconds for which the eviction of a pod that was replaced is reported.
const EVICTION_SHOWN: i64 = 3600;
/// Findings about the pods of a namespace that belong to no known workload. Each takes six times the memory of its pod.
const LONE_FAULTS_MAX: usize = 500;

/// One pod under examination.
#[derive(Clone, Copy)]
pub(super) struct Subject<'c, 'a> {
    pub cluster: &'c Cluster<'a>,
    pub pod: &'a Pod,
    pub owner: Ref<'a>,
}

pub(super) fn apply<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) {
    // The pods of a dead node come first, since their replacements may find no place.
    let placed = cluster.all.pods.iter().filter(|it| !it.node_name.is_empty());
    let unplaced = cluster.all.pods.iter().filter(|it| it.node_name.is_empty());
    let mut lone_faults: HashMap<&str, usize> = HashMap::new();
    let focus = match &cluster.all.focus {
        Some(Target::Object { kind, namespace, name }) => Some(kind.named(namespace, name)),
        _ => None,
    };
    // Pods that have ended must not use up the findings of the others.
    let all = placed.chain(unplaced);
    let has_failed = |pod: &&Pod| &*pod.status.phase == "Failed" && pod.metadata.controller.is_none();
    for pod in all.clone().filter(|pod| !has_failed(pod)).chain(all.filter(has_failed)) {
        let subject = Subject { cluster, pod, owner: cluster.owner(pod) };
        let namespace = &*pod.metadata.namespace;
        let is_lone = !cluster.workloads.contains_key(&subject.owner);
        let found = lone_faults.entry(namespace).or_default();
        if is_lone && *found >= LONE_FAULTS_MAX && focus != Some(pod.id()) && focus != Some(subject.owner) {
            if cluster.crowded.borrow_mut().insert(namespace) {
                let reason =
                    format!("{LONE_FAULTS_MAX} pods without a workload have findings in the namespace {namespace}");
                cluster.leave_unchecked(FURTHER_PODS, namespace, &reason);
            }
            continue;
        }
        let before = faults.count();
        if let Some(fault) = subject.examine(faults) {
            faults.affect(fault, pod.id());
            faults.affect(fault, subject.owner);
        }
        if is_lone {
            *found += faults.count() - before;
        }
    }
}

/// The first that is a problem, or else the first advice.
pub(super) fn first_problem<'a>(faults: impl Iterator<Item = Fault<'a>>) -> Option<Fault<'a>> {
    let mut advice = None;
    for fault in faults {
        if fault.finding.is_problem() {
            return Some(fault);
        }
        advice.get_or_insert(fault);
    }
    advice
}

impl<'a> Subject<'_, 'a> {
    pub(super) fn fault(&self, code: Code, what: impl std::fmt::Display, remedy: impl Into<String>) -> Fault<'a> {
        Fault::new(code, self.owner, what, remedy)
    }

    /// Ends the remedy with the command that edits the template. Pods and Jobs cannot be edited.
    pub(super) fn to_edit(self, code: Code, what: impl std::fmt::Display, remedy: &str) -> Fault<'a> {
        if self.owner.is(Kind::Pod) || self.owner.is(Kind::Job) {
            return self.fault(code, what, format!("{remedy}, and create it again"));
        }
        self.fault(code, what, remedy).edit()
    }

    pub(super) fn logs(&self, container: &str, is_previous: bool) -> Option<String> {
        let pattern = if is_previous { "logs {} -c {} --previous" } else { "logs {} -c {}" };
        kubectl(&self.pod.metadata.namespace, pattern, &[&self.pod.metadata.name, container])
    }

    fn examine(&self, faults: &mut Faults<'a>) -> Option<FaultId> {
        let Subject { cluster, pod, .. } = *self;
        let node = cluster.nodes.get(&*pod.node_name);
        if node.is_none() && !pod.node_name.is_empty() {
            cluster.knows(Kind::Node, "");
        }
        let of_node = node.and_then(|node| faults.of(node.id()));
        match &*pod.status.phase {
            "Succeeded" => return None,
            "Failed" => {
                let fault = self.failed()?;
                // A pod that exceeds a limit of its own is evicted from a healthy node too.
                let is_of_node = self.is_evicted() && pod.status.message.starts_with("The node ");
                // The node's finding would not say that a volume has cost this pod.
                if is_of_node && of_node.is_some() && self.overgrown_volume().is_none() {
                    return of_node;
                }
                return Some(faults.add(fault));
            }
            _ => {}
        }
        let is_down = |fault: &FaultId| match faults.get(*fault).code {
            Code::NodeUnreachable => true,
            Code::NodeNotReady => pod.ready_since().is_none(),
            _ => false,
        };
        // A replicated volume frees its pods from a dead node, so one that fails to do that is the cause.
        let is_waiting = !pod.metadata.is_deleted() && pod.ready_since().is_none();
        let of_volume = replicated::of_pod(self).filter(|it| is_waiting || it.finding.is_problem());
        if let Some(fault) = of_node.filter(is_down)
            && of_volume.as_ref().is_none_or(|it| !it.finding.is_problem())
        {
            return Some(fault);
        }
        if let Some(fault) = of_volume {
            return Some(faults.add(fault));
        }
        if pod.metadata.is_deleted() {
            return None;
        }
        if let Some(fault) = missing_volumes::of_pod(self, faults) {
            return Some(fault);
        }
        if &*pod.status.phase != "Running"
            && let Some(fault) = self.claims(faults)
        {
            return Some(fault);
        }
        if pod.node_name.is_empty() {
            return scheduling::examine(self, faults);
        }
        let own = containers::examine(self).into_iter();
        let checks = [Self::unfinished, Self::not_started, Self::not_ready, |it: &Self| it.missing_source(false)];
        let fault = first_problem(own.chain(checks.iter().filter_map(|check| check(self))))?;
        Some(faults.add(self.outdated(&fault).or_else(|| self.superseded(&fault)).unwrap_or(fault)))
    }

    fn claims(&self, faults: &mut Faults<'a>) -> Option<FaultId> {
        let cluster = self.cluster;
        for claim in cluster.claims_of(self.pod) {
            // A volume that cannot grow is still mounted, so the pod waits for another reason.
            if let Some(fault) = faults.of(claim).filter(|fault| faults.get(*fault).code != Code::ClaimResizeFailing) {
                return Some(fault);
            }
            if cluster.age(&self.pod.metadata) > SETTLED && cluster.is_missing(claim) {
                let what = format!("does not start: the PersistentVolumeClaim {:?} does not exist", claim.name);
                let fault = self.to_edit(Code::ClaimMissing, what, "create the claim, or correct claimName");
                return Some(faults.add(fault.related(claim)));
            }
        }
        None
    }

    /// A Secret or ConfigMap that the pod requires. For a pod that runs, that is advice.
    pub(super) fn missing_source(&self, is_stuck: bool) -> Option<Fault<'a>> {
        if !is_stuck && self.pod.ready_since().is_none() {
            return None;
        }
        let namespace = &*self.pod.metadata.namespace;
        let sources = self.pod.spec.required_sources().into_iter().map(|(kind, it)| kind.named(namespace, &it.name));
        let source = sources.into_iter().find(|source| self.cluster.is_missing(*source))?;
        let code = if source.is(Kind::Secret) { Code::SecretMissing } else { Code::ConfigMapMissing };
        let effect = if is_stuck { "does not start" } else { "would not start again" };
        let what = format!("{effect}: the {} {:?} does not exist in its namespace", source.kind, source.name);
        let remedy = format!("create the {}, or correct the reference to it", source.kind);
        Some(self.to_edit(code, what, &remedy).related(source).advice_if(!is_stuck))
    }

    /// The kubelet's message is the only evidence, since the contents of Secrets are never read.
    pub(super) fn missing_key(&self, message: &str) -> Option<Fault<'a>> {
        let (_, rest) = message.split_once("couldn't find key ").or_else(|| {
            ["non-existent config key: ", "non-existent secret key: "].iter().find_map(|text| message.split_once(text))
        })?;
        let key = rest.split([' ', '"']).find(|word| !word.is_empty())?;
        let mut sources = self.pod.spec.required_sources();
        sources.retain(|(_, source)| &*source.key == key || source.items.iter().any(|item| &*item.key == key));
        // Several may have that key, and the message about a variable ends with the name.
        let (kind, source) = sources.iter().find(|(_, source)| rest.ends_with(&*source.name)).or(sources.first())?;
        let source = kind.named(&self.pod.metadata.namespace, &source.name);
        let what = format!("does not start: the {} {:?} has no key {key:?}", source.kind, source.name);
        let fault = self.fault(Code::KeyMissing, what, "correct the key in the pod's template, or add it");
        Some(fault.related(source).command(source.edit()))
    }

    fn not_started(&self) -> Option<Fault<'a>> {
        let Subject { cluster, pod, .. } = *self;
        // After a reboot, a pod is Running although its containers are not.
        let is_running = &*pod.status.phase == "Running";
        let begin = condition(&pod.status.conditions, if is_running { "Ready" } else { "PodScheduled" }, !is_running);
        let waited = cluster.since(begin.map_or(pod.metadata.creation_timestamp, |it| it.last_transition_time));
        let is_stopped = |(container, status): (&Container, &ContainerStatus)| {
            let has_ended = status.state.terminated.is_some() && &*pod.spec.restart_policy != "Always";
            !pod.is_init(container) && status.state.running.is_none() && !has_ended
        };
        let is_due = if is_running {
            begin.is_some() && waited > OVERDUE && pod.containers().any(is_stopped)
        } else {
            waited > SETTLED
        };
        let awaits_turn =
            |status: &ContainerStatus| status.state.waiting.as_ref().is_some_and(|it| &*it.reason == WAITING);
        if !is_due || pod.status.container_statuses.iter().any(awaits_turn) {
            return None;
        }
        if let Some((container, status)) =
            pod.containers().find(|(it, status)| pod.is_init(it) && status.state.running.is_some())
        {
            let ran = cluster.since(status.state.running.as_ref()?.started_at);
            return (ran > STUCK).then(|| {
                let what = format!(
                    "does not start: its init container {} has run for {}{}",
                    container.name,
                    duration(ran),
                    self.log_excerpt(&container.name, false)
                );
                let fault =
                    self.fault(Code::InitContainerStuck, what, "provide what it waits for, which its log should name");
                fault.command(self.logs(&container.name, false))
            });
        }
        if let Some(fault) = self.missing_source(true) {
            return Some(fault);
        }
        let is_transient = |event: &Event| {
            // A sidecar's probe fails while it starts, and a volume moves or a cache fills within a minute.
            let is_slow = &*event.reason == "FailedAttachVolume"
                || ["failed to sync", "is not mounted on this node"].iter().any(|text| event.message.contains(text));
            (&*event.reason == "Unhealthy" && waited <= STUCK) || (is_slow && waited <= OVERDUE)
        };
        match cluster.warning(&pod.metadata).filter(|event| &*event.reason != "FailedScheduling") {
            Some(event) if is_transient(event) => None,
            Some(event) if ["FailedMount", "FailedAttachVolume", "FailedMapVolume"].contains(&&*event.reason) => {
                let remedy = "provide the volume's source on its node, or correct the volume";
                let what = format!("does not start: {}", event.message);
                self.missing_key(&event.message).or_else(|| Some(self.to_edit(Code::MountFailing, what, remedy)))
            }
            Some(event) => {
                let remedy = format!("correct that in the pod or on the node {}", pod.node_name);
                Some(self.fault(Code::PodNotStarting, format!("does not start: {}", event.message), remedy))
            }
            None if waited > STUCK => {
                let latest = cluster.events(&pod.metadata).next();
                let what = format!(
                    "has not started within {}{}",
                    duration(waited),
                    detail(latest.map_or("", |it| &it.message))
                );
                let remedy = format!("check the node {}: its log, and its connection to the registry", pod.node_name);
                let is_pulling = latest.is_some_and(|event| &*event.reason == "Pulling");
                Some(self.fault(Code::PodNotStarting, what, remedy).advice_if(is_pulling))
            }
            None => None,
        }
    }

    fn not_ready(&self) -> Option<Fault<'a>> {
        let Subject { cluster, pod, .. } = *self;
        let ready = condition(&pod.status.conditions, "Ready", false).filter(|_| &*pod.status.phase == "Running")?;
        let unready = cluster.since(ready.last_transition_time);
        if unready <= OVERDUE {
            return None;
        }
        let mut is_waiting = false;
        for (container, status) in
            pod.containers().filter(|(container, status)| !status.ready && !pod.is_init(container))
        {
            is_waiting = true;
            let Some(running) = &status.state.running else { continue };
            // A startup probe has a limit of its own, after which the container is restarted.
            let is_starting = container.startup_probe.is_some() && status.started != Some(true);
            let Some(probe) = container.readiness_probe.as_ref().filter(|_| !is_starting) else { continue };
            if cluster.since(running.started_at) > OVERDUE + probe.initial_delay_seconds {
                let failure = containers::probe_failure(self, &container.name, Some(probe), "Readiness")
                    + &self.log_excerpt(&container.name, false);
                let target = probe.tcp_socket.as_ref().and_then(|it| {
                    // A query may hold a token.
                    let path = it.path.split('?').next().filter(|path| !path.is_empty());
                    let path = path.map(|path| format!(", path {path:.200}")).unwrap_or_default();
                    Some(format!(" (port {}{path})", it.port.as_ref()?))
                });
                let what = format!(
                    "is running but not ready: the readiness probe of container {}{} fails{failure}",
                    container.name,
                    target.unwrap_or_default()
                );
                let remedy = "repair what the probe checks, or correct its port, path or command";
                let failing = FailingProbe { container, spec: Some(probe), title: "Readiness", is_previous: false };
                return Some(failing.fault(self, Code::ReadinessProbeFailing, &what, remedy));
            }
        }
        if let Some(gate) = pod.spec.unmet_gates.first().map(|gate| &*gate.condition_type) {
            let what = format!("is running but not ready: nothing has set the condition of its readiness gate {gate}");
            return Some(self.to_edit(
                Code::PodNotReady,
                what,
                "start the controller that sets it, or remove the gate",
            ));
        }
        (!is_waiting).then(|| {
            let what = "is running but not ready: its node has not confirmed that it is ready";
            let fault =
                self.fault(Code::PodNotReady, what, format!("check the node {}, or replace the pod", pod.node_name));
            fault.command(pod.id().command("delete", ""))
        })
    }

    /// A StatefulSet waits for a broken pod to become ready before it replaces it, so a corrected template has no effect.
    fn outdated(&self, fault: &Fault<'a>) -> Option<Fault<'a>> {
        let Subject { cluster, pod, owner } = *self;
        let set = cluster
            .workloads
            .get(&owner)
            .filter(|it| it.is(Kind::StatefulSet) && !it.status.update_revision.is_empty())?;
        let is_outdated = pod.metadata.labels.get("controller-revision-hash")? != &*set.status.update_revision;
        let ordinal: u32 = pod.metadata.name.rsplit('-').next()?.parse().ok()?;
        // Below the partition, a deleted pod returns with the earlier template.
        let is_due =
            ordinal.saturating_sub(set.spec.ordinals.start) >= set.spec.update_strategy.rolling_update.partition;
        (is_outdated && is_due && fault.finding.is_problem() && pod.ready_since().is_none()).then(|| {
            let what = format!(
                "does not apply its latest template to the broken pod {}; with the earlier one, {}",
                pod.metadata.name, fault.finding.what
            );
            self.fault(Code::RolloutStalled, what, "replace that pod").command(pod.id().command("delete", ""))
        })
    }

    /// A Job keeps its template, so a corrected CronJob does not repair it.
    fn superseded(&self, fault: &Fault<'a>) -> Option<Fault<'a>> {
        let Subject { cluster, pod, owner } = *self;
        let cron = cluster.workloads.get(&owner).filter(|it| it.is(Kind::CronJob) && fault.finding.is_problem())?;
        let job = cluster.workloads.get(&pod.metadata.controller()?).filter(|it| it.is(Kind::Job))?;
        // Admission may rewrite the images of pods, so the templates are compared.
        if job.template()?.images().eq(cron.template()?.images()) {
            return None;
        }
        let (code, effect) = match &*cron.spec.concurrency_policy == "Forbid" && cron.active() > 0 {
            true => (Code::CronJobNotRunning, "skips its runs because of"),
            false => (fault.code, "still has"),
        };
        let what = format!(
            "{effect} the broken Job {} of an earlier template; with that one, {}",
            job.metadata.name, fault.finding.what
        );
        Some(self.fault(code, what, "delete that Job").related(job.id()).command(job.id().command("delete", "")))
    }

    /// A pod of a Job ends only with its last container.
    fn unfinished(&self) -> Option<Fault<'a>> {
        let Subject { cluster, pod, .. } = *self;
        let statuses = &pod.status.container_statuses;
        let running = statuses.iter().find(|status| status.state.running.is_some())?;
        let done = statuses.iter().find_map(|status| Some((status, status.state.terminated.as_deref()?)))?;
        let waited = cluster.since(done.1.finished_at);
        (pod.metadata.controller()?.is(Kind::Job) && done.1.exit_code == 0 && waited > OVERDUE).then(|| {
            let what = format!(
                "does not finish: container {} completed {} ago, but container {} still runs",
                done.0.name,
                duration(waited),
                running.name
            );
            let remedy = "if the latter is a sidecar, move it to initContainers with restartPolicy: Always";
            // Otherwise it may only have more work than the first.
            let is_server = pod
                .spec
                .containers
                .iter()
                .any(|it| it.name == running.name && (!it.ports.is_empty() || it.readiness_probe.is_some()));
            self.to_edit(Code::JobUnfinished, what, remedy).advice_if(waited <= STUCK || !is_server)
        })
    }

    fn is_evicted(&self) -> bool {
        &*self.pod.status.reason == "Evicted"
    }

    /// If the pod was evicted because a volume has outgrown its claim, the kubelet's message from the name of that claim on.
    fn overgrown_volume(&self) -> Option<&'a str> {
        let (_, rest) = self.pod.status.message.split_once("The volume of claim ")?;
        (self.is_evicted() && rest.contains(" keeps growing ")).then_some(rest.trim_end())
    }

    /// Jobs judge their failed pods, and other controllers replace them.
    fn failed(&self) -> Option<Fault<'a>> {
        let Subject { cluster, pod, owner } = *self;
        let ago = cluster.since(pod.status.failed_at.unwrap_or(pod.metadata.creation_timestamp));
        let is_alone = owner == pod.id();
        if pod.metadata.is_deleted() || pod.metadata.controller().is_some_and(|it| it.is(Kind::Job)) {
            return None;
        }
        let lacks_pods = cluster.workloads.get(&owner).is_some_and(|it| it.status.ready_replicas < it.wanted());
        // The exit code of an interactive shell is that of its last command.
        let is_interactive = pod.spec.containers.iter().any(|container| container.stdin);
        let is_advice = if is_alone { ago > FORGOTTEN || is_interactive } else { !lacks_pods || ago > OVERDUE };
        if !is_alone && (ago > EVICTION_SHOWN || (is_advice && !self.is_evicted())) {
            return None;
        }
        if let Some(volume) = self.overgrown_volume() {
            let what = format!(
                "was stopped by the node {}, whose disk is nearly full: the volume of claim {volume}",
                pod.node_name
            );
            let remedy = "delete files in that volume and have the program write less; if it needs the room, enlarge the \
                          disk and raise spec.resources.requests.storage of the claim";
            // It remains the cause for as long as the full disk keeps a replacement from starting.
            return Some(self.fault(Code::PodEvicted, what, remedy).advice_if(is_advice && !lacks_pods));
        }
        let fault = if self.is_evicted() {
            let what = format!("was evicted{}", detail(&pod.status.message));
            self.to_edit(Code::PodEvicted, what, "raise the request or limit that it exceeded, or reduce what it uses")
        } else {
            let (why, remedy, command) = containers::end_of(self);
            self.fault(Code::PodFailed, format!("has failed: {why}"), remedy).command(command)
        };
        Some(fault.advice_if(is_advice))
    }
}
