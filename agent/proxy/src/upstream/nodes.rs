//! The addresses of nodes. A connection of the proxy comes from a node, so it passes firewalls that its route's author would not.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind::{AddrNotAvailable, HostUnreachable, InvalidInput, NetworkUnreachable};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};

use coracle_common::ingress::{NAMESPACE, SERVICE};
use coracle_routes::table::Target;
use coracle_routes::{HTTP_PORT, HTTPS_PORT};
use parking_lot::RwLock;

#[derive(Default)]
pub(crate) struct Nodes {
    /// Of the proxies' own Service, by the name of the port.
    endpoints: RwLock<BTreeMap<String, BTreeSet<SocketAddr>>>,
    /// The addresses of the Services that lead to proxies. They permit nothing: a node may have refused one of their ports.
    pub frontends: RwLock<BTreeSet<SocketAddr>>,
}

impl Nodes {
    /// Ignores the endpoints of other Services.
    pub(crate) fn observe(&self, target: &Target, endpoints: &[SocketAddr]) {
        if let Target::Service { service, port_name } = target
            && service.namespace == NAMESPACE
            && service.name == SERVICE
        {
            let mut ports = self.endpoints.write();
            ports.insert(port_name.clone(), endpoints.iter().copied().collect());
            ports.retain(|_, endpoints| !endpoints.is_empty());
        }
    }

    pub(super) fn leads_to_proxy(&self, address: SocketAddr) -> bool {
        self.is_proxy(address) || self.frontends.read().contains(&address)
    }

    /// Whether it is the address of a node with a proxy.
    pub(crate) fn has(&self, ip: IpAddr) -> bool {
        let ports = SocketAddr::new(ip, 0)..=SocketAddr::new(ip, u16::MAX);
        self.endpoints.read().values().any(|endpoints| endpoints.range(ports.clone()).next().is_some())
    }

    fn is_proxy(&self, address: SocketAddr) -> bool {
        self.endpoints.read().values().any(|endpoints| endpoints.contains(&address))
    }

    /// Whether an external name may lead there. The web ports stay open, because `auth-url` commonly names a host of the cluster itself.
    pub(super) fn permits(&self, address: SocketAddr) -> bool {
        [HTTP_PORT, HTTPS_PORT].contains(&address.port())
            || self.is_proxy(address)
            || !(self.has(address.ip()) || is_own(address))
    }
}

/// Whether the kernel would send to an address from that same address; no packet is sent. Binding alone proves nothing with
/// `ip_nonlocal_bind`, and the proxy may not use netlink. An error of another cause counts as yes.
pub(super) fn is_own(address: SocketAddr) -> bool {
    // IPv4 would choose the primary address of the link, and IPv6 does not check a bound one.
    let source = if address.is_ipv4() { address.ip() } else { IpAddr::V6(Ipv6Addr::UNSPECIFIED) };
    match UdpSocket::bind((source, 0)).and_then(|socket| socket.connect(address).and_then(|()| socket.local_addr())) {
        Ok(local) => local.ip() == address.ip(),
        Err(error) => ![AddrNotAvailable, HostUnreachable, InvalidInput, NetworkUnreachable].contains(&error.kind()),
    }
}

#[cfg(test)]
mod tests {
    use coracle_routes::table::Name;

    use super::*;

    #[test]
    fn external_names_reach_only_the_web_ports_of_nodes() {
        let (nodes, address) = (Nodes::default(), |text: &str| text.parse::<SocketAddr>().unwrap());
        let target = Target::Service { service: Name::new(NAMESPACE, SERVICE), port_name: "tcp-8080".into() };
        nodes.observe(&target, &[address("203.0.113.1:8080")]);
        for (text, is_permitted) in [
            ("203.0.113.1:8080", true),
            ("203.0.113.1:443", true),
            ("203.0.113.1:9100", false),
            ("203.0.113.2:9100", true),
            ("127.0.0.2:9100", false),
        ] {
            assert_eq!(nodes.permits(address(text)), is_permitted, "{text}");
        }
    }
}
