//! The cluster's keys as they are now.

use super::ClusterKeys;
use std::sync::Arc;
use tokio::sync::watch;

/// Keys that are replaced while everything runs. Clones are one.
#[derive(Clone, Debug)]
pub struct LiveKeys(Arc<watch::Sender<Arc<ClusterKeys>>>);

impl LiveKeys {
    /// What they are at this moment; not to be kept.
    pub fn current(&self) -> Arc<ClusterKeys> {
        self.0.borrow().clone()
    }

    /// From now on these are the keys.
    pub fn replace(&self, keys: ClusterKeys) {
        self.0.send_replace(Arc::new(keys));
    }

    /// Signals every change.
    pub fn changes(&self) -> watch::Receiver<Arc<ClusterKeys>> {
        self.0.subscribe()
    }
}

impl From<Arc<ClusterKeys>> for LiveKeys {
    fn from(keys: Arc<ClusterKeys>) -> LiveKeys {
        LiveKeys(Arc::new(watch::Sender::new(keys)))
    }
}

impl From<&Arc<ClusterKeys>> for LiveKeys {
    fn from(keys: &Arc<ClusterKeys>) -> LiveKeys {
        keys.clone().into()
    }
}

impl From<&LiveKeys> for LiveKeys {
    fn from(keys: &LiveKeys) -> LiveKeys {
        keys.clone()
    }
}
