//! A key whose value decides how the rest of the state is interpreted, so that no reader may be ahead of it.

use std::sync::Arc;

use crate::index::Tags;
use crate::types::{Event, EventKind};

/// Receives the value of one key when the store opens, and then before readers can see a revision that changes it.
#[derive(Debug, Clone, Copy)]
pub struct KeyObserver {
    /// The key.
    pub key: &'static [u8],
    /// Takes the stored value, none if the key does not exist. Runs on the thread that applies the log.
    pub observe: fn(Option<&[u8]>),
}

impl KeyObserver {
    /// Reports the last change of the key among `events`, if there is one.
    pub(crate) fn follow(&self, events: &[(Arc<Event>, Tags)]) {
        if let Some((event, _)) = events.iter().rfind(|(event, _)| event.kv.key[..] == *self.key) {
            (self.observe)(matches!(event.kind, EventKind::Put).then_some(&event.kv.value[..]));
        }
    }
}
