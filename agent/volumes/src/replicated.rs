//! Replicated volumes among the others: where they are mounted, and the plain folders from and to which their data is copied.
//!
//! Such a volume has a file system of its own, which is only as large as its claim and can freeze. All calls block.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use coracle_common::room::Grant;
use coracle_host::tree::Copier;
use coracle_runtime::project_quota;
use coracle_volume_types::deleted::Origin;
use coracle_volume_types::replicated::{DATA, MOUNTS};

pub use crate::consistent_copy::sync;
use crate::consistent_copy::{self, Failure, Node, Order, Pace};
use crate::hidden::Hidden;
use crate::local_path::{self, Place};
use crate::pauses::Users;
use crate::{VolumeError, VolumeHost, record, usage, workspace};

/// Begins the name of a copy's folder in the storage folder.
pub const COPY_PREFIX: &str = "replica_";
/// Beside [`DATA`], until an import is complete.
const UNFINISHED: &str = "unfinished";

/// The node's storage folder, as the copies use it.
#[derive(Clone)]
pub struct Storage {
    pub host: VolumeHost,
    pub node: Node,
}

/// A folder outside the replicated volumes.
pub struct Plain(Place);

/// Whether the path is a replicated volume, or lies in one.
pub fn contains(path: &Path) -> bool {
    path.strip_prefix(MOUNTS).is_ok_and(|rest| !rest.as_os_str().is_empty())
}

/// Any other path passes.
///
/// # Errors
/// The path belongs to a replicated volume that is not mounted. An empty folder must not take its place.
pub fn require_mounted(path: &Path) -> Result<(), VolumeError> {
    if !contains(path) {
        return Ok(());
    }
    let device = |path: &Path| path.metadata().ok().map(|found| found.dev());
    if device(path).is_some_and(|own| Some(own) != device(Path::new(MOUNTS))) {
        return Ok(());
    }
    Err(VolumeError::NotMounted(path.to_owned()))
}

/// The uids of the pods that have anything at or below `mount`, also those that only read it for a backup.
pub fn users(pods_dir: &Path, mount: &Path) -> Vec<String> {
    let found = record::load_all(pods_dir).filter(|(.., record)| record.volume().mounted().path.starts_with(mount));
    let mut uids: Vec<_> = found.map(|(uid, ..)| uid).collect();
    uids.dedup();
    uids
}

impl Place {
    /// Where a copy of this place grows.
    pub(crate) fn for_copy(&self, host: &VolumeHost) -> Self {
        let base = if contains(&self.base) { &host.storage_dir } else { &self.base };
        Self { base: base.clone(), folder: self.folder.clone(), is_in_storage: *base == host.storage_dir }
    }

    /// Only the orders for its copies may create, replace or remove the data of a replicated volume.
    pub(crate) fn require_plain(&self) -> Result<(), VolumeError> {
        let path = self.base.join(&self.folder);
        if contains(&path) {
            return Err(VolumeError::Invalid(format!("{path:?} is a replicated volume: expected a plain folder")));
        }
        Ok(())
    }
}

impl Storage {
    pub fn folder(&self) -> &Path {
        &self.host.storage_dir
    }

    pub fn pods_dir(&self) -> &Path {
        &self.host.pods_dir
    }

    /// What is free above the eviction threshold.
    ///
    /// # Errors
    /// The disk cannot be measured.
    pub fn spare_bytes(&self) -> Result<u64, VolumeError> {
        let disk = usage::of_file_system(self.folder().ancestors().find(|it| it.exists()).unwrap_or(self.folder()))?;
        Ok(disk.available_bytes.saturating_sub((self.node.reserve)(&disk).0))
    }

    /// # Errors
    /// So many bytes do not fit above the eviction threshold.
    pub fn grant(&self, bytes: u64) -> Result<Grant, Failure> {
        self.node.grant(&self.folder().join(COPY_PREFIX), bytes, false)
    }

    /// Creates the folder `name` unless it exists. It appears with the `bytes` that `fill` has written, or not at all.
    ///
    /// # Errors
    /// The disk lacks the room or refuses, or `fill` has failed.
    pub fn create<E: From<VolumeError> + From<Failure>>(
        &self,
        name: &str,
        bytes: u64,
        fill: impl FnOnce(&Path) -> Result<(), E>,
    ) -> Result<(), E> {
        let place = Place::new(&self.host, "", name)?;
        let path = place.make_parent()?;
        if !path.try_exists().map_err(VolumeError::io("open", &path))? {
            let _room = self.grant(bytes)?;
            let hidden = Hidden::create(self.pods_dir(), &place, 0)?;
            fill(&hidden.data)?;
            for entry in fs::read_dir(&hidden.data).into_iter().flatten().flatten().map(|entry| entry.path()) {
                fs::File::open(&entry).and_then(|file| file.sync_all()).map_err(VolumeError::io("sync", entry))?;
            }
            fs::rename(&hidden.data, &path).map_err(VolumeError::io("create", &path))?;
        }
        Ok(place.sync()?)
    }

    /// Keeps the folder of a copy like a deleted volume of `bytes`, if its disk allows that. The caller removes what stays.
    ///
    /// # Errors
    /// The disk refuses.
    pub fn keep(&self, folder: &Path, bytes: u64, origin: Origin) -> Result<(), VolumeError> {
        let (capacity, access_modes) = (format!("{}Mi", bytes.div_ceil(1 << 20)), vec!["ReadWriteOnce".to_owned()]);
        let origin =
            Origin { storage_class: "local-path".to_owned(), capacity, access_modes, is_image: true, ..origin };
        self.host.deleted.keep(self.folder(), folder, origin).map(drop)
    }

    /// # Errors
    /// The place is invalid, is no plain folder, or a pod uses it.
    pub fn unused(&self, place: &coracle_volume_types::Place) -> Result<Plain, VolumeError> {
        let place = workspace::locate(&self.host, place)?;
        place.require_plain()?;
        if place.is_in_storage && place.folder.starts_with(COPY_PREFIX) {
            return Err(VolumeError::Invalid(format!("{:?} is a copy: expected a plain folder", place.folder)));
        }
        self.require_unused(&place.path()?).map(|()| Plain(place))
    }

    /// # Errors
    /// A pod may write to the folder.
    pub fn require_unused(&self, path: &Path) -> Result<(), VolumeError> {
        local_path::require_unused(self.pods_dir(), path)
    }

    /// # Errors
    /// The folder is missing, which must never pass for an empty one.
    pub fn require_source(&self, Plain(place): &Plain) -> Result<(), VolumeError> {
        let path = place.path()?;
        fs::read_dir(&path).map(drop).map_err(VolumeError::io("open", path))
    }

    /// Makes [`DATA`] in the empty file system at `mount` a durable copy of a folder, and returns its path.
    ///
    /// # Errors
    /// The data does not fit, a disk refuses, a pod has begun to use the folder, or the copy is no longer wanted.
    pub fn import(&self, Plain(from): &Plain, mount: &Path, is_wanted: &dyn Fn() -> bool) -> Result<PathBuf, Failure> {
        import(&self.node, &from.path()?, mount, is_wanted)
    }

    /// Replaces a folder by a durable copy of `data` that has a quota of `bytes`, and returns its path.
    ///
    /// # Errors
    /// The disk lacks the room or refuses, a pod has begun to use one of the two, or the copy is no longer wanted.
    pub fn export(
        &self,
        data: &Path,
        Plain(to): &Plain,
        bytes: u64,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<PathBuf, Failure> {
        export(&self.node, data, to, bytes, is_wanted)
    }
}

fn import(node: &Node, source: &Path, mount: &Path, is_wanted: &dyn Fn() -> bool) -> Result<PathBuf, Failure> {
    let (target, data, disk) = (mount.join(UNFINISHED), mount.join(DATA), usage::of_file_system(mount)?);
    let size = consistent_copy::size(source, &[]);
    let too_large = || Failure::TooLarge { size, bytes: disk.available_bytes, inodes: disk.inodes_free };
    if size.read > disk.available_bytes || (disk.inodes > 0 && size.entries > disk.inodes_free) {
        return Err(too_large());
    }
    fs::create_dir(&target).map_err(VolumeError::io("create", &target))?;
    let mut copier = Copier::new(source, &target).map_err(VolumeError::io("open", source))?;
    let mut pace = Pace::new(node, &target);
    let check = |progress| if is_wanted() { pace.sync_in_steps(progress) } else { Err(Failure::Cancelled) };
    match consistent_copy::metered(|check| copier.finish(check), check) {
        // A disk that compresses reports less than the files take here.
        Err(Failure::Copy(error)) if error.source.kind() == ErrorKind::StorageFull => return Err(too_large()),
        copied => copied?,
    };
    local_path::require_unused(&node.pods_dir, source)?;
    fs::rename(&target, &data).map_err(VolumeError::io("create", &data))?;
    sync(&data)?;
    Ok(data)
}

fn export(node: &Node, data: &Path, to: &Place, bytes: u64, is_wanted: &dyn Fn() -> bool) -> Result<PathBuf, Failure> {
    let hidden = Hidden::create(&node.pods_dir, to, bytes)?;
    let pairs = [(data, hidden.data.as_path())];
    Order { node, pairs: &pairs, users: Users::default(), prepare: None, report: &|_| is_wanted() }.run(Vec::new())?;
    sync(&hidden.data)?;
    let path = to.make_parent()?;
    [data, &path].into_iter().try_for_each(|folder| local_path::require_unused(&node.pods_dir, folder))?;
    if path.symlink_metadata().is_ok() {
        project_quota::clear_limit(&path).map_err(VolumeError::io("clear the quota of", &path))?;
        // It goes with the hidden folder.
        fs::rename(&path, hidden.data.with_file_name("replaced")).map_err(VolumeError::io("replace", &path))?;
    }
    fs::rename(&hidden.data, &path).map_err(VolumeError::io("create", &path))?;
    to.sync()?;
    Ok(path)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::sync::Arc;

    use coracle_runtime::fake::FakeRuntime;

    use super::*;
    use crate::local::Local;
    use crate::record::Record;

    fn node(root: &Path) -> Node {
        let (runtime, pods_dir) = (Arc::new(FakeRuntime::default()), root.join("pods"));
        Node { runtime, reserve: Arc::new(|_| (0, 0)), pauses: Default::default(), pods_dir }
    }

    fn folder(root: &Path, name: &str) -> PathBuf {
        fs::create_dir_all(root.join(name)).unwrap();
        root.join(name)
    }

    #[test]
    fn no_pod_gets_a_volume_that_is_not_mounted() {
        let path = Path::new(MOUNTS).join("pvc-of-a-test").join(DATA);
        let volume = Record::Local(Local { path, ..Local::default() });
        let dir = tempfile::tempdir().unwrap();
        let refused = crate::pod_volumes::set_up(dir.path(), "data", &volume).unwrap_err().to_string();
        assert!(refused.ends_with("is not mounted on this node"), "{refused}");
        assert!(!record::exists(dir.path(), "data"), "a waiting pod would prevent a handover");
        require_mounted(Path::new(MOUNTS)).unwrap();
    }

    #[test]
    fn imported_data_appears_complete_and_with_the_mode_of_its_folder() {
        let dir = tempfile::tempdir().unwrap();
        let (node, seed) = (node(dir.path()), folder(dir.path(), "seed"));
        fs::set_permissions(&seed, fs::Permissions::from_mode(0o2770)).unwrap();
        let data = import(&node, &seed, &folder(dir.path(), "first"), &|| true).unwrap();
        assert_eq!(data.metadata().unwrap().mode() & 0o7777, 0o2770);

        fs::write(seed.join("file"), "kept").unwrap();
        let second = folder(dir.path(), "second");
        assert!(matches!(import(&node, &seed, &second, &|| false), Err(Failure::Cancelled)));
        assert!(!second.join(DATA).exists());

        let volume = Record::Local(Local { path: seed.clone(), ..Local::default() });
        record::save(&node.pods_dir.join("u"), "v", &volume).unwrap();
        let refused = import(&node, &seed, &folder(dir.path(), "third"), &|| true).unwrap_err().to_string();
        assert!(refused.ends_with("by the pod with uid u"), "{refused}");
        assert_eq!(users(&node.pods_dir, dir.path()), ["u"]);
    }

    #[test]
    fn an_export_replaces_a_folder_only_when_it_is_complete() {
        let dir = tempfile::tempdir().unwrap();
        let (node, data, old) = (node(dir.path()), folder(dir.path(), "data"), folder(dir.path(), "storage/pvc-1"));
        fs::write(data.join("new"), "").unwrap();
        fs::write(old.join("old"), "").unwrap();
        let to = Place { base: dir.path().join("storage"), folder: "pvc-1".into(), is_in_storage: true };
        let names = |path: &Path| fs::read_dir(path).unwrap().map(|it| it.unwrap().file_name()).collect::<Vec<_>>();
        assert!(export(&node, &data, &to, 1 << 20, &|| false).is_err());
        assert_eq!(names(&old), ["old"]);
        assert_eq!(export(&node, &data, &to, 1 << 20, &|| true).unwrap(), old);
        assert_eq!(names(&old), ["new"]);
        assert_eq!(names(&to.base), ["pvc-1"]);
    }
}
