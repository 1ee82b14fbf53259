//! Objects whose deletion does not finish.

use std::collections::HashMap;

use coracle_common::findings::Code;

use super::{OVERDUE, STUCK, duration, list};
use crate::cluster::Cluster;
use crate::faults::{Fault, FaultId, Faults};
use crate::kind::Kind;
use crate::model::Metadata;
use crate::model::pod::Pod;
use crate::reference::Ref;

pub(super) fn apply<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) {
    let all = cluster.all;
    // What holds up the deletion of each namespace.
    let mut held: HashMap<&str, FaultId> = HashMap::new();
    // A pod's time of deletion is the end of its grace period.
    for pod in all.pods.iter().filter(|pod| cluster.since(pod.metadata.deletion_timestamp) > OVERDUE) {
        let fault = faults.of(pod.id()).unwrap_or_else(|| {
            let fault = finalized(cluster, pod.id(), &pod.metadata).unwrap_or_else(|| unconfirmed(cluster, pod));
            faults.add(fault)
        });
        held.insert(&pod.metadata.namespace, fault);
    }
    let deleted: Vec<_> =
        all.claims.iter().filter(|it| cluster.since(it.metadata.deletion_timestamp) > OVERDUE).collect();
    let pods = all.pods.iter().filter(|pod| !deleted.is_empty() && !pod.node_name.is_empty());
    let users: HashMap<Ref, &Pod> =
        pods.flat_map(|pod| cluster.claims_of(pod).into_iter().map(move |it| (it, pod))).collect();
    for claim in deleted {
        match users.get(&claim.id()) {
            Some(pod) if pod.metadata.is_deleted() => {
                faults.of(pod.id()).into_iter().for_each(|it| faults.affect(it, claim.id()))
            }
            Some(pod) => {
                let what = format!("is stuck terminating: the pod {} still uses it", pod.metadata.name);
                let remedy = "copy what you need, since its data may be deleted with it; then";
                let fault = Fault::new(Code::DeletionStuck, claim.id(), what, remedy);
                faults.add(fault.command(pod.id().command("delete", "")));
            }
            None => held.extend(
                finalized(cluster, claim.id(), &claim.metadata).map(|it| (claim.id().namespace, faults.add(it))),
            ),
        }
    }
    let others = (all.workloads.iter().map(|it| (it.id(), &it.metadata)))
        .chain(all.services.iter().map(|it| (it.id(), &it.metadata)))
        .chain(all.routes.iter().map(|it| (it.id(), &it.metadata)))
        .chain(all.conventional.iter().filter(|it| !it.is(Kind::Namespace)).map(|it| (it.id(), &it.metadata)));
    for (id, metadata) in others.filter(|(_, metadata)| cluster.since(metadata.deletion_timestamp) > STUCK) {
        held.extend(finalized(cluster, id, metadata).map(|fault| (id.namespace, faults.add(fault))));
    }
    let api = all.conventional.iter().filter(|it| it.is(Kind::APIService)).find_map(|it| faults.of(it.id()));
    for namespace in all.conventional.iter().filter(|it| it.is(Kind::Namespace)) {
        let waited = cluster.since(namespace.metadata.deletion_timestamp);
        if waited > STUCK {
            let causes: Vec<_> = namespace.status.conditions.iter().filter(|one| &*one.status == "True").collect();
            let is_of_api = causes.iter().any(|one| &*one.kind == "NamespaceDeletionDiscoveryFailure");
            let messages: Vec<&str> = causes.iter().map(|one| &*one.message).collect();
            let what = format!("has been terminating for {}: {}", duration(waited), messages.join("; "));
            let remedy = "start the controller that owns the finalizers, or remove them from the objects that remain";
            let fault = faults.add(Fault::new(Code::DeletionStuck, namespace.id(), what, remedy));
            let cause = api.filter(|_| is_of_api).or(held.get(&*namespace.metadata.name).copied());
            cause.into_iter().for_each(|cause| faults.explain(fault, cause));
        }
    }
}

/// Deletion in the foreground waits for the dependents, which have faults of their own.
fn finalized<'a>(cluster: &Cluster<'a>, id: Ref<'a>, metadata: &Metadata) -> Option<Fault<'a>> {
    let finalizers: Vec<_> = metadata.finalizers.iter().filter(|name| &***name != "foregroundDeletion").collect();
    (!finalizers.is_empty()).then(|| {
        let waited = duration(cluster.since(metadata.deletion_timestamp));
        let what = format!("is stuck terminating: it has waited {waited} for the finalizers {}", list(finalizers));
        let remedy = "start the controller that owns them; if it was removed, skip its clean-up";
        Fault::new(Code::DeletionStuck, id, what, remedy)
            .command(id.command("patch", r#"--type=merge -p '{"metadata":{"finalizers":null}}'"#))
    })
}

fn unconfirmed<'a>(cluster: &Cluster<'a>, pod: &'a Pod) -> Fault<'a> {
    let (late, node) = (duration(cluster.since(pod.metadata.deletion_timestamp)), &pod.node_name);
    let why = super::detail(cluster.warning(&pod.metadata).map_or("", |event| &event.message));
    let what =
        format!("is stuck terminating: its grace period ended {late} ago, and the node {node} has not stopped it{why}");
    let remedy = "check that node's log; once its containers are certainly stopped";
    Fault::new(Code::DeletionStuck, pod.id(), what, remedy).command(pod.id().command("delete", "--force"))
}
