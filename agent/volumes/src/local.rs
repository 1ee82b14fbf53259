//! Folders and disks of this node as PersistentVolumes. Pods come and go, the data stays.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::record::{self, Record};
use super::{Mounted, Usage, Volume, VolumeError, ownership, usage};

/// A local volume.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Local {
    /// Where the data lies.
    pub path: PathBuf,
    /// Containers may only read it.
    pub read_only: bool,
    /// `mountOptions`. They change nothing on the node, so the record lacks them.
    #[serde(skip)]
    pub options: Vec<String>,
    /// `volumeMode: Block`: the path is a device.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub block: bool,
    /// `fsGroup`
    pub group: Option<u32>,
    /// `fsGroupChangePolicy: OnRootMismatch`
    pub only_on_mismatch: bool,
}

impl Local {
    /// Whether another pod than that of `pod_dir` has it mounted. `fsGroup` must not change the files of a running application.
    pub(crate) fn is_used_beside(&self, pod_dir: &Path) -> bool {
        record::load_all(&pod_dir.with_file_name("")).any(|(uid, name, record)| {
            matches!(&record, Record::Local(other) if other.path == self.path)
                && !pod_dir.ends_with(&uid)
                && record::is_made(&pod_dir.with_file_name(uid), &name, &record)
        })
    }

    /// Upstream's warning if the volume belongs to another group than `fsGroup`.
    pub(crate) fn group_conflict(&self, name: &str) -> Option<String> {
        let (wanted, found) = (self.group?, self.path.metadata().ok()?.gid());
        (wanted != found).then(|| {
            format!("The requested fsGroup is {wanted}, but the volume {name} has GID {found}. The volume may not be shareable.")
        })
    }
}

impl Volume for Local {
    fn mounted(&self) -> Mounted {
        let mounted = Mounted::of_node(self.path.clone(), self.read_only, &self.options);
        Mounted { block: self.block, is_write_protected: mounted.read_only, ..mounted }
    }

    fn set_up(&self) -> Result<(), VolumeError> {
        let why = match self.path.metadata().map(|found| found.file_type()) {
            // Never made here: an empty folder in the place of somebody's data would pass for lost data.
            Err(_) => "does not exist",
            Ok(kind) if self.block && kind.is_block_device() => return Ok(()),
            Ok(_) if self.block => "is not a block device",
            Ok(kind) if kind.is_dir() => {
                return ownership::apply(
                    &self.path.canonicalize().map_err(VolumeError::io("open", &self.path))?,
                    self.group.filter(|_| !self.mounted().read_only),
                    self.only_on_mismatch,
                );
            }
            Ok(_) => {
                "is not a directory, and this node does not format or mount disks (local.fsType): specify its mount point"
            }
        };
        Err(VolumeError::Invalid(format!("path {:?} {why}", self.path)))
    }

    /// The owners of files are set once per pod: its containers may have changed them since then.
    fn is_ready(&self) -> bool {
        self.path.is_dir()
    }

    fn tear_down(&self) -> Result<(), VolumeError> {
        Ok(())
    }

    fn usage(&self) -> Result<Usage, VolumeError> {
        if self.block {
            return Err(VolumeError::Unsupported("the usage of a block device".to_owned()));
        }
        usage::of_file_system(&self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_that_is_missing_is_not_replaced_by_an_empty_folder() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        let volume = Local { path: path.clone(), ..Local::default() };
        let refused = volume.set_up().unwrap_err().to_string();
        assert!(refused.ends_with("/data\" does not exist") && !path.exists(), "{refused}");
        std::fs::create_dir(&path).unwrap();
        std::fs::write(path.join("file"), "kept").unwrap();
        volume.set_up().unwrap();
        volume.tear_down().unwrap();
        assert_eq!(std::fs::read(path.join("file")).unwrap(), b"kept");
    }
}
