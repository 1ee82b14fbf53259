//! Pulls that the store can satisfy: the registry has named a digest whose image is here already.

use std::path::PathBuf;

use coracle_image_format::{ImageResult, Reference};

use super::access::PullCredentials;
use super::store::{Index, Stored};
use super::{Image, ImageStore};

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
