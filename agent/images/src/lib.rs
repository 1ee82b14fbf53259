//! Container images: the store, pulls, imports and garbage collection.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | `read_ahead` | decompresses on a thread of its own |
//! | `share` | limits on what the images of one namespace occupy |
//! | [`unpack`] | one layer's tar into one folder, whiteouts included, nothing outside of it |
//! | `marks` | what unpacking records on a layer's folders |
//! | `folder_layer` | an extra layer for folders that inherit their attributes from lower layers |
//! | [`store`] | the content-addressed store: names, configurations, who may use what |
//! | `layers` | unpacked layers and their lifetime |
//! | `import` | images from archives |
//! | `inherit` | images from the store of another runtime |
//! | `pack` | an unpacked layer as a tar again |
//! | [`saved`] | images into a backup, and back |
//! | `lend` | a cache whose layers several stores use |
//! | [`pull`] | images from registries |
//! | `pull_queue` | one pull at a time for a name and its credentials |
//! | `pull_stored` | pulls that the store can satisfy once the digest is known |
//! | `proof` | which pulls may use a layer that the node already has |
//! | [`extract`] | one file out of an image |
//! | [`collect`] | finds and removes unused images |
//! | `discard` | deletes the copies of pushed images that the cluster has removed |
//! | [`access`] | which pods may use an image that was pulled with credentials |
//! | [`overlay`] | mounts layers with overlayfs |
//! | [`rootfs`] | root filesystems of containers |
//! | `builtin` | the image inside the program |
//! | [`folder`] | the watched folder of archives |
//! | [`registry`] | the registry client and its credentials |

pub mod access;
mod builtin;
pub mod collect;
mod discard;
pub mod extract;
pub mod folder;
mod folder_layer;
mod import;
mod inherit;
mod layers;
mod lend;
mod marks;
pub mod overlay;
mod pack;
mod proof;
pub mod pull;
mod pull_queue;
mod pull_stored;
mod read_ahead;
pub mod registry;
pub mod rootfs;
pub mod saved;
mod share;
pub mod store;
#[cfg(test)]
mod testing;
pub mod unpack;

pub use access::{PullCredentials, SecretRef};
pub use collect::Collector;
pub use folder::watch_folder;
pub use pull::{Puller, Requester};
pub use store::ImageStore;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_image_format::{ImageConfig, ImageError, ImageResult};
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::registry::RegistryOptions;
use crate::registry::cluster::Grant;
use crate::saved::SavedImages;

pub use crate::registry::download::Progress;

/// `imagePullPolicy`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum PullPolicy {
    Always,
    #[default]
    IfNotPresent,
    Never,
}

/// An image in the store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Image {
    /// Digest of its configuration, `sha256:…`.
    pub id: String,
    /// Full names with tags, `docker.io/library/busybox:latest`.
    pub repo_tags: Vec<String>,
    /// Full names with digests, `docker.io/library/busybox@sha256:…`.
    pub repo_digests: Vec<String>,
    /// Bytes of the unpacked layers.
    pub size: u64,
    /// Never removed by garbage collection (`coracle.local/*`).
    pub pinned: bool,
    pub config: ImageConfig,
}

impl Image {
    /// What `status.containerStatuses[].imageID` shows: the first digest reference, else the id.
    pub fn reference(&self) -> &str {
        self.repo_digests.first().map_or(&self.id, |digest| digest)
    }

    /// Its names with tags, and those with digests.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.repo_tags.iter().chain(&self.repo_digests)
    }
}

/// What an import did.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Imported {
    pub archive: PathBuf,
    /// Names (or ids of nameless images) that now are in the store.
    pub names: Vec<String>,
    /// What was left out or may not run on this machine.
    pub warnings: Vec<String>,
}

/// The images of a node. Calls may run in parallel.
pub trait Images: Send + Sync + 'static {
    fn list(&self) -> BoxFuture<'_, ImageResult<Vec<Image>>>;

    /// Looks an image up by any name, digest reference or id (also a unique prefix of at least 12 digits).
    fn status<'a>(&'a self, reference: &'a str) -> BoxFuture<'a, ImageResult<Option<Image>>>;

    /// The image, if a pod with these credentials gets it without a pull. `None`: it has to be pulled, because it is
    /// missing, the policy wants it, or the pod has not shown that it could have pulled it (KEP-2535). With a policy of
    /// `Never` that is [`ImageError::NeverPull`]. `coracle.local/*` is there whatever the policy.
    fn resolve<'a>(
        &'a self,
        reference: &'a str,
        policy: PullPolicy,
        credentials: &'a [PullCredentials],
    ) -> BoxFuture<'a, ImageResult<Option<Image>>>;

    /// Pulls an image for a pod with these credentials. Dropping the future interrupts it; the next pull continues it.
    fn pull<'a>(
        &'a self,
        namespace: &'a str,
        reference: &'a str,
        credentials: &'a [PullCredentials],
        progress: &'a Progress,
    ) -> BoxFuture<'a, ImageResult<Image>>;

    /// Pulls an image that was pushed to the cluster, unless the node has its digest. [`Images::status`] then finds it by its
    /// tag and digest, but [`Images::resolve`] gives it to no pod.
    fn pull_pushed<'a>(&'a self, grant: &'a Grant, progress: &'a Progress) -> BoxFuture<'a, ImageResult<Image>>;

    /// Imports an archive (OCI layout or docker; tar, plain or compressed; one or many images). All or nothing per image.
    fn import<'a>(&'a self, archive: &'a Path) -> BoxFuture<'a, ImageResult<Imported>>;

    /// Removes a name, or by id the whole image with all its names. Layers that nothing uses any more go, too.
    /// An image used by a container stays on disk until the container is removed.
    fn remove<'a>(&'a self, reference: &'a str) -> BoxFuture<'a, ImageResult<()>>;

    /// Deletes the copy of a pushed image that the cluster has removed. Returns false if the administrator has put it on the node.
    fn discard<'a>(&'a self, id: &'a str) -> BoxFuture<'a, ImageResult<bool>> {
        Box::pin(async move { self.remove(id).await.map(|()| true) })
    }

    /// The way into backups and back. The images of an external runtime have none.
    fn saved(&self) -> Option<Arc<SavedImages>> {
        None
    }

    /// Deletes what interrupted pulls of a namespace's pushed images have left. An external runtime collects that itself.
    fn discard_unfinished<'a>(&'a self, _namespace: &'a str) -> BoxFuture<'a, ImageResult<()>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// A folder on the disk of the images, and the images that may go, those not used for the longest time first.
    fn unused(&self) -> BoxFuture<'_, ImageResult<(PathBuf, Vec<collect::Unused>)>>;

    /// Removes one of those, unless it is used again.
    fn remove_unused<'a>(&'a self, id: &'a str) -> BoxFuture<'a, ImageResult<()>>;

    /// Deletes what abandoned pulls have left, and does so sooner on a disk that is short. An external runtime does that itself.
    fn sweep(&self, _is_short: bool) -> BoxFuture<'_, ImageResult<u64>> {
        Box::pin(std::future::ready(Ok(0)))
    }
}

/// What the command line says about the images of a node.
#[derive(Debug, Clone, Default)]
pub struct ImageOptions {
    /// Where they come from.
    pub registries: RegistryOptions,
    /// When they go.
    pub collection: collect::Thresholds,
    /// Images of archives in the images folder are also named as if they came from these registries.
    pub extra_registries: Vec<String>,
}

/// The images of the embedded runtime: an [`ImageStore`], what fills it and what empties it.
pub struct LocalImages {
    store: Arc<ImageStore>,
    puller: Arc<Puller>,
    collector: Arc<Collector>,
    saved: Arc<SavedImages>,
}

impl LocalImages {
    /// What `puller` brings and `collector` removes.
    #[must_use]
    pub fn new(puller: Arc<Puller>, collector: Arc<Collector>) -> Self {
        let store = puller.store().clone();
        Self { saved: Arc::new(SavedImages::new(store.clone())), store, puller, collector }
    }

    /// Removes unused images after a pull has exceeded the namespace's share, so that they do not keep the next attempt out.
    async fn conclude_pull(&self, namespace: &str) {
        let (collector, namespace) = (self.collector.clone(), namespace.to_owned());
        let conclude = move |store: &ImageStore| {
            collector.note_arrivals();
            let shortage = store.over_share.lock().remove(&namespace);
            shortage.map_or(Ok(0), |shortage| collector.relieve(&namespace, shortage))
        };
        if let Err(error) = blocking(&self.store, conclude).await {
            tracing::warn!(%error, "image garbage collection failed");
        }
    }
}

/// Work on the store, away from the async workers.
async fn blocking<T: Send + 'static>(
    store: &Arc<ImageStore>,
    work: impl FnOnce(&ImageStore) -> ImageResult<T> + Send + 'static,
) -> ImageResult<T> {
    let store = store.clone();
    coracle_tasks::spawn_blocking(move || work(&store)).await.unwrap_or_else(|error| {
        Err(ImageError::Io { what: "image store".to_owned(), source: std::io::Error::other(error) })
    })
}

impl Images for LocalImages {
    fn list(&self) -> BoxFuture<'_, ImageResult<Vec<Image>>> {
        Box::pin(std::future::ready(self.store.list()))
    }

    fn status<'a>(&'a self, reference: &'a str) -> BoxFuture<'a, ImageResult<Option<Image>>> {
        Box::pin(std::future::ready(self.store.find(reference)))
    }

    fn resolve<'a>(
        &'a self,
        reference: &'a str,
        policy: PullPolicy,
        credentials: &'a [PullCredentials],
    ) -> BoxFuture<'a, ImageResult<Option<Image>>> {
        Box::pin(std::future::ready(self.store.resolve(reference, policy, credentials)))
    }

    fn pull<'a>(
        &'a self,
        namespace: &'a str,
        reference: &'a str,
        credentials: &'a [PullCredentials],
        progress: &'a Progress,
    ) -> BoxFuture<'a, ImageResult<Image>> {
        Box::pin(async move {
            let result = self.puller.pull(reference, Requester::Pod(namespace, credentials), progress).await;
            self.conclude_pull(namespace).await;
            result
        })
    }

    fn pull_pushed<'a>(&'a self, grant: &'a Grant, progress: &'a Progress) -> BoxFuture<'a, ImageResult<Image>> {
        Box::pin(async move {
            let result = self.puller.pull_pushed(grant, progress).await;
            self.conclude_pull(&grant.namespace).await;
            result
        })
    }

    fn import<'a>(&'a self, archive: &'a Path) -> BoxFuture<'a, ImageResult<Imported>> {
        let archive = archive.to_owned();
        Box::pin(blocking(&self.store, move |store| store.import(&archive)))
    }

    fn remove<'a>(&'a self, reference: &'a str) -> BoxFuture<'a, ImageResult<()>> {
        let reference = reference.to_owned();
        Box::pin(blocking(&self.store, move |store| store.remove(&reference).map(drop)))
    }

    fn discard<'a>(&'a self, id: &'a str) -> BoxFuture<'a, ImageResult<bool>> {
        let id = id.to_owned();
        Box::pin(blocking(&self.store, move |store| store.discard_pulled(&id)))
    }

    fn saved(&self) -> Option<Arc<SavedImages>> {
        Some(self.saved.clone())
    }

    fn discard_unfinished<'a>(&'a self, namespace: &'a str) -> BoxFuture<'a, ImageResult<()>> {
        let namespace = namespace.to_owned();
        Box::pin(blocking(&self.store, move |store| store.discard_unfinished(&namespace)))
    }

    fn unused(&self) -> BoxFuture<'_, ImageResult<(PathBuf, Vec<collect::Unused>)>> {
        let collector = self.collector.clone();
        Box::pin(blocking(&self.store, move |store| Ok((store.folder.clone(), collector.unused()?))))
    }

    fn remove_unused<'a>(&'a self, id: &'a str) -> BoxFuture<'a, ImageResult<()>> {
        let (collector, id) = (self.collector.clone(), id.to_owned());
        Box::pin(blocking(&self.store, move |_| collector.remove_if_unused(&id).map(drop)))
    }

    fn sweep(&self, is_short: bool) -> BoxFuture<'_, ImageResult<u64>> {
        Box::pin(blocking(&self.store, move |store| {
            if is_short { store.sweep_abandoned(collect::UNFINISHED_PULL_TTL) } else { store.sweep() }
        }))
    }
}
