//! Root filesystems of containers: an image's layers below, a folder of the container's own on top.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};

use coracle_host::idmap::{Attached, UserNamespace};
use coracle_host::tree;
use coracle_image_format::ImageResult;

use super::ImageStore;
use super::overlay::{self, Upper};
use super::store::failed;

/// Where the layers are mounted for a moment, in a container's writable folder.
const SHIFTED: &str = "lower";
/// The same for borrowed layers.
const SHIFTED_BORROWED: &str = "lower-borrowed";

impl ImageStore {
    /// Mounts a container's root filesystem: the image's layers below a writable folder of its own.
    ///
    /// `writable` gets the folders `upper` and `work`. The layers stay until [`ImageStore::release`]. With a user
    /// namespace all files belong to its ids; what the container writes does so on disk, too.
    pub fn mount_rootfs(
        &self,
        image: &str,
        container: &str,
        writable: &Path,
        target: &Path,
        user: Option<&UserNamespace>,
        label: Option<&str>,
    ) -> ImageResult<()> {
        let layers = self.hold(image, container)?;
        let result = self.mount_layers(&layers, writable, target, user, label);
        if result.is_err() {
            self.release(container);
        }
        result
    }

    /// Layers from the lowest to the highest; none make an empty root.
    pub fn mount_layers(
        &self,
        layers: &[String],
        writable: &Path,
        target: &Path,
        user: Option<&UserNamespace>,
        label: Option<&str>,
    ) -> ImageResult<()> {
        let io_error = |what: &'static str| move |source| failed(what.to_owned(), source);
        let (upper, work, empty) = (writable.join("upper"), writable.join("work"), writable.join("empty"));
        for folder in [&upper, &work, target] {
            fs::create_dir_all(folder).map_err(io_error("create the container's directories"))?;
        }
        // It becomes the container's `/`, whatever the umask.
        fs::set_permissions(&upper, Permissions::from_mode(0o755))
            .map_err(io_error("create the container's directories"))?;
        let (mut folder, mut names) = (self.layers_folder(), overlay::stack(layers));
        if layers.is_empty() {
            fs::create_dir_all(&empty).map_err(io_error("create the container's directories"))?;
            (folder, names) = (empty, vec!["."]);
        }
        // Needed until the layers are mounted: the kernel keeps copies of its own.
        let mut shifted = Vec::new();
        let mut paths: Vec<PathBuf> = names.into_iter().map(PathBuf::from).collect();
        if let Some(user) = user {
            let owner = Some(user.ids.first);
            chown(&upper, owner, owner).map_err(io_error("change the owner of the writable layer to the pod's ids"))?;
            shifted = shift(&folder, &mut paths, user, writable).map_err(io_error("map the owners of the layers"))?;
        }
        let mounted = overlay::mount(&folder, &paths, Some(Upper { folder: &upper, work: &work, label }), target)
            .map_err(io_error("mount the container's root filesystem"));
        drop(shifted);
        mounted
    }
}

/// Replaces the names of layers in `folder` with their paths in mounts that show the ids of `user`.
fn shift(folder: &Path, layers: &mut [PathBuf], user: &UserNamespace, writable: &Path) -> io::Result<Vec<Attached>> {
    let own = Attached::new(folder, &user.file, writable.join(SHIFTED))?;
    // The link of a borrowed layer leads out of that mount, into the one cache that lends layers.
    let link = layers.iter().find_map(|layer| folder.join(layer).read_link().ok());
    let cache = link.as_deref().and_then(Path::parent);
    let borrowed = cache.map(|cache| Attached::new(cache, &user.file, writable.join(SHIFTED_BORROWED))).transpose()?;
    for layer in layers {
        let mount = match &borrowed {
            Some(borrowed) if folder.join(&layer).is_symlink() => borrowed,
            _ => &own,
        };
        *layer = std::path::absolute(mount.path().join(&layer))?;
    }
    Ok(std::iter::once(own).chain(borrowed).collect())
}

/// Removes the writable folder of [`ImageStore::mount_rootfs`], also when that was killed half-way.
///
/// # Errors
/// What the file system says, also when the folder is not there.
pub fn remove_writable(folder: &Path) -> io::Result<()> {
    Attached::clean(folder.join(SHIFTED));
    Attached::clean(folder.join(SHIFTED_BORROWED));
    tree::remove(folder)
}

#[cfg(test)]
#[path = "rootfs_tests.rs"]
mod tests;
