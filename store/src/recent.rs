//! The keys that changed lately, with every version that can still be read, and the events in order.
//!
//! A key that is here is here completely: nothing that the engine has of it counts. One that is not has a single version, the
//! engine's. A key leaves when history has passed it and the engine has its newest version.

use std::collections::btree_map::{Entry, Range};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;

use bytes::Bytes;

use crate::block::Slot;
use crate::hub::Scope;
use crate::index::{Tag, Tags};
use crate::rows;
use crate::spill::{self, Spilled};
use crate::types::KeyValue;

/// What a key, a version, an event and a tag cost beside their bytes.
const KEY: usize = 160;
const VERSION: usize = 56;
const EVENT: usize = 68;
const TAG: usize = 32;
/// Among so many keys the next change is found sooner by their versions than by the events of all keys.
const FEW_KEYS: usize = 256;
/// Keys that a pin held which are checked again by each step of [`Recent::prune`].
const AGAIN: usize = 32;

/// Bytes of values that go to the engine at once, about.
const SETTLED: usize = 1 << 20;
/// Places for events that are kept when a burst is over.
const SPARE: usize = 4096;

/// The revisions that somebody reads at, with the number of readers.
pub(crate) type Pins = BTreeMap<u64, usize>;

/// What a key held at some revision.
#[derive(Clone)]
pub(crate) enum Value {
    /// Nothing: it was deleted.
    Gone,
    /// A row as [`rows::encode`] makes it.
    Plain(Bytes),
    /// The same, packed with others.
    Packed(Slot),
    /// The same, in a file.
    Spilled(Arc<Spilled>),
}

impl Value {
    fn bytes(&self) -> usize {
        if let Value::Plain(row) = self { row.len() } else { 0 }
    }

    /// The length of the row, wherever it is.
    fn length(&self) -> usize {
        match self {
            Value::Gone | Value::Plain(_) => self.bytes(),
            Value::Packed(slot) => slot.length(),
            Value::Spilled(spilled) => spilled.length,
        }
    }

    fn is_spillable(&self) -> bool {
        !matches!(self, Value::Spilled(_)) && self.length() >= spill::SHORTEST
    }

    /// Bytes that a checkpoint of this value frees. A deletion stays as long as its history, whatever the engine has.
    fn unsettled(&self) -> usize {
        if let Value::Gone = self { 0 } else { KEY + self.bytes() }
    }
}

struct Version {
    revision: u64,
    value: Value,
    /// Superseded, and not packed yet.
    packable: bool,
}

impl Version {
    fn new(revision: u64, value: Value) -> Self {
        Version { revision, value, packable: false }
    }
}

/// The versions of a key, oldest first.
struct Versions {
    list: VecDeque<Version>,
    /// Revision of the engine's row; 0 if it has none.
    settled: u64,
}

impl Versions {
    fn at(&self, revision: u64) -> Option<&Version> {
        if let Some(newest) = self.list.back().filter(|newest| newest.revision <= revision) {
            return Some(newest);
        }
        let after = self.list.partition_point(|version| version.revision <= revision);
        self.list.get(after.checked_sub(1)?)
    }

    /// The first version from a revision on.
    fn since(&self, revision: u64) -> Option<&Version> {
        self.list.get(self.list.partition_point(|version| version.revision < revision))
    }

    /// The only version that is left, if it is.
    fn only(&self) -> Option<&Version> {
        self.list.front().filter(|_| self.list.len() == 1)
    }
}

/// A change of a key.
pub(crate) struct Change {
    pub key: Bytes,
    pub revision: u64,
    /// What it held before.
    pub prev: Option<KeyValue>,
    pub value: Value,
    pub tags: Tags,
}

/// What the history keeps of a change beside the version that it made.
struct Event {
    revision: u64,
    key: Bytes,
    tags: Tags,
}

/// A superseded version that may be packed.
pub(crate) struct Superseded {
    pub key: Bytes,
    pub revision: u64,
    pub row: Bytes,
}

/// A version that the engine lacks.
pub(crate) struct Unsettled {
    pub key: Bytes,
    pub revision: u64,
    pub value: Value,
    /// Nobody can read what was before the deletion: the engine's row may go.
    pub buried: bool,
}

#[derive(Default)]
pub(crate) struct Recent {
    keys: BTreeMap<Bytes, Versions>,
    events: VecDeque<Event>,
    /// The revisions of the events by their tags.
    tagged: BTreeSet<(Tag, u64)>,
    /// Later events have their version in `keys`. A new key leaves with the checkpoint, while its event stays.
    departed: u64,
    /// Keys with versions that only a pin keeps, and the last one that was checked again.
    held: BTreeSet<Bytes>,
    last_held: Bytes,
    /// Revision and key of those versions that are worth moving to a file.
    spillable: BTreeSet<(u64, Bytes)>,
    /// Values superseded up to this revision were packed, or are too short for it.
    packed: u64,
    /// Bytes of superseded values that may be packed.
    superseded: usize,
    /// Bytes of newest values that the engine lacks, with their keys.
    unsettled: usize,
    /// Deleted keys of which nothing is left but the engine's row, found since the last checkpoint began. One may count more than
    /// once, so this is reset and never counted down.
    graves: usize,
    /// Bytes of everything but blocks, about.
    weight: usize,
}

impl Recent {
    pub fn superseded(&self) -> usize {
        self.superseded
    }

    pub fn unsettled(&self) -> usize {
        self.unsettled
    }

    pub fn graves(&self) -> usize {
        self.graves
    }

    /// Whether some versions are here only because of a pin.
    pub fn holds_for_pins(&self) -> bool {
        !self.held.is_empty()
    }

    /// Counts the keys that are here only for their history.
    pub fn deleted_keys(&self) -> usize {
        let newest = self.keys.values().filter_map(|versions| versions.list.back());
        newest.filter(|version| matches!(version.value, Value::Gone)).count()
    }

    /// A checkpoint begins, which removes the rows of all graves so far.
    pub fn reset_graves(&mut self) {
        self.graves = 0;
    }

    pub fn weight(&self) -> usize {
        self.weight
    }

    /// What the key held at a revision; the outer `None` when the engine has to be asked.
    pub fn at(&self, key: &[u8], revision: u64) -> Option<Option<Value>> {
        let versions = self.keys.get(key)?;
        Some(versions.at(revision).map(|version| version.value.clone()))
    }

    /// The keys from `start` to `end`; an empty `end` is no end.
    fn between(&self, start: Bound<&Bytes>, end: &Bytes) -> Range<'_, Bytes, Versions> {
        match start {
            _ if end.is_empty() => self.keys.range::<Bytes, _>((start, Bound::Unbounded)),
            Bound::Included(start) | Bound::Excluded(start) if start >= end => Range::default(),
            _ => self.keys.range::<Bytes, _>((start, Bound::Excluded(end))),
        }
    }

    /// The first `most` keys from `start` to `end`, with what they held at a revision.
    pub fn range(&self, start: Bound<&Bytes>, end: &Bytes, revision: u64, most: usize) -> Vec<(Bytes, Option<Value>)> {
        let found = |versions: &Versions| versions.at(revision).map(|version| version.value.clone());
        self.between(start, end).take(most).map(|(key, versions)| (key.clone(), found(versions))).collect()
    }

    /// Revision and key of the next events in a scope that have the tag, if one is given, and the revision up to which these are
    /// all. Checks about `most` events, of whole revisions.
    pub fn events(
        &self,
        scope: &Scope,
        tag: Option<Tag>,
        revisions: RangeInclusive<u64>,
        most: usize,
    ) -> (Vec<(u64, Bytes)>, u64) {
        let (from, to) = revisions.into_inner();
        let from = self.next_change(scope, tag, from).unwrap_or(u64::MAX);
        let first = self.events.partition_point(|event| event.revision < from);
        let (mut out, mut last) = (Vec::new(), 0);
        for (checked, event) in self.events.range(first..).take_while(|event| event.revision <= to).enumerate() {
            if checked >= most && event.revision != last {
                return (out, last);
            }
            last = event.revision;
            if (tag.is_none() || event.tags.contains(&tag)) && scope.contains(&event.key) {
                out.push((event.revision, event.key.clone()));
            }
        }
        (out, to)
    }

    /// A revision from `from` on before which nothing with the tag changed in the scope; `None` if nothing did at all. When a server
    /// is lost, thousands of watchers resume on the others at once, and most have missed nothing.
    fn next_change(&self, scope: &Scope, tag: Option<Tag>, from: u64) -> Option<u64> {
        if let Some(tag) = tag {
            return self.tagged.range((tag, from)..=(tag, u64::MAX)).next().map(|(_, revision)| *revision);
        }
        let keys = self.between(Bound::Included(&scope.start), &scope.end);
        if from <= self.departed || keys.clone().nth(FEW_KEYS).is_some() {
            return Some(from);
        }
        keys.filter_map(|(_, versions)| versions.since(from)).map(|version| version.revision).min()
    }

    /// The revision before which a quarter of the events lies; 0 if there are none.
    pub fn quarter(&self) -> u64 {
        self.events.get(self.events.len() / 4).map_or(0, |event| event.revision)
    }

    /// Adds a change that is newer than all others.
    pub fn push(&mut self, change: Change) {
        let Change { key, revision, prev, value, tags } = change;
        self.weight += EVENT + VERSION + value.bytes();
        for tag in tags.into_iter().flatten() {
            self.weight += TAG;
            self.tagged.insert((tag, revision));
        }
        let entry = self.keys.entry(key);
        // Shares the memory of the key.
        self.events.push_back(Event { revision, key: entry.key().clone(), tags });
        let versions = match entry {
            Entry::Occupied(versions) => versions.into_mut(),
            Entry::Vacant(place) => {
                self.weight += KEY + place.key().len();
                let mut versions = Versions { list: VecDeque::with_capacity(2), settled: 0 };
                if let Some(prev) = prev {
                    versions.settled = prev.mod_revision;
                    let value = Value::Plain(rows::encode(&prev));
                    self.weight += VERSION + value.bytes();
                    versions.list.push_back(Version::new(prev.mod_revision, value));
                }
                place.insert(versions)
            }
        };
        if let Some(newest) = versions.list.back_mut() {
            newest.packable = true;
            self.superseded += newest.value.bytes();
            if newest.revision != versions.settled {
                self.unsettled -= newest.value.unsettled();
            }
        }
        self.unsettled += value.unsettled();
        versions.list.push_back(Version::new(revision, value));
    }

    /// Forgets up to `most` events up to `floor`, and the versions that they superseded. Returns whether more are left.
    pub fn prune(&mut self, floor: u64, pins: &Pins, most: usize) -> bool {
        let after = (Bound::Excluded(&self.last_held), Bound::Unbounded);
        let again: Vec<Bytes> = self.held.range::<Bytes, _>(after).take(AGAIN).cloned().collect();
        self.last_held = if again.len() < AGAIN { Bytes::new() } else { again.last().cloned().unwrap_or_default() };
        for key in again {
            self.held.remove(&key);
            self.prune_key(key, floor, pins);
        }
        for _ in 0..most {
            match self.events.front() {
                Some(event) if event.revision <= floor => {}
                _ => break,
            }
            if let Some(Event { revision, key, tags }) = self.events.pop_front() {
                self.weight -= EVENT;
                for tag in tags.into_iter().flatten() {
                    self.weight -= TAG;
                    self.tagged.remove(&(tag, revision));
                }
                self.prune_key(key, floor, pins);
            }
        }
        if self.events.capacity() > SPARE.max(4 * self.events.len()) {
            self.events.shrink_to(2 * self.events.len());
        }
        let has_released_keys = self.holds_for_pins() && pins.range(..floor).next().is_none();
        has_released_keys || self.events.front().is_some_and(|event| event.revision <= floor)
    }

    fn prune_key(&mut self, key: Bytes, floor: u64, pins: &Pins) {
        let Some(versions) = self.keys.get_mut(&key) else { return };
        let (mut at, mut held) = (0, false);
        while let Some(next) = versions.list.get(at + 1).map(|next| next.revision).filter(|next| *next <= floor) {
            let old = &mut versions.list[at];
            // The event by which it would be found for packing goes.
            if std::mem::take(&mut old.packable) {
                self.superseded -= old.value.bytes();
            }
            if pins.range(old.revision..next).next().is_some() {
                if old.value.is_spillable() {
                    self.spillable.insert((old.revision, key.clone()));
                }
                held = true;
                at += 1;
            } else if let Some(old) = versions.list.remove(at) {
                if !self.spillable.is_empty() {
                    self.spillable.remove(&(old.revision, key.clone()));
                }
                self.weight -= VERSION + old.value.bytes();
            }
        }
        if versions.list.capacity() > 4 * versions.list.len() {
            versions.list.shrink_to(2 * versions.list.len());
        }
        if held {
            self.held.insert(key);
            return;
        }
        let settled = versions.settled;
        match versions.only() {
            Some(Version { value: Value::Gone, .. }) if settled != 0 => self.graves += 1,
            Some(Version { value: Value::Gone, .. }) => self.remove(&key),
            Some(only) if only.revision == settled => self.remove(&key),
            _ => {}
        }
    }

    /// Key, revision and value of a version that only a pin keeps. Unless it is spilled, a later [`Recent::prune`] offers it again.
    pub fn take_spillable(&mut self) -> Option<(Bytes, u64, Value)> {
        let (revision, key) = self.spillable.pop_first()?;
        let value = self.at(&key, revision)??;
        Some((key, revision, value))
    }

    /// Frees the memory of a version from [`Recent::take_spillable`].
    pub fn spill(&mut self, key: &[u8], revision: u64, spilled: Spilled) {
        let Some(versions) = self.keys.get_mut(key) else { return };
        let Some(version) = versions.list.iter_mut().find(|version| version.revision == revision) else { return };
        self.weight -= version.value.bytes();
        version.value = Value::Spilled(Arc::new(spilled));
    }

    fn remove(&mut self, key: &Bytes) {
        let Some(versions) = self.keys.remove(key) else { return };
        self.weight -= KEY + key.len();
        for version in &versions.list {
            self.departed = self.departed.max(version.revision);
            self.weight -= VERSION + version.value.bytes();
        }
        if let Some(newest) = versions.list.back().filter(|newest| newest.revision != versions.settled) {
            self.unsettled -= newest.value.unsettled();
        }
    }

    /// Values that were superseded since the last call, about `most` bytes of them, and the revision up to which they go.
    pub fn to_pack(&self, most: usize) -> (Vec<Superseded>, u64) {
        let first = self.events.partition_point(|event| event.revision <= self.packed);
        let (mut out, mut bytes, mut last) = (Vec::new(), 0, self.packed);
        for Event { revision, key, .. } in self.events.range(first..) {
            if bytes >= most && *revision != last {
                break;
            }
            last = *revision;
            let Some(versions) = self.keys.get(key) else { continue };
            let old = versions.at(*revision - 1);
            if let Some(Version { revision, value: Value::Plain(row), packable: true }) = old {
                bytes += row.len();
                out.push(Superseded { key: key.clone(), revision: *revision, row: row.clone() });
            }
        }
        (out, last)
    }

    /// Puts packed values, if there are any, in the place of plain ones; `upto` is what [`Recent::to_pack`] said.
    pub fn pack(&mut self, superseded: Vec<Superseded>, slots: Option<Vec<Slot>>, upto: u64) {
        self.packed = upto;
        let mut slots = slots.unwrap_or_default().into_iter();
        for Superseded { key, revision, row } in superseded {
            let slot = slots.next();
            let Some(versions) = self.keys.get_mut(&key) else { continue };
            let at = versions.list.partition_point(|version| version.revision < revision);
            let version = versions.list.get_mut(at).filter(|version| version.revision == revision && version.packable);
            let Some(version) = version else { continue };
            version.packable = false;
            self.superseded -= row.len();
            if let Some(slot) = slot {
                version.value = Value::Packed(slot);
                self.weight -= row.len();
            }
        }
    }

    /// Of the next `most` keys after `start` those whose version at a revision the engine lacks, and the last key checked.
    pub fn to_settle(&self, start: Bound<&Bytes>, revision: u64, most: usize) -> (Vec<Unsettled>, Option<Bytes>) {
        let (mut out, mut last, mut bytes) = (Vec::new(), None, 0);
        for (key, versions) in self.keys.range::<Bytes, _>((start, Bound::Unbounded)).take(most) {
            if bytes > SETTLED {
                break;
            }
            last = Some(key);
            let Some(version) = versions.at(revision) else { continue };
            let gone = matches!(version.value, Value::Gone);
            let buried = gone && versions.list.len() == 1;
            if (versions.settled != version.revision || buried) && (versions.settled != 0 || !gone) {
                let value = version.value.clone();
                bytes += value.length();
                out.push(Unsettled { key: key.clone(), revision: version.revision, value, buried });
            }
        }
        (out, last.cloned())
    }

    /// The engine has these now.
    pub fn settle(&mut self, settled: Vec<Unsettled>) {
        for Unsettled { key, revision, buried, .. } in settled {
            let Some(versions) = self.keys.get_mut(&key) else { continue };
            if versions.settled != revision
                && let Some(newest) = versions.list.back().filter(|newest| newest.revision == revision)
            {
                self.unsettled -= newest.value.unsettled();
            }
            versions.settled = revision;
            let only = versions.only().filter(|only| only.revision == revision);
            if only.is_some_and(|only| buried || !matches!(only.value, Value::Gone)) {
                self.remove(&key);
            } else if buried {
                // Created anew meanwhile.
                versions.settled = 0;
            }
        }
    }
}
