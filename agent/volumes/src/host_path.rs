//! Files and folders of the node.

use std::fs;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::HostPathVolumeSource;
use serde::{Deserialize, Serialize};

use super::{Mounted, Usage, Volume, VolumeError, usage};

/// A hostPath. It is the node's: nothing of it is ever removed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct HostPath {
    /// The path and what must be there.
    pub source: HostPathVolumeSource,
    /// Containers may only read it.
    pub read_only: bool,
    /// `mountOptions`. They change nothing on the node, so the record lacks them.
    #[serde(skip)]
    pub options: Vec<String>,
}

impl Volume for HostPath {
    fn mounted(&self) -> Mounted {
        Mounted::of_node(PathBuf::from(&self.source.path), self.read_only, &self.options)
    }

    fn set_up(&self) -> Result<(), VolumeError> {
        check(&self.source)
    }

    fn tear_down(&self) -> Result<(), VolumeError> {
        Ok(())
    }

    fn usage(&self) -> Result<Usage, VolumeError> {
        usage::of_file_system(Path::new(&self.source.path))
    }
}

/// Checks the path, makes it when its type says so.
fn check(source: &HostPathVolumeSource) -> Result<(), VolumeError> {
    let path = Path::new(&source.path);
    let kind = source.type_.as_deref().unwrap_or_default();
    let found = fs::metadata(path);
    match kind {
        "" => return Ok(()),
        "DirectoryOrCreate" if found.is_err() => {
            fs::create_dir_all(path).map_err(VolumeError::io("create", path))?;
            return fs::set_permissions(path, fs::Permissions::from_mode(0o755))
                .map_err(VolumeError::io("chmod", path));
        }
        "FileOrCreate" if found.is_err() => {
            fs::OpenOptions::new()
                .write(true)
                .create(true)
                .truncate(false)
                .open(path)
                .map_err(VolumeError::io("create", path))?;
            return fs::set_permissions(path, fs::Permissions::from_mode(0o644))
                .map_err(VolumeError::io("chmod", path));
        }
        _ => {}
    }
    let kind_of = found.ok().map(|meta| meta.file_type());
    let (matches, what) = match kind {
        "Directory" | "DirectoryOrCreate" => (kind_of.is_some_and(|kind| kind.is_dir()), "directory"),
        "File" | "FileOrCreate" => (kind_of.is_some_and(|kind| kind.is_file()), "file"),
        "Socket" => (kind_of.is_some_and(|kind| kind.is_socket()), "socket file"),
        "CharDevice" => (kind_of.is_some_and(|kind| kind.is_char_device()), "character device"),
        "BlockDevice" => (kind_of.is_some_and(|kind| kind.is_block_device()), "block device"),
        other => {
            return Err(VolumeError::Invalid(format!("hostPath type check failed: {other} is an invalid volume type")));
        }
    };
    if matches {
        return Ok(());
    }
    Err(VolumeError::Invalid(format!("hostPath type check failed: {} is not a {what}", source.path)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_type_decides_what_is_made_and_what_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str, kind: &str| HostPathVolumeSource {
            path: dir.path().join(name).display().to_string(),
            type_: Some(kind.to_owned()),
        };
        assert!(check(&at("d", "Directory")).is_err());
        check(&at("d", "DirectoryOrCreate")).unwrap();
        check(&at("d", "Directory")).unwrap();
        check(&at("f", "FileOrCreate")).unwrap();
        let refused = check(&at("f", "Directory")).unwrap_err().to_string();
        assert!(refused.ends_with("/f is not a directory"), "{refused}");
        check(&at("nothing", "")).unwrap();
    }
}
