//! Which values of the cluster-wide settings fit together.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use coracle_apimachinery::duration;
use coracle_apimachinery::load_balancer::AddressPool;
use coracle_controllers::failover::DEFAULT_SECONDS;
use coracle_host::addresses::is_global;
use ipnet::IpNet;

use super::named::{NONE, joined};
use crate::join::agreement::Agreement;

/// The cluster DNS has this address of each Service range by default.
const DNS_OFFSET: u8 = 10;
/// The remedy for an API address that is refused.
pub const CHOOSE_API_ADDRESS: &str = "choose an unused address on the servers' subnet";

/// Everything in which the settings contradict each other, one line each.
pub fn conflicts(settings: &Agreement) -> Vec<String> {
    let (pods, services) = (&settings.cluster_cidr, &settings.service_cidr);
    let mut faults = Vec::new();
    for (pods, services) in pods.iter().flat_map(|pods| services.iter().map(move |services| (pods, services))) {
        // k3s's manual long had 2001:cafe:42:1::/112 inside 2001:cafe:42::/56. Nodes get the other parts.
        let leaves_room = pods.addr().is_ipv6() && pods.prefix_len() < settings.node_cidr_mask_size_ipv6;
        if (pods.contains(services) && !leaves_room) || services.contains(pods) {
            faults.push(format!(
                "--cluster-cidr {pods} and --service-cidr {services} overlap; choose two separate ranges"
            ));
        }
    }
    if families(pods) != families(services) {
        faults.push(
            "--cluster-cidr and --service-cidr must have ranges of the same families, in the same order".to_owned(),
        );
    }
    for range in pods {
        let (family, mask) = match range {
            IpNet::V4(_) => ("ipv4", settings.node_cidr_mask_size_ipv4),
            IpNet::V6(_) => ("ipv6", settings.node_cidr_mask_size_ipv6),
        };
        if range.prefix_len() > mask {
            faults.push(format!(
                "--cluster-cidr {range} is smaller than the range of one node (--node-cidr-mask-size-{family} {mask}); give a \
                 range of at least /{mask}, or a mask size of {} or more",
                range.prefix_len()
            ));
        }
    }
    for dns in settings.cluster_dns.iter().filter(|dns| !services.iter().any(|range| range.contains(*dns))) {
        faults.push(format!("--cluster-dns {dns}: must lie in --service-cidr {}", joined(services)));
    }
    let pool = &settings.loadbalancer_pool;
    if let Err(why) = check_pool(pool, &[&pods[..], services].concat()) {
        faults.push(format!("--loadbalancer-pool {pool:?}: {why}"));
    }
    let pool: AddressPool = pool.parse().unwrap_or_default();
    for ip in &settings.api_address {
        let ranges = [("cluster-cidr", pods), ("service-cidr", services)].into_iter();
        let mut ranges = ranges.filter(|(_, ranges)| ranges.iter().any(|range| range.contains(ip)));
        let used = ranges.next().map(|(flag, ranges)| format!("--{flag} {}", joined(ranges)));
        if let Some(used) = used.or_else(|| pool.contains(*ip).then(|| format!("--loadbalancer-pool {pool}"))) {
            faults.push(format!("--api-address {ip}: lies in {used}; {CHOOSE_API_ADDRESS}"));
        }
    }
    faults
}

/// Parses `--api-address`: `none`, one address, or one of each family. IPv4 comes first, whatever the order of the flag.
///
/// # Errors
/// What would do.
pub fn api_address(text: &str) -> Result<Vec<IpAddr>, String> {
    if text == NONE {
        return Ok(Vec::new());
    }
    let parse = |text: &str| match text.trim().parse::<IpAddr>().map(|ip| ip.to_canonical()) {
        Err(_) => Err("expected an IP address without a port or prefix length, such as \"192.0.2.10\"".to_owned()),
        Ok(ip) if !is_global(ip) || matches!(ip, IpAddr::V4(ip) if ip.is_broadcast() || ip.octets()[0] == 0) => {
            Err(format!(
                "{ip} is a loopback, link-local, multicast, broadcast or unspecified address; {CHOOSE_API_ADDRESS}"
            ))
        }
        Ok(ip) => Ok(ip),
    };
    let mut addresses = text.split(',').map(parse).collect::<Result<Vec<_>, _>>()?;
    addresses.sort();
    match addresses[..] {
        [_] | [IpAddr::V4(_), IpAddr::V6(_)] => Ok(addresses),
        _ => Err("expected at most one IPv4 and one IPv6 address".to_owned()),
    }
}

/// Parses `--failover-after`: `default`, `never` or a duration.
///
/// # Errors
/// What would do.
pub fn failover_after(text: &str) -> Result<Option<u32>, String> {
    let seconds = duration::parse_unsigned(text).and_then(|time| u32::try_from(time.as_secs()).ok());
    match (text, seconds) {
        ("default", _) => Ok(None),
        ("never", _) => Ok(Some(0)),
        (_, Some(seconds @ DEFAULT_SECONDS..)) => Ok(Some(seconds)),
        _ => Err(format!("expected a duration of \"{DEFAULT_SECONDS}s\" or more, \"never\" or \"default\"")),
    }
}

/// For each range, whether it is one of IPv4.
pub(super) fn families(ranges: &[IpNet]) -> Vec<bool> {
    ranges.iter().map(|range| range.addr().is_ipv4()).collect()
}

/// Addresses outside of the cluster's own `ranges`, in families that the cluster has.
fn check_pool(text: &str, ranges: &[IpNet]) -> Result<(), String> {
    let pool: AddressPool = text.parse()?;
    if let Some(range) = ranges.iter().find(|range| pool.overlaps(range)) {
        return Err(format!(
            "overlaps {range}, which is used for pods or Services; choose unused addresses in the nodes' network"
        ));
    }
    for (ipv6, family) in [(false, "IPv4"), (true, "IPv6")] {
        if pool.has_family(ipv6) && !ranges.iter().any(|range| range.addr().is_ipv6() == ipv6) {
            return Err(format!("has {family} addresses, but --cluster-cidr and --service-cidr have none"));
        }
    }
    Ok(())
}

/// The addresses of the cluster DNS when none is named.
pub(super) fn default_dns(ranges: &[IpNet]) -> Vec<IpAddr> {
    let address = |range: &IpNet| match range.network() {
        IpAddr::V4(ip) => IpAddr::from(Ipv4Addr::from_bits(ip.to_bits() | u32::from(DNS_OFFSET))),
        IpAddr::V6(ip) => IpAddr::from(Ipv6Addr::from_bits(ip.to_bits() | u128::from(DNS_OFFSET))),
    };
    ranges.iter().map(address).collect()
}

/// Parses `FROM-TO`, `FROM+COUNT` or one port.
///
/// # Errors
/// What would do.
pub fn port_range(text: &str) -> Result<RangeInclusive<u16>, String> {
    let parse = |text: &str| text.trim().parse::<u16>().ok();
    let range = match (text.split_once('-'), text.split_once('+')) {
        (Some((from, to)), _) => parse(from).zip(parse(to)),
        (_, Some((from, more))) => parse(from).and_then(|from| Some((from, from.checked_add(parse(more)?)?))),
        _ => parse(text).map(|port| (port, port)),
    };
    // Port 0 is never allocated.
    match range.map(|(from, to)| (from.max(1), to)) {
        Some((from, to)) if from <= to => Ok(from..=to),
        _ => Err("expected two ports such as \"30000-32767\"".to_owned()),
    }
}
