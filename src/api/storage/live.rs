//! An index over a range of the store that is brought up to date by whoever reads it: no task of its own, no wake-ups while
//! idle, and a reader sees every write that was acknowledged before it asked.

use super::objects::ObjectError;
use crate::heavy;
use bytes::Bytes;
use coracle_apimachinery::budget;
use coracle_store::{
    EventKind, KeyValue, RangeRequest, Store, StoreError, WatchBatch, WatchError, WatchRequest, Watcher, key_after,
    prefix_end,
};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

/// Bytes of rows that are read at once to build an index.
const PAGE: usize = 256 * 1024;
/// Revisions that may take tens of milliseconds to catch up with.
const FAR_BEHIND: u64 = 1000;

/// What an index does with the rows of its range.
pub trait Fold: Default {
    /// An empty index that is to replace this one.
    fn successor(&self) -> Self {
        Self::default()
    }
    /// A row was written; `key` is relative to the range's prefix.
    fn put(&mut self, key: &str, row: &KeyValue);
    /// A row was deleted.
    fn delete(&mut self, key: &str);
}

/// An index of one fact about each row, by key.
pub struct Facts<T>(pub BTreeMap<Box<str>, T>);

impl<T> Default for Facts<T> {
    fn default() -> Self {
        Facts(BTreeMap::new())
    }
}

impl<T> Facts<T> {
    /// Whether there is an object in the namespace.
    pub fn has_namespace(&self, namespace: &str) -> bool {
        // Most clusters have none at all.
        !self.0.is_empty() && {
            let prefix: Box<str> = format!("{namespace}/").into();
            self.0.range(prefix.clone()..).next().is_some_and(|(key, _)| key.starts_with(&*prefix))
        }
    }
}

/// What [`Facts`] keeps of a stored object.
pub trait Fact {
    fn of(json: &[u8]) -> Self;
}

/// That it exists.
impl Fact for () {
    fn of(_: &[u8]) {}
}

impl<T: Fact> Fold for Facts<T> {
    fn put(&mut self, key: &str, row: &KeyValue) {
        self.0.insert(key.into(), T::of(&row.value));
    }

    fn delete(&mut self, key: &str) {
        self.0.remove(key);
    }
}

/// An index of type `T` over all keys with one prefix.
pub struct Live<T> {
    store: Store,
    prefix: String,
    /// Store revision up to which `index` is complete.
    seen: AtomicU64,
    index: RwLock<T>,
    watcher: Mutex<Option<Watcher>>,
    preparing: tokio::sync::Mutex<()>,
}

impl<T: Fold> Live<T> {
    pub fn new(store: Store, prefix: &str) -> Live<T> {
        let (watcher, preparing) = Default::default();
        Live { store, prefix: prefix.to_owned(), seen: AtomicU64::new(0), index: RwLock::default(), watcher, preparing }
    }

    /// The index, complete up to the newest revision of the store.
    pub fn read(&self) -> Result<RwLockReadGuard<'_, T>, ObjectError> {
        let revision = self.store.revision();
        if self.seen.load(Ordering::Acquire) < revision || revision == 0 {
            budget::shared(|| self.catch_up(&mut self.watcher.lock(), revision))?;
        }
        Ok(self.index.read())
    }

    /// Does the work of the next read outside the async workers if it may be long: building the index of 150,000 pods takes
    /// seconds, in which those who need it would block every worker.
    pub async fn prepare(&self) {
        let is_far_behind = || self.store.revision().saturating_sub(self.seen.load(Ordering::Acquire)) > FAR_BEHIND;
        if is_far_behind() {
            let _turn = self.preparing.lock().await;
            if is_far_behind() {
                // The read that follows reports an error.
                heavy::without_turn(|| drop(self.read()));
            }
        }
    }

    /// As [`Live::read`], with the exact revision that the index shows.
    pub fn read_with_revision(&self) -> Result<(RwLockReadGuard<'_, T>, u64), ObjectError> {
        let mut slot = self.watcher.lock();
        budget::shared(|| self.catch_up(&mut slot, self.store.revision()))?;
        Ok((self.index.read(), slot.as_ref().map_or(0, Watcher::delivered)))
    }

    fn catch_up(&self, slot: &mut Option<Watcher>, revision: u64) -> Result<(), StoreError> {
        let is_current = match slot {
            Some(watcher) => drain(watcher, |batch| self.fold_events(&mut self.index.write(), batch))?,
            None => false,
        };
        if !is_current {
            *slot = None;
            *slot = Some(self.rebuild()?);
        }
        self.seen.fetch_max(revision, Ordering::AcqRel);
        Ok(())
    }

    /// Reads the range in pages, each at the newest revision, and the events in between, so that it takes neither the memory of
    /// all rows nor history for as long as it lasts. An event may repeat an older state of a row; the newer ones follow it.
    fn rebuild(&self) -> Result<Watcher, StoreError> {
        let (start, end) = (Bytes::copy_from_slice(self.prefix.as_bytes()), prefix_end(self.prefix.as_bytes()));
        let mut page = RangeRequest { start: start.clone(), end: end.clone(), bytes: PAGE, ..RangeRequest::default() };
        let mut watcher = self.store.watch(WatchRequest { start, end, from_revision: None })?;
        let mut index = self.index.read().successor();
        loop {
            let rows = self.store.range(&page)?;
            rows.kvs.iter().for_each(|row| self.fold(&mut index, EventKind::Put, row));
            if !drain(&mut watcher, |batch| self.fold_events(&mut index, batch))? {
                return Err(StoreError::Compacted { compacted: self.store.compacted_revision() });
            }
            let Some(last) = rows.kvs.last().filter(|_| rows.more) else { break };
            page.start = key_after(&last.key);
        }
        *self.index.write() = index;
        Ok(watcher)
    }

    fn fold_events(&self, index: &mut T, batch: &WatchBatch) {
        batch.events.iter().for_each(|event| self.fold(index, event.kind, &event.kv));
    }

    fn fold(&self, index: &mut T, kind: EventKind, row: &KeyValue) {
        let key = row.key.strip_prefix(self.prefix.as_bytes()).and_then(|key| std::str::from_utf8(key).ok());
        match (key, kind) {
            (Some(key), EventKind::Put) => index.put(key, row),
            (Some(key), EventKind::Delete) => index.delete(key),
            (None, _) => {}
        }
    }
}

/// Takes all events that wait; false when some of them are gone.
fn drain(watcher: &mut Watcher, mut take: impl FnMut(&WatchBatch)) -> Result<bool, StoreError> {
    loop {
        match watcher.try_next() {
            Ok(None) => return Ok(true),
            Ok(Some(batch)) => take(&batch),
            Err(WatchError::Store(error)) => return Err(error),
            Err(WatchError::Compacted { .. } | WatchError::Closed) => return Ok(false),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::testing::World;
    use serde_json::json;
    use std::collections::BTreeSet;

    impl Fold for BTreeSet<String> {
        fn put(&mut self, key: &str, _: &KeyValue) {
            self.insert(key.to_owned());
        }
        fn delete(&mut self, key: &str) {
            self.remove(key);
        }
    }

    #[test]
    fn a_reader_sees_every_write_before_its_question() {
        let mut world = World::new();
        let live: Live<BTreeSet<String>> = Live::new(world.objects.store().clone(), "/registry/core/pods/");
        assert!(live.read().unwrap().is_empty());
        world.put("", "pods", json!({ "metadata": { "namespace": "a", "name": "x" } }));
        world.put("", "secrets", json!({ "metadata": { "namespace": "a", "name": "s" } }));
        assert!(live.read().unwrap().iter().eq(["a/x"]));
        world.put("", "pods", json!({ "metadata": { "namespace": "b", "name": "y" } }));
        world.delete("", "pods", "a", "x");
        assert!(live.read().unwrap().iter().eq(["b/y"]));
    }

    #[test]
    fn an_index_is_built_from_all_pages() {
        let mut world = World::new();
        for name in 0..7 {
            let metadata = json!({ "namespace": "a", "name": name.to_string() });
            world.put("", "pods", json!({ "metadata": metadata, "spec": "x".repeat(PAGE / 2) }));
        }
        let live: Live<BTreeSet<String>> = Live::new(world.objects.store().clone(), "/registry/core/pods/");
        assert_eq!(live.read().unwrap().len(), 7);
    }
}
