//! The addresses of external names.

use std::net::{IpAddr, SocketAddr};
use std::sync::OnceLock;

use coracle_common::dns::name_server::NameServer;
use coracle_common::dns::resolv_conf::{DEFAULT_FILE, ResolvConf};
use coracle_common::dns::resolve;
use coracle_http::addresses::is_infrastructure;
use hickory_proto::rr::Name;

use super::nodes::Nodes;
use crate::options::Options;

/// Whether a tenant's route may lead to an address. The proxy is in the node's network, where loopback and link-local addresses are
/// the node's own services and its cloud credentials.
pub(crate) fn is_permitted(address: IpAddr) -> bool {
    !is_infrastructure(address) && !address.to_canonical().is_loopback()
}

pub(crate) struct Resolver {
    pub nodes: Nodes,
    conf: ResolvConf,
    servers: OnceLock<Vec<NameServer>>,
    host: resolve::Resolver,
}

impl Resolver {
    pub(crate) fn new(options: &Options) -> Self {
        let mut conf = ResolvConf::parse("options timeout:2", "");
        conf.servers.clone_from(&options.name_servers);
        if !options.cluster_domain.is_empty() {
            conf.search = vec![format!("svc.{}", options.cluster_domain), options.cluster_domain.clone()];
        }
        Self {
            nodes: Nodes::default(),
            conf,
            servers: OnceLock::new(),
            host: resolve::Resolver::new(DEFAULT_FILE.into()),
        }
    }

    /// The permitted addresses; `None` if no server responded. They are checked after resolving, since a name can point anywhere.
    pub(super) async fn resolve(&self, host: &str, port: u16) -> Option<Vec<SocketAddr>> {
        let mut addresses: Vec<IpAddr> = match host.trim_matches(['[', ']']).parse() {
            Ok(address) => vec![address],
            Err(_) if self.conf.servers.is_empty() => self.host.lookup(host).await.ok()?,
            Err(_) => self.search(host).await?,
        };
        addresses.iter_mut().for_each(|address| *address = address.to_canonical());
        addresses.retain(|address| is_permitted(*address) && self.nodes.permits(SocketAddr::new(*address, port)));
        // Many nodes have no IPv6 route, and nearly all have one for IPv4.
        if addresses.iter().any(IpAddr::is_ipv4) {
            addresses.retain(IpAddr::is_ipv4);
        }
        Some(addresses.into_iter().map(|address| SocketAddr::new(address, port)).collect())
    }

    async fn search(&self, host: &str) -> Option<Vec<IpAddr>> {
        let connect =
            || self.conf.servers.iter().filter_map(|server| NameServer::new(*server, &self.conf).ok()).collect();
        let mut outcome = Some(Vec::new());
        'names: for name in self.conf.candidates(host) {
            let Ok(name) = Name::from_str_relaxed(name) else { continue };
            for server in self.servers.get_or_init(connect) {
                match server.lookup(&name).await {
                    Ok(addresses) if addresses.is_empty() => continue 'names,
                    Ok(addresses) => return Some(addresses),
                    Err(_) => outcome = None,
                }
            }
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nodes_own_and_link_local_addresses_are_not_permitted() {
        let forbidden = "127.0.0.1 127.9.9.9 0.0.0.0 0.1.2.3 169.254.169.254 224.0.0.1 255.255.255.255 :: ::1 fe80::1 ff02::1 \
            ::ffff:127.0.0.1 ::ffff:169.254.169.254 ::ffff:0.0.0.0 fd00:ec2::254 100.100.100.200";
        for address in forbidden.split(' ') {
            assert!(!is_permitted(address.parse().unwrap()), "{address}");
        }
        for address in ["10.42.0.7", "192.168.1.2", "203.0.113.1", "fd00:42::7", "2001:db8::1", "::ffff:10.0.0.1"] {
            assert!(is_permitted(address.parse().unwrap()), "{address}");
        }
    }
}
