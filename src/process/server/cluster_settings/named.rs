//! The cluster-wide settings one by one, and those that a server's own configuration names.

use std::collections::{BTreeMap, BTreeSet};

use coracle_apimachinery::ordering::Gather;
use serde::{Deserialize, Serialize};

use super::values::default_dns;
use crate::join::agreement::Agreement;

/// One cluster-wide setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Setting {
    /// `--cluster-cidr`.
    ClusterCidr,
    /// `--service-cidr`.
    ServiceCidr,
    /// `--flannel-backend`.
    Backend,
    /// `--service-node-port-range`.
    NodePorts,
    /// `--loadbalancer-pool`.
    Pool,
    /// `--cluster-dns`.
    Dns,
    /// `--cluster-domain`.
    Domain,
    /// `--node-cidr-mask-size-ipv4`.
    MaskIpv4,
    /// `--node-cidr-mask-size-ipv6`.
    MaskIpv6,
    /// `--disable`.
    Disable,
    /// `--api-address`.
    ApiAddress,
    /// `--failover-after`.
    FailoverAfter,
}

impl Setting {
    /// Those in which a server that joins must not differ from the cluster. Naming one of the others is a change like any other.
    pub const FIXED_AT_JOIN: [Setting; 8] = [
        Self::ClusterCidr,
        Self::ServiceCidr,
        Self::Backend,
        Self::NodePorts,
        Self::Pool,
        Self::Dns,
        Self::Domain,
        Self::ApiAddress,
    ];

    /// Name of its flag.
    pub fn flag(self) -> &'static str {
        match self {
            Self::ClusterCidr => "cluster-cidr",
            Self::ServiceCidr => "service-cidr",
            Self::Backend => "flannel-backend",
            Self::NodePorts => "service-node-port-range",
            Self::Pool => "loadbalancer-pool",
            Self::Dns => "cluster-dns",
            Self::Domain => "cluster-domain",
            Self::MaskIpv4 => "node-cidr-mask-size-ipv4",
            Self::MaskIpv6 => "node-cidr-mask-size-ipv6",
            Self::Disable => "disable",
            Self::ApiAddress => "api-address",
            Self::FailoverAfter => "failover-after",
        }
    }

    /// Its value, as the flag takes it.
    pub fn text(self, of: &Agreement) -> String {
        let text = match self {
            Self::ClusterCidr => joined(&of.cluster_cidr),
            Self::ServiceCidr => joined(&of.service_cidr),
            Self::Backend => of.flannel_backend.to_string(),
            Self::NodePorts => of.service_node_port_range.clone(),
            Self::Pool => of.loadbalancer_pool.clone(),
            Self::Dns => joined(&of.cluster_dns),
            Self::Domain => of.cluster_domain.clone(),
            Self::MaskIpv4 => of.node_cidr_mask_size_ipv4.to_string(),
            Self::MaskIpv6 => of.node_cidr_mask_size_ipv6.to_string(),
            Self::Disable => joined(&of.disable),
            Self::ApiAddress => joined(&of.api_address),
            Self::FailoverAfter => match of.failover_after {
                None => "default".to_owned(),
                Some(0) => "never".to_owned(),
                Some(seconds) => format!("{seconds}s"),
            },
        };
        if text.is_empty() { NONE.to_owned() } else { text }
    }

    /// Copies its value.
    pub fn copy(self, from: &Agreement, to: &mut Agreement) {
        match self {
            Self::ClusterCidr => to.cluster_cidr.clone_from(&from.cluster_cidr),
            Self::ServiceCidr => to.service_cidr.clone_from(&from.service_cidr),
            Self::Backend => to.flannel_backend = from.flannel_backend,
            Self::NodePorts => to.service_node_port_range.clone_from(&from.service_node_port_range),
            Self::Pool => to.loadbalancer_pool.clone_from(&from.loadbalancer_pool),
            Self::Dns => to.cluster_dns.clone_from(&from.cluster_dns),
            Self::Domain => to.cluster_domain.clone_from(&from.cluster_domain),
            Self::MaskIpv4 => to.node_cidr_mask_size_ipv4 = from.node_cidr_mask_size_ipv4,
            Self::MaskIpv6 => to.node_cidr_mask_size_ipv6 = from.node_cidr_mask_size_ipv6,
            Self::Disable => to.disable.clone_from(&from.disable),
            Self::ApiAddress => to.api_address.clone_from(&from.api_address),
            Self::FailoverAfter => to.failover_after = from.failover_after,
        }
    }

    /// The flag with both values.
    pub fn difference(self, cluster: &Agreement, server: &Agreement) -> String {
        format!("--{}: the cluster has {}, this server {}", self.flag(), self.text(cluster), self.text(server))
    }
}

/// The value that empties a list. Leaving the flag out keeps the cluster's list.
pub const NONE: &str = "none";

/// The settings that flags, environment or configuration file of one server name.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Named {
    /// Which.
    pub settings: BTreeSet<Setting>,
    /// Their values; the other fields have no meaning.
    pub values: Agreement,
}

impl Named {
    /// Names a setting, if there is a value for it.
    pub fn set<T>(&mut self, setting: Setting, value: Option<T>, field: fn(&mut Agreement) -> &mut T) {
        if let Some(value) = value {
            *field(&mut self.values) = value;
            self.settings.insert(setting);
        }
    }

    /// Whether the setting is named.
    pub fn has(&self, setting: Setting) -> bool {
        self.settings.contains(&setting)
    }

    /// `base` with the named values.
    pub fn over(&self, mut base: Agreement) -> Agreement {
        self.settings.iter().for_each(|setting| setting.copy(&self.values, &mut base));
        base
    }

    /// As [`Named::over`], for a cluster without stored settings: the address of its DNS follows from the Service range.
    pub fn initial(&self, base: Agreement) -> Agreement {
        let mut initial = self.over(base);
        let in_range = |ip| initial.service_cidr.iter().any(|range| range.contains(ip));
        let fits = initial.cluster_dns.iter().all(in_range) && !self.has(Setting::ServiceCidr);
        if !self.has(Setting::Dns) && !fits {
            initial.cluster_dns = default_dns(&initial.service_cidr);
        }
        initial
    }

    /// The named settings that have another value in `cluster`.
    pub fn differing(&self, cluster: &Agreement) -> Vec<Setting> {
        self.settings.iter().copied().filter(|setting| setting.text(&self.values) != setting.text(cluster)).collect()
    }

    /// The named values by flag.
    pub fn texts(&self) -> BTreeMap<String, String> {
        self.settings.iter().map(|setting| (setting.flag().to_owned(), setting.text(&self.values))).gather()
    }
}

pub(super) fn joined<T: ToString>(values: impl IntoIterator<Item = T>) -> String {
    values.into_iter().map(|value| value.to_string()).collect::<Vec<_>>().join(",")
}
