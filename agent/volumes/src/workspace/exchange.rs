//! Changes which folder is a volume. Nothing here removes data but [`release`], and that only what was set aside.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use coracle_runtime::project_quota;
use coracle_volume_types::{ASIDE_PREFIX, Reply};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use super::{Work, WorkError, found, require_unused};
use crate::consistent_copy::{Node, sync};
use crate::local_path::Place;
use crate::{VolumeError, remove_folder};

pub(super) fn aside_path(place: &Place, name: &str) -> Result<PathBuf, VolumeError> {
    if name.starts_with(ASIDE_PREFIX) && !name.contains('/') {
        return Ok(place.base.join(name));
    }
    Err(VolumeError::Invalid(format!("{name:?}: expected a name that begins with {ASIDE_PREFIX}")))
}

impl Work<'_> {
    /// Puts the folder `from` in its place, durably. After a crash the place has the old or the new data, and the old still exists.
    pub(super) fn put(&self, from: &Path, place: &Place, aside: &str) -> Result<Reply, WorkError> {
        let (aside, path) = (aside_path(place, aside)?, place.make_parent()?);
        sync(from)?;
        // The sync may have taken so long that the leader has given up.
        self.workspace.check().map_err(|_| WorkError::Lost)?;
        // Pods that wait for a missing folder have records too.
        let has_replaced = path.exists();
        if has_replaced {
            require_unused(self.node, &path)?;
        }
        // An empty folder is kept too, so that an undo returns all volumes of a group to one moment.
        let placed = if has_replaced { exchange(from, &path, &aside) } else { rustix::fs::rename(from, &path) };
        placed.map_err(|error| VolumeError::io("replace", &path)(error.into()))?;
        place.sync()?;
        Ok(Reply::Placed { has_replaced })
    }
}

/// The old data never passes through `from`, which the next agent may remove.
fn exchange(from: &Path, path: &Path, aside: &Path) -> rustix::io::Result<()> {
    rustix::fs::rename(from, aside)?;
    let Err(error) = renameat_with(CWD, aside, CWD, path, RenameFlags::EXCHANGE) else { return Ok(()) };
    rustix::fs::rename(aside, from)?;
    if error != Errno::INVAL {
        return Err(error);
    }
    // The file system cannot exchange. A crash between these leaves the place empty, where no pod starts.
    rustix::fs::rename(path, aside)?;
    rustix::fs::rename(from, path).or_else(|error| rustix::fs::rename(aside, path).and(Err(error)))
}

pub(super) fn set_aside(node: &Node, place: &Place, aside: &str) -> Result<Reply, WorkError> {
    place.require_plain()?;
    let (aside, path) = (aside_path(place, aside)?, place.path()?);
    if path.try_exists().map_err(VolumeError::io("open", &path))? && !aside.exists() {
        require_unused(node, &path)?;
        fs::rename(&path, &aside).map_err(VolumeError::io("rename", &path))?;
        for folder in [path.with_file_name(""), place.base.clone()] {
            File::open(&folder).and_then(|folder| folder.sync_all()).map_err(VolumeError::io("sync", folder))?;
        }
    }
    found(&aside)
}

/// The folder loses its name first, so that what an interruption leaves of it is never taken for a copy.
pub(super) fn release(place: &Place) -> Result<Reply, WorkError> {
    let (path, doomed) = (aside_path(place, &place.folder)?, aside_path(place, &format!("{}.removed", place.folder))?);
    if path.exists() {
        remove_folder(&doomed)?;
        fs::rename(&path, &doomed).map_err(VolumeError::io("rename", &path))?;
        File::open(&place.base).and_then(|folder| folder.sync_all()).map_err(VolumeError::io("sync", &place.base))?;
    }
    project_quota::clear_limit(&doomed).map_err(VolumeError::io("clear the quota of", &doomed))?;
    remove_folder(&doomed)?;
    Ok(Reply::Done)
}
