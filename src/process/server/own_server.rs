//! What the failover controller needs to know about the server that runs it.

use std::net::IpAddr;

use coracle_apiserver::nodes::links::NodeLinks;
use coracle_controllers::failover::OwnServer;
use coracle_network::netlink::Socket;

use crate::cluster::Cluster;

pub(crate) struct ThisServer {
    pub cluster: Cluster,
    pub links: NodeLinks,
}

impl OwnServer for ThisServer {
    fn name(&self) -> &str {
        &self.cluster.name
    }

    fn is_only_voter(&self) -> bool {
        self.cluster.node.members().iter().filter(|member| !member.learner).count() <= 1
    }

    fn has_carrier(&self, address: IpAddr) -> bool {
        // Links that cannot be read are no evidence of a connection.
        let Ok(mut socket) = Socket::route() else { return false };
        let (Ok(addresses), Ok(links)) = (socket.link_addresses(), socket.links()) else { return false };
        let mut holders = addresses.iter().filter(|own| own.ip == address);
        holders.any(|own| links.iter().any(|link| link.index == own.device && link.has_carrier))
    }

    fn has_timed_out(&self, node: &str) -> bool {
        self.links.has_timed_out(node)
    }

    fn nat_address(&self, node: &str, address: IpAddr) -> Option<IpAddr> {
        self.links.nat_address(node, address)
    }
}
