//! Bound claims whose node responds, and lacks their folder. That is a problem before any pod needs them.

use coracle_common::evidence::volume::NodeVolume;
use coracle_common::findings::Code;

use super::detail;
use crate::cluster::Cluster;
use crate::faults::{Fault, Faults};
use crate::kind::Kind;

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
