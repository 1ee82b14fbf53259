//! What the node's watches show about the clients of its metrics ports.

use std::collections::BTreeSet;
use std::net::IpAddr;

/// Decides whether the ports are open, and to whom.
#[derive(Debug, Default)]
pub struct Scrapers {
    /// The switch `kubelet-port` is known to be on.
    pub are_allowed: bool,
    /// The addresses of all nodes.
    pub nodes: BTreeSet<IpAddr>,
}
