//! What the API stands on: the store to read from and the consensus log to write through.

use super::metrics;
use coracle_apimachinery::budget;
use coracle_apimachinery::status::Status;
use coracle_raft::ProposeError;
use coracle_store::{Command, KeyValue, Response, Store, StoreError, Txn, TxnResponse};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Instant;

/// Requests wait for a leader until the majority has been lost for this long; then they fail at once.
const OUTAGE_GRACE: std::time::Duration = std::time::Duration::from_secs(5);

/// Why the log did not take a command.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// No leader confirmed the request in time: nothing was written.
    #[error("the server is currently unable to handle the request: it has no contact with a leader")]
    NoLeader,
    /// The same for so long that waiting is pointless.
    #[error(
        "the server is currently unable to handle the request: no majority of the servers is reachable (see `coracle status`)"
    )]
    NoMajority,
    /// This server is shutting down: nothing was written.
    #[error("the server is currently unable to handle the request")]
    Unavailable(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The outcome is unknown.
    #[error("the write was not confirmed in time")]
    Unknown(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The state machine refused the command.
    #[error("the store refused the command")]
    Refused(#[source] Box<dyn std::error::Error + Send + Sync>),
}

/// The consensus log, as the API needs it.
pub trait Log: Send + Sync {
    /// Returns when the command is committed and applied here.
    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Response, LogError>>;
    /// The revision that a linearizable read must see; returns when the store has it.
    fn read_barrier(&self) -> BoxFuture<'_, Result<u64, LogError>>;
    /// Whether the value of a key would be stored in another form if it were written again, as after a change of encryption keys.
    fn is_stale(&self, _key: &[u8]) -> bool {
        false
    }
}

/// Store and log. Cheap to clone.
#[derive(Clone)]
pub struct StoreHandle {
    store: Store,
    log: Arc<dyn Log>,
}

impl From<LogError> for Status {
    fn from(error: LogError) -> Status {
        match error {
            LogError::NoLeader | LogError::NoMajority => Status::unavailable(error.to_string()),
            LogError::Unavailable(ref cause) => Status::unavailable(format!("{error}: {cause}")),
            LogError::Unknown(_) => Status::timeout("request did not complete within the allotted timeout", 1),
            LogError::Refused(source) => Status::internal(source),
        }
    }
}

impl StoreHandle {
    /// A backend over a store and the log that feeds it.
    pub fn new(store: Store, log: Arc<dyn Log>) -> StoreHandle {
        StoreHandle { store, log }
    }

    /// The store, for watches and revisions.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Waits until the store shows everything that was acknowledged before the call.
    ///
    /// # Errors
    /// 503 without a leader.
    pub async fn barrier(&self) -> Result<u64, Status> {
        Ok(self.log.read_barrier().await?)
    }

    /// As [`StoreHandle::barrier`], but retries for `timeout` while there is no leader. Each attempt itself waits some seconds for one.
    ///
    /// # Errors
    /// 503 when there is still none.
    pub async fn barrier_within(&self, timeout: std::time::Duration) -> Result<u64, Status> {
        let begin = std::time::Instant::now();
        loop {
            match self.log.read_barrier().await {
                Err(LogError::NoLeader) if begin.elapsed() < timeout => tokio::task::yield_now().await,
                result => return Ok(result?),
            }
        }
    }

    /// The newest value of a key as this server knows it.
    ///
    /// # Errors
    /// 500 when the store is damaged.
    pub fn get(&self, key: &[u8]) -> Result<Option<KeyValue>, Status> {
        self.store.get(key).map_err(|error| store_status(&error))
    }

    /// See [`Log::is_stale`].
    pub fn is_stale(&self, key: &[u8]) -> bool {
        self.log.is_stale(key)
    }

    /// Runs a transaction.
    ///
    /// # Errors
    /// 503 without a leader, 504 when the outcome is unknown, 500 when it is refused.
    pub async fn txn(&self, txn: Txn) -> Result<TxnResponse, Status> {
        budget::commit();
        let begin = Instant::now();
        let response = self.log.propose(Command::Txn(txn)).await;
        metrics::observe("txn", begin, response.is_err());
        match response? {
            Response::Txn(response) => Ok(response),
            Response::Refused(refusal) => Err(Status::internal(refusal)),
            Response::Done { .. } => Err(Status::internal("the log returned the result of a different command")),
        }
    }

    /// Makes or renews a lease.
    ///
    /// # Errors
    /// As [`StoreHandle::txn`].
    pub async fn grant_lease(&self, id: u64, ttl_seconds: u64) -> Result<(), Status> {
        match self.log.propose(Command::LeaseGrant { id, ttl_seconds }).await? {
            Response::Refused(refusal) => Err(Status::internal(refusal)),
            _ => Ok(()),
        }
    }
}

fn check_majority(node: &coracle_raft::Node) -> Result<(), LogError> {
    if node.majority_lost_for().is_some_and(|lost| lost > OUTAGE_GRACE) { Err(LogError::NoMajority) } else { Ok(()) }
}

impl Log for coracle_raft::Node {
    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Response, LogError>> {
        Box::pin(async move {
            check_majority(self)?;
            coracle_raft::Node::propose(self, command).await.map_err(LogError::from)
        })
    }

    fn read_barrier(&self) -> BoxFuture<'_, Result<u64, LogError>> {
        Box::pin(async move {
            check_majority(self)?;
            coracle_raft::Node::read_barrier(self).await.map_err(LogError::from)
        })
    }
}

impl From<ProposeError> for LogError {
    fn from(error: ProposeError) -> LogError {
        match error {
            ProposeError::NotLeader { .. } => LogError::NoLeader,
            ProposeError::Stopped { .. } => LogError::Unavailable(error.into()),
            ProposeError::OutcomeUnknown => LogError::Unknown(error.into()),
            ProposeError::TooLarge { .. } | ProposeError::Refused(_) => LogError::Refused(error.into()),
        }
    }
}

fn store_status(error: &StoreError) -> Status {
    match error {
        StoreError::Compacted { .. } => Status::expired(
            "The provided continue parameter is too old to display a consistent list result. You can start a new list without the continue parameter.",
        ),
        StoreError::Restoring => Status::unavailable(error.to_string()),
        other => Status::internal(other),
    }
}

#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, clippy::expect_used, reason = "for tests")]
pub mod memory {
    //! A log of one member that lives in memory: the fake beside [`Log`].

    use super::*;
    use bytes::Bytes;
    use coracle_store::{Options, Writer};
    use parking_lot::Mutex;

    struct Memory {
        store: Store,
        writer: Mutex<Writer>,
    }

    impl Log for Memory {
        fn propose(&self, command: Command) -> BoxFuture<'_, Result<Response, LogError>> {
            let applied = self.writer.lock().apply(vec![command], Bytes::new());
            let answer = match applied {
                Ok(mut responses) => responses.pop().ok_or_else(|| LogError::Refused("no response".into())),
                Err(error) => Err(LogError::Refused(error.into())),
            };
            Box::pin(async move { answer })
        }

        fn read_barrier(&self) -> BoxFuture<'_, Result<u64, LogError>> {
            let revision = self.store.revision();
            Box::pin(async move { Ok(revision) })
        }
    }

    /// Forgets all history.
    pub async fn compact(backend: &StoreHandle) {
        let revision = backend.store.revision();
        backend.log.propose(Command::Compact { revision }).await.unwrap();
    }

    /// An empty backend in memory.
    pub fn backend() -> StoreHandle {
        let (store, writer) = Store::open(Options::memory()).unwrap();
        StoreHandle::new(store.clone(), Arc::new(Memory { store, writer: Mutex::new(writer) }))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::Duration;

    use super::*;

    /// Has a leader from the fourth read on.
    struct Electing(AtomicU64);

    impl Log for Electing {
        fn propose(&self, _: Command) -> BoxFuture<'_, Result<Response, LogError>> {
            unreachable!()
        }

        fn read_barrier(&self) -> BoxFuture<'_, Result<u64, LogError>> {
            Box::pin(async { self.0.fetch_add(1, Ordering::Relaxed).checked_sub(3).ok_or(LogError::NoLeader) })
        }
    }

    #[tokio::test]
    async fn a_read_waits_for_a_leader_as_long_as_its_caller_allows() {
        let backend = StoreHandle::new(memory::backend().store, Arc::new(Electing(0.into())));
        assert_eq!(backend.barrier_within(Duration::ZERO).await.unwrap_err().code(), 503);
        backend.barrier_within(Duration::MAX).await.unwrap();
    }
}
