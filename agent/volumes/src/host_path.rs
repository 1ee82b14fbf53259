//! Files and folders of the node.

use std::fs::{self, FileType};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::HostPathVolumeSource;
use serde::{Deserialize, Serialize};

use super::{Mounted, Usage, Volume, VolumeError, usage};

type IsType = fn(&FileType) -> bool;

/// Each type with its name in messages.
const TYPES: [(&str, &str, IsType); 5] = [
    ("Directory", "directory", FileType::is_dir),
    ("File", "file", FileType::is_file),
    ("Socket", "socket file", FileType::is_socket),
    ("CharDevice", "character device", FileType::is_char_device),
    ("BlockDevice", "block device", FileType::is_block_device),
];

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
    let Some((_, what, matches)) = TYPES.iter().find(|(name, ..)| *name == kind.trim_end_matches("OrCreate")) else {
        return Err(VolumeError::Invalid(format!("hostPath type check failed: {kind} is an invalid volume type")));
    };
    let actual = match found.map(|metadata| metadata.file_type()) {
        Ok(actual) if matches(&actual) => return Ok(()),
        Ok(actual) => TYPES.iter().find(|(.., is)| is(&actual)).ok_or_else(|| "it is a named pipe".to_owned()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Err(format!("path {path:?} does not exist")),
        Err(error) => Err(error.to_string()),
    };
    let path = &source.path;
    Err(VolumeError::Invalid(match actual {
        Ok((actual, ..)) => format!("hostPath type check failed: {path} is not a {what}, it's a {actual}"),
        Err(why) => format!("hostPath type check failed, {path} is not a {what}, unable to determine its type: {why}"),
    }))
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
        assert!(check(&at("d", "Directory")).unwrap_err().to_string().ends_with("/d\" does not exist"));
        check(&at("d", "DirectoryOrCreate")).unwrap();
        check(&at("d", "Directory")).unwrap();
        check(&at("f", "FileOrCreate")).unwrap();
        let refused = check(&at("f", "Directory")).unwrap_err().to_string();
        assert!(refused.ends_with("/f is not a directory, it's a File"), "{refused}");
        check(&at("nothing", "")).unwrap();
    }
}
