//! What the choice of paths needs from a backend of the overlay.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;

use super::Target;
use crate::overlay::plan::Underlay;

/// The overlay as the kernel holds it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct View {
    pub targets: BTreeMap<IpNet, Target>,
    /// The ranges that are routed to the relay.
    pub relayed: BTreeSet<IpNet>,
    /// The indexes of the VXLAN links.
    pub links: BTreeMap<Underlay, u32>,
    /// The index and the MTU of the WireGuard link of a VXLAN cluster.
    pub wireguard: Option<(u32, u32)>,
    /// The index of the link at which packets for the relay arrive.
    pub relay_port: Option<u32>,
}

/// Probes direct paths, and carries the packets of relayed ranges. No method may block.
pub(crate) trait Backend: Send {
    /// Takes each new view.
    fn update(&mut self, view: &View);

    /// Sends one probe that tests the direct path in both directions, whatever the routes are. Its response is reported to
    /// [`super::Paths::responded`] with the same `stamp`.
    fn probe(&mut self, target: &Target, stamp: u32, is_relayed: bool);

    /// Sends an IP packet on the direct path, whatever the route is. Returns false if the backend cannot bypass the route.
    fn send_directly(&mut self, _target: &Target, _packet: &[u8]) -> bool {
        false
    }

    /// Where direct packets are sent.
    fn address(&self, target: &Target) -> Option<IpAddr> {
        target.address
    }

    /// Whether the kernel has what the backend needs for relaying.
    fn can_relay(&self) -> bool {
        true
    }
}
