//! What alerts need of their server.

use std::path::PathBuf;
use std::sync::Arc;

use coracle_apimachinery::client::Client;
use coracle_common::endpoint::Channel;
use coracle_common::findings::{Finding, Findings};
use coracle_raft::{MemberState, Node};
use coracle_status::checks::Checks;
use futures::future::BoxFuture;
use ipnet::IpNet;

use crate::Receiver;
use crate::heartbeat::Heartbeat;

/// What is known of a server before its store is open.
#[derive(Clone)]
pub struct Settings {
    /// Where it posts, if anywhere.
    pub receiver: Option<Arc<Receiver>>,
    /// Where it sends heartbeats, if anywhere.
    pub heartbeat: Option<Arc<Heartbeat>>,
    /// Its name.
    pub name: String,
    /// Its data directory, which selects the run directory.
    pub data_dir: PathBuf,
    /// The findings of its machine.
    pub findings: Findings,
    /// The file that names the DNS servers for the receiver's host.
    pub resolv_conf: PathBuf,
    /// A receiver in this domain is reached without a proxy.
    pub cluster_domain: String,
    /// The address ranges of pods, which are reached without a proxy.
    pub cluster_cidr: Vec<IpNet>,
    /// The address ranges of Services, which are reached without a proxy.
    pub service_cidr: Vec<IpNet>,
}

/// A server whose store is open.
pub trait Server: Sync {
    /// Its member of the Raft cluster.
    fn node(&self) -> &Node;

    /// A client that may write the record of alerts.
    fn client(&self) -> Client;

    /// Whether it may speak for its cluster: it is neither removed nor possibly a copy.
    fn is_member(&self) -> bool;

    /// Whether it is a restore drill, which posts nothing.
    fn is_drill(&self) -> bool;

    /// Waits until a restored server knows whether it is a drill.
    fn drill_decided(&self) -> BoxFuture<'_, ()>;

    /// Runs all checks, and reuses recent probes of the network.
    fn check(&self) -> BoxFuture<'_, Checks>;

    /// Runs only the checks for [`Checks::machine`].
    fn machine_findings(&self) -> BoxFuture<'_, Vec<Finding>>;

    /// The way to another server.
    fn to_peer<'a>(&'a self, member: &'a MemberState) -> Channel<'a>;
}
