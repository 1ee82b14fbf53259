//! The images that belong to the cluster, as the servers keep them.
//!
//! Manifests and layers are files on every server except witnesses. The store has only a short record of each manifest and tag.
//! A record is written after a majority of the servers has synced its files, so an image is either invisible or complete.
//! The API server has authorized a request before it arrives here.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | `host` | what the registry needs from its server |
//! | `names` | digests, and the part of the registry that belongs to one namespace |
//! | `error` | refusals, and their responses |
//! | `service` | from a request to its handler |
//! | `blobs` | downloads |
//! | `uploads` | the requests of an upload |
//! | `partial` | unfinished files: their one writer, and their room |
//! | `files` | the folders of a namespace, and their trash |
//! | `room` | the quota, and what the owner of the disk grants and may reclaim |
//! | `manifests` | the requests for manifests |
//! | `references` | what a manifest refers to |
//! | `copies` | files that this server fetches from others, and the wait for a majority |
//! | `peers` | requests between servers |
//! | `catalog` | the records of a namespace in the store |
//! | `tombstones` | the records of removed images, which hide their files |
//! | `purge` | erases removed images on servers and nodes |
//! | `purge_log` | each server's copy of the purges, which a restore repeats |
//! | `inventory` | the files that a backup needs |
//! | `listing` | lists of images, tags and referrers |
//! | `retention` | which manifests are kept |
//! | `collection` | removes records and files that nothing needs |
//! | `removal` | keeps a server from leaving with the last copy of a file |
//! | `upkeep` | the task that completes this server's files and collects |
#![forbid(unsafe_code)]

mod blobs;
mod catalog;
mod collection;
mod copies;
mod error;
mod files;
mod host;
mod inventory;
mod listing;
mod manifests;
mod names;
mod partial;
mod peers;
mod purge;
mod purge_log;
mod references;
mod removal;
mod retention;
mod room;
mod service;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod tombstones;
mod upkeep;
mod uploads;

use std::path::PathBuf;
use std::sync::Arc;

use coracle_storage::backend::StoreHandle;
use coracle_tasks::fair::Lane;
use tokio::sync::{Notify, Semaphore};
use tokio_util::sync::CancellationToken;

pub use catalog::has_images;
pub use host::{Host, Server};
pub use inventory::{Inventory, open_file};
pub use purge_log::repeat_purges;
pub use retention::USERS;

use crate::error::{Error, Result};

/// The registry's folder, in the data directory.
pub const FOLDER: &str = "server/images";

/// Uploads and downloads that a server runs at once. Each holds about 1 MiB.
const TRANSFERS: usize = 128;
/// The share of one namespace in the transfers.
const NAMESPACE_TRANSFERS: usize = 32;
/// Other requests that a server handles at once for one namespace.
const NAMESPACE_LOOKUPS: usize = 8;
/// The registry's share of the process's blocking threads, which a slow disk would otherwise let it exhaust.
const THREADS: usize = 16;

/// The registry of one server.
pub struct Registry {
    backend: StoreHandle,
    host: Box<dyn Host>,
    files: files::Files,
    purge_log: purge_log::PurgeLog,
    partials: partial::Partials,
    usage: room::Usages,
    copies: copies::Copies,
    transfers: Lane,
    lookups: Lane,
    /// HEAD requests, which start pods and never wait for a client that reads slowly.
    heads: Lane,
    large_manifests: Lane,
    /// Work that reads a whole catalog, or all pods.
    scans: Lane,
    /// Held from the read of a catalog until the files that it does not list are in the trash.
    sweeps: Lane,
    reclaims: Lane,
    threads: Arc<Semaphore>,
    /// Wakes the upkeep, which then checks every namespace.
    files_changed: Notify,
    shutdown: CancellationToken,
}

impl Registry {
    /// A registry whose files are in `folder`, which the first push creates.
    pub fn new(backend: StoreHandle, host: Box<dyn Host>, folder: PathBuf, shutdown: CancellationToken) -> Arc<Self> {
        Arc::new(Self {
            backend,
            host,
            purge_log: purge_log::PurgeLog::in_registry(&folder),
            files: files::Files::new(folder),
            partials: partial::Partials::default(),
            usage: room::Usages::default(),
            copies: copies::Copies::default(),
            transfers: Lane::with_share(TRANSFERS, NAMESPACE_TRANSFERS),
            lookups: Lane::per_owner(NAMESPACE_LOOKUPS),
            heads: Lane::per_owner(NAMESPACE_LOOKUPS),
            large_manifests: Lane::with_share(4, 1),
            scans: Lane::with_share(4, 1),
            sweeps: Lane::per_owner(1),
            reclaims: Lane::per_owner(1),
            threads: Arc::new(Semaphore::new(THREADS)),
            files_changed: Notify::new(),
            shutdown,
        })
    }

    /// Runs work on files or on many records away from the async workers.
    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Registry) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (this, permit) = (self.clone(), self.threads.clone().acquire_owned().await);
        let done = coracle_tasks::spawn_blocking(move || {
            let _permit = permit;
            work(&this)
        });
        done.await.map_err(|error| Error::Io(std::io::Error::other(error)))?
    }
}

/// Reads a manifest as a push does, and returns whether it is valid. The fuzz tests call this.
#[must_use]
pub fn is_valid_manifest(bytes: &[u8], content_type: &str) -> bool {
    references::References::parse(bytes, content_type).is_ok()
}
