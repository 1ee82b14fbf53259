//! Ready workloads that keep logging the same error. For a worker or a database, nothing else shows that it does no work.

use std::collections::HashSet;

use coracle_common::findings::Code;

use super::OVERDUE;
use super::pods::Subject;
use crate::cluster::Cluster;
use crate::faults::Faults;
use crate::kind::Kind;
use crate::reference::Ref;

pub(super) fn apply<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) {
    if !cluster.all.reads_ready_logs {
        return;
    }
    let mut judged = visited(cluster);
    for pod in cluster.all.pods.iter().filter(|pod| pod.is_active()) {
        let subject = Subject { cluster, pod, owner: cluster.owner(pod) };
        let is_settled = pod.ready_since().is_some_and(|time| cluster.since(time) >= OVERDUE);
        if !is_settled || faults.of(subject.owner).is_some() || !judged.insert(subject.owner) {
            continue;
        }
        let Some(container) = pod.spec.containers.first() else { continue };
        if let Some(line) = subject.repeated_error(&container.name) {
            let what = format!("is ready, but keeps logging an error: {line}");
            let remedy = "if the application does not work, correct that error here, or in the client that causes it";
            let fault = subject.fault(Code::ErrorsLogged, what, remedy).command(subject.logs(&container.name, false));
            faults.add(fault.advice());
        }
    }
}

/// The responses of these workloads are better evidence, and any visitor can make them log an error.
fn visited<'a>(cluster: &Cluster<'a>) -> HashSet<Ref<'a>> {
    let entries = cluster.all_evidence().flat_map(|evidence| &evidence.responses);
    let services = entries.filter_map(|it| cluster.services.get(&Kind::Service.named(&it.namespace, &it.service)));
    let pods = services.flat_map(|service| cluster.select(service).unwrap_or_default().pods);
    pods.map(|pod| cluster.owner(pod)).collect()
}
