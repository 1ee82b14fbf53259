//! The watch index: groups the watchers of a range by something in the values, so that a change wakes only those that it concerns,
//! and a watcher that resumes reads only its own part of the history.

use std::num::NonZeroU32;

use crate::types::KeyValue;

/// What the keys under a prefix are indexed by; see [`crate::Store::watch_indexed`].
#[derive(Debug, Clone, Copy)]
pub struct WatchIndex {
    /// Other keys have no index value.
    pub prefix: &'static [u8],
    /// The index value of a stored value, empty if it has none. Runs on the thread that applies the log.
    pub value_of: fn(&[u8]) -> &[u8],
}

/// The hash of an index value. After a collision two groups of watchers receive each other's events.
pub(crate) type Tag = NonZeroU32;

/// The tags of a key after a change and, if it was another, before it.
pub(crate) type Tags = [Option<Tag>; 2];

/// `None` for the empty value.
pub(crate) fn tag(value: &[u8]) -> Option<Tag> {
    Tag::new(crc32c::crc32c(value))
}

impl WatchIndex {
    pub(crate) fn tags(&self, kv: &KeyValue, prev: Option<&KeyValue>) -> Tags {
        if !kv.key.starts_with(self.prefix) {
            return Tags::default();
        }
        let [now, before] = [Some(kv), prev].map(|kv| tag((self.value_of)(&kv?.value)));
        [now, before.filter(|_| before != now)]
    }
}
