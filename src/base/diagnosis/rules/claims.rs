//! Claims without a volume, and volumes that could not be reclaimed.

use std::collections::{HashMap, HashSet};

use coracle_common::findings::Code;

use super::volumes::Volumes;
use super::{OVERDUE, SETTLED, STUCK, detail, list};
use crate::cluster::Cluster;
use crate::faults::{Fault, Faults};
use crate::kind::Kind;
use crate::model::condition;
use crate::model::other::{Claim, PersistentVolume, StorageClass};
use crate::model::pod::Pod;

type Classes<'a> = HashMap<&'a str, &'a StorageClass>;

/// The provisioner of a class whose volumes are created by hand.
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";
const LOCAL_PROVISIONER: &str = "rancher.io/local-path";
const CREATE_VOLUME: &str = "create a PersistentVolume with the claim's class, size, access modes and volumeMode";

pub(super) fn apply<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) {
    let classes: Classes = cluster.all.storage_classes.iter().map(|class| (&*class.metadata.name, class)).collect();
    let released = cluster.all.volumes.iter().filter(|volume| &*volume.status.phase == "Released");
    let former = |volume: &'a PersistentVolume| {
        let claim = volume.spec.claim_ref.as_ref()?;
        Some((Kind::PersistentVolumeClaim.named(&claim.namespace, &claim.name), volume))
    };
    let released: HashMap<_, _> = released.filter_map(former).collect();
    let volumes = Volumes::new(cluster);
    let lacks_volume = |pod: &&Pod| {
        let refusal = condition(&pod.status.conditions, "PodScheduled", false).filter(|_| pod.is_active());
        refusal.is_some_and(|it| it.message.contains("persistent volumes to bind"))
    };
    let awaited: HashSet<_> =
        cluster.all.pods.iter().filter(lacks_volume).flat_map(|pod| cluster.claims_of(pod)).collect();
    for claim in cluster.all.claims.iter().filter(|claim| !claim.metadata.is_deleted()) {
        let fault = match &*claim.status.phase {
            "Pending" if cluster.age(&claim.metadata) > SETTLED && !cluster.is_cloning(claim) => {
                let fault = unbound(cluster, claim, &classes, &volumes, awaited.contains(&claim.id()));
                let former = released.get(&claim.id()).filter(|volume| fits(claim, volume));
                former.map(|volume| retained(claim, volume).advice_if(fault.is_none())).or(fault)
            }
            "Lost" => {
                let what = format!("has lost its volume: the PersistentVolume {} was deleted", claim.spec.volume_name);
                let remedy =
                    "create a PersistentVolume of that name for the same data, or recreate the claim for an empty one";
                Some(Fault::new(Code::ClaimLost, claim.id(), what, remedy).critical())
            }
            "Bound" => resize(cluster, claim),
            _ => None,
        };
        if let Some(fault) = fault {
            faults.add(fault);
        }
    }
    for volume in cluster.all.volumes.iter().filter(|volume| &*volume.status.phase == "Failed") {
        let what = format!("could not be reclaimed{}", detail(&volume.status.message));
        let fault = Fault::new(Code::VolumeFailed, volume.id(), what, "remove its data yourself, then delete it");
        faults.add(fault.command(volume.id().command("delete", "")).advice());
    }
}

fn fits(claim: &Claim, volume: &PersistentVolume) -> bool {
    claim.spec.storage_class_name.as_deref().unwrap_or_default() == &*volume.spec.storage_class_name
        && (claim.spec.volume_name.is_empty() || claim.spec.volume_name == volume.metadata.name)
}

/// Any other remedy would start the application on an empty volume.
fn retained<'a>(claim: &'a Claim, volume: &'a PersistentVolume) -> Fault<'a> {
    let what = format!(
        "has no volume: the PersistentVolume {} is Released, since it belonged to an earlier claim of that name",
        volume.metadata.name
    );
    let command =
        volume.id().command("patch", r#"--type=merge -p '{"spec":{"claimRef":{"uid":null,"resourceVersion":null}}}'"#);
    Fault::new(Code::ClaimPending, claim.id(), what, "to use its data again").related(volume.id()).command(command)
}

/// A volume that nearly fits is more likely the cause than the class or its provisioner.
fn unbound<'a>(
    cluster: &Cluster<'a>,
    claim: &'a Claim,
    classes: &Classes<'a>,
    volumes: &Volumes<'a>,
    is_awaited: bool,
) -> Option<Fault<'a>> {
    let class = classes.get(claim.spec.storage_class_name.as_deref().unwrap_or_default());
    let is_static = class.is_none_or(|class| &*class.provisioner == NO_PROVISIONER);
    let other = pending(cluster, claim, classes);
    if other.is_none() && !(is_awaited && is_static && class.is_some()) {
        return None;
    }
    let Some((volume, why)) = volumes.mismatch(cluster, claim, is_static) else { return other };
    let (mut what, mut remedy) =
        (format!("has no volume: {why}"), format!("{CREATE_VOLUME}, or recreate the claim to match a free one"));
    if let Some(other) = other.filter(|_| !is_static && claim.spec.volume_name.is_empty()) {
        what = format!("{what}; {}", other.finding.what.split_once(": ").map_or("", |(_, why)| why));
        remedy = format!("{remedy}; or {}", other.finding.remedy);
    }
    Some(Fault::new(Code::ClaimPending, claim.id(), what, remedy).related(volume.id()))
}

fn pending<'a>(cluster: &Cluster<'a>, claim: &'a Claim, classes: &Classes<'a>) -> Option<Fault<'a>> {
    let fault = |code, why: &str, remedy: &str| Fault::new(code, claim.id(), format!("has no volume: {why}"), remedy);
    let name = claim.spec.storage_class_name.as_deref();
    let known = || list(cluster.all.storage_classes.iter().map(|class| &class.metadata.name));
    let warning = cluster.events(&claim.metadata).find(|event| event.is_warning()).map(|event| &*event.message);
    if !claim.spec.volume_name.is_empty() {
        let why = format!("the PersistentVolume {} does not exist or does not fit", claim.spec.volume_name);
        let remedy = "create that volume with the claim's class, size and access modes, and without another claimRef";
        return Some(fault(Code::ClaimPending, &(why + &detail(warning.unwrap_or_default())), remedy));
    }
    let Some(name) = name.filter(|name| !name.is_empty()) else {
        let (why, remedy) = match name {
            None => ("it names no storage class, and none is the default", "set storageClassName in the claim"),
            Some(_) => (
                "its storageClassName is empty, and no PersistentVolume without a class matches",
                "create a volume with its size and access modes, or recreate the claim with a storageClassName",
            ),
        };
        return Some(fault(Code::ClaimPending, why, &format!("{remedy}; the classes are: {}", known())));
    };
    let reference = Kind::StorageClass.named("", name);
    if cluster.is_missing(reference) {
        let why = format!("the StorageClass {name:?} does not exist, and no PersistentVolume of that class matches");
        let remedy = format!("create the class, or recreate the claim with another storageClassName: {}", known());
        return Some(fault(Code::StorageClassMissing, &why, &remedy).related(reference));
    }
    let class = classes.get(name);
    let has_consumer = claim.metadata.annotation(|all| &all.selected_node).is_some();
    let may_wait = class.is_none_or(|class| &*class.volume_binding_mode == "WaitForFirstConsumer");
    if class.is_some_and(|class| &*class.provisioner == NO_PROVISIONER) {
        let why = format!("no PersistentVolume of the class {name} matches, and that class provisions none");
        return (!may_wait).then(|| fault(Code::ClaimPending, &why, CREATE_VOLUME));
    }
    if let Some(message) = warning {
        if class.is_some_and(|class| class.parameters.copies.is_some() && &*class.provisioner == LOCAL_PROVISIONER) {
            let remedy =
                "remove that cause, after which the volume is created, or recreate the claim with another class";
            return Some(fault(Code::VolumeNotReplicated, message, remedy));
        }
        let remedy = match claim.spec.data_source_ref {
            Some(_) => {
                "remove that cause, after which the copy is retried, or recreate the claim with another dataSource or size"
            }
            None => "recreate the claim with what its class supports, or repair the provisioner",
        };
        return Some(fault(Code::ClaimPending, message, remedy));
    }
    let provisioner = &class?.provisioner;
    // A claim can be much older than its first pod.
    let request = cluster.events(&claim.metadata).find(|event| &*event.reason == "ExternalProvisioning");
    let waited = cluster.since(request.map_or(claim.metadata.creation_timestamp, |it| it.metadata.creation_timestamp));
    let is_due = if may_wait {
        has_consumer && waited > if request.is_some() { OVERDUE } else { STUCK }
    } else {
        waited > SETTLED
    };
    is_due.then(|| {
        let why = format!("no volume matches, and the provisioner {provisioner} has not created one");
        fault(Code::ClaimPending, &why, "install or start that provisioner, or recreate the claim with another class")
    })
}

fn resize<'a>(cluster: &Cluster<'a>, claim: &'a Claim) -> Option<Fault<'a>> {
    let is_error = |one: &&crate::model::Condition| one.kind.ends_with("ResizeError") && &*one.status == "True";
    let error = claim.status.conditions.iter().find(is_error)?;
    (&*error.reason == "Infeasible" || cluster.since(error.last_transition_time) > OVERDUE).then(|| {
        let what = format!("cannot be resized{}", detail(&error.message));
        Fault::new(Code::ClaimResizeFailing, claim.id(), what, "make room in the storage, or request less").edit()
    })
}
