//! Gives the node's images to a backup, and takes them back.
//!
//! A layer that comes back is stored under the digest of its packed form. No image from a registry or an archive can name it,
//! because nothing proves that it equals the original.

use std::collections::HashMap;
use std::fs;
use std::io::{self, BufWriter, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use coracle_apimachinery::body::Body;
use coracle_apimachinery::client::Client;
use coracle_common::{files, routes};
use coracle_image_format::archive::architecture;
use coracle_image_format::bounds::drain;
use coracle_image_format::compression::Compression;
use coracle_image_format::config::ParsedConfig;
use coracle_image_format::platform::Platform;
use coracle_image_format::reference::is_digest;
use coracle_image_format::saved::{ImageRequest, Inventory, SavedImage, SavedLayer, StoreIdentity};
use coracle_image_format::tar_reader::invalid;
use coracle_image_format::{Hasher, ImageError, ImageResult};
use futures::Stream;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::pack::pack;
use super::share::Meter;
use super::store::{NewImage, failed, find};
use super::{Image, ImageStore, PullPolicy, blocking, unpack};

/// The file in the store that holds its [`StoreIdentity::id`].
const ID_FILE: &str = "id";
/// The bytes of a layer that are sent at once.
const CHUNK: usize = 64 << 10;
/// How long a server may send nothing. It reads a whole piece from the destination before it passes that on.
const READ_TIMEOUT: Duration = Duration::from_secs(300);

type Open<'a> = &'a dyn Fn(&SavedLayer) -> io::Result<Box<dyn Read + Send>>;

/// The images of a store, as backups see them.
pub struct SavedImages {
    store: Arc<ImageStore>,
    /// By the layer's ID in the store. It is not persisted, because another release may compress differently.
    packed: Mutex<HashMap<String, SavedLayer>>,
    /// All servers request the same images at the same time, and only one request reads their layers.
    measuring: Arc<tokio::sync::Mutex<()>>,
    /// All pods request the same images at the same time, and only one request transfers their layers.
    restoring: Arc<tokio::sync::Mutex<()>>,
}

impl SavedImages {
    pub(crate) fn new(store: Arc<ImageStore>) -> Self {
        Self { store, packed: Mutex::default(), measuring: Arc::default(), restoring: Arc::default() }
    }

    /// The ID is empty until the first [`SavedImages::inventory`].
    #[must_use]
    pub fn identity(&self) -> StoreIdentity {
        let id = fs::read_to_string(self.store.folder.join(ID_FILE)).unwrap_or_default();
        StoreIdentity { id, architecture: architecture().to_owned() }
    }

    /// The names of all images except the built-in one.
    ///
    /// # Errors
    /// The store cannot be read or written.
    pub async fn inventory(self: Arc<Self>) -> ImageResult<Inventory> {
        blocking(&self.store.clone(), move |store| {
            // The lock of the index makes concurrent calls agree on the ID.
            store.change(|index| {
                if self.identity().id.is_empty() {
                    let id = format!("{:016x}", rand::random::<u64>());
                    files::write_durably(&store.folder.join(ID_FILE), id.as_bytes(), 0o600)
                        .map_err(|source| failed("write the ID of the image store".to_owned(), source))?;
                }
                let mut inventory = Inventory { store: self.identity(), ..Inventory::default() };
                for stored in index.images.values().filter(|stored| !stored.image.pinned) {
                    let names = if stored.access.is_none() { &mut inventory.imported } else { &mut inventory.pulled };
                    names.extend(stored.image.names().chain([&stored.image.id]).cloned());
                }
                Ok(inventory)
            })
        })
        .await
    }

    /// Describes an image that every pod may use. The first call reads all its layers, and continues if it is dropped.
    ///
    /// # Errors
    /// There is no such image, or a layer cannot be read.
    pub async fn describe(self: Arc<Self>, name: String) -> ImageResult<SavedImage> {
        let turn = self.measuring.clone().lock_owned().await;
        blocking(&self.store.clone(), move |store| {
            let _turn = turn;
            let missing = || ImageError::NotFound(name.clone());
            let image = store.resolve(&name, PullPolicy::IfNotPresent, &[])?.ok_or_else(missing)?;
            let stored = store.read(|index| index.images.get(&image.id).cloned())?.ok_or_else(missing)?;
            // The other names of a pulled image may have needed credentials.
            let names = image.names().filter(|other| stored.access.is_none() || **other == name).cloned().collect();
            let layers = stored.layers.iter().map(|layer| self.measure(layer)).collect::<ImageResult<_>>()?;
            self.packed.lock().retain(|layer, _| store.has_layer(layer));
            Ok(SavedImage { id: image.id, names, config: image.config, layers })
        })
        .await
    }

    fn measure(&self, id: &str) -> ImageResult<SavedLayer> {
        if let Some(known) = self.packed.lock().get(id) {
            return Ok(known.clone());
        }
        let mut measure = Measure::default();
        pack(&self.store.layer_path(id), &mut measure).map_err(|source| failed(format!("pack layer {id}"), source))?;
        let layer = SavedLayer { digest: measure.hash.digest(), size: measure.size };
        self.packed.lock().insert(id.to_owned(), layer.clone());
        Ok(layer)
    }

    /// The content of a layer that [`SavedImages::describe`] has listed.
    pub fn layer(&self, digest: &str) -> Option<impl Stream<Item = io::Result<Bytes>> + Send + Sync + use<>> {
        let id = self.packed.lock().iter().find(|(_, layer)| layer.digest == digest)?.0.clone();
        let path = self.store.layer_path(&id);
        let (sender, mut receiver) = mpsc::channel(2);
        coracle_tasks::spawn_blocking(move || {
            let packed = pack(&path, &mut BufWriter::with_capacity(CHUNK, Chunks(sender.clone())));
            if let Err(error) = packed {
                // The receiver may be gone.
                let _ = sender.blocking_send(Err(error));
            }
        });
        Some(futures::stream::poll_fn(move |context| receiver.poll_recv(context)))
    }

    /// Imports an image that a server has offered in response to `request`. It continues if it is dropped.
    ///
    /// # Errors
    /// A transfer fails, or a layer does not fit. The next call keeps the layers that are complete.
    pub async fn restore(&self, client: Client, request: ImageRequest, image: SavedImage) -> ImageResult<Image> {
        let turn = self.restoring.clone().lock_owned().await;
        let runtime = Handle::current();
        blocking(&self.store, move |store| {
            let _turn = turn;
            store.restore(&image, &|layer| {
                let request = ImageRequest { layer: Some(layer.digest.clone()), ..request.clone() };
                let body = runtime.block_on(download(&client, &request))?;
                Ok(Box::new(Download { runtime: runtime.clone(), body, unread: Bytes::new() }))
            })
        })
        .await
    }
}

impl ImageStore {
    fn restore(&self, image: &SavedImage, open: Open<'_>) -> ImageResult<Image> {
        let diff_ids = image.layers.iter().map(|layer| self.restore_layer(layer, open)).collect::<ImageResult<_>>()?;
        // What the node has under a name is newer than the backup.
        let free: Vec<&String> =
            self.read(|index| image.names.iter().filter(|name| find(index, name).is_none()).collect())?;
        let (digests, names) = free.into_iter().cloned().partition(|name| name.contains('@'));
        let new = NewImage {
            id: image.id.clone(),
            names,
            digests,
            parsed: ParsedConfig { platform: Platform::default(), diff_ids, config: image.config.clone() },
            pinned: false,
            keeper: None,
            pulled: None,
            namespace: None,
        };
        self.insert(new)?
            .ok_or_else(|| ImageError::Damaged { what: image.id.clone(), why: "a layer is missing".to_owned() })
    }

    /// Returns the layer's ID in the store. The server has verified its digest, and gzip's checksum shows that it is complete.
    fn restore_layer(&self, layer: &SavedLayer, open: Open<'_>) -> ImageResult<String> {
        let io_error = |source| failed(format!("restore layer {}", layer.digest), source);
        if !is_digest(&layer.digest) {
            return Err(io_error(invalid("it is not named by a sha256 digest")));
        }
        let id = layer.digest.replace("sha256:", "saved-");
        if self.claim_layer(&id)?.is_none() {
            let mut tar = open(layer).and_then(|packed| Compression::Gzip.decoder(packed)).map_err(io_error)?;
            self.create_layer(&id, Meter::default(), |folder, meter| {
                let size = unpack::unpack_metered(&mut tar, folder, meter).map_err(io_error)?;
                drain(&mut tar).map(|()| size).map_err(io_error)
            })?;
        }
        Ok(id)
    }
}

async fn download(client: &Client, request: &ImageRequest) -> io::Result<Body> {
    let request = http::Request::post(routes::KUBELET_SAVED_IMAGE.path).body(Body::full(serde_json::to_vec(request)?));
    let response = tokio::time::timeout(READ_TIMEOUT, client.open(request.map_err(io::Error::other)?)).await?;
    Ok(response.map_err(io::Error::other)?.into_body())
}

/// A response, for a thread that may block.
struct Download {
    runtime: Handle,
    body: Body,
    unread: Bytes,
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() {
            let next = async { tokio::time::timeout(READ_TIMEOUT, self.body.frame()).await };
            let Some(frame) = self.runtime.block_on(next)? else { return Ok(0) };
            self.unread = frame.map_err(io::Error::other)?.into_data().unwrap_or_default();
        }
        (&mut self.unread).reader().read(buffer)
    }
}

#[derive(Default)]
struct Measure {
    hash: Hasher,
    size: u64,
}

impl Write for Measure {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.size += bytes.len() as u64;
        self.hash.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Chunks(mpsc::Sender<io::Result<Bytes>>);

impl Write for Chunks {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.blocking_send(Ok(Bytes::copy_from_slice(bytes))).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
#[path = "saved_tests.rs"]
mod tests;
