//! Lets a watcher whose revision has expired list only what has changed.
//!
//! The server omits the objects up to a revision, and returns their [`Digest`] instead. If that equals the digest of what the
//! watcher knows, none of them was deleted or restored. Otherwise the watcher lists everything.

use std::collections::{BTreeMap, HashMap};

use coracle_tasks::memory::Shrink;
use serde::Deserialize;
use sha2::Sha256;

use super::list::Identity;
use super::watch::{Event, RawObject};

/// The parameter of a list with that revision, and the header of a response that has honoured it.
pub const CHANGED_SINCE: &str = "coracle-changed-since";
/// With more changes than this, the watcher lists everything, which needs no buffer.
const CHANGES_BYTES_MAX: usize = 1 << 20;

/// Identifies a set of object versions, in any order. A list has it in the member `omitted`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct Digest(pub u64);

impl Digest {
    /// The digest of one object.
    pub fn of(uid: &str, revision: u64) -> Self {
        Self::of_hash(hash(uid), revision)
    }

    /// The digest of the union of two disjoint sets.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self(self.0.wrapping_add(other.0))
    }

    fn of_hash(hash: u64, revision: u64) -> Self {
        Self(hash.wrapping_mul(revision))
    }
}

/// What a watcher has handed out.
#[derive(Default)]
pub(super) struct Versions {
    /// The revision of each object, by the hash of its uid.
    revisions: HashMap<u64, u64>,
    /// The consumer has seen the end of the last list, and no digest has differed since.
    is_complete: bool,
}

impl Versions {
    pub fn record(&mut self, event: &Event) {
        match event {
            Event::Restarted => *self = Self::default(),
            Event::Synced => self.is_complete = true,
            Event::Applied(object) => {
                self.revisions.insert(hash(&object.uid), revision_of(object));
            }
            Event::Deleted(object) => {
                self.revisions.remove(&hash(&object.uid));
                self.revisions.shrink_if_sparse();
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.revisions.is_empty()
    }

    /// The revision up to which the next list may omit objects.
    pub fn latest(&self) -> Option<u64> {
        if self.is_complete { self.revisions.values().max().copied() } else { None }
    }

    /// Makes the next list omit nothing.
    pub fn distrust(&mut self) {
        self.is_complete = false;
    }

    /// Whether the known objects, apart from `changes`, are those that the server has omitted.
    pub fn agree(&self, changes: &Changes, omitted: Digest) -> bool {
        let known = self.revisions.iter().map(|(hash, revision)| Digest::of_hash(*hash, *revision));
        let replaced =
            changes.objects.keys().filter_map(|(_, hash)| Some(Digest::of_hash(*hash, *self.revisions.get(hash)?)));
        known.fold(Digest::default(), Digest::union) == replaced.fold(omitted, Digest::union)
    }
}

/// The objects of a list that omits others. They wait for its end, because consumers expect changes in the order of a watch.
#[derive(Default)]
pub(super) struct Changes {
    /// The key is the revision and the hash of the uid.
    objects: BTreeMap<(u64, u64), RawObject>,
    bytes: usize,
}

impl Changes {
    /// Returns whether there is room for more.
    pub fn add(&mut self, object: RawObject) -> bool {
        self.bytes += object.json.len();
        self.objects.insert((revision_of(&object), hash(&object.uid)), object);
        self.bytes <= CHANGES_BYTES_MAX
    }

    pub fn into_events(self) -> impl Iterator<Item = Event> {
        self.objects.into_values().map(Event::Applied)
    }
}

fn revision_of(object: &RawObject) -> u64 {
    Identity::of(&object.json).resource_version.parse().unwrap_or(0)
}

/// It is odd, so that different revisions give different products.
fn hash(uid: &str) -> u64 {
    let bytes: [u8; 32] = <Sha256 as sha2::Digest>::digest(uid.as_bytes()).into();
    u64::from_le_bytes(bytes.first_chunk().copied().unwrap_or_default()) | 1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn applied(uid: &str, revision: u64) -> Event {
        let json = serde_json::json!({"metadata": {"resourceVersion": revision.to_string()}}).to_string().into();
        Event::Applied(RawObject { namespace: String::new(), name: String::new(), uid: uid.to_owned(), json })
    }

    #[test]
    fn a_restored_missed_or_replaced_object_and_half_a_list_need_a_whole_list() {
        for (uid, revision, is_equal) in [("a", 5, true), ("a", 4, false), ("a", 6, false), ("other", 5, false)] {
            let mut versions = Versions::default();
            versions.record(&applied("a", 5));
            versions.record(&applied("b", 7));
            assert_eq!(versions.latest(), None);
            versions.record(&Event::Synced);
            assert_eq!(
                versions.agree(&Changes::default(), Digest::of(uid, revision).union(Digest::of("b", 7))),
                is_equal
            );
            assert_eq!(versions.latest(), Some(7));
        }
    }
}
