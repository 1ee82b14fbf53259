//! Why the PersistentVolumes that exist do not fit a claim.

use std::collections::HashMap;

use coracle_apimachinery::ordering::Order;
use coracle_apimachinery::quantity::Quantity;

use super::{LISTED, list};
use crate::cluster::Cluster;
use crate::kind::Kind;
use crate::model::Text;
use crate::model::other::{Claim, PersistentVolume};

/// Volumes of a class that each claim is compared with.
const COMPARED_MAX: usize = 32;

/// By class, the available ones first.
pub(super) struct Volumes<'a>(HashMap<&'a str, Vec<&'a PersistentVolume>>);

impl<'a> Volumes<'a> {
    pub(super) fn new(cluster: &Cluster<'a>) -> Self {
        // One that was provisioned for another claim was never meant for this one.
        let is_offered = |volume: &&PersistentVolume| {
            volume.spec.claim_ref.is_none() || volume.metadata.annotation(|all| &all.provisioned_by).is_none()
        };
        let mut all: Vec<_> = cluster.all.volumes.iter().filter(is_offered).collect();
        all.order_by_key(|volume| !is_available(volume));
        let mut classes: HashMap<&str, Vec<_>> = HashMap::new();
        all.into_iter().for_each(|volume| classes.entry(&volume.spec.storage_class_name).or_default().push(volume));
        Volumes(classes)
    }

    /// The closest volume and its differences; none if one fits. Taken ones count only where nothing provisions more.
    pub(super) fn mismatch(
        &self,
        cluster: &Cluster<'a>,
        claim: &Claim,
        is_static: bool,
    ) -> Option<(&'a PersistentVolume, String)> {
        let candidates: Vec<&PersistentVolume> = if claim.spec.volume_name.is_empty() {
            let class = self.0.get(claim.spec.storage_class_name.as_deref().unwrap_or_default())?;
            class.iter().take(COMPARED_MAX).copied().filter(|volume| is_static || is_available(volume)).collect()
        } else {
            vec![*cluster.volumes.get(&*claim.spec.volume_name)?]
        };
        let compared = candidates.into_iter().map(|volume| (volume, differences(claim, volume)));
        let (volume, all) = compared.min_by_key(|(volume, all)| (!all.is_empty(), !is_available(volume), all.len()))?;
        (!all.is_empty())
            .then(|| (volume, format!("the PersistentVolume {} {}", volume.metadata.name, all.join(", and "))))
    }
}

fn is_available(volume: &PersistentVolume) -> bool {
    &*volume.status.phase == "Available"
}

fn differences(claim: &Claim, volume: &PersistentVolume) -> Vec<String> {
    let (wanted, offered, mut all) = (&claim.spec, &volume.spec, Vec::new());
    let modes = || offered.access_modes.iter().take(LISTED);
    if let Some(mode) = wanted.access_modes.iter().take(LISTED).find(|mode| !modes().any(|it| it == *mode)) {
        all.push(format!("offers {}, not {mode}", list(modes())));
    }
    let (size, request) = (&offered.capacity.storage, &wanted.resources.requests.storage);
    if Quantity::parse(size).is_ok_and(|size| Quantity::parse(request).is_ok_and(|it| size.value() < it.value())) {
        all.push(format!("holds {size}, not {request}"));
    }
    let [has, needs] =
        [&offered.volume_mode, &wanted.volume_mode].map(|mode: &Option<Text>| mode.as_deref().unwrap_or("Filesystem"));
    if has != needs {
        all.push(format!("has the volumeMode {has}, not {needs}"));
    }
    let holder = offered.claim_ref.as_ref().map(|it| Kind::PersistentVolumeClaim.named(&it.namespace, &it.name));
    all.extend(holder.filter(|holder| *holder != claim.id()).map(|holder| format!("belongs to {holder}")));
    all
}
