//! What servers, nodes and the command line must agree on about the ingress proxy.

use std::path::PathBuf;

pub use coracle_apimachinery::ingress_ports::{NAMESPACE, REPORT_ANNOTATION, SERVICE};
use ipnet::IpNet;

/// The label that selects the nodes with a proxy; see [`is_selected`]. A node cannot change labels with this prefix.
pub const NODE_LABEL: &str = "node-restriction.kubernetes.io/ingress";
/// On [`SERVICE`]: the ports of entry points, separated by commas.
pub const ENTRY_PORTS_ANNOTATION: &str = "coracle.io/entry-ports";
/// On [`SERVICE`]: the other Services of its namespace whose endpoints are the proxies, separated by commas.
pub const FRONTS_ANNOTATION: &str = "coracle.io/fronts";
/// On [`SERVICE`]: the file of the access log that Traefik's chart enables; empty without one.
pub const ACCESS_LOG_ANNOTATION: &str = "coracle.io/access-log";
/// The query of [`INGRESS_FEED`](crate::routes::INGRESS_FEED) by which a node declares that its proxy passes on the clients whose Secrets it lacks.
pub const PASSES_ON_QUERY: &str = "passesOn=true";
/// The user and group of the proxy: outside the ranges of Debian and systemd, and inside that of a container with 65,536 ids.
pub const USER_ID: u32 = 65527;

/// The settings of one machine's proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// The file that receives a line for each request.
    pub access_log: Option<PathBuf>,
    /// Peers that may begin a connection with a PROXY protocol header.
    pub proxy_protocol_from: Vec<IpNet>,
    /// Clients whose `X-Forwarded-*` headers are kept.
    pub trusted_proxies: Vec<IpNet>,
}

/// Whether a node may run a proxy, given its [`NODE_LABEL`] and whether that of any node is `true`.
pub fn is_selected(label: Option<&str>, is_any_true: bool) -> bool {
    label.map_or(!is_any_true, |value| value == "true")
}

/// Whether a node with a proxy gets the Secrets of all routes, and not only of those whose backends it runs.
pub fn holds_all_secrets(label: Option<&str>, is_server: bool) -> bool {
    is_server || label == Some("true")
}
