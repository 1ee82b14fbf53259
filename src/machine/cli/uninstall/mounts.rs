//! The mounts in a data directory. Those of pods are Coracle's. Any other is the administrator's, and is neither unmounted nor entered.

use std::path::{Path, PathBuf};

use coracle_host::mounts;

use super::{remove, report_left};

/// Unmounts the volumes and layers of the pods of a stopped instance.
pub(in crate::cli) fn unmount_pods(data_dir: &Path, errors: &mut Vec<String>) {
    for folder in ["agent/pods", "agent/containers"].iter().flat_map(|name| data_dir.join(name).canonicalize()) {
        unmount_inside(&folder, errors);
    }
}

/// Unmounts what drivers have left in the instance's own kubelet root. A link there may lead to the root of another kubelet.
pub(super) fn unmount_drivers(data_dir: &Path, errors: &mut Vec<String>) {
    let root = resolve_parent(&data_dir.join("agent/kubelet"));
    ["pods", "plugins"].iter().for_each(|name| unmount_inside(&root.join(name), errors));
}

/// The folder itself may be a disk.
fn unmount_inside(folder: &Path, errors: &mut Vec<String>) {
    for entry in std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()) {
        let detached = mounts::separate_below(&entry).and_then(|()| mounts::detach_below(&entry));
        errors.extend(detached.err().map(|error| error.to_string()));
    }
}

/// The path as the mount table would spell it. A link at its end is not followed.
pub(in crate::cli) fn resolve_parent(path: &Path) -> PathBuf {
    let resolved = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
    resolved().unwrap_or_else(|| path.to_owned())
}

/// Mount points that stay. All paths are those of [`resolve_parent`].
pub(in crate::cli) struct ForeignMounts(Vec<PathBuf>);

impl ForeignMounts {
    /// Those at or below `path`. If the mount table is unreadable, a removal fails at the first mount instead of entering it.
    pub fn below(path: &Path) -> Self {
        Self(mounts::below(path).unwrap_or_default())
    }

    /// Those below `folder`, without a disk that holds all of it.
    pub fn inside(folder: &Path) -> Self {
        Self(Self::below(folder).0.into_iter().filter(|point| point != folder).collect())
    }

    /// Whether `path` lies on one of them.
    pub fn cover(&self, path: &Path) -> bool {
        self.0.iter().any(|point| path.starts_with(point))
    }

    /// Removes `path`, except for the mounts and the folders that lead to them.
    pub fn remove_around(&self, path: &Path, errors: &mut Vec<String>) {
        if !self.0.iter().any(|point| point.starts_with(path)) {
            remove(path, errors);
        } else if !self.cover(path) {
            for entry in std::fs::read_dir(path).into_iter().flatten().flatten() {
                self.remove_around(&entry.path(), errors);
            }
        }
    }

    /// Names them without touching them, because the server of a share may be dead.
    pub fn report(&self) {
        self.0.iter().for_each(|point| report_left(point));
    }
}

/// Removes a file or a folder outside the data directory, and names what stays: the mounts in it, or the target of a link.
pub(super) fn remove_unmounted(path: &Path, errors: &mut Vec<String>) {
    let path = resolve_parent(path);
    if path.is_symlink()
        && let Ok(target) = path.canonicalize()
    {
        report_left(&target);
    }
    let foreign = ForeignMounts::below(&path);
    foreign.remove_around(&path, errors);
    foreign.report();
}
