//! Watches. Each watched range has one ring of unread events, bounded in bytes and shared by all its watchers; a watcher
//! that starts earlier, or falls behind the ring, reads the history. Nobody waits for a watcher: one that falls behind
//! the compaction gets an error.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::watch;

use crate::hub::{Group, Scope};
use crate::index::{self, Tag};
use crate::store::{Store, StoreError};
use crate::types::{Event, EventKind, KeyValue};

/// Events handed out at once: so many, or what makes up so many bytes. Who does not go on reading holds no more.
pub(crate) const BATCH: usize = 512;
pub(crate) const BATCH_BYTES: usize = 256 * 1024;
/// Events of all ranges that are checked under one lock.
const SCAN_BATCH: usize = 1024;

/// What to watch.
#[derive(Debug, Clone)]
pub struct WatchRequest {
    /// First key.
    pub start: Bytes,
    /// End of the range, exclusive.
    pub end: Bytes,
    /// The first revision wanted; `None` for everything after now.
    pub from_revision: Option<u64>,
}

/// Events in order of their revisions; a revision is never split over two batches.
#[derive(Debug)]
pub struct WatchBatch {
    /// Shared with other watchers.
    pub events: Vec<Arc<Event>>,
    /// Everything up to this revision has been delivered.
    pub revision: u64,
}

/// The watch has ended.
#[derive(Debug, thiserror::Error)]
pub enum WatchError {
    /// Events that were not delivered yet are gone.
    #[error("required revision has been compacted")]
    Compacted { compacted: u64 },
    /// The store is closed.
    #[error("the store is closed")]
    Closed,
    /// The history could not be read.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// One watch. Dropping it ends it.
pub struct Watcher {
    store: Store,
    group: Arc<Group>,
    wake: watch::Receiver<()>,
    /// The next revision to deliver.
    cursor: u64,
}

impl Store {
    /// Watches a range.
    pub fn watch(&self, request: WatchRequest) -> Result<Watcher, StoreError> {
        self.watch_group(request, None)
    }

    /// Watches the keys of a range that have this value in [`crate::Options::watch_index`] before or after a change. Other events
    /// of the range may be among them; in a store without an index all are.
    pub fn watch_indexed(&self, request: WatchRequest, value: &[u8]) -> Result<Watcher, StoreError> {
        self.watch_group(request, self.shared.watch_index.and(index::tag(value)))
    }

    fn watch_group(&self, request: WatchRequest, tag: Option<Tag>) -> Result<Watcher, StoreError> {
        let group = self.shared.hub.join(self, Scope { start: request.start, end: request.end }, tag);
        let wake = group.wake.subscribe();
        let cursor = request.from_revision.unwrap_or_else(|| self.revision() + 1);
        // Made first: its drop leaves the group also when the revision is refused.
        let watcher = Watcher { store: self.clone(), group, wake, cursor };
        let compacted = self.compacted_revision();
        if cursor <= compacted { Err(StoreError::Compacted { compacted }) } else { Ok(watcher) }
    }

    /// How many watch a key.
    pub fn watchers(&self, key: &[u8]) -> usize {
        self.shared.hub.watchers(key)
    }
}

impl Watcher {
    /// The next events; waits until there are some. Cancel-safe.
    pub async fn next(&mut self) -> Result<WatchBatch, WatchError> {
        loop {
            self.wake.borrow_and_update();
            if let Some(batch) = self.try_next()? {
                return Ok(batch);
            }
            self.wake.changed().await.map_err(|_| WatchError::Closed)?;
        }
    }

    /// The next events if there are any now.
    pub fn try_next(&mut self) -> Result<Option<WatchBatch>, WatchError> {
        let cursor = self.cursor;
        let Some(mut batch) = self.next_stored()? else { return Ok(None) };
        if self.store.decodes(&self.group.scope.start, &self.group.scope.end) {
            let decoded = batch.events.iter_mut().try_for_each(|event| match self.store.decode_event(event) {
                Ok(()) => Ok(()),
                // A value that was deleted because it cannot be decoded would block the watch for ever.
                Err(_) if event.kind == EventKind::Delete => {
                    Err(WatchError::Compacted { compacted: event.kv.mod_revision })
                }
                Err(error) => Err(WatchError::Store(error)),
            });
            // A caller that retries misses no event.
            decoded.inspect_err(|_| self.cursor = cursor)?;
        }
        Ok(Some(batch))
    }

    fn next_stored(&mut self) -> Result<Option<WatchBatch>, WatchError> {
        loop {
            // Read before the ring: events up to it are in the ring by now.
            let revision = self.store.revision();
            let (events, in_ring) = {
                let mut ring = self.group.ring.lock();
                if self.cursor >= ring.complete_from { (ring.read(self.cursor), true) } else { (Vec::new(), false) }
            };
            if let Some(last) = events.last() {
                let revision = last.kv.mod_revision;
                self.cursor = revision + 1;
                return Ok(Some(WatchBatch { events, revision }));
            }
            if in_ring {
                self.cursor = self.cursor.max(revision + 1);
                return Ok(None);
            }
            let store = self.store.clone();
            match store.undisturbed(|| self.replay(revision)) {
                Ok(Some(batch)) => return Ok(Some(batch)),
                Ok(None) => {}
                // Whatever was read, or not, the history up to the snapshot is gone.
                Err(WatchError::Store(StoreError::Restoring)) => {
                    return Err(WatchError::Compacted { compacted: self.store.compacted_revision().max(self.cursor) });
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// The revision up to which events have been delivered.
    pub fn delivered(&self) -> u64 {
        self.cursor - 1
    }

    /// How many watchers receive the same events.
    pub fn group_size(&self) -> usize {
        self.group.ring.lock().watchers
    }

    /// The revision up to which everything has been delivered; what a bookmark may say. `None` while events wait.
    pub fn progress(&mut self) -> Option<u64> {
        let revision = self.store.revision();
        let ring = self.group.ring.lock();
        if self.cursor < ring.complete_from || ring.newest() >= Some(self.cursor) {
            return None;
        }
        self.cursor = self.cursor.max(revision + 1);
        Some(self.cursor - 1)
    }

    /// Reads a stretch of the history up to `newest`.
    fn replay(&mut self, newest: u64) -> Result<Option<WatchBatch>, WatchError> {
        let compacted = self.store.compacted_revision();
        if self.cursor <= compacted {
            return Err(WatchError::Compacted { compacted });
        }
        let (scope, tag) = (&self.group.scope, self.group.tag);
        let (seen, mut last) =
            self.store.shared.view.core.recent.read().events(scope, tag, self.cursor..=newest, SCAN_BATCH);
        let mut events = Vec::new();
        let (mut at, mut bytes) = (0, 0);
        for (revision, key) in seen {
            if (events.len() >= BATCH || bytes >= BATCH_BYTES) && revision != at {
                last = at;
                break;
            }
            at = revision;
            let event = self.read_event(key, revision)?;
            bytes += event.weight();
            events.push(Arc::new(event));
        }
        // A compaction that passed meanwhile may have taken rows that were to be read.
        let compacted = self.store.compacted_revision();
        if self.cursor <= compacted {
            return Err(WatchError::Compacted { compacted });
        }
        self.cursor = self.cursor.max(last + 1);
        if events.is_empty() { Ok(None) } else { Ok(Some(WatchBatch { events, revision: last })) }
    }

    fn read_event(&self, key: Bytes, revision: u64) -> Result<Event, StoreError> {
        let prev = self.store.shared.view.get(&key, revision - 1)?;
        Ok(match self.store.shared.view.get(&key, revision)? {
            Some(kv) => Event::new(EventKind::Put, kv, prev),
            None => {
                let gone = KeyValue {
                    key,
                    value: Bytes::new(),
                    create_revision: 0,
                    mod_revision: revision,
                    version: 0,
                    lease: 0,
                };
                Event::new(EventKind::Delete, gone, prev)
            }
        })
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.store.shared.hub.leave(&self.group);
    }
}
