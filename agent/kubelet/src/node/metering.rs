//! The state of an agent with `--metered`.

use tokio::sync::watch;

/// Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct Metering {
    reconnects: watch::Sender<()>,
}

impl Metering {
    /// Records that the API is back after an interruption.
    pub fn record_reconnect(&self) {
        self.reconnects.send_replace(());
    }

    /// The following reconnects, at which a metered node checks what others poll.
    pub fn reconnects(metering: Option<&Self>) -> Reconnects {
        Reconnects(metering.map(|metering| metering.reconnects.subscribe()))
    }
}

/// See [`Metering::reconnects`].
pub struct Reconnects(Option<watch::Receiver<()>>);

impl Reconnects {
    /// Waits for the next one, which never comes on a node that is not metered.
    pub async fn next(&mut self) {
        if let Some(receiver) = &mut self.0
            && receiver.changed().await.is_ok()
        {
            return;
        }
        std::future::pending().await
    }
}
