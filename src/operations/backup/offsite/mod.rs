//! Copies of snapshots in S3-compatible storage. Every server uploads its own snapshots and prunes only its own copies.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`options`] | the settings as they were given: in the configuration, in a Secret or on a command |
//! | [`target`] | the checked settings |
//! | `credentials` | where the access key comes from |
//! | `http` | `object_store`'s requests over our HTTP client |
//! | `signer`, `response` | signatures; errors and listings |
//! | `bucket` | upload, download, list and delete, with bounded memory |
//! | `name` | the names of copies |
//! | `catalog` | a server's list of its uploads, and which of them retention deletes |
//! | `newest` | the copy that a folder stands for |
//! | `seal` | the encrypted file that holds a snapshot and the cluster key |
//! | here | [`Offsite`]: the operations of the commands |
//! | `schedule` | the task that uploads scheduled snapshots and retries |
//! | [`record`] | the last good copy and the last failure, for `coracle status` |
//! | `volumes` | the repository of volume backups, which shares these settings |
//! | [`source`] | from a URL or a sealed file to a snapshot that can be restored |

mod bucket;
mod catalog;
mod credentials;
mod http;
mod name;
mod newest;
pub mod options;
pub mod record;
mod response;
pub(crate) mod schedule;
mod seal;
mod signer;
pub mod source;
pub mod target;
#[cfg(test)]
mod tests;
mod volumes;

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use coracle_auth::pki::{ClusterKey, record as key_record};
use coracle_common::status::snapshots::Snapshot;
use jiff::Timestamp;

use self::bucket::Bucket;
use self::catalog::{Catalog, Upload};
use self::name::{CopyName, Owner};
use self::options::{Key, Options};
use self::target::Target;
use crate::Server;
use crate::retention::{EXTRA_FORMER, Policy};
use crate::snapshots;

pub use self::name::is_sealed_name;

/// Retention continues past a few copies that cannot be deleted, such as those under a legal hold.
const MAX_FAILED_DELETIONS: usize = 5;
/// Surplus copies that `coracle status` names at a time.
const MAX_REPORTED: usize = 10;

/// The S3 settings of a server or of a stopped instance, with the flags of one command.
#[derive(Clone)]
pub struct Offsite {
    configured: Options,
    flags: Options,
    resolv_conf: PathBuf,
    /// Absent when no server is running.
    server: Option<Server>,
}

impl Offsite {
    /// For a running server.
    pub fn of_server(server: Server, configured: Options, flags: Options, resolv_conf: PathBuf) -> Offsite {
        Offsite { configured, flags, resolv_conf, server: Some(server) }
    }

    /// For an instance whose server is stopped or has never run.
    pub fn without_server(configured: Options, flags: Options, resolv_conf: PathBuf) -> Offsite {
        Offsite { configured, flags, resolv_conf, server: None }
    }

    /// Whether the command uses S3. Any S3 flag on the command turns it on.
    pub fn is_enabled(&self) -> bool {
        self.flags.enabled.unwrap_or(!self.flags.values.is_empty() || self.configured.is_enabled())
    }

    /// Whether an upload is one of the server's regular backups, so that its result belongs in `coracle status`.
    fn is_regular(&self) -> bool {
        !self.server.as_ref().is_some_and(Server::is_drill)
            && self.configured.is_enabled()
            && self.flags.values.is_empty()
            && !self.flags.has_passphrase()
    }

    /// The flags over the configuration, and that over the Secret.
    fn options(&self) -> anyhow::Result<Options> {
        let mut base = self.configured.clone();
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

    fn bucket(&self) -> anyhow::Result<Bucket> {
        Bucket::open(Target::new(&self.options()?)?, &self.resolv_conf)
    }

    fn passphrase(&self) -> anyhow::Result<Option<String>> {
        self.flags.over(&self.configured).passphrase()
    }

    fn server(&self) -> anyhow::Result<&Server> {
        self.server.as_ref().context("no server is running; start it first")
    }

    /// Every change to the bucket begins here.
    async fn owner(&self) -> anyhow::Result<(Owner, Catalog)> {
        let server = self.server()?;
        ensure!(!server.is_drill(), "this server is a restore drill, which changes nothing in S3; add --s3=false");
        let cluster = server.identity()?.context("this server has not received the cluster's state yet")?;
        let catalog = catalog::update(server, Box::new(|_| ())).await?;
        Ok((Owner::new(&cluster.uid, catalog.id.clone()), catalog))
    }

    /// Verifies a snapshot of this server and uploads it, sealed together with the cluster key if there is a passphrase.
    ///
    /// # Errors
    /// The settings are invalid, the file is damaged, or the upload fails; no object is created then.
    pub async fn upload(&self, file: &Path) -> anyhow::Result<Snapshot> {
        let (bucket, passphrase) = (self.bucket()?, self.passphrase()?);
        let snapshot = snapshots::describe(file).with_context(|| format!("{} is not a snapshot", file.display()))?;
        let (server, (owner, catalog)) = (self.server()?, self.owner().await?);
        let name = CopyName::new(&snapshot.name, owner, passphrase.is_some())
            .with_context(|| format!("the name of {} does not end in a timestamp", file.display()))?;
        let (key, file) = (server.cluster_key.clone(), file.to_owned());
        let opened = coracle_tasks::spawn_blocking(move || {
            anyhow::Ok((open_for_upload(&file, &key, passphrase.as_deref())?, coracle_raft::snapshot_position(&file)?))
        });
        let (content, position) = opened.await??;
        let attempt = name.to_string();
        catalog::update(server, Box::new(move |catalog| catalog.attempt(attempt))).await?;
        let size = bucket.upload(&name.to_string(), content).await?;
        let [began, stored] = [catalog.began, Timestamp::now()].map(|time| bucket.service_time(time));
        let upload = Upload { name: name.to_string(), size, revision: position.revision, stored };
        let has_majority = server.node.has_majority();
        let catalog =
            catalog::update(server, Box::new(move |catalog| catalog.add(upload, began, has_majority))).await?;
        let published = Box::new(std::io::Cursor::new(serde_json::to_vec(&catalog)?));
        // The copy is usable without it, and some buckets refuse to overwrite an object.
        if let Err(error) = bucket.upload(&catalog::object_name(&name.owner), published).await {
            tracing::warn!(%error, "failed to upload the catalog; a restore may need the full name of a copy");
        }
        Ok(bucket.describe(&name, size))
    }

    /// The copies of all servers and clusters in the folder, oldest first.
    ///
    /// # Errors
    /// The settings are invalid, or the request fails.
    pub async fn list(&self) -> anyhow::Result<Vec<Snapshot>> {
        let bucket = self.bucket()?;
        Ok(bucket.list("").await?.iter().map(|copy| bucket.describe(&copy.name, copy.size)).collect())
    }

    /// Deletes this server's older copies whose names begin with `prefix`, and returns them. The number to keep is `keep`, else
    /// the S3 retention, else that of `policy`.
    ///
    /// # Errors
    /// The settings are invalid, or a request fails.
    pub async fn prune(&self, prefix: &str, keep: Option<usize>, policy: Policy) -> anyhow::Result<Vec<Snapshot>> {
        let (bucket, (owner, catalog)) = (self.bucket()?, self.owner().await?);
        let keep = keep.or(bucket.target().retention).unwrap_or(policy.keep);
        if keep == usize::MAX {
            if policy.spares_former {
                record::update(self.server()?, |record| record.surplus.clear()).await;
            }
            return Ok(Vec::new());
        }
        let series = (!prefix.is_empty()).then_some(format!("{prefix}-{}", self.server()?.name));
        let mut all = bucket.list(series.as_deref().unwrap_or_default()).await?;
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
                failures.extend(bucket.delete(&copy.name.to_string()).await.err());
            }
        }
        let deleted = expired.iter().map(|copy| bucket.describe(&copy.name, copy.size)).collect();
        failures.into_iter().next().map_or(Ok(deleted), Err)
    }

    /// Deletes the copies of this cluster that have this name, and returns them.
    ///
    /// # Errors
    /// The settings are invalid, a request fails, or only another cluster has such a copy.
    pub async fn delete(&self, wanted: &str) -> anyhow::Result<Vec<Snapshot>> {
        let bucket = self.bucket()?;
        let all = bucket.list("").await?;
        let is_named = |name: &CopyName| name.matches(wanted) || bucket.url(&name.to_string()) == wanted;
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
            bucket.delete(&name).await?;
            if self.is_regular() {
                record::update(self.server()?, move |record| record.surplus.retain(|other| *other != name)).await;
            }
            if all.iter().all(|other| other.name.owner != copy.name.owner || other == *copy) {
                bucket.delete(&catalog::object_name(&copy.name.owner)).await?;
            }
        }
        Ok(named.iter().map(|copy| bucket.describe(&copy.name, copy.size)).collect())
    }
}

/// The content of the object. Blocks while it reads the whole file: a copy counts as good only if its keys open it.
fn open_for_upload(file: &Path, key: &ClusterKey, passphrase: Option<&str>) -> anyhow::Result<Box<dyn Read + Send>> {
    // A rotation may change the live key at any time, so the text that is sealed is the one that is checked.
    let text = key.text();
    let (carried, mut opens) = (ClusterKey::parse(key.path(), &text)?, false);
    coracle_raft::read_snapshot(file, |kv| {
        opens |= kv.key == key_record::KEYS_RECORD && key_record::open(&carried, &kv.value).is_ok();
    })?;
    ensure!(opens, "the cluster key was replaced after {} was written; save a new snapshot", file.display());
    let snapshot = File::open(file).with_context(|| format!("open {}", file.display()))?;
    Ok(match passphrase {
        Some(passphrase) => Box::new(seal::Sealer::new(passphrase, seal::ITERATIONS, &text, snapshot)?),
        None => Box::new(snapshot),
    })
}
