//! From what the user names to a snapshot file that can be restored: download, decryption, and the check of the file type.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use coracle_auth::pki::{CLUSTER_KEY, ClusterKey};
use coracle_volume_types::Repository;

use super::destination::{Destination, IN_REPOSITORY, SCHEME};
use super::files::Files;
use super::folder::Folder;
use super::index::Kind;
use super::name::CopyName;
use super::options::PASSPHRASE;
use super::point::Point;
use super::seal::SealError;
use super::secret::Secret;
use super::storage::Storage;
use super::{Offsite, keys, newest, seal, upload};

/// Below the data directory; removed at every start.
const STAGING: &str = "server/staging";

/// A private directory for temporary snapshots, removed on drop.
pub struct Staging(Option<PathBuf>);

impl Staging {
    pub(super) fn new(data_dir: &Path) -> anyhow::Result<Staging> {
        let dir = data_dir.join(STAGING).join(format!("{:016x}", rand::random::<u64>()));
        coracle_common::files::private_folder(&dir).with_context(|| format!("create {}", dir.display()))?;
        Ok(Staging(Some(dir)))
    }

    pub(super) fn dir(&self) -> &Path {
        self.0.as_deref().unwrap_or(Path::new(""))
    }

    /// Leaves the files for the next start of the server.
    pub fn keep(mut self) {
        self.0 = None;
    }

    /// Removes what earlier runs have left.
    pub fn clear(data_dir: &Path) {
        drop(Staging(Some(data_dir.join(STAGING))));
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.0.as_ref().map(std::fs::remove_dir_all)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(%error, directory = %self.dir().display(), "failed to remove temporary snapshots");
        }
    }
}

/// A snapshot that is ready to be checked and restored.
pub struct Fetched {
    /// Its URL or path.
    pub origin: String,
    /// The plain snapshot.
    pub file: PathBuf,
    /// The text of the cluster key that was sealed with it.
    pub cluster_key: Option<String>,
    /// Holds the file, if it is temporary.
    pub staging: Option<Staging>,
    /// What has opened it, if it was sealed.
    pub secret: Option<Secret>,
    /// Its folder, and its name there.
    place: (Arc<dyn Storage>, String),
    offsite: Option<Box<Offsite>>,
}

impl Fetched {
    /// A local file that is not sealed.
    pub fn plain(file: &Path) -> Fetched {
        let (origin, (folder, name)) = (file.display().to_string(), split(file));
        let (file, place) = (file.to_owned(), (Arc::new(folder) as Arc<dyn Storage>, name));
        Fetched { origin, file, cluster_key: None, staging: None, secret: None, place, offsite: None }
    }

    /// The files that belong to it, without purged images. `None` if its folder has no index for it, or if it is not sealed and the key
    /// in `data_dir` does not open it.
    ///
    /// # Errors
    /// The snapshot or the index cannot be read.
    pub async fn point(&self, data_dir: &Path) -> anyhow::Result<Option<Point>> {
        let (file, carried, path) = (self.file.clone(), self.cluster_key.clone(), data_dir.join(CLUSTER_KEY));
        let scanned = coracle_tasks::spawn_blocking(move || {
            let key = match carried {
                Some(text) => Some(ClusterKey::parse(&file, &text)?),
                None => ClusterKey::load(&path)?,
            };
            let Some(key) = key else { return Ok(None) };
            anyhow::Ok(keys::scan(&file, &key)?.map(|scanned| Arc::new(scanned.keys)))
        });
        let Some(keys) = scanned.await?? else { return Ok(None) };
        let files = Files { storage: self.place.0.clone(), keys };
        let Some(mut index) = files.read_index(&self.place.1).await? else { return Ok(None) };
        if let Some(offsite) = &self.offsite {
            let purged = offsite.purged().await?;
            index.files.retain(|file| file.kind != Kind::Pushed || purged.binary_search(&file.name).is_err());
        }
        Ok(Some(Point { index, files }))
    }

    /// Gives a data directory the pushed images that it lacks, and returns what has failed.
    pub async fn restore_images(&self, data_dir: &Path) -> Vec<String> {
        match Box::pin(self.point(data_dir)).await {
            Ok(Some(point)) => upload::abridged(Box::pin(point.unpack(Kind::Pushed, data_dir)).await.failures),
            Ok(None) => Vec::new(),
            Err(error) => vec![format!("restore the pushed images: {error:#}")],
        }
    }

    /// The repository of volume backups beside it. Blocks.
    pub fn volume_repository(&self) -> Option<Repository> {
        let offsite = self.offsite.as_ref()?;
        let secret = self.secret.clone().or_else(|| offsite.secret().ok())?;
        match Destination::parse(&self.place.0.url("")).ok()? {
            Destination::Folder(path) => {
                let repository = Folder(path).repository();
                let folder = repository.to_str().filter(|_| repository.join("config").exists())?;
                offsite.repository_with(Some(folder), &secret).ok()
            }
            bucket => offsite.at(bucket).repository_with(None, &secret).ok(),
        }
    }
}

/// The folder of a file, and its name.
pub(super) fn split(file: &Path) -> (Folder, String) {
    let file = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
    let name = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
    (Folder(file.parent().unwrap_or(&file).to_owned()), name)
}

impl Offsite {
    /// Whether [`Offsite::fetch`] looks for `source` at a destination: a URL, a folder, or as in k3s the name of a snapshot that is no
    /// local file.
    fn is_remote(&self, source: &str) -> bool {
        if self.exists(source) {
            return Path::new(source).is_dir();
        }
        source.starts_with(SCHEME) || (self.is_enabled() && !source.contains('/'))
    }

    /// A relative path is not meant for the working directory of a server.
    fn exists(&self, source: &str) -> bool {
        (self.server.is_none() || source.starts_with('/')) && Path::new(source).exists()
    }

    fn at(&self, destination: Destination) -> Offsite {
        Offsite { flags: self.flags.clone().at(destination), ..self.clone() }
    }

    /// Provides a local file, an object, or the newest copy in a folder.
    ///
    /// # Errors
    /// It does not exist, is not a snapshot, or cannot be decrypted.
    pub async fn fetch(&self, source: &str, data_dir: &Path) -> anyhow::Result<Fetched> {
        // A share that hangs must do so here, and not on an async worker.
        let path = PathBuf::from(source);
        drop(coracle_tasks::spawn_blocking(move || path.metadata()).await);
        let mut fetched = Fetched { offsite: Some(Box::new(self.clone())), ..Fetched::plain(source.as_ref()) };
        if self.is_remote(source) {
            let (storage, name) = Box::pin(self.locate(source)).await?;
            let staging = Staging::new(data_dir)?;
            (fetched.origin, fetched.file) = (storage.url(&name), staging.dir().join("download"));
            storage.download(&name, &fetched.file).await?;
            (fetched.staging, fetched.place) = (Some(staging), (storage, name));
        } else if !self.exists(source) {
            bail!(
                "{source}: no such file; expected a snapshot file, a folder, a name from `coracle snapshot ls`, or s3://BUCKET/FOLDER/NAME"
            );
        }
        let origin = format!("open {}", fetched.origin);
        if is_sealed(&fetched.file).context(origin.clone())? {
            Box::pin(self.unseal(&mut fetched, data_dir)).await.context(origin)?;
        }
        Ok(fetched)
    }

    async fn unseal(&self, fetched: &mut Fetched, data_dir: &Path) -> anyhow::Result<()> {
        let (given, staging) = (self.given_secrets()?, Staging::new(data_dir)?);
        let (has_given, plain) = (!given.is_empty(), staging.dir().join("snapshot"));
        let mut opened = open_with(given, &fetched.file, &plain).await?;
        if opened.is_none() {
            let known = self.known_tokens(fetched.place.0.as_ref(), &fetched.place.1, data_dir).await;
            opened = open_with(known, &fetched.file, &plain).await?;
        }
        let (secret, cluster_key) = match opened {
            Some(opened) => opened,
            None if has_given => bail!(SealError::WrongPassphrase),
            None => bail!(
                "it is sealed; pass --passphrase-file FILE or set {PASSPHRASE}, with the passphrase or, if the cluster had \
                 none, with its server token"
            ),
        };
        (fetched.secret, fetched.cluster_key) = (Some(secret), Some(cluster_key));
        (fetched.file, fetched.staging) = (plain, Some(staging));
        Ok(())
    }

    /// The folder and the name of the object that `source` stands for.
    async fn locate(&self, source: &str) -> anyhow::Result<(Arc<dyn Storage>, String)> {
        if self.exists(source) {
            let path = Path::new(source).canonicalize()?;
            for folder in [path.clone(), path.join(IN_REPOSITORY)].map(Folder) {
                if let Some(found) = choose(&folder, "").await? {
                    return Ok((Arc::new(folder), found));
                }
            }
            let open = |path: &Path| Some(Arc::new(Folder(path.to_owned())) as Arc<dyn Storage>);
            if let Some(other) = neighbour_with_copies(&path, &open).await {
                bail!("{source} holds no sealed snapshots of Coracle, but {} does", other.display());
            }
            bail!("{source} holds no sealed snapshots of Coracle; check that it is mounted, or name a snapshot file");
        }
        let Some(rest) = source.strip_prefix(SCHEME) else {
            let storage = self.storage()?;
            let found = choose(storage.as_ref(), source).await?;
            return Ok((storage, found.unwrap_or_else(|| source.to_owned())));
        };
        let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
        let open = |folder: &str| self.at(Destination::S3 { bucket: bucket.into(), folder: folder.into() }).storage();
        let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
        let storage = open(folder)?;
        // A full name needs no permission to list.
        if CopyName::parse(name).is_some() {
            return Ok((storage, name.to_owned()));
        }
        if let Some(found) = choose(storage.as_ref(), name).await? {
            return Ok((storage, found));
        }
        // A folder without its final slash, or else an object under a name of the user's choice.
        if !name.is_empty() {
            let inner = open(path)?;
            if let Some(found) = choose(inner.as_ref(), "").await? {
                return Ok((inner, found));
            }
            if storage.objects(name).await?.iter().any(|object| object.name == name) {
                return Ok((storage, name.to_owned()));
            }
        }
        let other = neighbour_with_copies(path.as_ref(), &|path| open(path.to_str()?).ok()).await;
        let hint = other.map(|other| format!(", but {SCHEME}{bucket}/{} does", other.display())).unwrap_or_default();
        bail!("{source} holds no snapshots of Coracle{hint}")
    }
}

/// Opens a folder by its path.
type Opener<'a> = &'a (dyn Fn(&Path) -> Option<Arc<dyn Storage>> + Sync);

/// The parent or a child of a folder that holds copies, for a path that is one level off.
async fn neighbour_with_copies(folder: &Path, open: Opener<'_>) -> Option<PathBuf> {
    const MAX_CHILDREN: usize = 100;
    let mut neighbours = Vec::from_iter(folder.parent().map(Path::to_owned));
    neighbours.extend(open(folder)?.folders().await.iter().take(MAX_CHILDREN).map(|name| folder.join(name)));
    for path in neighbours {
        for inner in [path.clone(), path.join(IN_REPOSITORY)] {
            if open(&inner)?.list("").await.is_ok_and(|copies| !copies.is_empty()) {
                return Some(path);
            }
        }
    }
    None
}

/// Decrypts a copy with the first secret that fits, and returns that and the text of the cluster key.
async fn open_with(secrets: Vec<Secret>, sealed: &Path, plain: &Path) -> anyhow::Result<Option<(Secret, String)>> {
    let (sealed, plain) = (sealed.to_owned(), plain.to_owned());
    let opened = coracle_tasks::spawn_blocking(move || {
        for mut secret in secrets {
            let output = File::options().write(true).create(true).truncate(true).mode(0o600).open(&plain)?;
            let key = match seal::open(&secret.text, File::open(&sealed)?, output) {
                Err(SealError::WrongPassphrase) => continue,
                opened => opened?,
            };
            // The short form of a token looks like a passphrase.
            let scan = || keys::scan(&plain, &ClusterKey::parse(&plain, &key).ok()?).ok()?;
            secret.is_token = secret.is_token || scan().is_some_and(|scanned| scanned.token == secret.text);
            return Ok(Some((secret, key)));
        }
        anyhow::Ok(None)
    });
    opened.await?
}

/// The newest copy with this name, or with an empty one the newest of all.
async fn choose(bucket: &dyn Storage, wanted: &str) -> anyhow::Result<Option<String>> {
    let mut copies = bucket.list(wanted.strip_suffix(".snapshot").unwrap_or(wanted)).await?;
    copies.retain(|copy| wanted.is_empty() || copy.name.matches(wanted));
    let mut names = copies.iter().rev().map(|copy| &copy.name);
    let Some(newest) = names.next() else { return Ok(None) };
    if let Some(other) = names.find(|name| name.owner.cluster != newest.owner.cluster) {
        bail!(
            "{} matches snapshots of several clusters; name one in full, such as {} or {}",
            bucket.url(wanted),
            bucket.url(&newest.to_string()),
            bucket.url(&other.to_string())
        );
    }
    Ok(newest::find(bucket, copies).await?.map(|name| name.to_string()))
}

/// Whether the file is sealed, as opposed to a plain snapshot.
///
/// # Errors
/// It is neither; the message names what it is.
pub fn is_sealed(file: &Path) -> anyhow::Result<bool> {
    const CONVERSION: &str = "Coracle cannot restore the data of k3s or etcd: apply the manifests to a new cluster";
    let mut start = Vec::new();
    File::open(file).and_then(|file| file.take(32).read_to_end(&mut start))?;
    let what = match start.as_slice() {
        [b'C', b'O', b'R', b'A', ..] => return Ok(start.starts_with(seal::MAGIC)),
        [] => "an empty file".to_owned(),
        [0x1f, 0x8b, ..] => "a gzip file; decompress it with gunzip first".to_owned(),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => "a zstd file; decompress it with unzstd first".to_owned(),
        [0xfd, b'7', b'z', b'X', b'Z', ..] => "an xz file; decompress it with unxz first".to_owned(),
        [b'P', b'K', 3, 4, ..] => format!("a zip archive, such as a compressed snapshot of k3s. {CONVERSION}"),
        // The magic number of bbolt follows the header of the first page.
        _ if start.get(16..20) == Some(&[0xed, 0xda, 0x0c, 0xed]) => format!("an etcd snapshot. {CONVERSION}"),
        _ if start.starts_with(b"SQLite format 3") => format!("an SQLite database, as in k3s. {CONVERSION}"),
        [b'<', ..] => "an XML or HTML document, perhaps the error page of a failed download".to_owned(),
        _ => "a file of an unknown type".to_owned(),
    };
    bail!("it is not a Coracle snapshot but {what}")
}
