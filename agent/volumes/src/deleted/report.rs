//! What administrators learn about deleted volumes without listing them. Nothing here touches a disk.

use std::time::{Duration, Instant};

use coracle_common::findings::Finding;

use super::DeletedVolumes;
use super::entry::Entry;
use super::policy::{KEPT_MAX, Reason, State};

/// How long an undelete may take before it counts as interrupted.
pub(super) const UNDELETE_TIMEOUT: Duration = Duration::from_secs(60);

impl DeletedVolumes {
    /// Describes the oldest volume whose last purge has failed.
    pub fn failing_purge(&self) -> Option<Finding> {
        self.all().iter().find_map(|entry| {
            let cause = entry.failure.lock().clone()?;
            let what = format!("the deleted volume {} cannot be purged: {cause}", entry.id);
            Some(Finding::new(what, "correct the cause; the node repeats the purge"))
        })
    }

    /// Describes the oldest volume that an undelete has left where nothing purges it.
    pub fn unfinished_undelete(&self, now: Instant) -> Option<Finding> {
        let entry = self.all().into_iter().find(|entry| {
            let (state, since) = entry.last_state();
            state == State::Returned && now.saturating_duration_since(since) >= UNDELETE_TIMEOUT
        })?;
        let what = format!("the undelete of volume {} has not finished, so its data is never purged", entry.id);
        Some(Finding::new(what, format!("repeat `coracle volume undelete {}`", entry.id)))
    }

    /// Returns a message for each volume that was purged before its time since the last call.
    pub fn take_early_purges(&self) -> Vec<String> {
        std::mem::take(&mut *self.early_purges.lock())
    }

    /// The message omits the claim, because the users of the namespace `default` can read the events of nodes.
    pub(super) fn record_if_early(&self, entry: &Entry, reason: Reason) {
        let cause = match reason {
            Reason::Shortage => "its disk is nearly full",
            Reason::TooMany => "the node has too many deleted volumes",
            Reason::Expired | Reason::Requested | Reason::Uninstall | Reason::Interrupted | Reason::Missing => return,
        };
        let volume = &entry.record.origin.volume;
        let mut messages = self.early_purges.lock();
        if messages.len() < KEPT_MAX {
            messages.push(format!("Purged the deleted volume {} ({volume}) early, because {cause}", entry.id));
        }
    }
}
