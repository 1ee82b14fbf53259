//! The running server whose store is backed up.

use std::sync::Arc;
use std::time::Duration;

use coracle_auth::pki::{ClusterKey, ClusterKeys, PkiError, record};
use coracle_raft::Node;
use coracle_storage::objects::Objects;
use serde::Deserialize;
use serde_json::Value;

/// The key that marks the store of a restore drill.
pub const DRILL_KEY: &str = "/coracle/drill";
const STATE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The metadata of `kube-system`, which identifies a cluster across restores and key rotations.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ClusterIdentity {
    pub(crate) uid: String,
    pub(crate) creation_timestamp: String,
}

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
    /// `None` until this server has received the cluster's state.
    pub(crate) fn identity(&self) -> anyhow::Result<Option<ClusterIdentity>> {
        #[derive(Deserialize)]
        struct Namespace {
            metadata: ClusterIdentity,
        }
        let namespace =
            Objects::new(self.node.store().clone()).get::<Namespace>("", "namespaces", "", "kube-system")?;
        Ok(namespace.map(|namespace| namespace.metadata))
    }

    pub(crate) fn is_drill(&self) -> bool {
        self.node.store().get(DRILL_KEY.as_bytes()).is_ok_and(|row| row.is_some())
    }

    /// A server that is still joining has nothing to back up.
    pub(crate) async fn wait_for_state(&self) -> ClusterIdentity {
        loop {
            if let Ok(Some(identity)) = self.identity() {
                return identity;
            }
            tokio::time::sleep(STATE_POLL_INTERVAL).await;
        }
    }

    pub(crate) fn keys(&self) -> Result<ClusterKeys, PkiError> {
        record::load(self.node.store(), &self.cluster_key)?.ok_or(PkiError::BadAuthority)
    }

    /// An object in `kube-system`, decrypted.
    pub(crate) fn system_object(&self, plural: &str, name: &str) -> anyhow::Result<Option<Value>> {
        let store = self.node.store();
        let Some(row) = Objects::new(store.clone()).row("", plural, "kube-system", name)? else {
            return Ok(None);
        };
        let plain = self.keys()?.data.decrypt(&row.key, &row.value).map_err(anyhow::Error::msg)?;
        Ok(Some(serde_json::from_slice(&plain)?))
    }
}
