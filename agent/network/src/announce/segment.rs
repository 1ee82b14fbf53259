//! The network segments that this node is on.

use std::net::IpAddr;

use ipnet::IpNet;

use super::super::netlink::route::{Link, Mac};
use super::super::netlink::{NetlinkError, Socket};
use super::super::{NetworkError, names};

/// A link to other machines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Segment {
    /// `ifindex`.
    pub link: u32,
    /// Name of the link.
    pub name: String,
    /// Hardware address of the link.
    pub mac: Mac,
    /// It is connected.
    pub has_carrier: bool,
    /// Own addresses with the lengths of their prefixes.
    pub networks: Vec<IpNet>,
}

/// Links that are up and have a hardware address and addresses that others reach; not those of pods and of the overlay.
pub fn list() -> Result<Vec<Segment>, NetworkError> {
    let mut socket = Socket::route().map_err(NetlinkError::from)?;
    let (links, networks) = (socket.links()?, socket.networks()?);
    let segment = |link: Link| {
        let own = networks.iter().filter(|(device, network)| *device == link.index && !is_link_local(network.addr()));
        let networks: Vec<IpNet> = own.map(|(_, network)| *network).collect();
        let leads_out = link.is_up && !names::is_ours(&link.alias) && !networks.is_empty();
        let mac = link.mac.filter(|mac| *mac != [0; 6] && leads_out)?;
        Some(Segment { link: link.index, name: link.name, mac, has_carrier: link.has_carrier, networks })
    };
    Ok(links.into_iter().filter_map(segment).collect())
}

fn is_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_loopback(),
        IpAddr::V6(ip) => ip.is_unicast_link_local() || ip.is_loopback(),
    }
}

/// Where an address is to be announced: on the link in whose network it lies, else on one with that family, the node's own
/// address first: a router may know that the address is there.
pub fn of<'a>(segments: &'a [Segment], node_ips: &[IpAddr], ip: IpAddr) -> Option<&'a Segment> {
    let near = |segment: &&Segment| {
        segment.networks.iter().filter(|network| network.contains(&ip)).map(|network| network.prefix_len()).max()
    };
    if let Some(segment) = segments.iter().filter(|segment| near(segment).is_some()).max_by_key(near) {
        return Some(segment);
    }
    let has_family = |segment: &&Segment| segment.networks.iter().any(|own| own.addr().is_ipv4() == ip.is_ipv4());
    let is_own = |segment: &&Segment| segment.networks.iter().any(|own| node_ips.contains(&own.addr()));
    segments.iter().filter(has_family).max_by_key(is_own)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_belongs_on_the_link_of_its_network_else_on_that_of_the_node() {
        let segment = |name: &str, networks: &[&str]| Segment {
            link: 1,
            name: name.to_owned(),
            mac: [2; 6],
            has_carrier: true,
            networks: networks.iter().map(|text| text.parse().unwrap()).collect(),
        };
        let all = [
            segment("wide", &["10.0.0.1/8"]),
            segment("lan", &["10.1.2.3/24", "2001:db8::1/64"]),
            segment("other", &["192.0.2.1/24"]),
        ];
        let node_ips = ["10.1.2.3".parse().unwrap()];
        let name = |ip: &str| of(&all, &node_ips, ip.parse().unwrap()).map(|segment| segment.name.clone());
        for (ip, expected) in [
            ("10.1.2.9", "lan"),
            ("10.9.9.9", "wide"),
            ("192.0.2.9", "other"),
            ("203.0.113.1", "lan"),
            ("2001:db8:1::1", "lan"),
        ] {
            assert_eq!(name(ip).as_deref(), Some(expected), "{ip}");
        }
        assert_eq!(of(&all[..1], &node_ips, "2001:db8::1".parse().unwrap()), None);
    }
}
