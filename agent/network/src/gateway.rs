//! The node's address in its own pod range, through which its pods route.
//!
//! The node sends from it to its pods, so their responses need no route but that of their subnet. The overlay's links have the
//! same address, but some backends have no link, and the others replace theirs when the node's address changes. The kernel
//! deletes the routes of a source address that is gone, so it also lives on a link that stays. On the links of pods, previous
//! releases would report it as the work of a network manager.

use std::net::IpAddr;

use ipnet::IpNet;

use super::netlink::message::Batch;
use super::netlink::route::SCOPE_UNIVERSE;
use super::netlink::{NetlinkError, Socket};
use super::overlay::plan::{is_pod_route, overlay_address};
use super::{NetworkError, host, names};

/// The gateway of the pods in `subnet`.
pub fn address(subnet: IpNet) -> IpAddr {
    overlay_address(subnet)
}

/// Gives the node the gateways of these subnets. The calling thread must be in the node's namespace.
pub(crate) fn assign(node: &mut Socket, instance_id: &str, subnets: &[IpNet]) -> Result<(), NetworkError> {
    if subnets.is_empty() {
        return Ok(());
    }
    let device = host::services_link(node, instance_id)?;
    let present = node.addresses()?;
    let mut batch = Batch::new();
    for gateway in subnets.iter().copied().map(address).filter(|ip| !present.contains(&(device, *ip))) {
        batch.add_address(device, IpNet::from(gateway), SCOPE_UNIVERSE);
    }
    Ok(node.apply(&mut batch)?)
}

/// Removes the gateways of all other subnets, which another node or a CNI plug-in may use by now. One stays while it is the source
/// of a route to a pod, even if the node has lost its record of that pod.
pub(crate) fn retain(node: &mut Socket, instance_id: &str, subnets: &[IpNet]) -> Result<(), NetlinkError> {
    let [name, _] = names::services_links(instance_id);
    let Some(link) = node.link(&name)? else { return Ok(()) };
    let mut stale = node.networks()?;
    stale.retain(|(device, found)| {
        let is_single = found.prefix_len() == found.max_prefix_len();
        let is_wanted = subnets.iter().any(|subnet| address(*subnet) == found.addr());
        *device == link.index && is_single && !is_wanted
    });
    if stale.is_empty() {
        return Ok(());
    }
    let routes = node.own_routes()?;
    let mut batch = Batch::new();
    for (device, found) in stale {
        if !routes.iter().any(|route| is_pod_route(route) && route.source == Some(found.addr())) {
            batch.delete_address(device, found);
        }
    }
    node.apply(&mut batch)
}
