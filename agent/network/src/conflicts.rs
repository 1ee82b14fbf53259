//! What other programs and networks of the machine have in common with the cluster's network.

use std::path::Path;

use coracle_common::findings::Finding;
use coracle_common::overlay::OverlayBackend;
use ipnet::IpNet;

use super::firewall::legacy;
use super::netlink::route::Link;
use super::netlink::{NetlinkError, Socket};
use super::nft::Family;
use super::{NetworkError, names};

/// A network of the machine within a range of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Overlap {
    /// The address or route, and its link.
    found: String,
    flag: &'static str,
    range: IpNet,
}

impl Overlap {
    fn cause(&self) -> String {
        format!("this machine's {} overlaps {} {}", self.found, self.flag, self.range)
    }

    fn remedy(&self) -> String {
        format!(
            "create the cluster with a {} that no network of its machines uses, or renumber that network",
            self.flag
        )
    }

    pub(super) fn finding(&self) -> Finding {
        Finding::new(
            format!("{}: traffic for those hosts and for the cluster can be misrouted", self.cause()),
            self.remedy(),
        )
    }
}

impl std::fmt::Display for Overlap {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.cause(), self.remedy())
    }
}

/// Refuses a node whose network was never set up if the machine uses the cluster's ranges or lacks its backend. For others it is a finding.
///
/// # Errors
/// [`NetworkError::Overlap`], [`NetworkError::NoWireguard`], or the kernel cannot be read.
pub fn check_new_node(
    agent_dir: &Path,
    pods: &[IpNet],
    services: &[IpNet],
    backend: OverlayBackend,
) -> Result<(), NetworkError> {
    if agent_dir.join("ipam").exists() {
        return Ok(());
    }
    if backend == OverlayBackend::WireguardNative {
        super::overlay::wireguard::check_kernel()?;
    }
    overlap(pods, services, backend)?.map_or(Ok(()), |found| Err(NetworkError::Overlap(found)))
}

/// The first overlap in the namespace of the calling thread.
pub(crate) fn overlap(
    pods: &[IpNet],
    services: &[IpNet],
    backend: OverlayBackend,
) -> Result<Option<Overlap>, NetlinkError> {
    let mut socket = Socket::route()?;
    let (links, networks) = (socket.links()?, socket.networks()?);
    let foreign = |device: u32| links.iter().find(|link| link.index == device && link.is_up && !is_ours(link));
    let foreign = |device: u32| foreign(device).filter(|link| backend != OverlayBackend::None || !is_of_cni(link));
    let pods = pods.iter().map(|range| ("--cluster-cidr", *range, backend != OverlayBackend::None));
    for (flag, range, owns_routes) in pods.chain(services.iter().map(|range| ("--service-cidr", *range, true))) {
        let address =
            networks.iter().filter(|(_, network)| range.contains(&network.addr())).find_map(|(on, network)| {
                // The cluster DNS address is a single one on the loopback link.
                let link =
                    foreign(*on).filter(|link| link.name != "lo" || network.prefix_len() < network.max_prefix_len());
                Some(format!("address {network} on {}", link?.name))
            });
        // Without a backend the administrator makes the routes to other nodes' pods.
        let routes = if owns_routes { socket.foreign_routes(|route| route.touches(range))? } else { Vec::new() };
        let route = routes.iter().find_map(|route| {
            let link = foreign(route.device).filter(|link| link.name != "lo")?;
            let via = route.via.map(|via| format!(" via {via}")).unwrap_or_default();
            Some(format!("route to {}{via} on {}", route.to, link.name))
        });
        if let Some(found) = address.or(route) {
            return Ok(Some(Overlap { found, flag, range }));
        }
    }
    Ok(None)
}

/// The name counts too: a link gets its alias after it is made.
fn is_ours(link: &Link) -> bool {
    names::is_ours(&link.alias) || ["co4-", "co6-", "cow-", "cor-"].iter().any(|prefix| link.name.starts_with(prefix))
}

/// The links of well-known CNI plug-ins, which exist before their configuration does and outlive an uninstallation.
fn is_of_cni(link: &Link) -> bool {
    ["cni", "flannel", "cilium_", "tunl0", "vxlan.calico", "kube-"].iter().any(|prefix| link.name.starts_with(prefix))
}

/// The node's end of a pod's link has no IPv4 address unless a network manager has taken it for an uplink.
pub(crate) fn managed_link() -> Result<Option<Finding>, NetlinkError> {
    let mut socket = Socket::route()?;
    let (links, addresses) = (socket.links()?, socket.addresses()?);
    let mut of_pods = links.iter().filter(|link| is_ours(link) && link.name.starts_with(names::LINK_PREFIX));
    Ok(of_pods.find_map(|link| {
        let (_, ip) = addresses.iter().find(|(on, ip)| *on == link.index && ip.is_ipv4())?;
        Some(Finding::new(
            format!("a network manager has assigned the address {ip} to {}, the link of a pod, and may route through it", link.name),
            "exclude the links cv* and co[46qrstw]-* from it and restart it. dhcpcd: `denyinterfaces cv* co?-*` in /etc/dhcpcd.conf; \
             NetworkManager: `unmanaged-devices=interface-name:cv*;interface-name:co?-*` under [keyfile]; systemd-networkd: a \
             .network file with `Name=cv* co?-*` and `Unmanaged=yes`",
        ))
    }))
}

/// Why something else in the namespace of the calling thread may rely on forwarding. Called once the instance's own links and tables
/// are gone. A program that found forwarding on leaves no other trace of needing it.
pub(crate) fn forwarding_user() -> Result<Option<String>, NetlinkError> {
    let mut socket = Socket::route()?;
    let forwards = |(name, kind): &(String, String)| {
        ["bridge", "openvswitch", "tun", "wireguard", "vxlan"].contains(&kind.as_str()) || name.starts_with("veth")
    };
    let link = socket.link_kinds()?.into_iter().find(forwards).map(|(name, _)| name);
    if let Some(name) = link.or(socket.links()?.into_iter().find(is_ours).map(|link| link.name)) {
        return Ok(Some(format!("the link {name}")));
    }
    // A kernel without nftables has no chains.
    if let Ok(mut socket) = Socket::netfilter() {
        for chain in socket.chains().unwrap_or_default() {
            let is_known = ["DOCKER", "LIBVIRT", "NETAVARK"].iter().any(|name| chain.name.starts_with(name));
            if is_known || chain.is_nat && socket.any_rule(chain.family, &chain.table, Some(&chain.name), |_| true)? {
                return Ok(Some(format!("the chain {} of the table {}", chain.name, chain.table)));
            }
        }
    }
    Ok(legacy::is_in_use(Family::Ip, "nat").then(|| "the table nat of iptables-legacy".to_owned()))
}
