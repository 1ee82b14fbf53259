//! From what the user names to a snapshot file that can be restored: download, decryption, and the check of the file type.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};

use super::bucket::Bucket;
use super::name::CopyName;
use super::options::{Key, PASSPHRASE};
use super::{Offsite, newest, seal};

const SCHEME: &str = "s3://";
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
}

impl Fetched {
    /// A local file that is not sealed.
    pub fn plain(file: &Path) -> Fetched {
        Fetched { origin: file.display().to_string(), file: file.to_owned(), cluster_key: None, staging: None }
    }
}

impl Offsite {
    /// Whether [`Offsite::fetch`] looks for `source` in S3: a URL, or as in k3s the name of a snapshot that is no local file.
    fn is_remote(&self, source: &str) -> bool {
        source.starts_with(SCHEME) || (self.is_enabled() && !source.contains('/') && !self.is_file(source))
    }

    /// A relative path is not meant for the working directory of a server.
    fn is_file(&self, source: &str) -> bool {
        (self.server.is_none() || source.starts_with('/')) && Path::new(source).exists()
    }

    /// Provides a local file, an object, or the newest copy in a folder.
    ///
    /// # Errors
    /// It does not exist, is not a snapshot, or cannot be decrypted.
    pub async fn fetch(&self, source: &str, data_dir: &Path) -> anyhow::Result<Fetched> {
        let mut fetched = Fetched::plain(source.as_ref());
        if self.is_remote(source) {
            let (bucket, name) = self.locate(source).await?;
            let staging = Staging::new(data_dir)?;
            (fetched.origin, fetched.file) = (bucket.url(&name), staging.dir().join("download"));
            bucket.download(&name, &fetched.file).await?;
            fetched.staging = Some(staging);
        } else if !self.is_file(source) {
            bail!(
                "{source}: no such file; expected a snapshot file, a name from `coracle snapshot ls`, or s3://BUCKET/FOLDER/NAME"
            );
        }
        let origin = format!("open {}", fetched.origin);
        if is_sealed(&fetched.file).context(origin.clone())? {
            let passphrase = self.passphrase()?.with_context(|| {
                format!("{origin}: it is sealed with a passphrase; pass --passphrase-file FILE or set {PASSPHRASE}")
            })?;
            let staging = Staging::new(data_dir)?;
            let (sealed, plain) = (fetched.file, staging.dir().join("snapshot"));
            fetched.file = plain.clone();
            let opened = coracle_tasks::spawn_blocking(move || {
                let output = File::options().write(true).create_new(true).mode(0o600).open(plain)?;
                seal::open(&passphrase, File::open(sealed)?, output)
            });
            fetched.cluster_key = Some(opened.await?.context(origin)?);
            fetched.staging = Some(staging);
        }
        Ok(fetched)
    }

    /// The folder and the name of the object that `source` stands for.
    async fn locate(&self, source: &str) -> anyhow::Result<(Bucket, String)> {
        let Some(rest) = source.strip_prefix(SCHEME) else {
            let bucket = self.bucket()?;
            let found = choose(&bucket, source).await?;
            return Ok((bucket, found.unwrap_or_else(|| source.to_owned())));
        };
        let (bucket_name, path) = rest.split_once('/').unwrap_or((rest, ""));
        let open = |folder: &str| {
            let mut located = self.clone();
            located.flags.values.extend([(Key::Bucket, bucket_name.to_owned()), (Key::Folder, format!("/{folder}"))]);
            located.bucket()
        };
        let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
        let bucket = open(folder)?;
        // A full name needs no permission to list.
        if CopyName::parse(name).is_some() {
            return Ok((bucket, name.to_owned()));
        }
        if let Some(found) = choose(&bucket, name).await? {
            return Ok((bucket, found));
        }
        if name.is_empty() {
            bail!("{source} holds no snapshots of Coracle");
        }
        // A folder without its final slash, or else an object under a name of the user's choice.
        let inner = open(path)?;
        Ok(match choose(&inner, "").await? {
            Some(found) => (inner, found),
            None => (bucket, name.to_owned()),
        })
    }
}

/// The newest copy with this name, or with an empty one the newest of all.
async fn choose(bucket: &Bucket, wanted: &str) -> anyhow::Result<Option<String>> {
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
