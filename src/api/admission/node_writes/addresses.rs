//! The addresses that a node reports. Its own become those of load balancers, which every node redirects; those of its pods become
//! endpoints, and identities in network policies.

use std::collections::HashSet;
use std::net::IpAddr;

use coracle_apimachinery::address::{parse_ip, parse_range};
use coracle_apimachinery::json::{from_slice, items};
use coracle_apimachinery::load_balancer::AddressPool;
use coracle_apimachinery::status::Status;
use coracle_storage::objects::required;
use coracle_storage::scan;
use ipnet::IpNet;
use serde_json::Value;

use super::{Checked, Write};

/// Every node keeps rules for each address of each other node.
const ADDRESSES_MAX: usize = 64;
/// Unspecified, loopback, multicast, and the metadata services of clouds. Other link-local addresses can be a machine's.
const SPECIAL: [&str; 7] =
    ["0.0.0.0/32", "127.0.0.0/8", "224.0.0.0/4", "169.254.168.0/22", "::/127", "ff00::/8", "fd00:ec2::/64"];

type SourceCheck = Box<dyn Fn(&str, IpAddr) -> bool + Send + Sync>;

/// The settings that reported addresses are compared with.
#[derive(Default)]
pub struct NodeNetwork {
    /// The node in this process.
    pub own_node: Option<String>,
    /// A range that contains this server's address may contain other machines too.
    pub own_address: Option<IpAddr>,
    /// `--cluster-cidr`; empty if CNI plug-ins choose the addresses of pods.
    pub pods: Vec<IpNet>,
    /// `--service-cidr`.
    pub services: Vec<IpNet>,
    /// `--loadbalancer-pool`.
    pub pool: AddressPool,
    /// Whether a node connects to this server from an address.
    pub connects_from: Option<SourceCheck>,
}

impl Write<'_> {
    pub(super) fn node_addresses(&self, network: &NodeNetwork) -> Checked {
        let of = |node: &Value| parsed(&node["status"]["addresses"], "address");
        let (new, old) = (of(self.new), of(self.old));
        if new.len() > ADDRESSES_MAX.max(old.len()) {
            return self.refuse(format_args!("report {} status.addresses; the limit is {ADDRESSES_MAX}", new.len()));
        }
        new.difference(&old).try_for_each(|ip| self.unreserved(network, "status.addresses", *ip))
    }

    pub(super) fn pod_addresses(&self, network: &NodeNetwork) -> Checked {
        let (new, old) = (pod_ips(self.new), pod_ips(self.old));
        if new.is_subset(&old) {
            return Ok(());
        }
        if new.len() > ADDRESSES_MAX {
            return self.refuse(format_args!("report {} status.podIPs; a pod has one of each family", new.len()));
        }
        if network.pods.is_empty() || self.old["spec"]["hostNetwork"] == true {
            let own = parsed(&self.own_field(&["status", "addresses"])?, "address");
            let mut unknown = new.difference(&old).filter(|ip| !own.contains(*ip));
            return unknown.try_for_each(|ip| self.unreserved(network, "status.podIPs", *ip));
        }
        let assigned = self.own_field(&["spec", "podCIDRs"])?;
        match new.difference(&old).find(|ip| !ranges(&assigned).any(|range| range.contains(*ip))) {
            Some(ip) => self.refuse(format_args!("report {ip} in status.podIPs: its spec.podCIDRs are {assigned}")),
            None => Ok(()),
        }
    }

    fn unreserved(&self, network: &NodeNetwork, field: &str, ip: IpAddr) -> Checked {
        let mut added = Vec::new();
        let cidrs = self.world.authorizer.objects().scan("networking.k8s.io", "servicecidrs", "");
        required(cidrs.each(|one: Value| added.extend(ranges(&one["spec"]["cidrs"]))))?;
        let special = SPECIAL.into_iter().filter_map(parse_range);
        let mut reserved = network.pods.iter().chain(&network.services).copied().chain(added).chain(special);
        let has_machines = |range: &IpNet| network.own_address.is_some_and(|own| range.contains(&own));
        if let Some(range) = reserved.find(|range| range.contains(&ip) && !has_machines(range)) {
            return self.refuse(format_args!("report {ip} in {field}: {range} is reserved; use an address outside it"));
        }
        // A machine that got the address by DHCP receives its traffic anyway; the conflict ends when the Service moves.
        let has_it = || network.connects_from.as_ref().is_some_and(|check| check(self.node, ip));
        if network.pool.contains(ip) && !has_it() && self.is_load_balancer(ip)? {
            return self.refuse(format_args!(
                "report {ip} in {field}: a Service has it; use an address outside --loadbalancer-pool"
            ));
        }
        Ok(())
    }

    fn is_load_balancer(&self, ip: IpAddr) -> Result<bool, Status> {
        let services = self.world.authorizer.objects().scan("", "services", "");
        let has_it = |json: &[u8]| parsed(&field(json, &["status", "loadBalancer", "ingress"]), "ip").contains(&ip);
        Ok(required(services.find(|service| Ok(has_it(service.json).then_some(()))))?.is_some())
    }

    /// A field of the writer's Node. Every start of a pod needs one, so the rest is not decoded.
    fn own_field(&self, path: &[&str]) -> Result<Value, Status> {
        let row = self.world.authorizer.objects().row("", "nodes", "", self.node).map_err(Status::internal)?;
        Ok(row.map_or(Value::Null, |row| field(&row.value, path)))
    }
}

fn field(json: &[u8], path: &[&str]) -> Value {
    scan::find(json, path).and_then(|found| from_slice(found).ok()).unwrap_or_default()
}

fn address(text: &Value) -> Option<IpAddr> {
    Some(parse_ip(text.as_str()?)?.to_canonical())
}

fn parsed(list: &Value, key: &str) -> HashSet<IpAddr> {
    items(list).filter_map(|one| address(&one[key])).collect()
}

/// A pod that has ended holds no address, so its last status is never refused.
fn pod_ips(pod: &Value) -> HashSet<IpAddr> {
    if matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed")) {
        return HashSet::new();
    }
    let mut all = parsed(&pod["status"]["podIPs"], "ip");
    all.extend(address(&pod["status"]["podIP"]));
    all
}

fn ranges(list: &Value) -> impl Iterator<Item = IpNet> {
    items(list).filter_map(|range| parse_range(range.as_str()?))
}
