//! The keys of the cluster as a running server has them: opened from the store or its copy on disk, and what is written under
//! the data dir kept equal to the record while servers change it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use coracle_apimachinery::clock;
use coracle_auth::pki::cluster_keys::bundle;
use coracle_auth::pki::{CLUSTER_KEY, ClusterKey, ClusterKeys, JoinSecrets, LiveKeys, PkiError, files, record};
use coracle_store::Store;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// The cluster key and what it opens.
#[derive(Clone)]
pub struct Keyring {
    /// Seals the record.
    pub cluster_key: Arc<ClusterKey>,
    /// Authorities and signing keys; the secrets of the tokens in here may be behind, see [`Keyring::current`].
    pub keys: LiveKeys,
    /// PEM of the CAs by which clients know the servers.
    pub root_ca: Arc<watch::Sender<Arc<str>>>,
    store: Store,
    data_dir: PathBuf,
    /// One writer of the files at a time.
    writing: Arc<Mutex<()>>,
    /// Revision of the record that this server's certificates and files are of.
    followed: Arc<AtomicU64>,
    /// Generation of the keys from [`Keyring::adopt`]; older records are not taken over.
    adopted: Arc<AtomicU64>,
}

/// How far a server has followed the record of the keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KeyState {
    /// Revision of the record that its certificates and files are of.
    pub revision: u64,
    /// Whether it holds the sealing key that a rotation names.
    pub sealing_key: bool,
    /// Always true. Without it, a server of the previous release refuses to encrypt Secrets.
    pub decrypts: bool,
    /// Always true. Without it, a server of the previous release refuses to revoke a node.
    pub revokes: bool,
}

impl Keyring {
    /// What the copy on disk holds, for a server that has no store yet.
    ///
    /// # Errors
    /// The copy is there and cannot be opened.
    pub fn cached(data_dir: &Path) -> Result<Option<ClusterKeys>, PkiError> {
        match ClusterKey::load(&data_dir.join(CLUSTER_KEY))? {
            Some(key) => record::read_cache(data_dir, &key),
            None => Ok(None),
        }
    }

    /// Opens the record of this server's store, else the copy, else makes the keys of a new cluster, whose tokens have `secrets`.
    ///
    /// # Errors
    /// They cannot be opened, or not be stored.
    pub async fn open(
        data_dir: &Path,
        node: &coracle_raft::Node,
        secrets: &JoinSecrets,
        encrypt_secrets: bool,
    ) -> Result<Keyring, PkiError> {
        let cluster_key = ClusterKey::load_or_create(&data_dir.join(CLUSTER_KEY))?;
        let keys = Box::pin(open_newest(data_dir, node, &cluster_key, secrets, encrypt_secrets)).await?;
        Ok(Keyring {
            cluster_key: Arc::new(cluster_key),
            root_ca: Arc::new(watch::Sender::new(bundle(&keys.server_roots()).into())),
            keys: Arc::new(keys).into(),
            store: node.store().clone(),
            data_dir: data_dir.to_owned(),
            writing: Arc::default(),
            followed: Arc::default(),
            adopted: Arc::default(),
        })
    }

    /// The keys with the secrets that are good now.
    ///
    /// # Errors
    /// The record cannot be read.
    pub fn current(&self) -> Result<ClusterKeys, PkiError> {
        record::load(&self.store, &self.cluster_key)?.ok_or(PkiError::BadAuthority)
    }

    /// The sealed record, for a server that joins.
    ///
    /// # Errors
    /// The record cannot be read.
    pub fn sealed(&self) -> Result<Bytes, PkiError> {
        record::sealed(&self.store)?.ok_or(PkiError::BadAuthority)
    }

    /// Takes over the record as the store has it: writes the copy, the tokens and the certificates of the authorities, and forgets
    /// sealing keys that seal nothing any more. Returns the record's revision; none while there is no record.
    ///
    /// # Errors
    /// The record cannot be read, or a file not be written. [`PkiError::WrongClusterKey`]: it is sealed with a key that other servers
    /// have.
    pub fn take_over(&self) -> Result<Option<u64>, PkiError> {
        let _turn = self.writing.lock();
        let row = self.store.get(record::KEYS_RECORD.as_bytes()).map_err(PkiError::Store)?;
        let Some(row) = row else { return Ok(None) };
        let (keys, sealed_with) = record::open_by(&self.cluster_key, &row.value)?;
        if keys.generation < self.adopted.load(Ordering::Relaxed) {
            return Ok(None);
        }
        // The copy first: what it was sealed with before may be forgotten next.
        record::write_cache(&self.data_dir, &row.value)?;
        self.cluster_key.seal_with(&sealed_with)?;
        if keys.rotation.is_none() {
            self.cluster_key.forget_others()?;
        }
        files::write_data_dir(&self.data_dir, &keys)?;
        let root_ca = bundle(&keys.server_roots());
        self.keys.replace(keys);
        self.root_ca.send_if_modified(|known| {
            let changed = **known != *root_ca;
            if changed {
                *known = root_ca.into();
            }
            changed
        });
        Ok(Some(row.mod_revision))
    }

    /// Uses the sealing keys and the record of another server until this store has caught up. The old keys stay on disk meanwhile, so
    /// a restart can request them again.
    pub(crate) fn adopt(&self, sealing_keys: &str, sealed: &[u8]) -> Result<(), PkiError> {
        let _turn = self.writing.lock();
        self.cluster_key.accept(sealing_keys)?;
        let keys = record::open(&self.cluster_key, sealed)?;
        self.adopted.store(keys.generation, Ordering::Relaxed);
        self.keys.replace(keys);
        Ok(())
    }

    /// Everything that this server makes with the keys is of this revision of the record now.
    pub fn has_followed(&self, revision: u64) {
        self.followed.fetch_max(revision, Ordering::AcqRel);
    }

    /// How far this server has followed.
    pub fn state(&self) -> KeyState {
        KeyState {
            revision: self.followed.load(Ordering::Acquire),
            sealing_key: !self.lacks_sealing_key(),
            decrypts: true,
            revokes: true,
        }
    }

    /// Whether a rotation names a sealing key that this server does not have.
    pub fn lacks_sealing_key(&self) -> bool {
        let keys = self.keys.current();
        let named = keys.rotation.as_ref().and_then(|rotation| rotation.sealing_key.as_deref());
        named.is_some_and(|id| !self.cluster_key.has(id))
    }
}

/// The record, unless the keys that were set aside before a snapshot was restored are of a later generation. The data keys of
/// both are kept: the restored Secrets need the one, later snapshots the other. So are revocations.
async fn open_newest(
    data_dir: &Path,
    node: &coracle_raft::Node,
    cluster_key: &ClusterKey,
    secrets: &JoinSecrets,
    encrypt_secrets: bool,
) -> Result<ClusterKeys, PkiError> {
    let mut stored = record::load(node.store(), cluster_key);
    if let Some(mut aside) = record::read_aside(data_dir, cluster_key)? {
        match &mut stored {
            Ok(Some(stored)) if stored.generation >= aside.generation => {
                let revoked = stored.keep_revocations(&aside);
                if stored.data.merge(&aside.data) || revoked {
                    record::supersede(node, cluster_key, stored).await?;
                }
            }
            older => {
                tracing::info!(
                    "the restored state predates a rotation of the cluster's keys; keeping the current keys"
                );
                if let Ok(Some(older)) = older {
                    older.data.merge(&aside.data);
                    aside.data = older.data.clone();
                }
                record::supersede(node, cluster_key, &aside).await?;
                *older = Ok(Some(aside));
            }
        }
    }
    record::forget_aside(data_dir)?;
    match stored {
        Ok(Some(keys)) => Ok(keys),
        Ok(None) => match record::read_cache(data_dir, cluster_key)? {
            Some(keys) => Ok(keys),
            None => record::create(data_dir, node, cluster_key, secrets, encrypt_secrets, clock::now()).await,
        },
        // It was sealed with a new key while this server was away; with the keys of the copy it asks the others for that.
        Err(error @ PkiError::WrongClusterKey(_)) => record::read_cache(data_dir, cluster_key)?.ok_or(error),
        Err(error) => Err(error),
    }
}
