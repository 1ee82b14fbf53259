//! Encrypts the Secrets that a server's own node caches for a boot without a majority.

use std::sync::Arc;
use std::{fmt, io};

use coracle_auth::pki::data_keys::key_of;
use coracle_auth::pki::{ClusterKey, LiveKeys};
use coracle_host::secret_file::Seal;

/// Uses the data keys, because former ones are kept after a rotation. A cluster without any uses the cluster key.
struct NodeCache {
    keys: LiveKeys,
    cluster_key: Arc<ClusterKey>,
}

/// The encryption for the node of this server.
pub fn seal(keys: LiveKeys, cluster_key: Arc<ClusterKey>) -> Arc<dyn Seal> {
    Arc::new(NodeCache { keys, cluster_key })
}

impl Seal for NodeCache {
    fn seal(&self, name: &str, plain: Vec<u8>) -> io::Result<Vec<u8>> {
        let keys = self.keys.current();
        let sealed = match keys.data.active() {
            Some(_) => keys.data.encrypt_in_place(name.as_bytes(), plain),
            None => self.cluster_key.seal(name, &plain),
        };
        sealed.map_err(io::Error::other)
    }

    fn open(&self, name: &str, sealed: Vec<u8>) -> Option<Vec<u8>> {
        if key_of(&sealed).is_some() {
            self.keys.current().data.decrypt_in_place(name.as_bytes(), sealed).ok()
        } else {
            self.cluster_key.open(name, &sealed).ok()
        }
    }
}

impl fmt::Debug for NodeCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeCache").finish_non_exhaustive()
    }
}
