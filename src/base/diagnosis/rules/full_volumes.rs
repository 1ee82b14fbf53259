//! Volumes without space or inodes. The finding belongs to the claim or the workload, not to the node.

use coracle_apimachinery::quantity::Quantity;
use coracle_common::evidence::volume::{FullVolume, Medium};
use coracle_common::findings::Code;
use coracle_image_format::format_size;

use super::pods::Subject;
use crate::cluster::Cluster;
use crate::faults::{Fault, FaultId, Faults};

pub(super) const SHARED_MEMORY_REMEDY: &str =
    "mount an emptyDir with `medium: Memory` at /dev/shm, whose sizeLimit is enough for the program";

pub(super) fn apply<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) {
    for entry in cluster.all_evidence().flat_map(|evidence| &evidence.volumes) {
        let Some(subject) = Subject::named(cluster, &entry.namespace, &entry.pod) else { continue };
        let symptom = faults.symptom(subject.pod.id(), subject.owner).filter(|_| entry.is_exhausted());
        let (volume, remedy) = match entry.medium {
            Medium::Claim => {
                of_claim(subject, entry, symptom, faults);
                continue;
            }
            Medium::SharedMemory => ("/dev/shm".to_owned(), SHARED_MEMORY_REMEDY.to_owned()),
            Medium::Memory if entry.counts_inodes => {
                (format!("emptyDir {:?} in memory", entry.volume), "have the program keep fewer files there".to_owned())
            }
            Medium::Memory => (
                format!("emptyDir {:?} in memory", entry.volume),
                "raise its sizeLimit and the memory limit, or have the program keep less there".to_owned(),
            ),
            // The node reports its own disk, so the pod is named only if it suffers.
            Medium::Disk if symptom.is_some() => (
                format!("emptyDir {:?} on the disk of the node {}", entry.volume, subject.pod.node_name),
                "delete files on that disk, or move the data to a claim".to_owned(),
            ),
            Medium::Disk | Medium::Unknown => continue,
        };
        let what = format!("has a full volume: its {volume} has {}", remainder(entry));
        faults.suspect(subject.to_edit(Code::PodVolumeFull, what, &remedy), symptom);
    }
}

/// A full claim is a problem even while its pods are ready, since they lose what they write.
fn of_claim<'a>(subject: Subject<'_, 'a>, entry: &FullVolume, symptom: Option<FaultId>, faults: &mut Faults<'a>) {
    let cluster = subject.cluster;
    let Some(claim) = cluster.claims_of(subject.pod).into_iter().find(|claim| claim.name == entry.volume) else {
        return;
    };
    let requested = cluster.claims.get(&claim).and_then(|it| Quantity::parse(&it.spec.resources.requests.storage).ok());
    // Without a quota, a volume has the size of the disk that it shares.
    let is_shared = requested.is_some_and(|size| i128::from(entry.capacity) > 2 * i128::from(size.value()));
    let fault = || {
        let what = format!("is full: its volume has {}", remainder(entry));
        let fault = |remedy: &str| Fault::new(Code::FullVolumes, claim, &what, remedy);
        if entry.counts_inodes {
            fault("delete files that are not needed, however small, or move the data to a larger volume")
        } else if is_shared {
            fault("free space on its disk, which other data shares; `coracle status` on its node names what fills it")
        } else {
            fault("delete data, or raise spec.resources.requests.storage if its class allows expansion").edit()
        }
    };
    if symptom.is_some() {
        faults.suspect(fault(), symptom);
    }
    faults.add(fault());
}

fn remainder(entry: &FullVolume) -> String {
    if entry.counts_inodes {
        format!("{} of {} inodes free", entry.available, entry.capacity)
    } else {
        format!("{} of {} free", format_size(entry.available), format_size(entry.capacity))
    }
}
