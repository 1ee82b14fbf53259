//! Names of volumes on which kubelet, scheduler and controllers must agree.

use k8s_openapi::api::core::v1::{Pod, Volume};
use sha2::{Digest, Sha256};

/// Begins every [`unique_name`].
pub const CSI_PREFIX: &str = "kubernetes.io/csi/";

/// The claim behind a pod's volume: the one that it names, or that of a generic ephemeral volume.
pub fn claim_name(pod: &Pod, volume: &Volume) -> Option<String> {
    let pod = pod.metadata.name.as_deref().unwrap_or_default();
    let own = || volume.ephemeral.as_ref().map(|_| format!("{pod}-{}", volume.name));
    volume.persistent_volume_claim.as_ref().map(|claim| claim.claim_name.clone()).or_else(own)
}

/// The claims behind all volumes of a pod.
pub fn claim_names(pod: &Pod) -> impl Iterator<Item = String> {
    pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).filter_map(|volume| claim_name(pod, volume))
}

/// A CSI volume as a Node lists it in `volumesInUse` and `volumesAttached`.
pub fn unique_name(driver: &str, handle: &str) -> String {
    format!("{CSI_PREFIX}{driver}^{handle}")
}

/// The VolumeAttachment of the volume with this [`unique_name`] on a node.
pub fn attachment_name(volume: &str, node: &str) -> String {
    let (driver, handle) = volume.trim_start_matches(CSI_PREFIX).split_once('^').unwrap_or_default();
    format!("csi-{:x}", Sha256::digest(format!("{handle}{driver}{node}")))
}
