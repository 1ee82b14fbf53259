//! What the API shows of a pod, and when the kubelet writes.

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::{ApiError, Backoff};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use tokio::time::Instant;

use crate::status::report;

/// How long a status waits that says nothing but that a later generation was seen.
const GENERATION_DELAY: Duration = Duration::from_millis(500);
/// How long a write is trusted before the watch delivers it. If a restore undoes it first, no event ever says so.
pub(crate) const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(30);

/// The status of one pod in the API. One write at a time.
pub struct ApiStatus {
    /// The status the API is known to have, and the version of the pod that showed it.
    shown: Arc<PodStatus>,
    version: u64,
    /// The status and the version that the watch has delivered last. They lag behind after a write.
    watched: Arc<PodStatus>,
    watched_version: u64,
    /// When the writes that the watch has not delivered count as lost.
    lost_at: Option<Instant>,
    /// The write in progress: the status that it assumes, and the one that it sets.
    sent: Option<(Arc<PodStatus>, PodStatus)>,
    /// Answered by the API, which shows something else all the same: writing it again would change nothing.
    answered: Option<Arc<PodStatus>>,
    retry: Backoff,
    /// Nothing is written before.
    not_before: Option<Instant>,
    /// When a status that is new only in its generation is written.
    generation_at: Option<Instant>,
}

fn version(pod: &Pod) -> u64 {
    pod.metadata.resource_version.as_deref().and_then(|version| version.parse().ok()).unwrap_or(0)
}

impl ApiStatus {
    /// The pod as the API shows it; `None`: not at all.
    pub fn new(pod: Option<&Pod>) -> Self {
        let shown = Arc::new(pod.and_then(|pod| pod.status.clone()).unwrap_or_default());
        Self {
            shown: Arc::clone(&shown),
            version: pod.map_or(0, version),
            watched: shown,
            watched_version: pod.map_or(0, version),
            lost_at: None,
            sent: None,
            answered: None,
            retry: Backoff::new(Duration::from_millis(200), Duration::from_secs(30)),
            not_before: None,
            generation_at: None,
        }
    }

    /// The API shows this now. What is older than our own last write says nothing new.
    pub fn see(&mut self, pod: Option<&Pod>) {
        let version = pod.map_or(self.version, version);
        // The watch goes back only when a snapshot was restored, which has undone the later writes.
        let is_restored = version < self.watched_version;
        self.watched = Arc::new(pod.and_then(|pod| pod.status.clone()).unwrap_or_default());
        if pod.is_some() {
            self.watched_version = version;
        }
        if is_restored {
            self.forget_writes();
        }
        if version < self.version {
            return;
        }
        if self.watched != self.shown && (pod.is_none() || version > self.version) {
            self.answered = None;
        }
        self.version = version;
        self.shown = Arc::clone(&self.watched);
        self.lost_at = None;
    }

    fn forget_writes(&mut self) {
        self.version = self.watched_version;
        self.shown = Arc::clone(&self.watched);
        (self.answered, self.lost_at) = (None, None);
    }

    /// Replaces the copies that equal `status` with references to it.
    pub fn share(&mut self, status: &Arc<PodStatus>) {
        for copy in [&mut self.shown, &mut self.watched].into_iter().chain(self.answered.as_mut()) {
            if **copy == **status {
                *copy = Arc::clone(status);
            }
        }
    }

    /// The status that the API is known to have.
    pub fn shown(&self) -> &PodStatus {
        &self.shown
    }

    /// Nothing is written before.
    pub fn hold_back(&mut self, until: Instant) {
        self.not_before.get_or_insert(until);
    }

    /// What to write now: (what the API shows, what it should show).
    pub fn next(&mut self, status: &PodStatus, now: Instant) -> Option<(PodStatus, PodStatus)> {
        if self.sent.is_none() && self.lost_at.is_some_and(|at| at <= now) {
            self.forget_writes();
        }
        if self.sent.is_some() || self.not_before.is_some_and(|at| at > now) {
            return None;
        }
        let was_held_back = self.not_before.take().is_some();
        if self.is_settled(status) {
            self.generation_at = None;
            return None;
        }
        // A writer of the specification would lose a race against each of these.
        let is_due = was_held_back || self.generation_at.is_some_and(|at| at <= now);
        if !is_due && report::is_only_newer(&self.shown, status) {
            self.generation_at.get_or_insert(now + GENERATION_DELAY);
            return None;
        }
        self.generation_at = None;
        self.sent = Some((Arc::clone(&self.shown), status.clone()));
        Some((PodStatus::clone(&self.shown), status.clone()))
    }

    /// The answer to a write.
    pub fn answer(&mut self, answer: Result<Option<Pod>, ApiError>, now: Instant) {
        let (assumed, sent) = self.sent.take().unzip();
        match answer {
            Ok(pod) => {
                self.retry.reset();
                let version = pod.as_ref().map_or(self.version, version);
                // Else somebody has written since, and that was seen already.
                if version >= self.version {
                    self.version = version;
                    let shown = pod.map(|pod| pod.status.unwrap_or_default());
                    self.shown = Arc::new(shown.or_else(|| sent.clone()).unwrap_or_default());
                    // A patch against a status that the API no longer had leaves differences that another one removes.
                    let assumed = assumed.unwrap_or_default();
                    self.answered = sent.filter(|sent| report::is_repeated(&assumed, &self.shown, sent)).map(Arc::new);
                    self.lost_at = (version > self.watched_version).then(|| now + CONFIRMATION_TIMEOUT);
                }
            }
            Err(error) => {
                // Refused as it is: it must not keep the pod from being deleted.
                if error.is_invalid() {
                    self.answered = sent.map(Arc::new);
                }
                self.not_before = Some(now + self.retry.delay());
            }
        }
    }

    /// Whether the API knows this status as far as it wants to.
    pub fn is_settled(&self, status: &PodStatus) -> bool {
        self.sent.is_none() && (self.answered.as_deref() == Some(status) || !report::differs("", &self.shown, status))
    }

    /// When the next write is due although nothing happens.
    pub fn due_at(&self) -> Option<Instant> {
        [self.not_before, self.generation_at, self.lost_at].into_iter().flatten().min().filter(|_| self.sent.is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod(version: &str, phase: &str, class: &str) -> Pod {
        let status = json!({"phase": phase, "qosClass": class});
        serde_json::from_value(json!({"metadata": {"resourceVersion": version}, "status": status})).unwrap()
    }

    #[tokio::test]
    async fn what_the_api_will_not_show_is_written_once() {
        let now = Instant::now();
        let mut api = ApiStatus::new(Some(&pod("1", "Pending", "Burstable")));
        let wanted = pod("", "Running", "Guaranteed").status.unwrap();
        assert!(api.next(&wanted, now).is_some());
        assert!(api.next(&wanted, now).is_none(), "one write at a time");
        api.answer(Ok(Some(pod("2", "Running", "Burstable"))), now);
        assert!(api.is_settled(&wanted) && api.next(&wanted, now).is_none());
        api.see(Some(&pod("2", "Running", "Burstable")));
        assert!(api.is_settled(&wanted), "our own write comes back");
        api.see(Some(&pod("3", "Unknown", "Burstable")));
        assert!(api.next(&wanted, now).is_some(), "somebody else has written");
    }

    #[tokio::test]
    async fn a_status_that_a_restore_has_undone_is_written_again() {
        let now = Instant::now();
        let (saved, later) = (pod("1", "Pending", "Burstable"), pod("2", "Running", "Burstable"));
        let wanted = later.status.clone().unwrap();
        let mut api = ApiStatus::new(Some(&saved));
        assert!(api.next(&wanted, now).is_some());
        api.answer(Ok(Some(later.clone())), now);
        api.see(Some(&saved));
        assert!(api.is_settled(&wanted), "the watch only lags");
        api.see(Some(&later));
        api.see(Some(&saved));
        assert_eq!(api.next(&wanted, now), Some((saved.status.unwrap(), wanted)));
    }

    #[tokio::test]
    async fn a_write_that_the_watch_never_delivers_is_repeated() {
        let now = Instant::now();
        let (saved, later) = (pod("1", "Pending", "Burstable"), pod("2", "Running", "Burstable"));
        let wanted = later.status.clone().unwrap();
        // A static pod has no mirror before its first write.
        for first in [Some(&saved), None] {
            let mut api = ApiStatus::new(first);
            let write = api.next(&wanted, now).unwrap();
            api.answer(Ok(Some(later.clone())), now);
            assert!(api.next(&wanted, now).is_none(), "the watch may only lag");
            let due = api.due_at().unwrap();
            assert_eq!(api.next(&wanted, due), Some(write));

            let again = pod("9", "Running", "Burstable");
            api.answer(Ok(Some(again.clone())), due);
            api.see(Some(&again));
            assert_eq!(api.due_at(), None, "a delivered write needs no timer");
            assert!(api.next(&wanted, due + 2 * CONFIRMATION_TIMEOUT).is_none());
        }
    }

    #[tokio::test]
    async fn a_patch_that_meets_a_restored_status_is_completed() {
        let now = Instant::now();
        let mut api = ApiStatus::new(Some(&pod("2", "Running", "Burstable")));
        let mut patched = pod("9", "Pending", "Burstable");
        patched.status.as_mut().unwrap().message = Some("new".to_owned());
        let wanted = PodStatus { phase: Some("Running".to_owned()), ..patched.status.clone().unwrap() };
        assert!(api.next(&wanted, now).is_some());
        api.answer(Ok(Some(patched.clone())), now);
        api.see(Some(&patched));
        assert_eq!(api.next(&wanted, now), Some((patched.status.clone().unwrap(), wanted.clone())));
        api.answer(Ok(Some(patched)), now);
        assert!(api.is_settled(&wanted), "the API has now refused the phase");
    }

    #[tokio::test]
    async fn a_failed_write_is_tried_again_later() {
        let now = Instant::now();
        let mut api = ApiStatus::new(None);
        let wanted = pod("", "Running", "Burstable").status.unwrap();
        assert!(api.next(&wanted, now).is_some());
        api.answer(Err(ApiError::Transport("no connection".into())), now);
        assert!(api.next(&wanted, now).is_none() && !api.is_settled(&wanted));
        let due = api.due_at().unwrap();
        assert!(due > now && api.next(&wanted, due).is_some());
    }
}
