//! The state of an agent with `--metered`.
//!
//! A leader of an earlier version would count a slower lease as overdue, and any server may become the leader. So the lease slows
//! down only while every tunnel has shown a server that knows metered nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_common::findings::Finding;
use parking_lot::Mutex;
use tokio::sync::watch;

/// Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct Metering {
    /// Whether the last tunnel to each server was a metered one.
    servers: Arc<Mutex<BTreeMap<String, bool>>>,
    reconnects: watch::Sender<()>,
}

impl Metering {
    /// Records what the handshake of a tunnel has shown.
    pub fn set_server(&self, address: &str, is_supported: bool) {
        self.servers.lock().insert(address.to_owned(), is_supported);
    }

    /// Forgets the servers that have left.
    pub fn retain_servers(&self, addresses: &[String]) {
        self.servers.lock().retain(|address, _| addresses.contains(address));
    }

    /// Records that the API is back after an interruption.
    pub fn record_reconnect(&self) {
        self.reconnects.send_replace(());
    }

    /// The following reconnects, at which a metered node checks what others poll.
    pub fn reconnects(metering: Option<&Self>) -> Reconnects {
        Reconnects(metering.map(|metering| metering.reconnects.subscribe()))
    }

    /// Whether the lease may be renewed less often. `None` before the first tunnel.
    pub(super) fn is_supported(&self) -> Option<bool> {
        let servers = self.servers.lock();
        (!servers.is_empty()).then(|| servers.values().all(|is_supported| *is_supported))
    }

    pub(super) fn finding(&self) -> Option<Finding> {
        let what = "--metered saves only part of the traffic, because a server is too old";
        (self.is_supported() == Some(false)).then(|| Finding::new(what, "upgrade all servers, and finish the upgrade"))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lease_slows_down_only_while_no_server_may_be_old() {
        let metering = Metering::default();
        assert_eq!(metering.is_supported(), None);
        metering.set_server("new", true);
        metering.set_server("old", false);
        assert_eq!(metering.is_supported(), Some(false));
        assert!(metering.finding().is_some());
        metering.retain_servers(&["new".to_owned()]);
        assert_eq!(metering.is_supported(), Some(true));
    }
}
