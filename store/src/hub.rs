//! Routes events to the watchers that they concern. Watchers of the same range and index value form a group with one ring of
//! unread events, bounded in bytes.
//!
//! Groups are found by the key of an event and by its folders (prefixes that end in `/`), so a write costs the same however many
//! other keys, folders and index values are watched.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use coracle_tasks::memory::Shrink;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use crate::index::{Tag, Tags};
use crate::store::Store;
use crate::types::{Event, in_range, prefix_end};
use crate::watch::{BATCH, BATCH_BYTES};

/// The events of a group that some watcher has not read yet.
#[derive(Default)]
pub(crate) struct Ring {
    events: VecDeque<Arc<Event>>,
    bytes: usize,
    /// Every event of the group with at least this revision is in `events`.
    pub complete_from: u64,
    pub watchers: usize,
    /// At least so many watchers have read the last event.
    caught_up: usize,
}

impl Ring {
    fn push(&mut self, event: Arc<Event>, limit: usize) {
        self.caught_up = 0;
        self.bytes += event.weight();
        self.events.push_back(event);
        while self.bytes > limit && self.events.len() > 1 {
            let Some(old) = self.events.pop_front() else { break };
            self.bytes -= old.weight();
            // The rest of a revision that was cut in two is of no use to a watcher that needs all of it.
            self.complete_from = old.kv.mod_revision + 1;
        }
    }

    /// Drops all events; `revision` is at least that of the last one.
    fn clear(&mut self, revision: u64) {
        *self = Ring { complete_from: revision + 1, watchers: self.watchers, ..Ring::default() };
    }

    /// The revision of the last event.
    pub fn newest(&self) -> Option<u64> {
        self.events.back().map(|event| event.kv.mod_revision)
    }

    /// Events from `cursor` on, whole revisions only. The caller must move its cursor past them.
    pub fn read(&mut self, cursor: u64) -> Vec<Arc<Event>> {
        let first = self.events.partition_point(|event| event.kv.mod_revision < cursor);
        let (mut out, mut bytes, mut last) = (Vec::new(), 0, 0);
        for event in self.events.range(first..) {
            if (out.len() >= BATCH || bytes >= BATCH_BYTES) && event.kv.mod_revision != last {
                break;
            }
            (bytes, last) = (bytes + event.weight(), event.kv.mod_revision);
            out.push(event.clone());
        }
        if self.newest() == Some(last) {
            self.caught_up += 1;
            if self.caught_up >= self.watchers {
                self.clear(last);
            }
        }
        out
    }
}

/// A range of keys.
#[derive(Clone, PartialEq)]
pub(crate) struct Scope {
    pub start: Bytes,
    pub end: Bytes,
}

impl Scope {
    pub fn contains(&self, key: &[u8]) -> bool {
        in_range(key, &self.start, &self.end)
    }

    /// What the scope is filed under: one of the [`anchors`] of each of its keys.
    fn anchor(&self) -> Bytes {
        let is_folder = self.start.ends_with(b"/") && self.end == prefix_end(&self.start);
        let is_key = self.end.strip_suffix(b"\x01") == Some(&self.start);
        if (is_folder || is_key) && !self.start.contains(&0) { self.start.clone() } else { Bytes::new() }
    }
}

/// The empty prefix, the folders of a key, and the key up to its first zero byte; none twice.
fn anchors(key: &[u8]) -> impl Iterator<Item = &[u8]> {
    let length = key.iter().position(|byte| *byte == 0).unwrap_or(key.len());
    (0..=length).filter(move |&end| end == 0 || end == length || key[end - 1] == b'/').map(|end| &key[..end])
}

/// Watchers that receive the same events.
pub(crate) struct Group {
    pub scope: Scope,
    /// Of the index value that the group is confined to.
    pub tag: Option<Tag>,
    pub ring: Mutex<Ring>,
    pub wake: watch::Sender<()>,
}

/// The groups of a scope, by index value.
struct Watched {
    scope: Scope,
    groups: BTreeMap<Option<Tag>, Arc<Group>>,
}

impl Watched {
    /// The groups that the key belongs to after the event, or did before it.
    fn concerned(&self, tags: Tags) -> impl Iterator<Item = &Arc<Group>> {
        let tags = tags.into_iter().filter(Option::is_some).chain([None]);
        tags.filter_map(|tag| self.groups.get(&tag))
    }
}

/// By anchor.
type Scopes = HashMap<Bytes, Vec<Watched>>;

fn containing<'a>(scopes: &'a Scopes, key: &'a [u8]) -> impl Iterator<Item = &'a Watched> {
    let filed = anchors(key).filter_map(|anchor| scopes.get(anchor)).flatten();
    filed.filter(|watched| watched.scope.contains(key))
}

/// All groups.
pub(crate) struct Hub {
    scopes: RwLock<Scopes>,
    ring_bytes: usize,
}

impl Hub {
    pub fn new(ring_bytes: usize) -> Self {
        Hub { scopes: RwLock::default(), ring_bytes }
    }

    /// Puts events in the rings, then lets `advance` show the new revision, then wakes. A new group cannot come in between.
    pub fn publish(&self, events: &[(Arc<Event>, Tags)], advance: impl FnOnce()) {
        let scopes = self.scopes.read();
        let mut routed = Vec::new();
        for (event, tags) in events {
            let groups = containing(&scopes, &event.kv.key).flat_map(|watched| watched.concerned(*tags));
            routed.extend(groups.map(|group| (group, event)));
        }
        // Stable, so events stay in order. A ring is locked once: no reader sees a part of a revision.
        routed.sort_by_key(|(group, _)| Arc::as_ptr(group));
        let by_group = || routed.chunk_by(|a, b| Arc::ptr_eq(a.0, b.0));
        for run in by_group() {
            let mut ring = run[0].0.ring.lock();
            run.iter().for_each(|(_, event)| ring.push(Arc::clone(event), self.ring_bytes));
        }
        advance();
        by_group().for_each(|run| run[0].0.wake.send_replace(()));
    }

    /// The history up to `revision` is gone: rings are emptied and every watcher that is not beyond it is cut off.
    pub fn restart(&self, revision: u64, advance: impl FnOnce()) {
        let scopes = self.scopes.write();
        let groups = || scopes.values().flatten().flat_map(|watched| watched.groups.values());
        groups().for_each(|group| group.ring.lock().clear(revision));
        advance();
        groups().for_each(|group| group.wake.send_replace(()));
    }

    /// Adds a watcher to its group, which is created for the first one.
    pub fn join(&self, store: &Store, scope: Scope, tag: Option<Tag>) -> Arc<Group> {
        let mut scopes = self.scopes.write();
        let filed = scopes.entry(scope.anchor()).or_default();
        let at = filed.iter().position(|watched| watched.scope == scope).unwrap_or_else(|| {
            filed.push(Watched { scope: scope.clone(), groups: BTreeMap::new() });
            filed.len() - 1
        });
        let group = filed[at].groups.entry(tag).or_insert_with(|| {
            let ring = Mutex::new(Ring { complete_from: store.revision() + 1, ..Ring::default() });
            Arc::new(Group { scope, tag, ring, wake: watch::Sender::new(()) })
        });
        group.ring.lock().watchers += 1;
        group.clone()
    }

    /// Removes a watcher from its group, which goes with the last one.
    pub fn leave(&self, group: &Group) {
        let mut scopes = self.scopes.write();
        let mut ring = group.ring.lock();
        ring.watchers -= 1;
        ring.caught_up = ring.caught_up.saturating_sub(1);
        let anchor = group.scope.anchor();
        let Some(filed) = scopes.get_mut(&anchor).filter(|_| ring.watchers == 0) else { return };
        if let Some(watched) = filed.iter_mut().find(|watched| watched.scope == group.scope) {
            watched.groups.remove(&group.tag);
        }
        filed.retain(|watched| !watched.groups.is_empty());
        if filed.is_empty() {
            scopes.remove(&anchor);
            scopes.shrink_if_sparse();
        }
    }

    /// How many watchers a write of the key wakes. Of an index any one group is counted.
    pub fn watchers(&self, key: &[u8]) -> usize {
        let scopes = self.scopes.read();
        let groups = containing(&scopes, key).flat_map(|watched| {
            let any = watched.groups.keys().next_back().copied().flatten();
            watched.concerned([any, None])
        });
        groups.map(|group| group.ring.lock().watchers).sum()
    }
}
