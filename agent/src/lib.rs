//! Everything a node runs: kubelet, container runtime, images, volumes, pod network, service proxy and DNS.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`agent`] | [`run`]: puts the parts below together |
//! | [`machine_check`], `startup` | trials of the machine; a NotReady node with the cause while it cannot start |
//! | [`config`] | [`AgentConfig`], what the command line decided for this node |
//! | [`findings`] | lasting faults of this machine, for the Node's condition and `coracle status` |
//! | [`quarantine`] | sets up the marks by which objects that end the process are set aside |
//! | [`instance`] | the names that keep two instances on one machine apart |
//! | [`join`] | becoming a member: token, client certificate, renewal |
//! | [`servers`] | the servers of the cluster: where they are, connections to them, the API over whichever is well |
//! | [`link`] | how servers reach the node's HTTP service without a port |
//! | [`kubelet`] | node registration, one task per pod, status, probes, the node's HTTP API |
//! | [`volume`] | what is mounted into containers |
//! | [`runtime`] | the container runtime: CRI-shaped trait and the embedded one behind it (shim per pod) |
//! | [`image`] | content store, unpacking, import |
//! | [`registry`] | pulling images: registries, credentials, transfers |
//! | [`tls`] | the one verifier for servers outside the cluster: registries, webhooks, OIDC issuers |
//! | [`net`] | pod attachment, addresses, service proxy over nftables |
//! | [`dns`] | the cluster DNS responder |
//! | [`grpc`] | unary calls, for probes and plug-ins |
//! | [`websocket`] | the server's side of the handshake |
//! | [`idmap`] | mounts that show files under the ids of a pod's user namespace |
//! | [`malloc`] | settings of glibc's allocator |
//! | `files` | files that must be whole or not there; changes of folders |
//! | [`tree`] | removing, walking and copying folders that others filled |

pub mod agent;
pub mod config;
pub mod dns;
mod files;
pub mod findings;
pub mod grpc;
pub mod huge_pages;
pub mod idmap;
pub mod image;
pub mod instance;
pub mod join;
pub mod kubelet;
pub mod link;
pub mod machine_check;
pub mod malloc;
pub mod net;
pub mod quarantine;
pub mod registry;
pub mod runtime;
pub mod servers;
mod startup;
pub mod threshold;
pub mod tls;
pub mod tree;
pub mod volume;
pub mod websocket;

pub use agent::{Access, AgentError, run};
pub use config::{AgentConfig, LogOptions};
pub use coracle_shim::program::reset_umask;
pub use link::{NodeLink, NodeLinkListener, node_link};
