//! The sealed record of the cluster's keys in the replicated store, outside of anything the API can address, and its copy under
//! the data dir: a server needs its keys to talk to the others, before it knows what they have agreed on.

use super::{ClusterKey, ClusterKeys, JoinSecrets, PkiError, files};
use bytes::Bytes;
use coracle_common::status::rotation::Phase;
use coracle_store::{Compare, Op, Store, Txn};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// Where the record lies.
pub const KEYS_RECORD: &str = "/coracle/keys";
/// Attempts at changing the record when others change it too.
const ATTEMPTS: usize = 5;

/// The copy under the data dir; sealed as in the store.
pub fn cache_path(data_dir: &Path) -> PathBuf {
    data_dir.join("server/keys.sealed")
}

/// Keeps a copy of the sealed record.
pub fn write_cache(data_dir: &Path, sealed: &[u8]) -> Result<(), PkiError> {
    files::write_if_changed(&cache_path(data_dir), sealed, 0o600)
}

/// What the copy holds; none when there is no copy.
pub fn read_cache(data_dir: &Path, cluster_key: &ClusterKey) -> Result<Option<ClusterKeys>, PkiError> {
    read_copy(cache_path(data_dir), cluster_key)
}

/// The copy while a snapshot takes the place of the store.
fn aside_path(data_dir: &Path) -> PathBuf {
    data_dir.join("server/keys.aside")
}

/// Whether a server has run in the folder: there is a copy, be it set aside.
pub fn has_copy(data_dir: &Path) -> bool {
    cache_path(data_dir).exists() || aside_path(data_dir).exists()
}

/// Sets the copy aside: the state of a snapshot comes back, but not keys that were replaced since.
pub fn set_aside(data_dir: &Path) -> Result<(), PkiError> {
    let path = cache_path(data_dir);
    match std::fs::rename(&path, aside_path(data_dir)) {
        Err(source) if source.kind() != std::io::ErrorKind::NotFound => Err(PkiError::File { path, source }),
        _ => Ok(()),
    }
}

/// What was set aside.
pub fn read_aside(data_dir: &Path, cluster_key: &ClusterKey) -> Result<Option<ClusterKeys>, PkiError> {
    match read_copy(aside_path(data_dir), cluster_key) {
        // The operator has put the key of the snapshot there, so he wants its keys.
        Err(PkiError::WrongClusterKey(_)) => Ok(None),
        result => result,
    }
}

/// Removes what was set aside.
pub fn forget_aside(data_dir: &Path) -> Result<(), PkiError> {
    let path = aside_path(data_dir);
    match std::fs::remove_file(&path) {
        Err(source) if source.kind() != std::io::ErrorKind::NotFound => Err(PkiError::File { path, source }),
        _ => Ok(()),
    }
}

fn read_copy(path: PathBuf, cluster_key: &ClusterKey) -> Result<Option<ClusterKeys>, PkiError> {
    match std::fs::read(&path) {
        Ok(sealed) => open(cluster_key, &sealed).map(Some),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(PkiError::File { path, source }),
    }
}

/// Opens a sealed record.
pub fn open(cluster_key: &ClusterKey, sealed: &[u8]) -> Result<ClusterKeys, PkiError> {
    open_by(cluster_key, sealed).map(|(keys, _)| keys)
}

/// Opens a sealed record, and says with which key.
pub fn open_by(cluster_key: &ClusterKey, sealed: &[u8]) -> Result<(ClusterKeys, String), PkiError> {
    let (plain, key) = cluster_key.open_by(KEYS_RECORD, sealed)?;
    Ok((ClusterKeys::from_record(&plain)?, key))
}

/// Seals a record. From the moment on in which it holds new authorities only the new key will do.
pub fn seal(cluster_key: &ClusterKey, keys: &ClusterKeys) -> Result<Vec<u8>, PkiError> {
    let rotation = keys.rotation.as_ref().filter(|rotation| rotation.phase != Phase::Seal);
    let key = rotation.map(|rotation| rotation.sealing_key.as_deref().ok_or(PkiError::BadKey)).transpose()?;
    cluster_key.seal_by(key, KEYS_RECORD, &keys.to_record()?)
}

/// The sealed record as this server's store has it.
pub fn sealed(store: &Store) -> Result<Option<Bytes>, PkiError> {
    Ok(store.get(KEYS_RECORD.as_bytes()).map_err(PkiError::Store)?.map(|row| row.value))
}

/// The keys as this server's store has them.
pub fn load(store: &Store, cluster_key: &ClusterKey) -> Result<Option<ClusterKeys>, PkiError> {
    sealed(store)?.map(|sealed| open(cluster_key, &sealed)).transpose()
}

/// Makes the keys of a new cluster, unless they are there.
pub async fn create(
    data_dir: &Path,
    node: &coracle_raft::Node,
    cluster_key: &ClusterKey,
    secrets: &JoinSecrets,
    encrypt_secrets: bool,
    now: SystemTime,
) -> Result<ClusterKeys, PkiError> {
    let mut keys = super::supplied::keys(&data_dir.join("server"), now)?;
    if encrypt_secrets {
        keys.data.rotate()?;
    }
    keys.set_secrets(secrets);
    if write(node, cluster_key, &keys, 0).await? {
        tracing::info!(server_ca = keys.server_ca.common_name(), "cluster keys created");
        return Ok(keys);
    }
    load(node.store(), cluster_key)?.ok_or(PkiError::BadAuthority)
}

/// Changes the newest record; again if somebody else changed it meanwhile.
pub async fn change(
    node: &coracle_raft::Node,
    cluster_key: &ClusterKey,
    change: impl Fn(&mut ClusterKeys) -> Result<(), PkiError>,
) -> Result<(), PkiError> {
    for _ in 0..ATTEMPTS {
        node.read_barrier().await.map_err(PkiError::Propose)?;
        let (txn, ()) = prepare(node.store(), cluster_key, &change)?;
        if node.txn(txn).await.map_err(PkiError::Propose)?.succeeded {
            return Ok(());
        }
    }
    Err(PkiError::Busy)
}

/// The transaction that changes the record unless somebody else does so first, and the result of `change`.
pub(crate) fn prepare<T>(
    store: &Store,
    cluster_key: &ClusterKey,
    change: impl FnOnce(&mut ClusterKeys) -> Result<T, PkiError>,
) -> Result<(Txn, T), PkiError> {
    let row = store.get(KEYS_RECORD.as_bytes()).map_err(PkiError::Store)?.ok_or(PkiError::BadAuthority)?;
    let mut keys = open(cluster_key, &row.value)?;
    let result = change(&mut keys)?;
    Ok((replacement(cluster_key, &keys, row.mod_revision)?, result))
}

/// Gives both join tokens new secrets; the old ones end at once. Nothing else changes, so nothing restarts.
pub async fn rotate_secrets(node: &coracle_raft::Node, cluster_key: &ClusterKey) -> Result<(), PkiError> {
    change(node, cluster_key, |keys| {
        keys.old_secrets = None;
        keys.renew_secrets()
    })
    .await
}

/// Puts the keys of a copy in place of the record that a snapshot brought, when that is of before a rotation: its state comes
/// back, its keys do not. The sealed copy must have been opened before.
pub async fn supersede(
    node: &coracle_raft::Node,
    cluster_key: &ClusterKey,
    keys: &ClusterKeys,
) -> Result<(), PkiError> {
    node.read_barrier().await.map_err(PkiError::Propose)?;
    let row = node.store().get(KEYS_RECORD.as_bytes()).map_err(PkiError::Store)?;
    match write(node, cluster_key, keys, row.map_or(0, |row| row.mod_revision)).await? {
        true => Ok(()),
        false => Err(PkiError::Busy),
    }
}

/// Writes the record over the one of `revision`; false when that is no longer the newest.
async fn write(
    node: &coracle_raft::Node,
    cluster_key: &ClusterKey,
    keys: &ClusterKeys,
    revision: u64,
) -> Result<bool, PkiError> {
    let txn = replacement(cluster_key, keys, revision)?;
    Ok(node.txn(txn).await.map_err(PkiError::Propose)?.succeeded)
}

fn replacement(cluster_key: &ClusterKey, keys: &ClusterKeys, revision: u64) -> Result<Txn, PkiError> {
    let sealed = seal(cluster_key, keys)?;
    let key = Bytes::from_static(KEYS_RECORD.as_bytes());
    Ok(Txn {
        compare: vec![Compare::ModRevision { key: key.clone(), equals: revision }],
        then: vec![Op::Put { key, value: sealed.into(), lease: 0 }],
        or_else: vec![],
    })
}
