//! Addresses that Services of type LoadBalancer get from the cluster's own pool, and what a node says of those that it announces.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::address::not_endpoint;
use crate::metrics::{CONTROLLER_MANAGER_PORT, KUBELET_PORT, SCHEDULER_PORT};

/// The CustomResourceDefinition that shows that MetalLB is installed.
pub const METALLB_DEFINITION: &str = "ipaddresspools.metallb.io";
/// The prefix of the provider IDs of nodes without a cloud provider, whose load balancers Coracle serves.
pub const OWN_PROVIDER: &str = "coracle://";
/// Counts as `spec.loadBalancerSourceRanges`, separated by commas, where that is empty.
pub const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// SSH and the metrics ports, which no Service gets on a node's address: whoever may create Services must not be able to take the way
/// into a machine, nor to receive the token of Prometheus.
pub const MACHINE_TCP_PORTS: [u16; 4] = [22, KUBELET_PORT, CONTROLLER_MANAGER_PORT, SCHEDULER_PORT];

/// What a node announces on its network segments.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcements {
    /// Addresses that it answers for.
    pub addresses: BTreeSet<IpAddr>,
    /// The networks of its links, in CIDR notation.
    pub networks: Vec<String>,
}

/// Ranges of addresses, in the order in which they are given out: `--loadbalancer-pool`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressPool {
    ranges: Vec<Range>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Range {
    first: IpAddr,
    last: IpAddr,
}

impl AddressPool {
    /// Whether there is no address in it.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Whether an address belongs to it.
    pub fn contains(&self, ip: IpAddr) -> bool {
        self.ranges.iter().any(|range| range.contains(ip))
    }

    /// Whether it has addresses of a family.
    pub fn has_family(&self, ipv6: bool) -> bool {
        self.ranges.iter().any(|range| range.first.is_ipv6() == ipv6)
    }

    /// Whether it shares an address with a network.
    pub fn overlaps(&self, network: &IpNet) -> bool {
        self.ranges.iter().any(|range| {
            range.first.is_ipv6() == network.addr().is_ipv6()
                && range.first <= network.broadcast()
                && network.network() <= range.last
        })
    }

    /// The first address of a family that is not in use.
    pub fn free(&self, ipv6: bool, is_used: impl Fn(IpAddr) -> bool) -> Option<IpAddr> {
        let own = self.ranges.iter().filter(|range| range.first.is_ipv6() == ipv6);
        own.flat_map(|range| range.addresses()).find(|ip| !is_used(*ip))
    }
}

impl Range {
    fn contains(&self, ip: IpAddr) -> bool {
        ip.is_ipv6() == self.first.is_ipv6() && (self.first..=self.last).contains(&ip)
    }

    fn addresses(self) -> impl Iterator<Item = IpAddr> {
        std::iter::successors(Some(self.first), move |ip| if *ip < self.last { next(*ip) } else { None })
    }
}

fn next(ip: IpAddr) -> Option<IpAddr> {
    Some(match ip {
        IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits().checked_add(1)?).into(),
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits().checked_add(1)?).into(),
    })
}

impl FromStr for Range {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let expected = || "expected ranges such as \"192.0.2.100-192.0.2.120\" or \"2001:db8::/120\"".to_owned();
        let (first, last) = if let Some((first, last)) = text.split_once('-') {
            (first.trim().parse().map_err(|_| expected())?, last.trim().parse().map_err(|_| expected())?)
        } else if text.contains('/') {
            usable(crate::address::parse_range(text).ok_or_else(expected)?)
        } else {
            let ip: IpAddr = text.parse().map_err(|_| expected())?;
            (ip, ip)
        };
        let range = Range { first, last };
        if first.is_ipv6() != last.is_ipv6() || first > last {
            return Err(format!("{range}: the last address must follow the first one"));
        }
        match not_endpoint(first).into_iter().chain(not_endpoint(last)).next() {
            Some(fault) => Err(format!("{range}: {fault}")),
            None => Ok(range),
        }
    }
}

/// First and last address of a network that a host may have: not the network's own and the broadcast address of IPv4, nor the
/// anycast address of the routers of IPv6 (RFC 4291, 2.6.1).
fn usable(network: IpNet) -> (IpAddr, IpAddr) {
    let (first, last) = (network.network(), network.broadcast());
    if network.max_prefix_len() - network.prefix_len() < 2 {
        return (first, last);
    }
    match (next(first), last) {
        (Some(second), IpAddr::V4(last)) => (second, Ipv4Addr::from_bits(last.to_bits() - 1).into()),
        (Some(second), last) => (second, last),
        (None, last) => (first, last),
    }
}

impl FromStr for AddressPool {
    type Err = String;

    /// Ranges and networks, separated by commas.
    fn from_str(text: &str) -> Result<Self, String> {
        let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
        Ok(Self { ranges: parts.map(str::parse).collect::<Result<_, _>>()? })
    }
}

impl fmt::Display for Range {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last { self.first.fmt(f) } else { write!(f, "{}-{}", self.first, self.last) }
    }
}

impl fmt::Display for AddressPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, range) in self.ranges.iter().enumerate() {
            write!(f, "{}{range}", if index == 0 { "" } else { "," })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool(text: &str) -> AddressPool {
        text.parse().unwrap()
    }

    #[test]
    fn ranges_and_networks_make_a_pool() {
        let all = pool("192.0.2.100-192.0.2.102, 198.51.100.0/30,203.0.113.9,2001:db8::/126");
        assert_eq!(
            all.to_string(),
            "192.0.2.100-192.0.2.102,198.51.100.1-198.51.100.2,203.0.113.9,2001:db8::1-2001:db8::3"
        );
        assert_eq!(pool(&all.to_string()), all);
        let used = |text: &str| all.contains(text.parse().unwrap());
        assert!(used("192.0.2.102") && used("2001:db8::2") && !used("192.0.2.103") && !used("198.51.100.3"));
        assert!(all.overlaps(&"192.0.2.0/24".parse().unwrap()) && !all.overlaps(&"10.0.0.0/8".parse().unwrap()));
        assert!(!all.overlaps(&"::/8".parse().unwrap()));
    }

    #[test]
    fn the_first_free_address_is_given_until_there_is_none() {
        let all = pool("192.0.2.100-192.0.2.101,203.0.113.9");
        let mut given = Vec::new();
        while let Some(ip) = all.free(false, |ip| given.contains(&ip)) {
            given.push(ip);
        }
        let texts: Vec<String> = given.iter().map(ToString::to_string).collect();
        assert_eq!(texts, ["192.0.2.100", "192.0.2.101", "203.0.113.9"]);
        assert_eq!(all.free(true, |_| false), None);
        let end = pool("255.255.255.254-255.255.255.255");
        assert_eq!(end.free(false, |_| true), None);
    }

    #[test]
    fn nonsense_is_refused_with_what_would_do() {
        for (text, part) in [
            ("x", "expected ranges"),
            ("192.0.2.9-192.0.2.1", "must follow"),
            ("192.0.2.9-2001:db8::1", "must follow"),
            ("127.0.0.1", "loopback"),
            ("fe80::/64", "link-local"),
        ] {
            let fault = text.parse::<AddressPool>().unwrap_err();
            assert!(fault.contains(part), "{text}: {fault}");
        }
        assert!(pool("").is_empty());
    }
}
