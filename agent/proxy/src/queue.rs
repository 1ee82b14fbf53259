//! Work that is too long for a thread that serves connections.

use coracle_tasks::fair::{Lane, Owner, Turn};

/// Jobs of one namespace that wait or run.
pub(crate) const MAX_JOBS: usize = 64;

/// Runs one job at a time on a blocking thread. Namespaces take turns.
pub(crate) struct Queue {
    places: Lane,
    thread: Lane,
}

impl Default for Queue {
    fn default() -> Self {
        Self { places: Lane::per_owner(MAX_JOBS), thread: Lane::new(1) }
    }
}

impl Queue {
    /// `None` if the namespace has too many jobs.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        namespace: &str,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let place = self.join(namespace)?;
        let thread = self.thread.enter(Owner::new(namespace, "")).await;
        let running = tokio::task::spawn_blocking(move || {
            // They stay with the job, which continues if the client leaves.
            let _permits = (thread, place);
            job()
        });
        running.await.ok()
    }

    /// A place in the namespace's queue.
    pub(crate) fn join(&self, namespace: &str) -> Option<Turn> {
        self.places.try_enter(Owner::new(namespace, ""))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    #[tokio::test]
    async fn a_job_waits_for_one_job_of_another_namespace() {
        let (queue, order) = (Queue::default(), Arc::new(Mutex::new(String::new())));
        let job = |namespace: &'static str| {
            let order = order.clone();
            queue.run(namespace, move || order.lock().push_str(namespace))
        };
        let busy = queue.thread.enter(Owner(0)).await;
        tokio::join!(job("a"), job("a"), job("a"), job("b"), async { drop(busy) });
        let order = order.lock();
        assert!(["abaa", "baaa"].contains(&order.as_str()), "{order}");
    }
}
