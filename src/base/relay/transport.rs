//! The relay as the overlay uses it: unreliable datagrams between nodes, addressed by node name.
//!
//! The [`Client`](crate::Client) is the [`Transport`], which carries them through a server.

use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use parking_lot::RwLock;

/// The size of the largest payload.
pub const MAX_DATAGRAM: usize = u16::MAX as usize;

/// Selects the receiver on the destination node, as a UDP port does. The numbers are part of the wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Channel {
    /// Probes of the relayed path.
    Probe = 0,
    /// Messages with which two nodes open a direct path.
    Discovery = 1,
    /// Unencrypted traffic of pods.
    Packets = 2,
    /// WireGuard's datagrams.
    Wireguard = 3,
}

/// How the relay reaches a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Route {
    /// Nothing was sent to the node recently.
    Unused,
    /// The servers are being tried.
    Searching,
    /// Both nodes are connected to the server at this address.
    Through(String),
    /// The cluster's switch is off.
    Disabled,
    /// No server relays to the node: it is down, or they share no server.
    Unreachable,
}

/// Carries datagrams to other nodes.
pub trait Transport: Send + Sync {
    /// Queues or drops a datagram without blocking.
    fn send(&self, node: &str, channel: Channel, payload: &[u8]);

    /// The current route to a node.
    fn route(&self, node: &str) -> Route;

    /// The address from which a server sees this node's open relay connection, preferably a public one.
    fn observed_ip(&self) -> Option<IpAddr> {
        None
    }
}

/// Takes the name of the authenticated sender and an untrusted payload. It must not block, and it may send.
pub type Receiver = Arc<dyn Fn(&str, &[u8]) + Send + Sync>;

/// Joins the transport and the receivers. Clones share both.
#[derive(Clone, Default)]
pub struct Relay {
    transport: Arc<OnceLock<Arc<dyn Transport>>>,
    receivers: Arc<RwLock<[Option<Receiver>; 4]>>,
}

impl Relay {
    /// Sets the transport, once. Datagrams are dropped until then.
    pub fn attach(&self, transport: Arc<dyn Transport>) {
        self.transport.get_or_init(|| transport);
    }

    /// Sends a datagram from any thread without blocking. The first one for a node opens the route.
    pub fn send(&self, node: &str, channel: Channel, payload: &[u8]) {
        if let Some(transport) = self.transport.get() {
            transport.send(node, channel, payload);
        }
    }

    /// The current route to a node.
    #[must_use]
    pub fn route(&self, node: &str) -> Route {
        self.transport.get().map_or(Route::Unused, |transport| transport.route(node))
    }

    /// See [`Transport::observed_ip`].
    #[must_use]
    pub fn observed_ip(&self) -> Option<IpAddr> {
        self.transport.get()?.observed_ip()
    }

    /// Replaces the receiver of a channel.
    pub fn listen(&self, channel: Channel, receiver: Option<Receiver>) {
        self.receivers.write()[channel as usize] = receiver;
    }

    /// Passes a datagram to its receiver. Channels of later releases have none.
    pub fn deliver(&self, sender: &str, channel: u8, payload: &[u8]) {
        let receiver = self.receivers.read().get(usize::from(channel)).cloned().flatten();
        if let Some(receiver) = receiver {
            receiver(sender, payload);
        }
    }
}

impl fmt::Debug for Relay {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Relay")
    }
}
