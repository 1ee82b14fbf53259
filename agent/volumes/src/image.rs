//! The files of an image as a volume, only to be read.

use std::fs;
use std::path::{Path, PathBuf};

use coracle_host::mounts;
use coracle_images::overlay;
use nix::mount::{MsFlags, mount};
use serde::{Deserialize, Serialize};

use super::{Mounted, Usage, Volume, VolumeError, usage};

/// An image volume. The image store keeps the layers for as long as the volume is there.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ImageVolume {
    /// Where it is mounted.
    path: PathBuf,
    /// Folder of the unpacked layers.
    folder: PathBuf,
    /// Names in `folder`, from the lowest to the highest.
    layers: Vec<String>,
}

impl ImageVolume {
    /// Layers of an image, from the lowest to the highest, at `path`.
    pub fn new(path: PathBuf, folder: PathBuf, layers: Vec<String>) -> Self {
        Self { path, folder, layers }
    }

    /// Layers as the image store names those that are held.
    pub fn held(&self) -> String {
        self.layers.join(":")
    }
}

impl Volume for ImageVolume {
    fn mounted(&self) -> Mounted {
        Mounted { path: self.path.clone(), read_only: true, ..Mounted::default() }
    }

    fn set_up(&self) -> Result<(), VolumeError> {
        let path = &self.path;
        if !mounts::is_mounted(path)? {
            fs::create_dir_all(path).map_err(VolumeError::io("create", path))?;
            overlay::mount_view(&self.folder, &self.layers, path)
                .map_err(VolumeError::io("mount an image at", path))?;
        }
        // Other pods share the layers: nothing may write to them, whatever a container's own mount says.
        let flags =
            MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        mount(None::<&str>, path, None::<&str>, flags, None::<&str>)
            .map_err(|errno| VolumeError::io("remount", path)(errno.into()))
    }

    fn tear_down(&self) -> Result<(), VolumeError> {
        mounts::detach(&self.path)?;
        Ok(mounts::remove_point(&self.path)?)
    }

    fn usage(&self) -> Result<Usage, VolumeError> {
        usage::of_folder(Path::new(&self.path))
    }
}
