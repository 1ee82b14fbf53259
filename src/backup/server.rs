//! The running server whose store is backed up.

use std::sync::Arc;

use coracle_auth::pki::{ClusterKey, PkiError, record};
use coracle_raft::Node;
use coracle_storage::objects::Objects;
use serde_json::Value;

/// What backups need of a running server. Cheap to clone.
#[derive(Clone)]
pub struct Server {
    /// Its name, which is part of the names of its snapshots.
    pub name: String,
    /// Its store.
    pub node: Node,
    /// Opens the keys in the store and in its snapshots.
    pub cluster_key: Arc<ClusterKey>,
}

impl Server {
    /// An object in `kube-system`, decrypted.
    pub(crate) fn system_object(&self, plural: &str, name: &str) -> anyhow::Result<Option<Value>> {
        let store = self.node.store();
        let Some(row) = Objects::new(store.clone()).row("", plural, "kube-system", name)? else {
            return Ok(None);
        };
        let keys = record::load(store, &self.cluster_key)?.ok_or(PkiError::BadAuthority)?;
        let plain = keys.data.decrypt(&row.key, &row.value).map_err(anyhow::Error::msg)?;
        Ok(Some(serde_json::from_slice(&plain)?))
    }
}
