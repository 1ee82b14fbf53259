//! What a server's own configuration changes in the stored settings, and which changes would break the cluster.

use std::collections::BTreeMap;
use std::net::IpAddr;

use coracle_storage::objects::{Meta, Objects};
use ipnet::IpNet;
use serde::Deserialize;

use super::named::{Named, Setting, joined};
use super::values::{conflicts, families};
use crate::join::agreement::Agreement;

/// The objects that depend on the settings.
#[derive(Debug, Default)]
pub struct Dependents {
    /// Every node with its pod ranges.
    nodes: Vec<(String, Vec<IpNet>)>,
    /// The addresses that nodes and servers have, each with the name.
    pub machines: Vec<(String, IpAddr)>,
    has_pods: bool,
    /// The domain that the server names is already in the resolv.conf of one of its pods.
    pub pods_have_named_domain: bool,
    /// The ranges of the ServiceCIDR `kubernetes`.
    service_ranges: Option<Vec<IpNet>>,
    /// The addresses of the Service `kube-dns`.
    dns: Option<Vec<IpAddr>>,
}

/// A Node, ServiceCIDR or Service, of which only the addresses are read.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Addressed {
    metadata: Meta,
    spec: Addresses,
    status: NodeStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeStatus {
    addresses: Vec<NodeAddress>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeAddress {
    r#type: String,
    address: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Addresses {
    #[serde(alias = "podCIDRs", alias = "clusterIPs")]
    cidrs: Vec<String>,
}

impl Addressed {
    /// Not the external ones, which no link needs to have.
    fn internal_addresses(&self) -> impl Iterator<Item = (String, IpAddr)> {
        let internal = self.status.addresses.iter().filter(|one| one.r#type == "InternalIP");
        internal.filter_map(|one| Some((self.metadata.name.clone(), one.address.parse().ok()?)))
    }

    fn parsed<T: std::str::FromStr>(&self) -> Vec<T> {
        self.spec.cidrs.iter().filter_map(|text| text.parse().ok()).collect()
    }
}

impl Dependents {
    /// Reads them.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn read(objects: &Objects) -> anyhow::Result<Dependents> {
        let mut machines = Vec::new();
        let nodes = objects.scan("", "nodes", "").project(|node: Addressed| {
            machines.extend(node.internal_addresses());
            Some((node.metadata.name.clone(), node.parsed()))
        })?;
        let ranges = objects.get::<Addressed>("networking.k8s.io", "servicecidrs", "", "kubernetes")?;
        let dns = objects.get::<Addressed>("", "services", "kube-system", "kube-dns")?;
        Ok(Dependents {
            nodes: nodes.complete()?,
            machines,
            has_pods: !objects.scan("", "pods", "").is_empty()?,
            pods_have_named_domain: false,
            service_ranges: ranges.map(|ranges| ranges.parsed()),
            dns: dns.map(|dns| dns.parsed()).filter(|addresses| !addresses.is_empty()),
        })
    }

    /// The settings of a cluster that has stored none: those that the server runs with, corrected by what the objects show.
    pub fn infer(&self, running: &Agreement, named: &Named) -> Agreement {
        let mut shown = running.clone();
        shown.service_cidr = self.service_ranges.clone().unwrap_or(shown.service_cidr);
        let nodes = || self.nodes.iter().map(|(_, ranges)| ranges);
        let is_used = |cluster: &IpNet| nodes().flatten().any(|node| cluster.contains(node));
        // Agents would take over a default range in which no node is.
        if let Some(first) =
            nodes().find(|ranges| !ranges.is_empty()).filter(|_| !shown.cluster_cidr.iter().any(is_used))
        {
            shown.cluster_cidr = first.iter().map(|range| enclosing(*range, nodes().flatten())).collect();
        }
        let mut inferred = named.initial(shown);
        if let Some(dns) = self.dns.as_ref().filter(|_| !named.has(Setting::Dns) && !running.disables_dns()) {
            inferred.cluster_dns.clone_from(dns);
        }
        if conflicts(&inferred).is_empty() { inferred } else { running.clone() }
    }

    /// Why the setting cannot have the value of `wanted`.
    fn obstacle(&self, setting: Setting, wanted: &Agreement) -> Option<String> {
        match setting {
            Setting::ClusterCidr => {
                let fits = |ranges: &[IpNet]| {
                    families(ranges) == families(&wanted.cluster_cidr)
                        && ranges.iter().zip(&wanted.cluster_cidr).all(|(node, cluster)| cluster.contains(node))
                };
                let (name, ranges) = self.nodes.iter().find(|(_, ranges)| !ranges.is_empty() && !fits(ranges))?;
                Some(format!("node {name} keeps its pod range {}, which does not fit the new value", joined(ranges)))
            }
            Setting::ServiceCidr => {
                let ranges = self.service_ranges.as_ref().filter(|ranges| **ranges != wanted.service_cidr)?;
                Some(format!("Services keep their addresses in {}", joined(ranges)))
            }
            Setting::Dns => match &self.dns {
                Some(addresses) => (*addresses != wanted.cluster_dns)
                    .then(|| format!("the Service kube-dns keeps the address {}", joined(addresses))),
                None => self.has_pods.then(|| "existing pods keep the old address in their resolv.conf".to_owned()),
            },
            Setting::Domain if self.pods_have_named_domain => None,
            Setting::Domain => self.has_pods.then(|| "existing pods keep the old domain in their resolv.conf".into()),
            Setting::Backend => {
                (self.nodes.len() > 1).then(|| "it can change only while the cluster has a single node".to_owned())
            }
            Setting::ApiAddress => {
                let (name, ip) = self.machines.iter().find(|(_, ip)| wanted.api_address.contains(ip))?;
                Some(format!("{ip} is the address of {name}, and the API address must be unused"))
            }
            Setting::NodePorts
            | Setting::Pool
            | Setting::MaskIpv4
            | Setting::MaskIpv6
            | Setting::Disable
            | Setting::FailoverAfter => None,
        }
    }
}

/// The smallest range around `range` that has the customary size of a cluster's and contains all `others` of its family.
fn enclosing<'a>(range: IpNet, others: impl Iterator<Item = &'a IpNet>) -> IpNet {
    let (mut found, customary) = (range, if range.addr().is_ipv4() { 16 } else { 56 });
    for other in others.filter(|other| other.addr().is_ipv4() == range.addr().is_ipv4()) {
        while let Some(wider) = found.supernet().filter(|_| found.prefix_len() > customary || !found.contains(other)) {
            found = wider;
        }
    }
    found
}

/// The settings that the cluster is to have, or why this server must not start.
///
/// `previous` is what the server named at its last start. A value that it still names after another server has changed the setting
/// is no change, or the two would take turns for ever.
pub fn plan(
    stored: &Agreement,
    named: &Named,
    previous: &BTreeMap<String, String>,
    dependents: &Dependents,
) -> Result<Agreement, Vec<String>> {
    let (mut wanted, mut refusals) = (stored.clone(), Vec::new());
    for setting in named.differing(stored) {
        if previous.get(setting.flag()) == Some(&setting.text(&named.values)) {
            continue;
        }
        setting.copy(&named.values, &mut wanted);
        if let Some(why) = dependents.obstacle(setting, &wanted) {
            let difference = setting.difference(stored, &wanted);
            refusals.push(format!("{difference}; {why}. Omit the setting, or use the cluster's value"));
        }
    }
    if refusals.is_empty() {
        refusals = conflicts(&wanted);
    }
    if refusals.is_empty() { Ok(wanted) } else { Err(refusals) }
}

/// Why a server that names these values cannot join the cluster.
pub fn join_refusals(cluster: &Agreement, joiner: &Agreement, named: &[String]) -> Vec<String> {
    let is_named = |setting: &Setting| named.iter().any(|flag| flag == setting.flag());
    let fixed =
        Named { settings: Setting::FIXED_AT_JOIN.into_iter().filter(is_named).collect(), values: joiner.clone() };
    let differing = fixed.differing(cluster);
    if !differing.is_empty() {
        return differing.iter().map(|setting| setting.difference(cluster, joiner)).collect();
    }
    // A change that the server would be refused once it is a member.
    let masks = [Setting::MaskIpv4, Setting::MaskIpv6].into_iter().filter(is_named);
    conflicts(&Named { settings: masks.collect(), ..fixed }.over(cluster.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_storage::objects::testing::World;
    use serde_json::json;

    fn ranges(text: &str) -> Vec<IpNet> {
        text.split(',').map(|range| range.parse().unwrap()).collect()
    }

    fn naming<T>(setting: Setting, value: T, field: fn(&mut Agreement) -> &mut T) -> Named {
        let mut named = Named::default();
        named.set(setting, Some(value), field);
        named
    }

    /// Two nodes, a pod, and Services in `10.<second>.0.0/16`.
    fn in_use(second: u8) -> Dependents {
        let mut world = World::new();
        for (name, range) in [("a", "10.42.0.0/24"), ("b", "10.42.1.0/24")] {
            let status = json!({"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]});
            world.put(
                "",
                "nodes",
                json!({"metadata": {"name": name}, "spec": {"podCIDRs": [range]}, "status": status}),
            );
        }
        world.put("", "pods", json!({"metadata": {"namespace": "default", "name": "web"}}));
        let range = json!({"metadata": {"name": "kubernetes"}, "spec": {"cidrs": [format!("10.{second}.0.0/16")]}});
        world.put("networking.k8s.io", "servicecidrs", range);
        let metadata = json!({"namespace": "kube-system", "name": "kube-dns"});
        world.put("", "services", json!({"metadata": metadata, "spec": {"clusterIPs": [format!("10.{second}.0.10")]}}));
        Dependents::read(&world.objects).unwrap()
    }

    #[test]
    fn a_change_that_would_break_what_exists_is_refused_by_name() {
        let pods = |text| naming(Setting::ClusterCidr, ranges(text), |all| &mut all.cluster_cidr);
        let domain = naming(Setting::Domain, "example.org".to_owned(), |all| &mut all.cluster_domain);
        let backend = naming(Setting::Backend, "host-gw".parse().unwrap(), |all| &mut all.flannel_backend);
        let pool = naming(Setting::Pool, "10.43.9.9".to_owned(), |all| &mut all.loadbalancer_pool);
        for (named, expected) in [
            (&pods("10.50.0.0/16"), "--cluster-cidr: the cluster has 10.42.0.0/16, this server 10.50.0.0/16; node a"),
            (&pods("10.42.0.0/24"), "node b keeps its pod range 10.42.1.0/24"),
            (&pods("10.42.0.0/16,fd42::/56"), "node a keeps"),
            (&pods("10.0.0.0/8"), "overlap"),
            (&naming(Setting::ServiceCidr, ranges("10.51.0.0/16"), |all| &mut all.service_cidr), "--service-cidr: "),
            (&naming(Setting::Dns, vec![[10, 43, 0, 11].into()], |all| &mut all.cluster_dns), "--cluster-dns: "),
            (&naming(Setting::MaskIpv4, 12, |all| &mut all.node_cidr_mask_size_ipv4), "a mask size of 16 or more"),
            (&domain, "--cluster-domain: "),
            (&backend, "--flannel-backend: "),
            (&pool, "overlaps 10.43.0.0/16"),
            (&naming(Setting::ApiAddress, vec![[192, 0, 2, 1].into()], |all| &mut all.api_address), "address of a,"),
        ] {
            let refusals = plan(&Agreement::default(), named, &BTreeMap::new(), &in_use(43)).unwrap_err();
            assert!(matches!(&refusals[..], [only] if only.contains(expected)), "{expected}: {refusals:?}");
        }
        for named in [pods("10.50.0.0/16"), domain, backend] {
            let unused = plan(&Agreement::default(), &named, &BTreeMap::new(), &Dependents::default());
            assert_eq!(unused, Ok(named.values));
        }
    }

    #[test]
    fn a_safe_change_applies_once_and_what_is_not_named_stays() {
        let stored = Agreement { cluster_cidr: ranges("10.42.0.0/20"), ..Agreement::default() };
        let (dependents, none) = (in_use(43), BTreeMap::new());
        assert_eq!(plan(&stored, &Named::default(), &none, &dependents), Ok(stored.clone()));
        let wider = naming(Setting::ClusterCidr, ranges("10.42.0.0/16"), |all| &mut all.cluster_cidr);
        assert_eq!(plan(&stored, &wider, &none, &dependents), Ok(Agreement::default()));
        let ports = naming(Setting::NodePorts, "80-90".to_owned(), |all| &mut all.service_node_port_range);
        let changed = Agreement { service_node_port_range: "80-90".into(), ..stored.clone() };
        assert_eq!(plan(&stored, &ports, &none, &dependents), Ok(changed));
        assert_eq!(plan(&stored, &ports, &ports.texts(), &dependents), Ok(stored), "another server changed it since");
    }

    #[test]
    fn a_cluster_without_stored_settings_keeps_the_ranges_that_it_uses() {
        let nodes = vec![("a".into(), ranges("10.60.3.0/24")), ("b".into(), ranges("10.61.0.0/24"))];
        let inferred = Dependents { nodes, ..Dependents::default() }.infer(&Agreement::default(), &Named::default());
        assert_eq!(inferred.cluster_cidr, ranges("10.60.0.0/15"));
        let inferred = in_use(53).infer(&Agreement::default(), &Named::default());
        assert_eq!(
            (inferred.service_cidr, inferred.cluster_dns),
            (ranges("10.53.0.0/16"), vec![[10, 53, 0, 10].into()])
        );
        let named = naming(Setting::ServiceCidr, ranges("10.43.0.0/16"), |all| &mut all.service_cidr);
        assert_eq!(in_use(53).infer(&Agreement::default(), &named), Agreement::default());
    }

    #[test]
    fn a_joining_server_is_compared_in_what_it_names() {
        let cluster = Agreement { cluster_cidr: ranges("10.50.0.0/16"), ..Agreement::default() };
        let joiner =
            Agreement { loadbalancer_pool: "192.0.2.9".into(), node_cidr_mask_size_ipv4: 8, ..Agreement::default() };
        let pool = "--loadbalancer-pool: the cluster has none, this server 192.0.2.9";
        let range = "--cluster-cidr: the cluster has 10.50.0.0/16, this server 10.42.0.0/16";
        assert_eq!(
            join_refusals(&cluster, &joiner, &["cluster-cidr".into(), "loadbalancer-pool".into()]),
            [range, pool]
        );
        assert_eq!(join_refusals(&cluster, &joiner, &["loadbalancer-pool".into()]), [pool]);
        assert_eq!(join_refusals(&cluster, &joiner, &[]), [""; 0]);
        assert_eq!(join_refusals(&cluster, &joiner, &["node-cidr-mask-size-ipv4".into()]).len(), 1);
    }
}
