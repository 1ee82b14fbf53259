//! The cluster's names of the pushed images in an external runtime.
//!
//! The runtime knows such an image only by its digest and by the address of the gateway through which it came. The agent keeps
//! the tags, which a node that is alone needs for new pods.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use coracle_apimachinery::ordering::Gather;
use coracle_images::Image;
use coracle_images::registry::gateway::Gateway;
use coracle_runtime::record;
use parking_lot::Mutex;

const FILE: &str = "cri-pushed-tags.json";

/// `name@digest` by `name:tag`.
pub(super) struct PushedNames {
    file: PathBuf,
    tags: Mutex<BTreeMap<String, String>>,
}

impl PushedNames {
    pub(super) fn load(agent_dir: &Path) -> Self {
        let file = agent_dir.join(FILE);
        Self { tags: Mutex::new(record::load(&file).unwrap_or_default()), file }
    }

    /// Replaces the names of gateways with those of the cluster.
    pub(super) fn rename(&self, mut image: Image) -> Image {
        for name in std::mem::take(&mut image.repo_digests) {
            let name = Gateway::cluster_name(&name).unwrap_or(&name).to_owned();
            if !image.repo_digests.contains(&name) {
                image.repo_digests.push(name);
            }
        }
        for (tag, digested) in self.tags.lock().iter() {
            if image.repo_digests.contains(digested) {
                image.repo_tags.push(tag.clone());
            }
        }
        image
    }

    /// Moves a tag, and drops the tags of images that are not among `present`.
    pub(super) fn tag(&self, tag: String, digested: String, present: &[Image]) -> io::Result<()> {
        let mut tags = self.tags.lock();
        if tags.get(&tag) == Some(&digested) {
            return Ok(());
        }
        let present: BTreeSet<&String> = present.iter().flat_map(|image| &image.repo_digests).gather();
        tags.retain(|_, known| present.contains(known));
        tags.insert(tag, digested);
        coracle_common::files::write_durably(&self.file, &serde_json::to_vec(&*tags)?, 0o600)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_has_the_names_of_the_cluster_after_a_restart() {
        let folder = tempfile::tempdir().unwrap();
        let digested = "cluster.coracle.local/shop/web@sha256:1";
        let repo_digests =
            vec![format!("127.0.0.1:1/{digested}"), format!("127.0.0.1:2/{digested}"), format!("a.io/{digested}")];
        let image = Image { repo_digests, ..Image::default() };
        let tag = "cluster.coracle.local/shop/web:1";
        PushedNames::load(folder.path()).tag(tag.to_owned(), digested.to_owned(), &[]).unwrap();

        let names = PushedNames::load(folder.path());
        let renamed = names.rename(image.clone());
        assert_eq!(renamed.repo_digests, [digested.to_owned(), format!("a.io/{digested}")]);
        assert_eq!(renamed.repo_tags, [tag]);

        names.tag("other".to_owned(), "other".to_owned(), &[]).unwrap();
        assert!(names.rename(image).repo_tags.is_empty(), "the tag of a removed image stays");
    }
}
