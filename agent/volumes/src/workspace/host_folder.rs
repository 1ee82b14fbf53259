//! The folders of `local` and `hostPath` volumes, which an administrator provides and which may be mount points.
//!
//! A mount point cannot be exchanged, so a restore fills it from a directory inside it. No pod starts while that holds anything,
//! so none sees a part of the data or can redirect the restore by a link.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use coracle_host::mounts;
use coracle_volume_types::{Contents, HostFolder, STAGING};

use crate::{VolumeError, local_path, remove_folder};

const LOST_AND_FOUND: &str = "lost+found";

pub(super) fn examine(
    pods_dir: &Path,
    secret: &Path,
    path: &Path,
    seen: Option<u64>,
) -> Result<HostFolder, VolumeError> {
    let installed = installed(secret)?;
    let contents = contents(path, seen.is_some_and(|seen| installed > seen)).map_err(VolumeError::io("read", path))?;
    let nearest = path.ancestors().find_map(|it| it.canonicalize().ok()).unwrap_or_default();
    let has_mounts = contents != Contents::Missing && !mounts::below(&nearest)?.is_empty();
    Ok(HostFolder {
        contents,
        is_fixed: has_mounts || path.is_symlink(),
        is_used: !local_path::users(pods_dir, path).is_empty(),
        mount_point: mounts::holder(&nearest)?.point.display().to_string(),
        observed: milliseconds(SystemTime::now()),
        installed,
    })
}

/// Keeps a pod off a folder that lacks the data of its `claim`, which is written as `NAMESPACE/NAME`.
pub(crate) fn require_data(secret: &Path, path: &Path, seen: u64, claim: &str) -> Result<(), VolumeError> {
    let is_staging = fs::remove_dir(path.join(STAGING.0)).is_err_and(|it| it.kind() == ErrorKind::DirectoryNotEmpty);
    let fault = match contents(path, installed(secret)? > seen).map_err(VolumeError::io("read", path))? {
        _ if is_staging => format!("has an unfinished restore in {}", STAGING.0),
        Contents::Missing => "does not exist".to_owned(),
        Contents::Blank => "is empty on this new machine".to_owned(),
        _ => return Ok(()),
    };
    Err(VolumeError::Invalid(format!("path {path:?} {fault}: mount its disk, or run `coracle volume restore {claim}`")))
}

/// Each entry moves atomically, and the staging directory goes last.
pub(super) fn unpack(path: &Path) -> Result<(), VolumeError> {
    let staging = path.join(STAGING.0);
    let move_up = || {
        let Some(root) = staged(path) else { return Ok(()) };
        for entry in fs::read_dir(staging.join(STAGING.1))? {
            let entry = entry?;
            let target = path.join(entry.file_name());
            // Only `lost+found` and the staging directory can be there already.
            if target.symlink_metadata().is_err() {
                fs::rename(entry.path(), target)?;
            }
        }
        chown(path, Some(root.uid()), Some(root.gid()))?;
        fs::set_permissions(path, root.permissions())?;
        File::open(path)?.sync_all()
    };
    move_up().map_err(VolumeError::io("fill", path))?;
    remove_folder(&staging)
}

/// The status of the complete data of a restore. A pod may have left links of these names.
fn staged(path: &Path) -> Option<fs::Metadata> {
    let directory = |path: &Path| path.symlink_metadata().ok().filter(fs::Metadata::is_dir);
    let staging = path.join(STAGING.0);
    directory(&staging)?;
    directory(&staging.join(STAGING.1))
}

/// The node's secret is written once. Unlike the creation of a directory, every file system records that time, and a disk image
/// does not pass it on.
fn installed(secret: &Path) -> Result<u64, VolumeError> {
    secret.metadata().and_then(|it| it.modified()).map(milliseconds).map_err(VolumeError::io("read", secret))
}

fn contents(path: &Path, is_new_machine: bool) -> io::Result<Contents> {
    let entries = match fs::read_dir(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Contents::Missing),
        entries => entries?,
    };
    if staged(path).is_some() {
        return Ok(Contents::Unfinished);
    }
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name();
        if (name != LOST_AND_FOUND && name != STAGING.0) || !entry.file_type()?.is_dir() {
            return Ok(Contents::Files);
        }
    }
    // An application may empty its folder, but not before its node exists.
    Ok(if is_new_machine { Contents::Blank } else { Contents::Empty })
}

fn milliseconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    /// The directory and the secret of a node that was installed a second after the epoch.
    fn node() -> (tempfile::TempDir, std::path::PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let secret = dir.path().join("node.secret");
        File::create(&secret).unwrap().set_modified(UNIX_EPOCH + std::time::Duration::from_secs(1)).unwrap();
        (dir, secret)
    }

    #[test]
    fn no_pod_starts_on_the_empty_disk_of_a_new_machine() {
        let (dir, node_secret) = node();
        let path = dir.path().join("disk");
        let start = |seen| require_data(&node_secret, &path, seen, "shop/db").map_err(|error| error.to_string());
        assert!(start(u64::MAX).unwrap_err().contains("does not exist"));
        fs::create_dir_all(path.join(LOST_AND_FOUND)).unwrap();
        assert!(start(1).unwrap_err().ends_with("`coracle volume restore shop/db`"));
        assert_eq!(start(1000), Ok(()));
        fs::write(path.join("file"), "").unwrap();
        assert_eq!(start(1), Ok(()));
    }

    #[test]
    fn an_interrupted_unpacking_admits_no_pod_and_is_finished_by_the_next() {
        let ((_node, node_secret), dir) = (node(), tempfile::tempdir().unwrap());
        let path = dir.path();
        let data = path.join(STAGING.0).join(STAGING.1);
        fs::create_dir_all(data.join(LOST_AND_FOUND)).unwrap();
        fs::create_dir_all(path.join(LOST_AND_FOUND).join("kept")).unwrap();
        fs::write(data.join("waiting"), "").unwrap();
        fs::write(path.join("moved"), "").unwrap();
        fs::set_permissions(&data, fs::Permissions::from_mode(0o750)).unwrap();
        assert_eq!(examine(dir.path(), &node_secret, path, None).unwrap().contents, Contents::Unfinished);
        assert!(require_data(&node_secret, path, 1, "shop/db").is_err());
        for _ in 0..2 {
            unpack(path).unwrap();
            let mut names: Vec<_> = fs::read_dir(path).unwrap().map(|it| it.unwrap().file_name()).collect();
            names.sort();
            assert_eq!(names, [LOST_AND_FOUND, "moved", "waiting"]);
            assert_eq!(path.metadata().unwrap().mode() & 0o7777, 0o750);
        }
    }

    #[test]
    fn a_link_that_a_pod_has_left_is_not_followed() {
        let (dir, node_secret) = node();
        let (path, secret) = (dir.path().join("volume"), dir.path().join("host").join(STAGING.1).join("secret"));
        fs::create_dir_all(&secret).unwrap();
        fs::create_dir(&path).unwrap();
        symlink(dir.path().join("host"), path.join(STAGING.0)).unwrap();
        assert_eq!(examine(dir.path(), &node_secret, &path, None).unwrap().contents, Contents::Files);
        unpack(&path).unwrap();
        assert!(secret.exists());
    }
}
