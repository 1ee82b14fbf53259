//! Links, addresses, routes and neighbours: the requests of rtnetlink(7) that pods and the node need.

use std::net::IpAddr;

use coracle_apimachinery::address::PRIVATE_RANGES;
use ipnet::IpNet;

use super::message::{ACK, Batch, CREATE, DUMP, EXCL, REPLACE, Writer, attribute, text, u32_at};
use super::{NetlinkError, Socket};

pub(super) const RTM_NEWLINK: u16 = 16;
pub(super) const RTM_DELLINK: u16 = 17;
pub(super) const RTM_GETLINK: u16 = 18;
const RTM_SETLINK: u16 = 19;
const RTM_NEWADDR: u16 = 20;
pub(super) const RTM_DELADDR: u16 = 21;
const RTM_GETADDR: u16 = 22;
const RTM_NEWROUTE: u16 = 24;
const RTM_DELROUTE: u16 = 25;
pub(super) const RTM_GETROUTE: u16 = 26;
const RTM_NEWNETCONF: u16 = 80;

pub(super) const IFLA_ADDRESS: u16 = 1;
pub(super) const IFLA_IFNAME: u16 = 3;
pub(super) const IFLA_MTU: u16 = 4;
pub(super) const IFLA_MASTER: u16 = 10;
pub(super) const IFLA_LINKINFO: u16 = 18;
pub(super) const IFLA_IFALIAS: u16 = 20;
/// State as RFC 2863 has it.
const IFLA_OPERSTATE: u16 = 16;
const IF_OPER_UP: u8 = 6;
const IFLA_AF_SPEC: u16 = 26;
const IFLA_NET_NS_FD: u16 = 28;
pub(super) const IFLA_INFO_KIND: u16 = 1;
pub(super) const IFLA_INFO_DATA: u16 = 2;
const VETH_INFO_PEER: u16 = 1;
const IFLA_INET_CONF: u16 = 1;
const IFLA_INET6_ADDR_GEN_MODE: u16 = 8;
/// No link-local address is made.
const IN6_ADDR_GEN_MODE_NONE: u8 = 1;

const IFA_ADDRESS: u16 = 1;
const IFA_LOCAL: u16 = 2;
const IFA_BROADCAST: u16 = 4;
const IFA_F_NODAD: u8 = 2;

const NETCONFA_IFINDEX: u16 = 1;
const NETCONFA_FORWARDING: u16 = 2;
const NETCONFA_PROXY_NEIGH: u16 = 5;
const NETCONFA_IFINDEX_ALL: u32 = u32::MAX;

pub(super) const RTA_DST: u16 = 1;
pub(super) const RTA_SRC: u16 = 2;
const RTA_OIF: u16 = 4;
const RTA_GATEWAY: u16 = 5;
const RTA_PREFSRC: u16 = 7;
const RTA_METRICS: u16 = 8;
const RTAX_MTU: u16 = 2;
const RTNH_F_ONLINK: u32 = 4;
const RT_TABLE_MAIN: u8 = 254;
const RT_TABLE_LOCAL: u8 = 255;
/// What `ip route add` and CNI plug-ins set, and `ip route` does not print.
const RTPROT_BOOT: u8 = 3;
pub(super) const RTN_UNICAST: u8 = 1;
const RTN_BROADCAST: u8 = 3;
const RTN_UNREACHABLE: u8 = 7;
/// `rtm_protocol` of our routes: an unassigned number, so that `ip route` shows whose they are.
pub const ROUTE_PROTOCOL: u8 = 0xc0;

/// `RT_SCOPE_UNIVERSE`.
pub const SCOPE_UNIVERSE: u8 = 0;
/// `RT_SCOPE_LINK`.
pub const SCOPE_LINK: u8 = 253;
/// `RT_SCOPE_HOST`.
pub const SCOPE_HOST: u8 = 254;

/// The link is up.
pub(super) const IFF_UP: u32 = 1;
/// It resolves no neighbours.
pub(super) const IFF_NOARP: u32 = 0x80;
/// It has a carrier, or its driver cannot detect the loss of one.
const IFF_LOWER_UP: u32 = 0x1_0000;

/// Hardware address.
pub type Mac = [u8; 6];

/// A veth pair: one end here, the other in the namespace `peer_netns`.
#[derive(Debug)]
pub struct Veth<'a> {
    /// Name on this side.
    pub name: &'a str,
    /// Free text on this side, shown by `ip link`.
    pub alias: &'a str,
    /// Hardware address on this side.
    pub mac: Mac,
    /// Name on the other side.
    pub peer_name: &'a str,
    /// Hardware address on the other side.
    pub peer_mac: Mac,
    /// Open file descriptor of the other side's namespace.
    pub peer_netns: i32,
    /// MTU of both.
    pub mtu: u32,
}

/// A link as the kernel knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    /// `ifindex`.
    pub index: u32,
    /// Name.
    pub name: String,
    /// Free text, empty when there is none.
    pub alias: String,
    /// MTU in bytes.
    pub mtu: u32,
    /// Hardware address, where the link has one of Ethernet's length.
    pub mac: Option<Mac>,
    /// It was brought up.
    pub is_up: bool,
    /// It is connected.
    pub has_carrier: bool,
    /// It carries packets: the kernel has dealt with the news that it is up.
    pub works: bool,
}

/// An address of a link.
#[derive(Debug, Clone, Copy)]
pub struct LinkAddress {
    /// The index of the link.
    pub device: u32,
    /// The address.
    pub ip: IpAddr,
    /// Its subnet.
    pub network: IpNet,
    /// It is a privacy address (RFC 8981).
    pub is_temporary: bool,
    /// Its preferred lifetime has ended.
    pub is_deprecated: bool,
    /// Duplicate address detection is running or has failed.
    pub is_tentative: bool,
}

/// A route of ours in the main table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    /// Destination.
    pub to: IpNet,
    /// Device; 0 leaves it to the kernel, by its route to the next hop.
    pub device: u32,
    /// Next hop, taken to be on the link of the device (when one is given) whatever the addresses say.
    pub via: Option<IpAddr>,
    /// Source address of what the host itself sends there.
    pub source: Option<IpAddr>,
    /// Packets are refused with an ICMP error instead of being sent.
    pub unreachable: bool,
    /// The MTU, if it is not that of the device.
    pub mtu: Option<u32>,
}

impl Route {
    /// Destinations on the link of a device.
    pub fn by(device: u32, to: IpNet) -> Self {
        Self { to, device, via: None, source: None, unreachable: false, mtu: None }
    }

    /// Destinations that nobody has.
    pub fn nowhere(to: IpNet) -> Self {
        Self { unreachable: true, ..Self::by(0, to) }
    }
}

/// Where a route leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NextHop {
    /// The outgoing device.
    pub device: u32,
    /// The router, unless the destination is on the link.
    pub via: Option<IpAddr>,
}

/// `AF_INET` or `AF_INET6`.
pub(super) fn family(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { libc::AF_INET as u8 } else { libc::AF_INET6 as u8 }
}

/// The bytes of an address in network order.
pub fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

pub(super) fn link_header(message: &mut Writer<'_>, index: u32, flags: u32, change: u32) {
    message.raw(&[0; 4]);
    message.raw(&index.to_ne_bytes());
    message.raw(&flags.to_ne_bytes());
    message.raw(&change.to_ne_bytes());
}

fn route_header(message: &mut Writer<'_>, route: &Route) {
    let scope = if route.via.is_some() || route.unreachable { SCOPE_UNIVERSE } else { SCOPE_LINK };
    let flags = if route.via.is_some() && route.device != 0 { RTNH_F_ONLINK } else { 0 };
    let kind = if route.unreachable { RTN_UNREACHABLE } else { RTN_UNICAST };
    let prefix = route.to.prefix_len();
    message.raw(&[family(route.to.addr()), prefix, 0, 0, RT_TABLE_MAIN, ROUTE_PROTOCOL, scope, kind]);
    message.raw(&flags.to_ne_bytes());
    if prefix > 0 {
        message.attr(RTA_DST, &octets(route.to.network()));
    }
    if route.device != 0 {
        message.attr_u32(RTA_OIF, route.device);
    }
}

fn address_header(message: &mut Writer<'_>, device: u32, address: IpNet, scope: u8) {
    message.raw(&[family(address.addr()), address.prefix_len(), IFA_F_NODAD, scope]);
    message.raw(&device.to_ne_bytes());
    message.attr(IFA_LOCAL, &octets(address.addr()));
    message.attr(IFA_ADDRESS, &octets(address.addr()));
}

impl Batch {
    /// Makes a veth pair.
    pub fn add_veth(&mut self, veth: &Veth<'_>) {
        self.push("create the veth pair", &[], RTM_NEWLINK, CREATE | EXCL | ACK, |message| {
            link_header(message, 0, 0, 0);
            message.attr_str(IFLA_IFNAME, veth.name);
            message.attr(IFLA_ADDRESS, &veth.mac);
            message.attr_u32(IFLA_MTU, veth.mtu);
            message.attr(IFLA_IFALIAS, veth.alias.as_bytes());
            message.nest(IFLA_LINKINFO, |info| {
                info.attr_str(IFLA_INFO_KIND, "veth");
                info.nest(IFLA_INFO_DATA, |data| {
                    data.nest(VETH_INFO_PEER, |peer| {
                        link_header(peer, 0, 0, 0);
                        peer.attr_str(IFLA_IFNAME, veth.peer_name);
                        peer.attr(IFLA_ADDRESS, &veth.peer_mac);
                        peer.attr_u32(IFLA_MTU, veth.mtu);
                        peer.attr_u32(IFLA_NET_NS_FD, veth.peer_netns.cast_unsigned());
                    });
                });
            });
        });
    }

    /// Makes a link of a kind without parameters.
    pub fn add_link_of_kind(&mut self, name: &str, kind: &str) {
        self.push("create a link of that kind", &[], RTM_NEWLINK, CREATE | EXCL | ACK, |message| {
            link_header(message, 0, 0, 0);
            message.attr_str(IFLA_IFNAME, name);
            message.nest(IFLA_LINKINFO, |info| info.attr_str(IFLA_INFO_KIND, kind));
        });
    }

    /// Sets a link's alias (a kernel that ignores it at creation takes it here).
    pub fn set_alias(&mut self, index: u32, alias: &str) {
        self.push("set the link's alias", &[], RTM_SETLINK, ACK, |message| {
            link_header(message, index, 0, 0);
            message.attr(IFLA_IFALIAS, alias.as_bytes());
        });
    }

    /// Sets a link's MTU.
    pub fn set_mtu(&mut self, index: u32, mtu: u32) {
        self.push("set the link's MTU", &[], RTM_SETLINK, ACK, |message| {
            link_header(message, index, 0, 0);
            message.attr_u32(IFLA_MTU, mtu);
        });
    }

    /// Has a link address all frames to its own hardware address, without ARP or neighbour discovery.
    pub fn disable_arp(&mut self, index: u32) {
        self.push("turn off ARP", &[], RTM_SETLINK, ACK, |message| link_header(message, index, IFF_NOARP, IFF_NOARP));
    }

    /// Brings a link up. `ipv4` sets `net.ipv4.conf.<link>` values by their number; without `ipv6` the link gets no
    /// link-local address and so sends nothing by itself.
    pub fn set_up(&mut self, index: u32, ipv4: &[(u16, u32)], ipv6: bool) {
        // The mode is set first, by itself: a kernel without IPv6 refuses it, and it must come before "up".
        if !ipv6 {
            let tolerate = &[libc::EAFNOSUPPORT, libc::EOPNOTSUPP, libc::EINVAL];
            self.push("turn off link-local addresses", tolerate, RTM_SETLINK, ACK, |message| {
                link_header(message, index, 0, 0);
                message.nest(IFLA_AF_SPEC, |families| {
                    families.nest(libc::AF_INET6 as u16, |inet6| {
                        inet6.attr(IFLA_INET6_ADDR_GEN_MODE, &[IN6_ADDR_GEN_MODE_NONE]);
                    });
                });
            });
        }
        self.push("bring the link up", &[], RTM_SETLINK, ACK, |message| {
            link_header(message, index, IFF_UP, IFF_UP);
            if !ipv4.is_empty() {
                message.nest(IFLA_AF_SPEC, |families| {
                    families.nest(libc::AF_INET as u16, |inet| {
                        inet.nest(IFLA_INET_CONF, |conf| {
                            for (option, value) in ipv4 {
                                conf.attr_u32(*option, *value);
                            }
                        });
                    });
                });
            }
        });
    }

    /// Takes a link down. The other end of a veth pair loses its carrier.
    pub fn set_down(&mut self, index: u32) {
        self.push("take the link down", &[], RTM_SETLINK, ACK, |message| link_header(message, index, 0, IFF_UP));
    }

    /// Makes a link a port of a bridge.
    pub fn set_master(&mut self, index: u32, bridge: u32) {
        self.push("add the link to the bridge", &[], RTM_SETLINK, ACK, |message| {
            link_header(message, index, 0, 0);
            message.attr_u32(IFLA_MASTER, bridge);
        });
    }

    /// Sets a link's hardware address.
    pub fn set_mac(&mut self, index: u32, mac: Mac) {
        self.push("set the link's hardware address", &[], RTM_SETLINK, ACK, |message| {
            link_header(message, index, 0, 0);
            message.attr(IFLA_ADDRESS, &mac);
        });
    }

    /// Deletes a link by name; one that is gone already is fine.
    pub fn delete_link(&mut self, name: &str) {
        self.push("delete the link", &[libc::ENODEV], RTM_DELLINK, ACK, |message| {
            link_header(message, 0, 0, 0);
            message.attr_str(IFLA_IFNAME, name);
        });
    }

    /// Adds or replaces an address.
    pub fn add_address(&mut self, device: u32, address: IpNet, scope: u8) {
        self.push("add the address", &[libc::EEXIST], RTM_NEWADDR, CREATE | REPLACE | ACK, |message| {
            address_header(message, device, address, scope);
        });
    }

    /// Adds or replaces an IPv4 address, with the last address of its subnet for broadcasts.
    pub fn add_address_with_broadcast(&mut self, device: u32, address: IpNet) {
        self.push("add the address", &[libc::EEXIST], RTM_NEWADDR, CREATE | REPLACE | ACK, |message| {
            address_header(message, device, address, SCOPE_UNIVERSE);
            message.attr(IFA_BROADCAST, &octets(address.broadcast()));
        });
    }

    /// Removes an address; one that is gone already is fine.
    pub fn delete_address(&mut self, device: u32, address: IpNet) {
        self.push("remove the address", &[libc::EADDRNOTAVAIL], RTM_DELADDR, ACK, |message| {
            address_header(message, device, address, 0);
        });
    }

    /// Adds or replaces a route.
    pub fn add_route(&mut self, route: &Route) {
        self.push("add the route", &[], RTM_NEWROUTE, CREATE | REPLACE | ACK, |message| {
            route_header(message, route);
            if let Some(via) = route.via {
                message.attr(RTA_GATEWAY, &octets(via));
            }
            if let Some(source) = route.source {
                message.attr(RTA_PREFSRC, &octets(source));
            }
            if let Some(mtu) = route.mtu {
                message.nest(RTA_METRICS, |metrics| metrics.attr_u32(RTAX_MTU, mtu));
            }
        });
    }

    /// Adds a route as `ip route add` does, so that programs which parse the output of `ip route` find nothing unusual. A route
    /// that exists for the destination stays.
    pub fn add_plain_route(&mut self, device: u32, to: IpNet, via: Option<IpAddr>) {
        self.push("add the route", &[libc::EEXIST], RTM_NEWROUTE, CREATE | EXCL | ACK, |message| {
            let scope = if via.is_some() { SCOPE_UNIVERSE } else { SCOPE_LINK };
            message.raw(&[family(to.addr()), to.prefix_len(), 0, 0, RT_TABLE_MAIN, RTPROT_BOOT, scope, RTN_UNICAST]);
            message.raw(&[0; 4]);
            message.attr(RTA_DST, &octets(to.network()));
            message.attr_u32(RTA_OIF, device);
            if let Some(via) = via {
                message.attr(RTA_GATEWAY, &octets(via));
            }
        });
    }

    /// Makes an IPv4 address an ordinary one if the kernel takes it for a broadcast address.
    pub fn delete_broadcast_route(&mut self, device: u32, ip: IpAddr) {
        self.push("remove the broadcast route", &[libc::ESRCH], RTM_DELROUTE, ACK, |message| {
            message.raw(&[family(ip), 32, 0, 0, RT_TABLE_LOCAL, 0, SCOPE_LINK, RTN_BROADCAST, 0, 0, 0, 0]);
            message.attr(RTA_DST, &octets(ip));
            message.attr_u32(RTA_OIF, device);
        });
    }

    /// Removes a route of ours; one that is gone already is fine.
    pub fn delete_route(&mut self, route: &Route) {
        self.push("remove the route", &[libc::ESRCH], RTM_DELROUTE, ACK, |message| route_header(message, route));
    }
}

/// What a notification on a socket for links and routes is about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// Another program's route to a private network came or went.
    PrivateRoute,
    /// A link came, changed or went.
    Link(Link),
    /// An address came or went.
    Address,
    /// A route of ours went.
    RouteGone(Route),
    /// A neighbour or forwarding entry of a device went.
    NeighbourGone(u32),
}

/// Reads a notification; `None` when it is of no interest here.
pub fn notice(kind: u16, payload: &[u8]) -> Option<Notice> {
    match kind {
        RTM_NEWLINK | RTM_DELLINK => link(payload).map(Notice::Link),
        RTM_NEWADDR | RTM_DELADDR => Some(Notice::Address),
        RTM_NEWROUTE | RTM_DELROUTE if private_route(payload).is_some() => Some(Notice::PrivateRoute),
        RTM_DELROUTE => route(payload).map(Notice::RouteGone),
        super::neighbour::RTM_DELNEIGH => Some(Notice::NeighbourGone(u32_at(payload, 4))),
        _ => None,
    }
}

/// Whether a notification says that something may be missing now which was there: a link, an address, a route of ours, a neighbour,
/// forwarding, or proxy ARP.
pub fn is_loss(kind: u16, payload: &[u8]) -> bool {
    match kind {
        RTM_DELLINK | RTM_DELADDR | super::neighbour::RTM_DELNEIGH => true,
        RTM_NEWLINK => u32_at(payload, 8) & IFF_UP == 0,
        RTM_DELROUTE => route(payload).is_some(),
        RTM_NEWNETCONF => {
            let attributes = payload.get(4..).unwrap_or_default();
            let of = |kind| attribute(attributes, kind).map(|value| u32_at(value, 0));
            match of(NETCONFA_FORWARDING) {
                Some(forwarding) => forwarding == 0 && of(NETCONFA_IFINDEX) == Some(NETCONFA_IFINDEX_ALL),
                // A change reports only its own setting, whereas a new link reports all of them.
                None => of(NETCONFA_PROXY_NEIGH) == Some(0),
            }
        }
        _ => false,
    }
}

pub(super) fn link(payload: &[u8]) -> Option<Link> {
    let attributes = payload.get(16..)?;
    Some(Link {
        index: u32_at(payload, 4),
        name: text(attribute(attributes, IFLA_IFNAME)?),
        alias: attribute(attributes, IFLA_IFALIAS).map(text).unwrap_or_default(),
        mtu: attribute(attributes, IFLA_MTU).map_or(0, |value| u32_at(value, 0)),
        mac: attribute(attributes, IFLA_ADDRESS).and_then(|value| value.try_into().ok()),
        is_up: u32_at(payload, 8) & IFF_UP != 0,
        has_carrier: u32_at(payload, 8) & IFF_LOWER_UP != 0,
        works: attribute(attributes, IFLA_OPERSTATE).is_some_and(|state| state.first() == Some(&IF_OPER_UP)),
    })
}

impl Socket {
    /// Makes a veth pair, unless a link of that name exists.
    pub fn ensure_veth(&mut self, veth: &Veth<'_>) -> Result<(), NetlinkError> {
        let mut batch = Batch::new();
        batch.add_veth(veth);
        match self.apply(&mut batch) {
            Err(error) if error.errno() == Some(libc::EEXIST) => Ok(()),
            result => result,
        }
    }

    /// Where a packet from a local address would go, after all routing rules. `None` if it would be refused.
    pub fn next_hop(&mut self, from: IpAddr, to: IpAddr) -> Result<Option<NextHop>, NetlinkError> {
        // No route, and the routes `unreachable`, `prohibit` and `blackhole`.
        let refusals = &[libc::ENETUNREACH, libc::EHOSTUNREACH, libc::EACCES, libc::EINVAL];
        let mut batch = Batch::new();
        batch.push("look up the route", refusals, RTM_GETROUTE, ACK, |message| {
            let bits = IpNet::from(to).prefix_len();
            message.raw(&[family(to), bits, bits, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
            message.attr(RTA_DST, &octets(to));
            message.attr(RTA_SRC, &octets(from));
        });
        let mut found = None;
        self.dump(&mut batch, |_, payload| found = next_hop(payload))?;
        Ok(found)
    }

    /// The first next hop that is `wanted`, among the first `limit` routes of all tables.
    pub fn find_next_hop(
        mut self,
        limit: usize,
        wanted: impl Fn(&NextHop) -> bool,
    ) -> Result<Option<NextHop>, NetlinkError> {
        let mut batch = Batch::new();
        batch.push("list the routes", &[], RTM_GETROUTE, DUMP, |message| message.raw(&[0; 12]));
        let mut found = None;
        self.dump_at_most(limit, &mut batch, |_, payload| found = found.or_else(|| next_hop(payload).filter(&wanted)))?;
        Ok(found)
    }

    /// The link of that name.
    pub fn link(&mut self, name: &str) -> Result<Option<Link>, NetlinkError> {
        let mut batch = Batch::new();
        batch.push("read the link", &[libc::ENODEV], RTM_GETLINK, ACK, |message| {
            link_header(message, 0, 0, 0);
            message.attr_str(IFLA_IFNAME, name);
        });
        let mut found = None;
        self.dump(&mut batch, |_, payload| found = link(payload))?;
        Ok(found)
    }

    /// The names of the bridges.
    pub fn bridges(&mut self) -> Result<Vec<String>, NetlinkError> {
        let mut batch = Batch::new();
        batch.push("list the links", &[], RTM_GETLINK, DUMP, |message| link_header(message, 0, 0, 0));
        self.list(&mut batch, |payload| {
            let kind = attribute(attribute(payload.get(16..)?, IFLA_LINKINFO)?, IFLA_INFO_KIND)?;
            (text(kind) == "bridge").then_some(link(payload)?.name)
        })
    }

    /// All links of the namespace.
    pub fn links(&mut self) -> Result<Vec<Link>, NetlinkError> {
        let mut batch = Batch::new();
        batch.push("list the links", &[], RTM_GETLINK, DUMP, |message| link_header(message, 0, 0, 0));
        self.list(&mut batch, link)
    }

    /// All addresses of the namespace with their devices.
    pub fn addresses(&mut self) -> Result<Vec<(u32, IpAddr)>, NetlinkError> {
        Ok(self.networks()?.into_iter().map(|(device, network)| (device, network.addr())).collect())
    }

    /// All addresses of the namespace with the lengths of their prefixes, and their devices.
    pub fn networks(&mut self) -> Result<Vec<(u32, IpNet)>, NetlinkError> {
        let mut batch = Batch::new();
        batch.push("list the addresses", &[], RTM_GETADDR, DUMP, |message| message.raw(&[0; 8]));
        self.list(&mut batch, address)
    }

    /// All addresses of the namespace with their states.
    pub fn link_addresses(&mut self) -> Result<Vec<LinkAddress>, NetlinkError> {
        let mut batch = Batch::new();
        batch.push("list the addresses", &[], RTM_GETADDR, DUMP, |message| message.raw(&[0; 8]));
        let mut found = Vec::new();
        self.dump(&mut batch, |_, payload| found.extend(link_address(payload)))?;
        Ok(found)
    }

    /// The destinations of the IPv4 routes in all tables, except default routes.
    pub fn ipv4_destinations(&mut self) -> Result<Vec<IpNet>, NetlinkError> {
        let mut batch = Batch::new();
        batch.push("list the routes", &[], RTM_GETROUTE, DUMP, |message| {
            message.raw(&[libc::AF_INET as u8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
        });
        self.list(&mut batch, destination)
    }

    /// Our routes in the main table, of both families.
    pub fn own_routes(&mut self) -> Result<Vec<Route>, NetlinkError> {
        self.routes(route)
    }

    /// The links and destinations of other programs' routes to private networks, in all tables.
    pub fn private_routes(&mut self) -> Result<Vec<(u32, IpNet)>, NetlinkError> {
        self.routes(private_route)
    }

    fn routes<T>(&mut self, read: fn(&[u8]) -> Option<T>) -> Result<Vec<T>, NetlinkError> {
        let mut found = Vec::new();
        for family in [libc::AF_INET, libc::AF_INET6] {
            let mut batch = Batch::new();
            // A kernel without IPv6 has no routes of that family.
            batch.push("list the routes", &[libc::EOPNOTSUPP], RTM_GETROUTE, DUMP, |message| {
                message.raw(&[family as u8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
            });
            found.extend(self.list(&mut batch, read)?);
        }
        Ok(found)
    }
}

/// A default route has none.
fn destination(payload: &[u8]) -> Option<IpNet> {
    IpNet::new(ip(attribute(payload.get(12..)?, RTA_DST)?)?, *payload.get(1)?).ok()
}

/// The kernel clones a route for an ICMP error, which anybody can send.
fn private_route(payload: &[u8]) -> Option<(u32, IpNet)> {
    let to = destination(payload).filter(|to| PRIVATE_RANGES.iter().any(|range| range.contains(to)))?;
    let (protocol, kind, flags) = (*payload.get(5)?, *payload.get(7)?, u32_at(payload, 8));
    let is_configured = protocol != ROUTE_PROTOCOL && kind == RTN_UNICAST && flags & libc::RTM_F_CLONED == 0;
    is_configured.then_some((next_hop(payload)?.device, to))
}

pub(super) fn next_hop(payload: &[u8]) -> Option<NextHop> {
    let attributes = payload.get(12..)?;
    let device = u32_at(attribute(attributes, RTA_OIF)?, 0);
    Some(NextHop { device, via: attribute(attributes, RTA_GATEWAY).and_then(ip) })
}

pub(super) fn address(payload: &[u8]) -> Option<(u32, IpNet)> {
    let attributes = payload.get(8..)?;
    let bytes = attribute(attributes, IFA_LOCAL).or_else(|| attribute(attributes, IFA_ADDRESS))?;
    Some((u32_at(payload, 4), IpNet::new(ip(bytes)?, *payload.get(1)?).ok()?))
}

fn link_address(payload: &[u8]) -> Option<LinkAddress> {
    let (device, network) = address(payload)?;
    let flags = u32::from(*payload.get(2)?);
    Some(LinkAddress {
        device,
        ip: network.addr(),
        network,
        // For IPv4, this bit marks a secondary address.
        is_temporary: network.addr().is_ipv6() && flags & libc::IFA_F_TEMPORARY != 0,
        is_deprecated: flags & libc::IFA_F_DEPRECATED != 0,
        is_tentative: flags & (libc::IFA_F_TENTATIVE | libc::IFA_F_DADFAILED) != 0,
    })
}

/// An address from its bytes in network order.
pub fn ip(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.len() {
        4 => Some(<[u8; 4]>::try_from(bytes).ok()?.into()),
        16 => Some(<[u8; 16]>::try_from(bytes).ok()?.into()),
        _ => None,
    }
}

/// A route of ours; none when it is another program's, in another table or the kernel's copy of an exception.
pub(super) fn route(payload: &[u8]) -> Option<Route> {
    let (header, attributes) = payload.split_at_checked(12)?;
    let [family, prefix, _, _, table, protocol, _, kind, ..] = *header else { return None };
    if protocol != ROUTE_PROTOCOL || table != RT_TABLE_MAIN || ![RTN_UNICAST, RTN_UNREACHABLE].contains(&kind) {
        return None;
    }
    let any = if i32::from(family) == libc::AF_INET { IpAddr::from([0; 4]) } else { IpAddr::from([0_u16; 8]) };
    let to = attribute(attributes, RTA_DST).map_or(Some(any), ip)?;
    Some(Route {
        to: IpNet::new(to, prefix).ok()?,
        device: attribute(attributes, RTA_OIF).map_or(0, |value| u32_at(value, 0)),
        via: attribute(attributes, RTA_GATEWAY).and_then(ip),
        source: attribute(attributes, RTA_PREFSRC).and_then(ip),
        unreachable: kind == RTN_UNREACHABLE,
        mtu: route_mtu(attributes),
    })
}

pub(super) fn route_mtu(attributes: &[u8]) -> Option<u32> {
    attribute(attribute(attributes, RTA_METRICS)?, RTAX_MTU).map(|value| u32_at(value, 0))
}
