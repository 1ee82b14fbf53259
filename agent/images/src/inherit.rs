//! Images from the store of another runtime, layer by layer.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;

use coracle_image_format::archive::{ArchivedImage, decompressed, digest_of};
use coracle_image_format::{ImageError, ImageResult};

use super::access::{Access, SecretRef};
use super::import::checked_config;
use super::share::Meter;
use super::store::{NewImage, failed};
use super::{Image, ImageStore, unpack};

impl ImageStore {
    /// Whether the layer is unpacked.
    pub fn has_layer(&self, id: &str) -> bool {
        self.read(|index| index.layers.contains_key(id)).unwrap_or(false)
    }

    /// Unpacks the blob of a layer.
    ///
    /// # Errors
    /// When it is damaged, or does not fit.
    pub fn inherit_layer(&self, diff_id: &str, blob: &Path) -> ImageResult<u64> {
        let from = blob.display().to_string();
        let stream =
            File::open(blob).and_then(decompressed).map_err(|source| failed(format!("read {from}"), source))?;
        self.unpack_layer(diff_id, stream, &from, Meter::default())
    }

    /// Unpacks a tar that was rebuilt from an unpacked layer. It has another digest than the original and is correct only on the
    /// same lower layers, so it is stored under the chain id.
    ///
    /// # Errors
    /// When it is damaged, or does not fit.
    pub fn inherit_rebuilt_layer(&self, chain_id: &str, blob: &Path) -> ImageResult<u64> {
        self.create_layer(chain_id, Meter::default(), |folder, meter| {
            let stream = File::open(blob).and_then(decompressed);
            let size = stream.and_then(|mut stream| unpack::unpack_metered(&mut stream, folder, meter));
            size.map_err(|source| failed(format!("unpack {}", blob.display()), source))
        })
    }

    /// Names an image. Its `layers` are the ids under which they were unpacked. It is not collected while `keeper` exists.
    ///
    /// # Errors
    /// When the configuration is invalid, or a layer is missing.
    pub fn inherit(&self, image: ArchivedImage, keeper: Option<&Path>) -> ImageResult<Image> {
        let ArchivedImage { names, digests, config, layers } = image;
        let id = digest_of(&config);
        let mut parsed = checked_config(&config, layers.len(), &id, "the other runtime")?;
        parsed.diff_ids = layers;
        let new = NewImage {
            id: id.clone(),
            names,
            digests,
            parsed,
            pinned: false,
            keeper: keeper.map(Path::to_owned),
            pulled: None,
            namespace: None,
        };
        self.insert(new)?.ok_or_else(|| ImageError::Damaged { what: id, why: "a layer is missing".to_owned() })
    }

    /// Reserves an image for pods with one of the Secrets, by repository. Other pods have to pull it.
    ///
    /// # Errors
    /// When it is missing, or the index cannot be written.
    pub fn restrict(&self, id: &str, secrets: &BTreeMap<String, Vec<SecretRef>>) -> ImageResult<()> {
        self.change(|index| {
            let stored = index.images.get_mut(id).ok_or_else(|| ImageError::NotFound(id.to_owned()))?;
            stored.access = Some(secrets.iter().map(|(name, all)| (name.clone(), Access::of_secrets(all))).collect());
            Ok(())
        })
    }
}
