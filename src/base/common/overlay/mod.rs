//! `--flannel-backend`: how pods of different nodes reach each other.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`direct`] | why two nodes have no direct path |
//! | [`paths`] | what a node reports about its path to another one |
//! | [`probes`] | what a node reports about the probes of its network |
//! | [`scope`] | which pairs of nodes need encryption |

pub mod direct;
pub mod paths;
pub mod probes;
pub mod scope;

use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Linux's own default for VXLAN, as flannel's.
pub const VXLAN_PORT: u16 = 8472;
/// WireGuard's customary port, as flannel's.
pub const WIREGUARD_PORT: u16 = 51820;

/// The ways that there are, named as k3s names them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OverlayBackend {
    /// In UDP packets between the nodes' addresses.
    #[default]
    Vxlan,
    /// By routes; all nodes are on one L2 segment.
    HostGw,
    /// Encrypted by the kernel's WireGuard.
    WireguardNative,
    /// Somebody else makes the routes.
    None,
}

impl OverlayBackend {
    /// The flag's value.
    pub fn name(self) -> &'static str {
        match self {
            Self::Vxlan => "vxlan",
            Self::HostGw => "host-gw",
            Self::WireguardNative => "wireguard-native",
            Self::None => "none",
        }
    }

    /// Bytes that are added to a packet on its way over machines' addresses of that family.
    pub fn overhead(self, ipv6: bool) -> u32 {
        match self {
            Self::Vxlan if ipv6 => 70,
            Self::Vxlan => 50,
            // That of IPv6 in both cases: a peer can move to the other family at any time.
            Self::WireguardNative => 80,
            Self::HostGw | Self::None => 0,
        }
    }

    /// The UDP port on which every node receives the packets of pods, if they are encapsulated.
    pub const fn port(self) -> Option<u16> {
        match self {
            Self::Vxlan => Some(VXLAN_PORT),
            Self::WireguardNative => Some(WIREGUARD_PORT),
            Self::HostGw | Self::None => None,
        }
    }
}

impl std::fmt::Display for OverlayBackend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

/// A backend of flannel that k3s has removed, or one that never existed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected vxlan, wireguard-native, host-gw or none")]
pub struct UnknownBackend;

impl FromStr for OverlayBackend {
    type Err = UnknownBackend;

    fn from_str(text: &str) -> Result<Self, UnknownBackend> {
        match text {
            "vxlan" => Ok(Self::Vxlan),
            "host-gw" => Ok(Self::HostGw),
            "none" => Ok(Self::None),
            "wireguard-native" => Ok(Self::WireguardNative),
            _ => Err(UnknownBackend),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_those_of_k3s_and_others_are_refused_with_what_would_do() {
        for backend in
            [OverlayBackend::Vxlan, OverlayBackend::WireguardNative, OverlayBackend::HostGw, OverlayBackend::None]
        {
            assert_eq!(backend.name().parse(), Ok(backend));
            assert_eq!(serde_json::to_value(backend).unwrap(), backend.name());
        }
        for other in ["wireguard", "ipsec", ""] {
            let text = other.parse::<OverlayBackend>().unwrap_err().to_string();
            assert!(text.contains("vxlan"), "{other}: {text}");
        }
    }
}
