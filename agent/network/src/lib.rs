//! The node's network: pod attachment, addresses, the way to other nodes' pods, service proxy and policies over nftables.
//!
//! The runtime sees [`PodNetwork`]; the kubelet starts it all and reports the node's pod ranges.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`config`] | [`NetworkConfig`]: what a node's network is given once |
//! | [`network`] | [`Network`]: the handle behind [`PodNetwork`] |
//! | [`host`] | forwarding, the route to Services, the DNS address |
//! | [`sysctl`] | changed kernel settings and what they were |
//! | [`ipam`] | pod addresses and attachments on disk |
//! | `repair` | restores the state of the three modules above after outside changes |
//! | `routing` | policy routing rules, beside those of VPNs |
//! | [`conflicts`] | networks and programs of the machine that collide with ours |
//! | [`instances`] | other instances in the same network namespace |
//! | [`diagnosis`] | the probes of `coracle status` |
//! | [`attach`] | one pod's veth pair |
//! | [`bandwidth`] | the queues that limit it |
//! | `fast_path` | busy connections of pods that skip netfilter |
//! | [`gateway`] | the node's address in its pod range |
//! | `tunnels` | which pods route through a VPN of their own, or through another pod |
//! | `next_hops` | the rule in a pod that drops what it routes through another pod |
//! | `modules` | kernel modules that pods rely on |
//! | [`cni`] | pods on the network of CNI plug-ins |
//! | [`announce`] | ARP and NDP for addresses of load balancers and for the API address |
//! | [`nodes`] | what is kept of Node objects |
//! | [`overlay`] | routes to the pods of other nodes |
//! | `perimeter` | who may send into the pod network |
//! | [`replication`] | the address and the ports of replicated volumes |
//! | [`detours`] | which nodes are reached at their overlay addresses instead of their own |
//! | `reachability` | which of those nodes respond |
//! | [`proxy`] | Services and EndpointSlices to nftables |
//! | [`policy`] | NetworkPolicies to nftables |
//! | `attempts` | the kernel's notes of connections that the proxy or a policy has refused |
//! | [`ingress`] | the ports of routes, and the Services that hold ports of this node |
//! | [`scrapers`] | who may connect to the metrics ports |
//! | [`migration`] | traffic with machines that still run k3s |
//! | `firewall` | accept rules in the host's iptables and firewalld |
//! | [`nft`] | nftables transactions |
//! | [`netlink`] | sockets, messages, links, routes, conntrack |
//! | [`bpf`] | maps and programs of eBPF |
//! | `feed` | one shared watch per collection |
//! | [`recall`] | last known objects on disk, for a start without a server |
//! | [`autonomy`] | the endpoints of Services while the node has no API |
//! | `mailbox` | how threads receive messages |
//! | [`names`] | names of links and tables, gateway addresses |
//! | [`mod@teardown`] | what `coracle uninstall` calls |
//! | [`check`] | the required kernel features |
//! | [`dns`] | the cluster DNS responder |

pub mod announce;
pub mod attach;
mod attempts;
pub mod autonomy;
pub mod bandwidth;
pub mod bpf;
pub mod check;
pub mod cni;
pub mod config;
pub mod conflicts;
pub mod detours;
pub mod diagnosis;
pub mod dns;
mod fast_path;
mod feed;
mod firewall;
pub mod gateway;
pub mod host;
pub mod ingress;
pub mod instances;
pub mod ipam;
mod mailbox;
pub mod migration;
mod modules;
pub mod names;
pub mod netlink;
pub mod network;
mod next_hops;
pub mod nft;
pub mod nodes;
pub mod overlay;
mod perimeter;
pub mod policy;
pub mod proxy;
mod reachability;
pub mod recall;
mod repair;
pub mod replication;
mod routing;
pub mod scrapers;
pub mod sysctl;
pub mod teardown;
mod tunnels;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;

use futures::future::BoxFuture;

pub use config::NetworkConfig;
pub use firewall::{guest, purge};
pub use network::{Network, Parts};
pub use teardown::teardown;

/// What the runtime asks for when a sandbox's network namespace exists and is pinned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodNetworkRequest {
    /// `metadata.uid` of the pod; the key of the attachment.
    pub uid: String,
    /// `metadata.namespace` of the pod.
    pub namespace: String,
    /// `metadata.name` of the pod.
    pub name: String,
    /// `metadata.labels` of the pod, by which NetworkPolicies select it from its first packet.
    pub labels: BTreeMap<String, String>,
    /// Path of the pinned network namespace (a bind mount of `/proc/<pid>/ns/net`).
    pub netns: PathBuf,
    /// `containers[].ports[]` that have a `hostPort`.
    pub host_ports: Vec<HostPort>,
    /// The pod's [`bandwidth::ANNOTATIONS`].
    pub annotations: BTreeMap<String, String>,
    /// One of its containers has the right to change its routes.
    pub can_route: bool,
}

/// Transport protocols that a port can have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
pub enum Protocol {
    /// `TCP`, the default.
    #[serde(rename = "TCP")]
    Tcp,
    /// `UDP`.
    #[serde(rename = "UDP")]
    Udp,
    /// `SCTP`.
    #[serde(rename = "SCTP")]
    Sctp,
}

/// One `hostPort` of a container.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct HostPort {
    /// Transport protocol.
    pub protocol: Protocol,
    /// `hostIP`; `None` (or an unspecified address) means every address of the node.
    pub host_ip: Option<IpAddr>,
    /// Port on the node.
    pub host_port: u16,
    /// Port of the container.
    pub container_port: u16,
}

/// Where an attached pod can be reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodAddresses {
    /// `status.podIPs` in order; the first one is `status.podIP`.
    pub ips: Vec<IpAddr>,
}

/// Joins pods to the network. [`Network`] is the one of nodes; tests of others have fakes.
///
/// Every method is idempotent: `attach` of an attached pod gives the same addresses again (and mends what is
/// missing), `detach` of an unknown pod is no error.
pub trait PodNetwork: Send + Sync {
    /// Gives the namespace an interface, addresses and routes. Waits for the node's pod range when it is not known yet.
    fn attach<'a>(&'a self, request: &'a PodNetworkRequest) -> BoxFuture<'a, Result<PodAddresses, NetworkError>>;

    /// Takes the pod off the network and gives its addresses back. The namespace may be gone already.
    fn detach<'a>(&'a self, uid: &'a str) -> BoxFuture<'a, Result<(), NetworkError>>;

    /// Detaches every pod that is not in `live`: called once at start, after the runtime has found its sandboxes.
    fn retain<'a>(&'a self, live: &'a BTreeSet<String>) -> BoxFuture<'a, Result<(), NetworkError>>;

    /// As [`attach`](Self::attach), but through CNI plug-ins if the node has any.
    fn attach_sandbox<'a>(
        &'a self,
        request: &'a PodNetworkRequest,
        _sandbox: cni::Sandbox,
    ) -> BoxFuture<'a, Result<PodAddresses, NetworkError>> {
        self.attach(request)
    }

    /// Whether no pod can be attached until the node's first CNI configuration arrives.
    fn awaits_plugin(&self) -> bool {
        false
    }

    /// Whether a pod that was attached needs a new sandbox, because the node has changed to another network or lost its record.
    fn is_outdated(&self, _uid: &str) -> bool {
        false
    }

    /// Whether it is outdated because the node has another pod range. Other nodes do not route its address, and the API refuses it.
    fn is_out_of_range(&self, _uid: &str) -> bool {
        false
    }
}

/// What can go wrong with a pod's network.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// No pod range came within the time a sandbox may wait.
    #[error("the node has no pod CIDR yet")]
    NoPodCidr,
    /// Every address of the node's range is taken.
    #[error("no free address in {range}")]
    Exhausted {
        /// The range that is full.
        range: ipnet::IpNet,
    },
    /// The pod's rules are not in the kernel, for this reason; it gets no link without them.
    #[error("cannot enforce network policies: {0}")]
    Policy(String),
    /// A network of the machine lies in a range of the cluster.
    #[error("{0}")]
    Overlap(conflicts::Overlap),
    /// The network namespace belongs to another instance.
    #[error("{0}")]
    OtherInstance(instances::OtherInstance),
    /// The cluster's backend needs the kernel's module.
    #[error(
        "this kernel has no WireGuard, and pod traffic is never sent unencrypted instead: run `modprobe wireguard`, or boot a \
         kernel with CONFIG_WIREGUARD; otherwise the cluster needs --flannel-backend vxlan or host-gw"
    )]
    NoWireguard,
    /// CNI plug-ins did not attach or release the pod.
    #[error(transparent)]
    Cni(Box<cni::CniError>),
    /// The namespace could not be opened or entered.
    #[error("cannot enter network namespace {path}")]
    Namespace {
        /// Path of the namespace.
        path: PathBuf,
        /// What the kernel said.
        #[source]
        source: std::io::Error,
    },
    /// The kernel refused a step.
    #[error("cannot {step}")]
    Kernel {
        /// What was being done.
        step: String,
        /// What the kernel said.
        #[source]
        source: std::io::Error,
    },
    /// A file below the agent's data directory could not be read or written.
    #[error("cannot {step} {path}")]
    Storage {
        /// `read`, `write` or `remove`.
        step: &'static str,
        /// The file.
        path: PathBuf,
        /// What the kernel said.
        #[source]
        source: std::io::Error,
    },
}

/// What helps when the kernel refuses one of our nftables tables.
const NFTABLES_REMEDY: &str = "`coracle check-config` lists missing kernel modules (reboot after a kernel upgrade); if none is missing, `nft \
    list ruleset` shows the program that owns the table";

#[cfg(test)]
mod tests;
