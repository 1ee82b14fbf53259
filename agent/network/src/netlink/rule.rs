//! Policy routing rules (ip-rule(8)), and the routes and links of other programs.

use std::collections::BTreeSet;
use std::net::IpAddr;

use coracle_host::addresses::is_global;
use ipnet::IpNet;

use super::message::{ACK, Batch, CREATE, DUMP, EXCL, REPLACE, Writer, attribute, text, u32_at};
use super::route::{
    IFLA_IFNAME, IFLA_INFO_KIND, IFLA_LINKINFO, ROUTE_PROTOCOL, RTM_DELADDR, RTM_DELLINK, RTM_GETLINK, RTM_NEWLINK,
    address, ip, link, link_header, octets,
};
use super::{Header, NetlinkError, Socket};
use crate::names::POD_LINK;

const RTM_NEWADDR: u16 = 20;
const RTM_NEWROUTE: u16 = 24;
const RTM_DELROUTE: u16 = 25;
const RTM_GETROUTE: u16 = 26;
const RTM_NEWRULE: u16 = 32;
const RTM_DELRULE: u16 = 33;
const RTM_GETRULE: u16 = 34;
const FRA_DST: u16 = 1;
const FRA_SRC: u16 = 2;
const FRA_IIFNAME: u16 = 3;
const FRA_PRIORITY: u16 = 6;
const FRA_SUPPRESS_PREFIXLEN: u16 = 14;
const FRA_PROTOCOL: u16 = 21;
const FR_ACT_TO_TBL: u8 = 1;
const FR_ACT_BLACKHOLE: u8 = 6;
const RTA_DST: u16 = 1;
const RTA_OIF: u16 = 4;
const RTA_GATEWAY: u16 = 5;
const RTNH_F_ONLINK: u32 = 4;
const IFLA_MASTER: u16 = 10;
const RTN_UNICAST: u8 = 1;
const RTPROT_KERNEL: u8 = 2;
const RT_TABLE_MAIN: u8 = 254;
const RT_TABLE_LOCAL: u8 = 255;
/// Holds the routes of [`Batch::route_unlisted`].
const UNLISTED_TABLE: u8 = ROUTE_PROTOCOL + 1;
/// Of the kernel's own rule that looks up the main table.
const MAIN_PRIORITY: u32 = 32_766;

/// A rule of ours.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rule {
    /// The family.
    pub ipv6: bool,
    /// Lower numbers apply first.
    pub priority: u32,
    /// The destinations that it applies to.
    pub to: Option<IpNet>,
    /// The incoming link that it applies to; `lo` for what the machine itself sends.
    pub from_link: Option<String>,
    /// Packets are dropped. Otherwise routes of the main table that lie within `to` apply.
    pub drops: bool,
}

/// The rules of a namespace.
#[derive(Debug, Default)]
pub struct Rules {
    /// Ours.
    pub own: Vec<Rule>,
    /// Family (whether IPv6) and priority of other programs' rules that can keep a packet from the main table.
    pub diverting: Vec<(bool, u32)>,
}

/// Another program's route in the main table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ForeignRoute {
    /// Destination.
    pub to: IpNet,
    /// Device, 0 for none.
    pub device: u32,
    /// Next hop.
    pub via: Option<IpAddr>,
}

fn write(message: &mut Writer<'_>, rule: &Rule) {
    let family = if rule.ipv6 { libc::AF_INET6 } else { libc::AF_INET } as u8;
    let (table, action) = if rule.drops { (0, FR_ACT_BLACKHOLE) } else { (RT_TABLE_MAIN, FR_ACT_TO_TBL) };
    let prefix = rule.to.map_or(0, |to| to.prefix_len());
    message.raw(&[family, prefix, 0, 0, table, 0, 0, action, 0, 0, 0, 0]);
    message.attr_u32(FRA_PRIORITY, rule.priority);
    message.attr(FRA_PROTOCOL, &[ROUTE_PROTOCOL]);
    if let Some(to) = rule.to {
        message.attr(FRA_DST, &octets(to.network()));
    }
    if let Some(link) = &rule.from_link {
        message.attr_str(FRA_IIFNAME, link);
    }
    if !rule.drops {
        message.attr_u32(FRA_SUPPRESS_PREFIXLEN, prefix.saturating_sub(1).into());
    }
}

impl Batch {
    /// Sends all packets from `source` to `gateway`, through a table of their own, if the kernel has policy routing.
    pub fn route_by_source(&mut self, source: IpAddr, device: u32, gateway: IpAddr) {
        const TABLE: u8 = ROUTE_PROTOCOL;
        let (family, bits) = (super::route::family(source), IpNet::from(source).prefix_len());
        let tolerate = &[libc::EEXIST, libc::EOPNOTSUPP, libc::EAFNOSUPPORT];
        self.push("add the route", tolerate, RTM_NEWROUTE, CREATE | EXCL | ACK, |message| {
            message.raw(&[family, 0, 0, 0, TABLE, ROUTE_PROTOCOL, 0, RTN_UNICAST]);
            message.raw(&RTNH_F_ONLINK.to_ne_bytes());
            message.attr_u32(RTA_OIF, device);
            message.attr(RTA_GATEWAY, &octets(gateway));
        });
        self.push("add the routing rule", tolerate, RTM_NEWRULE, CREATE | EXCL | ACK, |message| {
            message.raw(&[family, 0, bits, 0, TABLE, 0, 0, FR_ACT_TO_TBL, 0, 0, 0, 0]);
            message.attr(FRA_SRC, &octets(source));
            message.attr_u32(FRA_PRIORITY, MAIN_PRIORITY - 1);
        });
    }

    /// Sends IPv4 `ranges` to `gateway` through a table that `ip route` does not print, if the kernel has policy routing. The table
    /// comes just before the main one, so the rules of other programs, such as transparent proxies, take precedence. So do
    /// the main table's routes within `ranges`.
    pub fn route_unlisted(&mut self, ranges: impl Iterator<Item = IpNet>, device: u32, gateway: IpAddr) {
        let family = super::route::family(gateway);
        let tolerate = &[libc::EEXIST, libc::EOPNOTSUPP, libc::EAFNOSUPPORT];
        for to in ranges {
            self.push("add the route", tolerate, RTM_NEWROUTE, CREATE | EXCL | ACK, |message| {
                message.raw(&[family, to.prefix_len(), 0, 0, UNLISTED_TABLE, ROUTE_PROTOCOL, 0, RTN_UNICAST]);
                message.raw(&RTNH_F_ONLINK.to_ne_bytes());
                message.attr(RTA_DST, &octets(to.network()));
                message.attr_u32(RTA_OIF, device);
                message.attr(RTA_GATEWAY, &octets(gateway));
            });
            let narrower =
                Rule { ipv6: false, priority: MAIN_PRIORITY - 2, to: Some(to), from_link: None, drops: false };
            self.push("add the routing rule", tolerate, RTM_NEWRULE, CREATE | EXCL | ACK, |out| write(out, &narrower));
        }
        self.push("add the routing rule", tolerate, RTM_NEWRULE, CREATE | EXCL | ACK, |message| {
            message.raw(&[family, 0, 0, 0, UNLISTED_TABLE, 0, 0, FR_ACT_TO_TBL, 0, 0, 0, 0]);
            message.attr_u32(FRA_PRIORITY, MAIN_PRIORITY - 1);
        });
    }

    /// Removes another program's route through a next hop; one that is gone already is fine.
    pub fn delete_foreign_route(&mut self, to: IpNet, via: IpAddr) {
        self.push("remove the route", &[libc::ESRCH], RTM_DELROUTE, ACK, |message| {
            message.raw(&[super::route::family(via), to.prefix_len(), 0, 0, RT_TABLE_MAIN, 0, 0, 0, 0, 0, 0, 0]);
            message.attr(RTA_DST, &octets(to.network()));
            message.attr(RTA_GATEWAY, &octets(via));
        });
    }

    /// Adds a rule; one that exists is fine.
    pub fn add_rule(&mut self, rule: &Rule) {
        self.push("add a routing rule", &[libc::EEXIST], RTM_NEWRULE, CREATE | EXCL | ACK, |out| write(out, rule));
    }

    /// Removes a rule; one that is gone already is fine.
    pub fn delete_rule(&mut self, rule: &Rule) {
        self.push("remove a routing rule", &[libc::ENOENT], RTM_DELRULE, ACK, |out| write(out, rule));
    }
}

impl Rules {
    pub(super) fn take(&mut self, payload: &[u8]) {
        let Some((&[family, prefix, _, _, table, _, _, action, ..], attributes)) = payload.split_first_chunk::<12>()
        else {
            return;
        };
        let ipv6 = i32::from(family) == libc::AF_INET6;
        if !ipv6 && i32::from(family) != libc::AF_INET {
            return;
        }
        let priority = attribute(attributes, FRA_PRIORITY).map_or(0, |value| u32_at(value, 0));
        if attribute(attributes, FRA_PROTOCOL) == Some(&[ROUTE_PROTOCOL][..]) {
            let to = attribute(attributes, FRA_DST).and_then(ip).and_then(|to| IpNet::new(to, prefix).ok());
            let from_link = attribute(attributes, FRA_IIFNAME).map(text);
            self.own.push(Rule { ipv6, priority, to, from_link, drops: action == FR_ACT_BLACKHOLE });
        } else if priority < MAIN_PRIORITY && ![RT_TABLE_MAIN, RT_TABLE_LOCAL].contains(&table) {
            self.diverting.push((ipv6, priority));
        }
    }
}

impl Socket {
    /// The routing rules; none on a kernel without policy routing.
    pub fn routing_rules(&mut self) -> Result<Rules, NetlinkError> {
        let mut batch = Batch::new();
        batch.push("list the routing rules", &[libc::EOPNOTSUPP], RTM_GETRULE, DUMP, |message| message.raw(&[0; 12]));
        let mut rules = Rules::default();
        self.dump(&mut batch, |_, payload| rules.take(payload))?;
        Ok(rules)
    }

    /// Those of other programs' routes that are `wanted`.
    pub fn foreign_routes(
        &mut self,
        wanted: impl Fn(&ForeignRoute) -> bool,
    ) -> Result<Vec<ForeignRoute>, NetlinkError> {
        let mut batch = Batch::new();
        batch.push("list the routes", &[], RTM_GETROUTE, DUMP, |message| message.raw(&[0; 12]));
        let mut found = Vec::new();
        self.dump(&mut batch, |_, payload| found.extend(foreign_route(payload).filter(&wanted)))?;
        Ok(found)
    }

    /// The names of the links in a bridge.
    pub fn bridge_ports(&mut self, bridge: u32) -> Result<Vec<String>, NetlinkError> {
        let mut batch = Batch::new();
        batch.push("list the links", &[], RTM_GETLINK, DUMP, |message| link_header(message, 0, 0, 0));
        let mut found = Vec::new();
        self.dump(&mut batch, |_, payload| {
            let attributes = payload.get(16..).unwrap_or_default();
            let master = attribute(attributes, IFLA_MASTER).filter(|index| u32_at(index, 0) == bridge);
            found.extend(master.and(attribute(attributes, IFLA_IFNAME)).map(text));
        })?;
        Ok(found)
    }

    /// Name and kind (`bridge`, `veth`) of each virtual link.
    pub fn link_kinds(&mut self) -> Result<Vec<(String, String)>, NetlinkError> {
        let mut batch = Batch::new();
        batch.push("list the links", &[], RTM_GETLINK, DUMP, |message| link_header(message, 0, 0, 0));
        let mut found = Vec::new();
        self.dump(&mut batch, |_, payload| {
            let attributes = payload.get(16..).unwrap_or_default();
            let kind = attribute(attributes, IFLA_LINKINFO).and_then(|info| attribute(info, IFLA_INFO_KIND));
            found.extend(attribute(attributes, IFLA_IFNAME).map(text).zip(kind.map(text)));
        })?;
        Ok(found)
    }
}

/// Whether a notification is about a rule, a new IPv4 address, or another program's address or route that touches `ranges`.
pub fn concerns_routing(kind: u16, payload: &[u8], ranges: &[IpNet]) -> bool {
    match kind {
        RTM_NEWRULE | RTM_DELRULE => true,
        RTM_NEWADDR => address(payload)
            .is_some_and(|(_, new)| new.addr().is_ipv4() || ranges.iter().any(|range| range.contains(&new.addr()))),
        RTM_NEWROUTE | RTM_DELROUTE => {
            foreign_route(payload).is_some_and(|route| ranges.iter().any(|range| route.touches(*range)))
        }
        _ => false,
    }
}

/// Whether a notification is about a change in how a pod reaches other networks than `pod_ranges`. The link, addresses and routes
/// with which every sandbox begins are no such change. Those routes have no other next hops than `gateways`.
pub fn may_divert(header: &Header, payload: &[u8], pod_ranges: &[IpNet], gateways: &BTreeSet<IpAddr>) -> bool {
    if !header.is_from_peer {
        return false;
    }
    match header.kind {
        // The kernel deletes the IPv4 routes of a lost link or address without a notification. A link is down before it is deleted.
        // A link without an Ethernet address can become a tunnel by going up.
        RTM_NEWLINK | RTM_DELLINK => {
            link(payload).is_some_and(|link| (!link.is_up || link.mac.is_none()) && link.name != POD_LINK)
        }
        RTM_NEWADDR | RTM_DELADDR => address(payload).is_some_and(|(_, network)| {
            let ip = network.addr();
            is_global(ip) && !pod_ranges.iter().any(|range| range.contains(&ip))
        }),
        RTM_NEWRULE | RTM_DELRULE => {
            let protocol = attribute(payload.get(12..).unwrap_or_default(), FRA_PROTOCOL);
            payload.get(4) != Some(&UNLISTED_TABLE) && protocol != Some(&[ROUTE_PROTOCOL][..])
        }
        RTM_NEWROUTE | RTM_DELROUTE => {
            let is_automatic =
                payload.get(5).is_some_and(|protocol| [RTPROT_KERNEL, ROUTE_PROTOCOL].contains(protocol));
            let is_added = header.kind == RTM_NEWROUTE && header.flags & REPLACE == 0;
            let is_initial = foreign_route(payload).is_some_and(|route| {
                let is_within_cluster = pod_ranges.iter().any(|range| range.contains(&route.to));
                let is_new_default = is_added && route.to.prefix_len() == 0;
                match route.via {
                    Some(via) => gateways.contains(&via) && (is_within_cluster || is_new_default),
                    None => is_within_cluster,
                }
            });
            !is_automatic && !is_initial
        }
        _ => false,
    }
}

impl ForeignRoute {
    /// Whether its destination or its next hop lies within a range. Wider routes yield to ours.
    pub fn touches(&self, range: IpNet) -> bool {
        range.contains(&self.to) || self.via.is_some_and(|via| range.contains(&via))
    }
}

pub(super) fn foreign_route(payload: &[u8]) -> Option<ForeignRoute> {
    let (&[family, prefix, _, _, table, protocol, _, kind, ..], attributes) = payload.split_first_chunk::<12>()?;
    // `RTM_F_CLONED`: an exception that the kernel has learnt, such as a path's MTU.
    let is_cached = u32_at(payload, 8) & 0x200 != 0;
    if protocol == ROUTE_PROTOCOL || table != RT_TABLE_MAIN || kind != RTN_UNICAST || is_cached {
        return None;
    }
    let any = if i32::from(family) == libc::AF_INET { IpAddr::from([0; 4]) } else { IpAddr::from([0_u16; 8]) };
    Some(ForeignRoute {
        to: IpNet::new(attribute(attributes, RTA_DST).map_or(Some(any), ip)?, prefix).ok()?,
        device: attribute(attributes, RTA_OIF).map_or(0, |value| u32_at(value, 0)),
        via: attribute(attributes, RTA_GATEWAY).and_then(ip),
    })
}
