//! Recovery points in a bucket or a folder: a sealed snapshot, an index, and the files that the index lists. Every server uploads its
//! own points and prunes only its own copies. The files are shared.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`destination`] | the place that `backup-to` names |
//! | [`options`] | the settings as they were given: in the configuration, in a Secret or on a command |
//! | [`target`] | the checked S3 settings |
//! | `credentials` | where the access key comes from |
//! | `http` | `object_store`'s requests over our HTTP client |
//! | `signer`, `response` | signatures; errors and listings |
//! | [`storage`], `bucket`, `folder` | upload, download, list and delete, with bounded memory |
//! | `name` | the names of copies |
//! | `catalog` | a server's list of its uploads, and which of them retention deletes |
//! | `newest` | the copy that a folder stands for |
//! | `seal` | the encrypted file that holds a snapshot and the cluster key |
//! | [`secret`] | the passphrase or token that seals it |
//! | [`contents`] | the other files of a server and of the nodes |
//! | [`index`] | the list of a point's files |
//! | `keys` | their names and their encryption |
//! | `former_keys` | what the keys from before a CA rotation still open |
//! | [`files`] | sending, reading and erasing them |
//! | `collection` | deletes those that no point needs |
//! | `upload` | takes a point |
//! | [`point`] | checks and unpacks one |
//! | here | [`Offsite`]: the operations of the commands |
//! | `schedule` | the task that uploads scheduled snapshots and retries |
//! | [`record`] | the last good copy and the last failure, for `coracle status` |
//! | `volumes` | the repository of volume backups, which shares these settings |
//! | [`source`] | from a URL or a sealed file to a snapshot that can be restored |

mod bucket;
mod catalog;
mod collection;
pub mod contents;
mod credentials;
pub mod destination;
pub mod files;
mod folder;
mod former_keys;
mod http;
pub mod index;
mod keys;
mod name;
mod newest;
pub mod options;
pub mod point;
#[cfg(test)]
mod point_tests;
pub mod record;
mod response;
pub(crate) mod schedule;
mod seal;
pub mod secret;
mod signer;
pub mod source;
pub mod storage;
pub mod target;
#[cfg(test)]
mod tests;
mod upload;
mod volumes;

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use coracle_common::status::snapshots::Snapshot;

use self::bucket::Bucket;
use self::catalog::Catalog;
use self::contents::Contents;
use self::files::Files;
use self::folder::Folder;
use self::keys::Keys;
use self::name::{CopyName, Owner};
use self::options::{Key, Options};
use self::storage::{Storage, is_denied};
use self::target::Target;
use crate::Server;
use crate::retention::{EXTRA_FORMER, Policy};

pub use self::folder::is_disk_absent;
pub use self::upload::Uploaded;

/// Retention continues past a few copies that cannot be deleted, such as those under a legal hold.
const MAX_FAILED_DELETIONS: usize = 5;
/// Surplus copies that `coracle status` names at a time.
const MAX_REPORTED: usize = 10;

/// The destination of a server or of a stopped instance, with the flags of one command.
#[derive(Clone)]
pub struct Offsite {
    configured: Options,
    flags: Options,
    resolv_conf: PathBuf,
    /// Absent when no server is running.
    server: Option<Server>,
    contents: Arc<Contents>,
    /// Further texts that may open a copy.
    secrets: Vec<String>,
    key_file: Option<PathBuf>,
}

impl Offsite {
    /// For a running server.
    pub fn of_server(server: Server, configured: Options, flags: Options, resolv_conf: PathBuf) -> Offsite {
        Offsite { server: Some(server), ..Offsite::without_server(configured, flags, resolv_conf) }
    }

    /// For an instance whose server is stopped or has never run.
    pub fn without_server(configured: Options, flags: Options, resolv_conf: PathBuf) -> Offsite {
        let contents = Arc::default();
        Offsite { configured, flags, resolv_conf, server: None, contents, secrets: Vec::new(), key_file: None }
    }

    /// Names the files that go into a point besides the snapshot.
    #[must_use]
    pub fn with_contents(self, contents: Contents) -> Offsite {
        Offsite { contents: Arc::new(contents), ..self }
    }

    /// The URL or path of the destination, if there is one and its settings are valid.
    pub fn destination(&self) -> Option<String> {
        if !self.is_enabled() {
            return None;
        }
        Some(self.storage().ok()?.url(""))
    }

    /// Whether the command uses a destination. Any S3 flag on the command turns it on.
    pub fn is_enabled(&self) -> bool {
        self.flags.enabled.unwrap_or(!self.flags.values.is_empty() || self.configured.is_enabled())
    }

    /// Whether an upload is one of the server's regular backups, so that its result belongs in `coracle status`.
    fn is_regular(&self) -> bool {
        !self.server.as_ref().is_some_and(Server::is_drill)
            && self.configured.is_enabled()
            && self.flags.values.is_empty()
            && !self.flags.has_passphrase()
            && !self.prefers_bucket()
    }

    /// Whether the flags of the command select a bucket, although the server uploads to a folder.
    fn prefers_bucket(&self) -> bool {
        let names_bucket = |it: &Options| it.get(Key::Bucket).or(it.get(Key::ConfigSecret)).is_some();
        let requests_s3 = self.flags.is_enabled() || !self.flags.values.is_empty();
        self.configured.folder().is_some()
            && requests_s3
            && [&self.flags, &self.configured].into_iter().any(names_bucket)
    }

    /// The flags over the configuration, and that over the Secret.
    fn options(&self) -> anyhow::Result<Options> {
        let mut base = self.configured.clone();
        if self.prefers_bucket() {
            base.destination = None;
        }
        if let Some(name) = self.flags.get(Key::ConfigSecret) {
            base.values = [(Key::ConfigSecret, name.to_owned())].into();
        }
        match (base.secret_name(), &self.server) {
            (Some(name), Some(server)) => {
                let read = |plural: &str, name: &str| server.system_object(plural, name);
                base = base.over(&Options::from_secret(name, read)?);
            }
            (Some(name), None) if self.flags.get(Key::Endpoint).is_none() => bail!(
                "the S3 settings are in the Secret {name:?}, which only a running server can read: pass \
                 --s3-endpoint and the other settings of that Secret as flags"
            ),
            _ => {}
        }
        Ok(self.flags.over(&base))
    }

    fn storage(&self) -> anyhow::Result<Arc<dyn Storage>> {
        let options = self.options()?;
        Ok(match options.folder() {
            Some(path) => Arc::new(Folder(path.to_owned())),
            None => Arc::new(Bucket::open(Target::new(&options)?, &self.resolv_conf)?),
        })
    }

    /// Where pushed images may be: beside the snapshots, and at the destination.
    fn places(&self) -> Vec<anyhow::Result<Arc<dyn Storage>>> {
        let beside: Arc<dyn Storage> = Arc::new(Folder(self.contents.snapshot_dir.clone()));
        std::iter::once(Ok(beside)).chain(self.is_enabled().then(|| self.storage())).collect()
    }

    /// The files under the cluster's present key.
    fn files(&self, storage: Arc<dyn Storage>) -> anyhow::Result<Files> {
        let server = self.server()?;
        let cluster = server.identity()?.context("this server has not received the cluster's state yet")?;
        Ok(Files { storage, keys: Arc::new(Keys::new(&cluster.uid, &server.keys()?.backup_secret())?) })
    }

    /// Checks a folder before it is written, and gives it the directory that the nodes expect for the volumes.
    async fn prepare_folder(&self) -> anyhow::Result<()> {
        let Some(folder) = self.options()?.folder().map(|path| Folder(path.to_owned())) else { return Ok(()) };
        let last = record::last_good(self.server()?);
        let was_used = last.is_some_and(|copy| copy.path.parent() == Some(folder.0.as_path()));
        folder.prepare(was_used && !self.has_left_own_disk().await).await?;
        coracle_tasks::spawn_blocking(move || crate::snapshots::make_dir(&folder.repository())).await?
    }

    /// The configured folder, if it would be lost together with this server.
    async fn folder_on_own_disk(&self) -> Option<PathBuf> {
        let (folder, data_dir) = (Folder(self.configured.folder()?.to_owned()), self.contents.data_dir.clone());
        coracle_tasks::spawn_blocking(move || folder.is_on_own_disk(&data_dir).then_some(folder.0)).await.ok()?
    }

    /// Whether the last copy went to this server's own disk, and the next will not. The earlier copies are then hidden, not gone.
    async fn has_left_own_disk(&self) -> bool {
        self.server.as_ref().is_some_and(record::is_on_own_disk) && self.folder_on_own_disk().await.is_none()
    }

    /// Deletes the files that no point needs any more.
    async fn collect(&self, storage: Arc<dyn Storage>, owner: &Owner) -> anyhow::Result<()> {
        let _turn = upload::AT_DESTINATION.lock().await;
        let files = self.files(storage)?;
        Box::pin(files.collect(&self.server()?.name, Some(owner))).await
    }

    fn passphrase(&self) -> anyhow::Result<Option<String>> {
        self.flags.over(&self.configured).passphrase()
    }

    fn server(&self) -> anyhow::Result<&Server> {
        self.server.as_ref().context("no server is running; start it first")
    }

    /// Every change to the destination begins here.
    async fn owner(&self) -> anyhow::Result<(Owner, Catalog)> {
        let server = self.server()?;
        ensure!(!server.is_drill(), "this server is a restore drill, which changes no backup; add --s3=false");
        let cluster = server.identity()?.context("this server has not received the cluster's state yet")?;
        let catalog = catalog::update(server, Box::new(|_| ())).await?;
        Ok((Owner::new(&cluster.uid, catalog.id.clone()), catalog))
    }

    /// The copies of all servers and clusters in the folder, oldest first.
    ///
    /// # Errors
    /// The settings are invalid, or the request fails.
    pub async fn list(&self) -> anyhow::Result<Vec<Snapshot>> {
        let storage = self.storage()?;
        Ok(storage.list("").await?.iter().map(|copy| storage.describe(&copy.name, copy.size)).collect())
    }

    /// Deletes this server's older copies whose names begin with `prefix`, and returns them. The number to keep is `keep`, else
    /// the S3 retention, else that of `policy`.
    ///
    /// # Errors
    /// The settings are invalid, or a request fails.
    pub async fn prune(&self, prefix: &str, keep: Option<usize>, policy: Policy) -> anyhow::Result<Vec<Snapshot>> {
        let (storage, (owner, catalog)) = (self.storage()?, self.owner().await?);
        let keep = keep.or(storage.retention()).unwrap_or(policy.keep);
        if keep == usize::MAX {
            if policy.spares_former {
                record::update(self.server()?, |record| record.surplus.clear()).await;
            }
            return Ok(Vec::new());
        }
        let series = (!prefix.is_empty()).then_some(format!("{prefix}-{}", self.server()?.name));
        let mut all = storage.list(series.as_deref().unwrap_or_default()).await?;
        all.retain(|copy| series.as_ref().is_none_or(|series| copy.name.series == *series));
        if policy.spares_former {
            // They are only reported: each may be the one way back to its history, or belong to a clone that runs.
            let former = all.iter().filter(|it| it.name.owner.cluster == owner.cluster && it.name.owner != owner);
            let excess = former.clone().count().saturating_sub(keep.saturating_add(EXTRA_FORMER));
            let names = former.take(excess.min(MAX_REPORTED)).map(|copy| copy.name.to_string()).collect();
            record::update(self.server()?, move |record| record.surplus = names).await;
        }
        all.retain(|copy| copy.name.owner == owner);
        let (expired, mut failures) = (catalog.expired(all, Policy { keep, ..policy }), Vec::new());
        for copy in &expired {
            if failures.len() < MAX_FAILED_DELETIONS {
                failures.extend(storage.delete(&copy.name.to_string()).await.err());
            }
        }
        let deleted = expired.iter().map(|copy| storage.describe(&copy.name, copy.size)).collect();
        // Copies can be deleted with a key that may not read. Their files cannot, because only the indexes tell which are needed.
        let mut collection_failure = self.collect(storage, &owner).await.err();
        let refusal = collection_failure.take_if(|error| is_denied(error)).as_ref().map(record::one_line);
        if self.is_regular() {
            record::update(self.server()?, move |record| record.collection_refusal = refusal).await;
        }
        failures.extend(collection_failure);
        failures.into_iter().next().map_or(Ok(deleted), Err)
    }

    /// Deletes the copies of this cluster that have this name, and returns them.
    ///
    /// # Errors
    /// The settings are invalid, a request fails, or only another cluster has such a copy.
    pub async fn delete(&self, wanted: &str) -> anyhow::Result<Vec<Snapshot>> {
        let storage = self.storage()?;
        let all = storage.list("").await?;
        let is_named = |name: &CopyName| name.matches(wanted) || storage.url(&name.to_string()) == wanted;
        let mut named: Vec<_> = all.iter().filter(|copy| is_named(&copy.name)).collect();
        if named.is_empty() {
            return Ok(Vec::new());
        }
        let (owner, _) = self.owner().await?;
        named.retain(|copy| copy.name.owner.cluster == owner.cluster);
        ensure!(!named.is_empty(), "{wanted} belongs to another cluster and is not deleted");
        // A drill and its original have the same server name and schedule.
        if named.iter().any(|copy| copy.name.owner == owner) {
            named.retain(|copy| copy.name.owner == owner);
        }
        for copy in &named {
            let name = copy.name.to_string();
            storage.delete(&name).await?;
            // A collection would take the index of another server's missing copy for that of a running upload.
            drop(storage.delete(&self.files(storage.clone())?.index_name(&name)).await);
            if self.is_regular() {
                record::update(self.server()?, move |record| record.surplus.retain(|other| *other != name)).await;
            }
            if all.iter().all(|other| other.name.owner != copy.name.owner || other == *copy) {
                storage.delete(&catalog::object_name(&copy.name.owner)).await?;
            }
        }
        if let Err(error) = self.collect(storage.clone(), &owner).await {
            tracing::warn!(error = format!("{error:#}"), "failed to delete the files of a deleted copy");
        }
        Ok(named.iter().map(|copy| storage.describe(&copy.name, copy.size)).collect())
    }
}
