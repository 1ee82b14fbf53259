//! The nodes whose pods have used one connection. The revocation of such a node closes the connection, and so their watches.

use std::collections::BTreeSet;

use parking_lot::Mutex;

use super::UserInfo;
use super::authn::KeyChanges;

const NODE_NAME: &str = "authentication.kubernetes.io/node-name";
/// Most connections carry one pod's token. That of a proxy may carry those of every node.
const MAX_NODES: usize = 5000;

#[derive(Default)]
pub struct TokenNodes(Mutex<BTreeSet<String>>);

impl TokenNodes {
    /// A request was authenticated as `user`.
    pub fn note(&self, user: &UserInfo) {
        if let Some(node) = user.extra.get(NODE_NAME).and_then(|values| values.first()) {
            let mut nodes = self.0.lock();
            if !nodes.contains(node) && nodes.len() < MAX_NODES {
                nodes.insert(node.clone());
            }
        }
    }

    /// Returns when one of the nodes is revoked.
    pub async fn revoked(&self, mut changes: KeyChanges) {
        while changes.changed().await.is_ok() {
            let keys = changes.borrow().clone();
            if self.0.lock().iter().any(|node| keys.revocations.bars(node)) {
                return;
            }
        }
        std::future::pending::<()>().await;
    }
}
