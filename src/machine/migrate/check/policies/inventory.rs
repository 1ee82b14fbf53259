//! The pods, namespaces and nodes for which policies are evaluated.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use coracle_apimachinery::defaults::NAMESPACE;
use coracle_apimachinery::json::{items, text, text_at};
use ipnet::IpNet;
use serde_json::{Value, json};

use super::model::{Endpoint, Key, Match, Port, within};
use crate::check::{has_ended, kind_of, name_of};

/// The annotations with the address from which a node of Calico reaches the pods of other nodes.
const TUNNELS: [&str; 3] = [
    "projectcalico.org/IPv4WireguardInterfaceAddr",
    "projectcalico.org/IPv4VXLANTunnelAddr",
    "projectcalico.org/IPv4IPIPTunnelAddr",
];

/// Has only what the migration keeps.
#[derive(Default)]
pub(super) struct Inventory {
    /// Their labels, by name.
    namespaces: BTreeMap<String, Value>,
    /// The labels of ServiceAccounts, by namespace and name.
    accounts: BTreeMap<(String, String), Value>,
    /// Replicas are one entry.
    pods: BTreeMap<Endpoint, Details>,
    pub nodes: Vec<Node>,
    pub dns: Option<IpAddr>,
    /// Empty if the check cannot read a server's files.
    pub cluster_cidrs: Vec<IpNet>,
}

/// What a pod has besides its labels.
struct Details {
    address: Option<IpAddr>,
    ports: Vec<Port>,
    /// None if its `dnsPolicy` gives it the cluster DNS.
    nameservers: Option<Vec<IpAddr>>,
}

pub(super) struct Node {
    pub address: Option<IpAddr>,
    pub tunnel: Option<IpAddr>,
    /// The network address of its pod range.
    pub network: Option<IpAddr>,
}

/// The pods with the same labels.
pub(super) struct Workload {
    pub pod: Endpoint,
    /// False for an example of what a policy without pods selects.
    pub exists: bool,
    pub uses_dns: bool,
    /// The ports behind the Services of routes.
    pub routed: BTreeSet<Port>,
}

impl Inventory {
    pub fn add(&mut self, object: &Value) {
        let (namespace, name) = name_of(object);
        let labels = &object["metadata"]["labels"];
        match kind_of(object) {
            ("", "Namespace") => {
                self.namespaces.insert(name.to_owned(), labels.clone());
            }
            ("", "ServiceAccount") => {
                self.accounts.insert((namespace.to_owned(), name.to_owned()), labels.clone());
            }
            ("", "Service") if (namespace, name) == (NAMESPACE, "kube-dns") => {
                self.dns = text_at(object, "/spec/clusterIP").parse().ok();
            }
            ("", "Node") => {
                let internal = items(&object["status"]["addresses"]).find(|it| it["type"] == "InternalIP");
                let annotation = |key: &str| text(&object["metadata"]["annotations"], key);
                let network = text_at(object, "/spec/podCIDR").parse::<IpNet>().ok().map(|range| range.network());
                let tunnel = match annotation("flannel.alpha.coreos.com/backend-type") {
                    "vxlan" | "wireguard" => network,
                    _ => TUNNELS.into_iter().find_map(|key| annotation(key).parse::<IpAddr>().ok()),
                };
                self.nodes.push(Node {
                    address: internal.and_then(|it| text(it, "address").parse().ok()),
                    tunnel,
                    network,
                });
            }
            ("", "Pod") if !has_ended(object) => self.add_pod(namespace, object),
            ("batch", "CronJob") => self.add_pod(namespace, &object["spec"]["jobTemplate"]["spec"]["template"]),
            _ => {}
        }
    }

    fn add_pod(&mut self, namespace: &str, pod: &Value) {
        if pod["spec"]["hostNetwork"] == true {
            return;
        }
        let ports = items(&pod["spec"]["containers"]).flat_map(|container| items(&container["ports"]));
        let ports = ports.map(|it| Port::tcp(it["containerPort"].as_u64().unwrap_or(0), text(it, "name")));
        let nameservers =
            items(&pod["spec"]["dnsConfig"]["nameservers"]).filter_map(|it| it.as_str()?.parse::<IpAddr>().ok());
        let details = Details {
            address: text_at(pod, "/status/podIP").parse().ok(),
            ports: ports.collect(),
            nameservers: matches!(text_at(pod, "/spec/dnsPolicy"), "Default" | "None").then(|| nameservers.collect()),
        };
        self.pods.insert(endpoint(namespace, pod), details);
    }

    /// A pod of that namespace without labels of its own.
    pub fn plain_pod(&self, namespace: &str) -> Endpoint {
        self.complete(Endpoint::default().with(Key::Namespace, namespace))
    }

    /// Adds the labels that a pod gets from its namespace, from its ServiceAccount and from Calico.
    pub fn complete(&self, pod: Endpoint) -> Endpoint {
        let namespace = pod.get(&Key::Namespace).unwrap_or_default().to_owned();
        let account = pod.get(&Key::Account).unwrap_or_default().to_owned();
        pod.with(Key::Label("projectcalico.org/orchestrator".to_owned()), "k8s")
            .with(Key::NamespaceLabel("kubernetes.io/metadata.name".to_owned()), &namespace)
            .with_labels(Key::NamespaceLabel, self.namespaces.get(&namespace).unwrap_or(&Value::Null))
            .with_labels(Key::AccountLabel, self.accounts.get(&(namespace, account)).unwrap_or(&Value::Null))
    }

    /// `backends` are the Services that routes lead to.
    pub fn workloads(&self, backends: &[&Value]) -> Vec<Workload> {
        let mut services = Vec::new();
        for service in backends.iter().filter(|it| it["spec"]["selector"].is_object()) {
            let labels = Match::labels(&json!({"matchLabels": service["spec"]["selector"]}), Key::Label);
            services.push((Match::All(vec![within(name_of(service).0), labels]), &service["spec"]["ports"]));
        }
        let any_address = self.pods.values().find_map(|it| it.address);
        let mut workloads = Vec::new();
        for (pod, details) in &self.pods {
            let ports = services.iter().filter(|(pods, _)| pods.matches(pod)).flat_map(|(_, ports)| items(ports));
            let routed = ports.filter_map(|port| target(&port["targetPort"], &details.ports)).collect();
            let uses_dns =
                details.nameservers.as_ref().is_none_or(|all| self.dns.is_some_and(|dns| all.contains(&dns)));
            let pod = self.complete(Endpoint { address: details.address.or(any_address), ..pod.clone() });
            workloads.push(Workload { pod, exists: true, uses_dns, routed });
        }
        workloads
    }

    /// The cluster CIDR around the address of a pod. Without the setting, it has k3s's default size.
    pub fn cluster_cidr(&self, pod: IpAddr) -> Option<IpNet> {
        let configured = self.cluster_cidrs.iter().copied().find(|range| range.contains(&pod));
        configured.or_else(|| IpNet::new(pod, if pod.is_ipv4() { 16 } else { 56 }).ok())
    }

    /// A pod that could be created, and that `subject` would select.
    pub fn example(&self, subject: &Match) -> Option<Workload> {
        let mut candidates = self.namespaces.keys().map(|namespace| subject.example(self.plain_pod(namespace)));
        let pod = candidates.find(|pod| subject.matches(pod))?;
        Some(Workload { pod, exists: false, uses_dns: true, routed: BTreeSet::new() })
    }
}

/// `pod` may also be a template.
pub(super) fn endpoint(namespace: &str, pod: &Value) -> Endpoint {
    Endpoint::default()
        .with(Key::Namespace, namespace)
        .with(Key::Account, pod["spec"]["serviceAccountName"].as_str().unwrap_or("default"))
        .with_labels(Key::Label, &pod["metadata"]["labels"])
}

fn target(port: &Value, declared: &[Port]) -> Option<Port> {
    let found = declared.iter().find(|it| *port == it.number || *port == it.name);
    found.cloned().or_else(|| Some(Port::tcp(port.as_u64()?, "")))
}
