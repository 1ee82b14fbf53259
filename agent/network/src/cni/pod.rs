//! From a pod to the capability arguments that containerd passes, and from a result to the pod's addresses. Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;

use coracle_apimachinery::ordering::Order;
use ipnet::IpNet;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::CniError;
use super::exec::CallError;
use crate::bandwidth::Bandwidth;
use crate::names::POD_LINK;
use crate::{HostPort, Protocol};

/// The capability of plug-ins that forward host ports.
pub const PORT_MAPPINGS: &str = "portMappings";

/// What only CNI plug-ins need to know of a pod.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sandbox {
    /// Identifies the sandbox by its first 32 characters: letters, digits and hyphens.
    pub id: String,
    /// `metadata.annotations` of the pod.
    pub annotations: BTreeMap<String, String>,
    /// The pod's cgroup, below the root.
    pub cgroup: String,
    /// Name servers of the pod's `resolv.conf`.
    pub dns_servers: Vec<String>,
    /// Its search domains.
    pub dns_searches: Vec<String>,
    /// Its options.
    pub dns_options: Vec<String>,
}

/// The capability arguments by name.
pub fn capabilities(host_ports: &[HostPort], sandbox: &Sandbox) -> Result<Map<String, Value>, CniError> {
    let Sandbox { annotations, cgroup, dns_servers, dns_searches, dns_options, .. } = sandbox;
    let mut all = Map::new();
    all.insert("io.kubernetes.cri.pod-annotations".into(), json!(annotations));
    all.insert("dns".into(), json!({"servers": dns_servers, "searches": dns_searches, "options": dns_options}));
    all.insert("cgroupPath".into(), format!("/{cgroup}").into());
    let ports = host_ports.iter().map(|port| {
        let protocol = match port.protocol {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
            Protocol::Sctp => "sctp",
        };
        let ip = port.host_ip.map(|ip| ip.to_string()).unwrap_or_default();
        json!({"hostPort": port.host_port, "containerPort": port.container_port, "protocol": protocol, "hostIP": ip})
    });
    if !host_ports.is_empty() {
        all.insert(PORT_MAPPINGS.into(), ports.collect());
    }
    let mut bandwidth = Map::new();
    let Bandwidth { ingress, egress } = Bandwidth::of(annotations)?;
    for (direction, rate) in [("ingress", ingress), ("egress", egress)] {
        let Some(rate) = rate else { continue };
        bandwidth.insert(format!("{direction}Rate"), rate.into());
        // Plug-ins require a burst, for which Kubernetes has no setting. This is containerd's.
        bandwidth.insert(format!("{direction}Burst"), u32::MAX.into());
    }
    if !bandwidth.is_empty() {
        all.insert("bandwidth".into(), bandwidth.into());
    }
    Ok(all)
}

#[derive(Deserialize)]
struct AddResult {
    interfaces: Option<Vec<Interface>>,
    ips: Option<Vec<Address>>,
    /// Before version 0.3.0.
    ip4: Option<Address>,
    ip6: Option<Address>,
}

#[derive(Deserialize)]
struct Interface {
    #[serde(default)]
    name: String,
    #[serde(default)]
    sandbox: String,
}

#[derive(Deserialize)]
struct Address {
    #[serde(alias = "ip")]
    address: String,
    interface: Option<i64>,
}

/// The first address of each family on the pod's `eth0`, the cluster's primary family first.
pub fn addresses(result: &Value, is_ipv6_primary: bool) -> Result<Vec<IpAddr>, CallError> {
    let result =
        AddResult::deserialize(result).map_err(|error| CallError::Invalid(format!("{:.200}", error.to_string())))?;
    let interfaces = result.interfaces.unwrap_or_default();
    let mut ips = Vec::new();
    for Address { address, interface } in result.ips.into_iter().flatten().chain(result.ip4).chain(result.ip6) {
        let interface = interface.and_then(|index| interfaces.get(usize::try_from(index).ok()?));
        // Some plug-ins list only the node's end of the link, and refer to that.
        if interface.is_some_and(|found| found.name != POD_LINK && !found.sandbox.is_empty()) {
            continue;
        }
        let ip = address.parse::<IpNet>().ok().map(|network| network.addr());
        let ip = ip.filter(|ip| !(ip.is_unspecified() || ip.is_loopback() || ip.is_multicast()));
        let invalid = || {
            CallError::Invalid(format!(
                "ips[].address is \"{address:.64}\"; expected a unicast address with a prefix length"
            ))
        };
        ips.push(ip.ok_or_else(invalid)?);
    }
    ips.order_by_key(|ip| ip.is_ipv6() != is_ipv6_primary);
    ips.dedup_by_key(|ip| ip.is_ipv6());
    if ips.is_empty() { Err(CallError::Invalid(format!("it has no address for {POD_LINK}"))) } else { Ok(ips) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_has_one_address_of_each_family_from_its_first_interface() {
        let result = json!({
            "interfaces": [{"name": "net1", "sandbox": "/n"}, {"name": "eth0", "sandbox": "/n"}],
            "ips": [
                {"address": "192.0.2.9/24", "interface": 0}, {"address": "fd42::2/64", "interface": 1},
                {"address": "10.42.0.2/24", "version": "4"}, {"address": "10.42.0.3/24", "interface": -1},
            ],
        });
        assert_eq!(format!("{:?}", addresses(&result, false).unwrap()), "[10.42.0.2, fd42::2]");
        assert_eq!(format!("{:?}", addresses(&result, true).unwrap()), "[fd42::2, 10.42.0.2]");
        let old = json!({"cniVersion": "0.2.0", "ip4": {"ip": "10.42.0.2/24"}, "ip6": {"ip": "fd42::2/64"}});
        assert_eq!(format!("{:?}", addresses(&old, false).unwrap()), "[10.42.0.2, fd42::2]");
        for bad in [
            json!({}),
            json!({"ips": 1}),
            json!({"ips": [{"address": "x"}]}),
            json!({"ips": [{"address": "127.0.0.1/8"}]}),
        ] {
            assert!(matches!(addresses(&bad, false), Err(CallError::Invalid(_))), "{bad}");
        }
    }

    #[test]
    fn bandwidth_annotations_become_rates_within_the_kubelets_bounds() {
        let bandwidth = |value: &str| {
            let annotations = [("kubernetes.io/egress-bandwidth".to_owned(), value.to_owned())].into();
            let sandbox = Sandbox { annotations, ..Sandbox::default() };
            capabilities(&[], &sandbox).map(|all| all["bandwidth"].clone()).map_err(|error| error.to_string())
        };
        assert_eq!(bandwidth("10M").unwrap(), json!({"egressRate": 10_000_000, "egressBurst": u32::MAX}));
        for bad in ["fast", "999", "2P"] {
            assert!(bandwidth(bad).unwrap_err().contains(&format!("egress-bandwidth is {bad:?}")));
        }
    }
}
