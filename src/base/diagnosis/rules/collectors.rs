//! Log collectors that choose their parser by the prefix of a container's id.

use std::collections::{BTreeMap, BTreeSet};

use coracle_apimachinery::ordering::Gather;
use coracle_common::findings::Code;

use crate::cluster::Cluster;
use crate::faults::{Fault, Faults};
use crate::kind::Kind;
use crate::model::pod::{Pod, Runtime};

/// The images that Grafana's k8s-monitoring chart runs, in any registry.
const IMAGES: [&str; 2] = ["grafana/alloy", "grafana/agent"];

pub(super) fn apply<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) {
    let collectors: Vec<&Pod> = cluster.all.pods.iter().filter(|pod| pod.is_active() && reads_log_files(pod)).collect();
    if collectors.is_empty() {
        return;
    }
    let mut examples: BTreeMap<&str, &Pod> = BTreeMap::new();
    let mut newest: BTreeMap<&str, &Pod> = BTreeMap::new();
    for pod in cluster.all.pods.iter().filter(|pod| pod.is_active()) {
        if has_own_prefix(pod) {
            examples.entry(&pod.node_name).or_insert(pod);
        }
        let known = newest.entry(&pod.node_name).or_insert(pod);
        if pod.last_start >= known.last_start {
            *known = pod;
        }
    }
    let nodes: BTreeSet<&str> = collectors.iter().map(|pod| &*pod.node_name).gather();
    let affected = nodes.into_iter().filter(|node| examples.contains_key(node));
    let is_set = affected.filter_map(|node| newest.get(node).copied()).all(shows_setting);
    for collector in collectors {
        let Some(example) = examples.get(&*collector.node_name) else { continue };
        let what =
            "runs Grafana's collector, which may not parse the logs of containers whose id begins with coracle://";
        let mut remedy = format!(
            "restart the pods that still have such ids, such as {}/{}",
            example.metadata.namespace, example.metadata.name
        );
        if !is_set {
            remedy.insert_str(0, "unless you have done so, set `container-id-prefix: containerd` on every node and restart Coracle; then ");
        }
        faults.add(Fault::new(Code::CollectorNeedsIdPrefix, cluster.owner(collector), what, remedy).advice());
    }
}

/// Only a collector on each node does.
fn reads_log_files(pod: &Pod) -> bool {
    pod.metadata.controller().is_some_and(|owner| owner.is(Kind::DaemonSet))
        && pod.containers().any(|(spec, _)| is_collector(&spec.image))
}

/// A container that has ended writes no more logs.
fn has_own_prefix(pod: &Pod) -> bool {
    pod.containers().any(|(_, status)| status.state.terminated.is_none() && status.runtime == Runtime::Coracle)
}

/// A Node does not publish the setting, but the id of its newest container shows it.
fn shows_setting(pod: &Pod) -> bool {
    let statuses = pod.containers().map(|(_, status)| status);
    let newest = statuses.max_by_key(|status| status.state.running.as_ref().map(|it| it.started_at));
    newest.is_some_and(|status| status.runtime == Runtime::Containerd)
}

fn is_collector(image: &str) -> bool {
    image.split([':', '@']).any(|part| IMAGES.iter().any(|name| part.ends_with(name)))
}
