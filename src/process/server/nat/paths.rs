//! What this server has observed about its path to each peer.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use coracle_http::progress::Progress;
use parking_lot::Mutex;

use crate::peers::Destination;

/// Raft pings an idle incoming connection every 10 s, but closes a dead one only a minute later.
const INBOUND_TIMEOUT: Duration = Duration::from_secs(15);

/// The paths by the ID of the peer.
#[derive(Debug, Default)]
pub(crate) struct Paths(Mutex<BTreeMap<u64, Path>>);

#[derive(Clone, Debug, Default)]
pub(crate) struct Path {
    /// The direct Raft connections from the peer.
    inbound: Vec<Weak<Progress>>,
    /// This server's offer to the peer.
    pub offer: OfferState,
    pub alias: Option<Alias>,
    /// The last connection to the peer was a callback.
    pub calls_back: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum OfferState {
    /// None is needed, or the next attempt has no result yet.
    #[default]
    Idle,
    Open,
    Failed,
}

/// A peer was reached at another address than its own.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Alias {
    pub own: SocketAddr,
    pub reached_at: SocketAddr,
}

impl Path {
    pub fn is_indirect(&self) -> bool {
        self.calls_back || self.alias.is_some()
    }

    pub fn has_inbound(&self) -> bool {
        self.inbound.iter().filter_map(Weak::upgrade).any(|progress| progress.has_received_within(INBOUND_TIMEOUT))
    }
}

impl Paths {
    pub fn get(&self, id: u64) -> Path {
        self.0.lock().get(&id).cloned().unwrap_or_default()
    }

    pub fn update<T>(&self, id: u64, change: impl FnOnce(&mut Path) -> T) -> T {
        change(self.0.lock().entry(id).or_default())
    }

    /// Counts a direct Raft connection from a peer until the result is dropped.
    pub fn add_inbound(&self, id: u64, progress: Progress) -> Arc<Progress> {
        let connection = Arc::new(progress);
        self.update(id, |path| {
            path.inbound.retain(|other| other.strong_count() > 0);
            path.inbound.push(Arc::downgrade(&connection));
        });
        connection
    }

    /// Whether any peer has a direct Raft connection to this server.
    pub fn has_inbound(&self) -> bool {
        self.0.lock().values().any(Path::has_inbound)
    }

    /// The other addresses at which the destination was reached.
    pub fn aliases(&self, to: Destination) -> Vec<SocketAddr> {
        let paths = self.0.lock();
        let known = paths.iter().filter_map(|(id, path)| Some((*id, path.alias?)));
        // A port forward still leads to a server whose own address has changed.
        let matching = known.filter(|(id, alias)| to.id == Some(*id) || to.is(*id, alias.own));
        matching.map(|(_, alias)| alias.reached_at).collect()
    }

    /// Forgets the servers that are neither peers nor connected.
    pub fn retain(&self, is_peer: impl Fn(u64) -> bool) {
        self.0.lock().retain(|id, path| is_peer(*id) || path.has_inbound());
    }
}
