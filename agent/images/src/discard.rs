//! Deletes the node's copies of pushed images that the cluster has removed.

use std::fs::{self, File};

use coracle_common::cluster_images::DOMAIN;
use coracle_image_format::ImageResult;
use nix::fcntl::{Flock, FlockArg};

use super::ImageStore;
use super::pull::download_prefix;
use super::store::failed;

impl ImageStore {
    /// Removes an image with the layers that nothing else uses. Returns false if it stays because the administrator put it here.
    pub(crate) fn discard_pulled(&self, id: &str) -> ImageResult<bool> {
        let is_gone = self.change(|index| {
            index.images.retain(|known, stored| known != id || stored.access.is_none());
            Ok(!index.images.contains_key(id))
        })?;
        self.sweep()?;
        Ok(is_gone)
    }

    /// Removes what interrupted pulls of a namespace's pushed images have left. A running pull transfers it again.
    pub(crate) fn discard_unfinished(&self, namespace: &str) -> ImageResult<()> {
        let owner = format!("{DOMAIN}/{namespace}");
        self.change(|index| {
            let proofs = &index.proofs;
            index.claimed.retain(|layer, _| !proofs.get(layer).is_some_and(|proofs| proofs.is_only_from(&owner)));
            Ok(())
        })?;
        let prefix = download_prefix(&owner);
        for entry in fs::read_dir(self.folder.join("downloads")).into_iter().flatten().flatten() {
            let path = entry.path();
            // Whoever transfers a file holds its lock.
            if entry.file_name().to_string_lossy().starts_with(&prefix)
                && let Ok(file) = File::open(&path)
                && let Ok(_idle) = Flock::lock(file, FlockArg::LockExclusiveNonblock)
            {
                fs::remove_file(&path).map_err(|source| failed(format!("remove {}", path.display()), source))?;
            }
        }
        self.sweep().map(drop)
    }
}
