//! Which pairs of nodes need encryption, and what provides it. Pure.
//!
//! Both nodes decide from the same objects. No packet and no silence changes the result, so nobody on the wire can make a pair fall
//! back to clear text.

use std::collections::BTreeMap;
use std::net::IpAddr;

use coracle_apimachinery::address::is_private;
use coracle_apimachinery::defaults::{POD_ENCRYPTION, WiderDefault};
use coracle_common::overlay::OverlayBackend;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::plan::{Own, Underlay};
use crate::nodes::Node;
use crate::scrapers::Consent;

/// The entry of `status.declaredFeatures` by which a node states that it follows this module. Unlike an annotation, it does not
/// outlast a rollback.
pub const FEATURE: &str = "CoraclePodEncryption";

/// The pairs that need encryption.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scope {
    /// Those that are not on a private network.
    #[default]
    Public,
    /// Every pair.
    All,
    /// No pair.
    None,
}

/// A value of [`POD_ENCRYPTION`] that names no [`Scope`]. Only a server of the previous release accepts one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected public, all or none, but found {0:?}")]
pub struct UnknownScope(String);

impl Scope {
    /// Reads the Namespace `kube-system`.
    ///
    /// # Errors
    /// The annotation has another value.
    pub fn of(namespace: &Value) -> Result<Self, UnknownScope> {
        match namespace["metadata"]["annotations"][POD_ENCRYPTION].as_str() {
            None | Some("public") => Ok(Self::Public),
            Some("all") => Ok(Self::All),
            Some("none") => Ok(Self::None),
            Some(other) => Err(UnknownScope(other.chars().take(64).collect())),
        }
    }

    /// Whether the packets between two addresses need encryption.
    #[must_use]
    pub fn covers(self, a: IpAddr, b: IpAddr) -> bool {
        match self {
            Self::Public => !is_private_path(a, b),
            Self::All => true,
            Self::None => false,
        }
    }
}

/// What the administrator has decided.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// The pairs that need encryption.
    pub scope: Scope,
    /// The switch for the relay.
    pub relay: Consent,
}

impl Policy {
    /// Reads the Namespace `kube-system`. An unknown scope counts as the default, and `coracle status` reports it.
    #[must_use]
    pub fn of(namespace: &Value) -> Self {
        Self { scope: Scope::of(namespace).unwrap_or_default(), relay: Consent::of(WiderDefault::Relay, namespace) }
    }
}

/// How a pair's traffic is kept from the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protection {
    /// The pair needs no encryption.
    Unneeded,
    /// It needs encryption but has no means, and keeps its path.
    Missing,
    /// The relay's TLS is its only path.
    Relay,
    /// Its direct path is WireGuard.
    Wireguard,
}

impl Protection {
    /// Whether the direct path is VXLAN or a plain route.
    #[must_use]
    pub fn is_clear(self) -> bool {
        matches!(self, Self::Unneeded | Self::Missing)
    }
}

/// Whether no provider routes this address on the Internet.
#[must_use]
pub fn is_local(ip: IpAddr) -> bool {
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    is_private(ip) || ip.is_loopback() || is_link_local
}

/// With IPv6 a home network has global addresses too, and one /64 is one link. A public IPv4 subnet is shared with strangers.
fn is_private_path(a: IpAddr, b: IpAddr) -> bool {
    let is_one_link = matches!((a, b), (IpAddr::V6(a), IpAddr::V6(b)) if a.segments()[..4] == b.segments()[..4]);
    is_one_link || (is_local(a) && is_local(b))
}

/// Whether VXLAN would carry one of the peer's ranges between addresses that need encryption. Flannel cannot encrypt.
pub fn is_needed(own: &Own, nodes: &BTreeMap<String, Node>, peer: &Node) -> bool {
    let this = nodes.get(&own.node_name);
    if peer.is_pending || this.is_some_and(|this| this.is_pending) {
        return false;
    }
    let is_covered = |(underlay, theirs): (Underlay, IpAddr)| {
        // The peer decides by this node's published address, which can differ from the one in use.
        let published = this.and_then(|this| this.tunnel_ip(underlay.is_ipv6(), own.prefers_external));
        let in_use = own.address(underlay).map(|(ip, _)| ip);
        in_use.into_iter().chain(published).any(|ours| own.policy.scope.covers(ours, theirs))
    };
    peer.pod_cidrs.iter().filter_map(|range| own.machine(peer, *range)).any(is_covered)
}

/// The protection of the pair with one of [`Own::peers`].
pub fn protection(own: &Own, nodes: &BTreeMap<String, Node>, peer: &Node) -> Protection {
    match own.backend {
        OverlayBackend::WireguardNative => return Protection::Wireguard,
        OverlayBackend::Vxlan if is_needed(own, nodes, peer) => {}
        _ => return Protection::Unneeded,
    }
    let may_have_wireguard = own.has_wireguard && !peer.lacks_wireguard;
    match own.policy.relay {
        // A node of an earlier release follows to the relay only while the switch is on.
        Consent::Missing | Consent::Refused if !peer.encrypts => Protection::Missing,
        Consent::Given | Consent::Missing if may_have_wireguard && peer.public_key.is_some() => Protection::Wireguard,
        Consent::Given | Consent::Missing => Protection::Relay,
        // A key that has not arrived yet is no reason to send in clear.
        Consent::Refused if may_have_wireguard => Protection::Wireguard,
        Consent::Refused => Protection::Missing,
    }
}

/// Whether VXLAN and plain routes may bring packets of a peer. Without the relay, they do until WireGuard is proven.
pub fn may_send_in_clear(own: &Own, nodes: &BTreeMap<String, Node>, peer: &Node) -> bool {
    let protection = protection(own, nodes, peer);
    protection.is_clear()
        || (!own.may_relay(protection) && peer.pod_cidrs.iter().any(|range| own.sends_in_clear(peer, *range)))
}

#[cfg(test)]
mod tests;
