//! One pull at a time for a name and its credentials, so that replicas cost a registry one pull.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Instant;

use parking_lot::Mutex;

/// When the last finished pull began, and its result.
type Last<T> = tokio::sync::Mutex<Option<(Instant, T)>>;

/// Pulls that are running or waiting, by what they have in common.
pub(crate) struct PullQueue<K, T>(Mutex<BTreeMap<K, Weak<Last<T>>>>);

impl<K, T> Default for PullQueue<K, T> {
    fn default() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }
}

impl<K: Ord, T: Clone> PullQueue<K, T> {
    /// Runs `pull` when no other with this key is running, or takes the result of one that began after this call. An earlier one
    /// may have resolved a tag that has moved since. When a running pull is dropped, the next takes over.
    pub(crate) async fn run(&self, key: K, pull: impl Future<Output = T>) -> T {
        let arrived = Instant::now();
        let last = self.entry(key);
        let mut last = last.lock().await;
        if let Some((_, result)) = last.as_ref().filter(|(began, _)| *began > arrived) {
            return result.clone();
        }
        let began = Instant::now();
        let result = pull.await;
        *last = Some((began, result.clone()));
        result
    }

    fn entry(&self, key: K) -> Arc<Last<T>> {
        let mut entries = self.0.lock();
        entries.retain(|_, last| last.strong_count() > 0);
        entries.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let last = Arc::default();
            entries.insert(key, Arc::downgrade(&last));
            last
        })
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures::poll;

    use super::*;

    #[tokio::test]
    async fn waiting_pulls_share_one_that_began_after_them() {
        let queue = PullQueue::default();
        let (finish, finished) = tokio::sync::oneshot::channel();
        let mut first = Box::pin(queue.run("a", async { finished.await.unwrap() }));
        let (mut second, mut third) = (Box::pin(queue.run("a", ready(2))), Box::pin(queue.run("a", ready(3))));
        assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending() && poll!(&mut third).is_pending());
        assert_eq!(queue.run("b", ready(4)).await, 4);
        finish.send(1).unwrap();
        assert_eq!((first.await, second.await, third.await), (1, 2, 2));
        assert_eq!(queue.run("a", ready(5)).await, 5);
        assert_eq!(queue.0.lock().len(), 1);
    }

    #[tokio::test]
    async fn a_dropped_pull_is_taken_over() {
        let queue = PullQueue::default();
        let (mut first, mut second) = (Box::pin(queue.run("a", pending())), Box::pin(queue.run("a", ready(2))));
        assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
        drop(first);
        assert_eq!(second.await, 2);
    }
}
