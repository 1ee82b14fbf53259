//! Work that is too long for a thread that serves connections.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// Jobs of one namespace that wait or run.
pub(crate) const MAX_JOBS: usize = 64;

/// Runs one job at a time on a blocking thread. Namespaces take turns, because only the first job of each waits for the thread.
pub(crate) struct Queue {
    /// Each job holds one reference.
    namespaces: Mutex<BTreeMap<String, Weak<Semaphore>>>,
    thread: Arc<Semaphore>,
}

impl Default for Queue {
    fn default() -> Self {
        Self { namespaces: Mutex::default(), thread: Arc::new(Semaphore::new(1)) }
    }
}

impl Queue {
    /// `None` if the namespace has too many jobs.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        namespace: &str,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let first = self.join(namespace)?.acquire_owned().await.ok()?;
        let thread = self.thread.clone().acquire_owned().await.ok()?;
        let running = tokio::task::spawn_blocking(move || {
            // They stay with the job, which continues if the client leaves.
            let _permits = (thread, first);
            job()
        });
        running.await.ok()
    }

    /// A place in the namespace's queue.
    pub(crate) fn join(&self, namespace: &str) -> Option<Arc<Semaphore>> {
        let mut all = self.namespaces.lock();
        if let Some(own) = all.get(namespace).and_then(Weak::upgrade) {
            return (Arc::strong_count(&own) <= MAX_JOBS).then_some(own);
        }
        all.retain(|_, other| other.strong_count() > 0);
        let own = Arc::new(Semaphore::new(1));
        all.insert(namespace.to_owned(), Arc::downgrade(&own));
        Some(own)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_job_waits_for_one_job_of_another_namespace() {
        let (queue, order) = (Queue::default(), Arc::new(Mutex::new(String::new())));
        let job = |namespace: &'static str| {
            let order = order.clone();
            queue.run(namespace, move || order.lock().push_str(namespace))
        };
        let busy = queue.thread.acquire().await;
        tokio::join!(job("a"), job("a"), job("a"), job("b"), async { drop(busy) });
        assert_eq!(*order.lock(), "abaa");
    }
}
