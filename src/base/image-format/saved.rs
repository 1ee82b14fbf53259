//! What nodes and servers exchange to get imported images into a backup and back.
//!
//! A node keeps only unpacked layers, so it packs them again. The result has another digest than the original layer, but the same
//! one on every node. Nothing can prove that it matches the image's ID or the digest in its name.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::reference::{is_digest, is_identifier};
use crate::{ImageConfig, Reference};

/// The image store of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreIdentity {
    /// A machine that is set up again has another one.
    pub id: String,
    pub architecture: String,
}

/// The images of a node, by all their [full names](full_name).
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Inventory {
    pub store: StoreIdentity,
    pub imported: BTreeSet<String>,
    pub pulled: BTreeSet<String>,
}

/// An image as a backup holds it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedImage {
    pub id: String,
    /// With tags or with digests.
    pub names: BTreeSet<String>,
    pub config: ImageConfig,
    /// The lowest comes first.
    pub layers: Vec<SavedLayer>,
}

/// A tar that is compressed with gzip.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedLayer {
    pub digest: String,
    pub size: u64,
}

/// A node's request for an image that it lacks. The response is an optional [`Offer`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ImageRequest {
    pub store: StoreIdentity,
    /// The [`full_name`].
    pub name: String,
    /// The pod that needs it.
    pub namespace: String,
    pub pod: String,
    /// With the digest of one of the offered layers, the response is that layer.
    pub layer: Option<String>,
}

/// An image that a node may take from the backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    pub image: SavedImage,
    /// Another agent has provided it, so a registry that has the name comes first.
    pub is_last_resort: bool,
}

impl SavedImage {
    /// Whether a pod gets this image by that [`full_name`].
    #[must_use]
    pub fn has_name(&self, name: &str) -> bool {
        self.id == name || self.names.contains(name)
    }
}

/// The one spelling under which a store finds the `image` of a container: an ID, `NAME@DIGEST` or `NAME:TAG`.
#[must_use]
pub fn full_name(image: &str) -> Option<String> {
    if is_digest(image) || is_identifier(image) {
        return Some(format!("sha256:{}", image.trim_start_matches("sha256:")));
    }
    let name = Reference::parse(image).ok()?;
    name.digested().or_else(|| name.tagged())
}
