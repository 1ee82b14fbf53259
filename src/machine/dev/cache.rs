//! Pulled images that outlast a cluster.
//!
//! The removal of a cluster moves its layers into the cache, and a new node gets links to all of them. Neither copies a file, so
//! the cache's size does not slow a start. Keepers hold a shared lock on the cache, and only [`prune`] deletes a layer.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use coracle_host::tree;
use coracle_images::{ImageStore, store};

use crate::DevError;
use crate::error::{Step, unless_missing};
use crate::folder::{Cluster, Clusters, DATA_DIR};
use crate::lock::{create_and_lock, lock_existing};

/// Most bytes of layers in the cache.
pub const LIMIT: u64 = 20 << 30;
/// Where a node sees the layers of the cache.
pub(crate) const LAYERS_IN_NODE: &str = "/var/lib/coracle-dev/layers";
const INDEX: &str = "index.json";

/// The cache, which is not pruned until this is dropped.
pub(crate) struct Cache {
    store: ImageStore,
    _lock: File,
}

impl Cache {
    pub fn open(clusters: &Clusters) -> Result<Cache, DevError> {
        let dir = dir(clusters);
        let lock = create_and_lock(&dir, File::lock_shared).step(format_args!("lock {}", dir.display()))?;
        Ok(Cache { store: ImageStore::open(&dir, false)?, _lock: lock })
    }

    /// Gives the cached images to a node that has never run.
    pub fn lend(&self, node_root: &Path) -> Result<(), DevError> {
        let folder = store_of(node_root);
        if folder.join(INDEX).exists() || self.store.list()?.is_empty() {
            return Ok(());
        }
        Ok(self.store.lend(&ImageStore::open(&folder, false)?, Path::new(LAYERS_IN_NODE))?)
    }
}

/// The layers of the cache, as the host sees them.
pub(crate) fn layers(clusters: &Clusters) -> PathBuf {
    dir(clusters).join("layers")
}

/// Takes the images of a cluster that no longer runs. Returns whether the cache was too full for one of them.
pub(crate) fn take_from(cluster: &Cluster) -> Result<bool, DevError> {
    let cache = Cache::open(&cluster.clusters())?;
    let mut is_full = false;
    for entry in fs::read_dir(cluster.nodes_dir()).into_iter().flatten().flatten() {
        let folder = store_of(&entry.path());
        if folder.join(INDEX).exists() {
            is_full |= cache.store.take_public(&ImageStore::open(&folder, false)?, LIMIT)? > 0;
        }
    }
    Ok(is_full)
}

/// Removes a cache without layers, unless a cluster uses it.
pub(crate) fn remove_if_empty(clusters: &Clusters) {
    if let Ok(Some(_lock)) = lock_unused(clusters)
        && !fs::read_dir(layers(clusters)).is_ok_and(|mut layers| layers.next().is_some())
    {
        let _ = tree::remove(&dir(clusters));
    }
}

/// Deletes the cache, and returns how many images it had. Stopped clusters pull those images again.
///
/// # Errors
/// A cluster is running, or the file system refuses.
pub fn prune(clusters: &Clusters) -> Result<usize, DevError> {
    let dir = dir(clusters);
    let step = format_args!("remove {}", dir.display());
    let _lock = match lock_unused(clusters) {
        Err(error) if error.kind() == ErrorKind::WouldBlock => return Err(DevError::CacheInUse),
        Ok(None) => return Ok(0),
        locked => locked.step(step)?,
    };
    // A damaged cache must be removable too.
    let count = ImageStore::open(&dir, false).and_then(|store| store.list()).map_or(0, |images| images.len());
    // After an interruption, no layer that lacks some of its files may still have its name.
    let trash = dir.join("trash");
    unless_missing(tree::remove(&trash)).step(step)?;
    fs::write(dir.join(INDEX), "{}").step(step)?;
    unless_missing(fs::rename(layers(clusters), trash)).step(step)?;
    tree::remove(&dir).step(step)?;
    Ok(count)
}

fn lock_unused(clusters: &Clusters) -> io::Result<Option<File>> {
    lock_existing(&dir(clusters), |folder| Ok(folder.try_lock()?))
}

/// No cluster can have this name.
fn dir(clusters: &Clusters) -> PathBuf {
    clusters.dir.join(".images")
}

fn store_of(node_root: &Path) -> PathBuf {
    node_root.join(DATA_DIR).join(store::FOLDER)
}
