//! What servers, nodes and the command line must agree on about the ingress proxy.

use std::path::PathBuf;

use ipnet::IpNet;

/// The namespace of [`SERVICE`].
pub const NAMESPACE: &str = "kube-system";
/// The Service that exists while there are routes, and lists their ports. Nodes run a proxy only while it exists.
pub const SERVICE: &str = "coracle-ingress";
/// The annotation in which a Node reports the ports that it serves and refuses.
pub const REPORT_ANNOTATION: &str = "coracle.io/ingress";
/// Where a server streams routes, endpoints and the Secrets that routes name to a node.
pub const FEED_PATH: &str = "/coracle/ingress/feed";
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
