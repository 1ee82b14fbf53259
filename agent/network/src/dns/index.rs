//! What the cluster's names mean: records of Services, endpoints and pods, as the Kubernetes DNS specification 1.1.0
//! lays them out.
//!
//! The index is changed a Service at a time and read under a short lock; a reader sees a Service as it was before or
//! after a change.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use coracle_apimachinery::ordering::Gather;
use tokio::sync::watch;

use crate::detours::Detours;

/// `namespace/name`.
pub type Key = (String, String);

/// Version of the specification, as `dns-version` reports it.
pub const VERSION: &str = "1.1.0";
/// Records that are made for one question: no message of 64 KiB holds more.
const MAX_RECORDS: usize = 4096;
/// Names that are tried for the reverse lookup of a detour, because each costs a forward lookup.
const MAX_DETOUR_NAMES: usize = 64;

/// A Service's part of the index.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Service {
    /// `spec.clusterIPs`; empty for a headless one.
    pub ips: Vec<IpAddr>,
    /// Target of a Service of type `ExternalName`.
    pub external_name: Option<String>,
    /// `spec.ports`.
    pub ports: Vec<Port>,
}

/// A named port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port {
    /// Name, lower case; may be empty.
    pub name: String,
    /// `tcp`, `udp`, `sctp`.
    pub protocol: String,
    /// Number.
    pub port: u16,
}

/// An EndpointSlice's part of the index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Slice {
    /// Name of the Service in the slice's namespace.
    pub service: String,
    /// The addresses of its ready endpoints.
    pub endpoints: Vec<Endpoint>,
    /// Ports.
    pub ports: Vec<Port>,
}

/// One address of a ready endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// Its label below the name of the Service.
    pub host: String,
    /// The address in the EndpointSlice.
    pub ip: IpAddr,
    /// `nodeName`.
    pub node: Option<Box<str>>,
    /// It has the primary address of a pod, because a selector has chosen it.
    pub is_of_pod: bool,
}

/// What a name has for a query type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// The name does not exist.
    NoName,
    /// The name exists; nothing of that type may be there. Unlike in CoreDNS, a mere parent of names exists too (RFC 8020).
    Data(Vec<Data>),
    /// The name is another one's alias.
    Alias(String),
}

/// One record's data. Names are without the final dot.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Data {
    /// A or AAAA.
    Address(IpAddr),
    /// SRV, and where its target is.
    Server {
        /// Port.
        port: u16,
        /// Share of the traffic.
        weight: u16,
        /// Name.
        target: String,
        /// Addresses of the name.
        addresses: Vec<IpAddr>,
    },
    /// PTR.
    Pointer(String),
    /// TXT.
    Text(String),
    /// NS.
    NameServer {
        /// Name.
        target: String,
        /// Addresses of the name.
        addresses: Vec<IpAddr>,
    },
}

/// Types of query that the cluster's names answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A.
    A,
    /// AAAA.
    Aaaa,
    /// SRV.
    Srv,
    /// PTR.
    Ptr,
    /// TXT.
    Txt,
    /// NS.
    Ns,
    /// Any other: names exist for it, and have nothing.
    Other,
}

impl Kind {
    fn wants(self, ip: IpAddr) -> bool {
        matches!((self, ip), (Self::A, IpAddr::V4(_)) | (Self::Aaaa, IpAddr::V6(_)))
    }
}

/// All names of the cluster.
#[derive(Debug, Default)]
pub struct Index {
    /// The cluster's domain, lower case, as labels.
    zone: Vec<String>,
    services: HashMap<Key, Arc<Service>>,
    slices: HashMap<Key, BTreeMap<String, Arc<Slice>>>,
    slice_owner: HashMap<Key, Key>,
    namespaces: HashSet<String>,
    /// Internal addresses by the name of the node.
    nodes: BTreeMap<String, Vec<IpAddr>>,
    /// Names of addresses.
    reverse: HashMap<IpAddr, BTreeSet<String>>,
    /// Addresses of the responder.
    own: Vec<IpAddr>,
    /// Without them, every name leads to the address in its object.
    pub(super) detours: Option<watch::Receiver<Detours>>,
}

impl Index {
    /// An empty cluster of that domain, whose responder has these addresses.
    pub fn new(domain: &str, own: Vec<IpAddr>) -> Self {
        let zone = domain.to_ascii_lowercase().split('.').map(str::to_owned).collect();
        Self { zone, own, ..Self::default() }
    }

    /// The cluster's domain.
    pub fn domain(&self) -> String {
        self.zone.join(".")
    }

    /// All Services.
    pub fn service_keys(&self) -> Vec<Key> {
        self.services.keys().cloned().collect()
    }

    /// All slices.
    pub fn slice_keys(&self) -> Vec<Key> {
        self.slice_owner.keys().cloned().collect()
    }

    /// All namespaces.
    pub fn namespace_keys(&self) -> Vec<String> {
        self.namespaces.iter().cloned().collect()
    }

    /// A Service exists with this content, or not.
    pub fn set_service(&mut self, key: &Key, service: Option<Service>) {
        if self.services.get(key).map(Arc::as_ref) == service.as_ref() {
            return;
        }
        let old = match service {
            Some(service) => self.services.insert(key.clone(), Arc::new(service)),
            None => self.services.remove(key),
        };
        let name = self.service_name(key);
        for ip in old.iter().flat_map(|old| &old.ips) {
            self.forget_name(*ip, &name);
        }
        let ips = self.services.get(key).map(|service| service.ips.clone()).unwrap_or_default();
        for ip in ips {
            self.reverse.entry(ip).or_default().insert(name.clone());
        }
    }

    /// A slice exists with this content, or not.
    pub fn set_slice(&mut self, key: &Key, slice: Option<Slice>) {
        if let Some(owner) = self.slice_owner.remove(key)
            && let Some(slices) = self.slices.get_mut(&owner)
        {
            let old = slices.remove(&key.1);
            if slices.is_empty() {
                self.slices.remove(&owner);
            }
            for Endpoint { host, ip, .. } in old.iter().flat_map(|old| &old.endpoints) {
                self.forget_name(*ip, &self.endpoint_name(&owner, host));
            }
        }
        if let Some(slice) = slice {
            let owner = (key.0.clone(), slice.service.clone());
            // The nodes behind the metrics port keep the reverse names that their network gives them.
            let is_nodes = key.0 == "kube-system"
                && matches!(slice.ports[..], [Port { port: coracle_apimachinery::metrics::DNS_METRICS_PORT, .. }]);
            for Endpoint { host, ip, .. } in slice.endpoints.iter().filter(|_| !is_nodes) {
                let name = self.endpoint_name(&owner, host);
                self.reverse.entry(*ip).or_default().insert(name);
            }
            self.slice_owner.insert(key.clone(), owner.clone());
            self.slices.entry(owner).or_default().insert(key.1.clone(), Arc::new(slice));
        }
    }

    /// A namespace exists or not.
    pub fn set_namespace(&mut self, name: &str, exists: bool) {
        if exists {
            self.namespaces.insert(name.to_owned());
        } else {
            self.namespaces.remove(name);
        }
    }

    /// All nodes that have an address.
    pub fn node_keys(&self) -> Vec<String> {
        self.nodes.keys().cloned().collect()
    }

    /// A node has these addresses; none when it is gone.
    pub fn set_node(&mut self, name: &str, ips: Vec<IpAddr>) {
        if ips.is_empty() {
            self.nodes.remove(name);
        } else {
            self.nodes.insert(name.to_owned(), ips);
        }
    }

    /// The addresses of a node.
    pub fn node(&self, name: &str) -> Option<Vec<IpAddr>> {
        Some(self.nodes.get(name)?.iter().map(|ip| self.unambiguous(name, *ip)).collect())
    }

    /// A name must not lead to another machine that has the same address as the node, so it leads to the node's detour.
    fn unambiguous(&self, node: &str, ip: IpAddr) -> IpAddr {
        match self.detours.as_ref().map(watch::Receiver::borrow) {
            Some(detours) if detours.is_ambiguous(node, ip) => detours.resolve(node, ip),
            _ => ip,
        }
    }

    /// The address that the service proxy would use, if any. A client that got the node's own address would send in clear before the
    /// kernel diverts it, and always from the host's network, to an unlisted port, or within a subnet of this machine.
    fn address_of(&self, endpoint: &Endpoint) -> Option<IpAddr> {
        let Some((node, detours)) = endpoint.node.as_deref().zip(self.detours.as_ref()) else {
            return Some(endpoint.ip);
        };
        let detours = detours.borrow();
        (!detours.withholds(node, endpoint.ip, endpoint.is_of_pod)).then(|| detours.resolve(node, endpoint.ip))
    }

    /// The node that has an address.
    pub fn node_at(&self, ip: IpAddr) -> Option<String> {
        self.nodes.iter().find(|(_, ips)| ips.contains(&ip)).map(|(name, _)| name.clone())
    }

    fn forget_name(&mut self, ip: IpAddr, name: &str) {
        if let Some(names) = self.reverse.get_mut(&ip) {
            names.remove(name);
            if names.is_empty() {
                self.reverse.remove(&ip);
            }
        }
    }

    fn service_name(&self, (namespace, name): &Key) -> String {
        format!("{name}.{namespace}.svc.{}", self.domain())
    }

    fn endpoint_name(&self, key: &Key, host: &str) -> String {
        format!("{host}.{}", self.service_name(key))
    }

    /// Whether the cluster answers for the name (lower-case labels, leftmost first).
    pub fn is_ours(&self, labels: &[String]) -> bool {
        labels.ends_with(&self.zone)
    }

    /// Names of an address; `None` when the cluster does not know it.
    pub fn names_of(&self, ip: IpAddr) -> Option<Vec<String>> {
        let names = self.reverse.get(&ip).map(|names| names.iter().take(MAX_RECORDS).cloned().collect());
        names.or_else(|| self.names_of_detour(ip))
    }

    /// The names of endpoints that lead to a node's overlay address. Peers such as etcd identify a client by them.
    fn names_of_detour(&self, ip: IpAddr) -> Option<Vec<String>> {
        let replaced = self.detours.as_ref()?.borrow().replaced_by(ip)?;
        let kind = if ip.is_ipv6() { Kind::Aaaa } else { Kind::A };
        // Several nodes may have the replaced address.
        let leads_there = |name: &&String| {
            let labels: Vec<String> = name.split('.').map(str::to_owned).collect();
            matches!(self.lookup(&labels, kind), Answer::Data(data) if data.contains(&Data::Address(ip)))
        };
        let candidates = self.reverse.get(&replaced)?.iter().take(MAX_DETOUR_NAMES);
        let names: Vec<String> = candidates.filter(leads_there).cloned().collect();
        (!names.is_empty()).then_some(names)
    }

    /// Answers for a name below the cluster's domain (lower-case labels, leftmost first).
    pub fn lookup(&self, labels: &[String], kind: Kind) -> Answer {
        let Some(below) = labels.strip_suffix(self.zone.as_slice()) else { return Answer::NoName };
        let below: Vec<&str> = below.iter().map(String::as_str).collect();
        match below.as_slice() {
            [] if kind == Kind::Ns => {
                let target = format!("kube-dns.kube-system.svc.{}", self.domain());
                Answer::Data(vec![Data::NameServer { target, addresses: self.own.clone() }])
            }
            [] | ["svc" | "pod" | "dns"] => Answer::Data(Vec::new()),
            ["dns-version"] => Answer::Data(if kind == Kind::Txt { vec![Data::Text(VERSION.into())] } else { vec![] }),
            ["ns", "dns"] => addresses(&self.own, kind),
            [namespace, "svc" | "pod"] => self.namespace(namespace),
            [above @ .., address, namespace, "pod"] if above.len() <= 2 => self.pod(address, namespace, kind),
            [service, namespace, "svc"] => self.service(service, namespace, kind),
            [host, service, namespace, "svc"] => self.endpoint(host, service, namespace, kind),
            [port, protocol, service, namespace, "svc"] => self.port(port, protocol, service, namespace, kind),
            _ => Answer::NoName,
        }
    }

    fn has_namespace(&self, namespace: &str) -> bool {
        self.namespaces.contains(namespace)
    }

    fn namespace(&self, namespace: &str) -> Answer {
        if self.has_namespace(namespace) { Answer::Data(Vec::new()) } else { Answer::NoName }
    }

    /// `10-42-0-7.default.pod`: the name says the address; no pod is looked up.
    fn pod(&self, name: &str, namespace: &str, kind: Kind) -> Answer {
        match pod_address(name) {
            Some(ip) if self.has_namespace(namespace) => addresses(&[ip], kind),
            _ => Answer::NoName,
        }
    }

    fn find(&self, service: &str, namespace: &str) -> Option<(Key, Arc<Service>)> {
        let key = (namespace.to_owned(), service.to_owned());
        let found = self.services.get(&key)?.clone();
        Some((key, found))
    }

    fn slices_of(&self, key: &Key) -> impl Iterator<Item = &Slice> {
        self.slices.get(key).into_iter().flat_map(BTreeMap::values).map(Arc::as_ref)
    }

    fn service(&self, service: &str, namespace: &str, kind: Kind) -> Answer {
        let Some((key, found)) = self.find(service, namespace) else { return Answer::NoName };
        if let Some(target) = &found.external_name {
            // An address in place of a name is valid in the API; CoreDNS serves nothing for it.
            return if target.parse::<IpAddr>().is_ok() { Answer::NoName } else { Answer::Alias(target.clone()) };
        }
        let headless = self.slices_of(&key).filter(|_| found.ips.is_empty());
        let ips = headless.flat_map(|slice| &slice.endpoints).filter_map(|endpoint| self.address_of(endpoint));
        let mut ips = ips.chain(found.ips.iter().copied()).peekable();
        match kind {
            // A headless Service without any endpoint has no name, as with CoreDNS.
            _ if ips.peek().is_none() => Answer::NoName,
            Kind::Srv => weighted(self.servers(&key, &found, |_| true)),
            _ => distinct_addresses(ips, kind),
        }
    }

    fn endpoint(&self, host: &str, service: &str, namespace: &str, kind: Kind) -> Answer {
        let Some((key, found)) = self.find(service, namespace) else { return Answer::NoName };
        if found.external_name.is_some() {
            return Answer::NoName;
        }
        // `_tcp.web.default.svc` is the empty node above its ports.
        if host.strip_prefix('_').is_some_and(|protocol| found.ports.iter().any(|port| port.protocol == protocol)) {
            return Answer::Data(Vec::new());
        }
        let slices = self.slices_of(&key);
        let mut ips = slices
            .flat_map(|slice| &slice.endpoints)
            .filter(|endpoint| endpoint.host == host)
            .filter_map(|endpoint| self.address_of(endpoint))
            .peekable();
        if ips.peek().is_none() {
            return Answer::NoName;
        }
        if kind == Kind::Srv {
            return weighted(self.endpoint_servers(&key, Some(host), |_| true));
        }
        distinct_addresses(ips, kind)
    }

    fn port(&self, port: &str, protocol: &str, service: &str, namespace: &str, kind: Kind) -> Answer {
        // CoreDNS does not insist on the underscores.
        let [port, protocol] = [port, protocol].map(|label| label.strip_prefix('_').unwrap_or(label));
        let Some((key, found)) = self.find(service, namespace) else { return Answer::NoName };
        if found.external_name.is_some() {
            return Answer::NoName;
        }
        let servers = self.servers(&key, &found, |candidate| candidate.name == port && candidate.protocol == protocol);
        match kind {
            _ if servers.is_empty() => Answer::NoName,
            Kind::Srv => weighted(servers),
            _ => addresses(&Vec::from_iter(servers.into_values().flat_map(|it| it.1).gather::<BTreeSet<_>>()), kind),
        }
    }

    /// One target for a Service with an address, one for each endpoint of a headless one.
    fn servers(&self, key: &Key, service: &Service, wanted: impl Fn(&Port) -> bool) -> Targets {
        if service.ips.is_empty() {
            return self.endpoint_servers(key, None, wanted);
        }
        let ports: BTreeSet<u16> = service.ports.iter().filter(|port| wanted(port)).map(|port| port.port).gather();
        let target =
            (!ports.is_empty()).then(|| (self.service_name(key), (ports, service.ips.iter().copied().collect())));
        target.into_iter().collect()
    }

    /// An endpoint of both families is in two slices, and is one target.
    fn endpoint_servers(&self, key: &Key, only: Option<&str>, wanted: impl Fn(&Port) -> bool) -> Targets {
        // Twice the records, for endpoints that are in the slices of both families.
        let (mut targets, mut room) = (Targets::new(), 2 * MAX_RECORDS);
        for slice in self.slices_of(key) {
            let ports: Vec<u16> = slice.ports.iter().filter(|port| wanted(port)).map(|port| port.port).collect();
            let is_wanted = |host: &str| !ports.is_empty() && only.is_none_or(|only| only == host);
            for endpoint in slice.endpoints.iter().filter(|endpoint| is_wanted(&endpoint.host)) {
                let Some(ip) = self.address_of(endpoint) else { continue };
                let target = targets.entry(self.endpoint_name(key, &endpoint.host)).or_default();
                target.0.extend(ports.iter().take(room));
                target.1.insert(ip);
                room = room.saturating_sub(ports.len());
                if room == 0 {
                    return targets;
                }
            }
        }
        targets
    }
}

/// Ports and addresses by the target of SRV records.
type Targets = BTreeMap<String, (BTreeSet<u16>, BTreeSet<IpAddr>)>;

fn addresses(ips: &[IpAddr], kind: Kind) -> Answer {
    Answer::Data(ips.iter().filter(|ip| kind.wants(**ip)).map(|ip| Data::Address(*ip)).collect())
}

fn distinct_addresses(ips: impl Iterator<Item = IpAddr>, kind: Kind) -> Answer {
    let ips: BTreeSet<IpAddr> = ips.filter(|ip| kind.wants(*ip)).take(MAX_RECORDS).gather();
    addresses(&Vec::from_iter(ips), kind)
}

fn weighted(targets: Targets) -> Answer {
    let count: usize = targets.values().map(|(ports, _)| ports.len()).sum();
    let weight = u16::try_from(100 / count.max(1)).unwrap_or(1).max(1);
    let data = targets.iter().flat_map(|(target, (ports, ips))| {
        let addresses = || ips.iter().copied().collect();
        ports.iter().map(move |&port| Data::Server { port, weight, target: target.clone(), addresses: addresses() })
    });
    Answer::Data(data.take(MAX_RECORDS).collect())
}

/// `10-42-0-7`, `fd00-42--7`.
fn pod_address(name: &str) -> Option<IpAddr> {
    let four = name.replace('-', ".").parse::<Ipv4Addr>().map(IpAddr::from);
    four.or_else(|_| name.replace('-', ":").parse::<Ipv6Addr>().map(IpAddr::from)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> Key {
        ("n".to_owned(), name.to_owned())
    }

    fn index() -> Index {
        let mut index = Index::new("cluster.local", vec!["10.43.0.10".parse().unwrap()]);
        index.set_namespace("n", true);
        let web = r#"{"spec":{"clusterIP":"10.43.0.5","ports":[{"name":"http","port":80,"protocol":"TCP"}]}}"#;
        index.set_service(&key("web"), Some(Service::parse(web.as_bytes()).unwrap()));
        let db = r#"{"spec":{"clusterIP":"None","clusterIPs":["None"],"ports":[{"name":"sql","port":5432}]}}"#;
        index.set_service(&key("db"), Some(Service::parse(db.as_bytes()).unwrap()));
        let out = r#"{"spec":{"type":"ExternalName","externalName":"example.org."}}"#;
        index.set_service(&key("out"), Some(Service::parse(out.as_bytes()).unwrap()));
        let slice = r#"{"metadata":{"labels":{"kubernetes.io/service-name":"db"}},"ports":[{"name":"sql","port":5432}],
            "endpoints":[{"addresses":["10.42.0.7"],"hostname":"db-0"},{"addresses":["10.42.0.8"]},
            {"addresses":["10.42.0.9"],"conditions":{"ready":false}}]}"#;
        index.set_slice(&key("db-x"), Slice::parse(slice.as_bytes()).unwrap());
        index
    }

    fn query(index: &Index, name: &str, kind: Kind) -> Answer {
        let labels: Vec<String> = name.split('.').map(str::to_owned).collect();
        index.lookup(&labels, kind)
    }

    fn ips(texts: &[&str]) -> Answer {
        Answer::Data(texts.iter().map(|text| Data::Address(text.parse().unwrap())).collect())
    }

    #[test]
    fn names_that_exist_have_no_data_of_other_types_and_others_do_not_exist() {
        let index = index();
        for (name, kind, expected) in [
            ("web.n.svc.cluster.local", Kind::A, ips(&["10.43.0.5"])),
            ("web.n.svc.cluster.local", Kind::Aaaa, ips(&[])),
            ("web.n.svc.cluster.local", Kind::Other, ips(&[])),
            ("absent.n.svc.cluster.local", Kind::A, Answer::NoName),
            ("web.other.svc.cluster.local", Kind::A, Answer::NoName),
            ("n.svc.cluster.local", Kind::A, ips(&[])),
            ("other.svc.cluster.local", Kind::A, Answer::NoName),
            ("cluster.local", Kind::A, ips(&[])),
            ("db.n.svc.cluster.local", Kind::A, ips(&["10.42.0.7", "10.42.0.8"])),
            ("db-0.db.n.svc.cluster.local", Kind::A, ips(&["10.42.0.7"])),
            ("10-42-0-8.db.n.svc.cluster.local", Kind::A, ips(&["10.42.0.8"])),
            ("10-42-0-9.db.n.svc.cluster.local", Kind::A, Answer::NoName),
            ("10-42-0-99.n.pod.cluster.local", Kind::A, ips(&["10.42.0.99"])),
            ("10-42-0-99.other.pod.cluster.local", Kind::A, Answer::NoName),
            ("x.n.pod.cluster.local", Kind::A, Answer::NoName),
            ("out.n.svc.cluster.local", Kind::A, Answer::Alias("example.org".into())),
            ("dns-version.cluster.local", Kind::Txt, Answer::Data(vec![Data::Text("1.1.0".into())])),
            ("_http._tcp.web.n.svc.cluster.local", Kind::A, ips(&["10.43.0.5"])),
            ("http.tcp.web.n.svc.cluster.local", Kind::Other, ips(&[])),
            ("_http._udp.web.n.svc.cluster.local", Kind::Srv, Answer::NoName),
            ("a.b.c.d.e.f.svc.cluster.local", Kind::A, Answer::NoName),
        ] {
            assert_eq!(query(&index, name, kind), expected, "{name} {kind:?}");
        }
    }

    #[test]
    fn servers_point_to_the_service_or_to_each_endpoint() {
        let index = index();
        let web = Data::Server {
            port: 80,
            weight: 100,
            target: "web.n.svc.cluster.local".into(),
            addresses: vec!["10.43.0.5".parse().unwrap()],
        };
        assert_eq!(query(&index, "_http._tcp.web.n.svc.cluster.local", Kind::Srv), Answer::Data(vec![web]));
        let Answer::Data(servers) = query(&index, "_sql._tcp.db.n.svc.cluster.local", Kind::Srv) else { panic!() };
        let targets: Vec<_> = servers
            .iter()
            .map(|data| match data {
                Data::Server { target, weight, .. } => (target.as_str(), *weight),
                _ => panic!(),
            })
            .collect();
        assert_eq!(targets, [("10-42-0-8.db.n.svc.cluster.local", 50), ("db-0.db.n.svc.cluster.local", 50)]);
    }

    #[test]
    fn endpoints_of_both_families_without_ports_and_with_several_addresses_are_named_as_by_coredns() {
        let mut index = index();
        let six = r#"{"metadata":{"labels":{"kubernetes.io/service-name":"db"}},"ports":[{"name":"sql","port":5432}],
            "endpoints":[{"addresses":["fd42::7"],"hostname":"db-0"},{"addresses":["fd42::8","fd42:1::"]}]}"#;
        index.set_slice(&key("db-6"), Slice::parse(six.as_bytes()).unwrap());
        let (target, addresses) =
            ("db-0.db.n.svc.cluster.local", ["10.42.0.7", "fd42::7"].map(|ip| ip.parse().unwrap()));
        let server = Data::Server { port: 5432, weight: 100, target: target.into(), addresses: addresses.into() };
        assert_eq!(query(&index, target, Kind::Srv), Answer::Data(vec![server]));
        assert_eq!(query(&index, "fd42-1--0.db.n.svc.cluster.local", Kind::Aaaa), ips(&["fd42:1::"]));
        index.set_service(&key("bare"), Some(Service::default()));
        let endpoints = vec![Endpoint { host: "a".to_owned(), ip: addresses[0], node: None, is_of_pod: false }];
        index.set_slice(&key("bare-1"), Some(Slice { service: "bare".into(), endpoints, ports: Vec::new() }));
        assert_eq!(query(&index, "bare.n.svc.cluster.local", Kind::Srv), ips(&[]));
        index.set_service(&key("ip"), Some(Service { external_name: Some("192.0.2.1".into()), ..Service::default() }));
        assert_eq!(query(&index, "ip.n.svc.cluster.local", Kind::A), Answer::NoName);
    }

    #[test]
    fn no_name_leads_to_an_address_that_another_machine_may_have() {
        let mut index = index();
        let slice = r#"{"metadata":{"labels":{"kubernetes.io/service-name":"db"}},"ports":[{"name":"sql","port":5432}],
            "endpoints":[{"addresses":["192.168.1.10"],"nodeName":"here"},
            {"addresses":["192.168.1.10"],"nodeName":"twin","hostname":"far"},
            {"addresses":["198.51.100.1"],"nodeName":"vps"},{"addresses":["10.42.1.7"],"nodeName":"twin"}]}"#;
        index.set_slice(&key("db-x"), Slice::parse(slice.as_bytes()).unwrap());
        index.set_node("home", vec!["192.168.1.11".parse().unwrap()]);
        let (detours, receiver) = watch::channel(crate::detours::tests::relayed());
        index.detours = Some(receiver);
        let all = ips(&["10.42.1.1", "10.42.1.7", "10.42.4.1", "192.168.1.10"]);
        assert_eq!(query(&index, "db.n.svc.cluster.local", Kind::A), all);
        assert_eq!(query(&index, "_sql._tcp.db.n.svc.cluster.local", Kind::A), all);
        assert_eq!(query(&index, "far.db.n.svc.cluster.local", Kind::A), ips(&["10.42.1.1"]));
        let names = |ip: &str| index.names_of(ip.parse().unwrap());
        assert_eq!(names("10.42.1.1"), Some(vec!["far.db.n.svc.cluster.local".to_owned()]));
        assert_eq!(names("10.42.4.1"), Some(vec!["198-51-100-1.db.n.svc.cluster.local".to_owned()]));
        assert_eq!(names("10.42.2.1"), None);
        assert_eq!(index.node("home"), Some(vec!["10.42.2.1".parse().unwrap()]));
        detours.send_replace(Detours::default());
        assert_eq!(query(&index, "far.db.n.svc.cluster.local", Kind::A), ips(&["192.168.1.10"]));
    }

    #[test]
    fn no_name_of_an_endpoint_leads_past_the_encryption() {
        let mut index = index();
        let slice = r#"{"metadata":{"labels":{"kubernetes.io/service-name":"db"}},"ports":[{"name":"sql","port":5432}],
            "endpoints":[{"addresses":["198.51.100.1"],"nodeName":"vps"},{"addresses":["203.0.113.9"]}]}"#;
        index.set_slice(&key("db-x"), Slice::parse(slice.as_bytes()).unwrap());
        index.set_node("vps", vec!["198.51.100.1".parse().unwrap()]);
        let expected: [&[&str]; 3] = [&["203.0.113.9"], &["203.0.113.9"], &["10.42.4.1", "203.0.113.9"]];
        for (detours, expected) in crate::detours::tests::joining().into_iter().zip(expected) {
            index.detours = Some(watch::channel(detours).1);
            assert_eq!(query(&index, "db.n.svc.cluster.local", Kind::A), ips(expected));
            assert_eq!(query(&index, "_sql._tcp.db.n.svc.cluster.local", Kind::A), ips(expected));
            assert_eq!(index.node("vps"), Some(vec!["198.51.100.1".parse().unwrap()]));
        }
    }

    #[test]
    fn addresses_have_names_as_long_as_their_owners_exist() {
        let mut index = index();
        let names = |index: &Index, ip: &str| index.names_of(ip.parse().unwrap());
        assert_eq!(names(&index, "10.43.0.5"), Some(vec!["web.n.svc.cluster.local".to_owned()]));
        assert_eq!(names(&index, "10.42.0.7"), Some(vec!["db-0.db.n.svc.cluster.local".to_owned()]));
        index.set_slice(&key("db-x"), None);
        index.set_service(&key("web"), None);
        assert_eq!(names(&index, "10.43.0.5"), None);
        assert_eq!(names(&index, "10.42.0.7"), None);
        assert_eq!(query(&index, "db.n.svc.cluster.local", Kind::A), Answer::NoName);
    }

    #[test]
    fn an_answer_has_no_more_records_than_a_message_holds() {
        let records = |ports: u16, endpoints: u32, kind| {
            let mut index = index();
            index.set_service(&key("wide"), Some(Service::parse(br#"{"spec":{"clusterIP":"None"}}"#).unwrap()));
            let ports = (1..=ports).map(|port| Port { name: String::new(), protocol: "tcp".into(), port }).collect();
            let endpoints = (0..endpoints)
                .map(|n| Endpoint {
                    host: format!("h{n}"),
                    ip: Ipv4Addr::from_bits(n).into(),
                    node: None,
                    is_of_pod: false,
                })
                .collect();
            index.set_slice(&key("wide-1"), Some(Slice { service: "wide".into(), endpoints, ports }));
            let labels = ["wide", "n", "svc", "cluster", "local"].map(str::to_owned);
            let Answer::Data(data) = index.lookup(&labels, kind) else { panic!("no data") };
            data.len()
        };
        assert_eq!([records(64, 64, Kind::Srv), records(1000, 1000, Kind::Srv)], [4096; 2]);
        assert_eq!([records(1, 4096, Kind::A), records(1, 4097, Kind::A)], [4096; 2]);
    }
}
