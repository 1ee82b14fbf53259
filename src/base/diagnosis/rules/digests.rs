//! Replicas that run different images under one tag, because it was pushed or imported again between their starts.

use std::collections::BTreeMap;

use coracle_common::cluster_images::{self, DOMAIN};
use coracle_common::findings::Code;

use super::{LISTED, SETTLED, list};
use crate::cluster::Cluster;
use crate::faults::{Fault, Faults};
use crate::kind::Kind;
use crate::model::images::ImageId;
use crate::model::pod::{Container, Pod};
use crate::model::workload::Workload;
use crate::reference::Ref;

const REPLICATED: [Kind; 4] = [Kind::ReplicaSet, Kind::StatefulSet, Kind::DaemonSet, Kind::ReplicationController];

/// What containers have in common whose image IDs must be equal.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Peers<'a> {
    container: &'a str,
    image: &'a str,
    revision: Option<&'a str>,
    /// Empty for a pushed image, whose digest is that of the tag on every node.
    architecture: &'a str,
    /// The digest of a manifest says nothing about that of a configuration.
    has_manifest: bool,
}

/// One of the images that peers run.
struct Version<'a> {
    id: ImageId,
    /// The first pod that runs it.
    pod: &'a Pod,
    container: &'a Container,
    count: usize,
}

pub(super) fn apply<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) {
    for set in cluster.all.workloads.iter().filter(|one| REPLICATED.iter().any(|kind| one.is(*kind))) {
        let owner = cluster.top(set.id());
        let pods = cluster.pods_of(set.id());
        if pods.len() < 2 || cluster.workloads.get(&owner).is_some_and(|top| is_being_replaced(top)) {
            continue;
        }
        // The status of a pod on a lost node is out of date.
        let is_lost = |pod: &Pod| {
            let fault = faults.of(Kind::Node.named("", &pod.node_name));
            fault.is_some_and(|fault| faults.get(fault).code == Code::NodeUnreachable)
        };
        let settled =
            pods.iter().filter(|pod| pod.is_active() && cluster.age(&pod.metadata) > SETTLED && !is_lost(pod));
        let mut groups = BTreeMap::new();
        settled.for_each(|pod| add_pod(cluster, &mut groups, pod));
        if let Some(versions) = groups.values().find(|versions| versions.len() > 1) {
            faults.add(fault(owner, versions));
        }
    }
}

/// The other kinds can stay partly updated for good, and their pods are compared within each revision.
fn is_being_replaced(workload: &Workload) -> bool {
    let status = &workload.status;
    workload.metadata.is_deleted() || (workload.is(Kind::Deployment) && status.updated_replicas < status.replicas)
}

fn rolls_out(workload: Ref<'_>) -> bool {
    [Kind::Deployment, Kind::StatefulSet, Kind::DaemonSet].into_iter().any(|kind| workload.is(kind))
}

fn add_pod<'a>(cluster: &Cluster<'a>, groups: &mut BTreeMap<Peers<'a>, Vec<Version<'a>>>, pod: &'a Pod) {
    for (container, status) in pod.containers() {
        let (id, image) = (status.image_id, &*container.image);
        if id == ImageId::Unknown || image.contains('@') || pod.is_init(container) {
            continue;
        }
        let architecture =
            if cluster_images::is_in_domain(image) { Some("") } else { cluster.architecture(&pod.node_name) };
        let Some(architecture) = architecture else { continue };
        let revision = pod.metadata.labels.get("controller-revision-hash");
        let has_manifest = matches!(id, ImageId::Manifest(_));
        let versions = groups
            .entry(Peers { container: &container.name, image, revision, architecture, has_manifest })
            .or_default();
        match versions.iter().position(|known| is_same(cluster, known, id, pod)) {
            Some(index) => versions[index].count += 1,
            None if versions.len() <= LISTED => versions.push(Version { id, pod, container, count: 1 }),
            None => {}
        }
    }
}

fn is_same(cluster: &Cluster<'_>, known: &Version<'_>, id: ImageId, pod: &Pod) -> bool {
    let mut nodes = [known.pod, pod].into_iter().filter_map(|pod| cluster.nodes.get(&*pod.node_name));
    known.id == id || nodes.any(|node| node.status.images.are_one_image(known.id, id))
}

fn fault<'a>(owner: Ref<'a>, versions: &[Version<'a>]) -> Fault<'a> {
    let Container { name, image, image_pull_policy, .. } = versions[0].container;
    let describe = |Version { id, pod, count, .. }: &Version| {
        let others = if *count > 1 { format!(" and {} more", count - 1) } else { String::new() };
        format!("{id} in {} on {}{others}", pod.metadata.name, pod.node_name)
    };
    let what =
        format!("runs different digests of {image} in container {name}: {}", list(versions.iter().map(describe)));
    let restart = if rolls_out(owner) { "restart it" } else { "delete its pods" };
    let remedy = match (cluster_images::is_in_domain(image), &**image_pull_policy) {
        (true, "Never") => {
            "remove imagePullPolicy: Never, with which each node keeps its own copy of the tag".to_owned()
        }
        (true, _) | (false, "Always") => format!("{restart}, so that all replicas run the tag's current digest"),
        (false, _) => format!(
            "each node keeps its own copy of a tag: use a new tag or a digest, or a name in {DOMAIN} from \
             `coracle images push`; or import or pull the current image on every node and {restart}"
        ),
    };
    let is_restart_enough = match &**image_pull_policy {
        "Never" => false,
        policy => policy == "Always" || cluster_images::is_in_domain(image),
    };
    let command = if is_restart_enough && rolls_out(owner) { owner.command("rollout restart", "") } else { None };
    Fault::new(Code::ImageDigestsDiffer, owner, what, remedy).command(command)
}
