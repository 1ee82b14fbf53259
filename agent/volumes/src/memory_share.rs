//! The memory that a node keeps for the pods of a namespace outside their cgroups: environments, and files of Secrets and tokens.

use std::collections::HashMap;
use std::sync::Arc;

use coracle_apimachinery::quantity;
use coracle_common::pod::containers;
use coracle_common::pod::limits::{Budget, Exceeded};
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;

use crate::VolumeHost;

/// Bytes of a holding that are not counted, so that usual pods start in any number, also in a namespace that is at its limit.
const FREE: usize = 256 << 10;
const MIN_LIMIT: usize = 128 << 20;
/// The limit as a part of the node's memory. The runtime has several copies of an environment.
const NODE_DIVISOR: i64 = 128;

/// Counted bytes by namespace. Clones share them.
#[derive(Clone, Default)]
pub struct MemoryShares(Arc<Mutex<HashMap<String, usize>>>);

/// What one pod holds of its namespace's share, until this is dropped.
#[derive(Default)]
pub struct Holding {
    account: Option<(MemoryShares, String)>,
    counted: usize,
}

impl Holding {
    /// Changes the holding to `bytes`.
    ///
    /// # Errors
    /// It would grow beyond the namespace's share, and stays as it was.
    pub fn set(&mut self, host: &VolumeHost, pod: &Pod, bytes: usize) -> Result<(), Exceeded> {
        self.account.get_or_insert_with(|| (host.memory_shares.clone(), containers::namespace(pod).to_owned()));
        let memory = host.node.read().allocatable.get("memory").map_or(0, quantity::value);
        let default = usize::try_from(memory / NODE_DIVISOR).unwrap_or(0).max(MIN_LIMIT);
        self.resize(bytes, host.memory_share.unwrap_or(default))
    }

    fn resize(&mut self, bytes: usize, limit: usize) -> Result<(), Exceeded> {
        let Some((shares, namespace)) = &self.account else { return Ok(()) };
        let (mut shares, counted) = (shares.0.lock(), bytes.saturating_sub(FREE));
        let total = shares.get(namespace).copied().unwrap_or(0) - self.counted + counted;
        if counted > self.counted {
            let what = "the namespace's environments and projected files on this node (--namespace-memory-share)";
            Budget::new(what, limit).take(total)?;
        }
        match total {
            0 => shares.remove(namespace),
            _ => shares.insert(namespace.clone(), total),
        };
        self.counted = counted;
        Ok(())
    }
}

impl Drop for Holding {
    fn drop(&mut self) {
        // Shrinking cannot fail.
        let _ = self.resize(0, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_pods_of_a_namespace_share_a_limit_that_spares_small_pods_and_other_namespaces() {
        let shares = MemoryShares::default();
        let hold = |namespace: &str, bytes| {
            let mut holding = Holding { account: Some((shares.clone(), namespace.to_owned())), counted: 0 };
            holding.resize(bytes, MIN_LIMIT).map(|()| holding)
        };
        let large = FREE + MIN_LIMIT / 4;
        let mut held: Vec<_> = (0..10).filter_map(|_| hold("a", large).ok()).collect();
        assert_eq!(held.len(), 4);
        assert!(hold("a", FREE).is_ok() && hold("b", large).is_ok());
        assert!(held[0].resize(large + 1, MIN_LIMIT).is_err() && held[0].resize(large, MIN_LIMIT).is_ok());
        held.pop();
        assert!(hold("a", large).is_ok());
        held.clear();
        assert!(shares.0.lock().is_empty());
    }
}
