//! All reconciles of a controller share one task, so a long poll delays the others. After one, the reconciles of its namespace run
//! in tasks of their own, one poll at a time.

use std::collections::HashMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::Key;
use coracle_tasks::cpu_clock;
use futures::future::{BoxFuture, FutureExt};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_util::sync::PollSemaphore;
use tokio_util::task::AbortOnDropHandle;

use super::runner::Outcome;

/// CPU time of one poll after which its namespace is isolated.
const LONG_POLL: Duration = Duration::from_millis(500);
/// How long the isolation lasts.
const PERIOD: Duration = Duration::from_secs(2 * 3600);

/// The isolated namespaces of one controller.
pub(crate) struct Isolation {
    since: Mutex<HashMap<Box<str>, Instant>>,
    /// Held during each isolated poll, so that their memory does not add up.
    turn: Arc<Semaphore>,
}

impl Isolation {
    pub(crate) fn new() -> Self {
        Self { since: Mutex::default(), turn: Arc::new(Semaphore::new(1)) }
    }

    /// Runs the reconcile of `key`.
    pub(crate) async fn run(&self, key: &Key, mut work: BoxFuture<'static, Outcome>) -> Outcome {
        let namespace = key.namespace();
        if self.since.lock().get(namespace).is_some_and(|since| since.elapsed() < PERIOD) {
            let mut turn = PollSemaphore::new(self.turn.clone());
            let polls = poll_fn(move |context| {
                let _turn = std::task::ready!(turn.poll_acquire(context));
                work.poll_unpin(context)
            });
            return AbortOnDropHandle::new(coracle_tasks::spawn(polls)).await.ok().flatten();
        }
        poll_fn(|context| {
            let begin = cpu_clock::now();
            let polled = work.poll_unpin(context);
            if cpu_clock::now().saturating_sub(begin) >= LONG_POLL && !namespace.is_empty() {
                let mut all = self.since.lock();
                all.retain(|_, since| since.elapsed() < PERIOD);
                all.insert(namespace.into(), Instant::now());
            }
            polled
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Next;

    #[tokio::test]
    async fn only_a_namespace_with_a_long_poll_leaves_the_task_of_its_controller() {
        let isolation = Isolation::new();
        let has_own_task = async |namespace, cpu| {
            let work = async move {
                let end = cpu_clock::now() + cpu;
                while cpu_clock::now() < end {}
                tokio::task::try_id().map(|_| Ok(Next::Done))
            };
            isolation.run(&Key::new(namespace, "a"), work.boxed()).await.is_some()
        };
        assert!(!has_own_task("slow", LONG_POLL + Duration::from_millis(10)).await);
        assert!(has_own_task("slow", Duration::ZERO).await);
        assert!(!has_own_task("other", Duration::ZERO).await);
    }
}
