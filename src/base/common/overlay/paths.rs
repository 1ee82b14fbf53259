//! What a node reports about its path to another one.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The path to one node. Of two address families, it describes the one with the worse path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PeerPath {
    /// The path in use.
    pub path: Path,
    /// Where direct packets are sent.
    pub address: Option<IpAddr>,
    /// The last round trip on the path in use.
    pub round_trip_micros: Option<u64>,
    /// Why the path is not direct. A pair whose only encryption is the relay has none.
    pub obstacle: Option<Obstacle>,
    /// The address of the server that relays.
    pub server: Option<String>,
    /// What encrypts the path. Earlier releases do not report it.
    #[serde(default)]
    pub encryption: Option<Encryption>,
    /// The pair is within the scope of encryption.
    #[serde(default)]
    pub needs_encryption: bool,
}

/// What encrypts a path, ordered from the weakest to the strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Encryption {
    /// The packets travel in clear.
    None,
    /// Each node has a TLS connection to a server, which can read the packets.
    Tls,
    /// Only the two nodes can read the packets.
    Wireguard,
}

/// How packets travel, ordered from the best to the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Path {
    /// They pass between the two machines.
    Direct,
    /// They are sent directly, and the first probes are under way.
    Checking,
    /// They pass through a server.
    Relayed,
    /// They are sent to the relay, through which the node no longer responds.
    RelayLost,
    /// The direct path is silent, and the cluster's switch for the relay is off.
    RelayOff,
    /// The node responds on neither path.
    Unreachable,
}

/// Why a path is not direct.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Obstacle {
    /// Direct probes get no response.
    NoResponse,
    /// The other node's probes arrive, but this node's get no response.
    OneWay,
    /// Both machines have the same private address.
    SameAddress,
    /// One machine has only IPv4, and the other only IPv6.
    NoCommonFamily,
    /// The direct path responds, but has not done so for long enough.
    Unstable,
}

impl Path {
    /// Whether packets are sent to the relay.
    #[must_use]
    pub fn uses_relay(self) -> bool {
        matches!(self, Self::Relayed | Self::RelayLost)
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::NoResponse => "direct packets get no response",
            Self::OneWay => "direct packets pass in one direction only",
            Self::SameAddress => "both machines have the same address",
            Self::NoCommonFamily => "the machines have no address family in common",
            Self::Unstable => "the direct path is not stable yet",
        })
    }
}
