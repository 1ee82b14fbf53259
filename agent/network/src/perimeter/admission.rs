//! Who may send into the pod network. Everything but [`Machine::read`] is pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use coracle_apimachinery::address::{is_private, not_endpoint};
use coracle_common::overlay::OverlayBackend;
use ipnet::IpNet;

use crate::netlink::route::Route;
use crate::netlink::{NetlinkError, Socket};
use crate::nodes::Node;
use crate::overlay::plan::VNI;
use crate::{NetworkConfig, names};

/// A link of the machine that is no part of the pod network.
#[derive(Debug)]
pub struct Uplink {
    pub index: u32,
    pub name: String,
    /// Its addresses with their subnets, except link-local ones.
    pub networks: Vec<IpNet>,
}

impl Uplink {
    /// Whether it has only public addresses. A private source on such a link is forged, unless a route or IPsec explains it.
    pub fn is_public(&self) -> bool {
        !self.networks.is_empty() && !self.networks.iter().any(|network| is_private(network.addr()))
    }

    pub fn has_any(&self, ips: &[IpAddr]) -> bool {
        self.networks.iter().any(|network| ips.contains(&network.addr()))
    }

    pub fn has_public_ipv4(&self) -> bool {
        self.networks.iter().any(|network| network.addr().is_ipv4() && !is_private(network.addr()))
    }

    /// A LAN has global IPv6 addresses, and counts as private. A provider's segment is told from it by its public IPv4 address.
    pub fn private_ipv6_subnets(&self) -> impl Iterator<Item = IpNet> {
        self.networks.iter().copied().filter(|network| network.addr().is_ipv6() && !self.has_public_ipv4())
    }
}

/// What the kernel reports.
#[derive(Debug, Default)]
pub struct Machine {
    pub node_ips: Vec<IpAddr>,
    pub uplinks: Vec<Uplink>,
    /// The private networks that have routes of their own through public links.
    pub behind_routers: Vec<IpNet>,
    /// The identifiers of the overlay's VXLAN links, and the machines that they send to.
    pub vnis: BTreeSet<u32>,
    pub tunnel_ends: BTreeSet<IpAddr>,
    /// The MTU of the overlay's WireGuard link, if it exists.
    pub wireguard_mtu: Option<u32>,
    /// A kernel without IPsec refuses rules that test for it.
    pub has_ipsec: bool,
}

impl Machine {
    /// Reads the namespace of the calling thread.
    pub fn read(instance_id: &str, node_ips: &[IpAddr]) -> Result<Self, NetlinkError> {
        let mut socket = Socket::route()?;
        let has_ipsec = std::path::Path::new("/proc/sys/net/core/xfrm_acq_expires").exists();
        let mut machine = Self { node_ips: node_ips.to_vec(), has_ipsec, ..Self::default() };
        let (inside, networks) = (names::inside_links(instance_id), socket.networks()?);
        for link in socket.links()? {
            if link.name == names::wireguard_link(instance_id) {
                machine.wireguard_mtu = Some(link.mtu);
            }
            if link.name.starts_with(names::LINK_PREFIX) || inside.contains(&link.name) {
                continue;
            }
            let own = networks.iter().filter(|(on, net)| *on == link.index && not_endpoint(net.addr()).is_empty());
            let networks = own.map(|(_, network)| *network).collect();
            machine.uplinks.push(Uplink { index: link.index, name: link.name, networks });
        }
        let public: Vec<u32> = machine.uplinks.iter().filter(|link| link.is_public()).map(|link| link.index).collect();
        if !public.is_empty() {
            let routes = socket.private_routes()?.into_iter();
            machine.behind_routers.extend(routes.filter(|(link, _)| public.contains(link)).map(|(_, to)| to));
        }
        for ipv6 in [false, true] {
            if let Some(link) = socket.vxlan(&names::overlay_link(instance_id, ipv6))? {
                machine.vnis.insert(link.vxlan.vni);
                machine.tunnel_ends.extend(socket.forwarding(link.index)?.into_iter().map(|(ip, _)| ip));
            }
        }
        Ok(machine)
    }

    fn subnets(&self) -> impl Iterator<Item = &IpNet> {
        self.uplinks.iter().flat_map(|link| &link.networks)
    }
}

/// What the members of the cluster may send, and what others must not reach.
#[derive(Debug, Default)]
pub struct Admission {
    /// The destinations that no public network reaches.
    pub protected: Vec<IpNet>,
    /// The identifiers of our tunnel packets. Other programs may use the same port with theirs.
    pub vnis: BTreeSet<u32>,
    /// The sources of tunnel packets.
    pub peers: BTreeSet<IpAddr>,
    /// The addresses of this node that members send to.
    pub own_ends: Vec<IpAddr>,
    /// The pod ranges and addresses of members that may send without a tunnel.
    pub routed: Vec<IpNet>,
    /// The pod ranges whose packets never arrive on an uplink.
    pub tunnelled: Vec<IpNet>,
}

impl Admission {
    fn new(config: &NetworkConfig, machine: &Machine) -> Self {
        Self {
            protected: [&config.cluster_cidrs[..], &config.service_cidrs].concat(),
            vnis: (config.backend == OverlayBackend::Vxlan).then_some(VNI).into_iter().collect(),
            own_ends: machine.node_ips.clone(),
            // The administrator routes these ranges, in ways that no Node shows.
            routed: if config.backend == OverlayBackend::None { config.cluster_cidrs.clone() } else { Vec::new() },
            ..Self::default()
        }
    }

    /// The members by the forwarding entries and routes of an earlier process.
    pub fn of_kernel(config: &NetworkConfig, machine: &Machine, routes: &[Route]) -> Self {
        let mut admission = Self { peers: machine.tunnel_ends.clone(), ..Self::new(config, machine) };
        let direct = routes.iter().filter(|route| machine.uplinks.iter().any(|link| link.index == route.device));
        admission.routed.extend(direct.filter_map(|route| Some([route.to, route.via?.into()])).flatten());
        admission
    }

    /// The members by their Nodes.
    pub fn of_nodes(
        config: &NetworkConfig,
        machine: &Machine,
        nodes: &BTreeMap<String, Node>,
        is_clear: &dyn Fn(&Node) -> bool,
    ) -> Self {
        let mut admission = Self::new(config, machine);
        for node in nodes.values() {
            admission.protected.extend(&node.pod_cidrs);
            let flannel = node.flannel.iter().map(|link| link.machine);
            if node.name == config.node_name {
                let ends = [false, true].into_iter().filter_map(|ipv6| node.tunnel_ip(ipv6, false));
                admission.own_ends.extend(ends.chain(flannel));
                admission.tunnelled.extend(&node.pod_cidrs);
                continue;
            }
            if node.is_pending && config.backend == OverlayBackend::Vxlan {
                admission.vnis.extend(node.flannel.iter().map(|link| link.vni));
            }
            // NAT replaces the internal address by the external one. Between private addresses, a public one can only be forged.
            let is_private_pair = |ipv6| {
                let fits = |ip: &IpAddr| ip.is_ipv6() == ipv6 && is_private(*ip);
                node.internal_ips.iter().any(fits) && machine.node_ips.iter().any(fits)
            };
            let external = node.external_ips.iter().filter(|ip| is_private(**ip) || !is_private_pair(ip.is_ipv6()));
            let addresses = node.internal_ips.iter().chain(external).copied();
            let addresses = addresses.chain(flannel.filter(|_| node.is_pending));
            let is_neighbour = || node.internal_ips.iter().any(|ip| machine.subnets().any(|net| net.contains(ip)));
            let (may_tunnel, may_route) = match config.backend {
                OverlayBackend::Vxlan if is_clear(node) => (true, is_neighbour()),
                OverlayBackend::Vxlan | OverlayBackend::WireguardNative => (false, false),
                OverlayBackend::HostGw | OverlayBackend::None => (false, true),
            };
            if may_tunnel {
                admission.peers.extend(addresses.clone().filter(|ip| !machine.node_ips.contains(ip)));
            }
            if may_route {
                admission.routed.extend(node.pod_cidrs.iter().copied().chain(addresses.map(IpNet::from)));
            } else {
                admission.tunnelled.extend(&node.pod_cidrs);
            }
        }
        // A LAN that overlaps the pod range must still reach the machine, and so must the bridge of a plug-in behind Multus.
        let is_inside = |subnet: &&IpNet| config.cluster_cidrs.iter().any(|pods| pods.contains(&subnet.trunc()));
        for subnet in machine.subnets().filter(is_inside) {
            admission.tunnelled.retain(|range| !range.contains(&subnet.addr()) && !subnet.contains(range));
        }
        admission
    }

    /// The pods are left to the plug-in, which may translate a client's packet to a pod's address before netfilter sees it.
    /// A VXLAN link of ours has no peers then.
    pub fn of_cni(config: &NetworkConfig, machine: &Machine, has_service_proxy: bool) -> Self {
        let protected = if has_service_proxy { config.service_cidrs.clone() } else { Vec::new() };
        Self { protected, routed: config.cluster_cidrs.clone(), ..Self::new(config, machine) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::migration::FlannelLink;

    fn node(name: &str, address: &str, range: &str) -> Node {
        let (internal_ips, pod_cidrs) = (vec![address.parse().unwrap()], vec![range.parse().unwrap()]);
        Node { name: name.into(), internal_ips, pod_cidrs, ..Node::default() }
    }

    fn admission(backend: OverlayBackend, subnets: &[&str]) -> Admission {
        let config = NetworkConfig { backend, ..crate::tests::config("id", "me", "/".as_ref()) };
        let networks = subnets.iter().map(|subnet| subnet.parse().unwrap()).collect();
        let machine = Machine {
            node_ips: vec!["192.168.1.1".parse().unwrap()],
            uplinks: vec![Uplink { index: 2, name: "eth0".into(), networks }],
            ..Machine::default()
        };
        let flannel = vec![FlannelLink { vni: 1, mac: [2; 6], machine: "172.16.1.5".parse().unwrap() }];
        let external_ips = vec!["172.16.1.2".parse().unwrap(), "203.0.113.2".parse().unwrap()];
        let nodes = [
            node("me", "192.168.1.1", "10.42.0.0/24"),
            node("neighbour", "192.168.1.2", "10.42.1.0/24"),
            Node { external_ips, ..node("nat", "172.16.0.2", "10.42.2.0/24") },
            node("encrypted", "198.51.100.3", "10.42.3.0/24"),
            Node { is_pending: true, flannel, ..node("k3s", "172.16.0.5", "10.42.4.0/24") },
        ];
        let nodes = nodes.into_iter().map(|node| (node.name.clone(), node)).collect();
        Admission::of_nodes(&config, &machine, &nodes, &|node| node.name != "encrypted")
    }

    #[test]
    fn private_peers_tunnel_from_their_private_addresses_and_only_neighbours_route() {
        let found = admission(OverlayBackend::Vxlan, &["192.168.1.1/24"]);
        assert_eq!(format!("{:?}", found.peers), "{172.16.0.2, 172.16.0.5, 172.16.1.2, 172.16.1.5, 192.168.1.2}");
        assert_eq!(format!("{:?}", found.routed), "[10.42.1.0/24, 192.168.1.2/32]");
        assert_eq!(format!("{:?}", found.tunnelled), "[10.42.3.0/24, 10.42.4.0/24, 10.42.0.0/24, 10.42.2.0/24]");
        assert_eq!(found.vnis, [1, VNI].into());
    }

    #[test]
    fn other_backends_have_no_peers_of_vxlan() {
        for (backend, tunnelled) in [(OverlayBackend::HostGw, 1), (OverlayBackend::WireguardNative, 5)] {
            let found = admission(backend, &["192.168.1.1/24"]);
            assert_eq!((found.peers.len(), found.vnis.len(), found.tunnelled.len()), (0, 0, tunnelled), "{backend}");
        }
    }

    #[test]
    fn a_lan_inside_the_pod_range_is_not_taken_for_forged() {
        let found = admission(OverlayBackend::Vxlan, &["192.168.1.1/24", "10.42.2.7/23", "10.0.0.1/8"]);
        assert_eq!(format!("{:?}", found.tunnelled), "[10.42.4.0/24, 10.42.0.0/24]");
    }
}
