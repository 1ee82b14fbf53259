//! The overlay's access to the kernel: reads what there is and changes what differs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::AsRawFd;

use coracle_apimachinery::defaults::RelayMode;
use coracle_apimachinery::ordering::Gather;
use ipnet::IpNet;

use super::super::attach::RP_FILTER;
use super::super::host;
use super::super::names;
use super::super::netlink::message::Batch;
use super::super::netlink::route::{Route, SCOPE_UNIVERSE, Veth};
use super::super::netlink::vxlan::Vxlan;
use super::super::netlink::{NetlinkError, Socket, wireguard};
use super::super::sysctl;
use super::plan::{Desired, Link, Own, PeerRoute, Underlay, WireguardLink, is_overlay_route, is_same, machines};

/// A packet that came through the overlay has a source that would be answered through it.
const LINK_SETTINGS: [(u16, u32); 1] = [(RP_FILTER, 1)];

/// A node that is routed directly or relayed may send through VXLAN, when it has not switched yet or has just fallen back.
const LOOSE_LINK_SETTINGS: [(u16, u32); 1] = [(RP_FILTER, 2)];

/// The routes limit what is sent. The link accepts the packets of a node with a larger MTU, so that the kernel can respond to them.
const RELAY_LINK_MTU: u32 = 65_000;

/// Something that the kernel did not do, and what would help.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Refusal {
    /// What could not be done and what the kernel said.
    pub what: String,
    /// What to do about it.
    pub remedy: &'static str,
}

/// What a read of the kernel and the changes after it have brought.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Number of changes.
    pub changes: usize,
    /// What remains to be done.
    pub refusals: BTreeSet<Refusal>,
    /// The links that are there, by their index.
    pub links: BTreeMap<Underlay, u32>,
    /// The index of the WireGuard link, if it is there.
    pub wireguard: Option<u32>,
    /// The indexes of [`names::relay_links`], if they are there.
    pub relay: Option<[u32; 2]>,
}

/// The routes and links of the namespace in which it was opened.
#[derive(Debug)]
pub struct Kernel {
    socket: Socket,
    clusters: Vec<IpNet>,
    /// The destinations outside `clusters` that were wanted last: an administrator may give a node any range.
    outliers: Vec<IpNet>,
    /// A range has been routed to the relay. The link then stays, because packets still arrive after the last range has left.
    has_relayed: bool,
}

impl Kernel {
    /// `clusters` are the ranges in which the overlay's routes lie.
    ///
    /// # Errors
    /// No netlink socket.
    pub fn open(clusters: Vec<IpNet>) -> std::io::Result<Self> {
        Ok(Self { socket: Socket::route()?, clusters, outliers: Vec::new(), has_relayed: false })
    }

    /// How the kernel names this socket in notifications.
    pub fn port(&self) -> std::io::Result<u32> {
        self.socket.port()
    }

    /// The node's addresses with the MTU of the links that they are on now.
    pub fn addresses(&mut self, node_ips: &[IpAddr]) -> Result<Vec<(IpAddr, u32)>, NetlinkError> {
        let (links, found) = (self.socket.links()?, self.socket.addresses()?);
        Ok(node_ips.iter().map(|ip| (*ip, host::underlay_mtu(&links, &found, *ip))).collect())
    }

    /// The subnets of the node's addresses on Ethernet links that are up, each with its link.
    pub fn segments(&mut self, node_ips: &[IpAddr]) -> Result<Vec<(u32, IpNet)>, NetlinkError> {
        let (links, mut networks) = (self.socket.links()?, self.socket.networks()?);
        let is_ethernet = |index: u32| {
            links.iter().any(|link| link.index == index && link.is_up && link.mac.is_some_and(|mac| mac != [0; 6]))
        };
        networks.retain(|(link, network)| node_ips.contains(&network.addr()) && is_ethernet(*link));
        Ok(networks)
    }

    /// Destination and next hop of the routes that the overlay has now.
    pub fn next_hops(&mut self) -> Result<BTreeSet<(IpNet, IpAddr)>, NetlinkError> {
        Ok(self.socket.own_routes()?.into_iter().filter_map(|route| Some((route.to, route.via?))).collect())
    }

    /// The ranges that are routed to the relay now.
    pub fn relayed(&mut self, instance_id: &str) -> Result<BTreeSet<IpNet>, NetlinkError> {
        let [name, _] = names::relay_links(instance_id);
        let Some(link) = self.socket.link(&name)? else { return Ok(BTreeSet::new()) };
        Ok(self.socket.own_routes()?.iter().filter(|route| route.device == link.index).map(|route| route.to).gather())
    }

    /// The overlay addresses that VXLAN carries pod traffic to now, each with the address of its machine.
    pub fn in_clear(&mut self, instance_id: &str) -> Result<BTreeSet<(IpAddr, IpAddr)>, NetlinkError> {
        let mut found = BTreeSet::new();
        for underlay in Underlay::ALL {
            let Some(link) = self.socket.link(&names::overlay_link(instance_id, underlay.is_ipv6()))? else { continue };
            let neighbours = self.socket.neighbours(link.index)?.into_iter().gather();
            let forwarding = self.socket.forwarding(link.index)?.into_iter().map(|(ip, mac)| (mac, ip)).gather();
            found.extend(machines(&neighbours, &forwarding));
        }
        Ok(found)
    }

    /// Makes the kernel hold what is desired and nothing else of ours. What it refuses does not keep the rest back.
    ///
    /// # Errors
    /// The kernel could not be checked.
    pub fn sync(&mut self, own: &Own, desired: &Desired) -> Result<Outcome, NetlinkError> {
        let mut outcome = Outcome::default();
        let mut indexes = BTreeMap::new();
        let relays = desired.ways.values().any(|way| matches!(way, PeerRoute::Relay { .. }));
        self.has_relayed = own.policy.relay != RelayMode::Off && (self.has_relayed || relays);
        let has_other_paths =
            self.has_relayed || own.has_wireguard || desired.neighbours.values().any(|direct| *direct);
        let settings = if has_other_paths { LOOSE_LINK_SETTINGS } else { LINK_SETTINGS };
        for underlay in Underlay::ALL {
            let name = names::overlay_link(&own.instance_id, underlay.is_ipv6());
            if let Some(index) = self.link(&name, desired.links.get(&underlay), settings, &mut outcome)? {
                indexes.insert(underlay, index);
            }
        }
        for (underlay, index) in &indexes {
            if let Some(link) = desired.links.get(underlay) {
                self.entries(*index, link, &mut outcome)?;
            }
        }
        outcome.wireguard = self.wireguard_link(&own.instance_id, desired.wireguard.as_ref(), &mut outcome)?;
        if self.has_relayed
            && let Some(link) = desired.links.values().next()
        {
            outcome.relay = self.relay_links(&own.instance_id, &link.addresses, &mut outcome)?;
        }
        let relay = outcome.relay.map(|[routed_end, _]| routed_end);
        self.routes(&desired.routes(own, &indexes, outcome.wireguard, relay), &mut outcome)?;
        if outcome.relay.is_none() {
            self.remove_relay_links(&own.instance_id, &mut outcome)?;
        }
        outcome.links = indexes;
        Ok(outcome)
    }

    /// Brings one link into being, as it should be, or out of it. Its index when it is there.
    fn link(
        &mut self,
        name: &str,
        wanted: Option<&Link>,
        settings: [(u16, u32); 1],
        outcome: &mut Outcome,
    ) -> Result<Option<u32>, NetlinkError> {
        let mut found = self.socket.vxlan(name)?;
        if found.as_ref().is_some_and(|found| wanted.is_none_or(|wanted| !is_usable(&found.vxlan, &wanted.vxlan))) {
            let mut batch = Batch::new();
            batch.delete_link(name);
            self.change(&mut batch, "", outcome)?;
            found = None;
        }
        let Some(wanted) = wanted else { return Ok(None) };
        if found.is_none() {
            let mut batch = Batch::new();
            batch.add_vxlan(&wanted.vxlan);
            self.change(
                &mut batch,
                "modprobe vxlan, or CONFIG_VXLAN; if the link or its network exists, another instance or program on this machine is using it",
                outcome,
            )?;
            found = self.socket.vxlan(name)?;
        }
        let Some(found) = found else { return Ok(None) };
        let mut batch = Batch::new();
        if found.vxlan.alias != wanted.vxlan.alias {
            batch.set_alias(found.index, &wanted.vxlan.alias);
        }
        if found.vxlan.mtu != wanted.vxlan.mtu {
            batch.set_mtu(found.index, wanted.vxlan.mtu);
        }
        if !found.is_up {
            batch.set_up(found.index, &settings, false);
        } else if !has_settings(name, settings) {
            batch.set_up(found.index, &settings, true);
        }
        self.change(&mut batch, "", outcome)?;
        Ok(Some(found.index))
    }

    /// Brings the WireGuard link into being with its addresses, or out of it. Its index when it is there.
    pub fn wireguard_link(
        &mut self,
        instance_id: &str,
        wanted: Option<&WireguardLink>,
        outcome: &mut Outcome,
    ) -> Result<Option<u32>, NetlinkError> {
        let (name, alias) = (names::wireguard_link(instance_id), names::link_alias(instance_id, "overlay"));
        let (mut found, mut batch) = (self.socket.link(&name)?, Batch::new());
        if found.is_some() != wanted.is_some() {
            if found.is_some() {
                batch.delete_link(&name);
            } else {
                batch.add_link_of_kind(&name, wireguard::KIND);
            }
            self.change(&mut batch, "modprobe wireguard, or CONFIG_WIREGUARD", outcome)?;
            found = self.socket.link(&name)?;
        }
        let (Some(found), Some(wanted)) = (found, wanted) else { return Ok(None) };
        let mut batch = Batch::new();
        if found.alias != alias {
            batch.set_alias(found.index, &alias);
        }
        if found.mtu != wanted.mtu {
            batch.set_mtu(found.index, wanted.mtu);
        }
        let settings = if wanted.has_other_paths { LOOSE_LINK_SETTINGS } else { LINK_SETTINGS };
        if !found.is_up || !has_settings(&name, settings) {
            batch.set_up(found.index, &settings, found.is_up);
        }
        self.set_addresses(&mut batch, found.index, &wanted.addresses)?;
        self.change(&mut batch, "", outcome)?;
        Ok(Some(found.index))
    }

    /// Brings the relay's veth pair into being, with the addresses of the VXLAN links.
    fn relay_links(
        &mut self,
        instance_id: &str,
        addresses: &BTreeSet<IpAddr>,
        outcome: &mut Outcome,
    ) -> Result<Option<[u32; 2]>, NetlinkError> {
        let [name, peer_name] = &names::relay_links(instance_id);
        let alias = &names::link_alias(instance_id, "relay");
        if self.socket.link(name)?.is_none() {
            let here = std::fs::File::open("/proc/thread-self/ns/net")?;
            let peer_netns = here.as_raw_fd();
            let [mac, peer_mac] = names::RELAY_MACS;
            let mut batch = Batch::new();
            batch.add_veth(&Veth { name, alias, mac, peer_name, peer_mac, peer_netns, mtu: RELAY_LINK_MTU });
            self.change(&mut batch, "", outcome)?;
        }
        let (Some(link), Some(peer)) = (self.socket.link(name)?, self.socket.link(peer_name)?) else { return Ok(None) };
        let mut batch = Batch::new();
        if link.alias != *alias {
            batch.set_alias(link.index, alias);
        }
        for end in [&peer, &link] {
            // udev applies the distribution's default to each new link.
            if !end.is_up || !has_settings(&end.name, LOOSE_LINK_SETTINGS) {
                // Frames then have their sender's address as destination, so only the packet socket takes them.
                batch.disable_arp(end.index);
                batch.set_up(end.index, &LOOSE_LINK_SETTINGS, end.is_up);
            }
        }
        self.set_addresses(&mut batch, link.index, addresses)?;
        self.change(&mut batch, "", outcome)?;
        Ok(Some([link.index, peer.index]))
    }

    fn remove_relay_links(&mut self, instance_id: &str, outcome: &mut Outcome) -> Result<(), NetlinkError> {
        let [name, _] = names::relay_links(instance_id);
        let mut batch = Batch::new();
        if self.socket.link(&name)?.is_some() {
            batch.delete_link(&name);
        }
        self.change(&mut batch, "", outcome)
    }

    /// Adds the requests that leave a link with just these addresses.
    fn set_addresses(&mut self, batch: &mut Batch, index: u32, wanted: &BTreeSet<IpAddr>) -> Result<(), NetlinkError> {
        let all = self.socket.addresses()?;
        let found: BTreeSet<IpAddr> = all.iter().filter(|(on, _)| *on == index).map(|(_, ip)| *ip).gather();
        found.difference(wanted).for_each(|ip| batch.delete_address(index, IpNet::from(*ip)));
        wanted.difference(&found).for_each(|ip| batch.add_address(index, IpNet::from(*ip), SCOPE_UNIVERSE));
        Ok(())
    }

    /// Addresses, neighbours and forwarding entries of a link.
    fn entries(&mut self, index: u32, wanted: &Link, outcome: &mut Outcome) -> Result<(), NetlinkError> {
        let neighbours: BTreeMap<_, _> = self.socket.neighbours(index)?.into_iter().gather();
        let forwarding: BTreeSet<_> = self.socket.forwarding(index)?.into_iter().gather();
        let mut batch = Batch::new();
        self.set_addresses(&mut batch, index, &wanted.addresses)?;
        for (ip, _) in neighbours.iter().filter(|(ip, _)| !wanted.neighbours.contains_key(*ip)) {
            batch.delete_neighbour(index, *ip);
        }
        for (ip, mac) in forwarding.iter().filter(|(ip, mac)| wanted.forwarding.get(mac) != Some(ip)) {
            batch.delete_forwarding(index, *mac, *ip);
        }
        for (mac, ip) in wanted.forwarding.iter().filter(|(mac, ip)| !forwarding.contains(&(**ip, **mac))) {
            batch.add_forwarding(index, *mac, *ip);
        }
        for (ip, mac) in wanted.neighbours.iter().filter(|(ip, mac)| neighbours.get(*ip) != Some(*mac)) {
            batch.add_neighbour(index, *ip, *mac);
        }
        self.change(&mut batch, "", outcome)
    }

    fn routes(&mut self, wanted: &[Route], outcome: &mut Outcome) -> Result<(), NetlinkError> {
        let found = self.socket.own_routes()?;
        let wanted: BTreeMap<IpNet, &Route> = wanted.iter().map(|route| (route.to, route)).gather();
        let mut missing = wanted.clone();
        let mut batch = Batch::new();
        // What is in the way of another goes first.
        for route in &found {
            let successor = wanted.get(&route.to);
            // Replaced in one step, so that no packet takes the default route meanwhile.
            let is_replaced = successor.is_some_and(|next| next.device != 0 && !route.unreachable);
            if successor.is_some_and(|wanted| is_same(route, wanted)) {
                missing.remove(&route.to);
            } else if !is_replaced && (is_overlay_route(route, &self.clusters) || self.outliers.contains(&route.to)) {
                batch.delete_route(&if route.unreachable { Route::nowhere(route.to) } else { *route });
            }
        }
        self.change(&mut batch, "", outcome)?;
        self.outliers = wanted.values().filter(|it| !is_overlay_route(it, &self.clusters)).map(|it| it.to).collect();
        for route in missing.into_values() {
            let mut batch = Batch::new();
            set_route(&mut batch, route);
            let remedy = if route.device == 0 && route.via.is_some() {
                "host-gw needs all nodes on one L2 segment; use --flannel-backend=vxlan"
            } else {
                ""
            };
            let mut one = Outcome::default();
            self.change(&mut batch, remedy, &mut one)?;
            outcome.changes += usize::from(one.refusals.is_empty());
            let to = |refusal: Refusal| Refusal { what: format!("{} to {}", refusal.what, describe(route)), ..refusal };
            outcome.refusals.extend(one.refusals.into_iter().map(to));
        }
        Ok(())
    }

    fn change(&mut self, batch: &mut Batch, remedy: &'static str, outcome: &mut Outcome) -> Result<(), NetlinkError> {
        let refused = self.socket.transact(batch)?;
        outcome.changes += batch.len() - refused.len();
        outcome.refusals.extend(
            refused.into_iter().map(|refusal| Refusal { what: format!("{}: {refusal}", refusal.step), remedy }),
        );
        Ok(())
    }

    /// Takes the overlay's routes out of the kernel; its links are deleted with the instance's other links.
    ///
    /// # Errors
    /// The kernel could not be checked.
    pub fn remove_routes(&mut self) -> Result<(), NetlinkError> {
        self.routes(&[], &mut Outcome::default())
    }
}

/// Linux 6 refuses an IPv6 gateway while another link's route covers it, such as the route that is being replaced. A route to the
/// gateway alone therefore exists for the duration of the batch, which is one system call and so cannot be interrupted.
fn set_route(batch: &mut Batch, route: &Route) {
    let is_covered = |gateway: &IpAddr| gateway.is_ipv6() && route.device != 0 && route.to.contains(gateway);
    let Some(gateway) = route.via.filter(is_covered) else { return batch.add_route(route) };
    let to_gateway = Route { to: gateway.into(), via: None, ..*route };
    batch.add_route(&to_gateway);
    batch.add_route(route);
    batch.delete_route(&to_gateway);
}

fn has_settings(link: &str, [(_, mode)]: [(u16, u32); 1]) -> bool {
    sysctl::has(&format!("net/ipv4/conf/{link}/rp_filter"), &mode.to_string())
}

fn describe(route: &Route) -> String {
    match route.via {
        Some(via) => format!("{} via {via}", route.to),
        None => route.to.to_string(),
    }
}

/// Whether a link that exists can become the wanted one: the rest can be changed.
fn is_usable(found: &Vxlan, wanted: &Vxlan) -> bool {
    let fixed = |link: &Vxlan| (link.mac, link.vni, link.port, link.local);
    fixed(found) == fixed(wanted)
}
