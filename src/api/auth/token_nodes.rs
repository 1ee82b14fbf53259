//! The revocable tokens that one connection has carried: those of pods, by node, and those of `coracle kubeconfig`. The end of one
//! closes the connection, and so its watches and sessions.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_apimachinery::clock;
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::UserInfo;
use super::authn::KeyChanges;
use super::pki::{ClusterKeys, user_tokens};

/// The key in `extra` of the node that a token is bound to.
pub const NODE_NAME: &str = "authentication.kubernetes.io/node-name";
/// Most connections carry one pod's token. That of a proxy may carry those of every node.
const MAX_NODES: usize = 5000;

/// What one connection has carried.
#[derive(Default)]
pub struct TokenNodes {
    nodes: Mutex<BTreeSet<String>>,
    /// IDs of valid tokens, which are limited in number.
    user_tokens: Mutex<BTreeSet<String>>,
    /// A token is checked once more after it is noted: it may have been revoked since its request was authenticated.
    noted: Notify,
}

impl TokenNodes {
    /// A request was authenticated as `user`.
    pub fn note(&self, user: &UserInfo) {
        if let Some(node) = user.extra.get(NODE_NAME).and_then(|values| values.first()) {
            let mut nodes = self.nodes.lock();
            if !nodes.contains(node) && nodes.len() < MAX_NODES {
                nodes.insert(node.clone());
            }
        } else if let Some(id) = user_tokens::id_of_user(user) {
            let mut ids = self.user_tokens.lock();
            if !ids.contains(id) {
                ids.insert(id.to_owned());
                self.noted.notify_one();
            }
        }
    }

    /// Whether the connection has carried no revocable token.
    pub fn is_empty(&self) -> bool {
        self.nodes.lock().is_empty() && self.user_tokens.lock().is_empty()
    }

    /// Returns when one of the nodes is revoked, or a token of `coracle kubeconfig` is revoked or expires.
    pub async fn revoked(&self, mut changes: KeyChanges) {
        loop {
            let keys = changes.borrow_and_update().clone();
            let remaining = self.remaining(&keys, clock::timestamp());
            drop(keys);
            let expiry = async {
                match remaining {
                    Some(time) => Box::pin(tokio::time::sleep(time)).await,
                    None => std::future::pending().await,
                }
            };
            if remaining == Some(Duration::ZERO) {
                return;
            }
            tokio::select! {
                Ok(()) = changes.changed() => {}
                () = self.noted.notified() => {}
                () = expiry => {}
            }
        }
    }

    /// The time until the first token ends; `None` if none will under these keys.
    fn remaining(&self, keys: &ClusterKeys, now: Timestamp) -> Option<Duration> {
        if self.nodes.lock().iter().any(|node| keys.revocations.bars(node)) {
            return Some(Duration::ZERO);
        }
        let left = |id: &String| match keys.user_tokens.grant(id, now) {
            Some(grant) => grant.expires.duration_since(now).unsigned_abs(),
            None => Duration::ZERO,
        };
        self.user_tokens.lock().iter().map(left).min()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::SystemTime;

    use futures::FutureExt;

    use super::*;
    use crate::pki::LiveKeys;
    use crate::pki::user_tokens::{Grant, NewToken};

    #[tokio::test]
    async fn a_connection_ends_with_its_token_even_if_that_was_revoked_before_it_was_noted() {
        let (mut keys, now) = (ClusterKeys::generate(SystemTime::now()).unwrap(), Timestamp::now());
        let (token, hour) = (NewToken::generate().unwrap(), Duration::from_secs(3600));
        let without = keys.copy().unwrap();
        let grant = Grant { user: "jane".into(), groups: Vec::new(), created: now, expires: now + hour };
        keys.user_tokens.add(&token, grant, 0).unwrap();
        let user = keys.user_tokens.authenticate(&token.text, now).unwrap();
        let live = LiveKeys::from(Arc::new(keys));
        let (early, late) = (TokenNodes::default(), TokenNodes::default());
        early.note(&user);
        let remaining = |at| early.remaining(&live.current(), at);
        assert_eq!([remaining(now), remaining(now + hour)], [Some(hour), Some(Duration::ZERO)]);

        let mut ends = [&early, &late].map(|tokens| Box::pin(tokens.revoked(live.changes())));
        assert!(ends[0].as_mut().now_or_never().is_none());
        live.replace(without);
        assert_eq!(ends.each_mut().map(|end| end.as_mut().now_or_never()), [Some(()), None]);
        late.note(&user);
        assert!(ends[1].as_mut().now_or_never().is_some());
    }
}
