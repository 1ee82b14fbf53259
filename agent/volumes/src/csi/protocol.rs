//! The service `csi.v1.Node` (`csi.proto` of the CSI specification). Numbers are those of its enumerations.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_common::grpc;
use prost::Message;

use super::CsiVolume;
use super::messages::{
    AccessMode, CapacityRange, MountVolume, NodeExpandVolumeRequest, NodeGetCapabilitiesResponse, NodeGetInfoResponse,
    NodePublishVolumeRequest, NodeStageVolumeRequest, UndoRequest, VolumeCapability,
};
use crate::VolumeError;
use crate::plugins::PluginInfo;

/// Upstream's, for every call.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);
const NODE: &str = "csi.v1.Node";

/// A `map<string, string>`.
pub type Map = BTreeMap<String, String>;

/// `NodeServiceCapability.RPC.Type`
#[derive(Clone, Copy)]
pub(super) enum Capability {
    Stage = 1,
    Expand = 3,
    SingleNodeMultiWriter = 5,
    MountGroup = 6,
}

/// A driver as it described itself.
#[derive(Debug, Default)]
pub struct Driver {
    pub(super) name: String,
    endpoint: PathBuf,
    pub(super) node_id: String,
    pub(super) max_volumes: Option<i32>,
    pub(super) topology: Map,
    capabilities: Vec<i32>,
}

/// What a call needs beside the volume's record. Never written to disk.
pub(super) struct Arguments {
    pub publish_context: Map,
    pub volume_context: Map,
    pub secrets: Map,
}

impl Driver {
    /// Queries the plug-in behind a registration socket.
    pub(super) async fn discover(socket: &Path, info: PluginInfo) -> Result<Self, VolumeError> {
        let mut driver = Self::from_info(socket, info)?;
        let info = call(&driver.endpoint, NODE, "NodeGetInfo", &()).await?;
        let capabilities = call(&driver.endpoint, NODE, "NodeGetCapabilities", &()).await?;
        driver.read_node(info, &capabilities);
        Ok(driver)
    }

    /// Reads a `PluginInfo`.
    ///
    /// # Errors
    /// It is not that of a CSI driver of version 1 with a valid name.
    pub fn from_info(socket: &Path, info: PluginInfo) -> Result<Self, VolumeError> {
        let (name, endpoint) = info.identify(socket)?;
        let is_one = |version: &String| matches!(version.as_bytes(), [b'1', b'.', ..] | [b'v', b'1', b'.', ..]);
        if !info.supported_versions.iter().any(is_one) {
            return Err(VolumeError::Invalid(format!("driver {name} supports no version 1.x of CSI")));
        }
        Ok(Self { name, endpoint, ..Self::default() })
    }

    /// Adds what the driver reports about the node and about itself.
    pub fn read_node(&mut self, info: NodeGetInfoResponse, response: &NodeGetCapabilitiesResponse) {
        let max_volumes = Some(info.max_volumes_per_node).filter(|max| *max > 0);
        self.node_id = info.node_id;
        self.max_volumes = max_volumes.map(|max| max.try_into().unwrap_or(i32::MAX));
        self.topology = info.accessible_topology.unwrap_or_default().segments;
        self.capabilities = response.capabilities.iter().filter_map(|one| Some(one.rpc.as_ref()?.kind)).collect();
    }

    pub(super) fn has(&self, capability: Capability) -> bool {
        self.capabilities.contains(&(capability as i32))
    }

    /// Inline volumes are never staged.
    pub(super) fn stages(&self, volume: &CsiVolume) -> bool {
        self.has(Capability::Stage) && volume.claim.is_some()
    }

    pub(super) async fn stage(&self, volume: &CsiVolume, arguments: &Arguments) -> Result<(), VolumeError> {
        let request = NodeStageVolumeRequest {
            volume_id: volume.source.volume_handle.clone(),
            publish_context: arguments.publish_context.clone(),
            staging_target_path: text(&volume.staging),
            volume_capability: Some(self.volume_capability(volume)),
            secrets: arguments.secrets.clone(),
            volume_context: arguments.volume_context.clone(),
        };
        self.call("NodeStageVolume", &request).await
    }

    pub(super) async fn publish(&self, volume: &CsiVolume, arguments: &Arguments) -> Result<(), VolumeError> {
        let request = NodePublishVolumeRequest {
            volume_id: volume.source.volume_handle.clone(),
            publish_context: arguments.publish_context.clone(),
            staging_target_path: self.staging_path(volume),
            target_path: text(&volume.target),
            volume_capability: Some(self.volume_capability(volume)),
            readonly: volume.is_published_read_only(),
            secrets: arguments.secrets.clone(),
            volume_context: arguments.volume_context.clone(),
        };
        self.call("NodePublishVolume", &request).await
    }

    pub(super) async fn expand(&self, volume: &CsiVolume, bytes: i64, secrets: &Map) -> Result<(), VolumeError> {
        let request = NodeExpandVolumeRequest {
            volume_id: volume.source.volume_handle.clone(),
            volume_path: text(&volume.target),
            capacity_range: Some(CapacityRange { required_bytes: bytes }),
            staging_target_path: self.staging_path(volume),
            volume_capability: Some(self.volume_capability(volume)),
            secrets: secrets.clone(),
        };
        self.call("NodeExpandVolume", &request).await
    }

    pub(super) async fn unpublish(&self, volume: &CsiVolume) -> Result<(), VolumeError> {
        self.undo("NodeUnpublishVolume", volume, &volume.target).await
    }

    pub(super) async fn unstage(&self, volume: &CsiVolume) -> Result<(), VolumeError> {
        self.undo("NodeUnstageVolume", volume, &volume.staging).await
    }

    /// A volume that no longer exists must not keep its pod forever. The caller checks that it is unmounted.
    async fn undo(&self, method: &'static str, volume: &CsiVolume, path: &Path) -> Result<(), VolumeError> {
        let request = UndoRequest { volume_id: volume.source.volume_handle.clone(), path: text(path) };
        match self.call(method, &request).await {
            Err(error) if error.driver_code() != Some(grpc::Code::NotFound) => Err(error),
            _ => Ok(()),
        }
    }

    fn staging_path(&self, volume: &CsiVolume) -> String {
        if self.stages(volume) { text(&volume.staging) } else { String::new() }
    }

    fn volume_capability(&self, volume: &CsiVolume) -> VolumeCapability {
        let mode = match (volume.access_modes.first().map(String::as_str), self.has(Capability::SingleNodeMultiWriter))
        {
            (Some("ReadOnlyMany"), _) => 3,        // MULTI_NODE_READER_ONLY
            (Some("ReadWriteMany"), _) => 5,       // MULTI_NODE_MULTI_WRITER
            (Some("ReadWriteOncePod"), true) => 6, // SINGLE_NODE_SINGLE_WRITER
            (_, true) => 7,                        // SINGLE_NODE_MULTI_WRITER
            (_, false) => 1,                       // SINGLE_NODE_WRITER
        };
        let group = volume.group.filter(|_| volume.driver_applies_group);
        let mount = (!volume.block).then(|| MountVolume {
            fs_type: volume.source.fs_type.clone().unwrap_or_default(),
            mount_flags: volume.mount_flags(),
            volume_mount_group: group.map(|group| group.to_string()).unwrap_or_default(),
        });
        VolumeCapability { block: volume.block.then_some(()), mount, access_mode: Some(AccessMode { mode }) }
    }

    async fn call(&self, method: &'static str, request: &impl Message) -> Result<(), VolumeError> {
        call(&self.endpoint, NODE, method, request).await
    }
}

pub(crate) async fn call<R: Message + Default>(
    socket: &Path,
    service: &str,
    method: &'static str,
    request: &impl Message,
) -> Result<R, VolumeError> {
    let response = grpc::call_unix(socket, service, method, request, TIMEOUT, grpc::SMALL).await;
    response.map_err(|source| VolumeError::Driver { method, source })
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}
