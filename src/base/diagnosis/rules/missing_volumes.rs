//! Bound claims whose node responds, and lacks their folder. That is a problem before any pod needs them.

use coracle_common::evidence::volume::NodeVolume;
use coracle_common::findings::Code;

use super::detail;
use super::pods::Subject;
use crate::cluster::Cluster;
use crate::faults::{Fault, FaultId, Faults};
use crate::kind::Kind;
use crate::reference::Ref;

pub(super) fn apply<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) {
    for evidence in cluster.all_evidence() {
        // The evidence may be older than the claim of that name.
        let is_bound = |entry: &&NodeVolume| {
            let claim = cluster.claims.get(&Kind::PersistentVolumeClaim.named(&entry.namespace, &entry.claim));
            claim.is_some_and(|claim| *claim.spec.volume_name == *entry.volume && !claim.metadata.is_deleted())
        };
        let missing: Vec<&'a NodeVolume> = evidence.missing_volumes.iter().filter(is_bound).collect();
        for entry in &missing {
            faults.add(fault(entry, &missing));
        }
    }
}

/// The claim without data that keeps a pod from being ready. The empty folder of a new machine exists, so the only evidence
/// of it is the kubelet's refusal to mount it. That does not pass by itself, so it is reported at once.
pub(super) fn of_pod<'a>(subject: &Subject<'_, 'a>, faults: &mut Faults<'a>) -> Option<FaultId> {
    let Subject { cluster, pod, .. } = *subject;
    if pod.ready_since().is_some() {
        return None;
    }
    let claims = cluster.claims_of(pod);
    if let Some(known) = claims.iter().find_map(|claim| faults.find(Code::VolumeMissing, *claim)) {
        return Some(known);
    }
    // The event outlasts the refusal.
    if pod.containers().any(|(_, status)| status.state.running.is_some()) {
        return None;
    }
    let is_refused = |claim: &Ref<'a>| {
        let hint = format!(
            "this new machine: mount its disk, or run `coracle volume restore {}/{}`",
            claim.namespace, claim.name
        );
        let mut latest = cluster.events(&pod.metadata).take_while(|event| &*event.reason == "FailedMount");
        // Only the name of a claim that exists is validated, and so fit for a command.
        cluster.claims.contains_key(claim) && latest.any(|event| event.message.contains(&hint))
    };
    let refused: Vec<Ref<'a>> = claims.into_iter().filter(is_refused).collect();
    let claim = *refused.first()?;
    let names: Vec<String> = refused.iter().map(|it| format!("{}/{}", it.namespace, it.name)).collect();
    let what = format!("has no data: its directory on the node {} is empty", pod.node_name);
    let remedy = "mount the disk that holds it; if the data is lost, restore its backup";
    let command = format!("coracle volume restore {}", names.join(" "));
    Some(faults.add(Fault::new(Code::VolumeMissing, claim, what, remedy).command(Some(command)).critical()))
}

/// `all` are those of its namespace. The claims of a pod are restored only together, so the command names those that are alike.
fn fault<'a>(entry: &'a NodeVolume, all: &[&NodeVolume]) -> Fault<'a> {
    let kind = |it: &NodeVolume| (it.has_backup, it.has_backup || it.is_provisioned);
    let alike = all.iter().filter(|other| other.node == entry.node && kind(other) == kind(entry));
    let claims: String = alike.map(|other| format!(" {}/{}", other.namespace, other.claim)).collect();
    let (otherwise, command) = if entry.has_backup {
        ("restore its backup", Some(format!("coracle volume restore{claims}")))
    } else if entry.is_provisioned {
        (
            "it has no known backup, so start with an empty volume",
            Some(format!("coracle volume restore{claims} --empty")),
        )
    } else {
        ("create the directory again", None)
    };
    let claim = Kind::PersistentVolumeClaim.named(&entry.namespace, &entry.claim);
    let what = format!("has no data: its directory does not exist on the node {}{}", entry.node, detail(&entry.path));
    let remedy = format!("mount the disk that holds it; if the data is lost, {otherwise}");
    Fault::new(Code::VolumeMissing, claim, what, remedy).command(command).critical()
}
