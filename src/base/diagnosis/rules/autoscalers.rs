//! Autoscalers without their target or their metric, and those that share a target.

use std::collections::HashMap;

use coracle_apimachinery::client::Failure;
use coracle_common::findings::Code;

use super::{OVERDUE, SETTLED, detail, list};
use crate::cluster::Cluster;
use crate::faults::{Fault, Faults};
use crate::kind::Kind;
use crate::model::condition;
use crate::model::other::Autoscaler;
use crate::reference::Ref;

pub(super) fn apply<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) {
    let settled = || cluster.all.autoscalers.iter().filter(|one| cluster.age(&one.metadata) > SETTLED);
    let mut by_target: HashMap<Ref, Vec<&Autoscaler>> = HashMap::new();
    for autoscaler in settled().filter(|one| !one.metadata.is_deleted() && !cluster.is_missing(one.target())) {
        by_target.entry(autoscaler.target()).or_default().push(autoscaler);
    }
    for rivals in by_target.values().filter(|all| all.len() > 1) {
        conflict(rivals, faults);
    }
    for autoscaler in settled() {
        if faults.of(autoscaler.id()).is_some_and(|it| faults.get(it).code == Code::AutoscalerConflict) {
            continue;
        }
        let Some(fault) = examine(cluster, autoscaler) else { continue };
        let (reason, target) = (condition(&autoscaler.status.conditions, "ScalingActive", false), autoscaler.target());
        let api = Kind::APIService.named("", "v1beta1.metrics.k8s.io");
        // Pods that are not ready have no usage.
        let is_of_pods =
            reason.is_some_and(|it| it.reason.ends_with("ResourceMetric") && !it.message.contains(NO_REQUEST));
        let of_target = || faults.of(target).filter(|_| !is_ready(cluster, target));
        let cause = is_of_pods.then(|| faults.of(api).or_else(of_target)).flatten();
        let fault = faults.add(fault);
        cause.into_iter().for_each(|cause| faults.explain(fault, cause));
    }
}

/// Whether the workload has pods, and all are ready.
fn is_ready<'a>(cluster: &Cluster<'a>, workload: Ref<'a>) -> bool {
    let Some(namespace) = cluster.namespaces.get(workload.namespace) else { return false };
    let mut pods = namespace.pods.iter().copied().filter(|pod| cluster.owner(pod) == workload).peekable();
    cluster.affords(workload.namespace, namespace.pods.len())
        && pods.peek().is_some()
        && pods.all(|pod| pod.ready_since().is_some())
}

fn conflict<'a>(rivals: &[&'a Autoscaler], faults: &mut Faults<'a>) {
    // One that a controller has created would return.
    let newest = rivals.iter().max_by_key(|it| (it.metadata.controller().is_none(), it.metadata.creation_timestamp));
    let Some((id, target)) = newest.map(|it| (it.id(), it.target())) else { return };
    let others = list(rivals.iter().map(|it| it.id().name).filter(|name| *name != id.name));
    let what = format!("shares {target} with the autoscaler {others}, so none of them scales it reliably");
    let fault =
        Fault::new(Code::AutoscalerConflict, id, what, "keep one autoscaler with all metrics, and delete the other");
    let fault = faults.add(fault.related(target).command(id.command("delete", "")));
    rivals.iter().for_each(|rival| faults.affect(fault, rival.id()));
}

/// A part of the controller's message, as in upstream.
const NO_REQUEST: &str = "missing request for";

impl Autoscaler {
    pub(crate) fn target(&self) -> Ref<'_> {
        let target = &self.spec.scale_target_ref;
        Ref::new(&target.api_version, &target.kind, &self.metadata.namespace, &target.name)
    }
}

fn examine<'a>(cluster: &Cluster<'a>, autoscaler: &'a Autoscaler) -> Option<Fault<'a>> {
    let (id, target, conditions) = (autoscaler.id(), autoscaler.target(), &*autoscaler.status.conditions);
    let fault = |code, what: String, remedy: &str| Fault::new(code, id, what, remedy).related(target);
    if let Some(unable) = condition(conditions, "AbleToScale", false).filter(|it| &*it.reason == "FailedGetScale") {
        let why = if cluster.is_missing(target) { ": it does not exist".to_owned() } else { detail(&unable.message) };
        let remedy = "correct apiVersion, kind and name in scaleTargetRef";
        return Some(fault(Code::AutoscalerTargetMissing, format!("cannot scale {target}{why}"), remedy).edit());
    }
    if let Some(inactive) = condition(conditions, "ScalingActive", false).filter(|it| &*it.reason != "ScalingDisabled")
    {
        let group = match &*inactive.reason {
            "FailedGetExternalMetric" => "external.",
            reason if reason.ends_with("ResourceMetric") => "",
            _ => "custom.",
        };
        let no_api = Failure::parse(404, b"404 page not found").message;
        let why = inactive.message.replace(&no_api, &format!("nothing serves the API {group}metrics.k8s.io"));
        let what = format!("cannot get its metric, so it does not scale {target}{}", detail(&why));
        let missing = |remedy| fault(Code::AutoscalerMetricMissing, what, remedy);
        if inactive.message.contains(NO_REQUEST) {
            return Some(missing("set resources.requests for that resource in every container").command(target.edit()));
        }
        let remedy = match inactive.reason.ends_with("ResourceMetric") {
            true => "install or repair the server of metrics.k8s.io, or correct spec.metrics",
            false => "install or repair the adapter that serves this metric, or correct spec.metrics",
        };
        return (cluster.since(inactive.last_transition_time) > OVERDUE).then(|| missing(remedy).edit());
    }
    let limited = condition(conditions, "ScalingLimited", true).filter(|it| &*it.reason == "TooManyReplicas")?;
    let spec = &autoscaler.spec;
    (cluster.since(limited.last_transition_time) > OVERDUE && spec.min_replicas < spec.max_replicas).then(|| {
        let what = format!(
            "holds {target} at its maximum of {} replicas, although the load calls for more",
            spec.max_replicas
        );
        fault(Code::AutoscalerAtMaximum, what, "raise maxReplicas, or the requests of the pods").edit().advice()
    })
}
