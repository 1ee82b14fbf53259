//! What volumes need from the node, and the blocking half of their work.
//!
//! Work on the volumes of one pod never runs twice at once, and always to its end: a caller that gives up (the pod is
//! deleted while it starts) leaves it running, and whoever comes next waits for it. So nothing is written into a folder while
//! it is being removed.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use coracle_apimachinery::client::Client;
use coracle_common::dns::resolve::Resolver;
use coracle_common::pod::containers;
use coracle_host::contact::Contact;
use coracle_host::field_ref::NodeFacts;
use coracle_host::key_generation::KeyGeneration;
use coracle_host::secret_file::Seal;
use coracle_images::ImageStore;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::RwLock;

use super::clones::Clones;
use super::csi::{self, Csi};
use super::deleted::DeletedVolumes;
use super::dra::Dra;
use super::image::ImageVolume;
use super::pauses::Pauses;
use super::record::{self, Record};
use super::{Mounted, Usage, VolumeError, pod_volumes, views};
use crate::memory_share::MemoryShares;
use crate::reads::{self, Reads};

/// How long an eviction waits for copies to be removed.
const DISCARD_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(30);

/// One lock per pod, for as long as somebody holds or awaits it.
type Locks = parking_lot::Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>;

/// What volumes need from the node. Clones are one.
#[derive(Clone)]
pub struct VolumeHost {
    /// The API.
    pub api: Client,
    /// `DATA/agent/pods`.
    pub pods_dir: PathBuf,
    /// `DATA/agent/node.secret`. It is not beside `pods_dir` if a link leads there.
    pub(crate) node_secret: PathBuf,
    /// Folder in memory for what must not reach a disk, one folder per pod below it.
    pub memory_dir: PathBuf,
    /// `DATA/storage`: the data of the storage class `local-path`.
    pub storage_dir: PathBuf,
    /// Facts for downward API files.
    pub node: Arc<RwLock<NodeFacts>>,
    /// Says which tokens were signed with a key that is being replaced.
    pub keys: KeyGeneration,
    /// Finds the servers of network file systems.
    pub resolver: Resolver,
    /// CSI drivers and their volumes.
    pub csi: Arc<Csi>,
    /// DRA drivers and the claims that they have prepared.
    pub dra: Arc<Dra>,
    /// Layers of image volumes; none in tests without a store.
    images: Option<Arc<ImageStore>>,
    /// Pauses of pods for copies of their volumes.
    pub pauses: Pauses,
    /// The data of deleted `local-path` volumes.
    pub deleted: Arc<DeletedVolumes>,
    pub(crate) clones: Clones,
    pub(crate) workspaces: crate::workspace::Workspaces,
    pub(crate) has_views: bool,
    pub(crate) selinux: bool,
    locks: Arc<Locks>,
    pub(crate) pod_keys: Arc<crate::certificates::Keys>,
    pub(crate) memory_shares: MemoryShares,
    /// See [`VolumeOptions::memory_share`].
    pub(crate) memory_share: Option<usize>,
    /// See [`VolumeOptions::seal`].
    seal: Option<Arc<dyn Seal>>,
    /// Whether the node is alone.
    pub contact: Contact,
}

/// The settings of the node that concern volumes.
pub struct VolumeOptions {
    /// Holds one folder for each pod.
    pub pods_dir: PathBuf,
    /// Holds the volumes of the storage class `local-path`.
    pub storage_dir: PathBuf,
    /// The folder below which CSI drivers register.
    pub kubelet_root: PathBuf,
    /// Names the servers that resolve the hosts of network volumes.
    pub resolv_conf: PathBuf,
    /// Bytes of each namespace's [`crate::memory_share`], in place of the default.
    pub memory_share: Option<usize>,
    /// `--selinux`.
    pub selinux: bool,
    /// Encrypts the copies of Secrets on disk.
    pub seal: Option<Arc<dyn Seal>>,
    /// Whether the node is alone.
    pub contact: Contact,
}

impl VolumeHost {
    /// `run_dir` is the instance's folder in memory. Folders are made when needed.
    pub fn new(
        api: Client,
        options: VolumeOptions,
        run_dir: &Path,
        node: Arc<RwLock<NodeFacts>>,
        keys: KeyGeneration,
    ) -> Self {
        let deleted = Arc::new(DeletedVolumes::load(&options.pods_dir.with_file_name("")));
        let node_secret = options.pods_dir.with_file_name("node.secret");
        // As the mount table spells them.
        let real = |path: PathBuf| std::fs::canonicalize(&path).unwrap_or(path);
        let pods_dir = real(options.pods_dir);
        let memory_dir = real(run_dir.to_owned()).join("volumes");
        if options.seal.is_some() {
            reads::move_secrets(&pods_dir, &memory_dir);
        }
        Self {
            api,
            csi: Arc::new(Csi::load(options.kubelet_root, pods_dir.clone(), memory_dir.clone())),
            dra: Arc::new(Dra::load(&pods_dir)),
            pods_dir,
            node_secret,
            memory_dir,
            seal: options.seal,
            selinux: options.selinux,
            contact: options.contact,
            storage_dir: options.storage_dir,
            node,
            keys,
            resolver: Resolver::new(options.resolv_conf),
            images: None,
            pauses: Pauses::default(),
            deleted,
            clones: Clones::default(),
            workspaces: Default::default(),
            has_views: false,
            locks: Arc::default(),
            pod_keys: Arc::default(),
            memory_shares: MemoryShares::default(),
            memory_share: options.memory_share,
        }
    }

    /// With image volumes.
    pub fn with_images(self, store: Arc<ImageStore>) -> Self {
        Self { images: Some(store), ..self }
    }

    /// With bind mounts of the volumes in the kubelet's root folder.
    pub fn with_views(self) -> Self {
        Self { has_views: true, ..self }
    }

    /// Whether a pod has no folder there, as one that an earlier release started. A refresh of its volumes creates it.
    pub fn lacks_views(&self, uid: &str) -> bool {
        self.has_views && !self.pods_dir.join(uid).join(views::LINK).exists()
    }

    /// An image volume at `path`. Its layers stay until [`VolumeHost::tear_down`].
    pub(crate) fn hold_image(&self, uid: &str, name: &str, id: &str, path: PathBuf) -> Result<Record, VolumeError> {
        let Some(store) = &self.images else { return Err(VolumeError::Unsupported("an image volume".to_owned())) };
        let layers = store.hold(id, &holder(uid, name)).map_err(|error| VolumeError::Invalid(error.to_string()))?;
        Ok(Record::Image(ImageVolume::new(path, store.layers_folder(), layers)))
    }

    /// The API as a pod reads it.
    pub fn reads(&self, pod: &Pod) -> Reads {
        let below = |root: &Path| root.join(containers::uid(pod)).join(reads::FOLDER);
        let in_memory = self.seal.is_some().then(|| below(&self.memory_dir));
        Reads::new(self.api.clone(), below(&self.pods_dir))
            .with_secrets_in(in_memory)
            .on_node(self.seal.clone(), self.contact.clone())
    }

    /// The API for what the pods of a namespace share.
    pub fn shared_reads(&self) -> Reads {
        Reads::new(self.api.clone(), self.pods_dir.with_file_name("objects"))
            .on_node(self.seal.clone(), self.contact.clone())
    }

    /// Writes the record of a pod's volume and makes the volume.
    ///
    /// # Errors
    /// When it cannot be made; the record stays for [`VolumeHost::tear_down`].
    pub async fn set_up(&self, uid: &str, name: &str, record: Record) -> Result<Mounted, VolumeError> {
        let (pod_dir, name) = (self.pods_dir.join(uid), name.to_owned());
        self.exclusively(uid, move || pod_volumes::set_up(&pod_dir, &name, &record)).await
    }

    /// Takes all volumes of a pod away, whoever made them. Does nothing when there are none.
    ///
    /// # Errors
    /// When something stays; try again later.
    pub async fn tear_down(&self, uid: &str) -> Result<(), VolumeError> {
        Box::pin(csi::tear_down(self, uid)).await?;
        let (host, pod) = (self.clone(), uid.to_owned());
        self.exclusively(uid, move || host.tear_down_now(&pod)).await
    }

    fn tear_down_now(&self, uid: &str) -> Result<(), VolumeError> {
        pod_volumes::tear_down(&self.pods_dir, &self.memory_dir, uid)?;
        if let Some(store) = &self.images {
            store.release_all(&holder(uid, ""));
        }
        Ok(())
    }

    /// How much the chosen volumes of a pod hold, by name; without those that cannot be measured now.
    pub async fn usage(&self, uid: &str, chosen: impl Fn(&str) -> bool + Send + 'static) -> Vec<(String, Usage)> {
        // A network file system whose server has died holds one such call, not all of them, and not the end of the pod.
        let name = format!("usage of {uid}");
        if self.lock(&name).try_lock().is_err() {
            return Vec::new();
        }
        let pod_dir = self.pods_dir.join(uid);
        let work = move || {
            let records = record::load(&pod_dir).into_iter().filter(|(name, _)| !views::is_view(name) && chosen(name));
            Ok(records.filter_map(|(name, record)| Some((name, record.volume().usage().ok()?))).collect())
        };
        self.exclusively(&name, work).await.unwrap_or_default()
    }

    /// Frees the room of unfinished copies of volumes, so that none causes an eviction.
    pub async fn discard_copies(&self) {
        let deadline = std::time::Instant::now() + DISCARD_TIMEOUT;
        while (self.workspaces.discard() | self.clones.discard()) && std::time::Instant::now() < deadline {
            tokio::time::sleep(DISCARD_TIMEOUT / 300).await;
        }
    }

    /// The lock of a pod, or of whatever else has this name.
    pub fn lock(&self, uid: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.locks.lock();
        if let Some(lock) = locks.get(uid).and_then(Weak::upgrade) {
            return lock;
        }
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = Arc::default();
        locks.insert(uid.to_owned(), Arc::downgrade(&lock));
        lock
    }

    /// Blocking work on what has this name: the uid of a pod, or the folder of a claim.
    pub(crate) async fn exclusively<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce() -> Result<T, VolumeError> + Send + 'static,
    ) -> Result<T, VolumeError> {
        let guard = self.lock(name).lock_owned().await;
        let span = tracing::Span::current();
        let work = coracle_tasks::spawn_blocking(move || {
            // Held by the work itself: it goes on when the caller does not wait for it any more.
            let _guard = guard;
            span.in_scope(work)
        });
        work.await.unwrap_or_else(|error| Err(VolumeError::io("run", PathBuf::new())(std::io::Error::other(error))))
    }
}

/// Has the image store keep the layers of image volumes that an agent before this one has made for the pods in `pods_dir`.
pub fn keep_layers(pods_dir: &Path, store: &ImageStore) {
    for (uid, name, record) in record::load_all(pods_dir) {
        if let Record::Image(volume) = record {
            store.hold_layers(&holder(&uid, &name), &volume.held());
        }
    }
}

/// The name under which the image store keeps the layers of a volume. Containers have other names there.
fn holder(uid: &str, volume: &str) -> String {
    format!("volume/{uid}/{volume}")
}
