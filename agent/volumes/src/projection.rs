//! Files that the node writes: configMap, secret, downwardAPI and projected volumes.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::atomic_writer::{self, Payload};
use super::{Mounted, Usage, Volume, VolumeError, ownership, remove_folder, usage};

/// A folder of such files.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Projection {
    path: PathBuf,
    /// `fsGroup`
    group: Option<u32>,
    /// Upstream makes a tmpfs for such files, whose root is sticky.
    #[serde(skip)]
    in_memory: bool,
    /// Secrets are among them, so they are no part of the record. Empty in a volume that was read from it.
    #[serde(skip)]
    files: Payload,
}

impl Projection {
    /// `files` at `path`, for a group to read.
    pub fn new(path: PathBuf, group: Option<u32>, files: Payload) -> Self {
        Self { path, group, files, in_memory: false }
    }

    /// The same for files that stay in memory.
    #[must_use]
    pub fn in_memory(self, in_memory: bool) -> Self {
        Self { in_memory, ..self }
    }
}

impl Volume for Projection {
    fn mounted(&self) -> Mounted {
        Mounted { path: self.path.clone(), read_only: true, ..Mounted::default() }
    }

    fn set_up(&self) -> Result<(), VolumeError> {
        let path = &self.path;
        fs::create_dir_all(path).map_err(VolumeError::io("create", path))?;
        let sticky = if self.in_memory { 0o1000 } else { 0 };
        fs::set_permissions(path, Permissions::from_mode(0o777 | sticky)).map_err(VolumeError::io("chmod", path))?;
        let give = |folder: &Path| self.group.map_or(Ok(()), |group| ownership::give(folder, group, true));
        atomic_writer::write(path, &self.files, give)?;
        match self.group.filter(|group| !ownership::is_given(path, *group, true)) {
            Some(group) => ownership::give(path, group, true),
            None => Ok(()),
        }
    }

    fn tear_down(&self) -> Result<(), VolumeError> {
        remove_folder(&self.path)
    }

    fn usage(&self) -> Result<Usage, VolumeError> {
        usage::of_folder(&self.path)
    }
}
