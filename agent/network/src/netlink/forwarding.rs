//! What the kernel does with a packet that it forwards: the links, their ingress qdiscs, the route, and IPsec.

use std::path::Path;

use nix::sys::socket::SockProtocol;

use super::conntrack::Tuple;
use super::message::{ACK, Batch, DUMP, attribute, text, u32_at};
use super::route::*;
use super::{NetlinkError, Socket};

const RTM_GETQDISC: u16 = 38;
const TC_H_INGRESS: u32 = 0xffff_fff1;
const IFLA_STATS64: u16 = 23;
const RTA_IIF: u16 = 3;
const RTA_VIA: u16 = 18;
const RTA_ENCAP: u16 = 22;
const RTA_IP_PROTO: u16 = 27;
const RTA_SPORT: u16 = 28;
const RTA_DPORT: u16 = 29;
/// nix has no name for this protocol, whose number is that of TCP.
const NETLINK_XFRM: SockProtocol = SockProtocol::Tcp;
const XFRM_MSG_GETPOLICY: u16 = 0x15;
const XFRM_MSG_GETDEFAULT: u16 = 0x28;
const XFRM_USERPOLICY_ACCEPT: u8 = 2;
/// This exists while programs can add IPsec policies without netlink.
const PF_KEY: &str = "/proc/thread-self/net/pfkey";

/// An Ethernet link that resolves neighbours, and is no part of another link.
#[derive(Debug)]
pub struct Port {
    /// The link.
    pub link: Link,
    /// Its kind, such as `veth`; empty for a network card.
    pub kind: String,
    /// How many packets it has received.
    pub received: u64,
}

impl Socket {
    /// All such links.
    pub fn ports(&mut self) -> Result<Vec<Port>, NetlinkError> {
        let mut batch = Batch::new();
        batch.push("list the links", &[], RTM_GETLINK, DUMP, |message| link_header(message, 0, 0, 0));
        self.list(&mut batch, port)
    }

    /// The indexes of the links that have the qdisc `ingress` or `clsact`.
    pub fn links_with_ingress_qdisc(&mut self) -> Result<Vec<u32>, NetlinkError> {
        let mut batch = Batch::new();
        batch.push("list the qdiscs", &[libc::EOPNOTSUPP], RTM_GETQDISC, DUMP, |message| message.raw(&[0; 20]));
        self.list(&mut batch, |payload| (u32_at(payload, 12) == TC_H_INGRESS).then(|| u32_at(payload, 4)))
    }

    /// Where an IPv4 packet that arrives on `link` goes, and the route's own MTU. `None` if the kernel would do anything but forward
    /// it as it is to a neighbour. The lookup includes routing rules and the reverse path filter.
    pub fn forward(&mut self, link: u32, packet: &Tuple) -> Result<Option<(NextHop, Option<u32>)>, NetlinkError> {
        let mut batch = Batch::new();
        batch.push("look up the route", &[], RTM_GETROUTE, ACK, |message| {
            message.raw(&[libc::AF_INET as u8, 32, 32, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
            message.attr_u32(RTA_IIF, link);
            message.attr(RTA_SRC, &octets(packet.source));
            message.attr(RTA_DST, &octets(packet.destination));
            message.attr(RTA_IP_PROTO, &[packet.protocol]);
            message.attr(RTA_SPORT, &packet.source_port.to_be_bytes());
            message.attr(RTA_DPORT, &packet.destination_port.to_be_bytes());
        });
        let mut found = None;
        match self.dump(&mut batch, |_, payload| found = plain_route(payload)) {
            Ok(_) | Err(NetlinkError::Refused(_)) => Ok(found),
            Err(error) => Err(error),
        }
    }
}

/// Whether the namespace of the calling thread has any IPsec policy, or a default one that blocks. Needs Linux 5.15.
pub fn has_ipsec_policies() -> Result<bool, NetlinkError> {
    let mut socket = match Socket::open(NETLINK_XFRM) {
        Err(error) if error.raw_os_error() == Some(libc::EPROTONOSUPPORT) && !Path::new(PF_KEY).exists() => {
            return Ok(false);
        }
        opened => opened?,
    };
    // `struct xfrm_userpolicy_default` has a byte for each of the directions in, forward and out.
    let (step, mut batch, mut found) = ("read the default IPsec policy", Batch::new(), None);
    batch.push(step, &[], XFRM_MSG_GETDEFAULT, ACK, |message| message.raw(&[0; 4]));
    socket.dump(&mut batch, |_, payload| found = payload.first_chunk().map(|it| *it != [XFRM_USERPOLICY_ACCEPT; 3]))?;
    let (mut batch, mut found) = (Batch::new(), found.ok_or(NetlinkError::Answer(step))?);
    batch.push("list the IPsec policies", &[], XFRM_MSG_GETPOLICY, DUMP, |_| ());
    socket.dump_at_most(1, &mut batch, |_, _| found = true)?;
    Ok(found)
}

pub(super) fn port(payload: &[u8]) -> Option<Port> {
    let attributes = payload.get(16..)?;
    let is_ethernet = payload[2..4] == libc::ARPHRD_ETHER.to_ne_bytes();
    if !is_ethernet || u32_at(payload, 8) & IFF_NOARP != 0 || attribute(attributes, IFLA_MASTER).is_some() {
        return None;
    }
    let kind = attribute(attributes, IFLA_LINKINFO).and_then(|info| attribute(info, IFLA_INFO_KIND));
    let received = u64::from_ne_bytes(*attribute(attributes, IFLA_STATS64)?.first_chunk()?);
    Some(Port { link: link(payload)?, kind: kind.map(text).unwrap_or_default(), received })
}

pub(super) fn plain_route(payload: &[u8]) -> Option<(NextHop, Option<u32>)> {
    let attributes = payload.get(12..)?;
    if payload[7] != RTN_UNICAST || attribute(attributes, RTA_VIA).or(attribute(attributes, RTA_ENCAP)).is_some() {
        return None;
    }
    Some((next_hop(payload)?, route_mtu(attributes)))
}
