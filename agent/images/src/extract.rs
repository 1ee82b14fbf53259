//! Copies one file out of an image, from the store or from a registry.
//!
//! Layers are searched from the highest down, and the first regular file at one of the given paths is taken. Whiteouts are not
//! evaluated. From a registry nothing is unpacked and lower layers are not transferred, so this needs no privileges.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use coracle_image_format::archive::decompressed;
use coracle_image_format::tar_reader::{Kind, Reader, clean, invalid};
use coracle_image_format::{ImageError, ImageResult, Reference};

use super::pull::{blob, find_manifest};
use super::registry::download::{Blob, Locks, Partial, download};
use super::registry::{Attempt, Failures, Registries, RegistryError};
use super::store::{failed, find};
use super::unpack::{open_folder, resolve};
use super::{ImageStore, Progress};

/// Bytes of a layer that is searched, compressed and uncompressed.
const MAX_LAYER: u64 = 512 << 20;

impl ImageStore {
    /// Opens the file at one of the relative `paths` in a stored image. `None` if there is no such image.
    ///
    /// The file may be run on the node, so an image that only pods have pulled counts only when `reference` has a digest.
    ///
    /// # Errors
    /// The store cannot be read, or the image has no such file.
    pub fn open_file(&self, reference: &str, paths: &[&str]) -> ImageResult<Option<File>> {
        let is_pinned = Reference::parse(reference)?.digest.is_some();
        let layers = self.read(|index| {
            let stored = find(index, reference).filter(|stored| is_pinned || stored.access.is_none());
            stored.map(|stored| stored.layers.clone())
        })?;
        let Some(layers) = layers else { return Ok(None) };
        for layer in layers.iter().rev() {
            let root =
                open_folder(&self.layer_path(layer)).map_err(|source| failed(format!("open {layer}"), source))?;
            for path in paths {
                // Opening a device or a FIFO for reading could block or have effects.
                let open = |flags| resolve(&root, Path::new(path), flags | libc::O_NOFOLLOW).map(File::from);
                if open(libc::O_PATH).and_then(|file| file.metadata()).is_ok_and(|data| data.is_file()) {
                    return open(libc::O_RDONLY).map(Some).map_err(|source| failed(format!("open /{path}"), source));
                }
            }
        }
        Err(missing(reference, paths))
    }
}

/// Writes the file at one of the relative `paths` in an image to the empty file `target`. Layers are kept in the existing directory
/// `downloads` while they are transferred, where the next call continues an interrupted transfer.
///
/// It blocks the thread while it decompresses, so it is for commands, not for the agent.
///
/// # Errors
/// No endpoint has the image, what it sends does not match its digest, or the image has no such file.
pub async fn fetch_file(
    registries: &Arc<Registries>,
    reference: &str,
    paths: &[&str],
    downloads: &Path,
    target: &mut File,
    progress: &Progress,
) -> ImageResult<()> {
    let name = Reference::parse(reference)?;
    let failure = |why: String| ImageError::Pull { image: reference.to_owned(), why };
    let attempts = registries.attempts(&name, "", &[]).await.map_err(|error| failure(error.to_string()))?;
    let (mut failures, mut unreachable) = (Failures::default(), None);
    for attempt in &attempts {
        let endpoint = &attempt.session.endpoint().base;
        if unreachable == Some(endpoint) {
            continue;
        }
        match search(&name, attempt, paths, downloads, target, progress).await {
            Ok(true) => return Ok(()),
            Ok(false) => return Err(missing(reference, paths)),
            Err(error @ RegistryError::Io { .. }) => return Err(failure(error.to_string())),
            Err(error) => {
                unreachable = matches!(error, RegistryError::Transport { .. }).then_some(endpoint);
                failures.push(error);
            }
        }
    }
    Err(failure(failures.to_string()))
}

/// Whether the image at this endpoint has the file. `target` is written only from a layer whose digest was verified.
async fn search(
    name: &Reference,
    attempt: &Attempt,
    paths: &[&str],
    downloads: &Path,
    target: &mut File,
    progress: &Progress,
) -> Result<bool, RegistryError> {
    let layers: Vec<Blob> = find_manifest(name, attempt).await?.manifest.layers.iter().map(blob).collect();
    for layer in layers.iter().rev() {
        if layer.size > MAX_LAYER {
            return Err(RegistryError::Damaged(format!("layer {} is larger than {MAX_LAYER} bytes", layer.digest)));
        }
        let io_error = |source| RegistryError::Io { what: format!("extract layer {}", layer.digest), source };
        progress.total.fetch_add(layer.size, Ordering::Relaxed);
        progress.layers.fetch_add(1, Ordering::Relaxed);
        let partial = Partial::claim(downloads, &Locks::default(), layer, progress).await.map_err(io_error)?;
        download(&attempt.session, layer, &partial, progress).await?;
        let copied = partial.open().and_then(decompressed).and_then(|stream| copy_entry(stream, paths, target));
        partial.remove();
        progress.complete.fetch_add(1, Ordering::Relaxed);
        if copied.map_err(io_error)? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn copy_entry(layer: impl Read, paths: &[&str], target: &mut File) -> io::Result<bool> {
    let mut reader = Reader::new(layer.take(MAX_LAYER));
    while let Some(entry) = reader.next_entry()? {
        let path = clean(&entry.path);
        if entry.kind == Kind::File && paths.iter().any(|wanted| path == Path::new(wanted)) {
            if entry.size > MAX_LAYER {
                return Err(invalid("the file is too large"));
            }
            return reader.copy_to(&entry, target).map(|()| true);
        }
        io::copy(&mut reader, &mut io::sink())?;
    }
    Ok(false)
}

fn missing(reference: &str, paths: &[&str]) -> ImageError {
    ImageError::Damaged { what: reference.to_owned(), why: format!("the image has no file /{}", paths.join(" or /")) }
}

#[cfg(test)]
mod tests {

    use std::collections::BTreeMap;

    use serde_json::json;

    use super::*;
    use crate::registry::RegistryOptions;
    use crate::registry::testing::{Answer, FakeRegistry};
    use crate::testing::{Place, Tar, config_of, docker_archive};
    use crate::{Puller, Requester};
    use coracle_image_format::archive::digest_of;

    const PATHS: [&str; 2] = ["bin/tool", "usr/bin/tool"];

    /// The tool is in the second layer, above an older one and below a link of its name.
    fn layers() -> [Vec<u8>; 3] {
        [
            Tar::default().file("bin/tool", "old").end(),
            Tar::default().file("other", "x").file("./usr/bin/tool", "new").end(),
            Tar::default().symlink("bin/tool", "/etc/passwd").end(),
        ]
    }

    /// Serves that image as `app:1`; returns the digest of its manifest too.
    async fn registry() -> (FakeRegistry, String) {
        let layers = layers();
        let config = config_of(&layers.each_ref().map(Vec::as_slice));
        let descriptor = |bytes: &Vec<u8>| json!({"mediaType": "x", "digest": digest_of(bytes), "size": bytes.len()});
        let manifest =
            json!({"schemaVersion": 2, "config": descriptor(&config), "layers": layers.each_ref().map(descriptor)});
        let manifest = manifest.to_string().into_bytes();
        let digest = digest_of(&manifest);
        let blobs: BTreeMap<_, _> = layers.into_iter().chain([config]).map(|blob| (digest_of(&blob), blob)).collect();
        let registry = FakeRegistry::start(move |request, _| match request.uri.path().split_once("/blobs/") {
            Some((_, digest)) => Answer::ok(blobs[digest].clone()),
            None => Answer::ok(manifest.clone()),
        });
        (registry.await, digest)
    }

    fn registries(place: &Place) -> Arc<Registries> {
        let config_file = place.folder.path().join("registries.yaml");
        Arc::new(
            Registries::new(RegistryOptions { config_file, ..RegistryOptions::default() }, "/none".into()).unwrap(),
        )
    }

    async fn fetch(place: &Place, reference: &str, paths: &[&str]) -> Result<String, String> {
        let (path, progress) = (place.file("target", b""), Progress::default());
        let mut target = File::create(&path).unwrap();
        let result =
            fetch_file(&registries(place), reference, paths, place.folder.path(), &mut target, &progress).await;
        result.map(|()| std::fs::read_to_string(path).unwrap()).map_err(|error| error.to_string())
    }

    fn stored(store: &ImageStore, reference: &str) -> Option<String> {
        store.open_file(reference, &PATHS).unwrap().map(|file| io::read_to_string(file).unwrap())
    }

    #[tokio::test]
    async fn a_file_comes_from_the_highest_layer_of_the_pinned_image_and_lower_ones_are_not_transferred() {
        let ((registry, digest), place) = (registry().await, Place::new());
        let name = format!("{}/app:1", registry.host);
        let error = fetch(&place, &format!("{name}@sha256:{}", "0".repeat(64)), &PATHS).await.unwrap_err();
        assert!(error.contains("does not match its digest"), "{error}");
        assert_eq!(fetch(&place, &format!("{name}@{digest}"), &PATHS).await.unwrap(), "new");
        assert!(!format!("{:?}", registry.requests()).contains(&digest_of(&layers()[0])));
        assert!(fetch(&place, &name, &["bin/none"]).await.unwrap_err().contains("has no file /bin/none"));
    }

    #[tokio::test]
    async fn a_stored_image_counts_if_the_administrator_put_it_there_or_its_digest_is_named() {
        let ((registry, digest), place) = (registry().await, Place::new());
        let name = format!("{}/app:1", registry.host);
        let store = Arc::new(ImageStore::open(&place.folder.path().join("store"), false).unwrap());
        let puller = Puller::new(store.clone(), registries(&place));
        puller.pull(&name, Requester::Pod("a", &[]), &Progress::default()).await.unwrap();
        assert_eq!([stored(&store, &name), stored(&store, &format!("{name}@{digest}"))], [None, Some("new".into())]);
        let archive = docker_archive(&["imported:1"], &layers().each_ref().map(Vec::as_slice)[..1]);
        store.import(&place.file("archive.tar", &archive)).unwrap();
        assert_eq!(stored(&store, "imported:1").as_deref(), Some("old"));
    }
}
