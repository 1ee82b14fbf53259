//! What one request may cost. A request that exceeds it is refused: the rule that was not decided may be the one that protects it.

use std::time::Duration;

use coracle_apimachinery::regexp::{Exhausted, Steps};
use coracle_tasks::budget::{Budget, Exceeded};

use crate::queue::Queue;

/// For everything until the head of the response, in case a filter lacks a limit.
pub(crate) const BUDGET: Budget = Budget { memory: 32 << 20, cpu: Duration::from_secs(1) };
/// About a millisecond, like a TLS handshake.
const INLINE_STEPS: u64 = 200_000;
/// Enough for 200 usual expressions that each read the longest path.
const QUEUED_STEPS: u64 = 10_000_000;

/// The steps of matching and rewriting. Work is tried on the connection's thread first, and repeated in the queue if that is not enough.
pub(crate) struct Work {
    pub inline: Steps,
    queued: u64,
}

/// Why a request gets 503.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Overload {
    #[error("matching the request takes more than {QUEUED_STEPS} steps; simplify the host's regular expressions")]
    Steps,
    #[error("too many expensive requests of the namespace are waiting")]
    QueueFull,
    #[error("the namespace's share of the memory for bodies is in use")]
    Memory,
    #[error("the proxy's memory is nearly full; add nodes, or memory to this node")]
    ProxyMemory,
    #[error("the request takes {0}")]
    Budget(Exceeded),
}

impl Work {
    pub(crate) fn new() -> Self {
        Self { inline: Steps::new(INLINE_STEPS), queued: QUEUED_STEPS }
    }

    pub(crate) async fn queued<T: Send + 'static>(
        &mut self,
        queue: &Queue,
        namespace: &str,
        job: impl FnOnce(&mut Steps) -> Result<T, Exhausted> + Send + 'static,
    ) -> Result<T, Overload> {
        let mut steps = Steps::new(self.queued);
        let (result, left) =
            queue.run(namespace, move || (job(&mut steps), steps.left())).await.ok_or(Overload::QueueFull)?;
        self.queued = left;
        result.map_err(|Exhausted| Overload::Steps)
    }
}
