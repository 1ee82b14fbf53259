//! What an agent and its proxy process exchange.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use coracle_host::fd_link::FdLink;
use coracle_network::proxy::stranded::Fate;
use serde::{Deserialize, Serialize};

/// The program name under which the binary runs as the proxy. Its only argument is a [`Launch`] in JSON.
pub(crate) const PROGRAM: &str = "coracle-ingress";
/// What the process writes to standard output once it is confined and accepts agents.
pub(crate) const STARTED: &[u8] = b"started\n";
/// How long connections may last in a process that was replaced or is no longer needed.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(120);

/// The settings of one process, which is replaced when they change.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Settings {
    pub access_log: Option<PathBuf>,
    pub proxy_protocol_from: Vec<String>,
    pub trusted_proxies: Vec<String>,
    #[serde(default)]
    pub pod_ranges: Vec<String>,
    /// Whether the node translates Services in netfilter, where the proxy can read the original destination.
    #[serde(default)]
    pub has_service_proxy: bool,
    pub cluster_dns: Vec<IpAddr>,
    pub cluster_domain: String,
}

/// How to start. Standard input is the listening socket on which agents connect.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Launch {
    pub settings: Settings,
    /// The files through which it joins its cgroup.
    pub cgroup_files: Vec<PathBuf>,
    /// Becomes its root directory.
    pub root: PathBuf,
    /// The limit of its cgroup, in bytes.
    pub memory: i64,
}

/// One line. The agent may be of a later release than the process.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "camelCase")]
pub(crate) enum Message {
    /// With the listening sockets of a port. From the agent it adds a port, and from the process it reports one to a new agent.
    Listen { port: u16 },
    /// From the process: all ports have been reported.
    Greeted {
        /// Whether it passes on the clients whose Secrets it lacks.
        #[serde(default)]
        passes_on: bool,
    },
    /// From the process: it has a routing table.
    Ready,
    /// From the process: an entry for the agent's log.
    Log { is_warning: bool, text: String },
    /// From the agent: the certificate and key by which other proxies know this one.
    Credential { pem: String },
    /// From the agent: stop serving a port.
    Close { port: u16 },
    /// From the agent, with a socket from which to read the feed instead of the previous one.
    Feed,
    /// From the agent, with a socket to which to write the metrics.
    Metrics,
    /// From the agent, with a socket to which to write the responses of backends as a JSON list.
    Responses,
    /// From the agent, with the two files of the access log of Traefik's chart, or without any to end it.
    ChartLog,
    /// From the agent: all endpoints on nodes that it cannot reach.
    Stranded { endpoints: Vec<(IpAddr, Fate)> },
    /// From the agent: accept no more connections, and exit after the present ones.
    Drain,
}

pub(crate) type Link = FdLink<Message>;
