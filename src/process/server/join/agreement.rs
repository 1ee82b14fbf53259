//! Settings that all servers of a cluster share: any of them may lead, and what it does must not depend on which.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use coracle_common::join::protocol::ranges;
use coracle_common::overlay::OverlayBackend;
use coracle_controllers::NodeMaskSizes;
use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};

use crate::Settings;
use crate::cluster_settings::values::port_range;

/// The components that `--disable` turns off for the whole cluster; the others are turned off per machine.
pub const CLUSTER_COMPONENTS: [&str; 4] = [COREDNS, INGRESS, LOCAL_STORAGE, SERVICELB];
const COREDNS: &str = "coredns";
/// The built-in ingress controller.
pub const INGRESS: &str = "ingress";
const LOCAL_STORAGE: &str = "local-storage";
const SERVICELB: &str = "servicelb";

/// The cluster-wide settings, as they are stored and sent to servers that join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Agreement {
    /// Address ranges of pods.
    #[serde(with = "ranges")]
    pub cluster_cidr: Vec<IpNet>,
    /// Address ranges of Services.
    #[serde(with = "ranges")]
    pub service_cidr: Vec<IpNet>,
    /// How pods of different nodes reach each other.
    pub flannel_backend: OverlayBackend,
    /// Nodes reach each other at their external addresses.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub flannel_external_ip: bool,
    /// Ports of NodePort Services.
    pub service_node_port_range: String,
    /// Addresses for Services of type LoadBalancer.
    pub loadbalancer_pool: String,
    /// Addresses of the cluster DNS.
    pub cluster_dns: Vec<IpAddr>,
    /// DNS domain.
    pub cluster_domain: String,
    /// Prefix length of a new node's IPv4 pod range.
    pub node_cidr_mask_size_ipv4: u8,
    /// Prefix length of a new node's IPv6 pod range.
    pub node_cidr_mask_size_ipv6: u8,
    /// Those of [`CLUSTER_COMPONENTS`] that are off.
    #[serde(flatten, with = "stored_components")]
    pub disable: BTreeSet<String>,
    /// Addresses of the API that move between the servers, IPv4 first. Left out when empty, so that earlier versions write the same record.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub api_address: Vec<IpAddr>,
    /// In seconds; 0 for `never`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failover_after: Option<u32>,
}

/// A server of cluster version 2 restarts without end if `disable` has a name that it does not know, but ignores an unknown member.
mod stored_components {
    use serde::{Deserializer, Serializer};

    use super::{BTreeSet, COREDNS, Deserialize, LOCAL_STORAGE, SERVICELB, Serialize};

    #[derive(Default, Serialize, Deserialize)]
    #[serde(rename_all = "camelCase", default)]
    struct Stored {
        disable: BTreeSet<String>,
        #[serde(skip_serializing_if = "BTreeSet::is_empty")]
        disable_since_version_3: BTreeSet<String>,
    }

    pub(super) fn serialize<S: Serializer>(names: &BTreeSet<String>, serializer: S) -> Result<S::Ok, S::Error> {
        let is_old = |name: &String| [COREDNS, LOCAL_STORAGE, SERVICELB].contains(&name.as_str());
        let (disable, disable_since_version_3) = names.iter().cloned().partition(is_old);
        Stored { disable, disable_since_version_3 }.serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BTreeSet<String>, D::Error> {
        Stored::deserialize(deserializer).map(|stored| &stored.disable | &stored.disable_since_version_3)
    }
}

/// The defaults of k3s.
impl Default for Agreement {
    fn default() -> Self {
        let range = |second| vec![IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(10, second, 0, 0), 16))];
        let masks = NodeMaskSizes::default();
        Agreement {
            cluster_cidr: range(42),
            service_cidr: range(43),
            flannel_backend: OverlayBackend::default(),
            flannel_external_ip: false,
            service_node_port_range: "30000-32767".to_owned(),
            loadbalancer_pool: String::new(),
            cluster_dns: vec![IpAddr::from([10, 43, 0, 10])],
            cluster_domain: "cluster.local".to_owned(),
            node_cidr_mask_size_ipv4: masks.ipv4,
            node_cidr_mask_size_ipv6: masks.ipv6,
            disable: BTreeSet::new(),
            api_address: Vec::new(),
            failover_after: None,
        }
    }
}

impl Agreement {
    /// What this server runs with.
    pub fn of(settings: &Settings) -> Agreement {
        let components = [
            (COREDNS, settings.node.dns),
            (INGRESS, settings.ingress),
            (LOCAL_STORAGE, settings.local_storage),
            (SERVICELB, settings.service_lb),
        ];
        Agreement {
            cluster_cidr: settings.cluster_cidr.clone(),
            service_cidr: settings.service_cidr.clone(),
            flannel_backend: settings.backend,
            flannel_external_ip: false,
            service_node_port_range: format!("{}-{}", settings.node_ports.start(), settings.node_ports.end()),
            loadbalancer_pool: settings.load_balancer_pool.to_string(),
            cluster_dns: settings.cluster_dns.clone(),
            cluster_domain: settings.cluster_domain.clone(),
            node_cidr_mask_size_ipv4: settings.node_mask_sizes.ipv4,
            node_cidr_mask_size_ipv6: settings.node_mask_sizes.ipv6,
            disable: components.into_iter().filter(|(_, on)| !on).map(|(name, _)| name.to_owned()).collect(),
            api_address: settings.api_address.clone(),
            failover_after: settings.failover_after,
        }
    }

    /// The reverse of [`Agreement::of`].
    ///
    /// # Errors
    /// The port range or the pool does not parse.
    pub fn apply_to(&self, settings: &mut Settings) -> anyhow::Result<()> {
        let (ports, pool) = (&self.service_node_port_range, &self.loadbalancer_pool);
        settings.node_ports = port_range(ports).map_err(|why| anyhow::anyhow!("node port range {ports:?}: {why}"))?;
        settings.load_balancer_pool = pool.parse().map_err(|why| anyhow::anyhow!("address pool {pool:?}: {why}"))?;
        settings.cluster_cidr.clone_from(&self.cluster_cidr);
        settings.service_cidr.clone_from(&self.service_cidr);
        settings.backend = self.flannel_backend;
        settings.failover_after = self.failover_after;
        settings.api_address.clone_from(&self.api_address);
        settings.cluster_dns.clone_from(&self.cluster_dns);
        settings.cluster_domain.clone_from(&self.cluster_domain);
        settings.node_mask_sizes =
            NodeMaskSizes { ipv4: self.node_cidr_mask_size_ipv4, ipv6: self.node_cidr_mask_size_ipv6 };
        settings.node.dns = !self.disables_dns();
        settings.ingress = !self.disable.contains(INGRESS);
        settings.local_storage = !self.disable.contains(LOCAL_STORAGE);
        settings.service_lb = !self.disable.contains(SERVICELB);
        Ok(())
    }

    /// Whether nodes leave the address of the cluster DNS to a Service.
    pub fn disables_dns(&self) -> bool {
        self.disable.contains(COREDNS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_components_are_stored_where_earlier_versions_do_not_read() {
        let agreement = Agreement { disable: [INGRESS, SERVICELB].map(str::to_owned).into(), ..Agreement::default() };
        let stored = serde_json::to_value(&agreement).unwrap();
        assert_eq!(stored["disable"], serde_json::json!(["servicelb"]));
        assert_eq!(serde_json::from_value::<Agreement>(stored).unwrap(), agreement);
    }
}
