//! Keys whose writes were refused because their namespace is full. With a backoff for each, thousands of them would keep the API busy
//! with refused writes, so a namespace retries one key at a time. A change of its objects still enqueues a parked key at once.

use std::collections::{BTreeSet, HashMap};
use std::ops::Bound;
use std::time::Duration;

use coracle_apimachinery::client::Key;
use parking_lot::Mutex;

use crate::queue::Queue;

const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// The parked keys of one queue, by namespace.
#[derive(Default)]
pub(crate) struct Parked(Mutex<HashMap<Box<str>, Waiting>>);

struct Waiting {
    keys: BTreeSet<Key>,
    /// The one of `keys` that is in the queue. They take turns, because a smaller write may fit.
    probe: Key,
}

impl Waiting {
    fn next_probe(&mut self) -> Option<Key> {
        let later = self.keys.range::<Key, _>((Bound::Excluded(&self.probe), Bound::Unbounded)).next();
        self.probe = later.or(self.keys.first())?.clone();
        Some(self.probe.clone())
    }
}

impl Queue {
    /// A write for the key was refused.
    pub(crate) fn park(&self, key: &Key) {
        let mut parked = self.parked.0.lock();
        let waiting = parked.entry(key.namespace().into());
        let waiting = waiting.or_insert_with(|| Waiting { keys: BTreeSet::new(), probe: key.clone() });
        waiting.keys.insert(key.clone());
        if waiting.probe == *key
            && let Some(probe) = waiting.next_probe()
        {
            self.add_after(probe, PROBE_INTERVAL);
        }
    }

    /// A pass ended without a refusal. If the key was parked there may be room, so the next one follows at once.
    pub(crate) fn unpark(&self, key: &Key) {
        let mut parked = self.parked.0.lock();
        let Some(waiting) = parked.get_mut(key.namespace()) else { return };
        if waiting.keys.remove(key) {
            match waiting.next_probe() {
                Some(probe) => self.add(probe),
                None => drop(parked.remove(key.namespace())),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_full_namespace_retries_one_key_at_a_time_and_all_once_there_is_room() {
        let (queue, begin) = (Queue::default(), Instant::now());
        (0..1000).for_each(|number| queue.park(&Key::new("a", &number.to_string())));
        let pass = async |end: fn(&Queue, &Key)| {
            let (key, _) = queue.next_of(false).await;
            end(&queue, &key);
            queue.done(&key);
            key
        };
        assert_ne!(pass(Queue::park).await, pass(Queue::park).await);
        assert_eq!(begin.elapsed().as_secs(), 10);
        for _ in 0..1000 {
            pass(Queue::unpark).await;
        }
        assert_eq!(begin.elapsed().as_secs(), 15);
        assert!(queue.parked.0.lock().is_empty());
    }
}
