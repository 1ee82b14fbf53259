//! The connections between pods and k3s's packaged components, and how a policy sees them before and after the migration.

use std::net::{IpAddr, Ipv4Addr};

use coracle_apimachinery::defaults::NAMESPACE;
use coracle_apimachinery::json::text_at;
use serde_json::Value;

use super::Enforcer;
use super::inventory::{self, Inventory};
use super::model::{Direction, Endpoint, Key, Port};
use crate::convert::KEEP_COREDNS;

const DEFAULT_DNS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 43, 0, 10));
/// An address in k3s's default range for pods.
const DEFAULT_POD: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 42, 0, 2));

/// A packaged component whose pods the migration removes.
#[derive(PartialEq, Eq)]
pub(super) struct Component {
    pub name: &'static str,
    /// Its name in the setting `disable`.
    pub setting: &'static str,
    account: &'static str,
    service: Option<&'static str>,
    /// The first one identifies its pods.
    labels: &'static [(&'static str, &'static str)],
}

const DNS: Component = Component {
    name: "CoreDNS",
    setting: "coredns",
    account: "coredns",
    service: Some("kube-dns"),
    labels: &[("k8s-app", "kube-dns")],
};
pub(super) const TRAEFIK: Component = Component {
    name: "Traefik",
    setting: "traefik",
    account: "traefik",
    service: Some("traefik"),
    labels: &[("app.kubernetes.io/name", "traefik"), ("app.kubernetes.io/instance", "traefik-kube-system")],
};
const METRICS: Component = Component {
    name: "metrics-server",
    setting: "metrics-server",
    account: "metrics-server",
    service: Some("metrics-server"),
    labels: &[("k8s-app", "metrics-server")],
};
const BALANCER: Component = Component {
    name: "ServiceLB",
    setting: "servicelb",
    account: "svclb",
    service: None,
    labels: &[("svccontroller.k3s.cattle.io/svcname", "traefik")],
};
pub(super) const COMPONENTS: [&Component; 4] = [&DNS, &TRAEFIK, &METRICS, &BALANCER];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Flow {
    ToDns,
    ToDnsMetrics,
    FromProxy,
    ToProxy,
    ToMetrics,
    FromBalancer,
}

impl Component {
    /// Its pods among those of `kube-system`, without replicas. If none runs, one with k3s's labels stands in.
    pub fn pods(&self, system: &[Value], inventory: &Inventory) -> Vec<Endpoint> {
        let mut pods: Vec<Endpoint> = Vec::new();
        for pod in system.iter().filter(|pod| self.owns(pod)) {
            let address = text_at(pod, "/status/podIP").parse().ok();
            pods.push(Endpoint { address, ..inventory::endpoint(NAMESPACE, pod) });
        }
        pods.dedup_by(|one, other| one.properties == other.properties);
        if pods.is_empty() {
            pods.push(self.stand_in(inventory, Some(DEFAULT_POD)).with(Key::Account, self.account));
        }
        for pod in &mut pods {
            pod.properties.extend(self.service.map(|name| (Key::Service, name.to_owned())));
        }
        pods.into_iter().map(|pod| inventory.complete(pod)).collect()
    }

    pub fn owns(&self, pod: &Value) -> bool {
        let (key, value) = self.labels[0];
        let label = &pod["metadata"]["labels"][key];
        // ServiceLB has pods for every Service.
        if *self == BALANCER { label.is_string() } else { *label == value }
    }

    fn stand_in(&self, inventory: &Inventory, address: Option<IpAddr>) -> Endpoint {
        let pod = Endpoint { address, ..inventory.plain_pod(NAMESPACE) };
        self.labels.iter().fold(pod, |pod, (key, value)| pod.with(Key::Label((*key).to_owned()), value))
    }
}

impl Flow {
    pub const ALL: [Flow; 6] =
        [Flow::ToDns, Flow::ToDnsMetrics, Flow::FromProxy, Flow::ToProxy, Flow::ToMetrics, Flow::FromBalancer];

    pub fn component(self) -> &'static Component {
        match self {
            Flow::ToDns | Flow::ToDnsMetrics => &DNS,
            Flow::FromProxy | Flow::ToProxy => &TRAEFIK,
            Flow::ToMetrics => &METRICS,
            Flow::FromBalancer => &BALANCER,
        }
    }

    pub fn direction(self) -> Direction {
        if matches!(self, Flow::FromProxy | Flow::FromBalancer) { Direction::Ingress } else { Direction::Egress }
    }

    /// The ports of the component, each with that of its replacement. Only the ports of pods have names.
    pub fn ports(self, enforcer: Enforcer) -> Vec<(Port, Port)> {
        let moved = |number, name, new| (Port::tcp(number, name), Port::tcp(new, ""));
        let dns = |name: &str| Port { protocol: "UDP", number: 53, name: name.to_owned() };
        match self {
            Flow::ToDns => vec![(dns("dns"), dns(if enforcer == Enforcer::BuiltIn { "dns" } else { "" }))],
            Flow::ToDnsMetrics => vec![moved(9153, "metrics", 9153)],
            Flow::ToProxy => vec![moved(8000, "web", 80), moved(8443, "websecure", 443), moved(9100, "metrics", 65420)],
            Flow::ToMetrics => vec![moved(10250, "https", 6443)],
            Flow::FromProxy | Flow::FromBalancer => Vec::new(),
        }
    }

    /// What takes the place of the pod `former`, as a list of alternatives. A connection works if all endpoints of one are allowed.
    pub fn successors(self, former: &Endpoint, enforcer: Enforcer, inventory: &Inventory) -> Vec<Vec<Endpoint>> {
        let entity = |name: &str| Endpoint::default().with(Key::Entity, name);
        let dns = Some(inventory.dns.unwrap_or(DEFAULT_DNS));
        let is_ingress = self.direction() == Direction::Ingress;
        match (self, enforcer) {
            (Flow::ToDns, Enforcer::BuiltIn) => {
                // An `ipBlock` also matches the DNS if it contains the whole cluster CIDR.
                let range = former.address.and_then(|pod| inventory.cluster_cidr(pod));
                let ends = [range.map(|it| it.network()), range.map(|it| it.broadcast())];
                vec![vec![DNS.stand_in(inventory, dns)], ends.map(|end| DNS.stand_in(inventory, end)).to_vec()]
            }
            (Flow::FromProxy, Enforcer::BuiltIn) => {
                let own =
                    inventory.plain_pod(NAMESPACE).with(Key::Label(TRAEFIK.labels[0].0.to_owned()), "coracle-ingress");
                let proxies =
                    inventory.nodes.iter().map(|it| TRAEFIK.stand_in(inventory, it.network.or(former.address)));
                vec![proxies.collect(), vec![own]]
            }
            (Flow::ToDns, Enforcer::Cilium) => vec![vec![entity("host")]],
            (Flow::ToDns, _) => vec![vec![Endpoint { address: dns, ..Endpoint::default() }]],
            (_, Enforcer::Cilium) if !is_ingress && inventory.nodes.len() == 1 => vec![vec![entity("host")]],
            (_, Enforcer::Cilium) => vec![vec![entity("remote-node")]],
            _ => {
                let addresses =
                    inventory.nodes.iter().map(|it| if is_ingress { it.tunnel.or(it.address) } else { it.address });
                vec![addresses.map(|address| Endpoint { address, ..entity("remote-node") }).collect()]
            }
        }
    }

    /// What happens to the pods of a policy that stops allowing the flow.
    pub fn loss(self, enforcer: Enforcer, loses_fqdns: bool) -> &'static str {
        match self {
            Flow::ToDns if loses_fqdns => {
                "its pods would reach nothing in toFQDNs: it has rules.dns only for CoreDNS's pods, and the built-in DNS server has no pods"
            }
            Flow::ToDns => {
                "its pods would resolve no names: it allows CoreDNS's pods, and the built-in DNS server has none"
            }
            Flow::ToDnsMetrics => {
                "its pods could not scrape the DNS metrics, which move from CoreDNS's pods to the nodes"
            }
            Flow::FromProxy if enforcer == Enforcer::BuiltIn => {
                "it admits Traefik by a label or an address that the built-in proxy does not have"
            }
            Flow::FromProxy => {
                "it admits Traefik's pods, but the built-in proxy connects from its node, so requests through any other node than the pod's would fail"
            }
            Flow::ToProxy => "it allows connections to Traefik's pods, but the built-in proxy listens on the nodes",
            Flow::ToMetrics => "it allows connections to the pod of metrics-server, whose API the servers take over",
            Flow::FromBalancer => {
                "it admits ServiceLB's pods, but connections will come from the client or from a node"
            }
        }
    }

    pub fn remedy(self, enforcer: Enforcer, inventory: &Inventory, loses_fqdns: bool) -> String {
        let nodes = match (enforcer, self.direction()) {
            (Enforcer::Cilium, _) => "the entities host and remote-node in a policy of Cilium",
            (_, Direction::Ingress) => "the nodes' addresses, including those of their tunnels",
            (_, Direction::Egress) => "the nodes' addresses",
        };
        match (self, enforcer) {
            (Flow::ToDns, Enforcer::Cilium) => {
                let rules = if loses_fqdns { ", with the same rules.dns as for CoreDNS" } else { "" };
                format!(
                    "also allow UDP and TCP port 53 to the entity host in a policy of Cilium{rules}, or {KEEP_COREDNS}"
                )
            }
            (Flow::ToDns, _) => {
                format!("also allow UDP and TCP port 53 to {}, or {KEEP_COREDNS}", inventory.dns.unwrap_or(DEFAULT_DNS))
            }
            (Flow::FromProxy, Enforcer::BuiltIn) => "select it by app.kubernetes.io/name: traefik alone".to_owned(),
            (Flow::FromProxy, _) => format!("also admit {nodes}, or keep Traefik; see docs/migrate-check.md"),
            (Flow::FromBalancer, _) => format!("also admit the clients' addresses, and {nodes}"),
            (Flow::ToDnsMetrics, _) => format!("also allow port 9153 to {nodes}"),
            (Flow::ToProxy, _) => format!("also allow ports 80 and 443, or 65420 for metrics, to {nodes}"),
            (Flow::ToMetrics, _) => "read metrics.k8s.io through the Kubernetes API, and allow that".to_owned(),
        }
    }
}
