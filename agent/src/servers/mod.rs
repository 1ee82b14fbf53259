//! The servers of the cluster as an agent uses them.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`list`] | where the servers are: configured, learnt, persisted at `DATA/agent/servers.json` |
//! | [`learn`] | follows the endpoints of `default/kubernetes` into the list |
//! | [`identity`] | the node's client certificate, swapped while connections live |
//! | [`dial`] | TLS to one server: the cluster's CA, any address |
//! | `routes` | whether a server is reached at its own address or through a port forward |
//! | [`channel`] | one HTTP/2 connection to one server |
//! | [`pool`] | the API over whichever server is well |
//! | `transfers` | a connection of its own for pushed images |
//! | `gzip` | decodes compressed responses |
//! | `detour` | the lease of a server's own node, while that server lags behind a slow link |
//! | [`tunnels`] | keeps one tunnel to every known server |
//! | [`relay`] | connections to the servers' relay hubs |
//!
//! # Tasks
//! | task | owns | starts | ends |
//! | --- | --- | --- | --- |
//! | pool | which channel is used | with the agent | with the agent |
//! | learn | the list | with the agent | with the agent |
//! | link (`crate::servers::tunnels`), one per server | its tunnel | when the server is known | when it is not |

pub mod channel;
pub(crate) mod detour;
pub mod dial;
mod gzip;
pub mod identity;
pub mod learn;
pub mod list;
pub mod pool;
pub mod relay;
mod routes;
pub(crate) mod transfers;
pub mod tunnels;

pub use dial::{DialError, Dialer};
pub use identity::NodeIdentity;
pub use list::ServerList;
pub use pool::Pool;

use std::sync::Arc;

use coracle_kubelet::node::address::ServerAddress;

/// What an agent needs to reach servers.
#[derive(Clone)]
pub struct Servers {
    /// Where they are.
    pub list: ServerList,
    /// How they are dialed.
    pub dialer: Dialer,
    /// Where the server of this process is, which is not dialed.
    pub own: Option<ServerAddress>,
    /// The relay hub of that server.
    pub own_hub: Option<coracle_relay::Hub>,
    /// Notified whenever a tunnel to one of them is established.
    pub connected: Arc<tokio::sync::Notify>,
    /// Whether the last probe of the [`Pool`] has found a ready server that accepts this node's certificate.
    pub is_accepted: Arc<std::sync::atomic::AtomicBool>,
    /// The measurements of the connection that the [`Pool`] uses.
    pub progress: Arc<parking_lot::Mutex<coracle_http::progress::Progress>>,
}

impl Servers {
    /// The state before the first connection.
    pub fn new(list: ServerList, dialer: Dialer, own: Option<ServerAddress>) -> Self {
        Self {
            dialer: dialer.with_aliases(list.clone()),
            list,
            own,
            own_hub: None,
            connected: Arc::default(),
            is_accepted: Arc::default(),
            progress: Arc::default(),
        }
    }
}
