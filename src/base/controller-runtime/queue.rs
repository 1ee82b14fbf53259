//! A work queue of keys: each key waits at most once and is never worked on twice at the same time. Namespaces take turns, so
//! that the keys of one do not delay those of another. The keys that a term begins with are a backlog, which new keys overtake.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use coracle_apimachinery::client::{Backoff, Key};
use coracle_tasks::fair::Rotation;
use coracle_tasks::memory::Shrink;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

const RETRY_BASE: Duration = Duration::from_millis(5);
const RETRY_CAP: Duration = Duration::from_secs(60);
/// Objects state deadlines that no clock can hold. A key that comes early only sets its delay again.
const LONGEST_DELAY: Duration = Duration::from_secs(365 * 86_400);

/// The queue of one loop. Anyone adds; one runner takes.
#[derive(Default)]
pub struct Queue {
    inner: Mutex<Inner>,
    changed: Notify,
    pub(crate) parked: crate::parked::Parked,
}

/// The keys that wait for a worker, by owner, each with the time at which it became ready.
type Ready = Rotation<Box<str>, (Key, Instant)>;

/// The owners of those keys that do not belong to their namespace.
#[derive(Default)]
struct Owners(HashMap<Key, Box<str>>);

impl Owners {
    fn of<'a>(&'a self, key: &'a Key) -> &'a str {
        self.0.get(key).map_or(key.namespace(), |owner| owner)
    }
}

/// The keys that waited when the runner started.
struct Backlog {
    order: Ready,
    /// Those of `order` that have not been added again since.
    keys: HashSet<Key>,
    since: Instant,
    /// It alternates with new keys, so that neither starves.
    has_turn: bool,
}

impl Backlog {
    fn pop(&mut self, is_eligible: impl Fn(&str) -> bool) -> Option<(Key, Instant)> {
        loop {
            let (key, _) = self.order.pop(|owner| is_eligible(owner))?;
            if self.keys.remove(&key) {
                return Some((key, self.since));
            }
        }
    }
}

#[derive(Default)]
struct Inner {
    ready: Ready,
    backlog: Option<Backlog>,
    /// Asked for and not yet taken.
    dirty: HashSet<Key>,
    running: HashSet<Key>,
    delayed: BTreeSet<(Instant, Key)>,
    /// When each delayed key is due.
    due: HashMap<Key, Instant>,
    failures: HashMap<Key, Backoff>,
    owners: Owners,
}

impl Inner {
    /// The next key and the time at which it became ready.
    fn pop(&mut self, only_idle: bool) -> Option<(Key, Instant)> {
        self.backlog.take_if(|backlog| backlog.keys.is_empty());
        let Inner { ready, backlog, running, owners, .. } = self;
        let is_eligible = |owner: &str| !only_idle || running.iter().all(|key| owners.of(key) != owner);
        let Some(backlog) = backlog else { return ready.pop(|owner| is_eligible(owner)) };
        if !backlog.has_turn
            && let Some(new) = ready.pop(|owner| is_eligible(owner))
        {
            backlog.has_turn = true;
            return Some(new);
        }
        backlog.has_turn = false;
        backlog.pop(is_eligible).or_else(|| ready.pop(|owner| is_eligible(owner)))
    }

    fn make_ready(&mut self, key: Key) {
        self.ready.push(self.owners.of(&key).into(), (key, Instant::now()));
    }

    /// Frees what a key that is neither ready nor running has needed.
    fn release(&mut self, key: &Key) {
        if !self.due.contains_key(key) {
            self.owners.0.remove(key);
        }
        self.owners.0.shrink_if_sparse();
        self.dirty.shrink_if_sparse();
        self.due.shrink_if_sparse();
        self.failures.shrink_if_sparse();
    }

    fn backlog_len(&self) -> usize {
        self.backlog.as_ref().map_or(0, |backlog| backlog.keys.len())
    }

    fn add(&mut self, key: Key) {
        if let Some(backlog) = &mut self.backlog {
            backlog.keys.remove(&key);
        }
        if self.dirty.insert(key.clone()) && !self.running.contains(&key) {
            self.make_ready(key);
        }
    }

    fn schedule(&mut self, key: Key, due: Instant) {
        if let Some(replaced) = self.due.insert(key.clone(), due) {
            self.delayed.remove(&(replaced, key.clone()));
        }
        self.delayed.insert((due, key));
    }

    /// Makes the keys ready that are due, and returns when the next one is.
    fn promote(&mut self, now: Instant) -> Option<Instant> {
        while self.delayed.first()?.0 <= now {
            let (_, key) = self.delayed.pop_first()?;
            self.due.remove(&key);
            self.add(key);
        }
        self.delayed.first().map(|(due, _)| *due)
    }
}

impl Queue {
    /// Asks for the key to be worked on.
    pub fn add(&self, key: Key) {
        self.inner.lock().add(key);
        self.changed.notify_one();
    }

    /// As [`Queue::add`], for a cluster-scoped key. It takes turns as if `owner` were its namespace, also when it is retried.
    pub fn add_for(&self, owner: &str, key: Key) {
        let mut inner = self.inner.lock();
        inner.owners.0.insert(key.clone(), owner.into());
        inner.add(key);
        drop(inner);
        self.changed.notify_one();
    }

    /// Asks for the key after a delay; the earliest deadline wins.
    pub fn add_after(&self, key: Key, delay: Duration) {
        if delay.is_zero() {
            return self.add(key);
        }
        let due = Instant::now() + delay.min(LONGEST_DELAY);
        let mut inner = self.inner.lock();
        if inner.due.get(&key).is_some_and(|planned| *planned <= due) {
            return;
        }
        inner.schedule(key, due);
        drop(inner);
        self.changed.notify_one();
    }

    /// Ends all delays at each step of the system clock. For loops whose delays stand for dates; never returns.
    pub async fn follow_clock(self: std::sync::Arc<Self>) {
        let mut steps = coracle_apimachinery::clock::steps();
        loop {
            steps.next().await;
            self.inner.lock().promote(Instant::now() + LONGEST_DELAY);
            self.changed.notify_one();
        }
    }

    /// Asks for the key again after its own growing backoff.
    pub fn retry(&self, key: Key) {
        let delay = self
            .inner
            .lock()
            .failures
            .entry(key.clone())
            .or_insert_with(|| Backoff::new(RETRY_BASE, RETRY_CAP))
            .delay();
        self.add_after(key, delay);
    }

    /// The key went well: its next failure starts with a short backoff.
    pub fn succeeded(&self, key: &Key) {
        self.inner.lock().failures.remove(key);
    }

    /// How many keys are ready and wait.
    pub fn len(&self) -> usize {
        let inner = self.inner.lock();
        inner.ready.len() + inner.backlog_len()
    }

    /// How many keys are ready or delayed.
    pub(crate) fn key_count(&self) -> usize {
        let delayed = self.inner.lock().due.len();
        delayed + self.len()
    }

    /// Turns the keys that are ready into the backlog, unless there is one. No key may be in progress.
    pub(crate) fn defer_ready(&self) {
        let (mut inner, since) = (self.inner.lock(), Instant::now());
        if inner.backlog_len() == 0 {
            inner.promote(since);
            let (order, keys) = (std::mem::take(&mut inner.ready), std::mem::take(&mut inner.dirty));
            inner.backlog = Some(Backlog { order, keys, since, has_turn: false });
        }
    }

    pub(crate) fn has_backlog(&self) -> bool {
        self.inner.lock().backlog_len() > 0
    }

    /// Whether none is ready.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The next key to work on, and how long it has waited. Whoever takes it calls [`Queue::done`] afterwards.
    pub async fn next(&self) -> (Key, Duration) {
        self.next_of(false).await
    }

    /// As [`Queue::next`]; with `only_idle`, from the namespaces that have no key in progress.
    pub(crate) async fn next_of(&self, only_idle: bool) -> (Key, Duration) {
        // A new leader checks every object, and most need no request that would make the runner wait.
        tokio::task::coop::consume_budget().await;
        loop {
            let next_due = {
                let mut inner = self.inner.lock();
                let next_due = inner.promote(Instant::now());
                if let Some((key, since)) = inner.pop(only_idle) {
                    inner.dirty.remove(&key);
                    inner.running.insert(key.clone());
                    return (key, since.elapsed());
                }
                next_due
            };
            match next_due {
                Some(due) => tokio::select! {
                    () = self.changed.notified() => {}
                    () = tokio::time::sleep_until(due) => {}
                },
                None => self.changed.notified().await,
            }
        }
    }

    /// Whoever took keys died: they are to be worked on again.
    pub fn recover(&self) {
        let mut inner = self.inner.lock();
        let lost: Vec<Key> = inner.running.drain().collect();
        for key in lost {
            inner.dirty.insert(key.clone());
            inner.make_ready(key);
        }
    }

    /// Work on the key has ended; if it was asked for meanwhile it is ready again.
    pub fn done(&self, key: &Key) {
        let mut inner = self.inner.lock();
        inner.running.remove(key);
        if inner.dirty.contains(key) {
            inner.make_ready(key.clone());
            drop(inner);
            self.changed.notify_one();
        } else {
            inner.release(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> Key {
        Key::new("", name)
    }

    async fn taken(queue: &Queue) -> Option<Key> {
        tokio::time::timeout(Duration::from_millis(20), queue.next()).await.ok().map(|(key, _)| key)
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_waits_once_and_never_runs_twice_at_once() {
        let queue = Queue::default();
        queue.add(key("a"));
        queue.add(key("a"));
        assert_eq!(taken(&queue).await, Some(key("a")));
        queue.add(key("a"));
        assert_eq!(taken(&queue).await, None);
        queue.done(&key("a"));
        assert_eq!(taken(&queue).await, Some(key("a")));
        queue.done(&key("a"));
        assert_eq!(taken(&queue).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn of_two_delayed_wishes_the_earlier_one_counts_and_the_later_is_dropped() {
        let queue = Queue::default();
        let start = Instant::now();
        for delay in [900, 30, 60] {
            queue.add_after(key("a"), Duration::from_millis(delay));
        }
        assert_eq!(queue.next().await.0, key("a"));
        let waited = (Instant::now() - start).as_millis();
        assert!((30..900).contains(&waited), "{waited}");
        queue.done(&key("a"));
        assert!(queue.inner.lock().due.is_empty());
        assert_eq!(tokio::time::timeout(Duration::from_millis(100), queue.next()).await.ok(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn retries_come_later_and_later_until_a_success() {
        let queue = Queue::default();
        let mut waits = Vec::new();
        for round in 0..7 {
            if round == 6 {
                queue.succeeded(&key("a"));
            }
            let start = Instant::now();
            queue.retry(key("a"));
            waits.push(queue.inner.lock().due[&key("a")] - start);
            queue.next().await;
            queue.done(&key("a"));
        }
        assert!(waits[5] > Duration::from_millis(75), "{waits:?}");
        assert!(waits[6] <= Duration::from_millis(10), "{waits:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn namespaces_take_turns() {
        let queue = Queue::default();
        (0..1000).for_each(|n| queue.add(Key::new("busy", &n.to_string())));
        queue.add(Key::new("quiet", "a"));
        queue.add_after(Key::new("quiet", "never"), Duration::MAX);
        for expected in ["busy/0", "quiet/a", "busy/1", "busy/2"] {
            assert_eq!(taken(&queue).await.unwrap().as_str(), expected);
        }
        assert_eq!(queue.len(), 997);
    }

    #[tokio::test(start_paused = true)]
    async fn a_spare_worker_takes_only_a_namespace_without_work_in_progress() {
        use futures::FutureExt;
        let queue = Queue::default();
        for name in ["a", "b"] {
            queue.add(Key::new("busy", name));
        }
        queue.next().await;
        assert!(queue.next_of(true).now_or_never().is_none());
        queue.add(Key::new("another", "a"));
        assert_eq!(queue.next_of(true).await.0.namespace(), "another");
    }

    #[tokio::test(start_paused = true)]
    async fn new_keys_alternate_with_the_backlog_and_a_changed_key_leaves_it() {
        let queue = Queue::default();
        ["a", "b", "c", "d"].into_iter().for_each(|name| queue.add(key(name)));
        queue.defer_ready();
        ["new", "c"].into_iter().for_each(|name| queue.add(key(name)));
        assert_eq!(queue.len(), 5);
        for expected in ["new", "a", "c", "b", "d"] {
            assert_eq!(taken(&queue).await, Some(key(expected)));
        }
        assert_eq!((taken(&queue).await, queue.has_backlog()), (None, false));
    }

    #[tokio::test(start_paused = true)]
    async fn cluster_scoped_keys_take_turns_by_owner_also_when_retried() {
        use futures::FutureExt;
        let queue = Queue::default();
        ["a", "b"].into_iter().for_each(|name| queue.add_for("busy", key(name)));
        queue.add_for("quiet", key("c"));
        for expected in ["a", "c", "b"] {
            assert_eq!(taken(&queue).await, Some(key(expected)));
        }
        for name in ["b", "c"] {
            queue.retry(key(name));
            queue.done(&key(name));
        }
        tokio::time::sleep(RETRY_CAP).await;
        assert_eq!(queue.next_of(true).await.0, key("c"));
        assert!(queue.next_of(true).now_or_never().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn an_empty_queue_gives_its_memory_back() {
        let queue = Queue::default();
        for key in (0..5000).map(|n| key(&n.to_string())) {
            queue.add_for("owner", key.clone());
            queue.retry(key);
        }
        while let Some(key) = taken(&queue).await {
            queue.succeeded(&key);
            queue.done(&key);
        }
        let inner = queue.inner.lock();
        let left = [inner.dirty.capacity(), inner.due.capacity(), inner.failures.capacity(), inner.owners.0.capacity()];
        assert!(left.iter().all(|capacity| *capacity < 256), "{left:?}");
    }
}
