//! The response of `status`, which scripts and other releases read.

use std::collections::BTreeMap;
use std::net::IpAddr;

use coracle_common::findings::{Finding, Reference};
use coracle_common::status::certificates::CertificateView;
use coracle_common::status::disk::{Disk, DiskUsage};
use coracle_common::status::members::MemberHealth;
use coracle_common::status::rotation::RotationView;
use coracle_common::status::upgrade::PlanView;
use serde::{Deserialize, Serialize};

use crate::{Overview, Totals, Unchecked};

/// The query parameter that requests [`StatusView::overview`].
pub const OVERVIEW: &str = "overview";

/// What there is to say.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StatusView {
    /// Name of this server.
    pub name: String,
    /// Its id.
    pub id: String,
    /// Its URL.
    pub address: String,
    /// The URL for clients on other machines: that of the API address, else `address`.
    #[serde(default)]
    pub url: String,
    /// The addresses of `--api-address`.
    #[serde(default)]
    pub api_addresses: Vec<ApiAddressView>,
    /// Version of the program.
    pub version: String,
    /// `leader`, `follower`, `learner`, or what else it is.
    pub role: String,
    /// Name of the leader.
    pub leader: Option<String>,
    /// All servers.
    pub members: Vec<MemberHealth>,
    /// The disk under the data folder.
    pub disk: Disk,
    /// What takes space on it.
    #[serde(default)]
    pub disk_usage: Vec<DiskUsage>,
    /// This machine's clock.
    pub clock: String,
    /// Certificates of this server.
    pub certificates: Vec<CertificateView>,
    /// The replacement of the cluster's keys, while one is under way.
    #[serde(default)]
    pub rotation: Option<RotationView>,
    /// The recovery points, for each reachable server that uploads.
    #[serde(default)]
    pub offsite: Vec<coracle_common::status::snapshots::OffsiteView>,
    /// To when the cluster can be restored, if a reachable server has a destination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<coracle_common::status::snapshots::BackupView>,
    /// The latest upgrade, while it is under way or has left something to do.
    #[serde(default)]
    pub upgrade: Option<PlanView>,
    /// What is wrong: first with the servers, last with applications.
    pub problems: Vec<Finding>,
    /// Findings that are no problem.
    #[serde(default)]
    pub advice: Vec<Finding>,
    /// Workloads that are not ready yet and have no finding.
    #[serde(default)]
    pub pending: Vec<Reference>,
    /// What could not be examined.
    #[serde(default)]
    pub unchecked: Vec<Unchecked>,
    /// The requests that the ingress proxies have passed to Services. None if that is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traffic_totals: Option<Totals>,
    /// The nodes and workloads, if the query has [`OVERVIEW`]. Without a majority they may be outdated, and are left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overview: Option<Overview>,
    /// How pod traffic reaches each node.
    #[serde(default)]
    pub paths: PathsView,
}

/// The paths between nodes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PathsView {
    /// The worst paths come first.
    pub rows: Vec<PathView>,
    /// How many further rows are left out.
    pub omitted: usize,
}

/// How some nodes reach one node.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PathView {
    /// The destination.
    pub node: String,
    /// The nodes that report this path.
    pub from: Vec<String>,
    /// What carries the traffic.
    pub path: PathKind,
    /// What encrypts it. A server of an earlier release does not report that.
    #[serde(default)]
    pub encryption: Option<coracle_common::overlay::paths::Encryption>,
    /// The address of the relaying server.
    pub server: Option<String>,
    /// The longest round trip from one of these nodes.
    pub round_trip_microseconds: Option<u64>,
    /// Why the path is not direct.
    pub reason: Option<String>,
}

/// What carries pod traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PathKind {
    None,
    Relayed,
    Direct,
    /// The node is still probing, or a later release has another kind of path.
    #[serde(other)]
    Unknown,
}

/// One API address, as the servers that responded report it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ApiAddressView {
    /// The address.
    pub address: IpAddr,
    /// Name of the server that announces it.
    pub holder: Option<String>,
    /// Hardware address of another machine that uses it.
    pub used_by: Option<String>,
    /// The servers that cannot announce it, each with the reason.
    pub ineligible: BTreeMap<String, String>,
}
