//! The objects whose work has run out of CPU time or panicked, which need not happen again.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use coracle_apimachinery::client::Backoff;

use super::unit;
use crate::objects::Id;

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(120), Duration::from_secs(3600));

/// A namespace retries one object after each delay, so that many expensive ones cost no more than one.
#[derive(Default)]
pub(crate) struct Retries(BTreeMap<String, Queue>);

struct Queue {
    ids: VecDeque<Id>,
    backoff: Backoff,
    due: Instant,
}

impl Retries {
    /// Records the outcome of the work for an object. After a recovery the next one is due at once.
    pub(crate) fn note(&mut self, id: &Id, has_failed: bool) {
        if has_failed {
            let queue = self.0.entry(id.namespace().to_owned()).or_insert_with(|| {
                let mut backoff = BACKOFF;
                Queue { ids: VecDeque::new(), due: unit::now() + backoff.delay(), backoff }
            });
            if !queue.ids.contains(id) {
                queue.ids.push_back(id.clone());
            }
        } else if let Some(queue) = self.0.get_mut(id.namespace()).filter(|queue| queue.ids.contains(id)) {
            queue.ids.retain(|other| other != id);
            (queue.backoff, queue.due) = (BACKOFF, unit::now());
            if queue.ids.is_empty() {
                self.0.remove(id.namespace());
            }
        }
    }

    pub(crate) fn due_at(&self) -> Option<Instant> {
        self.0.values().map(|queue| queue.due).min()
    }

    /// An object to retry now.
    pub(crate) fn take_due(&mut self) -> Option<Id> {
        let queue = self.0.values_mut().min_by_key(|queue| queue.due).filter(|queue| queue.due <= unit::now())?;
        queue.due = unit::now() + queue.backoff.delay();
        queue.ids.rotate_left(1);
        queue.ids.back().cloned()
    }
}
