//! Keeps the maintenance of the repository apart from backups, from their upload until their result is recorded.
//!
//! With an ordinary lock, all backups would queue behind a maintenance that waits for one huge upload. Here they pass it, until
//! their namespace has used its allowance. So the maintenance is not starved either.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::run::POLL_INTERVAL;

/// A namespace that has written for so long while a maintenance waits begins no further upload before it.
const ALLOWANCE: Duration = Duration::from_secs(3600);
/// How often in a row a maintenance gives way to downloads before those of tenants pause.
const YIELDS_MAX: u32 = 3;
/// It outlasts the hour until the next attempt of the maintenance, and ends if none comes.
const FILL_PAUSE: Duration = Duration::from_secs(2 * 3600);

#[derive(Clone, Default)]
pub(crate) struct Exclusion(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The number of each namespace's guards, and since when it has had any, or since when a maintenance waits for them.
    writers: BTreeMap<String, (usize, Instant)>,
    /// The time that each namespace has used since a maintenance began to wait. That runs once there are no writers.
    maintenance: Option<BTreeMap<String, Duration>>,
}

/// While it lives, no maintenance runs.
pub(crate) struct Writing(Exclusion, String);

/// While it lives, no backup writes.
pub(crate) struct Maintaining(Exclusion);

/// Keeps a namespace from postponing the pruning forever by filling one claim after another.
#[derive(Default)]
pub(crate) struct Obstruction {
    yields: u32,
    last: Option<Instant>,
    paused: BTreeSet<String>,
}

impl Obstruction {
    /// A maintenance has given way while these namespaces were filling claims.
    pub fn record(&mut self, namespaces: Vec<String>) {
        self.yields += 1;
        self.last = Some(Instant::now());
        if self.yields >= YIELDS_MAX {
            self.paused.extend(namespaces);
        }
    }

    pub fn pauses(&self, namespace: &str) -> bool {
        self.paused.contains(namespace) && self.last.is_some_and(|time| time.elapsed() < FILL_PAUSE)
    }
}

impl Exclusion {
    pub fn try_write(&self, namespace: &str) -> Option<Writing> {
        let mut state = self.0.lock();
        // A batch must be able to end.
        if let Some(used) = &state.maintenance
            && !state.writers.contains_key(namespace)
            && (state.writers.is_empty() || used.get(namespace).is_some_and(|time| *time >= ALLOWANCE))
        {
            return None;
        }
        state.writers.entry(namespace.to_owned()).or_insert((0, Instant::now())).0 += 1;
        Some(Writing(self.clone(), namespace.to_owned()))
    }

    /// The runner starts one maintenance at a time.
    pub async fn maintain(&self) -> Maintaining {
        {
            let mut state = self.0.lock();
            state.maintenance = Some(BTreeMap::new());
            state.writers.values_mut().for_each(|(_, since)| *since = Instant::now());
        }
        let guard = Maintaining(self.clone());
        while !self.0.lock().writers.is_empty() {
            sleep(POLL_INTERVAL).await;
        }
        guard
    }
}

impl Drop for Writing {
    fn drop(&mut self) {
        let mut state = self.0.0.lock();
        let Some((namespace, (count, since))) = state.writers.remove_entry(&self.1) else { return };
        if count > 1 {
            state.writers.insert(namespace, (count - 1, since));
        } else if let Some(used) = &mut state.maintenance {
            *used.entry(namespace).or_default() += since.elapsed();
        }
    }
}

impl Drop for Maintaining {
    fn drop(&mut self) {
        self.0.0.lock().maintenance = None;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_fills_that_keep_postponing_a_maintenance_pause() {
        let mut obstruction = Obstruction::default();
        for _ in 0..YIELDS_MAX {
            assert!(!obstruction.pauses("busy"));
            obstruction.record(vec!["busy".to_owned()]);
        }
        assert!(obstruction.pauses("busy"));
        assert!(!obstruction.pauses("bank"));
        sleep(FILL_PAUSE).await;
        assert!(!obstruction.pauses("busy"));
    }

    #[tokio::test(start_paused = true)]
    async fn the_time_before_a_maintenance_waits_uses_no_allowance() {
        let exclusion = Exclusion::default();
        let _huge = exclusion.try_write("huge").unwrap();
        let bank = exclusion.try_write("bank").unwrap();
        sleep(ALLOWANCE).await;
        let mut waiting = exclusion.maintain().boxed();
        assert!((&mut waiting).now_or_never().is_none());
        drop(bank);
        assert!(exclusion.try_write("bank").is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn backups_pass_a_waiting_maintenance_but_cannot_starve_it() {
        let exclusion = Exclusion::default();
        let huge = exclusion.try_write("huge").unwrap();
        let mut waiting = exclusion.maintain().boxed();
        assert!((&mut waiting).now_or_never().is_none());
        sleep(ALLOWANCE).await;
        let bank = exclusion.try_write("bank").unwrap();
        drop(huge);
        assert!(exclusion.try_write("huge").is_none());
        assert!((&mut waiting).now_or_never().is_none());
        drop(bank);
        let running = waiting.await;
        assert!(exclusion.try_write("bank").is_none());
        drop(running);
        assert!(exclusion.try_write("huge").is_some());
    }
}
