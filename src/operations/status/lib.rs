//! The checks behind `coracle status` on a server. They read the local store, so they need no leader.
//! The server runs them, and adds the findings of its own parts (`server/admin/checks.rs`).
//!
//! # Layout
//!
//! | module | what it covers |
//! | --- | --- |
//! | [`member_health`] | the servers and their majority |
//! | [`member_latency`] | slow disks and links |
//! | [`clocks`] | the clocks of agents |
//! | [`expiry`] | the expiry of certificates |
//! | [`disk`] | the disk of the data directory |
//! | [`objects`] | nodes and applications, by the rules of [`coracle_diagnosis`] |
//! | [`evidence`] | what nodes and servers have observed, for those rules |
//! | `rounds` | one diagnosis for all callers that wait |
//! | `charts` | HelmCharts |
//! | `traefik` | Traefik's routes |
//! | [`failover`] | what would stop if a machine died |
//! | `fences` | pods that are not behind the fence they request |
//! | [`network`] | the data path |
//! | [`paths`] | which nodes reach each other directly or through the relay |
//! | [`checks`] | the result of one round, which alerts and the metric share |
#![forbid(unsafe_code)]

mod charts;
pub mod checks;
pub mod clocks;
pub mod disk;
pub mod evidence;
pub mod expiry;
pub mod failover;
mod fences;
pub mod member_health;
pub mod member_latency;
pub mod network;
pub mod objects;
pub mod paths;
mod rounds;
mod traefik;

use std::net::IpAddr;

use coracle_apiserver::nodes::links::NodeLinks;
use coracle_controllers::NodeMonitor;
use coracle_raft::Node;
use coracle_storage::objects::Objects;
use ipnet::IpNet;

/// The part of a server that the checks use.
#[derive(Clone)]
pub struct Server {
    /// Its name, and that of its node.
    pub name: String,
    /// Its member of the Raft cluster.
    pub node: Node,
    /// The connections to the nodes.
    pub links: NodeLinks,
    /// What the nodes last reported about their network.
    pub probes: network::History,
    /// The evidence that nodes and servers last reported.
    pub evidence: evidence::Responses,
    /// Whether it runs pods.
    pub has_node: bool,
    /// Whether it only votes, so that no node connects to it.
    pub is_witness: bool,
    /// The port of its API.
    pub port: u16,
    /// The address ranges of pods and Services.
    pub cluster_ranges: Vec<IpNet>,
    /// Returns the commands that open a port of a protocol, if this machine's firewall closes it to a peer.
    pub closed_port: fn(u16, &str, Option<IpAddr>, &[IpNet]) -> Option<String>,
    /// When a silent node becomes NotReady.
    pub node_monitor: NodeMonitor,
    /// The value of `--failover-after`.
    pub failover_after: Option<u32>,
}

impl Server {
    fn objects(&self) -> Objects {
        Objects::new(self.node.store().clone())
    }
}
