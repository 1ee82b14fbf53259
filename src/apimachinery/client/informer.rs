//! Informers: one list and watch per resource feeds one cache, which all controllers share.
//!
//! Whoever subscribes gets every change once and in order, whether it came over the watch or from one of our own writes.

use std::collections::{BTreeMap, HashSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::Client;
use super::cache::{Cache, Delta};
use super::object::{Key, Object, parse};
use super::resource::Resource;
use super::watch::{Event, RawObject, Target, Watcher};

type Handler = Box<dyn Fn(&Delta) + Send + Sync>;

/// The cache of one resource and its subscribers.
pub struct Informer {
    resource: Resource,
    metadata_only: bool,
    cache: RwLock<Cache>,
    /// Held while a change is made and sent, so that all receive changes in one order.
    handlers: Mutex<Vec<(u64, Handler)>>,
    next_handler: AtomicU64,
    synced: watch::Sender<bool>,
}

/// Ends the subscription when dropped.
pub struct Subscription {
    informer: Arc<Informer>,
    id: u64,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.informer.handlers.lock().retain(|(id, _)| *id != self.id);
    }
}

impl Informer {
    fn new(resource: Resource, metadata_only: bool) -> Arc<Informer> {
        Arc::new(Informer {
            resource,
            metadata_only,
            cache: RwLock::default(),
            handlers: Mutex::default(),
            next_handler: AtomicU64::new(0),
            synced: watch::Sender::new(false),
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
        let id = self.next_handler.fetch_add(1, Ordering::Relaxed);
        let handler: Handler = Box::new(handler);
        let mut handlers = self.handlers.lock();
        let present: Vec<Arc<Object>> = self.cache.read().iter().cloned().collect();
        for object in present {
            notify(&handler, &Delta { old: None, new: Some(object) });
        }
        handlers.push((id, handler));
        Subscription { informer: self.clone(), id }
    }

    /// Waits until the cache has been filled for the first time.
    pub async fn synced(&self) {
        // The sender lives in self, so the only way out is the value.
        let mut synced = self.synced.subscribe();
        let _closed = synced.wait_for(|synced| *synced).await;
    }

    fn change(&self, change: impl FnOnce(&mut Cache) -> Option<Delta>) {
        let handlers = self.handlers.lock();
        let delta = change(&mut self.cache.write());
        if let Some(delta) = delta {
            handlers.iter().for_each(|(_, handler)| notify(handler, &delta));
        }
    }

    /// Lists and watches until cancelled.
    async fn run(self: Arc<Self>, client: Client, cancel: CancellationToken) {
        let target = Target { metadata_only: self.metadata_only, ..Target::all(self.resource.collection("")) };
        let mut watcher = Watcher::new(client, target);
        // The keys of a list that is under way.
        let mut listed: Option<HashSet<Key>> = None;
        while let Some(event) = cancel.run_until_cancelled(watcher.next()).await {
            match event {
                Event::Restarted => listed = Some(HashSet::new()),
                Event::Applied(raw) => {
                    if let Some(listed) = &mut listed {
                        listed.insert(Key::new(&raw.namespace, &raw.name));
                    }
                    if let Some(object) = self.decode(&raw, self.metadata_only) {
                        self.change(|cache| cache.watched(Arc::new(object)));
                    }
                }
                Event::Deleted(raw) => {
                    if let Some(last) = self.decode(&raw, true) {
                        self.change(|cache| cache.deleted(&last.key, &last.uid, last.resource_version));
                    }
                }
                Event::Synced => {
                    self.relisted(&listed.take().unwrap_or_default(), watcher.revision());
                    self.synced.send_replace(true);
                }
            }
        }
    }

    fn decode(&self, raw: &RawObject, metadata_only: bool) -> Option<Object> {
        parse(&self.resource, &raw.json, metadata_only)
            .inspect_err(
                |error| tracing::warn!(resource = %self.resource, name = raw.name, %error, "failed to decode an object"),
            )
            .ok()
    }

    fn relisted(&self, seen: &HashSet<Key>, revision: u64) {
        let handlers = self.handlers.lock();
        let deltas = self.cache.write().relisted(seen, revision);
        for delta in &deltas {
            handlers.iter().for_each(|(_, handler)| notify(handler, delta));
        }
    }
}

fn notify(handler: &Handler, delta: &Delta) {
    if catch_unwind(AssertUnwindSafe(|| handler(delta))).is_err() {
        tracing::error!("a subscriber of an informer panicked");
    }
}

/// All informers of one period of leadership, started when they are first used.
pub struct Informers {
    client: Client,
    cancel: CancellationToken,
    tasks: TaskTracker,
    full: Mutex<BTreeMap<Resource, Arc<Informer>>>,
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
        if let Some(informer) = full.get(resource) {
            return informer.clone();
        }
        let informer = Informer::new(resource.clone(), false);
        full.insert(resource.clone(), informer.clone());
        self.tasks.spawn(informer.clone().run(self.client.clone(), self.cancel.clone()));
        informer
    }

    /// An informer that knows at least the metadata: the full one when there is one, else one that keeps no bytes.
    pub fn metadata_of(&self, resource: &Resource) -> Arc<Informer> {
        if let Some(informer) = self.full.lock().get(resource) {
            return informer.clone();
        }
        let mut metadata = self.metadata.lock();
        if let Some((informer, _)) = metadata.get(resource) {
            return informer.clone();
        }
        let informer = Informer::new(resource.clone(), true);
        let cancel = self.cancel.child_token();
        metadata.insert(resource.clone(), (informer.clone(), cancel.clone()));
        self.tasks.spawn(informer.clone().run(self.client.clone(), cancel));
        informer
    }

    /// Ends the metadata informer of a resource that the API no longer serves.
    pub fn drop_metadata(&self, resource: &Resource) {
        if let Some((_, cancel)) = self.metadata.lock().remove(resource) {
            cancel.cancel();
        }
    }

    /// Stores the answer to a write, as bytes.
    pub fn observe(&self, resource: &Resource, bytes: &[u8]) {
        match parse(resource, bytes, false) {
            Ok(object) => self.observe_object(resource, &Arc::new(object)),
            Err(error) => tracing::debug!(%resource, %error, "the response to a write is not an object"),
        }
    }

    /// Stores the answer to a write.
    pub fn observe_object(&self, resource: &Resource, object: &Arc<Object>) {
        let informer = self.full.lock().get(resource).cloned();
        if let Some(informer) = informer {
            informer.change(|cache| cache.written(object.clone()));
        }
    }

    /// Removes an object whose deletion took effect at once.
    pub fn forget(&self, resource: &Resource, key: &Key, uid: &str) {
        let informer = self.full.lock().get(resource).cloned();
        if let Some(informer) = informer {
            informer.change(|cache| cache.forget(key, uid));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::{Value, json};

    use super::*;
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
}
