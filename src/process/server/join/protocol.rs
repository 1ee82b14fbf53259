//! What a joining server sends, and what it gets. Agents and paths: [`coracle_common::join::protocol`].

use std::net::SocketAddr;

use coracle_apimachinery::release::ClusterVersions;
use serde::{Deserialize, Serialize};

use super::agreement::Agreement;
use crate::cluster::Member;
use crate::nat::listing::Listing;

/// What a server sends.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServerRequest {
    /// Who.
    #[serde(flatten)]
    pub member: Member,
    /// Its flags.
    pub settings: Agreement,
    /// The flags that it names; it takes the cluster's values for the others.
    #[serde(default)]
    pub named: Vec<String>,
    /// Secret of the node of this name, when the server runs one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_secret: Option<String>,
    /// Those that its binary supports; earlier ones do not report them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_versions: Option<ClusterVersions>,
    /// The addresses of its `--node-external-ip`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub external: Vec<SocketAddr>,
    /// Whether it has `--witness`. The default lets an earlier binary get as far as the refusal of its version.
    #[serde(default)]
    pub is_witness: bool,
}

/// What a server gets.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServerResponse {
    /// Opens `keys`; lines of 64 hexadecimal digits.
    pub cluster_key: String,
    /// The sealed record of the cluster's keys, base64.
    pub keys: String,
    /// All servers, the new one included.
    pub members: Vec<Member>,
    /// What all servers share.
    pub settings: Agreement,
    /// How the responding server reaches each member. The oldest binaries accept a server of any version, and send none.
    /// Their response must not parse, so that this server ends before it can become a voter.
    pub listings: Vec<Listing>,
}
