//! Pods without a node.

use coracle_common::findings::Code;

use super::pods::Subject;
use super::{OVERDUE, SETTLED, labels, list};
use crate::cluster::HOST_NAME;
use crate::faults::{Fault, FaultId, Faults};
use crate::model::condition;
use crate::model::other::Node;
use crate::reference::kubectl;

/// The scheduler's reasons, and their remedies. It reports a node's first obstacle, so that of the node which got furthest counts.
const REASONS: [(&str, &str); 15] = [
    ("anti-affinity", "add a node, lower the replicas, or make the anti-affinity preferred"),
    ("pod affinity", "start the pods that its affinity names, or make the affinity preferred"),
    ("topology spread", "label the nodes with the topologyKey, or set whenUnsatisfiable: ScheduleAnyway"),
    ("volume node affinity", "let it run on the node that holds its volume: correct its nodeSelector or affinity"),
    (
        "PersistentVolume's node affinity",
        "let it run on the node that holds its volume: correct its nodeSelector or affinity",
    ),
    ("persistent volumes to bind", "create a PersistentVolume that fits its claim"),
    ("ReadWriteOncePod", "stop the other pod that uses its claim, or give each pod a claim of its own"),
    ("Insufficient cpu", "add a node, or lower resources.requests.cpu"),
    ("Insufficient memory", "add a node, or lower resources.requests.memory"),
    ("Insufficient ephemeral-storage", "add a node or disk space, or lower resources.requests.ephemeral-storage"),
    ("Insufficient ", "provide that resource on a node, such as by its device plug-in, or request less of it"),
    ("Too many pods", "add a node, raise its max-pods, or lower the replicas"),
    ("free ports", "run at most one pod with that hostPort on each node, or use a Service instead"),
    ("untolerated taint", "remove the node's taint, or add a toleration for it"),
    ("node affinity/selector", "give a node those labels, or correct the nodeSelector or affinity"),
];

pub(super) fn examine<'a>(subject: &Subject<'_, 'a>, faults: &mut Faults<'a>) -> Option<FaultId> {
    let Subject { cluster, pod, owner } = *subject;
    // Its claims are judged after the same time, and come first.
    if !pod.spec.scheduling_gates.is_empty() || cluster.age(&pod.metadata) <= SETTLED + 1 || cluster.awaits_clone(pod) {
        return None;
    }
    let Some(refusal) = condition(&pod.status.conditions, "PodScheduled", false) else {
        // A pod waits in the same way while its volume is provisioned.
        let is_ignored = cluster.age(&pod.metadata) > OVERDUE
            && (&*pod.spec.scheduler_name != "default-scheduler" || cluster.claims_of(pod).is_empty());
        let what = format!("cannot be scheduled: the scheduler {:?} has not processed it", pod.spec.scheduler_name);
        let remedy = "start that scheduler, or remove schedulerName";
        return is_ignored.then(|| faults.add(subject.to_edit(Code::Unschedulable, what, remedy)));
    };
    let message = &*refusal.message;
    // Nothing is wrong with the pod, and an operation that cannot end has a finding of its own.
    if message.contains("restored, moved or converted") {
        return None;
    }
    let only = only_node(subject);
    let is_of_node = |fault: &FaultId| matches!(faults.get(*fault).code, Code::NodeUnreachable | Code::NodeNotReady);
    let is_tainted = |fault: &FaultId| is_of_node(fault) || message.contains("untolerated taint");
    let mut blamed =
        only.and_then(|node| faults.of(node.id())).filter(is_tainted).or_else(|| faults.of(owner).filter(is_of_node));
    if message.contains("untolerated taint") && cluster.all.nodes.len() <= 2 * super::LISTED {
        let of_nodes: Option<Vec<FaultId>> = cluster.all.nodes.iter().map(|node| faults.of(node.id())).collect();
        blamed = blamed.or(of_nodes.and_then(|all| all.first().copied()));
    }
    if blamed.is_some() {
        return blamed;
    }
    // A cordon is the cause if the pod excludes all other nodes, or there are none.
    let reason =
        REASONS.iter().find(|(reason, _)| message.split("preemption:").next().is_some_and(|it| it.contains(reason)));
    let is_cordoned =
        message.contains("were unschedulable") && reason.is_none_or(|(it, _)| it.starts_with("node affinity"));
    let fits =
        |node: &Node| pod.spec.node_selector.iter().all(|(key, value)| node.metadata.labels.get(key) == Some(value));
    let has_only_selector = reason.is_none() || pod.spec.node_selector.iter().next().is_some();
    let is_cordoned = is_cordoned && has_only_selector && cluster.affords(owner.namespace, cluster.all.nodes.len());
    let cordoned = || cluster.all.nodes.iter().find(|node| node.spec.unschedulable && fits(node));
    if let Some(node) = only.or_else(|| is_cordoned.then(cordoned)?).filter(|node| node.spec.unschedulable) {
        let fault =
            Fault::new(Code::NodeCordoned, node.id(), "is cordoned, and pods that fit no other node wait for it", "");
        return Some(faults.add(fault.command(kubectl("", "uncordon {}", &[&node.metadata.name]))));
    }
    let mut what = format!("cannot be scheduled: {}", message.split(" preemption:").next().unwrap_or_default());
    if message.contains("affinity/selector") && pod.spec.node_selector.iter().next().is_some() {
        what = format!("{what} Its nodeSelector is {}.", labels(&pod.spec.node_selector));
    }
    if message.contains("untolerated taint") && cluster.affords(owner.namespace, cluster.all.nodes.len()) {
        let nodes = cluster.all.nodes.iter().filter(|node| fits(node));
        let taints = nodes.flat_map(|node| node.spec.taints.iter().map(|taint| (&node.metadata.name, taint)));
        let taints = taints.filter(|(_, taint)| &*taint.effect != "PreferNoSchedule");
        what = format!(
            "{what} The taints are: {}",
            list(taints.map(|(node, it)| format!("{}={}:{} on {node}", it.key, it.value, it.effect)))
        );
    }
    let remedy = reason.map_or("correct that on a node or in the pod's template", |(_, remedy)| remedy);
    Some(faults.add(subject.to_edit(Code::Unschedulable, what, remedy)))
}

/// The node that a selector or a local volume binds the pod to.
fn only_node<'a>(subject: &Subject<'_, 'a>) -> Option<&'a Node> {
    let Subject { cluster, pod, .. } = *subject;
    let selected = pod.spec.node_selector.get(HOST_NAME).and_then(|host| cluster.nodes.get(host).copied());
    selected.or_else(|| cluster.claims_of(pod).into_iter().find_map(|claim| cluster.node_of(claim)))
}
