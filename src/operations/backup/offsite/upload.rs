//! Takes a recovery point: its index, its files, and last the sealed snapshot. A failure of the first two is reported, and stops
//! nothing.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use coracle_auth::pki::{CLUSTER_KEY, ClusterKey};
use coracle_common::status::snapshots::Snapshot;
use coracle_registry::Inventory;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use super::catalog::{self, Upload};
use super::files::{self, Files};
use super::index::{File, Index, Kind, Total};
use super::keys::{self, Scanned};
use super::name::CopyName;
use super::source::Staging;
use super::storage::is_denied;
use super::{Offsite, record, seal};
use crate::proof::{Fault, Record};
use crate::snapshots;

/// Held by an upload and by a collection, as `collection` requires.
pub(super) static AT_DESTINATION: Mutex<()> = Mutex::const_new(());
/// The same for the directories of snapshots, which must not wait for a destination that hangs.
static IN_DIRECTORY: Mutex<()> = Mutex::const_new(());

/// In the data directory.
const SENT: &str = "server/uploaded-files.json";
/// How long a file counts as present where that cannot be checked. A lifecycle rule may have deleted it.
const BLIND_TRUST: SignedDuration = SignedDuration::from_hours(7 * 24);
/// The omissions that a report names.
const MAX_NAMED: usize = 5;

/// A recovery point that has been written.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Uploaded {
    /// Its snapshot.
    #[serde(flatten)]
    pub copy: Snapshot,
    /// What it lacks, with the causes.
    #[serde(default)]
    pub omitted: Vec<String>,
    /// See [`Index::advice`].
    #[serde(default)]
    pub advice: Vec<String>,
    /// Whether the token opens it, and not a passphrase.
    #[serde(default)]
    pub is_sealed_with_token: bool,
    /// The files that the destination has of it.
    #[serde(default)]
    pub totals: BTreeMap<Kind, Total>,
}

/// The files that this server's last point has at the destination, for a key that may not list them.
#[derive(Default, Serialize, Deserialize)]
struct Sent {
    /// The folder and the key.
    place: String,
    /// When all of them were last known to be there.
    confirmed: Timestamp,
    files: Vec<File>,
}

impl Offsite {
    /// Takes a point now, from a temporary snapshot that displaces no local one, and records the result.
    ///
    /// # Errors
    /// As [`Offsite::upload`].
    pub async fn take(&self, prefix: &str) -> anyhow::Result<Uploaded> {
        let taken = async {
            // Invalid settings are not worth writing a snapshot.
            self.storage()?;
            let staging = Staging::new(&self.contents.data_dir)?;
            let snapshot = snapshots::write(self.server()?, staging.dir(), prefix).await?;
            self.send(&snapshot.path).await
        };
        self.recorded(Box::pin(taken).await).await
    }

    /// Verifies a snapshot of this server, and takes a point with it. The result is recorded for `coracle status`, unless flags have
    /// changed the destination or the passphrase.
    ///
    /// # Errors
    /// The settings are invalid, the file is damaged, or its upload fails; no copy is created then.
    pub async fn upload(&self, file: &Path) -> anyhow::Result<Uploaded> {
        self.recorded(Box::pin(self.send(file)).await).await
    }

    async fn recorded(&self, uploaded: anyhow::Result<Uploaded>) -> anyhow::Result<Uploaded> {
        if self.is_regular() {
            record::note_upload(self.server()?, &uploaded, self.folder_on_own_disk().await).await;
        }
        uploaded
    }

    async fn send(&self, file: &Path) -> anyhow::Result<Uploaded> {
        let _turn = AT_DESTINATION.lock().await;
        let (storage, secret) = (self.storage()?, self.secret()?);
        let snapshot = snapshots::describe(file).with_context(|| format!("{} is not a snapshot", file.display()))?;
        let (server, (owner, catalog)) = (self.server()?, self.owner().await?);
        self.prepare_folder().await?;
        let name = CopyName::new(&snapshot.name, owner, true)
            .with_context(|| format!("the name of {} does not end in a timestamp", file.display()))?;
        // A rotation may change the live key at any time, so the text that is sealed is the one that is checked.
        let (key, path, text) = (server.cluster_key.text(), file.to_owned(), secret.text.clone());
        let opened = coracle_tasks::spawn_blocking(move || {
            let scanned = scan(&path, &ClusterKey::parse(&path, &key)?)?;
            let plain = std::fs::File::open(&path).with_context(|| format!("open {}", path.display()))?;
            let sealer = Box::new(seal::Sealer::new(&text, seal::ITERATIONS, &key, plain)?);
            anyhow::Ok((Box::new(scanned), sealer, coracle_raft::snapshot_position(&path)?))
        });
        let (scanned, content, position) = opened.await??;
        let files = Files { storage: storage.clone(), keys: Arc::new(scanned.keys) };
        let mut index = Box::pin(self.send_files(&files, &name, &scanned.pushed)).await?;
        if secret.is_token
            && let Err(error) = self.keep_token(storage.as_ref(), &name, &secret.text).await
        {
            index.omitted.push(format!("the token, so cluster.key does not open it: {error:#}"));
        }
        let attempt = name.to_string();
        catalog::update(server, Box::new(move |catalog| catalog.attempt(attempt))).await?;
        let size = storage.upload(&name.to_string(), content).await?;
        let [began, stored] = [catalog.began, Timestamp::now()].map(|time| storage.service_time(time));
        let upload = Upload { name: name.to_string(), size, revision: position.revision, stored };
        let has_majority = server.node.has_majority();
        let catalog =
            catalog::update(server, Box::new(move |catalog| catalog.add(upload, began, has_majority))).await?;
        // The copy is usable without it, and some buckets refuse to overwrite an object.
        if let Err(error) = storage.write(&catalog::object_name(&name.owner), serde_json::to_vec(&catalog)?).await {
            tracing::warn!(%error, "failed to upload the catalog; a restore may need the full name of a copy");
        }
        if self.is_regular()
            && index.files.iter().any(|file| file.kind == Kind::Node)
            && let Err(error) = self.note_listed_images(&files).await
        {
            tracing::warn!(%error, "failed to record the key of the recovery point");
        }
        // A purge may have met a destination that was away, or an upload that was running.
        if let Err(error) = async { files.erase(&self.purged().await?).await }.await {
            tracing::warn!(%error, "failed to erase purged images at the destination");
        }
        let (copy, totals) = (storage.describe(&name, size), index.totals());
        let (omitted, advice) = (abridged(index.omitted), abridged(index.advice));
        Ok(Uploaded { copy, omitted, advice, is_sealed_with_token: secret.is_token, totals })
    }

    /// Returns the index, with every file that has failed among its omissions instead of its files.
    async fn send_files(&self, files: &Files, name: &CopyName, pushed: &Inventory) -> anyhow::Result<Index> {
        let (contents, keys, path) = (self.contents.clone(), files.keys.clone(), self.contents.data_dir.join(SENT));
        let read = coracle_tasks::spawn_blocking(move || {
            let sent = std::fs::read(contents.data_dir.join(SENT)).unwrap_or_default();
            (contents.index(&keys), serde_json::from_slice::<Sent>(&sent).ok())
        });
        let (mut index, sent) = read.await?;
        (index.created, index.server) = (name.created, self.server()?.name.clone());
        index.files.extend(pushed.files().map(|(name, size)| File::pushed(name, size)));
        let mut imported = BTreeMap::new();
        if let Some(source) = &self.contents.source {
            let previous = match &sent {
                Some(sent) => sent.files.iter().filter(|file| file.kind == Kind::Node).cloned().collect(),
                None => self.node_files().await.unwrap_or_default(),
            };
            let offers = source.offers(&previous).await;
            index.files.extend(offers.files);
            index.omitted.extend(offers.omitted);
            index.advice = offers.advice;
            imported = offers.images;
        }
        let (place, now) = (files.storage.url(&files.index_name("")), Timestamp::now());
        let sent = sent.filter(|sent| sent.place == place && now.duration_since(sent.confirmed).abs() < BLIND_TRUST);
        let trusted = sent.as_ref().map_or(&[][..], |sent| sent.files.as_slice());
        // Only a check that reads the files notices a repair, so they would be sent with every point after any other result.
        if let Some(check) = Record::read(&self.server()?.node).filter(|it| matches!(it.fault, Some(Fault::Failed(_))))
        {
            files::recall_damage(check.damaged);
        }
        let stored = match files.store(&name.to_string(), &index, &self.contents, trusted).await {
            Ok(stored) => stored,
            Err(error) => {
                index.omitted.push(format!("everything except the snapshot: {error:#}"));
                index.files.clear();
                return Ok(index);
            }
        };
        let confirmed = sent.filter(|_| stored.is_blind).map_or(now, |sent| sent.confirmed);
        index.files.retain(|file| stored.failures.iter().all(|(failed, _)| failed != file));
        let sent = Sent { place, confirmed, files: index.files.clone() };
        let bytes = serde_json::to_vec(&sent)?;
        if self.is_regular()
            && let Err(error) =
                coracle_tasks::spawn_blocking(move || coracle_common::files::write(&path, &bytes, 0o600)).await?
        {
            tracing::warn!(%error, "failed to save the list of uploaded files");
        }
        let mut failures = stored.failures;
        failures.retain(|(file, _)| !self.contents.is_witness || file.kind != Kind::Pushed);
        index.omitted.extend(describe_failures(&failures, pushed, &imported));
        Ok(index)
    }

    /// Copies the pushed images of a snapshot beside it, unless it lies in the data directory. Returns what could not be copied.
    pub async fn copy_images(&self, snapshot: &Path) -> Vec<String> {
        let copied = Box::pin(self.try_copy_images(snapshot)).await;
        abridged(copied.unwrap_or_else(|error| vec![format!("the pushed images: {error:#}")]))
    }

    async fn try_copy_images(&self, snapshot: &Path) -> anyhow::Result<Vec<String>> {
        let (data_dir, path) = (self.contents.data_dir.clone(), snapshot.to_owned());
        if self.contents.is_witness || !data_dir.join(coracle_registry::FOLDER).exists() {
            return Ok(Vec::new());
        }
        let live = self.server.as_ref().map(|server| server.cluster_key.clone());
        let scanned = coracle_tasks::spawn_blocking(move || {
            if path.canonicalize()?.starts_with(data_dir.canonicalize()?) {
                return Ok(None);
            }
            let key = match live {
                Some(key) => key,
                None => Arc::new(ClusterKey::load(&data_dir.join(CLUSTER_KEY))?.context("cluster.key is missing")?),
            };
            scan(&path, &key).map(|scanned| Some(Box::new(scanned)))
        });
        let Some(scanned) = scanned.await?? else { return Ok(Vec::new()) };
        let _turn = IN_DIRECTORY.lock().await;
        let (folder, name) = super::source::split(snapshot);
        let files = Files { storage: Arc::new(folder.clone()), keys: Arc::new(scanned.keys) };
        let index = Index {
            server: self.server.as_ref().map(|server| server.name.clone()).unwrap_or_default(),
            files: scanned.pushed.files().map(|(name, size)| File::pushed(name, size)).collect(),
            ..Index::default()
        };
        let mut failures = Vec::new();
        if !index.files.is_empty() {
            folder.accept().await?;
            failures = files.store(&name, &index, &self.contents, &[]).await?.failures;
        }
        let purged: Vec<String> = scanned.pushed.purged();
        if let Err(error) = files.erase(&purged).await.and(files.collect(&index.server, None).await) {
            tracing::warn!(error = format!("{error:#}"), "failed to delete old images beside the snapshots");
        }
        Ok(describe_failures(&failures, &scanned.pushed, &BTreeMap::new()))
    }

    /// The files of the images that have been purged, as this server knows them now.
    pub(super) async fn purged(&self) -> anyhow::Result<Vec<String>> {
        let Some(store) = self.server.as_ref().map(|server| server.node.store().clone()) else { return Ok(Vec::new()) };
        Ok(coracle_tasks::spawn_blocking(move || Inventory::of(&store)).await??.purged())
    }

    /// Erases the purged images at the destination and beside this server's snapshots. Returns the place where that is forbidden, as
    /// it is to a key that may only write.
    ///
    /// # Errors
    /// One of them cannot be listed or changed for another reason.
    pub async fn erase_purged(&self) -> anyhow::Result<Option<String>> {
        if self.server()?.is_drill() {
            return Ok(None);
        }
        let (purged, mut forbidden) = (self.purged().await?, None);
        for storage in self.places() {
            let files = self.files(storage?)?;
            match files.erase(&purged).await {
                Err(error) if is_denied(&error) => forbidden = Some(files.storage.url("")),
                result => result?,
            }
        }
        Ok(forbidden)
    }
}

/// A copy counts as good only if its keys open it.
fn scan(file: &Path, key: &ClusterKey) -> anyhow::Result<Scanned> {
    let replaced = || format!("the cluster key was replaced after {} was written; save a new snapshot", file.display());
    keys::scan(file, key)?.with_context(replaced)
}

/// One sentence for each image that lacks a file, and for each other file.
pub(super) fn describe_failures(
    failures: &[(File, String)],
    pushed: &Inventory,
    imported: &BTreeMap<String, Vec<String>>,
) -> Vec<String> {
    let mut causes = BTreeMap::new();
    for (file, cause) in failures {
        let images = imported.get(&file.name).map_or_else(|| pushed.images_of(&file.name), Vec::as_slice);
        for name in images.iter().chain(images.is_empty().then_some(&file.name)) {
            causes.entry(name).or_insert(cause);
        }
    }
    causes.iter().map(|(name, cause)| format!("{name}: {cause}")).collect()
}

pub(super) fn abridged(mut failures: Vec<String>) -> Vec<String> {
    if failures.len() > MAX_NAMED {
        let others = failures.drain(MAX_NAMED..).count();
        failures.push(format!("{others} more"));
    }
    failures
}
