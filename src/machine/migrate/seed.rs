//! Builds Coracle's store from a frozen k3s, without an API server: admission must not change what k3s has admitted, and controllers
//! must not see half a cluster. Secrets pass the same cipher as in a running server, so no file ever has their plaintext.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use coracle_apimachinery::body::BoxError;
use coracle_apimachinery::client::resource::{IP_ADDRESSES, LEASES};
use coracle_apimachinery::{quarantine, time};
use coracle_apiserver::kinds::resources::builtin;
use coracle_auth::pki::JoinSecrets;
use coracle_common::hardware::Fingerprint;
use coracle_raft::Node;
use coracle_server::encryption::kms::KmsEndpoint;
use coracle_server::encryption::{cipher, kms};
use coracle_server::keys::Keyring;
use coracle_storage::backend::StoreHandle;
use coracle_storage::object::{self, meta};
use coracle_storage::objects::prefix;
use coracle_store::{Command, Op, Txn};

use crate::changes::{ChangesError, Inventory};
use crate::convert::{Converted, Reader};
use crate::report::{Report, Verdict};
use crate::source::pages::Pages;
use crate::source::{Source, SourceError, kinds};

/// Readings of a cluster that changes although it is frozen.
const ATTEMPTS: usize = 4;
/// Bytes of objects that share a sync of the log.
const BATCH_BYTES: usize = 512 << 10;

/// Why there is no store. Nothing of it is left.
#[derive(Debug, thiserror::Error)]
pub enum SeedError {
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error(transparent)]
    Inventory(#[from] ChangesError),
    #[error("{} exists: this machine already has a Coracle cluster", .0.display())]
    Exists(PathBuf),
    #[error("{subject}: {text}; {remedy}")]
    Blocked { subject: String, text: String, remedy: String },
    #[error("objects of {0} keep changing although k3s is read-only: stop what writes them")]
    Changing(String),
    #[error("write {}", .0.display())]
    File(PathBuf, #[source] io::Error),
    #[error("write Coracle's store")]
    Store(#[source] BoxError),
}

/// The server that will open the store.
pub struct Target {
    pub(crate) data_dir: PathBuf,
    pub(crate) name: String,
    pub(crate) encrypts_secrets: bool,
    pub(crate) kms: Option<KmsEndpoint>,
    /// The components that it will not run, by k3s's names.
    pub disabled: BTreeSet<String>,
}

/// What the store has.
#[derive(Debug)]
pub struct Seeded {
    pub objects: u64,
    pub revision: u64,
}

/// The versions of all objects at one time.
struct Versions {
    /// A digest for each kind.
    kinds: Vec<(String, String)>,
    revision: u64,
}

/// Writes that are proposed together. Each gets its own revision.
struct Batch {
    backend: StoreHandle,
    writes: Vec<Txn>,
    bytes: usize,
}

impl Target {
    pub fn of(settings: &coracle_server::Settings) -> Target {
        let components = [
            ("coredns", settings.node.dns),
            ("local-storage", settings.local_storage),
            ("metrics-server", settings.metrics_deployment),
            ("traefik", settings.ingress),
        ];
        Target {
            disabled: components.into_iter().filter(|(_, is_on)| !is_on).map(|(name, _)| name.to_owned()).collect(),
            data_dir: settings.data_dir.clone(),
            name: settings.node.name.clone(),
            encrypts_secrets: settings.secrets_encryption,
            kms: settings.kms_endpoint.clone(),
        }
    }
}

/// Creates the store by one rename, once k3s is seen not to have changed while it was read.
///
/// # Errors
/// See [`SeedError`].
pub async fn seed(source: &Source, target: &Target) -> Result<Seeded, SeedError> {
    let db = coracle_server::settings::db(&target.data_dir);
    if db.exists() {
        return Err(SeedError::Exists(db));
    }
    let (partial, parent) = (db.with_extension("partial"), db.with_file_name(""));
    coracle_common::files::private_folder(&parent).map_err(|error| SeedError::File(parent.clone(), error))?;
    // The first error is the one to report.
    let seeded = Box::pin(build_unchanged(source, target, &partial)).await.inspect_err(|_| drop(remove(&partial)))?;
    let renamed = fs::rename(&partial, &db).and_then(|()| File::open(parent)?.sync_all());
    renamed.map(|()| seeded).map_err(|error| SeedError::File(db, error))
}

/// The freeze lets the API server's own writes pass, and no policy applies to policies.
async fn build_unchanged(source: &Source, target: &Target, db: &Path) -> Result<Seeded, SeedError> {
    let (mut before, mut changed) = (Versions::read(source).await?, String::new());
    for _ in 0..ATTEMPTS {
        remove(db)?;
        let node = start(target, db).await?;
        let seeded = fill(source, target, &node, before.revision).await;
        node.shutdown().await;
        let (seeded, after) = (seeded?, Versions::read(source).await?);
        // A kind that came or went shows among the definitions, which precede it.
        let Some(((kind, _), _)) = before.kinds.iter().zip(&after.kinds).find(|(old, new)| old != new) else {
            return Ok(seeded);
        };
        changed.clone_from(kind);
        before = after;
    }
    Err(SeedError::Changing(changed))
}

async fn start(target: &Target, db: &Path) -> Result<Node, SeedError> {
    kms::prepare(&target.data_dir, target.kms.as_ref()).await.map_err(store_error)?;
    coracle_raft::member_id(db).map_err(store_error)?;
    let (name, hardware) = (target.name.clone(), Fingerprint::read(db));
    Node::start(coracle_raft::Options { name, hardware, ..coracle_raft::Options::new(db) }).await.map_err(store_error)
}

async fn fill(source: &Source, target: &Target, node: &Node, last_revision: u64) -> Result<Seeded, SeedError> {
    // As after a restore, every resource version of k3s or of a reverted migration is too old, so its watcher lists again.
    let by = coracle_raft::revision_after(last_revision, SystemTime::now());
    node.propose(Command::BumpRevision { by }).await.map_err(store_error)?;
    coracle_upgrade::cluster_version::initialize(node).await.map_err(store_error)?;
    let secrets = JoinSecrets::default();
    let keyring =
        Keyring::open(&target.data_dir, node, &secrets, target.encrypts_secrets).await.map_err(store_error)?;
    let data_keys = keyring.keys.current().data.clone();
    let backend = cipher::backend(node.store().clone(), Arc::new(node.clone()), keyring.cluster_key.clone(), data_keys);
    let mut batch = Batch { backend, writes: Vec::new(), bytes: 0 };
    let (mut reader, mut inventory) = (Reader::new(source, &target.disabled).await?, Inventory::default());
    let (mut objects, mut has_addresses) = (0, false);
    while let Some(converted) = reader.next().await? {
        // k3s's IPAddresses must follow the reservations of their Services, which they replace.
        let is_first_address = *converted.resource == IP_ADDRESSES && !std::mem::replace(&mut has_addresses, true);
        if is_first_address || batch.bytes >= BATCH_BYTES {
            batch.flush().await?;
        }
        batch.add(&converted)?;
        inventory.add(&converted.resource, converted.object);
        objects += 1;
    }
    batch.flush().await?;
    let mut report = Report::default();
    reader.report(&mut report);
    if let Some(item) = report.items().iter().find(|item| item.verdict == Verdict::Blocks).cloned() {
        return Err(SeedError::Blocked { subject: item.subject, text: item.text, remedy: item.remedy });
    }
    inventory.save(&target.data_dir)?;
    Ok(Seeded { objects, revision: node.store().revision() })
}

impl Batch {
    fn add(&mut self, Converted { resource, object }: &Converted) -> Result<(), SeedError> {
        let key = prefix(&resource.group, &resource.plural, meta(object, "namespace")) + meta(object, "name");
        let value =
            object::encode(&object::head(&resource.api_version(), &resource.kind), object).map_err(store_error)?;
        self.bytes += value.len();
        let reserve = builtin(&resource.group, &resource.plural).and_then(|row| row.strategy.reservations);
        let rows = reserve.into_iter().flat_map(|reserve| reserve(object, &time::now())).chain([(key.into(), value)]);
        let then = rows.map(|(key, value)| Op::Put { key, value, lease: 0 }).collect();
        self.writes.push(Txn { then, ..Txn::default() });
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), SeedError> {
        let writes: Vec<_> = self.writes.drain(..).map(|txn| self.backend.txn(txn)).collect();
        self.bytes = 0;
        futures::future::try_join_all(writes).await.map(drop).map_err(store_error)
    }
}

impl Versions {
    async fn read(source: &Source) -> Result<Versions, SourceError> {
        let mut versions = Versions { kinds: Vec::new(), revision: 0 };
        for kind in kinds::discover(source).await? {
            // Leases are renewed all the time, and even a refused Service has an address for a moment.
            if *kind.resource == LEASES || *kind.resource == IP_ADDRESSES {
                continue;
            }
            let (mut pages, mut digest) = (Pages::of_metadata(source, &kind.path()), String::new());
            while let Some(object) = pages.next().await? {
                digest = quarantine::digest((digest, meta(&object, "uid"), meta(&object, "resourceVersion")));
            }
            versions.kinds.push((kind.resource.to_string(), digest));
            versions.revision = versions.revision.max(pages.revision);
        }
        Ok(versions)
    }
}

fn remove(directory: &Path) -> Result<(), SeedError> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(SeedError::File(directory.to_owned(), error)),
        _ => Ok(()),
    }
}

fn store_error(error: impl Into<BoxError>) -> SeedError {
    SeedError::Store(error.into())
}
