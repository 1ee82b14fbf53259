//! The folders of the storage class `local-path` on this node, `DATA/storage/pvc-<uid>_<namespace>_<claim>`. They are made and
//! removed when the provisioner among the control loops requests it over the node's link, because a folder of a claim must
//! outlive pods, and be removed on the node that has it.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::ErrorKind;
use std::num::NonZeroU64;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use coracle_common::query::Query;
use coracle_runtime::project_quota;
use serde_json::{Value, json};

use super::host::VolumeHost;
use super::record::{self, Record};
use super::{VolumeError, remove_folder};

/// Creates or expands the folder `name` as the query specifies.
pub async fn provision(host: &VolumeHost, name: &str, query: &Query) -> Result<Value, VolumeError> {
    let (place, storage) = (locate(host, name, query)?, host.storage_dir.clone());
    let (bytes, expand) = (query.get("bytes").unwrap_or_default(), query.is_set("expand"));
    let invalid = |_| VolumeError::Invalid(format!("bytes {bytes:?}: expected a positive number"));
    let bytes: NonZeroU64 = bytes.parse().map_err(invalid)?;
    host.exclusively(&place.folder.clone(), move || {
        let path = place.path()?;
        if !expand {
            // Any other base is the administrator's, and keeps its mode.
            if place.base == storage {
                coracle_common::files::private_folder(&storage).map_err(VolumeError::io("create", storage))?;
            }
            make(&place.base, &place.folder)?;
        }
        let limited =
            project_quota::set_limit(&path, bytes.get()).map_err(VolumeError::io("set the quota of", &path))?;
        Ok(json!({"path": path, "limited": limited}))
    })
    .await
}

/// Removes the folder `name` unless a pod uses it.
pub async fn remove(host: &VolumeHost, name: &str, query: &Query) -> Result<(), VolumeError> {
    let (place, pods) = (locate(host, name, query)?, host.pods_dir.clone());
    host.exclusively(&place.folder.clone(), move || {
        let path = place.path()?;
        match user(&pods, &path) {
            Some(uid) => {
                Err(VolumeError::Invalid(format!("{} is still in use by the pod with uid {uid}", path.display())))
            }
            None => {
                project_quota::clear_limit(&path).map_err(VolumeError::io("clear the quota of", &path))?;
                remove_folder(&path)
            }
        }
    })
    .await
}

/// Where a volume lies.
struct Place {
    base: PathBuf,
    /// Relative, and without `.` or `..`.
    folder: String,
}

impl Place {
    /// A `pathPattern` may lead through another volume, whose links must not be followed.
    fn path(&self) -> Result<PathBuf, VolumeError> {
        let path = self.base.join(&self.folder);
        if let Some(link) = path.ancestors().take_while(|part| *part != self.base).find(|part| part.is_symlink())
            && self.folder.contains('/')
        {
            return Err(VolumeError::Invalid(format!("{link:?} is a symbolic link: expected a directory")));
        }
        Ok(path)
    }
}

/// The name `custom` stands for the query's `folder` in its `base`. Earlier releases refuse that name.
fn locate(host: &VolumeHost, name: &str, query: &Query) -> Result<Place, VolumeError> {
    if name != "custom" {
        return Ok(Place { base: host.storage_dir.clone(), folder: checked(name)?.to_owned() });
    }
    let [base, folder] = ["base", "folder"].map(|key| query.get(key).unwrap_or_default());
    let is_plain = |path: &str| path.split('/').all(|part| !["", ".", ".."].contains(&part));
    if is_plain(folder) && (base.is_empty() || base.strip_prefix('/').is_some_and(is_plain)) {
        let base = if base.is_empty() { host.storage_dir.clone() } else { base.into() };
        return Ok(Place { base, folder: folder.to_owned() });
    }
    Err(VolumeError::Invalid(format!(
        "{folder:?} in {base:?}: expected a relative path in an absolute one, without dots"
    )))
}

/// Only names that the provisioner gives, so that no request leads out of the folder or to something else in it.
fn checked(name: &str) -> Result<&str, VolumeError> {
    let allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || matches!(byte, b'-' | b'_' | b'.');
    if name.starts_with("pvc-") && name.len() <= 255 && name.bytes().all(allowed) {
        return Ok(name);
    }
    Err(VolumeError::Invalid(format!("{name:?} is not the name of a local-path volume")))
}

/// Root alone enters `storage`; whoever has a volume mounted may write to it, as k3s has it.
fn make(storage: &Path, name: &str) -> Result<PathBuf, VolumeError> {
    let path = storage.join(name);
    let parent = path.with_file_name("");
    DirBuilder::new().recursive(true).mode(0o700).create(&parent).map_err(VolumeError::io("create", parent))?;
    match DirBuilder::new().mode(0o0).create(&path) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(VolumeError::io("create", path)(error)),
        _ => {}
    }
    let mode = fs::symlink_metadata(&path).map_err(VolumeError::io("stat", &path))?.permissions().mode();
    // No permissions: it was not finished.
    if mode & 0o777 == 0 {
        fs::set_permissions(&path, Permissions::from_mode(0o777)).map_err(VolumeError::io("chmod", &path))?;
    }
    // The volume will be known to the API: a power cut must not leave it without its folder.
    for folder in path.ancestors().take_while(|folder| folder.starts_with(storage)) {
        File::open(folder).and_then(|folder| folder.sync_all()).map_err(VolumeError::io("sync", folder))?;
    }
    Ok(path)
}

/// The pod on this node that has the folder mounted: it may be gone from the API and still be stopping here.
fn user(pods: &Path, path: &Path) -> Option<String> {
    let uses = |record: &Record| record.volume().mounted().path == path;
    let mut found = fs::read_dir(pods).into_iter().flatten().flatten();
    let found = found.find(|pod| record::load(&pod.path()).iter().any(|(_, record)| uses(record)))?;
    Some(found.file_name().to_string_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local::Local;

    #[test]
    fn only_folders_of_the_provisioner_are_touched() {
        for name in ["", "pvc-", "pvc-1_default_data-db-0", "pvc-1_a_b.c"] {
            assert_eq!(checked(name).is_ok(), !name.is_empty(), "{name}");
        }
        for name in ["..", "pvc-/../x", "other", "pvc-A", "pvc-%2f"] {
            assert!(checked(name).is_err(), "{name}");
        }
    }

    #[test]
    fn data_stays_when_a_folder_is_requested_again_and_while_a_pod_has_it() {
        let dir = tempfile::tempdir().unwrap();
        let (storage, pods) = (dir.path().join("storage"), dir.path().join("pods"));
        let path = make(&storage, "pvc-1_a_b").unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o777);
        assert_eq!(fs::metadata(&storage).unwrap().permissions().mode() & 0o777, 0o700);
        fs::write(path.join("file"), "kept").unwrap();
        assert_eq!(make(&storage, "pvc-1_a_b").unwrap(), path);
        assert_eq!(fs::read(path.join("file")).unwrap(), b"kept");

        assert_eq!(user(&pods, &path), None);
        let volume = Local { path: path.clone(), ..Local::default() };
        record::save(&pods.join("u"), "data", &Record::Local(volume)).unwrap();
        assert_eq!(user(&pods, &path).as_deref(), Some("u"));
        assert_eq!(user(&pods, &storage), None);
    }
}
