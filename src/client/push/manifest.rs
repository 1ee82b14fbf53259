//! Manifests and indexes with everything that they refer to. Their bytes stay as they are unless the archive lacks a part.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use coracle_common::cluster_images::MAX_MANIFEST;
use coracle_image_format::archive::digest_of;
use coracle_image_format::catalog::{DockerImage, blob};
use coracle_image_format::compression::Compression;
use coracle_image_format::config::parse_config;
use coracle_image_format::json::{self, Field, fields};
use coracle_image_format::manifest::Descriptor;
use coracle_image_format::platform::Platform;
use coracle_image_format::reference::is_digest;
use serde_json::{Value, json};

use crate::files::{Extent, FileError, Files};

pub(crate) const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const OCI_CONFIG: &str = "application/vnd.oci.image.config.v1+json";
const OCI_LAYER: &str = "application/vnd.oci.image.layer.v1.tar";
const DOCKER_CONFIG: &str = "application/vnd.docker.container.image.v1+json";
/// With this annotation BuildKit names the image that an attestation is about.
const ATTESTED: &str = "vnd.docker.reference.digest";
/// How deep indexes may be nested.
const DEPTH_MAX: usize = 8;

/// Why an image of an archive cannot be pushed.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("{name} is not valid")]
    Json { name: String, source: serde_json::Error },
    #[error("{0} is neither an image nor an index")]
    UnknownKind(String),
    #[error("digest {0:?}: expected sha256: and 64 hexadecimal digits")]
    Digest(String),
    #[error("{name} is damaged: its digest is {found}")]
    Damaged { name: String, found: String },
    #[error("{name} is damaged: it has {found} bytes, but its manifest states {stated}")]
    Size { name: String, found: u64, stated: i64 },
    #[error("{name} lists {stated} layers, but manifest.json lists {found}")]
    LayerCount { name: String, found: usize, stated: usize },
    #[error("the manifest {0} is larger than {limit} MiB", limit = MAX_MANIFEST >> 20)]
    TooLarge(String),
    #[error("indexes are nested more than {DEPTH_MAX} deep")]
    TooDeep,
}

/// A layer or a configuration.
#[derive(Clone, Debug)]
pub(crate) struct Blob {
    pub digest: String,
    pub extent: Extent,
}

/// An image or an index that is complete.
#[derive(Debug, Default)]
pub(crate) struct Manifest {
    pub digest: String,
    pub media_type: String,
    pub bytes: Bytes,
    /// The configuration of an image, and then its layers.
    pub blobs: Vec<Blob>,
    pub children: Vec<Arc<Manifest>>,
    /// How many levels of indexes it has.
    pub height: usize,
    /// The platform of an image. An index and an artifact have none.
    pub platform: Option<Platform>,
    /// The digest of the manifest that it signs or describes.
    pub subject: Option<String>,
}

/// The members of an image or of an index.
#[derive(Default)]
pub(crate) struct Document {
    media_type: String,
    pub manifests: Option<Vec<Descriptor>>,
    pub config: Option<Descriptor>,
    layers: Vec<Descriptor>,
    subject: Option<Descriptor>,
}

/// Reads each manifest of an OCI layout once.
pub(crate) struct Reader<'a> {
    files: &'a Files,
    known: HashMap<String, Arc<Manifest>>,
}

impl Field for Document {
    fn read(&mut self, json: &str) -> serde_json::Result<()> {
        fields(
            json,
            &mut [
                ("mediatype", &mut self.media_type),
                ("manifests", &mut self.manifests),
                ("config", &mut self.config),
                ("layers", &mut self.layers),
                ("subject", &mut self.subject),
            ],
        )
    }
}

impl ManifestError {
    pub(crate) fn json(name: &str) -> impl FnOnce(serde_json::Error) -> ManifestError {
        move |source| ManifestError::Json { name: name.to_owned(), source }
    }

    pub(crate) fn is_missing_file(&self) -> bool {
        matches!(self, ManifestError::File(FileError::Missing(_)))
    }
}

impl Manifest {
    pub fn new(media_type: &str, bytes: Bytes) -> Manifest {
        Manifest { digest: digest_of(&bytes), media_type: media_type.to_owned(), bytes, ..Manifest::default() }
    }

    pub fn with_children(self, children: Vec<Arc<Manifest>>) -> Manifest {
        let height = children.iter().map(|child| child.height).max().unwrap_or(0) + 1;
        Manifest { children, height, ..self }
    }

    /// The manifest for an image of a Docker archive, which has none. It depends only on the image, so it is the same in each push.
    pub fn of_docker(files: &Files, image: &DockerImage) -> Result<Manifest, ManifestError> {
        let config = files.document(&image.config)?;
        let parsed = parse_config(&config).map_err(ManifestError::json(&image.config))?;
        if parsed.diff_ids.len() != image.layers.len() {
            let name = image.config.clone();
            return Err(ManifestError::LayerCount { name, found: image.layers.len(), stated: parsed.diff_ids.len() });
        }
        let config = Blob { digest: digest_of(&config), extent: files.find_inside(&image.config)? };
        let mut document =
            json!({ "schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": config.describe(OCI_CONFIG) });
        let mut blobs = vec![config];
        let mut layers = Vec::new();
        for (name, diff_id) in image.layers.iter().zip(parsed.diff_ids) {
            let (layer, suffix) = docker_layer(files.find_inside(name)?, diff_id)?;
            layers.push(layer.describe(&format!("{OCI_LAYER}{suffix}")));
            blobs.push(layer);
        }
        document["layers"] = layers.into();
        let manifest = Manifest::new(OCI_MANIFEST, document.to_string().into());
        Ok(Manifest { blobs, platform: Some(parsed.platform), ..manifest })
    }

    /// The entry for this manifest in an index.
    pub fn describe(&self, original: &Value) -> Value {
        let mut entry = original.as_object().cloned().unwrap_or_default();
        entry.insert("mediaType".to_owned(), self.media_type.as_str().into());
        entry.insert("digest".to_owned(), self.digest.as_str().into());
        entry.insert("size".to_owned(), self.bytes.len().into());
        entry.into()
    }

    /// This manifest and all below it, each once, and each after those that it refers to.
    pub fn tree(&self) -> Vec<&Manifest> {
        let mut found = Vec::new();
        self.collect(&mut HashSet::new(), &mut found);
        found
    }

    fn collect<'a>(&'a self, seen: &mut HashSet<&'a str>, found: &mut Vec<&'a Manifest>) {
        if seen.insert(&self.digest) {
            for child in &self.children {
                child.collect(seen, found);
            }
            found.push(self);
        }
    }
}

impl Blob {
    fn describe(&self, media_type: &str) -> Value {
        json!({ "mediaType": media_type, "digest": self.digest, "size": self.extent.length })
    }
}

impl<'a> Reader<'a> {
    pub fn new(files: &'a Files) -> Reader<'a> {
        Reader { files, known: HashMap::new() }
    }

    /// Follows an entry of `index.json`. The result has another digest if it is an index of which the archive has only a part.
    pub fn read(&mut self, entry: &Descriptor) -> Result<Arc<Manifest>, ManifestError> {
        self.read_at(entry, 0)
    }

    fn read_at(&mut self, entry: &Descriptor, depth: usize) -> Result<Arc<Manifest>, ManifestError> {
        if let Some(known) = self.known.get(&entry.digest) {
            return Ok(known.clone());
        }
        if depth > DEPTH_MAX {
            return Err(ManifestError::TooDeep);
        }
        let bytes = self.verified(entry)?;
        if bytes.len() > MAX_MANIFEST {
            return Err(ManifestError::TooLarge(entry.digest.clone()));
        }
        let document: Document = json::parse(&bytes).map_err(ManifestError::json(&blob(&entry.digest)))?;
        let default_type = if document.config.is_some() { OCI_MANIFEST } else { OCI_INDEX };
        let stated_type = [&document.media_type, &entry.media_type].into_iter().find(|it| !it.is_empty());
        let mut manifest = Manifest::new(stated_type.map_or(default_type, String::as_str), bytes);
        manifest.subject = document.subject.map(|subject| subject.digest);
        let manifest = match (&document.config, &document.manifests) {
            (Some(config), _) => Arc::new(self.image(manifest, entry, config, &document.layers)?),
            (None, Some(entries)) => self.index(manifest, entries, depth)?,
            (None, None) => return Err(ManifestError::UnknownKind(blob(&entry.digest))),
        };
        // The depth alone does not bound a chain whose lower parts were read before.
        if manifest.height > DEPTH_MAX {
            return Err(ManifestError::TooDeep);
        }
        self.known.insert(entry.digest.clone(), manifest.clone());
        Ok(manifest)
    }

    fn image(
        &self,
        mut manifest: Manifest,
        entry: &Descriptor,
        config: &Descriptor,
        layers: &[Descriptor],
    ) -> Result<Manifest, ManifestError> {
        manifest.blobs.push(self.blob(config)?);
        for layer in layers {
            match self.blob(layer) {
                Err(error) if error.is_missing_file() && is_foreign(layer) => {}
                found => manifest.blobs.push(found?),
            }
        }
        let is_runnable = [OCI_CONFIG, DOCKER_CONFIG].contains(&config.media_type.as_str());
        if is_runnable && !entry.annotations.contains_key(ATTESTED) {
            manifest.platform = match &entry.platform {
                Some(stated) => Some(stated.clone()),
                None => parse_config(&self.verified(config)?).ok().map(|parsed| parsed.platform),
            };
        }
        Ok(manifest)
    }

    /// With containerd's store, `docker save` writes the whole index but only the platforms that were pulled.
    fn index(&mut self, whole: Manifest, entries: &[Descriptor], depth: usize) -> Result<Arc<Manifest>, ManifestError> {
        let mut first_missing = None;
        let mut found = Vec::new();
        for (position, entry) in entries.iter().enumerate() {
            match self.read_at(entry, depth + 1) {
                Ok(child) => found.push((position, child)),
                Err(error) if error.is_missing_file() => first_missing = first_missing.or(Some(error)),
                Err(error) => return Err(error),
            }
        }
        let is_unchanged = found.iter().all(|(position, child)| child.digest == entries[*position].digest);
        if first_missing.is_none() && is_unchanged {
            return Ok(Arc::new(whole.with_children(found.into_iter().map(|(_, child)| child).collect())));
        }
        let present: HashSet<&String> = found.iter().map(|(position, _)| &entries[*position].digest).collect();
        found
            .retain(|(position, _)| entries[*position].annotations.get(ATTESTED).is_none_or(|it| present.contains(it)));
        match (found.as_slice(), first_missing) {
            ([], Some(error)) => Err(error),
            ([(_, only)], _) => Ok(only.clone()),
            _ => Ok(Arc::new(reduced(&whole.media_type, &whole.bytes, found)?)),
        }
    }

    fn blob(&self, descriptor: &Descriptor) -> Result<Blob, ManifestError> {
        let extent = self.files.find(&blob(checked(&descriptor.digest)?))?;
        if u64::try_from(descriptor.size) != Ok(extent.length) {
            return Err(ManifestError::Size { name: extent.name, found: extent.length, stated: descriptor.size });
        }
        Ok(Blob { digest: descriptor.digest.clone(), extent })
    }

    fn verified(&self, descriptor: &Descriptor) -> Result<Bytes, ManifestError> {
        let name = blob(checked(&descriptor.digest)?);
        let bytes = self.files.document(&name)?;
        let found = digest_of(&bytes);
        if found == descriptor.digest { Ok(bytes) } else { Err(ManifestError::Damaged { name, found }) }
    }
}

/// A copy of an index with only the entries at the given positions.
pub(crate) fn reduced(
    media_type: &str,
    index: &[u8],
    kept: Vec<(usize, Arc<Manifest>)>,
) -> Result<Manifest, ManifestError> {
    let mut document: serde_json::Map<String, Value> =
        serde_json::from_slice(index).map_err(ManifestError::json("an index"))?;
    let all = document.remove("manifests").unwrap_or_default();
    let entries = kept.iter().map(|(position, child)| child.describe(&all[*position])).collect();
    document.insert("manifests".to_owned(), Value::Array(entries));
    let manifest = Manifest::new(media_type, Value::Object(document).to_string().into());
    Ok(manifest.with_children(kept.into_iter().map(|(_, child)| child).collect()))
}

/// Also returns the suffix of its media type. An uncompressed layer is not hashed here: its digest is its diff ID, and the server verifies that.
fn docker_layer(extent: Extent, diff_id: String) -> Result<(Blob, &'static str), ManifestError> {
    let (digest, suffix) = match extent.compression()? {
        Compression::None => (checked(&diff_id)?.to_owned(), ""),
        Compression::Gzip => (extent.digest()?, "+gzip"),
        Compression::Zstd => (extent.digest()?, "+zstd"),
        // These have no media type, and nodes recognize them by their content.
        Compression::Bzip2 | Compression::Lz4 => (extent.digest()?, ""),
    };
    Ok((Blob { digest, extent }, suffix))
}

/// Whether a layer is meant to be downloaded from elsewhere, as those of Windows are.
fn is_foreign(layer: &Descriptor) -> bool {
    layer.media_type.contains(".nondistributable.") || layer.media_type.contains(".foreign.")
}

fn checked(digest: &str) -> Result<&str, ManifestError> {
    if is_digest(digest) { Ok(digest) } else { Err(ManifestError::Digest(digest.to_owned())) }
}
