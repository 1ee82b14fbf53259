//! Folders beside volumes in which copies grow. No pod of a user sees one, and none outlasts its agent.

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

use coracle_host::mounts;
use coracle_runtime::project_quota;

use super::local_path::Place;
use super::{VolumeError, remove_folder};

/// Beside the pods' folders: a link to each hidden folder, by which the next agent removes it.
const RECORDS: &str = "copies";
const PREFIX: &str = ".copy-";
const DATA: &str = "data";
/// A Job may still be writing to a folder that is removed.
const REMOVALS_MAX: usize = 10;

/// Dropping it removes the folder, which blocks.
pub(crate) struct Hidden {
    record: PathBuf,
    /// The copy. Its parent is on the same disk, and has no quota.
    pub data: PathBuf,
    /// A project quota enforces its size.
    pub is_limited: bool,
}

impl Hidden {
    /// An empty folder on the disk of a place, with a quota unless that is 0.
    pub fn create(pods_dir: &Path, place: &Place, quota: u64) -> Result<Self, VolumeError> {
        let (name, records) = (format!("{PREFIX}{:016x}", rand::random::<u64>()), pods_dir.with_file_name(RECORDS));
        let folder = place.base.join(&name);
        let mut hidden = Self { record: records.join(name), data: folder.join(DATA), is_limited: false };
        fs::create_dir_all(&records)
            .and_then(|()| symlink(&folder, &hidden.record))
            .and_then(|()| File::open(&records)?.sync_all())
            .map_err(VolumeError::io("create", &hidden.record))?;
        place.make_base()?;
        let data = &hidden.data;
        DirBuilder::new().recursive(true).mode(0o700).create(data).map_err(VolumeError::io("create", data))?;
        if quota > 0 {
            hidden.is_limited =
                project_quota::set_limit(data, quota).map_err(VolumeError::io("set the quota of", data))?;
        }
        Ok(hidden)
    }
}

impl Drop for Hidden {
    fn drop(&mut self) {
        discard(&self.record);
    }
}

/// Removes, in the background, the folders that an earlier agent left.
pub fn remove_left(pods_dir: &Path) {
    for record in records(pods_dir) {
        drop(coracle_tasks::spawn_blocking(move || discard(&record)));
    }
}

/// Removes those folders and their mounts for an uninstall, after which no agent would. It blocks.
#[must_use]
pub fn uninstall(pods_dir: &Path) -> Vec<VolumeError> {
    records(pods_dir).filter_map(|record| remove(&record).err()).collect()
}

fn records(pods_dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(pods_dir.with_file_name(RECORDS)).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn discard(record: &Path) {
    if let Err(error) = remove(record) {
        tracing::warn!(%error, "failed to remove an unfinished copy of a volume");
    }
}

/// Removes the hidden folder of a record, and then the record.
fn remove(record: &Path) -> Result<(), VolumeError> {
    let Ok(folder) = fs::read_link(record) else { return Ok(()) };
    // A link that someone else has put among the records must not cost its target.
    if !folder.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(PREFIX.as_bytes())) {
        return Ok(());
    }
    // A copy for a backup may have parts of its volume mounted, which the removal does not enter.
    let detached = folder.canonicalize().map_or(Ok(()), |real| mounts::detach_below(&real));
    let cleared =
        project_quota::clear_limit(&folder.join(DATA)).map_err(VolumeError::io("clear the quota of", &folder));
    let removed =
        (1..REMOVALS_MAX).fold(remove_folder(&folder), |result, _| result.or_else(|_| remove_folder(&folder)));
    detached.map_err(VolumeError::from).and(removed).and(cleared).and_then(|()| remove_folder(record))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_uninstall_follows_only_the_records_of_copies() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join(RECORDS)).unwrap();
        let folders = [".copy-1", "photos"].map(|name| dir.path().join(name));
        for (number, folder) in folders.iter().enumerate() {
            fs::create_dir(folder).unwrap();
            symlink(folder, dir.path().join(RECORDS).join(format!("{PREFIX}{number}"))).unwrap();
        }
        assert!(uninstall(&dir.path().join("pods")).is_empty());
        assert_eq!(folders.map(|folder| folder.exists()), [false, true]);
    }
}
