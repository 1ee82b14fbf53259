//! The kubelet's root folder (`--kubelet-root-dir`), with upstream's layout, which the manifests of drivers mount:
//!
//! ```text
//! plugins_registry/<socket>
//! plugins/kubernetes.io/csi/<driver>/<SHA-256 of the handle>/globalmount
//! pods/<uid>/volumes/kubernetes.io~csi/<volume>/mount
//! ```
//!
//! It is apart from the pods' own folders and nothing here removes recursively, so a mounted volume cannot lose data.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use coracle_host::mounts;

use super::Csi;
use crate::VolumeError;

/// Where stock manifests expect it.
pub const WELL_KNOWN: &str = "/var/lib/kubelet";
pub(crate) const REGISTRY: &str = "plugins_registry";
const FOLDERS: [&str; 3] = [REGISTRY, "plugins", "pods"];
/// In `DATA/agent`: a link to the root folder if this instance has bound it onto itself.
const BIND_LINK: &str = "kubelet-root-mount";

pub(crate) fn create(root: &Path) -> io::Result<()> {
    FOLDERS.iter().try_for_each(|name| create_folder(&root.join(name)))
}

pub(crate) fn create_folder(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o750).create(path)
}

/// Lets a driver's mounts reach the node, if the pod's `host_path` is in the root folder. Under systemd they do already.
pub(crate) fn share(csi: &Csi, host_path: &Path) -> Result<(), VolumeError> {
    static ONE_AT_A_TIME: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
    if !host_path.starts_with(&csi.root) {
        return Ok(());
    }
    let _guard = ONE_AT_A_TIME.lock();
    let root = fs::canonicalize(&csi.root).map_err(VolumeError::io("open", &csi.root))?;
    if mounts::holder(&root)?.is_shared {
        return Ok(());
    }
    if !mounts::is_mounted(&root)? {
        let link = csi.pods_dir.with_file_name(BIND_LINK);
        let _ = fs::remove_file(&link);
        std::os::unix::fs::symlink(&root, &link).map_err(VolumeError::io("create", link))?;
    }
    Ok(mounts::make_shared(&root)?)
}

/// Removes a mount point and up to `parents` empty folders above it. Files that a driver left there are kept.
///
/// # Errors
/// `EBUSY` while something is mounted there.
pub(super) fn remove_point(point: &Path, parents: usize) -> Result<(), VolumeError> {
    let removed = match fs::remove_dir(point) {
        // The mount point of a device is a file.
        Err(error) if error.kind() == ErrorKind::NotADirectory => fs::remove_file(point),
        other => other,
    };
    match removed {
        Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {
            tracing::warn!(?point, "a CSI driver left files at a mount point; they are kept");
        }
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(VolumeError::io("remove", point)(error)),
        _ => point.ancestors().skip(1).take(parents).for_each(|folder| drop(fs::remove_dir(folder))),
    }
    Ok(())
}

/// For `coracle uninstall`, when the drivers have ended: unmounts this instance's volumes and leaves their data.
pub fn purge(pods_dir: &Path) -> Vec<VolumeError> {
    let detach = |point: &Path| match point.parent().and_then(|parent| parent.canonicalize().ok()) {
        Some(parent) => mounts::detach_below(&parent).map_err(VolumeError::from),
        None => Ok(()),
    };
    let mut errors = Vec::new();
    for (_, volume) in super::recorded(pods_dir) {
        errors.extend(detach(&volume.target).and_then(|()| volume.remove_target()).err());
        errors.extend(detach(&volume.staging).and_then(|()| volume.remove_staging()).err());
    }
    for pod in fs::read_dir(pods_dir).into_iter().flatten().flatten() {
        errors.extend(crate::views::purge(&pod.path()).err());
    }
    if let Ok(root) = fs::read_link(pods_dir.with_file_name(BIND_LINK)) {
        errors.extend(mounts::detach(&root).err().map(VolumeError::from));
    }
    errors
}

/// Removes a root folder in which neither a driver nor another kubelet has left anything.
pub fn remove_empty(root: &Path) {
    let unused = coracle_host::tree::walk(root, |_, name| match name.to_str() {
        Ok(name) if FOLDERS.contains(&name) => Ok(true),
        _ => Err(ErrorKind::DirectoryNotEmpty.into()),
    });
    if unused.is_ok() {
        FOLDERS.iter().for_each(|name| drop(remove_point(&root.join(name), 1)));
    }
}
