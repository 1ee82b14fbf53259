//! Where on this machine a floating address can be announced, and which addresses cannot float at all.

use std::net::{IpAddr, SocketAddr};

use coracle_host::addresses::of_links;
use ipnet::IpNet;

use super::segment::{self, Segment};

/// The link for an address, and where its connections go.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Placement {
    pub segment: Segment,
    /// The link's own address in the same subnet.
    pub own: IpAddr,
    /// An address on which the listener accepts connections.
    pub target: SocketAddr,
}

/// Why this machine or its subnets rule an address out.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// The kernel responds for it.
    #[error("the link {0} of this machine has the address")]
    Assigned(String),
    /// No host can have it.
    #[error("it is the network or broadcast address of {0}")]
    Reserved(IpNet),
    /// ARP and NDP do not pass routers.
    #[error("no link of this machine is on its subnet")]
    NoLink,
    /// The cable is out.
    #[error("the link {0} has no carrier")]
    NoCarrier(String),
    /// Connections would be refused.
    #[error("the API listens only on {0}")]
    NotListening(IpAddr),
}

/// Checks that no machine of this machine's subnets would be cut off by announcing `ip`, as far as that shows here. Blocking.
///
/// # Errors
/// [`Obstacle::Assigned`] or [`Obstacle::Reserved`].
pub fn check_free(ip: IpAddr) -> Result<(), Obstacle> {
    // Without the list, `find` reports the same once the server runs.
    is_free(ip, &of_links(), &segment::list().unwrap_or_default())
}

fn is_free(ip: IpAddr, assigned: &[(String, IpAddr)], segments: &[Segment]) -> Result<(), Obstacle> {
    if let Some((link, _)) = assigned.iter().find(|(_, own)| *own == ip) {
        return Err(Obstacle::Assigned(link.clone()));
    }
    // Point-to-point subnets reserve nothing (RFC 3021, RFC 6164); the first IPv6 address is the routers' anycast address.
    let reserves = |subnet: &&IpNet| {
        subnet.prefix_len() + 1 < subnet.max_prefix_len()
            && (ip == subnet.network() || (ip.is_ipv4() && ip == subnet.broadcast()))
    };
    let reserved = segments.iter().flat_map(|segment| &segment.networks).find(reserves);
    reserved.map_or(Ok(()), |subnet| Err(Obstacle::Reserved(subnet.trunc())))
}

/// The placement of `ip` for a listener on `listen`. `assigned` are the addresses of all links.
pub(super) fn find(
    ip: IpAddr,
    listen: SocketAddr,
    assigned: &[(String, IpAddr)],
    segments: &[Segment],
) -> Result<Placement, Obstacle> {
    is_free(ip, assigned, segments)?;
    let candidates = segments.iter().filter_map(|segment| {
        let mut near = segment.networks.iter().filter(|own| own.contains(&ip));
        // The kernel lists the primary IPv4 address first, and temporary IPv6 addresses before the stable one.
        let own = if ip.is_ipv4() { near.next() } else { near.next_back() }?;
        Some((segment, own))
    });
    let best = candidates.max_by_key(|(segment, own)| (segment.has_carrier, own.prefix_len()));
    let (segment, own) = best.ok_or(Obstacle::NoLink)?;
    if !segment.has_carrier {
        return Err(Obstacle::NoCarrier(segment.name.clone()));
    }
    let target = match listen.ip() {
        any if any.is_unspecified() && (any.is_ipv6() || ip.is_ipv4()) => own.addr(),
        one if one.is_ipv4() == ip.is_ipv4() && !one.is_loopback() => one,
        other => return Err(Obstacle::NotListening(other)),
    };
    Ok(Placement { segment: segment.clone(), own: own.addr(), target: SocketAddr::new(target, listen.port()) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(ip: &str, listen: &str) -> Result<String, String> {
        let segment = |name: &str, has_carrier, networks: &[&str]| Segment {
            link: 1,
            name: name.to_owned(),
            mac: [2; 6],
            has_carrier,
            networks: networks.iter().map(|text| text.parse().unwrap()).collect(),
        };
        let segments = [
            segment("wide", true, &["10.0.0.1/8"]),
            segment("lan", true, &["10.1.2.3/24", "10.1.2.4/24", "2001:db8::9999/64", "2001:db8::1/64"]),
            segment("unplugged", false, &["192.0.2.1/24"]),
            segment("pair", true, &["198.51.100.1/31"]),
        ];
        let assigned = [("lo".to_owned(), "10.1.2.77".parse().unwrap())];
        let found = find(ip.parse().unwrap(), listen.parse().unwrap(), &assigned, &segments);
        found.map(|found| format!("{} {}", found.segment.name, found.target)).map_err(|why| why.to_string())
    }

    #[test]
    fn connections_go_to_an_address_of_the_same_subnet_or_to_the_bound_one() {
        for (ip, listen, expected) in [
            ("10.1.2.9", "[::]:6443", "lan 10.1.2.3:6443"),
            ("10.9.9.9", "0.0.0.0:443", "wide 10.0.0.1:443"),
            ("2001:db8::100", "[::]:6443", "lan [2001:db8::1]:6443"),
            ("10.1.2.9", "10.0.0.1:6443", "lan 10.0.0.1:6443"),
            ("198.51.100.0", "[::]:6443", "pair 198.51.100.1:6443"),
        ] {
            assert_eq!(place(ip, listen).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn an_address_that_would_not_work_has_no_placement() {
        for (ip, listen, expected) in [
            ("203.0.113.1", "[::]:6443", "no link of this machine is on its subnet"),
            ("192.0.2.9", "[::]:6443", "the link unplugged has no carrier"),
            ("10.1.2.77", "[::]:6443", "the link lo of this machine has the address"),
            ("10.1.2.255", "[::]:6443", "it is the network or broadcast address of 10.1.2.0/24"),
            ("2001:db8::", "[::]:6443", "it is the network or broadcast address of 2001:db8::/64"),
            ("2001:db8::100", "0.0.0.0:6443", "the API listens only on 0.0.0.0"),
            ("10.1.2.9", "127.0.0.1:6443", "the API listens only on 127.0.0.1"),
        ] {
            assert_eq!(place(ip, listen), Err(expected.to_owned()));
        }
    }
}
