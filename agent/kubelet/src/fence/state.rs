//! The stage of each pod behind the fence. Times are those of `CLOCK_BOOTTIME`, which counts a suspension.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::ordering::Gather;
use k8s_openapi::api::core::v1::Pod;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::worker::event::PodFailure;

/// After the last renewal. It outlasts an agent's change to another server, which takes up to ten seconds.
const STOP_AFTER: Duration = Duration::from_secs(15);
/// What still runs then is killed.
const LEASE: Duration = Duration::from_secs(19);
/// In seconds.
const STOP_GRACE: u64 = 2;
/// The rest of it is for unmounting.
pub(super) const WATCHDOG_SECONDS: u16 = 22;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// Its marker is being written, which a busy disk may delay.
    Marking,
    /// For a renewal, which shows that the API responds.
    Waiting,
    /// The leader may have given the pod up. A renewal and a later read of the pod decide.
    Unconfirmed,
    Running,
    /// Coracle stops, and the pod has this many seconds.
    Closing(u64),
    /// The lease is about to end.
    Expired,
    /// It has ended.
    Overdue,
    /// The kernel may still hold writes of the pod.
    Stopped,
}

impl Stage {
    pub fn failure(self) -> Option<PodFailure> {
        let (reason, message, grace) = match self {
            Self::Marking | Self::Waiting | Self::Unconfirmed | Self::Running => return None,
            Self::Closing(grace) => ("Terminated", "Pod was terminated because its node stops fencing it.", grace),
            Self::Expired | Self::Overdue | Self::Stopped => {
                ("Fenced", "Pod was stopped because its node lost its lease.", STOP_GRACE)
            }
        };
        Some(PodFailure { reason: reason.into(), message: message.into(), grace: Some(grace), is_disruption: true })
    }
}

pub(super) struct Worker {
    pub pod: Arc<Pod>,
    pub fail: mpsc::UnboundedSender<PodFailure>,
}

pub(super) struct Entry {
    pub stage: Stage,
    /// False for a pod that runs without a fence.
    pub is_listed: bool,
    /// `None` for a pod of an earlier process, until it is adopted.
    pub worker: Option<Worker>,
}

impl Entry {
    pub fn set(&mut self, stage: Stage) {
        self.stage = stage;
        if let Some((worker, failure)) = self.worker.as_ref().zip(stage.failure()) {
            let _ = worker.fail.send(failure);
        }
    }
}

/// A running watchdog.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Armed {
    pub device: PathBuf,
    pub seconds: u16,
    /// When the watchdog was last fed for a renewal. The leader's wait includes the time that the request has taken.
    pub renewed: Duration,
}

/// What the next process needs.
#[derive(Serialize, Deserialize)]
pub(super) struct Record {
    pub armed: Armed,
    pub pods: BTreeSet<String>,
}

#[derive(Default)]
pub(super) struct State {
    pub pods: BTreeMap<String, Entry>,
    pub armed: Option<Armed>,
    pub is_closed: bool,
}

impl State {
    pub fn resumed(Record { armed, pods }: Record) -> Self {
        let entry = |uid| (uid, Entry { stage: Stage::Unconfirmed, is_listed: true, worker: None });
        Self { pods: pods.into_iter().map(entry).gather(), armed: Some(armed), is_closed: false }
    }

    pub fn stage(&self, uid: &str) -> Option<Stage> {
        self.pods.get(uid).map(|entry| entry.stage)
    }

    pub fn listed(&self) -> BTreeSet<String> {
        self.pods.iter().filter(|(_, entry)| entry.is_listed).map(|(uid, _)| uid.clone()).gather()
    }

    /// The adopted pods in a stage.
    pub fn pods_in(&self, stage: Stage) -> Vec<Arc<Pod>> {
        let entries = self.pods.values().filter(|entry| entry.stage == stage);
        entries.filter_map(|entry| Some(entry.worker.as_ref()?.pod.clone())).collect()
    }

    pub fn overdue(&self) -> Vec<String> {
        self.pods.iter().filter(|(_, entry)| entry.stage == Stage::Overdue).map(|(uid, _)| uid.clone()).collect()
    }

    pub fn needs_renewals(&self) -> bool {
        let awaits_admission = |entry: &Entry| matches!(entry.stage, Stage::Waiting | Stage::Unconfirmed);
        self.pods.values().any(|entry| entry.is_listed || awaits_admission(entry))
    }

    /// Returns whether the pod concerns the fence, as does [`State::release`].
    pub fn register(&mut self, uid: &str, worker: Worker, needs_admission: bool) -> bool {
        if needs_admission {
            self.pods.entry(uid.to_owned()).or_insert(Entry { stage: Stage::Marking, is_listed: false, worker: None });
        }
        let Some(entry) = self.pods.get_mut(uid) else { return false };
        entry.worker = Some(worker);
        entry.set(entry.stage);
        true
    }

    pub fn release(&mut self, uid: &str) -> bool {
        match self.pods.get_mut(uid) {
            Some(entry) if entry.is_listed => std::mem::replace(&mut entry.stage, Stage::Stopped) != Stage::Stopped,
            Some(_) => self.pods.remove(uid).is_some(),
            None => false,
        }
    }

    pub fn close(&mut self, grace: u64) {
        self.is_closed = true;
        let is_running = |entry: &&mut Entry| matches!(entry.stage, Stage::Unconfirmed | Stage::Running);
        let listed = self.pods.values_mut().filter(|entry| entry.is_listed);
        listed.filter(is_running).for_each(|entry| entry.set(Stage::Closing(grace)));
    }

    /// Stops the listed pods if the lease is about to end. Returns whether that is news.
    pub fn expire(&mut self, now: Duration) -> bool {
        // A renewal in the future is one of an earlier boot.
        let age = self.armed.as_ref().and_then(|armed| now.checked_sub(armed.renewed));
        let next = match age {
            Some(age) if age < STOP_AFTER => return false,
            Some(age) if age < LEASE => Stage::Expired,
            _ => Stage::Overdue,
        };
        let is_due =
            |entry: &&mut Entry| entry.is_listed && ![next, Stage::Overdue, Stage::Stopped].contains(&entry.stage);
        self.pods.values_mut().filter(is_due).map(|entry| entry.set(next)).count() > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RENEWED: Duration = Duration::from_secs(100);

    fn resumed() -> State {
        let armed = Armed { device: PathBuf::new(), seconds: WATCHDOG_SECONDS, renewed: RENEWED };
        State::resumed(Record { armed, pods: ["a".to_owned()].into() })
    }

    fn adopt(state: &mut State, uid: &str, needs_admission: bool) -> mpsc::UnboundedReceiver<PodFailure> {
        let (fail, failures) = mpsc::unbounded_channel();
        state.register(uid, Worker { pod: Arc::default(), fail }, needs_admission);
        failures
    }

    #[test]
    fn a_lease_that_ends_before_the_adoption_stops_only_the_listed_pod() {
        let mut state = resumed();
        let mut waiting = adopt(&mut state, "b", true);
        assert!(!state.expire(RENEWED + STOP_AFTER / 2));
        assert_eq!([state.expire(RENEWED + STOP_AFTER), state.expire(RENEWED + STOP_AFTER)], [true, false]);
        assert_eq!(adopt(&mut state, "a", false).try_recv().unwrap().reason, "Fenced");
        assert!(waiting.try_recv().is_err() && state.overdue().is_empty());
        assert!(state.expire(RENEWED + LEASE) && state.overdue() == ["a"]);
        assert!(state.release("a") && state.release("b") && !state.release("c"));
        assert_eq!((state.listed().len(), state.stage("a"), state.stage("b")), (1, Some(Stage::Stopped), None));
        assert!(resumed().expire(RENEWED / 2), "after a reboot that kept the run directory");
    }

    #[test]
    fn the_end_of_the_lease_shortens_the_grace_of_a_stop() {
        let mut state = resumed();
        let mut failures = adopt(&mut state, "a", true);
        state.close(20);
        state.expire(RENEWED + STOP_AFTER);
        assert_eq!([(); 2].map(|()| failures.try_recv().unwrap().grace), [Some(20), Some(STOP_GRACE)]);
    }
}
