//! Which pulls may use a layer that the node already has.
//!
//! A configuration can name any layer, so a name proves nothing. A pull or an import gets the node's copy of a layer only if
//!
//! 1. every pod may use that layer anyway, or
//! 2. the node once verified it from a blob of the same [`owner`], and that owner's registry offers the blob to this pull.
//!
//! Otherwise it has to bring the content, which is verified like that of a new layer.

use coracle_image_format::ImageResult;
use serde::{Deserialize, Serialize};

use super::ImageStore;
use super::store::{Index, Stored};

/// The sources that are remembered for a layer. A forgotten one costs another transfer.
const MAX_SOURCES: usize = 16;

/// How the content of a layer has reached the node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Proofs {
    /// It came without the credentials of a pod, and was not pushed to the cluster.
    is_public: bool,
    /// The blobs that had this content, each as a [`source`]. The latest comes first.
    sources: Vec<String>,
}

/// On which condition a pull gets the node's copy of a layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reuse {
    Always,
    /// The registry must confirm that the pull could download the blob.
    IfOffered,
    Never,
}

impl Proofs {
    /// Whether only this owner has provided the layer.
    pub(crate) fn is_only_from(&self, owner: &str) -> bool {
        let is_own = |source: &String| source.split_once('@').is_some_and(|(known, _)| known == owner);
        !self.is_public && self.sources.iter().all(is_own)
    }
}

impl Index {
    /// Without a proof, an image that a pod has pulled may only have named the layer. It therefore counts only while no private
    /// image has that layer.
    fn is_public(&self, diff_id: &str) -> bool {
        if self.proofs.get(diff_id).is_some_and(|proofs| proofs.is_public) {
            return true;
        }
        let has_layer = |stored: &&Stored| stored.layers.iter().any(|layer| layer == diff_id);
        let users: Vec<&Stored> = self.images.values().filter(has_layer).collect();
        let is_administrators = users.iter().any(|stored| stored.access.is_none());
        is_administrators || (!users.is_empty() && users.iter().all(|stored| stored.is_for_all()))
    }
}

impl ImageStore {
    /// Decides for a pull that would take the layer from `source`, or for an import.
    pub(crate) fn reuse(&self, diff_id: &str, source: Option<&str>) -> ImageResult<Reuse> {
        self.read(|index| {
            let mut known = index.proofs.get(diff_id).into_iter().flat_map(|proofs| &proofs.sources);
            if index.is_public(diff_id) {
                Reuse::Always
            } else if known.any(|known| Some(known.as_str()) == source) {
                Reuse::IfOffered
            } else {
                Reuse::Never
            }
        })
    }

    /// Records that a layer is public, or that its content was verified from `source`.
    pub(crate) fn note_proof(&self, diff_id: &str, source: Option<&str>, is_public: bool) -> ImageResult<()> {
        self.change(|index| {
            let proofs = index.proofs.entry(diff_id.to_owned()).or_default();
            proofs.is_public |= is_public;
            if proofs.is_public {
                proofs.sources.clear();
            } else if let Some(source) = source.filter(|source| !proofs.sources.iter().any(|known| known == source)) {
                proofs.sources.insert(0, source.to_owned());
                proofs.sources.truncate(MAX_SOURCES);
            }
            Ok(())
        })
    }
}

/// The registry of a repository with its project, which for a pushed image is the namespace. The registry alone is not enough,
/// because a project can be a proxy that responds as its tenant likes.
pub(crate) fn owner(repository: &str) -> &str {
    let end = repository.match_indices('/').take(2).last().map_or(repository.len(), |(position, _)| position);
    &repository[..end]
}

/// Names a blob of a repository's [`owner`].
pub(crate) fn source(repository: &str, digest: &str) -> String {
    format!("{}@{digest}", owner(repository))
}
