//! What machines that join send to a server, and what they get: one type for both sides.
//!
//! `POST` [`JOIN_AGENT`](crate::routes::JOIN_AGENT) with an [`AgentRequest`] answers an [`AgentResponse`]. What joining servers exchange at [`JOIN_SERVER`](crate::routes::JOIN_SERVER)
//! only servers know.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::token::CaHash;
use crate::overlay::OverlayBackend;

/// What an agent sends.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AgentRequest {
    /// Name of the node.
    pub node_name: String,
    /// Proves that a later join of this name comes from the same machine.
    pub node_secret: String,
    /// Certificate request for `system:node:<name>`, PEM.
    pub csr: String,
    /// CAs that the node knows from before; a server of another cluster refuses it.
    #[serde(default)]
    pub known_cas: Vec<CaHash>,
}

/// What an agent gets.
#[derive(Debug, Serialize, Deserialize)]
pub struct AgentResponse {
    /// Client certificate, PEM.
    pub certificate: String,
    /// The CA that signs the servers' certificates now, PEM.
    pub ca: String,
    /// What all nodes agree on.
    #[serde(flatten)]
    pub settings: ClusterSettings,
    /// `host:port` of all servers.
    #[serde(default)]
    pub servers: Vec<String>,
    /// How they are reached from other networks.
    #[serde(default)]
    pub aliases: ServerAliases,
}

/// The annotation of the EndpointSlices of `default/kubernetes` that holds [`ServerAliases`] as JSON.
pub const ALIASES_ANNOTATION: &str = "coracle.io/servers";

/// The aliases by each server's own `host:port`.
pub type ServerAliases = BTreeMap<String, ServerAlias>;

/// How a server is found and recognized at other addresses than its own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerAlias {
    /// The DNS name that only this server's certificate has.
    pub name: String,
    /// The addresses of its `--node-external-ip`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub external: Vec<SocketAddr>,
}

/// What every node of a cluster must agree on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterSettings {
    /// Address ranges of pods.
    #[serde(with = "ranges")]
    pub cluster_cidrs: Vec<IpNet>,
    /// Address ranges of Services.
    #[serde(with = "ranges")]
    pub service_cidrs: Vec<IpNet>,
    /// Addresses of the cluster DNS.
    pub cluster_dns: Vec<IpAddr>,
    /// DNS domain of the cluster.
    pub cluster_domain: String,
    /// How pods of different nodes reach each other.
    #[serde(default)]
    pub flannel_backend: OverlayBackend,
    /// `--flannel-external-ip`: nodes reach each other at their external addresses.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub flannel_external_ip: bool,
    /// `--disable coredns`: no node runs the DNS responder.
    #[serde(default)]
    pub disable_dns: bool,
    /// Addresses of the API that move between the servers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub api_address: Vec<IpAddr>,
    /// Generation of the cluster's keys: how often its CAs were replaced.
    #[serde(default)]
    pub key_generation: u64,
    /// CAs that the cluster had before.
    #[serde(default)]
    pub former_cas: Vec<CaHash>,
}

/// Address ranges as everybody writes them.
pub mod ranges {
    use ipnet::IpNet;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    /// As a list of texts.
    ///
    /// # Errors
    /// Those of the serializer.
    pub fn serialize<S: Serializer>(ranges: &[IpNet], to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(ranges.iter().map(ToString::to_string))
    }

    /// From a list of texts.
    ///
    /// # Errors
    /// One of them is no range.
    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<IpNet>, D::Error> {
        let texts = Vec::<String>::deserialize(from)?;
        texts
            .iter()
            .map(|text| text.parse().map_err(|_| D::Error::custom(format!("{text:?} is not a valid CIDR range"))))
            .collect()
    }
}

/// A name that the serving certificate of every server carries.
pub const SERVER_NAME: &str = "kubernetes";
