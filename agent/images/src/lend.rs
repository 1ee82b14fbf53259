//! A cache whose layers several stores use. The cache is a store too, but no agent runs on it, so it never deletes a layer.
//!
//! A borrowed layer is a symbolic link in `layers/`. Removing it removes the link, and an agent forgets an image whose link
//! dangles when it starts.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::Path;

use coracle_apimachinery::ordering::Gather;
use coracle_common::cluster_images;
use coracle_image_format::ImageResult;

use super::ImageStore;
use super::layers::short;
use super::store::{Index, Stored, failed, insert};

impl ImageStore {
    /// Gives all images of this cache to an empty store, whose users see the cache's [`ImageStore::layers_folder`] at `layers`.
    ///
    /// # Errors
    /// When the file system refuses.
    pub fn lend(&self, borrower: &ImageStore, layers: &Path) -> ImageResult<()> {
        let lent = self.read(Index::clone)?;
        borrower.change(|index| {
            for layer in lent.layers.keys() {
                match symlink(layers.join(short(layer)), borrower.layer_path(layer)) {
                    Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                    linked => linked.map_err(|source| failed(format!("link layer {layer}"), source))?,
                }
            }
            index.layers.extend(lent.layers);
            index.images.extend(lent.images);
            Ok(())
        })
    }

    /// Moves the images that every pod may pull from a registry out of `donor`, which is about to be deleted. Returns how many
    /// were left behind because the cache would exceed `limit` bytes.
    ///
    /// # Errors
    /// When the file system refuses.
    pub fn take_public(&self, donor: &ImageStore, limit: u64) -> ImageResult<usize> {
        let offered = donor.read(Index::clone)?;
        self.change(|index| {
            let mut left_behind = 0;
            for mut stored in offered.images.values().filter_map(public_part) {
                // A borrowed image may have a tag that has moved on since.
                if stored.all_layers().all(|layer| donor.layer_path(layer).is_symlink()) {
                    let is_taken = |tag| index.images.values().any(|other| other.image.repo_tags.contains(tag));
                    let free = stored.image.repo_tags.iter().filter(|tag| !is_taken(tag)).cloned().collect();
                    stored.image.repo_tags = free;
                }
                let missing = stored.all_layers().filter(|layer| !index.layers.contains_key(*layer));
                let size = |layer: &String| offered.layers.get(layer).copied().unwrap_or_default();
                let missing: BTreeMap<String, u64> = missing.map(|layer| (layer.clone(), size(layer))).gather();
                if index.layers.values().chain(missing.values()).sum::<u64>() > limit {
                    left_behind += 1;
                } else if self.take_layers(donor, missing, index)? {
                    let known = index.images.get(&stored.image.id).and_then(|known| known.access.clone());
                    stored.access.get_or_insert_default().extend(known.unwrap_or_default());
                    insert(index, stored);
                }
            }
            Ok(left_behind)
        })
    }

    /// Returns whether the cache has all of them afterwards.
    fn take_layers(&self, donor: &ImageStore, layers: BTreeMap<String, u64>, index: &mut Index) -> ImageResult<bool> {
        for (layer, size) in layers {
            let source = donor.layer_path(&layer);
            let target = self.layer_path(&layer);
            // An interrupted call may have moved it already.
            if !target.is_dir() {
                if source.is_symlink() || !source.is_dir() {
                    return Ok(false);
                }
                fs::rename(&source, &target).map_err(|source| failed(format!("move layer {layer}"), source))?;
            }
            index.layers.insert(layer, size);
        }
        Ok(true)
    }
}

/// The image with only the names under which a pod has pulled it from a registry without a Secret. Imported images have none.
fn public_part(stored: &Stored) -> Option<Stored> {
    let mut access = stored.access.clone()?;
    access.retain(|repository, access| access.everyone && !cluster_images::is_in_domain(repository));
    if access.is_empty() {
        return None;
    }
    let mut image = stored.image.clone();
    let is_public = |name: &String, separator| name.rsplit_once(separator).is_some_and(|it| access.contains_key(it.0));
    image.repo_tags.retain(|name| is_public(name, ':'));
    image.repo_digests.retain(|name| is_public(name, '@'));
    Some(Stored { image, access: Some(access), keeper: None, ..stored.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::Access;
    use crate::{Image, PullPolicy};

    const LAYER_SIZE: u64 = 10;

    fn store(dir: &tempfile::TempDir, name: &str) -> ImageStore {
        ImageStore::open(&dir.path().join(name), false).unwrap()
    }

    /// `everyone` is `None` for an import.
    fn add(store: &ImageStore, repository: &str, digit: &str, everyone: Option<bool>) {
        let id = format!("sha256:{}", digit.repeat(64));
        fs::create_dir(store.layer_path(&id)).unwrap();
        let access = everyone.map(|everyone| {
            let mut access = Access::default();
            access.everyone = everyone;
            BTreeMap::from([(repository.to_owned(), access)])
        });
        let image = Image { id: id.clone(), repo_tags: vec![format!("{repository}:1")], ..Image::default() };
        let stored = Stored { image, layers: vec![id.clone()], access, ..Stored::default() };
        let added = store.change(|index| {
            index.layers.insert(id, LAYER_SIZE);
            Ok(insert(index, stored))
        });
        added.unwrap();
    }

    fn tags(store: &ImageStore) -> Vec<String> {
        store.list().unwrap().into_iter().flat_map(|image| image.repo_tags).collect()
    }

    #[test]
    fn only_images_that_a_registry_gave_to_everyone_reach_the_next_store() {
        let dir = tempfile::tempdir().unwrap();
        let [cache, first, second] = ["cache", "first", "second"].map(|name| store(&dir, name));
        add(&first, "example.com:5000/public", "1", Some(true));
        add(&first, "example.com/private", "2", Some(false));
        add(&first, "example.com/imported", "3", None);
        add(&first, "cluster.coracle.local/default/pushed", "4", Some(true));

        assert_eq!(cache.take_public(&first, u64::MAX).unwrap(), 0);
        cache.lend(&second, &cache.layers_folder()).unwrap();

        assert_eq!(tags(&second), ["example.com:5000/public:1"]);
        assert_eq!(fs::read_dir(cache.layers_folder()).unwrap().count(), 1);
        let image = second.resolve("example.com:5000/public:1", PullPolicy::Never, &[]).unwrap().unwrap();
        assert!(second.layer_path(&image.id).is_dir());
    }

    #[test]
    fn a_borrowed_image_does_not_take_its_tag_back_from_a_newer_one() {
        let dir = tempfile::tempdir().unwrap();
        let [cache, old, borrower, new] = ["cache", "old", "borrower", "new"].map(|name| store(&dir, name));
        add(&old, "example.com/app", "1", Some(true));
        add(&new, "example.com/app", "2", Some(true));
        cache.take_public(&old, u64::MAX).unwrap();
        cache.lend(&borrower, &cache.layers_folder()).unwrap();

        cache.take_public(&new, u64::MAX).unwrap();
        cache.take_public(&borrower, u64::MAX).unwrap();

        assert!(cache.find("example.com/app:1").unwrap().unwrap().id.ends_with('2'));
    }

    #[test]
    fn a_full_cache_takes_no_further_image() {
        let dir = tempfile::tempdir().unwrap();
        let [cache, donor] = ["cache", "donor"].map(|name| store(&dir, name));
        add(&donor, "example.com/one", "1", Some(true));
        add(&donor, "example.com/two", "2", Some(true));

        assert_eq!(cache.take_public(&donor, LAYER_SIZE).unwrap(), 1);
        assert_eq!(tags(&cache), ["example.com/one:1"]);
    }
}
