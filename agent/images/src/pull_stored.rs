//! Pulls that the store can satisfy: the registry has named a digest whose image is here already.

use std::path::PathBuf;

use coracle_common::cluster_images::split_name;

use super::access::PullCredentials;
use super::store::{Index, Stored};
use super::{Image, ImageResult, ImageStore, Reference};

/// The proofs that are remembered. A forgotten one costs another transfer of its layer.
const PROOFS: usize = 512;

impl ImageStore {
    /// Gives the name to the image with this manifest digest and records who may use it, as a full pull would. `None` when there is
    /// no such image.
    pub(crate) fn adopt(
        &self,
        name: &Reference,
        digest: &str,
        pulled: Option<(String, Option<PullCredentials>)>,
        keeper: Option<PathBuf>,
    ) -> ImageResult<Option<Image>> {
        let digested = format!("{}@{digest}", name.name);
        let tag = name.tagged().filter(|_| name.digest.is_none());
        let id = self.change(|index| {
            let Some(id) = find(index, &digested, digest).map(|stored| stored.image.id.clone()) else {
                return Ok(None);
            };
            for Stored { image, .. } in index.images.values_mut() {
                if image.id != id {
                    image.repo_tags.retain(|known| Some(known) != tag.as_ref());
                    continue;
                }
                for (names, new) in [(&mut image.repo_tags, tag.as_ref()), (&mut image.repo_digests, Some(&digested))] {
                    if let Some(new) = new.filter(|new| !names.contains(new)) {
                        names.insert(0, new.clone());
                    }
                }
            }
            Ok(Some(id))
        })?;
        id.map(|id| self.grant(&id, pulled, keeper)).transpose()
    }

    /// Whether a pushed image must bring the content of a layer that the node has. Whoever pushes can name any layer in a
    /// configuration, and so must not get one that only the private images of others have, or had, or are about to have.
    pub(crate) fn needs_proof(&self, diff_id: &str, image: &str) -> ImageResult<bool> {
        let Some((namespace, _)) = split_name(image) else { return Ok(false) };
        if self.proven.lock().iter().any(|(owner, layer)| owner == namespace && layer == diff_id) {
            return Ok(false);
        }
        let is_own = |name: &String| split_name(name).is_some_and(|(owner, _)| owner == namespace);
        self.read(|index| {
            let has_layer = |stored: &&Stored| stored.layers.iter().any(|layer| layer == diff_id);
            let mut users = index.images.values().filter(has_layer);
            !users.any(|stored| stored.is_for_all() || stored.image.repo_digests.iter().any(is_own))
        })
    }

    /// Remembers that an image has brought the content of a layer, so that an interrupted pull does not transfer it again.
    pub(crate) fn note_proof(&self, diff_id: &str, image: &str) {
        let Some((namespace, _)) = split_name(image) else { return };
        let mut proven = self.proven.lock();
        proven.truncate(PROOFS - 1);
        proven.push_front((namespace.to_owned(), diff_id.to_owned()));
    }
}

/// Any registry can claim a digest, so the image of another repository counts only if every pod may use it anyway.
fn find<'a>(index: &'a Index, digested: &str, digest: &str) -> Option<&'a Stored> {
    index.images.values().find(|stored| {
        let mut names = stored.image.repo_digests.iter();
        names.any(|name| {
            name == digested || (name.split_once('@').is_some_and(|(_, known)| known == digest) && stored.is_for_all())
        })
    })
}
