//! Whether the node is alone: no server handles its requests.

use std::time::Duration;

use tokio::sync::watch;

/// How long a request of a node that is alone may take before a cached copy replaces its response. A server without a majority
/// would hold it for a minute.
const GRACE: Duration = Duration::from_millis(500);

/// The node's contact with the API. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Contact(watch::Sender<bool>);

impl Contact {
    /// Records whether the node is alone.
    pub fn set_alone(&self, is_alone: bool) {
        self.0.send_if_modified(|known| std::mem::replace(known, is_alone) != is_alone);
    }

    /// Whether the node is alone.
    pub fn is_alone(&self) -> bool {
        *self.0.borrow()
    }

    /// Follows [`Contact::is_alone`].
    pub fn changes(&self) -> watch::Receiver<bool> {
        self.0.subscribe()
    }

    /// Returns when the node is alone.
    pub async fn lost(&self) {
        // `self` is a sender, so the channel stays open.
        let _ = self.changes().wait_for(|is_alone| *is_alone).await;
    }

    /// Returns when a request that was sent just now is no longer worth waiting for.
    pub async fn overdue(&self) {
        tokio::time::sleep(GRACE).await;
        self.lost().await;
    }
}
