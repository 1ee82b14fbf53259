//! The virtual servers of kube-proxy's mode `ipvs`, and the link with their addresses (`linux/ip_vs.h`).

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use coracle_network::netlink::message::{ACK, Batch};
use coracle_network::netlink::route::octets;
use coracle_network::netlink::{NetlinkError, Socket};
use ipnet::IpNet;

use super::sets::{self, ServicePort};

const LINK: &str = "kube-ipvs0";
/// Missing without the module.
const LIST: &str = "/proc/thread-self/net/ip_vs";
const PROTOCOLS: [(&str, u16); 3] = [("TCP", 6), ("UDP", 17), ("SCTP", 132)];

const VERSION: u8 = 1;
const CMD_DEL_SERVICE: u8 = 3;
const CMD_ATTR_SERVICE: u16 = 1;
const SVC_ATTR_AF: u16 = 1;
const SVC_ATTR_PROTOCOL: u16 = 2;
const SVC_ATTR_ADDR: u16 = 3;
const SVC_ATTR_PORT: u16 = 4;

/// Protocol, address and port.
type Server = (u16, (IpAddr, u16));

pub(super) fn remove(pod_ranges: &[IpNet]) -> Result<(), NetlinkError> {
    let mut socket = Socket::route()?;
    let Some(link) = socket.link(LINK)? else { return Ok(()) };
    let bound = socket.addresses()?.into_iter().filter(|(on, _)| *on == link.index).map(|(_, ip)| ip).collect();
    let list = std::fs::read_to_string(LIST).unwrap_or_default();
    let servers = of_kube_proxy(&list, &bound, &sets::service_ports()?, pod_ranges);
    if !servers.is_empty() {
        delete(servers)?;
    }
    let mut batch = Batch::new();
    batch.delete_link(LINK);
    socket.apply(&mut batch)
}

/// Those on an address of the link, in its sets, or with a pod behind them. Others are keepalived's or kube-vip's.
fn of_kube_proxy(
    list: &str,
    bound: &BTreeSet<IpAddr>,
    ports: &BTreeSet<ServicePort>,
    pod_ranges: &[IpNet],
) -> BTreeSet<Server> {
    let (mut found, mut server) = (BTreeSet::new(), None);
    for mut words in list.lines().map(str::split_whitespace) {
        let (kind, address) = (words.next(), words.next().and_then(address));
        let is_owned = if kind == Some("->") {
            address.is_some_and(|(ip, _)| pod_ranges.iter().any(|range| range.contains(&ip)))
        } else {
            server = PROTOCOLS.iter().find(|(name, _)| kind == Some(*name)).map(|(_, number)| *number).zip(address);
            server.is_some_and(|(protocol, (ip, port))| {
                bound.contains(&ip) || [None, Some(ip)].iter().any(|on| ports.contains(&(protocol, *on, port)))
            })
        };
        found.extend(server.filter(|_| is_owned));
    }
    found
}

/// `0A2B0001:01BB` or `[fd43:…:0001]:01BB`.
fn address(text: &str) -> Option<(IpAddr, u16)> {
    let (ip, port) = text.rsplit_once(':')?;
    let ip = match u32::from_str_radix(ip, 16) {
        Ok(bits) => Ipv4Addr::from_bits(bits).into(),
        Err(_) => ip.trim_matches(['[', ']']).parse().ok()?,
    };
    Some((ip, u16::from_str_radix(port, 16).ok()?))
}

fn delete(servers: BTreeSet<Server>) -> Result<(), NetlinkError> {
    let ((mut socket, kind), mut batch) = (Socket::generic("IPVS", "find IPVS in the kernel")?, Batch::new());
    for (protocol, (ip, port)) in servers {
        let family = if ip.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 } as u16;
        batch.push("delete a virtual server", &[libc::ESRCH], kind, ACK, |message| {
            message.raw(&[CMD_DEL_SERVICE, VERSION, 0, 0]);
            message.nest(CMD_ATTR_SERVICE, |service| {
                service.attr(SVC_ATTR_AF, &family.to_ne_bytes());
                service.attr(SVC_ATTR_PROTOCOL, &protocol.to_ne_bytes());
                service.attr(SVC_ATTR_ADDR, &octets(ip));
                service.attr(SVC_ATTR_PORT, &port.to_be_bytes());
            });
        });
    }
    socket.apply(&mut batch)
}
