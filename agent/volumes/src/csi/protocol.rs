//! The services `csi.v1.Node` (`csi.proto` of the CSI specification) and `pluginregistration.Registration`
//! (`k8s.io/kubelet`). Numbers are those of their fields and enumerations.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_apimachinery::names;
use coracle_common::grpc::{self, GrpcError, Message};
use coracle_schema::proto::wire::Writer;

use super::CsiVolume;
use crate::VolumeError;

/// Upstream's, for every call.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);
const NODE: &str = "csi.v1.Node";
const REGISTRATION: &str = "pluginregistration.Registration";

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
    capabilities: Vec<i64>,
}

/// What a call needs beside the volume's record. Never written to disk.
pub(super) struct Arguments {
    pub publish_context: Map,
    pub volume_context: Map,
    pub secrets: Map,
}

impl Driver {
    /// Queries the plug-in behind a registration socket.
    pub(super) async fn discover(socket: &Path) -> Result<Self, VolumeError> {
        let mut driver = Self::from_info(socket, &call(socket, REGISTRATION, "GetInfo", Writer::default()).await?)?;
        let info = driver.call("NodeGetInfo", Writer::default()).await?;
        let capabilities = driver.call("NodeGetCapabilities", Writer::default()).await?;
        driver
            .read_node(&info, &capabilities)
            .map_err(|source| VolumeError::Driver { method: "NodeGetInfo", source })?;
        Ok(driver)
    }

    /// Reads a `PluginInfo`.
    ///
    /// # Errors
    /// It is not that of a CSI driver of version 1 with a valid name.
    pub fn from_info(socket: &Path, info: &Message) -> Result<Self, VolumeError> {
        let (kind, name, endpoint) = (info.text(1), info.text(2), info.text(3));
        let is_one = |version: &[u8]| matches!(version, [b'1', b'.', ..] | [b'v', b'1', b'.', ..]);
        if kind != "CSIPlugin" {
            return Err(VolumeError::Unsupported(format!("a plug-in of type {kind:?}")));
        }
        if name.len() > 63 || !names::dns1123_subdomain(&name.to_ascii_lowercase()).is_empty() {
            return Err(VolumeError::Invalid(format!(
                "driver name {name:?}: expected a DNS name of up to 63 characters"
            )));
        }
        if !info.all(4).any(is_one) {
            return Err(VolumeError::Invalid(format!("driver {name} supports no version 1.x of CSI")));
        }
        let endpoint = if endpoint.is_empty() { socket.to_owned() } else { endpoint.into() };
        Ok(Self { name, endpoint, ..Self::default() })
    }

    /// Reads a `NodeGetInfoResponse` and a `NodeGetCapabilitiesResponse`.
    ///
    /// # Errors
    /// A nested message is malformed.
    pub fn read_node(&mut self, info: &Message, capabilities: &Message) -> Result<(), GrpcError> {
        self.node_id = info.text(1);
        self.max_volumes = Some(info.int(2)).filter(|max| *max > 0).map(|max| max.try_into().unwrap_or(i32::MAX));
        for segment in Message::parse(info.bytes(3))?.all(1) {
            let segment = Message::parse(segment)?;
            self.topology.insert(segment.text(1), segment.text(2));
        }
        for capability in capabilities.all(1) {
            self.capabilities.push(Message::parse(Message::parse(capability)?.bytes(1))?.int(1));
        }
        Ok(())
    }

    pub(super) fn has(&self, capability: Capability) -> bool {
        self.capabilities.contains(&(capability as i64))
    }

    /// Inline volumes are never staged.
    pub(super) fn stages(&self, volume: &CsiVolume) -> bool {
        self.has(Capability::Stage) && volume.claim.is_some()
    }

    pub(super) async fn stage(&self, volume: &CsiVolume, arguments: &Arguments) -> Result<(), VolumeError> {
        let mut request = request(volume, 3, &volume.staging);
        write_map(&mut request, 2, &arguments.publish_context);
        request.bytes(4, &self.volume_capability(volume));
        write_map(&mut request, 5, &arguments.secrets);
        write_map(&mut request, 6, &arguments.volume_context);
        self.call("NodeStageVolume", request).await.map(drop)
    }

    pub(super) async fn publish(&self, volume: &CsiVolume, arguments: &Arguments) -> Result<(), VolumeError> {
        let mut request = request(volume, 4, &volume.target);
        write_map(&mut request, 2, &arguments.publish_context);
        request.bytes(3, self.staging_path(volume));
        request.bytes(5, &self.volume_capability(volume));
        request.varint(6, volume.is_published_read_only().into());
        write_map(&mut request, 7, &arguments.secrets);
        write_map(&mut request, 8, &arguments.volume_context);
        self.call("NodePublishVolume", request).await.map(drop)
    }

    pub(super) async fn expand(&self, volume: &CsiVolume, bytes: i64, secrets: &Map) -> Result<(), VolumeError> {
        let mut request = request(volume, 2, &volume.target);
        request.bytes(3, &message(|range| range.varint(1, bytes)));
        request.bytes(4, self.staging_path(volume));
        request.bytes(5, &self.volume_capability(volume));
        write_map(&mut request, 6, secrets);
        self.call("NodeExpandVolume", request).await.map(drop)
    }

    pub(super) async fn unpublish(&self, volume: &CsiVolume) -> Result<(), VolumeError> {
        self.undo("NodeUnpublishVolume", request(volume, 2, &volume.target)).await
    }

    pub(super) async fn unstage(&self, volume: &CsiVolume) -> Result<(), VolumeError> {
        self.undo("NodeUnstageVolume", request(volume, 2, &volume.staging)).await
    }

    /// A volume that no longer exists must not keep its pod forever. The caller checks that it is unmounted.
    async fn undo(&self, method: &'static str, request: Writer) -> Result<(), VolumeError> {
        match self.call(method, request).await {
            Err(error) if error.driver_code() != Some(grpc::Code::NotFound) => Err(error),
            _ => Ok(()),
        }
    }

    fn staging_path<'a>(&self, volume: &'a CsiVolume) -> &'a [u8] {
        if self.stages(volume) { volume.staging.as_os_str().as_bytes() } else { &[] }
    }

    fn volume_capability(&self, volume: &CsiVolume) -> Vec<u8> {
        let mode = match (volume.access_modes.first().map(String::as_str), self.has(Capability::SingleNodeMultiWriter))
        {
            (Some("ReadOnlyMany"), _) => 3,        // MULTI_NODE_READER_ONLY
            (Some("ReadWriteMany"), _) => 5,       // MULTI_NODE_MULTI_WRITER
            (Some("ReadWriteOncePod"), true) => 6, // SINGLE_NODE_SINGLE_WRITER
            (_, true) => 7,                        // SINGLE_NODE_MULTI_WRITER
            (_, false) => 1,                       // SINGLE_NODE_WRITER
        };
        let mount = message(|mount| {
            mount.bytes(1, volume.source.fs_type.as_deref().unwrap_or_default().as_bytes());
            volume.mount_options.iter().for_each(|option| mount.bytes(2, option.as_bytes()));
            if let Some(group) = volume.group.filter(|_| volume.driver_applies_group) {
                mount.bytes(3, group.to_string().as_bytes());
            }
        });
        message(|capability| {
            if volume.block {
                capability.bytes(1, &[])
            } else {
                capability.bytes(2, &mount)
            }
            capability.bytes(3, &message(|access| access.varint(1, mode)));
        })
    }

    async fn call(&self, method: &'static str, request: Writer) -> Result<Message, VolumeError> {
        call(&self.endpoint, NODE, method, request).await
    }
}

/// Sends a plug-in the result of its registration.
pub(super) async fn notify(socket: &Path, error: Option<&VolumeError>) -> Result<(), VolumeError> {
    let mut status = Writer::default();
    match error {
        None => status.varint(1, 1),
        Some(error) => status.bytes(2, error.to_string().as_bytes()),
    }
    call(socket, REGISTRATION, "NotifyRegistrationStatus", status).await.map(drop)
}

async fn call(socket: &Path, service: &str, method: &'static str, request: Writer) -> Result<Message, VolumeError> {
    let response = Box::pin(grpc::call_plugin(socket, service, method, request, TIMEOUT)).await;
    response.map_err(|source| VolumeError::Driver { method, source })
}

/// Every request about a volume has its handle first, and a path.
fn request(volume: &CsiVolume, path_field: u32, path: &Path) -> Writer {
    let mut request = Writer::default();
    request.bytes(1, volume.source.volume_handle.as_bytes());
    request.bytes(path_field, path.as_os_str().as_bytes());
    request
}

fn message(write: impl FnOnce(&mut Writer)) -> Vec<u8> {
    let mut writer = Writer::default();
    write(&mut writer);
    writer.into_bytes()
}

fn write_map(writer: &mut Writer, field: u32, map: &Map) {
    for (key, value) in map {
        let entry = message(|entry| {
            entry.bytes(1, key.as_bytes());
            entry.bytes(2, value.as_bytes());
        });
        writer.bytes(field, &entry);
    }
}
