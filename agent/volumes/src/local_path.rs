//! The folders of the storage class `local-path` on this node, `DATA/storage/pvc-<uid>_<namespace>_<claim>`. They are made and
//! removed when the provisioner among the control loops requests it over the node's link, because a folder of a claim must
//! outlive pods, and be removed on the node that has it.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::ErrorKind;
use std::num::NonZeroU64;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use coracle_apimachinery::ordering::Gather;
use coracle_apimachinery::volume::LIVE_PREFIX;
use coracle_common::query::Query;
use coracle_runtime::project_quota;
use coracle_volume_types::deleted::{Fate, KEEP, Origin, Removal};
use serde_json::{Value, json};

use super::host::VolumeHost;
use super::record;
use super::sizes::Sizes;
use super::{Usage, VolumeError, deleted, remove_folder, usage};

/// Creates or expands the folder `name` as the query specifies.
pub async fn provision(host: &VolumeHost, name: &str, query: &Query) -> Result<Value, VolumeError> {
    let (place, bytes, expand) = (locate(host, name, query)?, requested_bytes(query)?, query.is_set("expand"));
    host.exclusively(&place.folder.clone(), move || {
        place.require_plain()?;
        let path = place.path()?;
        if !expand {
            make(&place)?;
        } else if path.exists() {
            // A quota hides the size of the disk within the folder.
            let disk = usage::of_file_system(&path.with_file_name(""))?;
            check_expansion(bytes.get(), Sizes::global().of(&path).and_then(|it| Some(it.size?.bytes)), &disk)?;
        }
        let limited =
            project_quota::set_limit(&path, bytes.get()).map_err(VolumeError::io("set the quota of", &path))?;
        Sizes::global().note_request(&path, bytes.get());
        Ok(json!({"path": path, "limited": limited}))
    })
    .await
}

/// A volume of unknown size may be all that the disk holds. Some file systems report no size.
fn check_expansion(requested: u64, held: Option<u64>, disk: &Usage) -> Result<(), VolumeError> {
    let possible = held.unwrap_or(disk.used_bytes).saturating_add(disk.available_bytes);
    if disk.capacity_bytes > 0 && requested > possible {
        return Err(VolumeError::BeyondDisk { requested, possible });
    }
    Ok(())
}

pub(crate) fn requested_bytes(query: &Query) -> Result<NonZeroU64, VolumeError> {
    let bytes = query.get("bytes").unwrap_or_default();
    bytes.parse().map_err(|_| VolumeError::Invalid(format!("bytes {bytes:?}: expected a positive number")))
}

/// Removes the folder `name` unless a pod uses it. Its data is kept if the query requests that.
pub async fn remove(host: &VolumeHost, name: &str, query: &Query) -> Result<Removal, VolumeError> {
    let (place, own) = (locate(host, name, query)?, host.clone());
    let origin = query.get(KEEP).map(serde_json::from_str::<Origin>).transpose();
    let origin = origin.map_err(|error| VolumeError::Invalid(format!("{KEEP}: {error}")))?;
    host.exclusively(&place.folder.clone(), move || {
        let path = place.path()?;
        place.require_plain()?;
        require_unused(&own.pods_dir, &path)?;
        let fate = match origin {
            Some(origin) => own.deleted.keep(&place.base, &path, origin)?,
            None => Fate::NotRequested,
        };
        if fate != Fate::Kept {
            project_quota::clear_limit(&path).map_err(VolumeError::io("clear the quota of", &path))?;
            remove_folder(&path)?;
        }
        Ok(Removal { fate })
    })
    .await
}

/// Where a volume lies.
pub(crate) struct Place {
    pub base: PathBuf,
    /// Relative, and without `.` or `..`.
    pub folder: String,
    /// Any other base than the node's storage folder is the administrator's, and keeps its mode.
    pub is_in_storage: bool,
}

impl Place {
    /// An empty `base` is the node's storage folder.
    pub fn new(host: &VolumeHost, base: &str, folder: &str) -> Result<Self, VolumeError> {
        // A claim's author influences the result of a `pathPattern`.
        if folder.split('/').any(|part| part.eq_ignore_ascii_case(deleted::FOLDER)) {
            return Err(VolumeError::Invalid(format!("{folder:?}: the name {} is reserved", deleted::FOLDER)));
        }
        let is_plain = |path: &str| path.split('/').all(|part| !["", ".", ".."].contains(&part));
        if is_plain(folder) && (base.is_empty() || base.strip_prefix('/').is_some_and(is_plain)) {
            let base = if base.is_empty() { host.storage_dir.clone() } else { base.into() };
            return Ok(Self { is_in_storage: base == host.storage_dir, base, folder: folder.to_owned() });
        }
        Err(VolumeError::Invalid(format!(
            "{folder:?} in {base:?}: expected a relative path in an absolute one, without dots"
        )))
    }

    /// A `pathPattern` may lead through another volume, whose links must not be followed.
    pub fn path(&self) -> Result<PathBuf, VolumeError> {
        let path = self.base.join(&self.folder);
        if let Some(link) = path.ancestors().take_while(|part| *part != self.base).find(|part| part.is_symlink())
            && self.folder.contains('/')
        {
            return Err(VolumeError::Invalid(format!("{link:?} is a symbolic link: expected a directory")));
        }
        Ok(path)
    }

    pub fn make_base(&self) -> Result<(), VolumeError> {
        if !self.is_in_storage {
            return Ok(());
        }
        coracle_common::files::private_folder(&self.base).map_err(VolumeError::io("create", &self.base))
    }

    /// Returns the path of the volume.
    pub fn make_parent(&self) -> Result<PathBuf, VolumeError> {
        self.require_plain()?;
        self.make_base()?;
        let path = self.path()?;
        let parent = path.with_file_name("");
        DirBuilder::new().recursive(true).mode(0o700).create(&parent).map_err(VolumeError::io("create", parent))?;
        Ok(path)
    }

    /// The volume will be known to the API: a power cut must not leave it without its folder.
    pub fn sync(&self) -> Result<(), VolumeError> {
        for folder in self.path()?.ancestors().take_while(|folder| folder.starts_with(&self.base)) {
            File::open(folder).and_then(|folder| folder.sync_all()).map_err(VolumeError::io("sync", folder))?;
        }
        Ok(())
    }
}

/// The name `custom` stands for the query's `folder` in its `base`. Earlier releases refuse that name.
pub(crate) fn locate(host: &VolumeHost, name: &str, query: &Query) -> Result<Place, VolumeError> {
    if name != "custom" {
        return Ok(Place { base: host.storage_dir.clone(), folder: checked(name)?.to_owned(), is_in_storage: true });
    }
    let [base, folder] = ["base", "folder"].map(|key| query.get(key).unwrap_or_default());
    Place::new(host, base, folder)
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
fn make(place: &Place) -> Result<PathBuf, VolumeError> {
    let path = place.make_parent()?;
    match DirBuilder::new().mode(0o0).create(&path) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(VolumeError::io("create", path)(error)),
        _ => {}
    }
    let mode = fs::symlink_metadata(&path).map_err(VolumeError::io("stat", &path))?.permissions().mode();
    // No permissions: it was not finished.
    if mode & 0o777 == 0 {
        share(&path)?;
    }
    place.sync().map(|()| path)
}

pub(crate) fn share(path: &Path) -> Result<(), VolumeError> {
    fs::set_permissions(path, Permissions::from_mode(0o777)).map_err(VolumeError::io("chmod", path))
}

pub(crate) fn require_unused(pods: &Path, path: &Path) -> Result<(), VolumeError> {
    let Some(uid) = users(pods, path).into_iter().next() else { return Ok(()) };
    Err(VolumeError::Invalid(format!("{} is still in use by the pod with uid {uid}", path.display())))
}

/// The sorted uids of the pods on this node that have the folder mounted: one may be gone from the API and still be stopping here.
/// A backup's Job, which only reads, is none.
pub(crate) fn users(pods: &Path, path: &Path) -> Vec<String> {
    let found = record::load_all(pods)
        .filter(|(_, name, record)| !name.starts_with(LIVE_PREFIX) && record.volume().mounted().path == path);
    found.map(|(uid, ..)| uid).gather::<BTreeSet<_>>().into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local::Local;
    use crate::record::Record;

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
    fn a_volume_can_grow_by_what_its_disk_has_free() {
        let disk = Usage { capacity_bytes: 100, used_bytes: 60, available_bytes: 35, ..Usage::default() };
        assert!(check_expansion(45, Some(10), &disk).is_ok());
        assert!(check_expansion(46, Some(10), &disk).is_err());
        assert!(check_expansion(95, None, &disk).is_ok());
        assert!(check_expansion(96, None, &disk).is_err());
        assert!(check_expansion(96, Some(10), &Usage::default()).is_ok());
    }

    #[test]
    fn data_stays_when_a_folder_is_requested_again_and_while_a_pod_has_it() {
        let dir = tempfile::tempdir().unwrap();
        let (storage, pods) = (dir.path().join("storage"), dir.path().join("pods"));
        let place = Place { base: storage.clone(), folder: "pvc-1_a_b".into(), is_in_storage: true };
        let path = make(&place).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o777);
        assert_eq!(fs::metadata(&storage).unwrap().permissions().mode() & 0o777, 0o700);
        fs::write(path.join("file"), "kept").unwrap();
        assert_eq!(make(&place).unwrap(), path);
        assert_eq!(fs::read(path.join("file")).unwrap(), b"kept");

        assert!(users(&pods, &path).is_empty());
        let volume = Local { path: path.clone(), ..Local::default() };
        record::save(&pods.join("u"), "data", &Record::Local(volume)).unwrap();
        assert_eq!(users(&pods, &path), ["u"]);
        assert!(users(&pods, &storage).is_empty());
    }
}
