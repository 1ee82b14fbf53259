//! Flags of the settings that the whole cluster shares. None has a default here: what a server does not name comes from the store.

use std::net::IpAddr;

use clap::Args;
use coracle_apimachinery::address::parse_range;
use coracle_apimachinery::load_balancer::AddressPool;
use coracle_common::overlay::OverlayBackend;
use coracle_network::announce::placement;
use coracle_network::overlay::wireguard;
use coracle_server::cluster_settings::named::{NONE, Named, Setting};
use coracle_server::cluster_settings::values::{CHOOSE_API_ADDRESS, api_address, failover_after, port_range};
use coracle_server::join::agreement::{Agreement, CLUSTER_COMPONENTS, INGRESS};
use ipnet::IpNet;

use super::node::{MACHINE_COMPONENTS, TRAEFIK};
use super::settings::{Faults, domain_name};

/// The longest prefixes of a node's pod range that leave an address for a pod, of IPv4 and IPv6.
const LONGEST_NODE_PREFIX: (u8, u8) = (30, 126);
/// The longest prefixes of a Service range that include the default address of the cluster DNS.
const LONGEST_SERVICE_PREFIX: (u8, u8) = (28, 124);

/// The cluster-wide settings.
#[derive(Debug, Args)]
#[command(next_help_heading = "Network")]
pub struct ClusterArgs {
    /// Address range of pods (default: the cluster's value, initially 10.42.0.0/16).
    ///
    /// For dual stack, give one range per family, such as "10.42.0.0/16,fd42::/56".
    #[arg(long, env = "CORACLE_CLUSTER_CIDR", value_name = "CIDR")]
    pub cluster_cidr: Option<String>,
    /// Prefix length of a new node's pod range; values up to 32 apply to IPv4, larger ones to IPv6. Existing nodes keep
    /// their ranges
    #[arg(long, env = "CORACLE_NODE_CIDR_MASK_SIZE", value_name = "BITS")]
    pub node_cidr_mask_size: Option<u8>,
    /// Prefix length of a new node's IPv4 pod range (default: the cluster's value, initially 24)
    #[arg(long, env = "CORACLE_NODE_CIDR_MASK_SIZE_IPV4", value_name = "BITS")]
    pub node_cidr_mask_size_ipv4: Option<u8>,
    /// Prefix length of a new node's IPv6 pod range (default: the cluster's value, initially 64)
    #[arg(long, env = "CORACLE_NODE_CIDR_MASK_SIZE_IPV6", value_name = "BITS")]
    pub node_cidr_mask_size_ipv6: Option<u8>,
    /// Address range of Services (default: the cluster's value, initially 10.43.0.0/16).
    ///
    /// For dual stack, give one range per family, such as "10.43.0.0/16,fd43::/112".
    #[arg(long, env = "CORACLE_SERVICE_CIDR", value_name = "CIDR")]
    pub service_cidr: Option<String>,
    /// Port range of NodePort Services (default: the cluster's value, initially 30000-32767)
    #[arg(long, env = "CORACLE_SERVICE_NODE_PORT_RANGE", value_name = "FROM-TO")]
    pub service_node_port_range: Option<String>,
    /// Addresses of the cluster DNS (default: the cluster's value, initially the tenth address of each Service range)
    #[arg(long, env = "CORACLE_CLUSTER_DNS", value_delimiter = ',', value_name = "IP")]
    pub cluster_dns: Vec<IpAddr>,
    /// Address pool for LoadBalancer Services, such as "192.0.2.100-192.0.2.120,2001:db8::/120"; one ready node
    /// announces each address by ARP or NDP. With `none`, these Services use node addresses (default: the cluster's
    /// value, initially none)
    #[arg(long, env = "CORACLE_LOADBALANCER_POOL", value_delimiter = ',', value_name = "RANGE")]
    pub loadbalancer_pool: Vec<String>,
    /// Unused address on the servers' subnet at which clients and joining machines reach the API; one healthy server
    /// announces it by ARP or NDP. Give one address, one per family, or `none` (default: the cluster's value, initially
    /// none)
    #[arg(long, env = "CORACLE_API_ADDRESS", value_delimiter = ',', value_name = "IP")]
    pub api_address: Vec<String>,
    /// Backend for pod traffic between nodes: vxlan, wireguard-native (encrypted), host-gw (all nodes on one L2 segment)
    /// or none (default: the cluster's value, initially vxlan)
    #[arg(long, env = "CORACLE_FLANNEL_BACKEND", value_name = "BACKEND")]
    pub flannel_backend: Option<String>,
    /// DNS domain of the cluster (default: the cluster's value, initially cluster.local)
    #[arg(long, env = "CORACLE_CLUSTER_DOMAIN", value_name = "DOMAIN")]
    pub cluster_domain: Option<String>,
    /// Time after which pods without state are replaced if no node reaches their machine: 15s or more, `never` or
    /// `default` (default: the cluster's value, initially 15s; off without the switch `failover`)
    #[arg(long, env = "CORACLE_FAILOVER_AFTER", value_name = "TIME", help_heading = "Controllers")]
    pub failover_after: Option<String>,
}

impl ClusterArgs {
    /// The values that are named and well-formed; the others are noted. `disable` is the list of `--disable`.
    pub(super) fn check(&self, disable: &[String], faults: &mut Faults) -> Named {
        let mut named = Named::default();
        let pods = parse(Setting::ClusterCidr, &self.cluster_cidr, faults, |text| cidrs(text, LONGEST_NODE_PREFIX));
        named.set(Setting::ClusterCidr, pods, |all| &mut all.cluster_cidr);
        let services =
            parse(Setting::ServiceCidr, &self.service_cidr, faults, |text| cidrs(text, LONGEST_SERVICE_PREFIX));
        named.set(Setting::ServiceCidr, services, |all| &mut all.service_cidr);
        let backend = parse(Setting::Backend, &self.flannel_backend, faults, str::parse::<OverlayBackend>);
        named.set(Setting::Backend, backend, |all| &mut all.flannel_backend);
        let ports = parse(Setting::NodePorts, &self.service_node_port_range, faults, port_range);
        let ports = ports.map(|ports| format!("{}-{}", ports.start(), ports.end()));
        named.set(Setting::NodePorts, ports, |all| &mut all.service_node_port_range);
        let pool = (!self.loadbalancer_pool.is_empty()).then(|| self.loadbalancer_pool.join(","));
        let pool =
            parse(Setting::Pool, &pool, faults, |text| if text == NONE { "" } else { text }.parse::<AddressPool>());
        named.set(Setting::Pool, pool.map(|pool| pool.to_string()), |all| &mut all.loadbalancer_pool);
        let api = (!self.api_address.is_empty()).then(|| self.api_address.join(","));
        named.set(Setting::ApiAddress, parse(Setting::ApiAddress, &api, faults, api_address), |all| {
            &mut all.api_address
        });
        let dns = (!self.cluster_dns.is_empty()).then(|| self.cluster_dns.clone());
        named.set(Setting::Dns, dns, |all| &mut all.cluster_dns);
        let domain = self.cluster_domain.as_ref().map(|domain| domain.trim_end_matches('.').to_owned());
        let domain = parse(Setting::Domain, &domain, faults, |text| domain_name(text).map(|()| text.to_owned()));
        named.set(Setting::Domain, domain, |all| &mut all.cluster_domain);
        let failover = parse(Setting::FailoverAfter, &self.failover_after, faults, failover_after);
        named.set(Setting::FailoverAfter, failover, |all| &mut all.failover_after);
        let (ipv4, ipv6) = self.mask_sizes(faults);
        named.set(Setting::MaskIpv4, ipv4, |all| &mut all.node_cidr_mask_size_ipv4);
        named.set(Setting::MaskIpv6, ipv6, |all| &mut all.node_cidr_mask_size_ipv6);
        // A list of this machine's components alone turns none of the cluster's on again.
        let is_for_cluster = disable.iter().any(|name| !MACHINE_COMPONENTS.contains(&name.as_str()));
        let off = disable.iter().map(|name| if name == TRAEFIK { INGRESS } else { name.as_str() });
        let off = off.filter(|name| CLUSTER_COMPONENTS.contains(name)).map(str::to_owned);
        named.set(Setting::Disable, is_for_cluster.then(|| off.collect()), |all| &mut all.disable);
        named
    }

    /// Of IPv4 and IPv6. As upstream, 0 is no value.
    fn mask_sizes(&self, faults: &mut Faults) -> (Option<u8>, Option<u8>) {
        let [either, ipv4, ipv6] =
            [self.node_cidr_mask_size, self.node_cidr_mask_size_ipv4, self.node_cidr_mask_size_ipv6]
                .map(|size| size.filter(|size| *size != 0));
        let mut choose = |family: &str, own: Option<u8>, either: Option<u8>, longest: u8| {
            let (flag, size) = match (own, either) {
                (Some(own), _) => (format!("node-cidr-mask-size-{family}"), own),
                (None, either) => ("node-cidr-mask-size".to_owned(), either?),
            };
            let checked = match either {
                Some(other) if other != size => {
                    Err(format!("contradicts --node-cidr-mask-size {other}; specify only one"))
                }
                _ if size > longest => Err(format!("leaves no address for a pod; expected at most {longest}")),
                _ => Ok(size),
            };
            faults.check(&flag, &size.to_string(), checked)
        };
        (
            choose("ipv4", ipv4, either.filter(|size| *size <= 32), LONGEST_NODE_PREFIX.0),
            choose("ipv6", ipv6, either.filter(|size| *size > 32), LONGEST_NODE_PREFIX.1),
        )
    }
}

/// Notes API addresses that this machine rules out. `stored` are the cluster's settings if this server has a copy, and `own` the
/// addresses that its flags give it.
pub(super) fn check_api_address(named: &Named, stored: Option<&Agreement>, own: &[IpAddr], faults: &mut Faults) {
    let stored = stored.map_or(&[][..], |stored| &stored.api_address);
    let addresses = if named.has(Setting::ApiAddress) { &named.values.api_address[..] } else { stored };
    for ip in addresses {
        // An accepted address that appears on a link later is reported by `coracle status`, and does not prevent a start.
        let obstacle = if stored.contains(ip) { None } else { placement::check_free(*ip).err() };
        let is_own =
            || own.contains(ip).then(|| "it is also --node-ip, --advertise-address or --bind-address".to_owned());
        if let Some(why) = obstacle.map(|obstacle| obstacle.to_string()).or_else(is_own) {
            faults.0.push(format!("--api-address {ip}: {why}; {CHOOSE_API_ADDRESS}"));
        }
    }
}

fn parse<T, E: std::fmt::Display>(
    setting: Setting,
    text: &Option<String>,
    faults: &mut Faults,
    parser: impl FnOnce(&str) -> Result<T, E>,
) -> Option<T> {
    let text = text.as_deref()?;
    faults.check(setting.flag(), text, parser(text))
}

/// One range, or one of each family with the primary one first; a prefix may be as long as given for its family.
fn cidrs(text: &str, (longest_v4, longest_v6): (u8, u8)) -> Result<Vec<IpNet>, String> {
    let parse = |text: &str| -> Result<IpNet, String> {
        let expected = "expected a range such as \"10.42.0.0/16\", or one of each family, \"10.42.0.0/16,fd42::/56\"";
        let net = parse_range(text.trim()).ok_or_else(|| expected.to_owned())?;
        let longest = if net.addr().is_ipv4() { longest_v4 } else { longest_v6 };
        if net.prefix_len() > longest {
            return Err(format!("{net} is too small; use a range of at least /{longest}"));
        }
        Ok(net.trunc())
    };
    let nets = text.split(',').map(parse).collect::<Result<Vec<_>, _>>()?;
    match nets.as_slice() {
        [_] => Ok(nets),
        [first, second] if first.addr().is_ipv4() != second.addr().is_ipv4() => Ok(nets),
        _ => Err("expected at most one IPv4 and one IPv6 range".to_owned()),
    }
}

/// Notes a backend that the node of this server could not run, before the cluster stores it. A cluster that has it already must keep
/// its server, so there the node is NotReady instead.
pub(super) fn check_backend(named: &Named, stored: Option<&Agreement>, faults: &mut Faults) {
    let is_wireguard = |settings: &Agreement| settings.flannel_backend == OverlayBackend::WireguardNative;
    if named.has(Setting::Backend) && is_wireguard(&named.values) && !stored.is_some_and(is_wireguard) {
        faults.check(Setting::Backend.flag(), OverlayBackend::WireguardNative.name(), wireguard::check_kernel());
    }
}
