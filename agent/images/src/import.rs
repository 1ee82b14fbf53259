//! Images from archives and from the program itself.

use std::collections::BTreeSet;
use std::io::Read;
use std::path::Path;

use coracle_apimachinery::ordering::Gather;
use coracle_image_format::archive::{Archive, ArchivedImage, digest_of};
use coracle_image_format::catalog::Catalog;
use coracle_image_format::config::{ParsedConfig, parse_config};
use coracle_image_format::manifest::MAX_LAYERS;
use coracle_image_format::reference::is_digest;
use coracle_image_format::{ImageError, ImageResult};

use super::proof::Reuse;
use super::share::Meter;
use super::store::NewImage;
use super::{Image, ImageStore, Imported};

/// How often an image is begun again because its layers went while it was imported.
pub(crate) const ATTEMPTS: u32 = 3;

/// Where images come from, and what follows from it.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Origin<'a> {
    /// An archive that somebody imports.
    Archive(&'a Path),
    /// An archive in the images folder.
    Folder(&'a Path),
    /// The program.
    Builtin,
}

impl Origin<'_> {
    fn describe(self) -> String {
        match self {
            Origin::Archive(path) | Origin::Folder(path) => path.display().to_string(),
            Origin::Builtin => "built-in image".to_owned(),
        }
    }
}

impl ImageStore {
    /// Imports every image of an archive.
    ///
    /// # Errors
    /// When it is damaged or has no image for this machine. Images that are not at fault are imported all the same.
    pub fn import(&self, path: &Path) -> ImageResult<Imported> {
        self.import_from(path, Origin::Archive(path))
    }

    /// The same for an archive in the images folder: its images stay as long as the archive is there.
    ///
    /// # Errors
    /// See [`ImageStore::import`].
    pub fn preload(&self, path: &Path) -> ImageResult<Imported> {
        self.import_from(path, Origin::Folder(path))
    }

    fn import_from(&self, path: &Path, origin: Origin<'_>) -> ImageResult<Imported> {
        let _one = self.importing.lock();
        let archive = Archive::open(path, &self.folder.join("ingest"))?;
        let Catalog { images, warnings } = archive.catalog()?;
        let (mut names, mut first_error) = (Vec::new(), None);
        for mut image in images {
            if matches!(origin, Origin::Folder(_)) {
                let paths = image.names.iter().filter_map(|name| Some(name.split_once('/')?.1));
                let more = paths
                    .flat_map(|path| self.extra_registries.iter().map(move |registry| format!("{registry}/{path}")));
                let more: BTreeSet<String> = more.filter(|name| !image.names.contains(name)).gather();
                image.names.extend(more);
            }
            match self.add(&image, |layer| archive.layer(layer), origin) {
                Ok(added) if image.names.is_empty() => names.push(added.id),
                Ok(_) => names.extend(image.names),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        first_error.map_or_else(|| Ok(Imported { archive: path.to_owned(), names, warnings }), Err)
    }

    /// Adds one image whose layers `open` reads.
    pub(crate) fn add(
        &self,
        image: &ArchivedImage,
        open: impl Fn(&str) -> ImageResult<Box<dyn Read + Send>>,
        origin: Origin<'_>,
    ) -> ImageResult<Image> {
        let from = origin.describe();
        let id = digest_of(&image.config);
        let shown = image.names.first().unwrap_or(&id);
        for _ in 0..ATTEMPTS {
            let parsed = checked_config(&image.config, image.layers.len(), shown, &from)?;
            for (diff_id, layer) in parsed.diff_ids.iter().zip(&image.layers) {
                if self.reuse(diff_id, None)? != Reuse::Always || self.claim_layer(diff_id)?.is_none() {
                    self.unpack_layer(diff_id, open(layer)?, &from, Meter::default())?;
                }
                self.note_proof(diff_id, None, true)?;
            }
            let inserted = self.insert(NewImage {
                id: id.clone(),
                names: image.names.iter().filter(|name| !name.contains('@')).cloned().collect(),
                digests: image.digests.clone(),
                parsed,
                pinned: matches!(origin, Origin::Builtin),
                keeper: if let Origin::Folder(path) = origin { Some(path.to_owned()) } else { None },
                pulled: None,
                namespace: None,
            })?;
            if let Some(image) = inserted {
                return Ok(image);
            }
        }
        Err(ImageError::Damaged {
            what: from,
            why: format!("the layers of {shown} were repeatedly removed right after unpacking"),
        })
    }
}

/// Reads a configuration and checks that it belongs to an image with so many layers.
pub(crate) fn checked_config(config: &[u8], layers: usize, image: &str, from: &str) -> ImageResult<ParsedConfig> {
    let damaged = |why: String| ImageError::Damaged { what: from.to_owned(), why };
    let parsed = parse_config(config).map_err(|error| damaged(format!("invalid configuration of {image}: {error}")))?;
    if layers > MAX_LAYERS {
        return Err(damaged(format!("image {image} has {layers} layers, more than {MAX_LAYERS}")));
    }
    if let Some(diff_id) = parsed.diff_ids.iter().find(|diff_id| !is_digest(diff_id)) {
        return Err(damaged(format!("layer {diff_id:?} is not named by a sha256 digest")));
    }
    if parsed.diff_ids.len() != layers {
        let counts = format!("{layers} layers, but its configuration lists {}", parsed.diff_ids.len());
        return Err(damaged(format!("image {image} has {counts}")));
    }
    Ok(parsed)
}

#[cfg(test)]
#[path = "import_tests.rs"]
mod tests;
