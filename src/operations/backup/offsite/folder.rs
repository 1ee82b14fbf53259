//! A destination in the file system, usually a network share.
//!
//! A share that is not mounted leaves a directory of the root disk in its place. So [`Folder::prepare`] decides whether a directory is
//! the destination, and every write requires the subdirectory that it has created there.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use coracle_common::fstab::{mount_points, unmounted};
use jiff::Timestamp;

use super::destination::{IN_REPOSITORY, VOLUMES};
use super::files::{FILES, POINTS};
use super::storage::{Object, Storage};
use crate::snapshots::{make_dir, rename_durably};

/// What the names of unfinished files begin with.
const UNFINISHED: &str = ".partial-";
/// An unfinished file that nobody has written for this long is left from a crash.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3600);
/// Bytes that the files of a point leave free, so that its snapshot still fits.
const SNAPSHOT_ROOM: u64 = 64 << 20;

/// Why a directory is not taken for the destination.
#[derive(Debug, thiserror::Error)]
enum Unusable {
    #[error("the folder {0} does not exist; mount it, or create it on the backup disk")]
    Missing(PathBuf),
    #[error("{0} is in /etc/fstab, but is not mounted; mount it")]
    NotMounted(PathBuf),
    #[error("{0} is on the root disk; mount the backup disk there, or if this is intended run `mkdir {0}/{POINTS}`")]
    OnRootDisk(PathBuf),
    #[error("the earlier backups are gone from {0}; mount it, or to begin anew run `mkdir -p {0}/{POINTS}`")]
    Emptied(PathBuf),
}

#[derive(Clone)]
pub(super) struct Folder(pub(super) PathBuf);

impl Folder {
    /// The restic repository that belongs to it.
    pub(super) fn repository(&self) -> PathBuf {
        self.enclosing_repository().map_or_else(|| self.0.join(VOLUMES), Path::to_owned)
    }

    pub(super) fn enclosing_repository(&self) -> Option<&Path> {
        self.0.parent().filter(|_| self.0.ends_with(IN_REPOSITORY))
    }

    /// Whether it is on the file system of the root or of the data directory, as what an unmounted disk leaves is. This blocks.
    pub(super) fn is_on_own_disk(&self, data_dir: &Path) -> bool {
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
        let identify = |path: &Path| Some((path.metadata().ok()?.dev(), device(&path.canonicalize().ok()?, &mounts)));
        let Some((number, device)) = identify(self.enclosing_repository().unwrap_or(&self.0)) else { return false };
        // Each subvolume of Btrfs has a number of its own.
        let mut own = [Path::new("/"), data_dir].into_iter().filter_map(identify);
        own.any(|other| other.0 == number || (device.is_some() && other.1 == device))
    }

    /// Makes it writable, unless its disk seems to be absent. `was_used` is whether this server's last copy went there.
    pub(super) async fn prepare(&self, was_used: bool) -> anyhow::Result<()> {
        let this = self.clone();
        let prepared = coracle_tasks::spawn_blocking(move || {
            // The lookup also makes an automounter act.
            let named = this.enclosing_repository().unwrap_or(&this.0);
            let real = named.canonicalize().context(Unusable::Missing(named.to_owned()))?;
            let [fstab, mounts] = ["/etc/fstab", "/proc/self/mounts"].map(fs::read_to_string);
            let is_new = !this.0.join(POINTS).exists() && !this.repository().join("config").exists();
            if let Ok(mounts) = mounts {
                if let Some(point) = unmounted(&real, &fstab.unwrap_or_default(), &mounts) {
                    return Err(Unusable::NotMounted(point).into());
                }
                if is_new && this.enclosing_repository().is_none() && is_bare_mount_point(&real, &mounts) {
                    return Err(Unusable::OnRootDisk(this.0.clone()).into());
                }
            }
            if was_used && is_new {
                return Err(Unusable::Emptied(this.0.clone()).into());
            }
            make_dir(&this.0.join(POINTS))
        });
        prepared.await?
    }

    /// Makes the directory of a snapshot writable. The files belong beside the snapshot, whichever disk it is on.
    pub(super) async fn accept(&self) -> anyhow::Result<()> {
        self.run("create", POINTS, |this, name| make_dir(&this.0.join(name))).await
    }

    fn put(&self, name: &str, content: &mut dyn Read) -> anyhow::Result<u64> {
        let path = self.0.join(name);
        let dir = path.parent().unwrap_or(&self.0);
        anyhow::ensure!(self.0.join(POINTS).is_dir(), Unusable::Emptied(self.0.clone()));
        if !dir.is_dir() {
            make_dir(dir)?;
            // Some network file systems cannot sync a directory.
            for parent in dir.ancestors().skip(1).take(2) {
                drop(File::open(parent).and_then(|parent| parent.sync_all()));
            }
        }
        if name.starts_with(FILES) {
            coracle_common::room::check(dir, SNAPSHOT_ROOM)?;
        }
        let unfinished = dir.join(format!("{UNFINISHED}{:016x}", rand::random::<u64>()));
        let mut write = || {
            let mut file = File::options().write(true).create_new(true).mode(0o600).open(&unfinished)?;
            let size = io::copy(&mut *content, &mut file)?;
            file.sync_all()?;
            rename_durably(&unfinished, &path, dir).map(|()| size)
        };
        Ok(write().inspect_err(|_| drop(fs::remove_file(&unfinished)))?)
    }

    /// Also removes what crashes have left.
    fn entries(&self, prefix: &str) -> io::Result<Vec<Object>> {
        let (dir, start) = prefix.split_at(prefix.rfind('/').map_or(0, |at| at + 1));
        let mut objects = Vec::new();
        for entry in optional(fs::read_dir(self.0.join(dir)))?.into_iter().flatten() {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if !name.starts_with(start) {
                continue;
            }
            let Some(metadata) = optional(fs::metadata(entry.path()))?.filter(fs::Metadata::is_file) else { continue };
            let modified = metadata.modified()?;
            if name.starts_with(UNFINISHED) {
                if modified.elapsed().is_ok_and(|age| age > ABANDONED_AFTER) {
                    drop(fs::remove_file(entry.path()));
                }
            } else {
                let stored = Timestamp::try_from(modified).unwrap_or_default();
                objects.push(Object { name: format!("{dir}{name}"), size: metadata.len(), stored });
            }
        }
        Ok(objects)
    }

    /// A share may hang, so nothing touches it on an async worker.
    async fn run<T: Send + 'static>(
        &self,
        action: &str,
        name: &str,
        work: impl FnOnce(&Folder, &str) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let (this, owned) = (self.clone(), name.to_owned());
        let done = coracle_tasks::spawn_blocking(move || work(&this, &owned)).await?;
        done.with_context(|| format!("{action} {}", self.url(name)))
    }
}

#[async_trait::async_trait]
impl Storage for Folder {
    fn url(&self, name: &str) -> String {
        self.0.join(name).display().to_string()
    }

    async fn upload(&self, name: &str, mut content: Box<dyn Read + Send>) -> anyhow::Result<u64> {
        self.run("write", name, move |this, name| this.put(name, &mut content)).await
    }

    async fn read(&self, name: &str) -> anyhow::Result<Option<Bytes>> {
        self.run("read", name, |this, name| {
            let Some(file) = optional(File::open(this.0.join(name)))? else { return Ok(None) };
            let mut bytes = Vec::new();
            file.take(super::index::MAX_SIZE as u64).read_to_end(&mut bytes)?;
            Ok(Some(bytes.into()))
        })
        .await
    }

    async fn download(&self, name: &str, to: &Path) -> anyhow::Result<()> {
        let to = to.to_owned();
        self.run("copy", name, move |this, name| {
            let path = this.0.join(name);
            // It is decrypted next to the copy.
            coracle_common::room::check(&to, path.metadata()?.len().saturating_mul(2))?;
            Ok(fs::copy(path, to).map(drop)?)
        })
        .await
    }

    async fn objects(&self, prefix: &str) -> anyhow::Result<Vec<Object>> {
        self.run("list", prefix, |this, prefix| Ok(this.entries(prefix)?)).await
    }

    async fn folders(&self) -> Vec<String> {
        let listed = self.run("list", "", |this, _| {
            let folders = fs::read_dir(&this.0)?.flatten().filter(|entry| entry.path().is_dir());
            Ok(folders.filter_map(|entry| entry.file_name().into_string().ok()).collect())
        });
        listed.await.unwrap_or_default()
    }

    async fn delete(&self, name: &str) -> anyhow::Result<()> {
        self.run("delete", name, |this, name| Ok(optional(fs::remove_file(this.0.join(name))).map(drop)?)).await
    }
}

/// Turns the error for a missing file into `None`.
pub(super) fn optional<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// The block device that holds `path`.
fn device<'a>(path: &Path, mounts: &'a str) -> Option<&'a str> {
    let is_above = |line: &&str| line.split(' ').nth(1) == Some("/") || !mount_points(path, line).is_empty();
    let depth = |line: &&str| line.split(' ').nth(1).map(str::len);
    mounts.lines().filter(is_above).max_by_key(depth)?.split(' ').next().filter(|source| source.starts_with("/dev/"))
}

/// Whether `path` lies where disks are mounted, and none is. A share that is mounted by hand or by a unit is not in fstab.
fn is_bare_mount_point(path: &Path, mounts: &str) -> bool {
    ["/mnt", "/media"].iter().any(|top| path.starts_with(top)) && mount_points(path, mounts).is_empty()
}

/// Whether the folder of a volume repository seems to be what an absent disk has left on this machine. This blocks.
pub fn is_disk_absent(repository: &Path) -> bool {
    let Ok(real) = repository.canonicalize() else { return false };
    let [fstab, mounts] = ["/etc/fstab", "/proc/self/mounts"].map(fs::read_to_string);
    let is_accepted = repository.ends_with(VOLUMES) && repository.with_file_name(POINTS).exists();
    mounts.is_ok_and(|mounts| {
        unmounted(&real, &fstab.unwrap_or_default(), &mounts).is_some()
            || (!is_accepted && is_bare_mount_point(&real, &mounts))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_among_the_mount_points_must_not_be_on_the_root_disk() {
        let mounts = "/dev/a / ext4 rw\nnas:/b /mnt/nas nfs4 rw";
        for (path, is_bare) in
            [("/mnt/nas/shop", false), ("/mnt/nas2", true), ("/media/usb/shop", true), ("/srv/backups", false)]
        {
            assert_eq!(is_bare_mount_point(path.as_ref(), mounts), is_bare, "{path}");
        }
    }

    #[test]
    fn a_folder_beside_the_data_directory_or_in_another_subvolume_is_on_the_own_disk() {
        let dir = tempfile::tempdir().unwrap();
        assert!(Folder(dir.path().join(IN_REPOSITORY)).is_on_own_disk(dir.path()));
        assert!(!Folder("/proc".into()).is_on_own_disk(dir.path()));
        let mounts = "/dev/a /srv btrfs\n/dev/a / btrfs\n/dev/b /srv/usb ext4\nnas:/b /srv/nas nfs4";
        let found = ["/var", "/srv/b", "/srv/usb/b", "/srv/nas/b"].map(|path| device(path.as_ref(), mounts));
        assert_eq!(found, [Some("/dev/a"), Some("/dev/a"), Some("/dev/b"), None]);
    }

    #[tokio::test]
    async fn nothing_is_written_to_a_folder_that_is_missing_or_has_lost_its_backups() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder(dir.path().join("nas"));
        assert!(folder.prepare(false).await.unwrap_err().to_string().contains("does not exist"));
        fs::create_dir(&folder.0).unwrap();
        assert!(folder.prepare(true).await.unwrap_err().to_string().contains("are gone"));
        assert!(folder.write("x", vec![1]).await.is_err());
        assert_eq!(fs::read_dir(&folder.0).unwrap().count(), 0);
        folder.prepare(false).await.unwrap();
        folder.write("x", vec![1]).await.unwrap();
        assert_eq!(folder.objects("").await.unwrap()[0].name, "x");
    }
}
