//! Work that runs once for all the callers that wait for it.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::OnceCell;

/// One round runs at a time. Only its callers own its result.
pub(crate) struct Rounds<T> {
    running: tokio::sync::Mutex<()>,
    /// The round that has not begun, so its result is not stale for a new caller.
    next: Mutex<Weak<OnceCell<T>>>,
}

/// No other round begins while it lives.
pub(crate) struct Turn {
    _running: tokio::sync::MutexGuard<'static, ()>,
}

impl<T: Clone> Rounds<T> {
    pub const fn new() -> Self {
        Self { running: tokio::sync::Mutex::const_new(()), next: Mutex::new(Weak::new()) }
    }

    /// The result of work that began after this call. If the caller that runs it is cancelled, another starts over.
    pub async fn share<F: Future<Output = T>>(&'static self, work: impl FnOnce(Turn) -> F) -> T {
        let round = self.join();
        let run = || async {
            let turn = Turn { _running: self.running.lock().await };
            self.close(&round);
            work(turn).await
        };
        round.get_or_init(run).await.clone()
    }

    fn join(&self) -> Arc<OnceCell<T>> {
        let mut next = self.next.lock();
        let round = next.upgrade().unwrap_or_default();
        *next = Arc::downgrade(&round);
        round
    }

    fn close(&self, round: &Arc<OnceCell<T>>) {
        let mut next = self.next.lock();
        if next.ptr_eq(&Arc::downgrade(round)) {
            *next = Weak::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn waiters_share_a_fresh_result_that_survives_cancellation_and_is_not_kept() {
        static ROUNDS: Rounds<Arc<u8>> = Rounds::new();
        let call = |number: u8| {
            let mut call = Box::pin(ROUNDS.share(move |turn| async move {
                tokio::task::yield_now().await;
                drop(turn);
                Arc::new(number)
            }));
            assert_eq!(call.as_mut().now_or_never(), None);
            call
        };
        let [first, mut cancelled, third, fourth] = [1, 2, 3, 4].map(call);
        assert_eq!(*first.await, 1);
        assert_eq!(cancelled.as_mut().now_or_never(), None);
        drop(cancelled);
        assert_eq!(*third.await, 3);
        assert_eq!(*call(5).await, 5);
        assert_eq!(Arc::into_inner(fourth.await), Some(3));
    }
}
