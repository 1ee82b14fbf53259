//! The writes of a loop that serves all namespaces in one pass. Any of them may wait for an admission webhook.
//!
//! A pass waits `NAMESPACE_TIME` for the writes of each namespace. The write that exceeds this continues in the background, and the
//! namespace's other objects are postponed until it ends. Each object is written once in a *round*, which lasts until a pass has had
//! time for all that were left. So an object that fails slowly does not starve those behind it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_apimachinery::client::{ApiError, Key};
use coracle_apimachinery::error_chain::explain;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

const NAMESPACE_TIME: Duration = Duration::from_secs(1);

/// Bounds how long one namespace delays a pass. Dropping it cancels the writes in the background.
#[derive(Default)]
pub struct PassWriter {
    rounds: Mutex<BTreeMap<String, Round>>,
}

#[derive(Default)]
struct Round {
    /// How long this pass has waited.
    waited: Duration,
    written: BTreeSet<Key>,
    background: Option<AbortOnDropHandle<()>>,
    has_overrun: bool,
}

impl PassWriter {
    /// Begins a pass. Call it before reading the objects, which a write in the background may change until then.
    pub fn begin(&self) {
        for round in self.rounds.lock().values_mut() {
            round.waited = Duration::ZERO;
            round.background.take_if(|write| write.is_finished());
        }
    }

    /// Whether the object has to wait for a later pass.
    pub fn is_postponed(&self, key: &Key) -> bool {
        let rounds = self.rounds.lock();
        rounds.get(key.namespace()).is_some_and(|round| round.background.is_some() || round.written.contains(key))
    }

    /// Writes an object that is not postponed. If it is in the background afterwards, its failure is only logged.
    /// The request must name a resourceVersion, since later passes may decide otherwise.
    pub async fn write(&self, key: &Key, mut request: BoxFuture<'static, Result<(), ApiError>>) -> Progress {
        let waited = self.rounds.lock().get(key.namespace()).map_or(Duration::ZERO, |round| round.waited);
        let began = Instant::now();
        let result = timeout(NAMESPACE_TIME.saturating_sub(waited), &mut request).await;
        let mut rounds = self.rounds.lock();
        let round = rounds.entry(key.namespace().to_owned()).or_default();
        round.waited += began.elapsed();
        round.written.insert(key.clone());
        if let Ok(result) = result {
            return Progress::Ended(result);
        }
        round.has_overrun = true;
        round.background = Some(AbortOnDropHandle::new(coracle_tasks::spawn(finish(key.clone(), request))));
        Progress::InBackground
    }

    /// Ends a pass, and returns whether another one has to follow.
    #[must_use]
    pub fn end(&self) -> bool {
        let mut rounds = self.rounds.lock();
        let is_behind = rounds.values().any(|round| round.has_overrun);
        rounds.retain(|_, round| round.background.is_some());
        is_behind
    }
}

/// The result of [`PassWriter::write`].
#[must_use]
pub enum Progress {
    Ended(Result<(), ApiError>),
    InBackground,
}

async fn finish(key: Key, request: BoxFuture<'static, Result<(), ApiError>>) {
    if let Err(error) = request.await
        && !error.is_conflict()
        && !error.is_not_found()
    {
        tracing::warn!(%key, error = explain(&error), "failed to write a status; retrying");
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::time::sleep;

    use super::*;

    /// The objects that a pass begins to write. Those of `slow` take `delay`.
    async fn pass(writer: &PassWriter, delay: Duration) -> String {
        writer.begin();
        let mut begun = String::new();
        for (namespace, name) in [("slow", "a"), ("slow", "b"), ("slow", "c"), ("quick", "q")] {
            let key = Key::new(namespace, name);
            if !writer.is_postponed(&key) {
                let delay = if namespace == "slow" { delay } else { Duration::ZERO };
                let _ = writer.write(&key, sleep(delay).map(Ok).boxed()).await;
                begun.push_str(name);
            }
        }
        begun
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_namespace_costs_a_pass_one_second_and_each_of_its_objects_gets_a_turn() {
        let writer = PassWriter::default();
        for expected in ["aq", "q", "bq", "q", "cq", "q", "q", "aq"] {
            let began = Instant::now();
            assert_eq!(pass(&writer, Duration::from_secs(30)).await, expected);
            assert!(began.elapsed() <= Duration::from_secs(1));
            assert!(writer.end());
            sleep(Duration::from_secs(20)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn short_waits_add_up_and_nothing_is_kept_afterwards() {
        let writer = PassWriter::default();
        for (delay, expected, is_behind) in [(600, "abq", true), (600, "cq", true), (1, "abcq", false)] {
            assert_eq!(pass(&writer, Duration::from_millis(delay)).await, expected);
            assert_eq!(writer.end(), is_behind);
            sleep(Duration::from_secs(1)).await;
        }
        assert!(writer.rounds.lock().is_empty());
    }
}
