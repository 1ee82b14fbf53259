//! Changes of this member's role, vote, leader and membership.
//!
//! The engine's server metrics also change with every message from the leader, which must not start the work that waits for these.

use openraft::async_runtime::{RecvError, WatchReceiver};
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;

use crate::entry::TypeConfig;
use crate::node::Engine;

type Metrics = RaftServerMetrics<TypeConfig>;

/// The engine's server metrics, without the time of the leader's last message.
pub(crate) struct ServerWatch {
    receiver: WatchReceiverOf<TypeConfig, Metrics>,
    seen: Option<Metrics>,
}

impl ServerWatch {
    pub fn new(raft: &Engine) -> ServerWatch {
        ServerWatch { receiver: raft.server_metrics(), seen: None }
    }

    pub fn current(&self) -> Metrics {
        Metrics { last_leader_contact: None, ..self.receiver.borrow_watched().clone() }
    }

    /// Waits until the metrics differ from those at the last return; the first call returns at once. It is cancel safe.
    ///
    /// # Errors
    /// The engine has stopped.
    pub async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            let current = Some(self.current());
            if self.seen != current {
                self.seen = current;
                return Ok(());
            }
            self.receiver.changed().await?;
        }
    }
}
