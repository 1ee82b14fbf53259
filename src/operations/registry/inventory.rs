//! The files that a backup of the store needs, and those that it must no longer hold. They are named by their paths in the data
//! directory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::Path;

use coracle_store::{Store, StoreError};

use crate::FOLDER;
use crate::catalog::{Manifest, RECORDS, TOMBSTONES};
use crate::files::{Folder, optional};
use crate::names::{Digest, Space};
use crate::tombstones::{Cause, Tombstone};

/// What the records of all namespaces say about files.
#[derive(Debug, Default)]
pub struct Inventory {
    /// The size of each, and the repositories that use it.
    files: BTreeMap<String, (u64, Vec<String>)>,
    purged: BTreeSet<String>,
}

impl Inventory {
    /// That of a running store. This blocks.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn of(store: &Store) -> Result<Self, StoreError> {
        let mut inventory = Self::default();
        for row in store.reader()?.rows(RECORDS.as_bytes()) {
            let row = row?;
            inventory.add(&row.key, &row.value);
        }
        Ok(inventory)
    }

    /// Adds a row of a store or a snapshot. Any row that is no readable record is skipped.
    pub fn add(&mut self, key: &[u8], value: &[u8]) {
        let rest = key.strip_prefix(RECORDS.as_bytes()).and_then(|rest| std::str::from_utf8(rest).ok());
        let Some((space, name)) = rest.and_then(|rest| rest.split_once('/')) else { return };
        let Some(space) = Space::parse(space) else { return };
        if name.starts_with(TOMBSTONES) {
            if let Ok(Tombstone { cause: Cause::Purged, hidden, .. }) = serde_json::from_slice(value) {
                self.purged.extend(hidden.iter().map(|digest| file_name(&space, digest)));
            }
        } else if let Some((repository, digest)) = name.split_once('@')
            && let Ok(digest) = Digest::parse(digest)
            && let Ok(Manifest { references, size, .. }) = serde_json::from_slice(value)
        {
            let image = space.image_name(repository);
            for (digest, size) in references.blobs.iter().map(|blob| (&blob.digest, blob.size)).chain([(&digest, size)])
            {
                let (_, images) = self.files.entry(file_name(&space, digest)).or_insert((size, Vec::new()));
                // The records of a repository are adjacent.
                if images.last() != Some(&image) {
                    images.push(image.clone());
                }
            }
        }
    }

    /// The names of the images that use a file, without their tags.
    pub fn images_of(&self, file: &str) -> &[String] {
        self.files.get(file).map_or(&[], |(_, images)| images)
    }

    /// The files that the records refer to, with their sizes. Each name ends in the file's SHA-256.
    pub fn files(&self) -> impl Iterator<Item = (&str, u64)> {
        self.files.iter().map(|(name, (size, _))| (name.as_str(), *size))
    }

    /// The files of purged images that no other image uses, sorted.
    pub fn purged(&self) -> Vec<String> {
        self.purged.iter().filter(|name| !self.files.contains_key(*name)).cloned().collect()
    }
}

pub(crate) fn file_name(space: &Space, digest: &Digest) -> String {
    format!("{FOLDER}/{space}/{}/{}", Folder::Blobs.name(), digest.hex())
}

/// Opens a file of an [`Inventory`], also if its image has been removed since the snapshot. This blocks.
///
/// # Errors
/// This server does not have it.
pub fn open_file(path: &Path) -> io::Result<File> {
    let trash = path.parent().unwrap_or(path).with_file_name(Folder::Trash.name());
    optional(File::open(path))?.map_or_else(|| File::open(trash.join(path.file_name().unwrap_or_default())), Ok)
}
