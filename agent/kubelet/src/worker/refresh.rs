//! When the files of a pod's volumes are brought up to date. A refresh may fail for good, so its backoff delays nothing else.

use std::time::{Duration, SystemTime};

use coracle_apimachinery::client::Backoff;
use tokio::time::Instant;

use crate::context::Facts;

/// The next refresh of one pod.
pub(super) struct RefreshSchedule {
    /// A source has changed, which may also have ended a failure.
    pub is_outdated: bool,
    /// When the volumes request a renewal or a retry.
    pub renew_at: Option<SystemTime>,
    retry: Backoff,
    not_before: Option<Instant>,
}

impl RefreshSchedule {
    pub fn new() -> Self {
        let retry = Backoff::new(Duration::from_millis(500), Duration::from_secs(120));
        Self { is_outdated: false, renew_at: None, retry, not_before: None }
    }

    /// When one is due although no source has changed.
    pub fn due_at(&self, facts: &Facts) -> Option<Instant> {
        Some(facts.instant_of(self.renew_at?)).max(self.not_before)
    }

    pub fn is_due(&self, facts: &Facts) -> bool {
        self.is_outdated || self.due_at(facts).is_some_and(|at| at <= facts.instant)
    }

    pub fn end(&mut self, is_complete: bool, facts: &Facts) {
        if is_complete {
            self.retry.reset();
        }
        self.not_before = (!is_complete).then(|| facts.instant + self.retry.delay());
    }
}
