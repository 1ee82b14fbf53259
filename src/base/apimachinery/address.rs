//! How addresses are written, and which ones traffic may be sent to. Loopback and link-local addresses are those of whoever
//! connects, the API server's among them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

/// An address as older fields allow it: IPv4 with leading zeros.
pub fn parse_ip(text: &str) -> Option<IpAddr> {
    let without_zeros = || {
        let plain = |part: &str| match part.trim_start_matches('0') {
            "" if !part.is_empty() => "0".to_owned(),
            rest => rest.to_owned(),
        };
        text.split('.').map(plain).collect::<Vec<_>>().join(".").parse::<Ipv4Addr>().ok().map(IpAddr::V4)
    };
    text.parse().ok().or_else(without_zeros)
}

/// A range as older fields allow it.
pub fn parse_range(text: &str) -> Option<IpNet> {
    let (ip, bits) = text.split_once('/')?;
    let is_number = bits.bytes().all(|b| b.is_ascii_digit());
    IpNet::new(parse_ip(ip)?, bits.parse().ok().filter(|_| is_number)?).ok()
}

/// The ranges that unrelated networks may each use (RFC 1918, RFC 6598, RFC 4193).
pub const PRIVATE_RANGES: [IpNet; 5] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 0)), 8),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(100, 64, 0, 0)), 10),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(172, 16, 0, 0)), 12),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(192, 168, 0, 0)), 16),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0)), 7),
];

/// Whether an address lies in [`PRIVATE_RANGES`].
pub fn is_private(ip: IpAddr) -> bool {
    PRIVATE_RANGES.iter().any(|range| range.contains(&ip.to_canonical()))
}

/// Why an address can be no endpoint; empty when it can.
pub fn not_endpoint(ip: IpAddr) -> Vec<String> {
    let ip = ip.to_canonical();
    let (unicast, multicast) = match ip {
        IpAddr::V4(ip) => (ip.is_link_local(), ip.octets()[..3] == [224, 0, 0]),
        IpAddr::V6(ip) => (ip.is_unicast_link_local(), ip.segments()[0] & 0xff0f == 0xff02),
    };
    let mut why = Vec::new();
    if ip.is_unspecified() {
        why.push(format!("may not be unspecified ({ip})"));
    }
    if ip.is_loopback() {
        why.push("may not be in the loopback range (127.0.0.0/8, ::1/128)".to_owned());
    }
    if unicast {
        why.push("may not be in the link-local range (169.254.0.0/16, fe80::/10)".to_owned());
    }
    if multicast {
        why.push("may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)".to_owned());
    }
    why
}
