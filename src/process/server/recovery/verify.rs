//! `coracle snapshot verify`: reads a whole snapshot, opens its keys and decrypts every Secret. Nothing is written.

use std::path::{Path, PathBuf};

use coracle_auth::pki::{CLUSTER_KEY, ClusterKey, PkiError, record};
use coracle_backup::offsite::source::Fetched;
use coracle_raft::OfflineError;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use crate::encryption::{self, SECRETS};

/// A snapshot that can be restored.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Verified {
    /// Its path or URL.
    pub source: String,
    /// The revision of its state.
    pub revision: u64,
    /// The servers at that time.
    pub servers: Vec<String>,
    /// API objects, Secrets included.
    pub objects: u64,
    /// Secrets.
    pub secrets: u64,
    /// The key that opened it; `None` for the one that is sealed with it.
    pub cluster_key: Option<PathBuf>,
    /// Whether that key suffices on a new machine. If not, the snapshot predates a rotation of this server's keys.
    pub portable: bool,
}

/// Why a snapshot cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum VerifyError {
    /// The file is damaged.
    #[error(transparent)]
    Snapshot(#[from] OfflineError),
    /// The key file is damaged.
    #[error(transparent)]
    Key(#[from] PkiError),
    /// There is no key file.
    #[error(
        "the snapshot is intact, but its key {} is missing: pass --cluster-key with a copy of DATA/server/cluster.key", .0.display()
    )]
    NoKey(PathBuf),
    /// The key is not the snapshot's.
    #[error(
        "the snapshot is intact, but {} does not decrypt it: pass --cluster-key with its cluster's \
         DATA/server/cluster.key from when it was taken", .0.display()
    )]
    WrongKey(PathBuf),
    /// An object cannot be decrypted or parsed.
    #[error("{key} cannot be read: {why}")]
    Object {
        /// Its key in the store.
        key: String,
        /// What is wrong.
        why: String,
    },
}

/// Verifies with `key_file`, else with the key sealed in the snapshot, else with the keys in `data_dir`. Blocks.
///
/// # Errors
/// A restore would fail, or bring back an unreadable object.
pub fn verify(fetched: &Fetched, key_file: Option<&Path>, data_dir: &Path) -> Result<Verified, VerifyError> {
    let (file, mut sealed) = (&fetched.file, None);
    coracle_raft::read_snapshot(file, |row| {
        if row.key == record::KEYS_RECORD {
            sealed = Some(row.value.clone());
        }
    })?;
    let carried = fetched.cluster_key.as_ref().filter(|_| key_file.is_none());
    let path = key_file.map_or_else(|| data_dir.join(CLUSTER_KEY), Path::to_owned);
    let key = match carried {
        Some(text) => ClusterKey::parse(fetched.origin.as_ref(), text)?,
        None => ClusterKey::load(&path)?.ok_or_else(|| VerifyError::NoKey(path.clone()))?,
    };
    let opened = sealed.and_then(|sealed| record::open(&key, &sealed).ok());
    let head = coracle_raft::snapshot_head(file)?;
    let mut verified = Verified {
        source: fetched.origin.clone(),
        revision: head.revision,
        servers: head.members.into_iter().map(|member| member.name).collect(),
        cluster_key: carried.is_none().then_some(path),
        portable: opened.is_some(),
        ..Verified::default()
    };
    // A key that was named must do without the help of this server.
    let of_server = || {
        let is_own =
            key_file.is_none() && carried.is_none() && encryption::check_snapshot(data_dir, &key, file).is_ok();
        encryption::own_keys(data_dir, &key).filter(|_| is_own)
    };
    let keys = opened.or_else(of_server).ok_or_else(|| VerifyError::WrongKey(key.path().to_owned()))?;
    let mut fault = None;
    coracle_raft::read_snapshot(file, |row| {
        verified.objects += u64::from(row.key.starts_with(b"/registry/"));
        if row.key.starts_with(SECRETS) {
            verified.secrets += 1;
            let parse = |plain: bytes::Bytes| serde_json::from_slice::<IgnoredAny>(&plain).map_err(|it| it.to_string());
            if let Err(why) = keys.data.decrypt(&row.key, &row.value).and_then(parse) {
                fault.get_or_insert(VerifyError::Object { key: String::from_utf8_lossy(&row.key).into_owned(), why });
            }
        }
    })?;
    fault.map_or(Ok(verified), Err)
}
