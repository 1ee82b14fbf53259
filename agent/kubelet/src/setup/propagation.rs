//! Mount propagation on nodes whose mounts are private, as they are without systemd.

use std::collections::BTreeMap;
use std::path::PathBuf;

use coracle_common::pod::containers;
use coracle_host::mounts;
use coracle_volumes::{Mounted, VolumeError};
use k8s_openapi::api::core::v1::{Container, Pod};

/// A volume mount that requests propagation.
#[derive(Debug)]
pub struct Request {
    volume: String,
    path: PathBuf,
    is_empty_dir: bool,
    is_bidirectional: bool,
}

/// The container's volume mounts with a `mountPropagation` other than `None`.
pub fn requests(pod: &Pod, container: &Container, mounted: &BTreeMap<String, Mounted>) -> Vec<Request> {
    let volumes = containers::spec(pod).volumes.as_deref().unwrap_or_default();
    let requests = container.volume_mounts.iter().flatten().filter_map(|mount| {
        let mode = mount.mount_propagation.as_deref().filter(|mode| *mode != "None")?;
        Some(Request {
            volume: mount.name.clone(),
            path: mounted.get(&mount.name)?.path.clone(),
            is_empty_dir: volumes.iter().any(|volume| volume.name == mount.name && volume.empty_dir.is_some()),
            is_bidirectional: mode == "Bidirectional",
        })
    });
    requests.collect()
}

impl Request {
    /// Makes an emptyDir a shared mount. Other mounts are the administrator's: for a private one this returns a warning.
    ///
    /// # Errors
    /// When the mount table cannot be read or the emptyDir cannot be mounted.
    pub fn prepare(&self) -> Result<Option<String>, VolumeError> {
        // A hostPath that does not exist yet is created in the mount of its nearest parent.
        let Some(path) = self.path.ancestors().find_map(|path| path.canonicalize().ok()) else { return Ok(None) };
        let holder = mounts::holder(&path)?;
        if holder.is_shared || (holder.is_slave && !self.is_bidirectional && !self.is_empty_dir) {
            return Ok(None);
        }
        if self.is_empty_dir {
            mounts::make_shared(&path)?;
            return Ok(None);
        }
        let (volume, point) = (&self.volume, holder.point.display());
        Ok(Some(format!(
            "mountPropagation of volume {volume:?} has no effect: {point} is not a shared mount on this node. \
             Run `mount --make-rshared {point}` there and recreate the pod"
        )))
    }
}
