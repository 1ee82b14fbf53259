//! Each server's copy of the purges, which outlives its store, so that no restore undoes a purge.
//!
//! A namespace with purged images has one file, which follows its catalog. All functions block.

use std::fs;
use std::path::{Path, PathBuf};

use coracle_common::files::{private_folder, write_durably};
use coracle_store::{Store, Txn};

use crate::catalog::{Catalog, ManifestKey};
use crate::error::Result;
use crate::files::{Files, optional};
use crate::names::Space;
use crate::tombstones::Tombstone;

/// In the registry's folder. No space has this name.
const FOLDER: &str = "_purges";

/// The transactions that record this server's purges in a restored store. They must be applied before the store is served.
/// `folder` is that of the registry. A damaged file or catalog is skipped, since it must not keep the server from starting.
///
/// # Errors
/// The folder cannot be listed.
pub fn repeat_purges(store: &Store, folder: &Path) -> std::io::Result<Vec<Txn>> {
    let (log, mut txns) = (PurgeLog::in_registry(folder), Vec::new());
    for space in log.spaces()? {
        match log.changes(store, &space) {
            Ok(txn) => txns.extend(txn),
            Err(error) => tracing::warn!(
                namespace = space.namespace(),
                error = error.explain(),
                "failed to repeat the purges of images; run `coracle images purge` for them again"
            ),
        }
    }
    Ok(txns)
}

/// The files of all namespaces.
pub struct PurgeLog(PathBuf);

impl PurgeLog {
    pub fn in_registry(folder: &Path) -> Self {
        Self(folder.join(FOLDER))
    }

    pub fn spaces(&self) -> std::io::Result<Vec<Space>> {
        Files::new(self.0.clone()).spaces()
    }

    /// Writes the purges of a catalog, except those whose image has been pushed again.
    pub fn save(&self, space: &Space, catalog: &Catalog) -> Result<()> {
        let purges: Vec<_> = catalog.tombstones.iter().filter(|(key, _)| catalog.is_purged(key)).collect();
        let path = self.0.join(space.to_string());
        if purges.is_empty() {
            return Ok(optional(fs::remove_file(path)).map(drop)?);
        }
        let bytes = serde_json::to_vec(&purges)?;
        if fs::read(&path).is_ok_and(|saved| saved == bytes) {
            return Ok(());
        }
        private_folder(&self.0)?;
        Ok(write_durably(&path, &bytes, 0o600)?)
    }

    /// The same for the upkeep, which must continue on a full disk.
    pub fn refresh(&self, space: &Space, catalog: &Catalog) {
        if let Err(error) = self.save(space, catalog) {
            tracing::warn!(namespace = space.namespace(), error = error.explain(), "failed to save the purges");
        }
    }

    fn changes(&self, store: &Store, space: &Space) -> Result<Option<Txn>> {
        let purges: Vec<(ManifestKey, Tombstone)> = serde_json::from_slice(&fs::read(self.0.join(space.to_string()))?)?;
        let before = Catalog::read(store, space)?;
        let mut catalog = before.clone();
        for (key, tombstone) in purges {
            catalog.repeat_purge(key, tombstone)?;
        }
        catalog.changes_from(&before, space)
    }
}
