//! What the failover controller needs to know about the server that runs it.

use std::net::IpAddr;

use coracle_controllers::failover::OwnServer;
use coracle_network::netlink::Socket;

use crate::cluster::Cluster;

impl OwnServer for Cluster {
    fn name(&self) -> &str {
        &self.name
    }

    fn is_only_voter(&self) -> bool {
        self.node.members().iter().filter(|member| !member.learner).count() <= 1
    }

    fn has_carrier(&self, address: IpAddr) -> bool {
        // Links that cannot be read are no evidence of a connection.
        let Ok(mut socket) = Socket::route() else { return false };
        let (Ok(addresses), Ok(links)) = (socket.link_addresses(), socket.links()) else { return false };
        let mut holders = addresses.iter().filter(|own| own.ip == address);
        holders.any(|own| links.iter().any(|link| link.index == own.device && link.has_carrier))
    }
}
