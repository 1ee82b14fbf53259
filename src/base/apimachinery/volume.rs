//! Names of volumes on which kubelet, scheduler and controllers must agree.

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Volume};
use sha2::{Digest, Sha256};

/// Begins every [`unique_name`].
pub const CSI_PREFIX: &str = "kubernetes.io/csi/";

/// The namespace of backups, restores and moves of volumes: their records, Jobs and credentials.
pub const OPERATIONS_NAMESPACE: &str = "coracle-volumes";
/// On a PersistentVolume: the operation that is replacing or moving its data. No pod starts on it, and its node and path may change.
pub const HELD_BY: &str = "coracle.io/held-by";
/// On a PersistentVolume: its folders other than the current one.
pub const FORMER_COPIES: &str = "coracle.io/former-copies";
/// The group and kind of a `dataSourceRef` that names the backups of a claim.
pub const BACKUP_SOURCE: (&str, &str) = ("coracle.io", "VolumeBackup");
/// Begins the names of the volumes through which a backup reads a folder that pods can change.
pub const LIVE_PREFIX: &str = "coracle-live-";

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

/// The claim of its own namespace from whose backup a claim is to be filled.
pub fn backup_source(claim: &PersistentVolumeClaim) -> Option<&str> {
    let source = claim.spec.as_ref()?.data_source_ref.as_ref()?;
    let is_near =
        source.namespace.as_ref().is_none_or(|it| it.is_empty() || claim.metadata.namespace.as_ref() == Some(it));
    (is_near && (source.api_group.as_deref()?, source.kind.as_str()) == BACKUP_SOURCE).then_some(&source.name)
}

/// A CSI volume as a Node lists it in `volumesInUse` and `volumesAttached`.
pub fn unique_name(driver: &str, handle: &str) -> String {
    format!("{CSI_PREFIX}{driver}^{handle}")
}

/// The VolumeAttachment of the volume with this [`unique_name`] on a node.
pub fn attachment_name(volume: &str, node: &str) -> String {
    let (driver, handle) = volume.trim_start_matches(CSI_PREFIX).split_once('^').unwrap_or_default();
    format!("csi-{}", hex::encode(Sha256::digest(format!("{handle}{driver}{node}"))))
}
