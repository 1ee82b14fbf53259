//! A pod's CSI volume as it is recorded on disk. It refers to Secrets and holds none.

use std::path::PathBuf;

use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::resource::CSI_DRIVERS;
use coracle_common::pod::containers;
use coracle_host::mounts;
use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, CSIVolumeSource, PersistentVolumeSpec, Pod, SecretReference,
};
use k8s_openapi::api::storage::v1::{CSIDriver, CSIDriverSpec};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::protocol::Capability;
use super::{mount_context, root};
use crate::persistent::Use;
use crate::{Mounted, Usage, Volume, VolumeError, VolumeHost, ownership, usage};

/// A volume of a CSI driver in one pod.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct CsiVolume {
    pub(super) source: CSIPersistentVolumeSource,
    /// Of the CSIDriver; the defaults if there is none.
    pub(super) settings: CSIDriverSpec,
    /// The claim's name; none for an inline volume.
    pub(super) claim: Option<String>,
    /// Where the driver publishes it for this pod.
    pub(super) target: PathBuf,
    /// Where the driver stages it for all pods.
    pub(super) staging: PathBuf,
    pub(super) access_modes: Vec<String>,
    pub(super) mount_options: Vec<String>,
    /// The SELinux context of all its files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) mount_context: Option<String>,
    pub(super) block: bool,
    /// For containers, even if it is published writable.
    read_only: bool,
    /// `fsGroup`
    pub(super) group: Option<u32>,
    pub(super) driver_applies_group: bool,
    /// `fsGroupChangePolicy: OnRootMismatch`
    only_on_mismatch: bool,
    /// Recorded, because the PersistentVolume of a published volume is not read again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    supplemental_group: Option<u32>,
}

impl CsiVolume {
    /// The PersistentVolume `name`, whose `spec` has a CSI source.
    pub(crate) async fn persistent(
        host: &VolumeHost,
        pod: &Pod,
        name: &str,
        spec: PersistentVolumeSpec,
        wanted: &Use<'_>,
        supplemental_group: Option<u32>,
    ) -> Result<Self, VolumeError> {
        // A pod may name one claim twice. Both share the target, which is writable if either is.
        let mut uses = containers::spec(pod).volumes.iter().flatten().flat_map(|one| &one.persistent_volume_claim);
        let mut source = spec.csi.unwrap_or_default();
        if wanted.read_only && uses.all(|one| one.claim_name != wanted.claim || one.read_only == Some(true)) {
            source.read_only = Some(true);
        }
        let volume = Self {
            source,
            claim: Some(wanted.claim.to_owned()),
            access_modes: spec.access_modes.unwrap_or_default(),
            mount_options: spec.mount_options.unwrap_or_default(),
            block: spec.volume_mode.as_deref() == Some("Block"),
            read_only: wanted.read_only,
            supplemental_group,
            ..Self::default()
        };
        let volume = volume.complete(host, pod, name).await?;
        Ok(Self { mount_context: mount_context::choose(host, pod, &volume)?, ..volume })
    }

    /// The inline ephemeral volume `name`.
    pub(crate) async fn inline(
        host: &VolumeHost,
        pod: &Pod,
        name: &str,
        source: CSIVolumeSource,
    ) -> Result<Self, VolumeError> {
        let namespace = pod.metadata.namespace.clone();
        let secret =
            source.node_publish_secret_ref.map(|secret| SecretReference { name: Some(secret.name), namespace });
        let source = CSIPersistentVolumeSource {
            driver: source.driver,
            volume_handle: format!("csi-{}", hex::encode(Sha256::digest(format!("{}{name}", containers::uid(pod))))),
            fs_type: source.fs_type,
            read_only: source.read_only,
            volume_attributes: source.volume_attributes,
            node_publish_secret_ref: secret,
            ..Default::default()
        };
        Self { source, ..Self::default() }.complete(host, pod, name).await
    }

    /// Adds what depends on the driver, the pod and the node.
    async fn complete(self, host: &VolumeHost, pod: &Pod, name: &str) -> Result<Self, VolumeError> {
        let driver = host.csi.driver(&self.source.driver)?;
        let object: Option<CSIDriver> = optional(host.api.get(&CSI_DRIVERS.object("", &driver.name)).await)?;
        let settings = object.map(|object| object.spec).unwrap_or_default();
        // Any author of a pod chooses the attributes of an inline volume, so the driver must have opted in.
        let mode = if self.claim.is_some() { "Persistent" } else { "Ephemeral" };
        let modes = settings.volume_lifecycle_modes.clone().unwrap_or_else(|| vec!["Persistent".to_owned()]);
        if !modes.iter().any(|supported| supported == mode) {
            let why = format!("volume mode {mode:?} not supported by driver {} (only supports {modes:?})", driver.name);
            return Err(VolumeError::Invalid(why));
        }
        let (uid, hash) = (containers::uid(pod), hex::encode(Sha256::digest(&self.source.volume_handle)));
        let (kind, point) = if self.block { ("volumeDevices", "device") } else { ("volumes", "mount") };
        Ok(Self {
            target: host.csi.root.join(format!("pods/{uid}/{kind}/kubernetes.io~csi/{name}/{point}")),
            staging: host.csi.root.join(format!("plugins/kubernetes.io/csi/{}/{hash}/globalmount", driver.name)),
            settings,
            group: ownership::fs_group(pod),
            driver_applies_group: driver.has(Capability::MountGroup),
            only_on_mismatch: ownership::only_on_mismatch(pod),
            ..self
        })
    }

    pub(super) fn unique_name(&self) -> String {
        coracle_apimachinery::volume::unique_name(&self.source.driver, &self.source.volume_handle)
    }

    pub(super) fn mount_flags(&self) -> Vec<String> {
        let context = self.mount_context.as_ref().map(|context| format!("context=\"{context}\""));
        self.mount_options.iter().cloned().chain(context).collect()
    }

    pub(super) fn needs_attachment(&self) -> bool {
        self.claim.is_some() && self.settings.attach_required != Some(false)
    }

    pub(super) fn is_published_read_only(&self) -> bool {
        self.source.read_only == Some(true)
    }

    /// The node creates this folder, the driver the target in it.
    pub(super) fn target_folder(&self) -> PathBuf {
        self.target.with_file_name("")
    }

    /// Up to `pods/<uid>`.
    pub(super) fn remove_target(&self) -> Result<(), VolumeError> {
        root::remove_point(&self.target, 4)
    }

    /// Up to the folder of the handle.
    pub(super) fn remove_staging(&self) -> Result<(), VolumeError> {
        root::remove_point(&self.staging, 1)
    }

    /// Whether the node gives the files to the pod's `fsGroup`.
    fn changes_ownership(&self) -> bool {
        let by_policy = match self.settings.fs_group_policy.as_deref() {
            Some("File") => true,
            Some("None") => false,
            _ => {
                let single =
                    self.claim.is_none() || self.access_modes.iter().any(|mode| mode.starts_with("ReadWriteOnce"));
                single && self.source.fs_type.as_ref().is_some_and(|kind| !kind.is_empty())
            }
        };
        by_policy && !self.block && !self.driver_applies_group && !self.is_published_read_only()
    }
}

/// The blocking part: what follows `NodePublishVolume` and `NodeUnpublishVolume`.
impl Volume for CsiVolume {
    fn mounted(&self) -> Mounted {
        let read_only = self.read_only || self.is_published_read_only();
        let options = if self.block { &[] } else { &self.mount_options[..] };
        Mounted {
            block: self.block,
            supplemental_group: self.supplemental_group,
            ..Mounted::of_mount(self.target.clone(), read_only, options)
        }
    }

    fn set_up(&self) -> Result<(), VolumeError> {
        ownership::apply(&self.target, self.group.filter(|_| self.changes_ownership()), self.only_on_mismatch)
    }

    fn is_ready(&self) -> bool {
        // The root folder may be behind a link. The target itself is not touched: its server may hang.
        let (Ok(folder), Some(name)) = (self.target_folder().canonicalize(), self.target.file_name()) else {
            return false;
        };
        mounts::is_mounted(&folder.join(name)).unwrap_or(false)
    }

    fn tear_down(&self) -> Result<(), VolumeError> {
        self.remove_target()
    }

    fn usage(&self) -> Result<Usage, VolumeError> {
        if self.block {
            return Err(VolumeError::Unsupported("the usage of a block device".to_owned()));
        }
        usage::of_file_system(&self.target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn by_default_only_typed_file_systems_of_one_node_change_their_group() {
        let volume = |policy: Option<&str>, mode: &str, fs_type: &str| CsiVolume {
            claim: Some("claim".to_owned()),
            access_modes: vec![mode.to_owned()],
            settings: CSIDriverSpec { fs_group_policy: policy.map(str::to_owned), ..Default::default() },
            source: CSIPersistentVolumeSource { fs_type: Some(fs_type.to_owned()), ..Default::default() },
            ..CsiVolume::default()
        };
        assert!(volume(None, "ReadWriteOnce", "ext4").changes_ownership());
        assert!(!volume(None, "ReadWriteOnce", "").changes_ownership());
        assert!(!volume(None, "ReadWriteMany", "nfs").changes_ownership());
        assert!(!volume(Some("None"), "ReadWriteOnce", "ext4").changes_ownership());
        let always = volume(Some("File"), "ReadWriteMany", "");
        assert!(always.changes_ownership());
        assert!(!CsiVolume { driver_applies_group: true, ..always }.changes_ownership());
    }

    #[test]
    fn a_read_only_source_is_published_and_mounted_read_only() {
        for read_only in [true, false] {
            let source = CSIPersistentVolumeSource { read_only: Some(read_only), ..Default::default() };
            let volume = CsiVolume { source, ..CsiVolume::default() };
            assert_eq!([volume.is_published_read_only(), volume.mounted().read_only], [read_only; 2]);
        }
    }
}
