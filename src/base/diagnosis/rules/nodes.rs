//! Nodes that are down or short of resources, and what they report of themselves.

use coracle_apimachinery::failover::{SERVER_ISOLATED, is_unseen_since_restore};
use coracle_common::findings::{self, Code, Finding};

use super::{SETTLED, detail, list};
use crate::cluster::Cluster;
use crate::faults::{Fault, Faults};
use crate::kind::Kind;
use crate::model::condition;
use crate::model::other::Node;
use crate::reference::kubectl;

const PRESSURES: [(&str, &str, &str); 3] = [
    ("MemoryPressure", "memory", "set memory requests and limits on its largest pods, or move pods to another node"),
    ("DiskPressure", "disk space", "free disk space on that machine; `coracle status` there lists what uses it"),
    ("PIDPressure", "process IDs", "stop the pod that creates the processes, or raise kernel.pid_max on that machine"),
];

pub(super) fn apply<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) {
    migration(cluster, faults);
    for node in &cluster.all.nodes {
        let (id, conditions) = (node.id(), &*node.status.conditions);
        let is_silent = conditions.iter().any(|one| &*one.kind == "Ready" && &*one.status == "Unknown");
        if is_silent {
            // What it has published may be outdated.
            faults.add(unreachable(node));
            continue;
        }
        let mut is_explained = condition(conditions, "Ready", true).is_some();
        for finding in published(cluster, node) {
            let is_blocking = finding.blocking;
            let fault = faults.push(Fault::published(Code::NodeNotReady, id, finding));
            if is_blocking && !std::mem::replace(&mut is_explained, true) {
                faults.affect(fault, id);
            }
        }
        let ready = condition(conditions, "Ready", false);
        if !is_explained && (ready.is_some() || cluster.age(&node.metadata) > SETTLED) {
            let what = format!("is not ready{}", detail(ready.map_or("it has not reported yet", |one| &one.message)));
            let remedy = "correct that on the machine, where `coracle status` has the details";
            faults.add(Fault::new(Code::NodeNotReady, id, what, remedy).critical());
        }
        let low = || PRESSURES.iter().filter(|(kind, ..)| condition(conditions, kind, true).is_some());
        if low().next().is_some() {
            let what = format!("is low on {}: it evicts pods and restricts new ones", list(low().map(|it| it.1)));
            faults.add(Fault::new(Code::NodePressure, id, what, Vec::from_iter(low().map(|it| it.2)).join("; ")));
        }
    }
}

/// These explain no other fault: the pods of a pending node keep running.
fn migration<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) {
    for node in cluster.all.nodes.iter().filter(|node| node.metadata.annotation(|all| &all.pending).is_some()) {
        let what = "has not moved from k3s yet, so its pods are not replaced if it fails";
        let remedy = "run the line for it that `coracle migrate --status` prints on the first server, or delete the Node if the machine is gone";
        faults.push(Fault::new(Code::NodeNotMigrated, node.id(), what, remedy));
    }
    for system in cluster.all.conventional.iter().filter(|it| it.id() == Kind::Namespace.named("", "kube-system")) {
        if let Some(version) = system.metadata.annotation(|all| &all.migrated_from) {
            let what = format!("records an unfinished migration from k3s {version}, so no volume is deleted");
            let remedy = "run `coracle migrate --finish` once you no longer need `coracle migrate --revert`";
            faults.push(Fault::new(Code::MigrationUnfinished, system.id(), what, remedy).advice());
        }
    }
}

fn unreachable(node: &Node) -> Fault<'_> {
    let ready = node.status.conditions.iter().find(|one| &*one.kind == "Ready");
    let (cause, remedy) = if ready.is_some_and(|one| &*one.reason == SERVER_ISOLATED) {
        (
            "the only server lost contact with all other machines, so failover is suspended and the node keeps its pods",
            "check the server's network first, then that machine; if it is permanently gone, release its pods",
        )
    } else if ready.is_some_and(|one| is_unseen_since_restore(Some(&*one.reason))) {
        (
            "it has not reported since the cluster was restored",
            "start that machine; if the servers have new addresses, run `coracle member locate ADDRESS` on it; if it was \
             reinstalled, join it under its old name with the server token; if it is permanently gone",
        )
    } else {
        (
            ready.map_or("", |one| &*one.message),
            "start that machine and its service, and check its network and the server's; if it is permanently gone",
        )
    };
    let what = format!("is not ready{}", detail(cause));
    let command = kubectl("", "delete node {}", &[&node.metadata.name]);
    Fault::new(Code::NodeUnreachable, node.id(), what, remedy).command(command).critical()
}

/// Another machine's text must not pass for that of the rules.
fn published(cluster: &Cluster<'_>, node: &Node) -> Vec<Finding> {
    let name = &*node.metadata.name;
    if cluster.all.own_node.as_deref() == Some(name) {
        return Vec::new();
    }
    let attributed = |found: Finding| Finding {
        what: format!("node {name} reports: {}", found.what),
        remedy: format!("node {name} suggests: {}", found.remedy),
        related: found.object.clone().filter(|object| object.kind != "Node"),
        object: Some(node.id().to_reference().into()),
        command: None,
        code: if found.code.known().is_some_and(Code::is_of_rule) { Code::Unclassified.into() } else { found.code },
        ..found
    };
    findings::parse(&node.spec.published).into_iter().map(attributed).collect()
}
