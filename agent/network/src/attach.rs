//! One pod's link: a routed veth pair.
//!
//! The pod sees what it would under Flannel, on which VPN clients rely: the node's range as its subnet, and routes to the cluster
//! and to everything else through the [gateway]. The node has a route to the pod's address by its end.
//!
//! There is no bridge. Two more specific routes lead the subnet through the gateway too, and both ends know each other's hardware
//! address, so ordinary traffic neither waits for ARP or neighbour discovery nor fills the kernel's table of neighbours.
//!
//! With IPv4 those two routes have a table of their own, because scripts take the first route of the main table for the subnet.
//! Whatever uses only the main table, as gVisor and wg-quick do, relies on the node's proxy ARP instead.
//!
//! The probes of `coracle status` and sandboxes of previous releases have no subnet, but only a default route through a
//! link-local gateway. Both kinds look the same to the node.
//!
//! Everything here blocks and [`join`] changes the calling thread's namespace for good: it runs on a thread of its own,
//! which ends with it.

use std::fs::File;
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use nix::sched::{CloneFlags, setns};

use super::bandwidth::{self, Bandwidth};
use super::names::{POD_GATEWAY_V4, POD_GATEWAY_V6, POD_LINK};
use super::netlink::message::Batch;
use super::netlink::route::{Link, Mac, Route, SCOPE_UNIVERSE, Veth};
use super::netlink::{NetlinkError, Socket};
use super::{NetworkError, gateway, sysctl};

/// `IPV4_DEVCONF_RP_FILTER`.
pub(crate) const RP_FILTER: u16 = 8;
/// `IPV4_DEVCONF_ROUTE_LOCALNET`.
const ROUTE_LOCALNET: u16 = 26;
/// `IPV4_DEVCONF_SEND_REDIRECTS`.
const SEND_REDIRECTS: u16 = 6;
/// `IPV4_DEVCONF_PROXY_ARP`.
const PROXY_ARP: u16 = 3;
/// On the node's end: pods cannot send from foreign addresses; node ports answer on 127.0.0.1; a pod that reaches
/// another one by the node is not notified of a shorter way; the node responds to ARP for the other pods of the subnet.
const NODE_SIDE: [(u16, u32); 4] = [(RP_FILTER, 1), (ROUTE_LOCALNET, 1), (SEND_REDIRECTS, 0), (PROXY_ARP, 1)];

/// How long a new pair may take until both sides carry packets, and how often it is checked.
const CARRIER_TIMEOUT: Duration = Duration::from_secs(1);
const CARRIER_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// What a pod's link looks like.
#[derive(Debug, Clone, Default)]
pub struct PodLink {
    /// The instance whose link this is.
    pub instance_id: String,
    /// Name on the node's side.
    pub name: String,
    /// Owner, for the eye and for the teardown.
    pub alias: String,
    /// Hardware address on the node's side.
    pub node_mac: Mac,
    /// Hardware address on the pod's side.
    pub pod_mac: Mac,
    /// Addresses of the pod.
    pub ips: Vec<IpAddr>,
    /// The node's ranges that contain them.
    pub subnets: Vec<IpNet>,
    /// The ranges of the pods of all nodes.
    pub cluster_cidrs: Vec<IpNet>,
    /// The ranges of Services.
    pub service_cidrs: Vec<IpNet>,
    /// MTU of both sides.
    pub mtu: u32,
    /// Its limits.
    pub bandwidth: Bandwidth,
    /// For a pod that may get further links: the ranges of Services, which stay on this one, as do responses from its addresses.
    pub pinned_ranges: Vec<IpNet>,
}

impl PodLink {
    fn has_ipv6(&self) -> bool {
        self.ips.iter().any(IpAddr::is_ipv6)
    }

    fn subnet_of(&self, ip: IpAddr) -> Option<IpNet> {
        self.subnets.iter().copied().find(|subnet| subnet.contains(&ip))
    }

    /// The addresses that have a subnet, each with it.
    pub(crate) fn ips_in_subnets(&self) -> impl Iterator<Item = (IpAddr, IpNet)> {
        self.ips.iter().filter_map(|ip| Some((*ip, self.subnet_of(*ip)?)))
    }
}

/// Makes the link and configures both sides; mends one that is there. Leaves the calling thread in the pod's namespace.
pub fn join(link: &PodLink, netns: &Path) -> Result<(), NetworkError> {
    let namespace = |source: std::io::Error| NetworkError::Namespace { path: netns.to_owned(), source };
    let pod = File::open(netns).map_err(namespace)?;
    let mut node = Socket::route().map_err(NetlinkError::from)?;
    gateway::assign(&mut node, &link.instance_id, &link.subnets)?;
    create(&mut node, link, &pod)?;
    let mut device = node_side(&mut node, link)?;
    setns(&pod, CloneFlags::CLONE_NEWNET).map_err(|errno| namespace(errno.into()))?;
    let gateways = match pod_side(link) {
        Ok(gateways) => gateways,
        // The pair exists and its other end is elsewhere: it is a former sandbox's.
        Err(NetlinkError::Answer(_)) => {
            remove(&mut node, &link.name)?;
            create(&mut node, link, &pod)?;
            device = node_side(&mut node, link)?;
            pod_side(link)?
        }
        Err(error) => return Err(error.into()),
    };
    route_to_pod(&mut node, link, device, &gateways)?;
    Ok(await_carrier(&mut node, &link.name)?)
}

/// Whether the pod knows the gateways of its subnets as the node's addresses. Leaves the calling thread in the pod's namespace.
pub(crate) fn knows_gateways(link: &PodLink, netns: &Path) -> Result<bool, NetworkError> {
    let namespace = |source: std::io::Error| NetworkError::Namespace { path: netns.to_owned(), source };
    setns(File::open(netns).map_err(namespace)?, CloneFlags::CLONE_NEWNET).map_err(|errno| namespace(errno.into()))?;
    let mut pod = Socket::route().map_err(NetlinkError::from)?;
    let Some(found) = pod.link(POD_LINK)? else { return Ok(false) };
    if is_taken_over(link, &found, &pod.addresses()?) {
        return Ok(true);
    }
    let known = pod.neighbours(found.index)?;
    Ok(link.ips_in_subnets().all(|(_, subnet)| known.iter().any(|(ip, _)| *ip == gateway::address(subnet))))
}

/// Whether a network stack in user space has the link. gVisor removes the addresses from the kernel, which then drops the
/// neighbours too. Such a pod reaches the gateway's address by its subnet or its default route, whichever release attached it.
fn is_taken_over(link: &PodLink, found: &Link, addresses: &[(u32, IpAddr)]) -> bool {
    found.is_up && !link.ips.iter().any(|ip| addresses.contains(&(found.index, *ip)))
}

/// The kernel reports the side that was up first by a task of its own; what is sent there before is lost without a word. (To
/// ask for the link makes newer kernels deal with the news at once.) One that takes long is not waited for.
fn await_carrier(node: &mut Socket, name: &str) -> Result<(), NetlinkError> {
    let deadline = Instant::now() + CARRIER_TIMEOUT;
    while node.link(name)?.is_some_and(|link| !link.works) && Instant::now() < deadline {
        std::thread::sleep(CARRIER_POLL_INTERVAL);
    }
    Ok(())
}

/// Removes the link; one that is gone already is fine.
pub fn remove(node: &mut Socket, name: &str) -> Result<(), NetlinkError> {
    let mut batch = Batch::new();
    batch.delete_link(name);
    node.apply(&mut batch)
}

fn create(node: &mut Socket, link: &PodLink, pod: &File) -> Result<(), NetlinkError> {
    node.ensure_veth(&Veth {
        name: &link.name,
        alias: &link.alias,
        mac: link.node_mac,
        peer_name: POD_LINK,
        peer_mac: link.pod_mac,
        peer_netns: pod.as_raw_fd(),
        mtu: link.mtu,
    })
}

/// Returns the index of the node's end.
fn node_side(node: &mut Socket, link: &PodLink) -> Result<u32, NetlinkError> {
    let Some(found) = node.link(&link.name)? else { return Err(NetlinkError::Answer("create the veth pair")) };
    let mut batch = Batch::new();
    if found.alias != link.alias {
        batch.set_alias(found.index, &link.alias);
    }
    bandwidth::limit(node, &mut batch, link, found.index)?;
    batch.clear_proxy_delay(found.index, false);
    batch.set_up(found.index, &NODE_SIDE, link.has_ipv6());
    // Unlike ARP, neighbour discovery ignores the addresses of other links. A pod needs it once it has flushed its neighbours.
    if let Some(gateway) = link.subnets.iter().copied().map(gateway::address).find(IpAddr::is_ipv6) {
        batch.clear_proxy_delay(found.index, true);
        batch.add_proxy_neighbour(found.index, gateway);
        // Netlink cannot change this setting, and a node must start pods with a read-only /proc/sys too.
        if let Err(error) = sysctl::write(&format!("net/ipv6/conf/{}/proxy_ndp", link.name), "1") {
            tracing::warn!(%error, link = link.name, "failed to enable proxy_ndp on the link of a pod");
        }
    }
    node.apply(&mut batch)?;
    Ok(found.index)
}

/// Whether the node responds to ARP for the pod's neighbours, or need not. The calling thread must be in the node's namespace.
pub(crate) fn has_proxy_arp(link: &PodLink) -> bool {
    let is_needed = link.subnets.iter().any(|subnet| subnet.addr().is_ipv4());
    !is_needed || !sysctl::has(&format!("net/ipv4/conf/{}/proxy_arp", link.name), "0")
}

/// A pod that has a subnet gets the node's packets from its gateway, so that probes work whatever its default route is.
fn route_to_pod(node: &mut Socket, link: &PodLink, device: u32, gateways: &[IpAddr]) -> Result<(), NetlinkError> {
    let mut batch = Batch::new();
    for ip in &link.ips {
        let source = link.subnet_of(*ip).map(gateway::address).filter(|gateway| gateways.contains(gateway));
        batch.add_neighbour(device, *ip, link.pod_mac);
        batch.add_route(&Route { source, ..Route::by(device, IpNet::from(*ip)) });
    }
    node.apply(&mut batch)
}

/// Runs in the pod's namespace, and returns the addresses that the pod knows as the node's.
///
/// A link that is configured belongs to the pod. A restored default route would lead its traffic past its VPN.
fn pod_side(link: &PodLink) -> Result<Vec<IpAddr>, NetlinkError> {
    let mut pod = Socket::route()?;
    let Some(found) = pod.link(POD_LINK)? else { return Err(NetlinkError::Answer("find the pod's link")) };
    let addresses = pod.addresses()?;
    if is_taken_over(link, &found, &addresses) {
        return Ok(link.subnets.iter().copied().map(gateway::address).collect());
    }
    let is_configured = found.is_up && link.ips.iter().all(|ip| addresses.contains(&(found.index, *ip)));
    if !is_configured {
        let Some(loopback) = pod.link("lo")? else { return Err(NetlinkError::Answer("find the loopback link")) };
        let mut batch = Batch::new();
        batch.set_up(loopback.index, &[], true);
        batch.set_up(found.index, &[], link.has_ipv6());
        for ip in &link.ips {
            match link.subnet_of(*ip) {
                Some(subnet) => with_subnet(&mut batch, link, found.index, *ip, subnet),
                None => without_subnet(&mut batch, link, found.index, *ip),
            }
        }
        pod.apply(&mut batch)?;
    }
    Ok(pod.neighbours(found.index)?.into_iter().map(|(ip, _)| ip).collect())
}

/// The ingress proxy sends from the first address of the subnet, so the pod's kernel must treat that as any other.
fn with_subnet(batch: &mut Batch, link: &PodLink, device: u32, ip: IpAddr, subnet: IpNet) {
    let gateway = gateway::address(subnet);
    let halves = subnet.subnets(subnet.prefix_len() + 1).into_iter().flatten();
    if ip.is_ipv4() {
        batch.add_address_with_broadcast(device, IpNet::new_assert(ip, subnet.prefix_len()));
        // It is a broadcast address before Linux 5.14, and proxy ARP does not respond for it.
        batch.delete_broadcast_route(device, subnet.network());
        batch.add_neighbour(device, subnet.network(), link.node_mac);
        batch.route_unlisted(halves, device, gateway);
    } else {
        // With the subnet's prefix, a pod that forwards would claim it as the anycast address of routers (RFC 4291 section 2.6.1).
        batch.add_address(device, IpNet::from(ip), SCOPE_UNIVERSE);
        batch.add_plain_route(device, subnet, None);
        // IPv6 accepts a next hop only if its most specific route is on the link.
        batch.add_plain_route(device, IpNet::from(gateway), None);
        for half in halves {
            batch.add_plain_route(device, half, Some(gateway));
        }
    }
    batch.add_neighbour(device, gateway, link.node_mac);
    let everything = everything(ip);
    let ranges = link.cluster_cidrs.iter().chain(&link.pinned_ranges).copied();
    for to in ranges.filter(|range| everything.contains(range)).chain([everything]) {
        batch.add_plain_route(device, to, Some(gateway));
    }
    // Clients of node ports come from the node's network, which a macvlan link also has a route to.
    if !link.pinned_ranges.is_empty() {
        batch.route_by_source(ip, device, gateway);
    }
}

fn without_subnet(batch: &mut Batch, link: &PodLink, device: u32, ip: IpAddr) {
    let gateway = if ip.is_ipv4() { POD_GATEWAY_V4 } else { POD_GATEWAY_V6 };
    batch.add_address(device, IpNet::from(ip), SCOPE_UNIVERSE);
    batch.add_neighbour(device, gateway, link.node_mac);
    batch.add_route(&Route { via: Some(gateway), source: Some(ip), ..Route::by(device, everything(ip)) });
}

/// All addresses of the family of `ip`.
fn everything(ip: IpAddr) -> IpNet {
    IpNet::new_assert(ip, 0).trunc()
}
