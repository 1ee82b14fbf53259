//! Address ranges that collide with no route of the host.

use std::net::Ipv4Addr;

use ipnet::{IpNet, Ipv4Net};

use crate::DevError;

/// In order of preference. They avoid the defaults of Kubernetes distributions, and the first pools of Docker and Podman.
const POOLS: [Ipv4Net; 4] = [
    Ipv4Net::new_assert(Ipv4Addr::new(10, 213, 0, 0), 20),
    Ipv4Net::new_assert(Ipv4Addr::new(172, 30, 208, 0), 20),
    Ipv4Net::new_assert(Ipv4Addr::new(192, 168, 208, 0), 20),
    Ipv4Net::new_assert(Ipv4Addr::new(198, 19, 208, 0), 20),
];
/// Routes with a shorter prefix stand for a default route, as the two halves that VPNs add.
const SHORTEST_PREFIX: u8 = 8;
const GATEWAY_HOST: u8 = 254;

/// The destinations of the host's routes.
pub(crate) fn routes() -> Result<Vec<IpNet>, DevError> {
    Ok(super::route_socket()?.ipv4_destinations()?)
}

/// A /24 for the nodes, which hides no destination of the host from them.
pub(crate) fn subnet(routes: &[IpNet]) -> Result<Ipv4Net, DevError> {
    first_free(POOLS.iter().flat_map(|pool| pool.subnets(24).into_iter().flatten()), routes)
}

/// A /30 for the uplink. It comes from the last /24 of a pool, so that the nodes of all clusters get the first.
pub(super) fn uplink(routes: &[IpNet], subnet: Ipv4Net) -> Result<Ipv4Net, DevError> {
    let ends = POOLS.iter().map(|pool| Ipv4Net::new_assert(pool.broadcast(), 24).trunc());
    first_free(ends.flat_map(|end| end.subnets(30).into_iter().flatten()), &[routes, &[subnet.into()]].concat())
}

/// The address with this offset in a range.
pub(crate) fn host(range: Ipv4Net, offset: u8) -> Ipv4Addr {
    Ipv4Addr::from_bits(range.network().to_bits() + u32::from(offset))
}

/// The address of the bridge.
pub(crate) fn gateway(subnet: Ipv4Net) -> Ipv4Addr {
    host(subnet, GATEWAY_HOST)
}

/// An address with the prefix length of its range, as a link has it.
pub(super) fn on_link(address: Ipv4Addr, range: Ipv4Net) -> IpNet {
    Ipv4Net::new_assert(address, range.prefix_len()).into()
}

fn first_free(mut candidates: impl Iterator<Item = Ipv4Net>, routes: &[IpNet]) -> Result<Ipv4Net, DevError> {
    let collides = |candidate: IpNet, route: &IpNet| {
        route.prefix_len() >= SHORTEST_PREFIX && (route.contains(&candidate) || candidate.contains(route))
    };
    let free = candidates.find(|candidate| !routes.iter().any(|route| collides((*candidate).into(), route)));
    free.ok_or_else(|| DevError::NoAddresses(POOLS.map(|pool| pool.to_string()).join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn routes(text: &str) -> Vec<IpNet> {
        text.split_whitespace().map(|route| route.parse().unwrap()).collect()
    }

    #[test]
    fn the_nodes_avoid_wider_and_narrower_routes_but_not_the_halves_of_a_default_route() {
        let chosen = |text| subnet(&routes(text)).unwrap().to_string();
        assert_eq!(chosen("0.0.0.0/1 128.0.0.0/1"), "10.213.0.0/24");
        assert_eq!(chosen("10.213.0.7/32"), "10.213.1.0/24");
        assert_eq!(chosen("10.0.0.0/8"), "172.30.208.0/24");
        assert!(subnet(&routes("10.0.0.0/8 172.16.0.0/12 192.168.0.0/16 198.18.0.0/15")).is_err());
    }

    #[test]
    fn an_uplink_avoids_other_uplinks_and_its_own_nodes() {
        let chosen = |text, nodes: &str| uplink(&routes(text), nodes.parse().unwrap()).unwrap().to_string();
        assert_eq!(chosen("10.213.15.0/30", "10.213.0.0/24"), "10.213.15.4/30");
        assert_eq!(chosen("", "10.213.15.0/24"), "172.30.223.0/30");
    }
}
