//! Which pairs of nodes need encryption, and what provides it. Pure.
//!
//! Both nodes decide from the same objects. No packet and no silence changes the result, so nobody on the wire can make a pair fall
//! back to clear text.

use std::collections::BTreeMap;
use std::net::IpAddr;

use coracle_apimachinery::defaults::RelayMode;
use coracle_common::overlay::OverlayBackend;
use coracle_common::overlay::scope::Scope;
use serde_json::Value;

use super::plan::{Own, Underlay};
use crate::nodes::Node;

/// The entry of `status.declaredFeatures` by which a node states that it follows this module. Unlike an annotation, it does not
/// outlast a rollback.
pub const FEATURE: &str = "CoraclePodEncryption";

/// What the administrator has decided.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// The pairs that need encryption.
    pub scope: Scope,
    /// The switch for the relay.
    pub relay: RelayMode,
}

impl Policy {
    /// Reads the Namespace `kube-system`. An unknown scope counts as the default, and `coracle status` reports it.
    #[must_use]
    pub fn of(namespace: &Value) -> Self {
        Self { scope: Scope::of(namespace).unwrap_or_default(), relay: RelayMode::of(namespace) }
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
        RelayMode::EncryptionOnly | RelayMode::Off if !peer.encrypts => Protection::Missing,
        RelayMode::On | RelayMode::EncryptionOnly if may_have_wireguard && peer.public_key.is_some() => {
            Protection::Wireguard
        }
        RelayMode::On | RelayMode::EncryptionOnly => Protection::Relay,
        // A key that has not arrived yet is no reason to send in clear.
        RelayMode::Off if may_have_wireguard => Protection::Wireguard,
        RelayMode::Off => Protection::Missing,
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
