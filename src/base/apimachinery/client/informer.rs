//! Informers: one list and watch per resource feeds one cache, which all controllers share.
//!
//! Whoever subscribes gets every change once and in order, whether it came over the watch or from one of our own writes.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coracle_tasks::{Task, budget};
use futures::future::{BoxFuture, join_all};
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use serde_json::Value;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::cache::{Cache, Delta};
use super::object::{Key, Object, parse_or_salvage};
use super::resource::{NAMESPACES, Resource};
use super::watch::{Event, RawObject, Target, Watcher};
use super::{Backoff, Client};
use crate::reading::Unreadable;
use crate::scan;

/// Objects that a new subscriber receives before changes of the cache get their turn.
const REPLAY_BATCH: usize = 512;
/// Delays between attempts to read the current revision.
const RETRY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

type Handler = Box<dyn Fn(&Delta) + Send + Sync>;

struct Subscriber {
    id: u64,
    handler: Handler,
    /// While it receives the existing objects: the last key that it has. Changes of later keys reach it with the rest.
    replayed: Option<Key>,
}

impl Subscriber {
    fn changed(&self, delta: &Delta) {
        if self.replayed.as_ref().is_none_or(|last| delta.latest().is_some_and(|object| object.key <= *last)) {
            notify(&self.handler, delta);
        }
    }
}

/// The cache of one resource and its subscribers.
pub struct Informer {
    resource: Resource,
    metadata_only: bool,
    cache: RwLock<Cache>,
    /// Held while a change is made and sent, so that all receive changes in one order.
    handlers: Mutex<Vec<Subscriber>>,
    next_handler: AtomicU64,
    /// The revision of the last list or catch-up; none before the first list has ended.
    synced: watch::Sender<Option<u64>>,
    /// The revision to catch up with.
    awaited: watch::Sender<u64>,
}

/// Ends the subscription when dropped.
pub struct Subscription {
    informer: Arc<Informer>,
    id: u64,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.informer.handlers.lock().retain(|subscriber| subscriber.id != self.id);
    }
}

impl Informer {
    fn new(resource: Resource, metadata_only: bool) -> Arc<Informer> {
        Arc::new(Informer {
            cache: RwLock::new(Cache::of(&resource)),
            resource,
            metadata_only,
            handlers: Mutex::default(),
            next_handler: AtomicU64::new(0),
            synced: watch::Sender::new(None),
            awaited: watch::Sender::new(0),
        })
    }

    /// The resource whose objects are here.
    pub fn resource(&self) -> &Resource {
        &self.resource
    }

    /// The cache. Hold it briefly and never over an await.
    pub fn read(&self) -> RwLockReadGuard<'_, Cache> {
        self.cache.read()
    }

    /// The object with this key, if the cache has it.
    pub fn get(&self, key: &Key) -> Option<Arc<Object>> {
        self.cache.read().get(key.as_str()).cloned()
    }

    /// Calls `handler` for every change, beginning with all objects there are. Handlers must not block nor write.
    pub fn subscribe(self: &Arc<Self>, handler: impl Fn(&Delta) + Send + Sync + 'static) -> Subscription {
        budget::shared(|| self.add_subscriber(Box::new(handler)))
    }

    fn add_subscriber(self: &Arc<Self>, handler: Handler) -> Subscription {
        let id = self.next_handler.fetch_add(1, Ordering::Relaxed);
        let mut handlers = self.handlers.lock();
        handlers.push(Subscriber { id, handler, replayed: Some(Key::new("", "")) });
        while let Some(subscriber) = handlers.iter_mut().find(|subscriber| subscriber.id == id)
            && let Some(last) = &subscriber.replayed
        {
            let batch: Vec<Arc<Object>> = self.cache.read().after(last).take(REPLAY_BATCH).cloned().collect();
            subscriber.replayed = batch.get(REPLAY_BATCH - 1).map(|object| object.key.clone());
            for object in batch {
                notify(&subscriber.handler, &Delta { old: None, new: Some(object) });
            }
            MutexGuard::bump(&mut handlers);
        }
        Subscription { informer: self.clone(), id }
    }

    /// Waits until the cache has been filled for the first time.
    pub async fn synced(&self) {
        // The sender lives in self, so the only way out is the value.
        let mut synced = self.synced.subscribe();
        let _closed = synced.wait_for(Option::is_some).await;
    }

    /// Waits until cache and subscribers have all changes up to `revision`.
    async fn reach(&self, revision: u64) {
        self.awaited.send_replace(revision);
        let mut synced = self.synced.subscribe();
        let _closed = synced.wait_for(|synced| *synced >= Some(revision)).await;
    }

    fn change(&self, change: impl FnOnce(&mut Cache) -> Option<Delta>) {
        budget::shared(|| {
            let handlers = self.handlers.lock();
            let delta = change(&mut self.cache.write());
            if let Some(delta) = delta {
                handlers.iter().for_each(|subscriber| subscriber.changed(&delta));
            }
        });
    }

    /// A restart lists again, which repairs the cache.
    fn supervise(self: &Arc<Self>, client: &Client, cancel: &CancellationToken) -> BoxFuture<'static, ()> {
        let task = Task::Informer.observing(cancel).about(&self.resource.to_string());
        task.run((self.clone(), client.clone(), cancel.clone()), |(this, client, cancel)| this.run(client, cancel))
    }

    /// Lists and watches until cancelled.
    async fn run(self: Arc<Self>, client: Client, cancel: CancellationToken) {
        let target = Target { metadata_only: self.metadata_only, ..Target::all(self.resource.collection("")) };
        let mut watcher = Watcher::new(client, target);
        // The keys of a list that is under way.
        let mut listed: Option<HashSet<Key>> = None;
        let mut awaited = self.awaited.subscribe();
        loop {
            let event = tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                Ok(()) = awaited.changed() => {
                    watcher.report_at(*awaited.borrow_and_update());
                    continue;
                }
                event = watcher.next() => event,
            };
            match event {
                Event::Restarted => listed = Some(HashSet::new()),
                Event::Applied(raw) => {
                    let key = self.apply(&raw);
                    if let Some(listed) = &mut listed {
                        listed.insert(key);
                    }
                }
                Event::Deleted(raw) => {
                    if let Some(last) = self.decode(&raw, true) {
                        self.change(|cache| cache.deleted(&last.key, &last.uid, last.resource_version));
                    }
                }
                Event::Synced => {
                    if let Some(listed) = listed.take() {
                        self.relisted(&listed, watcher.revision());
                    }
                    self.synced.send_replace(Some(watcher.revision()));
                }
            }
        }
    }

    /// Takes in a listed or watched state, and returns the cache's copy of its key.
    fn apply(&self, raw: &RawObject) -> Key {
        let key = Key::new(&raw.namespace, &raw.name);
        // The echo of one of our writes, and most of a second list, need no decoding.
        let revision = || scan::text(&raw.json, &["metadata", "resourceVersion"])?.parse::<u64>().ok();
        let cached = self.get(&key).filter(|cached| revision() == Some(cached.resource_version));
        let Some(object) = cached.or_else(|| self.decode(raw, self.metadata_only).map(Arc::new)) else { return key };
        let key = object.key.clone();
        self.change(|cache| cache.watched(object));
        key
    }

    fn decode(&self, raw: &RawObject, metadata_only: bool) -> Option<Object> {
        let report =
            |error: &serde_json::Error| Unreadable::new(&self.resource, &raw.namespace, &raw.name, 0, error).report();
        parse_or_salvage(&self.resource, &raw.json, metadata_only).inspect_err(report).ok()
    }

    fn relisted(&self, seen: &HashSet<Key>, revision: u64) {
        let handlers = self.handlers.lock();
        let deltas = self.cache.write().relisted(seen, revision);
        for delta in &deltas {
            handlers.iter().for_each(|subscriber| subscriber.changed(delta));
        }
    }
}

fn notify(handler: &Handler, delta: &Delta) {
    Task::InformerHandler.contain(&"", || handler(delta));
}

/// All informers of the control loops, started when they are first used.
pub struct Informers {
    client: Client,
    cancel: CancellationToken,
    tasks: TaskTracker,
    full: Mutex<BTreeMap<Resource, (Arc<Informer>, CancellationToken)>>,
    metadata: Mutex<BTreeMap<Resource, (Arc<Informer>, CancellationToken)>>,
}

impl Informers {
    /// No informer yet. `client` must be allowed to list and watch what they will be about.
    pub fn new(client: Client, cancel: CancellationToken, tasks: TaskTracker) -> Arc<Informers> {
        Arc::new(Informers { client, cancel, tasks, full: Mutex::default(), metadata: Mutex::default() })
    }

    /// The informer of a resource, with the objects' bytes.
    pub fn of(&self, resource: &Resource) -> Arc<Informer> {
        let mut full = self.full.lock();
        if let Some((informer, _)) = full.get(resource) {
            return informer.clone();
        }
        let informer = Informer::new(resource.clone(), false);
        let cancel = self.cancel.child_token();
        full.insert(resource.clone(), (informer.clone(), cancel.clone()));
        self.tasks.spawn(informer.supervise(&self.client, &cancel));
        informer
    }

    /// As [`Informers::of`], but starts no informer.
    pub fn existing(&self, resource: &Resource) -> Option<Arc<Informer>> {
        self.full.lock().get(resource).map(|(informer, _)| informer.clone())
    }

    /// Ends the informers that [`Informers::catch_up`] cannot wait for: unfilled ones, and those of metadata, which may follow an
    /// aggregated API. They must have no users.
    pub fn keep_only_filled(&self) {
        let mut ended = std::mem::take(&mut *self.metadata.lock()).into_iter().collect::<Vec<_>>();
        ended.extend(self.full.lock().extract_if(.., |_, (informer, _)| informer.synced.borrow().is_none()));
        for (_, (_, cancel)) in ended {
            cancel.cancel();
        }
    }

    /// Ends all informers, and waits for their tasks.
    pub async fn end(&self) {
        self.cancel.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// An informer that knows at least the metadata: the full one when there is one, else one that keeps no bytes.
    pub fn metadata_of(&self, resource: &Resource) -> Arc<Informer> {
        if let Some(informer) = self.existing(resource) {
            return informer;
        }
        let mut metadata = self.metadata.lock();
        if let Some((informer, _)) = metadata.get(resource) {
            return informer.clone();
        }
        let informer = Informer::new(resource.clone(), true);
        let cancel = self.cancel.child_token();
        metadata.insert(resource.clone(), (informer.clone(), cancel.clone()));
        self.tasks.spawn(informer.supervise(&self.client, &cancel));
        informer
    }

    /// Ends the metadata informer of a resource that the API no longer serves.
    pub fn drop_metadata(&self, resource: &Resource) {
        if let Some((_, cancel)) = self.metadata.lock().remove(resource) {
            cancel.cancel();
        }
    }

    fn all(&self) -> Vec<Arc<Informer>> {
        let mut all: Vec<Arc<Informer>> = self.full.lock().values().map(|(informer, _)| informer.clone()).collect();
        all.extend(self.metadata.lock().values().map(|(informer, _)| informer.clone()));
        all
    }

    /// Whether all caches have been filled.
    pub fn are_synced(&self) -> bool {
        self.all().iter().all(|informer| informer.synced.borrow().is_some())
    }

    /// The number of objects in all caches.
    pub fn object_count(&self) -> usize {
        self.all().iter().map(|informer| informer.read().len()).sum()
    }

    /// Waits until all caches, which must have been filled, hold everything that was written before this call. Only for resources
    /// in the server's own store, which share one sequence of revisions.
    pub async fn catch_up(&self) {
        let revision = self.current_revision().await;
        let all = self.all();
        join_all(all.iter().map(|informer| informer.reach(revision))).await;
    }

    /// A list without `resourceVersion` is linearizable.
    async fn current_revision(&self) -> u64 {
        let path = format!("{}?limit=1", NAMESPACES.collection(""));
        let mut backoff = Backoff::new(RETRY.0, RETRY.1);
        loop {
            let list = self.client.get::<Value>(&path).await;
            let list = list.inspect_err(|error| tracing::debug!(%error, "failed to read the current revision")).ok();
            if let Some(revision) = list.and_then(|list| list["metadata"]["resourceVersion"].as_str()?.parse().ok()) {
                return revision;
            }
            tokio::time::sleep(backoff.delay()).await;
        }
    }

    /// Stores the answer to a write, as bytes.
    pub fn observe(&self, resource: &Resource, bytes: &[u8]) {
        match parse_or_salvage(resource, bytes, false) {
            Ok(object) => self.observe_object(resource, &Arc::new(object)),
            Err(error) => tracing::debug!(%resource, %error, "the response to a write is not an object"),
        }
    }

    /// Stores the answer to a write.
    pub fn observe_object(&self, resource: &Resource, object: &Arc<Object>) {
        if let Some(informer) = self.existing(resource) {
            informer.change(|cache| cache.written(object.clone()));
        }
    }

    /// Removes an object whose deletion took effect at once.
    pub fn forget(&self, resource: &Resource, key: &Key, uid: &str) {
        if let Some(informer) = self.existing(resource) {
            informer.change(|cache| cache.forget(key, uid));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::client::object::parse;
    use crate::client::resource::PODS;
    use crate::client::testing::scripted;

    fn pod(name: &str, revision: u64) -> Value {
        json!({"metadata": {"name": name, "namespace": "n", "uid": name, "resourceVersion": revision.to_string()}})
    }

    fn list(items: &[Value], revision: u64) -> (u16, String) {
        (200, json!({"metadata": {"resourceVersion": revision.to_string()}, "items": items}).to_string())
    }

    fn events(events: &[(&str, Value)]) -> (u16, String) {
        let lines = events.iter().map(|(kind, object)| json!({"type": kind, "object": object}).to_string() + "\n");
        (200, lines.collect())
    }

    /// Runs an informer over these answers until the API has none left; what a subscriber received.
    async fn received(answers: Vec<(u16, String)>) -> Vec<String> {
        let expected = answers.len() + 1;
        let (client, requests) = scripted(answers);
        let cancel = CancellationToken::new();
        let informers = Informers::new(client, cancel.clone(), TaskTracker::new());
        let informer = informers.of(&PODS);
        let received: Arc<Mutex<Vec<String>>> = Arc::default();
        let log = received.clone();
        let _subscription = informer.subscribe(move |delta| {
            let sign = match (&delta.old, &delta.new) {
                (None, _) => '+',
                (Some(_), Some(_)) => '~',
                (_, None) => '-',
            };
            log.lock().push(format!("{sign}{}", delta.latest().unwrap().key.name()));
        });
        while requests.lock().len() < expected {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        cancel.cancel();
        received.lock().clone()
    }

    #[tokio::test(start_paused = true)]
    async fn subscribers_receive_what_is_listed_and_what_changes() {
        let changes = events(&[("MODIFIED", pod("a", 6)), ("DELETED", pod("b", 7))]);
        let received = received(vec![list(&[pod("a", 1), pod("b", 2)], 5), changes]).await;
        assert_eq!(received, ["+a", "+b", "~a", "-b"]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_expired_revision_lists_again_and_sends_what_changed_meanwhile() {
        let expired = json!({"kind": "Status", "code": 410, "message": "too old"});
        let received = received(vec![
            list(&[pod("a", 1), pod("b", 2)], 5),
            events(&[("ERROR", expired)]),
            list(&[pod("b", 8), pod("c", 9)], 9),
        ])
        .await;
        assert_eq!(received, ["+a", "+b", "~b", "+c", "-a"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_malformed_object_is_reported_and_exists_until_it_is_deleted() {
        let malformed = |revision| {
            let mut pod = pod("bad", revision);
            pod["metadata"]["namespace"] = json!("informer");
            pod["metadata"]["creationTimestamp"] = json!("yesterday");
            pod
        };
        let changes = events(&[("MODIFIED", malformed(6)), ("DELETED", malformed(7))]);
        let received = received(vec![list(&[malformed(1), pod("good", 2)], 5), changes]).await;
        assert_eq!(received, ["+bad", "+good", "~bad", "-bad"]);
        assert!(crate::reading::unreadable::recorded().iter().any(|object| object.namespace == "informer"));
    }

    #[test]
    fn a_subscriber_that_joins_during_changes_receives_each_state_once_and_in_order() {
        const OBJECTS: u64 = 8 * REPLAY_BATCH as u64;
        let informer = Informer::new(PODS.clone(), false);
        let put = |revision: u64| {
            // A stride that is coprime to the number of objects reaches keys on both sides of the replay.
            let json = pod(&(revision * 1001 % OBJECTS).to_string(), revision).to_string();
            informer.change(|cache| cache.watched(Arc::new(parse(&PODS, json.as_bytes(), false).unwrap())));
        };
        (1..=OBJECTS).for_each(put);
        let seen: Arc<Mutex<(BTreeMap<Key, u64>, usize)>> = Arc::default();
        let log = seen.clone();
        let _subscription = std::thread::scope(|scope| {
            scope.spawn(|| (OBJECTS + 1..=2 * OBJECTS).for_each(put));
            informer.subscribe(move |delta| {
                let (new, mut log) = (delta.new.as_ref().unwrap(), log.lock());
                let before = log.0.insert(new.key.clone(), new.resource_version);
                log.1 += usize::from(before != delta.old.as_ref().map(|old| old.resource_version));
            })
        });
        let cached = informer.read().iter().map(|object| (object.key.clone(), object.resource_version)).collect();
        assert_eq!(*seen.lock(), (cached, 0));
    }
}
