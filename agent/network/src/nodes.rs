//! What the network keeps of Node objects, read from their JSON.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use coracle_apimachinery::address::parse_range;
use coracle_apimachinery::client::watch::Event;
use ipnet::IpNet;
use serde::Deserialize;

use crate::migration::FlannelLink;
use crate::netlink::wireguard::PublicKey;

/// `topology.kubernetes.io/zone`.
const LABEL_ZONE: &str = "topology.kubernetes.io/zone";

/// A node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Node {
    /// `metadata.name`.
    pub name: String,
    /// Addresses of type `InternalIP`, in their order.
    pub internal_ips: Vec<IpAddr>,
    /// Addresses of type `ExternalIP`, in their order.
    pub external_ips: Vec<IpAddr>,
    /// Its WireGuard key.
    pub public_key: Option<PublicKey>,
    /// It has reported that it cannot use WireGuard.
    pub lacks_wireguard: bool,
    /// Its release encrypts the pairs that need it.
    pub encrypts: bool,
    /// `spec.podCIDRs`, or `spec.podCIDR` when that is all there is.
    pub pod_cidrs: Vec<IpNet>,
    /// The zone that the node is in, by its label.
    pub zone: Option<String>,
    /// The label that selects it for the ingress proxy.
    pub ingress_label: Option<String>,
    /// Its condition `Ready`.
    pub is_ready: bool,
    /// Its pods still run under k3s.
    pub is_pending: bool,
    /// It runs with `--metered`.
    pub is_metered: bool,
    /// The links that flannel has or had there.
    pub flannel: Vec<FlannelLink>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct RawNode {
    metadata: RawMeta,
    spec: RawSpec,
    status: RawStatus,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct RawMeta {
    name: String,
    labels: Option<BTreeMap<String, String>>,
    annotations: Option<RawAnnotations>,
}

#[derive(Deserialize, Default)]
struct RawAnnotations {
    #[serde(rename = "coracle.io/wireguard-public-key")]
    public_key: Option<String>,
    #[serde(rename = "coracle.io/dns-metrics")]
    dns_metrics: Option<String>,
    #[serde(rename = "migration.coracle.io/pending")]
    pending: Option<String>,
    #[serde(rename = "coracle.io/metered")]
    metered: Option<String>,
    #[serde(rename = "flannel.alpha.coreos.com/backend-data")]
    flannel_v4: Option<String>,
    #[serde(rename = "flannel.alpha.coreos.com/public-ip")]
    flannel_ipv4: Option<String>,
    #[serde(rename = "flannel.alpha.coreos.com/backend-v6-data")]
    flannel_v6: Option<String>,
    #[serde(rename = "flannel.alpha.coreos.com/public-ipv6")]
    flannel_ipv6: Option<String>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct RawSpec {
    #[serde(rename = "podCIDR")]
    pod_cidr: Option<String>,
    #[serde(rename = "podCIDRs")]
    pod_cidrs: Option<Vec<String>>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct RawStatus {
    addresses: Option<Vec<RawAddress>>,
    conditions: Option<Vec<RawCondition>>,
    #[serde(rename = "declaredFeatures")]
    features: Option<Vec<String>>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct RawCondition {
    #[serde(rename = "type")]
    kind: String,
    status: String,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct RawAddress {
    #[serde(rename = "type")]
    kind: String,
    address: String,
}

impl Node {
    /// Reads a Node; addresses and ranges that are none are left out.
    ///
    /// # Errors
    /// The JSON is no Node.
    pub fn parse(json: &[u8]) -> Result<Self, serde_json::Error> {
        let raw: RawNode = serde_json::from_slice(json)?;
        let addresses = raw.status.addresses.unwrap_or_default();
        let of_kind = |kind: &str| {
            addresses.iter().filter(|one| one.kind == kind).filter_map(|one| one.address.parse().ok()).collect()
        };
        let texts = raw.spec.pod_cidrs.filter(|all| !all.is_empty());
        let texts = texts.unwrap_or_else(|| raw.spec.pod_cidr.into_iter().collect());
        let mut labels = raw.metadata.labels.unwrap_or_default();
        let annotations = raw.metadata.annotations.unwrap_or_default();
        let flannel =
            [(annotations.flannel_v4, annotations.flannel_ipv4), (annotations.flannel_v6, annotations.flannel_ipv6)];
        Ok(Self {
            internal_ips: of_kind("InternalIP"),
            external_ips: of_kind("ExternalIP"),
            lacks_wireguard: annotations.public_key.as_deref() == Some(""),
            encrypts: raw.status.features.iter().flatten().any(|name| name == crate::overlay::encryption::FEATURE),
            public_key: annotations.public_key.and_then(|key| PublicKey::parse(&key)),
            is_pending: annotations.pending.is_some(),
            is_metered: annotations.metered.is_some(),
            flannel: flannel.into_iter().filter_map(|(data, machine)| FlannelLink::parse(data, machine)).collect(),
            pod_cidrs: texts.iter().filter_map(|text| Some(parse_range(text)?.trunc())).collect(),
            ingress_label: labels.remove(coracle_common::ingress::NODE_LABEL),
            zone: labels.remove(LABEL_ZONE).filter(|zone| !zone.is_empty()),
            is_ready: raw.status.conditions.iter().flatten().any(|one| one.kind == "Ready" && one.status == "True"),
            name: raw.metadata.name,
        })
    }

    /// Where VXLAN packets of a family go. A cloud provider may give a node only external addresses.
    pub fn tunnel_ip(&self, ipv6: bool, prefers_external: bool) -> Option<IpAddr> {
        if self.internal_ips.is_empty() || prefers_external && !self.external_ips.is_empty() {
            return self.external_ips.iter().copied().find(|ip| ip.is_ipv6() == ipv6);
        }
        self.internal_ip(ipv6)
    }

    /// Flannel's link over a family.
    pub fn flannel_link(&self, ipv6: bool) -> Option<FlannelLink> {
        self.flannel.iter().copied().find(|link| link.machine.is_ipv6() == ipv6)
    }

    /// The first internal address of a family.
    pub fn internal_ip(&self, ipv6: bool) -> Option<IpAddr> {
        self.internal_ips.iter().copied().find(|ip| ip.is_ipv6() == ipv6)
    }
}

/// Addresses of nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Addresses {
    /// Of type `InternalIP`.
    pub internal: BTreeSet<IpAddr>,
    /// Of type `ExternalIP`, by the name of each node that has any.
    pub external: BTreeMap<String, Vec<IpAddr>>,
    /// Of any type.
    pub all: BTreeSet<IpAddr>,
    /// A node serves the metrics port of the DNS.
    pub has_dns_metrics: bool,
    /// Of nodes that still run k3s.
    pub pending: BTreeSet<IpAddr>,
}

/// An address, and what is known of its node.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Tracked {
    ip: IpAddr,
    is_internal: bool,
    is_external: bool,
    has_dns_metrics: bool,
    is_pending: bool,
}

/// Follows the addresses of all nodes.
#[derive(Debug, Default)]
pub(crate) struct AddressTracker {
    by_node: BTreeMap<String, Vec<Tracked>>,
    is_listing: bool,
}

impl AddressTracker {
    /// Returns all addresses when they may have changed.
    pub(crate) fn take(&mut self, event: &Event) -> Option<Addresses> {
        let changed = match event {
            Event::Restarted => {
                *self = Self { is_listing: true, ..Self::default() };
                false
            }
            Event::Synced => {
                self.is_listing = false;
                true
            }
            Event::Applied(object) => {
                let raw: RawNode = serde_json::from_slice(&object.json).ok()?;
                let annotations = raw.metadata.annotations.unwrap_or_default();
                let (has_dns_metrics, is_pending) = (annotations.dns_metrics.is_some(), annotations.pending.is_some());
                let parse = |one: RawAddress| {
                    let (ip, is_internal) = (one.address.parse().ok()?, one.kind == "InternalIP");
                    Some(Tracked {
                        ip,
                        is_internal,
                        is_external: one.kind == "ExternalIP",
                        has_dns_metrics,
                        is_pending,
                    })
                };
                let own: Vec<_> = raw.status.addresses.into_iter().flatten().filter_map(parse).collect();
                self.by_node.insert(object.name.clone(), own.clone()) != Some(own)
            }
            Event::Deleted(object) => self.by_node.remove(&object.name).is_some(),
        };
        let all = self.by_node.values().flatten();
        let external = self.by_node.iter().filter_map(|(name, own)| {
            let ips: Vec<IpAddr> = own.iter().filter(|one| one.is_external).map(|one| one.ip).collect();
            (!ips.is_empty()).then(|| (name.clone(), ips))
        });
        (changed && !self.is_listing).then(|| Addresses {
            internal: all.clone().filter(|one| one.is_internal).map(|one| one.ip).collect(),
            external: external.collect(),
            pending: all.clone().filter(|one| one.is_pending).map(|one| one.ip).collect(),
            has_dns_metrics: all.clone().any(|one| one.has_dns_metrics),
            all: all.map(|one| one.ip).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_spellings_of_the_range_are_read_and_nonsense_is_left_out() {
        let json = r#"{"metadata":{"name":"a","labels":{"topology.kubernetes.io/zone":"z"}},
            "spec":{"podCIDR":"10.42.0.0/24","podCIDRs":["10.42.0.0/24","fd42::/64","x"]},
            "status":{"addresses":[{"type":"Hostname","address":"a"},{"type":"InternalIP","address":"192.0.2.1"},
            {"type":"InternalIP","address":"2001:db8::1"},{"type":"ExternalIP","address":"203.0.113.1"}]}}"#;
        let node = Node::parse(json.as_bytes()).unwrap();
        assert_eq!((node.name.as_str(), node.zone.as_deref(), node.pod_cidrs.len()), ("a", Some("z"), 2));
        assert_eq!(node.internal_ip(false), Some("192.0.2.1".parse().unwrap()));
        assert_eq!(node.internal_ip(true), Some("2001:db8::1".parse().unwrap()));
        assert_eq!(node.tunnel_ip(false, false), node.internal_ip(false));
        assert_eq!((node.tunnel_ip(false, true), node.tunnel_ip(true, true)), ("203.0.113.1".parse().ok(), None));
        let (name, key) = (crate::overlay::wireguard::keys::ANNOTATION, PublicKey([3; 32]));
        let json = serde_json::json!({"metadata": {"annotations": {name: key.to_string()}}}).to_string();
        assert_eq!(Node::parse(json.as_bytes()).unwrap().public_key, Some(key));
        let node = Node::parse(br#"{"spec":{"podCIDR":"10.42.7.0/24"}}"#).unwrap();
        assert_eq!(node.pod_cidrs, ["10.42.7.0/24".parse().unwrap()]);
        assert_eq!(node.internal_ip(false), None);
    }
}
