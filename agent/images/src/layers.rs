//! Unpacked layers: who needs them, and when they go.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use coracle_apimachinery::ordering::Gather;
use coracle_host::tree;
use coracle_image_format::bounds::drain;
use coracle_image_format::{Hasher, ImageError, ImageResult};
use nix::fcntl::{Flock, FlockArg};

use super::read_ahead::read_ahead;
use super::share::{Charge, Meter};
use super::store::{Index, failed, find};
use super::{ImageStore, unpack};

/// How long the layers and blobs of a pull that was given up are kept for the next attempt.
const UNFINISHED_PULL_TTL: Duration = Duration::from_secs(24 * 3600);

/// A folder in `ingest` that nobody has locked by then belongs to nobody.
const LOCK_GRACE_PERIOD: Duration = Duration::from_secs(60);

impl ImageStore {
    /// After a crash: drops what a power cut may have damaged, images whose layers are gone, and folders that nobody knows.
    pub(crate) fn recover(&self) -> ImageResult<()> {
        let boot = boot_id();
        let unknown = self.change(|index| {
            let used = used(index);
            index.layers.retain(|layer, _| {
                let whole = used.contains(layer) || index.claimed.get(layer).is_none_or(|claimed| *claimed == boot);
                whole && self.layer_path(layer).is_dir()
            });
            let layers = &index.layers;
            index.claimed.retain(|layer, claimed| *claimed == boot && layers.contains_key(layer));
            index.images.retain(|id, stored| {
                if stored.folder_layer.take_if(|layer| !layers.contains_key(layer)).is_some() {
                    stored.folders_checked = false;
                }
                let whole = stored.layers.iter().all(|layer| layers.contains_key(layer));
                if !whole {
                    tracing::warn!(image = %id, "removing an image with a missing layer");
                }
                whole
            });
            // Others place layers under the same lock.
            let known: BTreeSet<String> = layers.keys().map(|layer| short(layer)).gather();
            let entries = fs::read_dir(self.folder.join("layers")).into_iter().flatten().flatten();
            let unknown = entries.filter(|entry| !known.contains(&*entry.file_name().to_string_lossy()));
            Ok(unknown.filter_map(|entry| self.discard(&entry.path())).collect::<Vec<_>>())
        })?;
        remove_all(unknown);
        Ok(())
    }

    /// Size of a layer that is there. It stays until an image with it is inserted, or for a day.
    pub(crate) fn claim_layer(&self, diff_id: &str) -> ImageResult<Option<u64>> {
        self.change(|index| {
            let size = index.layers.get(diff_id).copied().filter(|_| self.layer_path(diff_id).is_dir());
            if size.is_some() && !index.claimed.contains_key(diff_id) {
                index.claimed.insert(diff_id.to_owned(), boot_id());
            }
            Ok(size)
        })
    }

    /// Unpacks and claims a layer whose uncompressed tar is `stream`. `from` names its origin in errors.
    pub(crate) fn unpack_layer(
        &self,
        diff_id: &str,
        stream: Box<dyn Read + Send>,
        from: &str,
        meter: Meter<'_>,
    ) -> ImageResult<u64> {
        let damaged = |why: String| ImageError::Damaged { what: from.to_owned(), why };
        let unpack = |stream| {
            self.create_layer(diff_id, meter, |folder, meter| {
                let mut hashed = Hashed { inner: stream, hash: Hasher::new() };
                let size =
                    unpack::unpack_metered(&mut hashed, folder, meter).map_err(|error| match error.raw_os_error() {
                        Some(_) => failed(format!("unpack layer {diff_id}"), error),
                        None => damaged(format!("failed to unpack layer {diff_id}: {error}")),
                    })?;
                drain(&mut hashed).map_err(|error| damaged(format!("layer {diff_id}: {error}")))?;
                let found = hashed.hash.digest();
                if found != diff_id {
                    return Err(damaged(format!("layer {diff_id} does not match its digest: got {found}")));
                }
                Ok(size)
            })
        };
        read_ahead(stream, unpack).map_err(|source| failed(format!("start a thread for layer {diff_id}"), source))?
    }

    /// Creates and claims a layer. `fill` writes it into an empty folder and returns its size.
    pub(crate) fn create_layer(
        &self,
        id: &str,
        mut meter: Meter<'_>,
        fill: impl FnOnce(&std::path::Path, &mut Meter<'_>) -> ImageResult<u64>,
    ) -> ImageResult<u64> {
        let work = self.folder.join("ingest").join(format!("{:016x}", rand::random::<u64>()));
        let result = (|| {
            let io_error = |source| failed(format!("create {}", work.display()), source);
            fs::create_dir(&work).map_err(io_error)?;
            // The root of an image volume, whatever the umask.
            fs::set_permissions(&work, Permissions::from_mode(0o755)).map_err(io_error)?;
            // While it is held nobody takes the folder for a left-over.
            let _lock = Flock::lock(File::open(&work).map_err(io_error)?, FlockArg::LockExclusive)
                .map_err(|(_, errno)| io_error(errno.into()))?;
            let size = fill(&work, &mut meter)?;
            let charge = meter.finish().map_err(|source| failed(format!("store layer {id}"), source))?;
            self.place(id, &work, size, charge)
        })();
        // Gone already when it was placed.
        let _ = tree::remove(&work);
        result
    }

    /// Gives an unpacked layer its name, unless somebody else was faster.
    fn place(&self, diff_id: &str, work: &std::path::Path, size: u64, charge: Option<Charge>) -> ImageResult<u64> {
        let target = self.layer_path(diff_id);
        let old = self.change(|index| {
            index.claimed.entry(diff_id.to_owned()).or_insert_with(boot_id);
            if index.layers.contains_key(diff_id) && target.is_dir() {
                return Ok(None);
            }
            let old = self.discard(&target);
            fs::rename(work, &target).map_err(|source| failed(format!("move layer {diff_id}"), source))?;
            index.layers.insert(diff_id.to_owned(), size);
            index.charges.extend(charge.map(|charge| (diff_id.to_owned(), charge)));
            Ok(old)
        })?;
        remove_all(old);
        Ok(size)
    }

    /// Makes sure that layers which no image has yet survive a power cut.
    pub(crate) fn write_back(&self, layers: &[String]) -> ImageResult<()> {
        let fresh = self.read(|index| {
            let used = used(index);
            layers.iter().any(|layer| !used.contains(layer))
        })?;
        if !fresh {
            return Ok(());
        }
        sync_filesystem(&self.folder).map_err(|source| failed("write the layers to disk".to_owned(), source))
    }

    /// Deletes the layers that neither an image, a pull nor a container uses. Only the agent knows the containers, which
    /// outlive it; other processes leave it to the next agent. Answers the bytes of what was deleted.
    ///
    /// # Errors
    /// When the index cannot be written.
    pub fn sweep(&self) -> ImageResult<u64> {
        self.sweep_abandoned(UNFINISHED_PULL_TTL)
    }

    /// The same, but gives up what unfinished pulls have not touched for this long. The next attempt transfers it again.
    pub(crate) fn sweep_abandoned(&self, age: Duration) -> ImageResult<u64> {
        if self.agent.is_none() {
            return Ok(0);
        }
        let held: BTreeSet<String> =
            self.held.lock().values().flat_map(|layers| layers.split(':').map(str::to_owned)).gather();
        let (doomed, mut freed) = self.change(|index| {
            index.claimed.retain(|layer, _| !is_older(&self.layer_path(layer), age));
            let used = used(index);
            let unused = |layer: &String| {
                !used.contains(layer) && !index.claimed.contains_key(layer) && !held.contains(&short(layer))
            };
            let unused: Vec<String> = index.layers.keys().filter(|layer| unused(layer)).cloned().collect();
            let (mut doomed, mut freed) = (Vec::new(), 0_u64);
            for layer in unused {
                freed = freed.saturating_add(index.layers.remove(&layer).unwrap_or(0));
                doomed.extend(self.discard(&self.layer_path(&layer)));
            }
            Ok((doomed, freed))
        })?;
        remove_all(doomed);
        // What a command line that was killed has left; an agent finds its own when it starts.
        for entry in fs::read_dir(self.folder.join("ingest")).into_iter().flatten().flatten() {
            let path = entry.path();
            let Some(folder) = File::open(&path).ok().filter(|_| is_older(&path, LOCK_GRACE_PERIOD)) else { continue };
            if let Ok(_free) = Flock::lock(folder, FlockArg::LockExclusiveNonblock) {
                remove_all([path]);
            }
        }
        for entry in fs::read_dir(self.folder.join("downloads")).into_iter().flatten().flatten() {
            let path = entry.path();
            let Some(file) = File::open(&path).ok().filter(|_| is_older(&path, age)) else { continue };
            // Whoever transfers it holds the lock.
            let size = file.metadata().map_or(0, |data| data.len());
            if let Ok(_free) = Flock::lock(file, FlockArg::LockExclusiveNonblock)
                && fs::remove_file(&path).is_ok()
            {
                freed = freed.saturating_add(size);
            }
        }
        Ok(freed)
    }

    /// Keeps the layers of an image for a container.
    ///
    /// # Errors
    /// When there is no such image.
    pub fn hold(&self, image: &str, container: &str) -> ImageResult<Vec<String>> {
        // The image still runs as it was stored.
        if let Err(error) = self.check_folders(image) {
            tracing::warn!(%error, image, "failed to restore the attributes of implied directories");
        }
        let layers: Vec<String> = self
            .read(|index| find(index, image).map(|stored| stored.all_layers().map(|layer| short(layer)).collect()))?
            .ok_or_else(|| ImageError::NotFound(image.to_owned()))?;
        self.held.lock().insert(container.to_owned(), layers.join(":"));
        Ok(layers)
    }

    /// Gives an image its folder layer if the index does not record whether it needs one.
    fn check_folders(&self, image: &str) -> ImageResult<()> {
        let unchecked = self.read(|index| find(index, image).filter(|stored| !stored.folders_checked).cloned())?;
        let Some(unchecked) = unchecked else { return Ok(()) };
        let folder_layer = self.folder_layer(&unchecked.layers, None)?;
        self.write_back(folder_layer.as_slice())?;
        self.change(|index| {
            if let Some(layer) = &folder_layer {
                index.claimed.remove(layer);
            }
            if let Some(stored) = index.images.get_mut(&unchecked.image.id) {
                (stored.folder_layer, stored.folders_checked) = (folder_layer, true);
            }
            Ok(())
        })
    }

    /// Keeps the layers of a container that is found running, see [`ImageStore::held_by`].
    pub fn hold_layers(&self, container: &str, layers: &str) {
        self.held.lock().insert(container.to_owned(), layers.to_owned());
    }

    /// What [`ImageStore::hold_layers`] needs after a restart.
    pub fn held_by(&self, container: &str) -> Option<String> {
        self.held.lock().get(container).cloned()
    }

    /// The container is gone.
    pub fn release(&self, container: &str) {
        self.held.lock().remove(container);
    }

    /// All whose names begin so are gone.
    pub fn release_all(&self, prefix: &str) {
        self.held.lock().retain(|container, _| !container.starts_with(prefix));
    }

    /// Where the layers lie that [`ImageStore::hold`] names.
    pub fn layers_folder(&self) -> PathBuf {
        self.folder.join("layers")
    }

    pub(crate) fn layer_path(&self, diff_id: &str) -> PathBuf {
        self.layers_folder().join(short(diff_id))
    }

    /// Takes a layer's name away at once; deleting its files may take long. `None` when there is nothing.
    fn discard(&self, path: &std::path::Path) -> Option<PathBuf> {
        let trash = self.folder.join("ingest").join(format!("trash-{:016x}", rand::random::<u64>()));
        fs::rename(path, &trash).is_ok().then_some(trash)
    }
}

fn remove_all(paths: impl IntoIterator<Item = PathBuf>) {
    for path in paths {
        if let Err(error) = tree::remove(&path) {
            tracing::warn!(%error, path = %path.display(), "failed to remove the files of a layer");
        }
    }
}

fn used(index: &Index) -> BTreeSet<String> {
    index.images.values().flat_map(|stored| stored.all_layers().cloned()).gather()
}

pub(crate) fn short(diff_id: &str) -> String {
    diff_id.trim_start_matches("sha256:").chars().take(32).collect()
}

/// Since it was last written or named.
fn is_older(path: &std::path::Path, age: Duration) -> bool {
    let changed =
        fs::metadata(path).map(|data| SystemTime::UNIX_EPOCH + Duration::from_secs(data.ctime().max(0) as u64));
    changed.is_ok_and(|changed| changed.elapsed().is_ok_and(|passed| passed >= age))
}

fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

fn sync_filesystem(folder: &std::path::Path) -> io::Result<()> {
    let folder = File::open(folder)?;
    // SAFETY: syncfs(2) on an open descriptor.
    if unsafe { libc::syncfs(folder.as_raw_fd()) } < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

struct Hashed<R> {
    inner: R,
    hash: Hasher,
}

impl<R: Read> Read for Hashed<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.inner.read(buffer)?;
        self.hash.update(&buffer[..length]);
        Ok(length)
    }
}
