//! The images on this node: configurations and unpacked layers by digest, names in one index file.
//!
//! ```text
//! images-store/index.json      names, configurations, layers; replaced by rename, with a second copy
//!              layers/<hex>/   one unpacked layer each (name: first 32 digits of its diff id)
//!              layers/folders-<hex>/  folders that inherit their attributes, see `folder_layer`
//!              downloads/<hex> blobs on their way from a registry, by their digest; continued after a crash
//!              ingest/         what is being unpacked; emptied when nobody else has the store open
//!              lock            held while the index is read and written: several processes may use the store
//!              users.lock      shared by all who have the store open
//!              agent.lock      held by the agent, which alone knows what running containers need
//! ```
//! A layer is complete when its folder has its final name; an image is in the index only after its layers are on disk.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use coracle_apimachinery::mirror;
use coracle_apimachinery::ordering::Gather;
use coracle_common::pull_failure::PullFailure;
use coracle_common::{cluster_images, files};
use coracle_host::tree;
use coracle_image_format::config::ParsedConfig;
use coracle_image_format::reference::{is_digest, is_identifier};
use coracle_image_format::{BUILTIN_PREFIX, ImageError, ImageResult, Reference};
use nix::fcntl::{Flock, FlockArg};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::access::{Access, PullCredentials};
use super::proof::Proofs;
use super::share::{Charge, Meter, Shortage};
use super::{Image, PullPolicy};

/// The store's place in the data directory.
pub const FOLDER: &str = "agent/store";

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Stored {
    pub(crate) image: Image,
    /// Diff ids, lowest first.
    pub(crate) layers: Vec<String>,
    /// Id of the layer that is mounted on top of them to give implied folders their attributes, if one is needed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) folder_layer: Option<String>,
    /// Whether `folder_layer` has been determined. If not, the image's next use does that.
    pub(crate) folders_checked: bool,
    /// Who may use it, by repository. `None`: no pod pulled it, it is for all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) access: Option<BTreeMap<String, Access>>,
    /// The file in the images folder that brought it. It stays as long as that is there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) keeper: Option<PathBuf>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Index {
    pub(crate) images: BTreeMap<String, Stored>,
    /// Bytes of each unpacked layer by diff id.
    pub(crate) layers: BTreeMap<String, u64>,
    /// Layers that an import or a pull is about to use, with the boot in which they were unpacked: a power cut may have taken
    /// what was not yet written to disk.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) claimed: BTreeMap<String, String>,
    /// Of the layers and images that pods have pulled, by id.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) charges: BTreeMap<String, Charge>,
    /// By diff id. A release that does not check proofs drops them when it changes the index.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) proofs: BTreeMap<String, Proofs>,
}

/// An image whose layers are in the store.
pub(crate) struct NewImage {
    /// Digest of its configuration.
    pub(crate) id: String,
    pub(crate) names: Vec<String>,
    pub(crate) digests: Vec<String>,
    pub(crate) parsed: ParsedConfig,
    pub(crate) pinned: bool,
    /// The file in the images folder that brings it.
    pub(crate) keeper: Option<PathBuf>,
    /// The repository that a pod pulled it from, and with which credentials.
    pub(crate) pulled: Option<(String, Option<PullCredentials>)>,
    /// The namespace of that pod.
    pub(crate) namespace: Option<String>,
}

/// The store. Its calls block; [`super::Images`] is the asynchronous face.
pub struct ImageStore {
    pub(crate) folder: PathBuf,
    /// The index as last read, with the inode and time it was read from.
    index: Mutex<(Index, (u64, i64))>,
    /// Which layers each container uses.
    pub(crate) held: Mutex<HashMap<String, String>>,
    /// Namespaces that have exceeded their share since their unused images were last removed.
    pub(crate) over_share: Mutex<HashMap<String, Shortage>>,
    /// Only one import unpacks at a time.
    pub(crate) importing: Mutex<()>,
    /// Whether this process runs the containers and may delete layers.
    pub(crate) agent: Option<Flock<File>>,
    /// See [`super::ImageOptions::extra_registries`].
    pub extra_registries: Vec<String>,
    _users: Flock<File>,
}

impl ImageStore {
    /// Opens the store in `folder`, made when missing. `agent` claims it for the process that runs containers.
    ///
    /// # Errors
    /// When another agent has it, or the file system refuses.
    pub fn open(folder: &Path, agent: bool) -> ImageResult<Self> {
        for part in ["layers", "ingest", "downloads"] {
            let path = folder.join(part);
            fs::create_dir_all(&path).map_err(|source| failed(format!("create {}", path.display()), source))?;
        }
        let locked = |what: &str, errno: nix::Error| failed(what.to_owned(), errno.into());
        let agent = match agent {
            true => Some(
                Flock::lock(open_lock(&folder.join("agent.lock"))?, FlockArg::LockExclusiveNonblock)
                    .map_err(|(_, errno)| locked("another agent is using the image store", errno))?,
            ),
            false => None,
        };
        let users = match Flock::lock(open_lock(&folder.join("users.lock"))?, FlockArg::LockExclusiveNonblock) {
            Ok(alone) => {
                // After a crash.
                for entry in fs::read_dir(folder.join("ingest")).into_iter().flatten().flatten() {
                    let _ = tree::remove(&entry.path());
                }
                alone.relock(FlockArg::LockShared).map_err(|errno| locked("open the image store", errno))?;
                alone
            }
            Err((file, _)) => {
                Flock::lock(file, FlockArg::LockShared).map_err(|(_, errno)| locked("open the image store", errno))?
            }
        };
        let store = Self {
            folder: folder.to_owned(),
            index: Mutex::default(),
            held: Mutex::default(),
            over_share: Mutex::default(),
            importing: Mutex::default(),
            agent,
            extra_registries: Vec::new(),
            _users: users,
        };
        // Without its index every layer would be deleted, and imported images cannot be pulled again.
        store.lock_index().map(|_lock| mirror::repair(&folder.join("index.json"), mirror::is_json))?;
        if store.agent.is_some() {
            store.recover()?;
        }
        Ok(store)
    }

    /// All images.
    ///
    /// # Errors
    /// When the index cannot be read.
    pub fn list(&self) -> ImageResult<Vec<Image>> {
        self.read(|index| index.images.values().map(|stored| stored.image.clone()).collect())
    }

    /// Looks up a name, a digest reference, an id or the start of one.
    ///
    /// # Errors
    /// When the index cannot be read.
    pub fn find(&self, reference: &str) -> ImageResult<Option<Image>> {
        self.read(|index| find(index, reference).map(|stored| stored.image.clone()))
    }

    /// The image, if a pod with these credentials gets it without a pull; see [`super::Images::resolve`].
    ///
    /// # Errors
    /// When the name is wrong, or the policy forbids the pull that would be needed.
    pub fn resolve(
        &self,
        reference: &str,
        policy: PullPolicy,
        credentials: &[PullCredentials],
    ) -> ImageResult<Option<Image>> {
        let not_found = |why: &str| ImageError::Pull { image: reference.to_owned(), why: why.to_owned() };
        if is_identifier(reference) || is_digest(reference) {
            // Knowing the id of an image does not show that one could pull it.
            let found = self.read(|index| find(index, reference).filter(|stored| stored.is_for_all()).cloned())?;
            let found = found.map(|stored| Some(stored.image));
            return found.ok_or_else(|| not_found("no image on this node has this id"));
        }
        let name = Reference::parse(reference)?;
        if name.name.starts_with(BUILTIN_PREFIX) {
            let why = format!("{}; try coracle.local/hello", PullFailure::NotBuiltIn);
            return self.find(reference)?.map(Some).ok_or_else(|| not_found(&why));
        }
        if policy == PullPolicy::Always {
            return Ok(None);
        }
        let found = self.read(|index| {
            find(index, reference)
                .filter(|stored| stored.allows(&name.name, credentials))
                .map(|found| found.image.clone())
        })?;
        if found.is_none() && policy == PullPolicy::Never {
            // The same words whether it is missing or not for this pod, which must not learn the difference.
            return Err(ImageError::NeverPull { image: reference.to_owned() });
        }
        Ok(found)
    }

    /// Names an image whose layers have been claimed. `None` when one of them has gone meanwhile.
    pub(crate) fn insert(&self, new: NewImage) -> ImageResult<Option<Image>> {
        let diff_ids = &new.parsed.diff_ids;
        if !diff_ids.iter().all(|layer| self.layer_path(layer).is_dir()) {
            return Ok(None);
        }
        let mut meter = Meter::new(self, new.namespace.as_deref(), 0);
        meter.add_config(&new.parsed.config, diff_ids);
        let charge = meter.finish().map_err(|source| failed(format!("store image {}", new.id), source))?;
        let folder_layer = self.folder_layer(diff_ids, new.namespace.as_deref())?;
        let layers = &[diff_ids, folder_layer.as_slice()].concat();
        self.write_back(layers)?;
        self.change(|index| {
            let distinct: BTreeSet<&String> = layers.iter().gather();
            let size: Option<u64> = distinct.into_iter().map(|layer| index.layers.get(layer)).sum();
            let Some(size) = size else { return Ok(None) };
            for layer in layers {
                index.claimed.remove(layer);
            }
            let known = index.images.get(&new.id);
            if let Some(charge) = charge.filter(|_| known.is_none()) {
                index.charges.entry(new.id.clone()).or_insert(charge);
            }
            let access = new.pulled.as_ref().and_then(|(repository, used)| {
                // What the administrator has put here stays for all.
                let mut access = known.map_or_else(|| Some(BTreeMap::new()), |known| known.access.clone())?;
                record_pull(&mut access, repository.clone(), used.as_ref());
                Some(access)
            });
            let keeper = new.keeper.clone().or_else(|| known.and_then(|known| known.keeper.clone()));
            let image = Image {
                id: new.id.clone(),
                repo_tags: new.names.clone(),
                repo_digests: new.digests.clone(),
                size,
                pinned: new.pinned,
                config: new.parsed.config.clone(),
            };
            let stored =
                Stored { image, layers: diff_ids.clone(), folder_layer, folders_checked: true, access, keeper };
            Ok(Some(insert(index, stored)))
        })
    }

    /// Notes who may use an image that is there: everybody, or who pulled it from a repository with which credentials.
    pub(crate) fn grant(
        &self,
        id: &str,
        pulled: Option<(String, Option<PullCredentials>)>,
        keeper: Option<PathBuf>,
    ) -> ImageResult<Image> {
        self.change(|index| {
            let stored = index.images.get_mut(id).ok_or_else(|| ImageError::NotFound(id.to_owned()))?;
            match (pulled, &mut stored.access) {
                (Some((repository, used)), Some(access)) => record_pull(access, repository, used.as_ref()),
                _ => stored.access = None,
            }
            if keeper.is_some() {
                stored.keeper = keeper;
            }
            Ok(stored.image.clone())
        })
    }

    /// Removes a name, or by id the whole image. Answers the bytes that became free.
    ///
    /// # Errors
    /// When there is no such image, or it is part of the program.
    pub fn remove(&self, reference: &str) -> ImageResult<u64> {
        self.change(|index| {
            let id = find(index, reference)
                .map(|stored| stored.image.id.clone())
                .ok_or_else(|| ImageError::NotFound(reference.to_owned()))?;
            let Some(stored) = index.images.get_mut(&id) else { return Ok(()) };
            if stored.image.pinned {
                let why = "it is a built-in image".to_owned();
                return Err(ImageError::Damaged { what: format!("cannot remove {reference}"), why });
            }
            let name = Reference::parse(reference).ok().and_then(|name| name.digested().or_else(|| name.tagged()));
            let named = |list: &[String]| name.as_ref().is_some_and(|name| list.contains(name));
            if named(&stored.image.repo_tags) && stored.image.repo_tags.len() > 1 {
                stored.image.repo_tags.retain(|tag| Some(tag) != name.as_ref());
                return Ok(());
            }
            index.images.remove(&id);
            Ok(())
        })?;
        self.sweep()
    }

    pub(crate) fn read<T>(&self, work: impl FnOnce(&Index) -> T) -> ImageResult<T> {
        let mut index = self.index.lock();
        self.refresh(&mut index)?;
        Ok(work(&index.0))
    }

    /// Changes the index under the lock of all processes; nothing changes when `work` fails.
    pub(crate) fn change<T>(&self, work: impl FnOnce(&mut Index) -> ImageResult<T>) -> ImageResult<T> {
        let mut index = self.index.lock();
        let _lock = self.lock_index()?;
        self.refresh(&mut index)?;
        let before = serde_json::to_vec(&index.0).unwrap_or_default();
        let mut next = index.0.clone();
        let result = work(&mut next)?;
        next.drop_stale_charges();
        next.proofs.retain(|layer, _| next.layers.contains_key(layer));
        let after = serde_json::to_vec(&next).map_err(|error| failed("write the index".to_owned(), error.into()))?;
        if before != after {
            let path = self.folder.join("index.json");
            files::write_durably(&path, &after, 0o600)
                .map_err(|source| failed("write the image index".to_owned(), source))?;
            mirror::update(&path);
            *index = (next, stamp(&path));
        }
        Ok(result)
    }

    fn lock_index(&self) -> ImageResult<Flock<File>> {
        Flock::lock(open_lock(&self.folder.join("lock"))?, FlockArg::LockExclusive)
            .map_err(|(_, errno)| failed("lock the image store".to_owned(), errno.into()))
    }

    fn refresh(&self, index: &mut (Index, (u64, i64))) -> ImageResult<()> {
        let path = self.folder.join("index.json");
        let now = stamp(&path);
        if now == index.1 {
            return Ok(());
        }
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(source) => return Err(failed("read the image index".to_owned(), source)),
        };
        index.0 = serde_json::from_slice(&text).map_err(|error| ImageError::Damaged {
            what: path.display().to_string(),
            why: format!("{error}; move it away to start with an empty store"),
        })?;
        index.1 = now;
        Ok(())
    }
}

impl Stored {
    /// The layers to mount, lowest first.
    pub(crate) fn all_layers(&self) -> impl Iterator<Item = &String> {
        self.layers.iter().chain(&self.folder_layer)
    }

    pub(crate) fn is_for_all(&self) -> bool {
        self.access.as_ref().is_none_or(|access| access.values().any(|access| access.everyone))
    }

    /// Whether a pod with these credentials may use the image under this name.
    fn allows(&self, repository: &str, credentials: &[PullCredentials]) -> bool {
        match &self.access {
            None => true,
            Some(access) => access.get(repository).is_some_and(|access| access.allows(credentials)),
        }
    }
}

pub(crate) fn find<'a>(index: &'a Index, reference: &str) -> Option<&'a Stored> {
    let bare = reference.strip_prefix("sha256:").unwrap_or(reference);
    if bare.len() >= 12 && bare.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        let wanted = format!("sha256:{bare}");
        let mut fitting = index.images.range(wanted.clone()..).take_while(|(id, _)| id.starts_with(&wanted));
        if let (Some((_, stored)), None) = (fitting.next(), fitting.next()) {
            return Some(stored);
        }
    }
    let name = Reference::parse(reference).ok()?;
    if let Some(digest) = name.digested() {
        return index.images.values().find(|stored| stored.image.repo_digests.contains(&digest));
    }
    let tag = name.tagged()?;
    index.images.values().find(|stored| stored.image.repo_tags.contains(&tag))
}

/// A pushed image gets an entry that allows nobody, because only a server decides on it. Earlier releases read it the same way.
fn record_pull(access: &mut BTreeMap<String, Access>, repository: String, used: Option<&PullCredentials>) {
    let is_pushed = cluster_images::is_in_domain(&repository);
    let entry = access.entry(repository).or_default();
    if !is_pushed {
        entry.record(used);
    }
}

/// A name belongs to one image: the newest takes it.
pub(crate) fn insert(index: &mut Index, mut stored: Stored) -> Image {
    for other in index.images.values_mut() {
        other.image.repo_tags.retain(|tag| !stored.image.repo_tags.contains(tag));
        other.image.repo_digests.retain(|digest| !stored.image.repo_digests.contains(digest));
    }
    if let Some(known) = index.images.get(&stored.image.id) {
        let (tags, digests) = (&mut stored.image.repo_tags, &mut stored.image.repo_digests);
        for (list, old) in [(tags, &known.image.repo_tags), (digests, &known.image.repo_digests)] {
            for name in old {
                if !list.contains(name) {
                    list.push(name.clone());
                }
            }
        }
    }
    let image = stored.image.clone();
    index.images.insert(image.id.clone(), stored);
    image
}

fn stamp(path: &Path) -> (u64, i64) {
    fs::metadata(path).map_or((0, 0), |data| (data.ino(), data.mtime_nsec() ^ data.mtime().rotate_left(30)))
}

fn open_lock(path: &Path) -> ImageResult<File> {
    File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path)
        .map_err(|source| failed(format!("open {}", path.display()), source))
}

pub(crate) fn failed(what: String, source: io::Error) -> ImageError {
    ImageError::Io { what, source }
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
