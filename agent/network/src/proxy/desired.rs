//! What one Service wants in the kernel. Pure: models in, elements and chains out.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use coracle_apimachinery::ordering::Gather;
use sha2::{Digest, Sha256};

use super::super::Protocol;
use super::super::netlink::route::octets;
use super::super::nft::expr::{Address, Expr};
use super::super::nft::{ElementData, Family};
use super::super::overlay::plan::PORT as OVERLAY_PORT;
use super::model::{Endpoint, Key, Service, ServicePort, Slice};
use super::tables::{Balancer, Map, address_registers, mark_for_masquerade, within};
use crate::detours::Detours;

/// Where an element lives, and its key in register layout.
pub type ElementKey = (Family, Map, Vec<u8>);

/// Everything that one Service puts into the tables.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Contribution {
    /// Elements of the fixed maps.
    pub elements: BTreeMap<ElementKey, ElementData>,
    /// Shared chains that the elements go to.
    pub balancers: BTreeSet<(Family, Balancer, u32)>,
    /// Chains of its own (session affinity).
    pub chains: BTreeMap<(Family, String), Vec<Vec<Expr>>>,
    /// Dynamic sets of its own, with their seconds.
    pub sets: BTreeMap<(Family, String), u32>,
}

/// A transport address that can be claimed by one Service only.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Frontend {
    /// The address, or the family of the node's addresses for a node port.
    pub at: FrontendAddress,
    /// Transport protocol.
    pub protocol: Protocol,
    /// Port.
    pub port: u16,
}

/// See [`Frontend`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FrontendAddress {
    /// An address of `spec.clusterIPs`.
    Cluster(IpAddr),
    /// An external address.
    External(IpAddr),
    /// All addresses of the node.
    Node(Family),
}

impl Frontend {
    fn family(&self) -> Family {
        match self.at {
            FrontendAddress::Cluster(ip) | FrontendAddress::External(ip) => Family::of(ip),
            FrontendAddress::Node(family) => family,
        }
    }

    /// The part of a map's key that names the frontend.
    fn key(&self) -> Vec<u8> {
        match self.at {
            FrontendAddress::Cluster(ip) | FrontendAddress::External(ip) => address_key(ip, self.protocol, self.port),
            FrontendAddress::Node(_) => port_key(self.protocol, self.port),
        }
    }
}

/// Number of a transport protocol.
pub fn protocol_number(protocol: Protocol) -> u8 {
    match protocol {
        Protocol::Tcp => libc::IPPROTO_TCP as u8,
        Protocol::Udp => libc::IPPROTO_UDP as u8,
        Protocol::Sctp => libc::IPPROTO_SCTP as u8,
    }
}

/// protocol . port in register layout.
pub fn port_key(protocol: Protocol, port: u16) -> Vec<u8> {
    let [high, low] = port.to_be_bytes();
    vec![protocol_number(protocol), 0, 0, 0, high, low, 0, 0]
}

/// address . protocol . port in register layout.
pub fn address_key(ip: IpAddr, protocol: Protocol, port: u16) -> Vec<u8> {
    let mut key = octets(ip);
    key.extend(port_key(protocol, port));
    key
}

/// address . port in register layout.
pub fn target(ip: IpAddr, port: u16) -> Vec<u8> {
    let mut value = octets(ip);
    let [high, low] = port.to_be_bytes();
    value.extend([high, low, 0, 0]);
    value
}

/// Every frontend that a Service asks for on one port, `families` being those that have tables.
pub fn frontends(service: &Service, port: &ServicePort, families: &[Family]) -> Vec<Frontend> {
    let mut found = Vec::new();
    let mut add = |at, number| {
        let frontend = Frontend { at, protocol: port.protocol, port: number };
        if families.contains(&frontend.family()) {
            found.push(frontend);
        }
    };
    service.cluster_ips.iter().for_each(|ip| add(FrontendAddress::Cluster(*ip), port.port));
    // An external address may be a node's: whoever got the packets between nodes would see the traffic of all pods.
    if (port.protocol, port.port) != (Protocol::Udp, OVERLAY_PORT) {
        service.external_ips.iter().for_each(|ip| add(FrontendAddress::External(*ip), port.port));
    }
    if let Some(node_port) = port.node_port {
        // Node ports answer in the families that the Service has.
        let own: BTreeSet<Family> = service.cluster_ips.iter().map(|ip| Family::of(*ip)).gather();
        own.into_iter().for_each(|family| add(FrontendAddress::Node(family), node_port));
    }
    found
}

/// Which endpoints traffic may go to.
#[derive(Debug, Clone, Copy)]
pub enum EndpointScope<'a> {
    /// Those on this node.
    Node,
    /// All, or those that hints give to this node or its zone.
    Cluster(&'a NodeFacts),
}

/// The endpoints that a port's traffic goes to: ready ones, or, when there is none, those that still serve while they
/// terminate (KEP-1669).
fn usable(endpoints: &[(&Endpoint, u16)], reach: EndpointScope<'_>) -> Vec<(IpAddr, u16)> {
    let hinted = match reach {
        EndpointScope::Node => Hinted::Nobody,
        EndpointScope::Cluster(node) => hints(endpoints, node),
    };
    let pick = |wanted: &dyn Fn(&Endpoint) -> bool| {
        let found: BTreeSet<(IpAddr, u16)> = endpoints
            .iter()
            .filter(|(endpoint, _)| wanted(endpoint) && (endpoint.local || matches!(reach, EndpointScope::Cluster(_))))
            .map(|(endpoint, port)| match reach {
                EndpointScope::Node => (endpoint.ip, *port),
                EndpointScope::Cluster(node) => node.resolve(endpoint, *port),
            })
            .gather();
        found.into_iter().collect::<Vec<_>>()
    };
    let ready = pick(&|endpoint| endpoint.ready && hinted.gives(endpoint));
    if ready.is_empty() { pick(&|endpoint| endpoint.serving && endpoint.terminating) } else { ready }
}

/// Whom the hints of all ready endpoints together are followed for.
#[derive(Debug, Clone, Copy)]
enum Hinted<'a> {
    Nobody,
    Node(&'a str),
    Zone(&'a str),
}

impl Hinted<'_> {
    fn gives(self, endpoint: &Endpoint) -> bool {
        match self {
            Self::Nobody => true,
            Self::Node(name) => endpoint.for_nodes.iter().any(|hint| hint == name),
            Self::Zone(zone) => endpoint.for_zones.iter().any(|hint| hint == zone),
        }
    }
}

/// Hints are followed when every ready endpoint has one and one of them is for us (KEP-2433, KEP-3015).
fn hints<'a>(endpoints: &[(&Endpoint, u16)], node: &'a NodeFacts) -> Hinted<'a> {
    let ready = || endpoints.iter().map(|(endpoint, _)| *endpoint).filter(|endpoint| endpoint.ready);
    let holds = |hinted: Hinted<'_>, hints: fn(&Endpoint) -> &[String]| {
        ready().all(|endpoint| !hints(endpoint).is_empty()) && ready().any(|endpoint| hinted.gives(endpoint))
    };
    if holds(Hinted::Node(&node.name), |endpoint| &endpoint.for_nodes) {
        return Hinted::Node(&node.name);
    }
    match &node.zone {
        Some(zone) if holds(Hinted::Zone(zone), |endpoint| &endpoint.for_zones) => Hinted::Zone(zone),
        _ => Hinted::Nobody,
    }
}

/// Endpoints that are considered for all ports of a Service together: ten times what its budget holds.
const SCANNED_MAX: usize = 1_000_000;

/// Addresses and ports of endpoints.
pub type Targets = Vec<(IpAddr, u16)>;

/// Slices, each with its number of a port.
type PortSlices<'a> = Vec<(&'a Slice, u16)>;

/// The slices of a Service by its ports.
#[derive(Debug)]
pub struct Endpoints<'a> {
    by_port: BTreeMap<(&'a str, Protocol, Family), PortSlices<'a>>,
    /// Those that have a port of the Service.
    slices: Vec<&'a Slice>,
    /// For each port.
    scanned: usize,
}

impl<'a> Endpoints<'a> {
    /// Takes time linear in the size of the objects.
    pub fn new(service: &'a Service, slices: impl Iterator<Item = &'a Slice>) -> Self {
        let ports: BTreeSet<(&str, Protocol)> = service.ports.iter().map(|port| (&*port.name, port.protocol)).gather();
        let mut found =
            Self { by_port: BTreeMap::new(), slices: Vec::new(), scanned: SCANNED_MAX / ports.len().max(1) };
        for slice in slices {
            let families: BTreeSet<Family> = slice.endpoints.iter().map(|endpoint| Family::of(endpoint.ip)).gather();
            let mut own = slice.ports.iter().filter(|port| ports.contains(&(&*port.name, port.protocol))).peekable();
            found.slices.extend(own.peek().map(|_| slice));
            for (port, family) in own.flat_map(|port| families.iter().map(move |family| (port, *family))) {
                found.by_port.entry((&port.name, port.protocol, family)).or_default().push((slice, port.port));
            }
        }
        found
    }

    /// Each endpoint of each slice, whatever its ports.
    pub fn all(&self) -> impl Iterator<Item = &'a Endpoint> {
        self.slices.iter().flat_map(|slice| &slice.endpoints)
    }

    /// Whether there are endpoints and all their addresses pass the test.
    pub fn are_all(&self, test: impl Fn(IpAddr) -> bool) -> bool {
        self.all().next().is_some() && self.all().all(|endpoint| test(endpoint.ip))
    }

    /// The most that a port has in one family.
    pub fn most(&self) -> usize {
        let count = |slices: &Vec<(&Slice, u16)>| slices.iter().map(|(slice, _)| slice.endpoints.len()).sum::<usize>();
        self.by_port.values().map(count).max().unwrap_or_default()
    }

    /// Where a port leads in the cluster and on this node: at most `limit` endpoints each, and other ones on each node.
    pub fn targets(&self, port: &'a ServicePort, family: Family, node: &NodeFacts, limit: usize) -> [Targets; 2] {
        let slices = self.by_port.get(&(&*port.name, port.protocol, family)).into_iter().flatten();
        let all = slices.flat_map(|(slice, number)| slice.endpoints.iter().map(move |endpoint| (endpoint, *number)));
        let all = all.filter(|(endpoint, _)| Family::of(endpoint.ip) == family).take(self.scanned);
        let all: Vec<_> = all.filter(|(endpoint, _)| !endpoint.is_withheld(&node.detours)).collect();
        let mut reachable = if node.lost_nodes.is_empty() { Vec::new() } else { all.clone() };
        reachable.retain(|(endpoint, _)| !endpoint.is_on(&node.lost_nodes));
        [EndpointScope::Cluster(node), EndpointScope::Node].map(|scope| {
            let mut targets = usable(&reachable, scope);
            if targets.is_empty() {
                targets = usable(&all, scope);
            }
            if targets.len() > limit {
                let digest = Sha256::digest(&node.name);
                let offset = usize::from(u16::from_be_bytes([digest[0], digest[1]])) % targets.len();
                targets.rotate_left(offset);
                targets.truncate(limit);
            }
            targets
        })
    }
}

/// What depends on the node only.
#[derive(Debug, Clone, Default)]
pub struct NodeFacts {
    /// Families that have tables.
    pub families: Vec<Family>,
    /// Addresses whose frontends a local socket answers.
    pub cluster_dns: Vec<IpAddr>,
    /// The node's name, for hints.
    pub name: String,
    /// The node's zone, for hints.
    pub zone: Option<String>,
    /// The nodes that it cannot reach. Their endpoints are used only without others.
    pub lost_nodes: BTreeSet<String>,
    /// The nodes that it reaches at other addresses than their own.
    pub detours: Detours,
    /// Where it reaches the servers that are behind port forwards.
    pub forwards: BTreeMap<SocketAddr, SocketAddr>,
}

impl NodeFacts {
    /// Where this node reaches a port of an endpoint. The endpoints of servers name no node.
    fn resolve(&self, endpoint: &Endpoint, port: u16) -> (IpAddr, u16) {
        match self.forwards.get(&SocketAddr::new(endpoint.ip, port)) {
            Some(forward) if endpoint.node.is_none() => (forward.ip(), forward.port()),
            _ => (endpoint.resolve(&self.detours), port),
        }
    }
}

/// What `service` wants in the kernel, given its endpoints, for the frontends that it has been granted with at most
/// `limit` endpoints each.
pub fn contribution<'a>(
    key: &Key,
    service: &'a Service,
    endpoints: &Endpoints<'a>,
    node: &NodeFacts,
    limit: usize,
    granted: impl Fn(&Frontend) -> bool,
) -> Contribution {
    let mut out = Contribution::default();
    for family in &node.families {
        for port in &service.ports {
            let [cluster, local] = endpoints.targets(port, *family, node, limit);
            let mut builder = Builder { key, service, port, family: *family, out: &mut out };
            for frontend in frontends(service, port, &[*family]).into_iter().filter(|frontend| granted(frontend)) {
                coracle_tasks::budget::checkpoint();
                let (balancer, local_balancer) = match frontend.at {
                    FrontendAddress::Cluster(ip) => {
                        if !node.cluster_dns.contains(&ip) {
                            let chosen = if service.internal_local { &local } else { &cluster };
                            if chosen.is_empty() && !cluster.is_empty() {
                                builder.silence(&frontend);
                            } else {
                                builder.frontend(&frontend, Balancer::Cluster, chosen);
                            }
                        }
                        continue;
                    }
                    FrontendAddress::External(ip) => {
                        if service.is_load_balancer_ip(ip) && !service.source_ranges.is_empty() {
                            builder.firewall(&frontend);
                        }
                        (Balancer::External, Balancer::LocalExternal)
                    }
                    FrontendAddress::Node(_) => (Balancer::NodePort, Balancer::LocalNodePort),
                };
                builder.frontend(&frontend, balancer, &cluster);
                if service.external_local && !cluster.is_empty() {
                    builder.frontend(&frontend, local_balancer, &local);
                }
            }
        }
    }
    out
}

struct Builder<'a> {
    key: &'a Key,
    service: &'a Service,
    port: &'a ServicePort,
    family: Family,
    out: &'a mut Contribution,
}

impl Builder<'_> {
    fn frontend(&mut self, frontend: &Frontend, balancer: Balancer, endpoints: &[(IpAddr, u16)]) {
        let map = balancer.frontends();
        let key = frontend.key();
        let count = u32::try_from(endpoints.len()).unwrap_or(u32::MAX);
        if count == 0 {
            self.nobody(frontend, balancer, key);
            return;
        }
        if let Some(seconds) = self.service.affinity {
            let chain = self.affinity(balancer, endpoints, seconds);
            self.out.elements.insert((self.family, map, key), ElementData::Goto(chain));
            return;
        }
        self.out.balancers.insert((self.family, balancer, count));
        for (index, (ip, port)) in (0_u32..).zip(endpoints) {
            let indexed = [&key[..], &index.to_ne_bytes()].concat();
            let value = ElementData::Value(target(*ip, *port));
            self.out.elements.insert((self.family, balancer.endpoints(), indexed), value);
        }
        self.out.elements.insert((self.family, map, key), ElementData::Goto(balancer.chain(count)));
    }

    /// `loadBalancerSourceRanges`: one chain for all ports, named after the first.
    fn firewall(&mut self, frontend: &Frontend) {
        let chain = format!("firewall-{}", self.hash_of(self.service.ports.first().unwrap_or(self.port), ""));
        let own = self.service.source_ranges.iter().filter(|range| Family::of(range.addr()) == self.family);
        let rules = own.map(|range| [within(Address::Source, *range, true), vec![Expr::Accept]].concat());
        self.out
            .chains
            .entry((self.family, chain.clone()))
            .or_insert_with(|| rules.chain([vec![Expr::Drop]]).collect());
        self.out.elements.insert((self.family, Map::Firewall, frontend.key()), ElementData::Goto(chain));
    }

    /// Names chains and sets of the Service's port.
    fn hash(&self, more: &str) -> String {
        self.hash_of(self.port, more)
    }

    fn hash_of(&self, port: &ServicePort, more: &str) -> String {
        let text = format!("{}:{}:{:?}{more}", self.key, port.name, port.protocol);
        let digest = Sha256::digest(text);
        hex::encode(&digest[..6])
    }

    /// With `internalTrafficPolicy: Local` and endpoints on other nodes only: dropped, not refused.
    fn silence(&mut self, frontend: &Frontend) {
        self.out.elements.insert((self.family, Map::Services, frontend.key()), ElementData::Drop);
    }

    /// A frontend without endpoints. What is in the service range is refused by a fixed rule.
    fn nobody(&mut self, frontend: &Frontend, balancer: Balancer, key: Vec<u8>) {
        let (map, data) = match (frontend.at, balancer) {
            // Endpoints exist on other nodes: silence makes a load balancer go elsewhere.
            (_, Balancer::LocalExternal | Balancer::LocalNodePort) => (balancer.frontends(), ElementData::Drop),
            (FrontendAddress::Cluster(_), _) => return,
            (FrontendAddress::External(_), _) => (Map::NoEndpoints, ElementData::None),
            (FrontendAddress::Node(_), _) => (Map::NoEndpointNodePorts, ElementData::None),
        };
        self.out.elements.insert((self.family, map, key), data);
    }

    /// Chains and sets that keep a client with its endpoint; returns the chain to go to.
    fn affinity(&mut self, balancer: Balancer, endpoints: &[(IpAddr, u16)], seconds: u32) -> String {
        let scope = match balancer {
            Balancer::Cluster | Balancer::External | Balancer::NodePort => {
                if balancer == Balancer::Cluster && self.service.internal_local { "local" } else { "cluster" }
            }
            Balancer::LocalExternal | Balancer::LocalNodePort => "local",
        };
        let of_service = self.hash(&format!(":{scope}"));
        let service_chain = format!("affinity-{of_service}");
        if !self.out.chains.contains_key(&(self.family, service_chain.clone())) {
            let rules = self.sticky_endpoints(scope, endpoints, seconds);
            self.out.chains.insert((self.family, service_chain.clone()), rules);
        }
        if !balancer.masquerades() {
            return service_chain;
        }
        let external = format!("affinity-external-{of_service}");
        let steps = vec![mark_for_masquerade(), vec![Expr::Goto(service_chain)]];
        self.out.chains.insert((self.family, external.clone()), steps);
        external
    }

    /// Adds a chain and a set for each endpoint; returns the rules that choose among them.
    fn sticky_endpoints(&mut self, scope: &str, endpoints: &[(IpAddr, u16)], seconds: u32) -> Vec<Vec<Expr>> {
        let of_endpoint = |(ip, port): &(IpAddr, u16)| self.hash(&format!(":{scope}:{ip}:{port}"));
        let ids: Vec<String> = endpoints.iter().map(of_endpoint).collect();
        let mut rules = Vec::new();
        for (endpoint, id) in endpoints.iter().zip(&ids) {
            let (chain, set) = (format!("endpoint-{id}"), format!("clients-{id}"));
            let client = Expr::Address(Address::Source, 0);
            rules.push(vec![client.clone(), Expr::InSet(0, set.clone()), Expr::Goto(chain.clone())]);
            let port = address_registers(self.family);
            let steps = vec![
                vec![client, Expr::Update(0, set.clone())],
                vec![
                    // `nft` accepts a port only after a test of the protocol.
                    Expr::L4Proto(0),
                    Expr::Equal(0, vec![protocol_number(self.port.protocol)]),
                    Expr::Immediate(0, octets(endpoint.0)),
                    Expr::Immediate(port, endpoint.1.to_be_bytes().to_vec()),
                    Expr::Dnat(0, port),
                ],
            ];
            self.out.sets.insert((self.family, set), seconds);
            self.out.chains.insert((self.family, chain), steps);
        }
        // A new client: the first endpoint with chance 1/n, the next with 1/(n-1), …
        for (left, id) in (1..=ids.len()).rev().zip(&ids) {
            let goto = Expr::Goto(format!("endpoint-{id}"));
            let rule = if left == 1 {
                vec![goto]
            } else {
                vec![Expr::Random(left as u32, 0), Expr::Equal(0, 0_u32.to_ne_bytes().to_vec()), goto]
            };
            rules.push(rule);
        }
        rules
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_service_gets_the_packets_between_nodes() {
        let ports = r#"[{"name":"a","port":8472,"protocol":"UDP"},{"name":"b","port":8473,"protocol":"UDP"}]"#;
        let spec = format!(r#"{{"clusterIP":"10.43.0.5","externalIPs":["192.0.2.1"],"ports":{ports}}}"#);
        let json = format!(r#"{{"metadata":{{"namespace":"n","name":"s"}},"spec":{spec}}}"#);
        let service = Service::parse(json.as_bytes()).unwrap().unwrap();
        let found: Vec<_> = service.ports.iter().flat_map(|port| frontends(&service, port, &[Family::Ip])).collect();
        let external = found.iter().filter(|frontend| matches!(frontend.at, FrontendAddress::External(_)));
        assert_eq!(external.map(|frontend| frontend.port).collect::<Vec<_>>(), [8473]);
    }
}
