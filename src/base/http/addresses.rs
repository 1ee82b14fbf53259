//! Loopback, and the addresses that untrusted input must not lead to.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use url::Url;

/// The metadata services of clouds that are not link-local: Alibaba's, and EC2's on IPv6.
const METADATA: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)), IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254))];

/// Whether an address may be a cloud's metadata service, which holds the machine's credentials, or is not that of a single host.
/// Loopback is left to the caller.
pub fn is_infrastructure(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    let is_special = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast() || ip.octets()[0] == 0,
        IpAddr::V6(ip) => ip.is_unicast_link_local() || ip.is_unspecified(),
    };
    is_special || ip.is_multicast() || METADATA.contains(&ip)
}

/// The address in a URL that has one instead of a name.
pub fn literal(url: &Url) -> Option<IpAddr> {
    url.host_str()?.trim_matches(['[', ']']).parse().ok()
}

/// Whether a URL names this very machine.
pub fn is_loopback(url: &Url) -> bool {
    literal(url).map_or_else(|| url.host_str().is_some_and(is_localhost), |ip| ip.to_canonical().is_loopback())
}

/// RFC 6761: these names never leave the machine.
pub fn is_localhost(name: &str) -> bool {
    name == "localhost" || name.ends_with(".localhost")
}

/// `host:port`, with the scheme's port if the URL names none.
pub(crate) fn host_and_port(url: &Url) -> String {
    const SOCKS_PORT: u16 = 1080;
    format!("{}:{}", url.host_str().unwrap_or_default(), url.port_or_known_default().unwrap_or(SOCKS_PORT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_services_are_infrastructure_in_every_notation() {
        let metadata = "169.254.169.254 ::ffff:169.254.169.254 100.100.100.200 ::ffff:100.100.100.200 fd00:ec2::254";
        let no_host = "fe80::1 0.0.0.0 0.1.2.3 :: 224.0.0.1 ff02::1 255.255.255.255";
        let hosts = "100.100.100.201 fd00:ec2::253 10.0.0.1 192.0.2.1 127.0.0.1 ::1";
        for (list, expected) in [(metadata, true), (no_host, true), (hosts, false)] {
            for ip in list.split(' ') {
                assert_eq!(is_infrastructure(ip.parse().unwrap()), expected, "{ip}");
            }
        }
    }
}
