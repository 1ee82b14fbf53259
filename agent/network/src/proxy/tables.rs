//! The fixed part of the proxy's tables: maps, base chains and rules. Made once, before any element.
//!
//! One table per family, named after the instance. A packet's way: `prerouting` or `output` jumps to `services`, where
//! the verdict map `services` (address . protocol . port) sends it to a chain shared by all frontends with as many
//! endpoints (`lb-3`), whose one rule picks an endpoint from the map `endpoints` (… . index) by a random index.

use std::net::IpAddr;

use ipnet::IpNet;

use super::super::names::{LINK_PREFIX, POD_GATEWAY_V4, POD_GATEWAY_V6};
use super::super::nft::expr::{Address, Expr, Register, STATE_ESTABLISHED, STATE_INVALID, STATE_NEW, STATE_RELATED};
use super::super::nft::{Family, Hook, KeyType, SetData, SetSpec, Transaction};
use crate::attempts::{Log, Subject, is_icmp};
use crate::dns;

/// The bit that marks packets whose source must become the node's, kube-proxy's own choice.
pub const MASQUERADE_MARK: u32 = 0x4000;

/// Connections of pods that were refused because no Service has an endpoint for their address and port.
pub(crate) const NO_SERVICE: Log = Log { name: "no-service", subject: Subject::FromPod };
/// Connections of pods to addresses in the range of pods that a node has reported as unreachable.
pub(crate) const NO_POD: Log = Log { name: "no-pod", subject: Subject::IcmpError };

/// The base chains that have a copy, with the hook and priority of the copy.
///
/// A transaction is not atomic for a packet that is in a chain at the commit: it can see the rules of one generation and the maps
/// of the other, and then match nothing. The copy gives it a second pass. Copies are NAT chains, which see only the first packet
/// of a connection, and only until it is translated.
///
/// Two gaps remain. A packet whose processor is held up for a whole rebuild misses both passes. One that misses only its local
/// endpoints is translated in the first pass as if `externalTrafficPolicy` were `Cluster`.
const REPEATED: [(&str, u32, i32); 6] = [
    ("guard", NF_PREROUTING, -106),
    ("firewall-check", NF_PREROUTING, -105),
    ("firewall-check-output", NF_OUTPUT, -105),
    ("prerouting", NF_PREROUTING, -99),
    ("output", NF_OUTPUT, -99),
    ("postrouting", NF_POSTROUTING, 101),
];

/// The fixed maps and sets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Map {
    /// Frontends with an address of their own.
    Services,
    /// Their endpoints.
    Endpoints,
    /// Frontends on the node's addresses.
    NodePorts,
    /// Their endpoints.
    NodePortEndpoints,
    /// As `Services`, for clients outside of the cluster and with `externalTrafficPolicy: Local`.
    LocalServices,
    /// Their endpoints.
    LocalEndpoints,
    /// As `NodePorts`, for clients outside of the cluster and with `externalTrafficPolicy: Local`.
    LocalNodePorts,
    /// Their endpoints.
    LocalNodePortEndpoints,
    /// `hostPort` on all addresses of the node.
    HostPorts,
    /// `hostPort` on one address.
    HostPortsByAddress,
    /// Pods of this node, paired with themselves: a pod that reaches itself through a Service.
    Hairpin,
    /// Pods of this node that route through a tunnel of their own.
    Tunnelled,
    /// Pods of this node that route the world through another pod, which their packets would bypass.
    Confined,
    /// Frontends with an address outside of the service range and no endpoint.
    NoEndpoints,
    /// Node ports without endpoint.
    NoEndpointNodePorts,
    /// Load balancers' addresses that not everybody may use.
    Firewall,
    /// Ports of nodes that pods reach through the overlay.
    Detours,
    /// The addresses of nodes whose node ports this one serves to its pods instead, and its own end of the detours.
    DetouredNodes,
    /// The external addresses of nodes, at which this one serves node ports to its pods and programs.
    ExternalAddresses,
    /// The ports of routes at those addresses, which lead to this node's ingress proxy.
    OwnProxy,
    /// As `OwnProxy`, on a node that must use the proxies of others.
    OtherProxies,
}

use KeyType::{Address as Addr, Index, Port, Protocol as Proto};

impl Map {
    /// All of them.
    pub const ALL: [Self; 21] = [
        Self::Services,
        Self::Endpoints,
        Self::NodePorts,
        Self::NodePortEndpoints,
        Self::LocalServices,
        Self::LocalEndpoints,
        Self::LocalNodePorts,
        Self::LocalNodePortEndpoints,
        Self::HostPorts,
        Self::HostPortsByAddress,
        Self::Hairpin,
        Self::Tunnelled,
        Self::Confined,
        Self::NoEndpoints,
        Self::NoEndpointNodePorts,
        Self::Firewall,
        Self::Detours,
        Self::DetouredNodes,
        Self::ExternalAddresses,
        Self::OwnProxy,
        Self::OtherProxies,
    ];

    /// Its name in the kernel.
    pub fn name(self) -> &'static str {
        match self {
            Self::Services => "services",
            Self::Endpoints => "endpoints",
            Self::NodePorts => "nodeports",
            Self::NodePortEndpoints => "nodeport-endpoints",
            Self::LocalServices => "local-services",
            Self::LocalEndpoints => "local-endpoints",
            Self::LocalNodePorts => "local-nodeports",
            Self::LocalNodePortEndpoints => "local-nodeport-endpoints",
            Self::HostPorts => "hostports",
            Self::HostPortsByAddress => "hostports-by-address",
            Self::Hairpin => "hairpin",
            Self::Tunnelled => "tunnelled",
            Self::Confined => "confined",
            Self::NoEndpoints => "no-endpoints",
            Self::NoEndpointNodePorts => "no-endpoint-nodeports",
            Self::Firewall => "firewall",
            Self::Detours => "detours",
            Self::DetouredNodes => "detoured-nodes",
            Self::ExternalAddresses => "external-addresses",
            Self::OwnProxy => "own-proxy",
            Self::OtherProxies => "other-proxies",
        }
    }

    /// Its declaration.
    pub(super) fn spec(self) -> SetSpec {
        let key: &[KeyType] = match self {
            Self::Services
            | Self::LocalServices
            | Self::NoEndpoints
            | Self::HostPortsByAddress
            | Self::Firewall
            | Self::Detours
            | Self::OwnProxy
            | Self::OtherProxies => &[Addr, Proto, Port],
            Self::Endpoints | Self::LocalEndpoints => &[Addr, Proto, Port, Index],
            Self::NodePorts | Self::LocalNodePorts | Self::NoEndpointNodePorts | Self::HostPorts => &[Proto, Port],
            Self::NodePortEndpoints | Self::LocalNodePortEndpoints => &[Proto, Port, Index],
            Self::Hairpin => &[Addr, Addr],
            Self::Tunnelled | Self::Confined | Self::DetouredNodes | Self::ExternalAddresses => &[Addr],
        };
        let data = match self {
            Self::Services | Self::LocalServices | Self::NodePorts | Self::LocalNodePorts | Self::Firewall => {
                SetData::Verdict
            }
            Self::NoEndpoints
            | Self::NoEndpointNodePorts
            | Self::Hairpin
            | Self::Tunnelled
            | Self::Confined
            | Self::DetouredNodes
            | Self::ExternalAddresses => SetData::None,
            _ => SetData::Value(&[Addr, Port]),
        };
        SetSpec { key, data }
    }
}

/// The chains shared by frontends with the same number of endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Balancer {
    /// Cluster addresses.
    Cluster,
    /// External addresses: marks for masquerade.
    External,
    /// Node ports: marks for masquerade.
    NodePort,
    /// External addresses, endpoints of this node: keeps the client's address.
    LocalExternal,
    /// Node ports, endpoints of this node: keeps the client's address.
    LocalNodePort,
}

impl Balancer {
    /// Name of the chain for `count` endpoints.
    pub fn chain(self, count: u32) -> String {
        let prefix = match self {
            Self::Cluster => "lb",
            Self::External => "lb-external",
            Self::NodePort => "lb-nodeport",
            Self::LocalExternal => "lb-local",
            Self::LocalNodePort => "lb-local-nodeport",
        };
        format!("{prefix}-{count}")
    }

    /// The map of frontends.
    pub fn frontends(self) -> Map {
        match self {
            Self::Cluster | Self::External => Map::Services,
            Self::NodePort => Map::NodePorts,
            Self::LocalExternal => Map::LocalServices,
            Self::LocalNodePort => Map::LocalNodePorts,
        }
    }

    /// The map of endpoints.
    pub fn endpoints(self) -> Map {
        match self {
            Self::Cluster | Self::External => Map::Endpoints,
            Self::NodePort => Map::NodePortEndpoints,
            Self::LocalExternal => Map::LocalEndpoints,
            Self::LocalNodePort => Map::LocalNodePortEndpoints,
        }
    }

    /// Whether the source of what it forwards off the node must become the node's.
    pub fn masquerades(self) -> bool {
        matches!(self, Self::External | Self::NodePort)
    }

    /// Rules of the chain for `count` endpoints.
    pub fn rules(self, family: Family, count: u32) -> Vec<Vec<Expr>> {
        let mut rules = Vec::new();
        if self.masquerades() {
            rules.push(mark_for_masquerade());
        }
        let by_address = matches!(self, Self::Cluster | Self::External | Self::LocalExternal);
        let (mut rule, index) = if by_address { address_key(family) } else { port_key() };
        rule.push(Expr::Random(count, index));
        rule.push(Expr::Map(0, self.endpoints().name().to_owned(), 0));
        rule.push(Expr::Dnat(0, address_registers(family)));
        rules.push(rule);
        rules
    }
}

/// `meta mark set meta mark | 0x4000`.
pub fn mark_for_masquerade() -> Vec<Expr> {
    let keep = (!MASQUERADE_MARK).to_ne_bytes().to_vec();
    vec![Expr::Mark(0), Expr::Bitwise(0, keep, MASQUERADE_MARK.to_ne_bytes().to_vec()), Expr::SetMark(0)]
}

fn marked_for_masquerade() -> Vec<Expr> {
    let bit = MASQUERADE_MARK.to_ne_bytes().to_vec();
    vec![Expr::Mark(0), Expr::Bitwise(0, bit.clone(), vec![0; 4]), Expr::Equal(0, bit)]
}

/// Matches the packets of the ingress proxy.
pub(crate) fn from_ingress() -> Vec<Expr> {
    vec![Expr::SocketUser(0), Expr::Equal(0, coracle_common::ingress::USER_ID.to_ne_bytes().to_vec())]
}

/// Gives the ingress proxy's connections to `backends` the address `source`.
pub(crate) fn translate_ingress(backends: IpNet, source: IpAddr) -> Vec<Expr> {
    let rewrite = vec![Expr::Immediate(0, crate::netlink::route::octets(source)), Expr::Snat(0)];
    [from_ingress(), within(Address::Destination, backends, true), rewrite].concat()
}

/// Rewrites one destination address and port to another.
pub(crate) fn redirect(protocol: i32, from: (IpAddr, u16), to: (IpAddr, u16)) -> Vec<Expr> {
    let (octets, port) = (crate::netlink::route::octets, address_registers(Family::of(to.0)));
    vec![
        Expr::Address(Address::Destination, 0),
        Expr::Equal(0, octets(from.0)),
        Expr::L4Proto(0),
        Expr::Equal(0, vec![protocol as u8]),
        Expr::DestinationPort(0),
        Expr::Equal(0, from.1.to_be_bytes().to_vec()),
        Expr::Immediate(0, octets(to.0)),
        Expr::Immediate(port, to.1.to_be_bytes().to_vec()),
        Expr::Dnat(0, port),
    ]
}

/// Registers that an address takes.
pub fn address_registers(family: Family) -> Register {
    (family.address_len() / 4) as Register
}

/// Loads destination address . protocol . port; also returns the next register.
pub(crate) fn address_key(family: Family) -> (Vec<Expr>, Register) {
    let next = address_registers(family);
    let loads = vec![Expr::Address(Address::Destination, 0), Expr::L4Proto(next), Expr::DestinationPort(next + 1)];
    (loads, next + 2)
}

/// Loads protocol . port; also returns the next register.
fn port_key() -> (Vec<Expr>, Register) {
    (vec![Expr::L4Proto(0), Expr::DestinationPort(1)], 2)
}

/// Leads a node port to its Service.
fn node_ports() -> Vec<Expr> {
    [port_key().0, vec![Expr::VerdictMap(0, Map::NodePorts.name().into())]].concat()
}

fn destination_in(set: Map) -> Vec<Expr> {
    vec![Expr::Address(Address::Destination, 0), Expr::InSet(0, set.name().into())]
}

/// What the fixed rules depend on, for one family.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The family.
    pub family: Family,
    /// Where all pods live.
    pub cluster_cidr: Option<IpNet>,
    /// Where Services get their addresses.
    pub service_cidr: Option<IpNet>,
    /// The address of the DNS responder, answered by a local socket.
    pub cluster_dns: Option<IpAddr>,
    /// The node's address.
    pub node_ip: Option<IpAddr>,
    /// CNI plug-ins attach the pods.
    pub has_cni: bool,
    /// The node's address on the overlay, where routes to other nodes can move between links.
    pub overlay_ip: Option<IpAddr>,
    /// The gateway of this node's pods.
    pub gateway: Option<IpAddr>,
    /// What backends see as the ingress proxy. Applications that ran behind a pod trust only the pod range.
    pub ingress_source: Option<IpAddr>,
    /// While some machines still run k3s.
    pub redirects: Option<crate::migration::Redirects>,
}

impl Settings {
    /// What a pod sees as source where its own address, or a loopback address, would be useless.
    fn stand_in(&self) -> Vec<u8> {
        let gateway = match self.family {
            Family::Ip => POD_GATEWAY_V4,
            Family::Ip6 => POD_GATEWAY_V6,
        };
        super::super::netlink::route::octets(self.node_ip.filter(|ip| !ip.is_loopback()).unwrap_or(gateway))
    }

    /// Adds maps, base chains and their rules.
    pub fn write(&self, transaction: &mut Transaction) {
        let family = self.family;
        for map in Map::ALL {
            transaction.add_set(family, map.name(), &map.spec());
        }
        for (name, kind, number, priority) in [
            ("guard", "filter", NF_PREROUTING, -300),
            ("firewall-check", "filter", NF_PREROUTING, -110),
            ("firewall-check-output", "filter", NF_OUTPUT, -110),
            ("prerouting", "nat", NF_PREROUTING, -100),
            ("output", "nat", NF_OUTPUT, -100),
            ("postrouting", "nat", NF_POSTROUTING, 100),
            ("forward-filter", "filter", NF_FORWARD, 0),
            ("input-filter", "filter", NF_INPUT, 0),
            ("output-filter", "filter", NF_OUTPUT, 0),
        ] {
            transaction.add_chain(family, name, Some(Hook { kind, number, priority }));
        }
        for name in ["services", "local-policy", TO_EXTERNAL, TO_TUNNELLED, CLAMP, REFUSE] {
            transaction.add_chain(family, name, None);
        }
        for log in [NO_SERVICE, NO_POD] {
            transaction.add_chain(family, &log.name(family), None);
        }
        for (chain, rules) in self.rules() {
            rules.iter().for_each(|rule| transaction.add_rule(family, chain, rule));
            if let Some((_, number, priority)) = REPEATED.into_iter().find(|(name, ..)| *name == chain)
                && !rules.is_empty()
            {
                let again = format!("{chain}-again");
                transaction.add_chain(family, &again, Some(Hook { kind: "nat", number, priority }));
                rules.iter().for_each(|rule| transaction.add_rule(family, &again, rule));
            }
        }
    }

    /// Fills the chains that note failed connections, which [`Self::write`] leaves empty.
    pub(crate) fn write_logs(&self, transaction: &mut Transaction) {
        let family = self.family;
        for log in [NO_SERVICE, NO_POD] {
            log.sets(family).iter().for_each(|(name, spec)| transaction.add_set(family, name, spec));
            log.rules(family).iter().for_each(|rule| transaction.add_rule(family, &log.name(family), rule));
        }
    }

    /// Adds the content of the guard table. The kernel tracks and translates established connections only while some table has a
    /// NAT chain and a rule that needs their state.
    pub fn write_guard(&self, transaction: &mut Transaction) {
        let (chain, hook) = ("keep-connections", Hook { kind: "nat", number: NF_INPUT, priority: 100 });
        transaction.add_chain(self.family, chain, Some(hook));
        transaction.add_rule(self.family, chain, &[state(STATE_NEW), vec![Expr::Accept]].concat());
    }

    /// The fixed rules by chain.
    fn rules(&self) -> Vec<(&'static str, Vec<Vec<Expr>>)> {
        vec![
            ("guard", self.guard()),
            ("firewall-check", self.firewall()),
            ("firewall-check-output", self.firewall()),
            ("prerouting", self.prerouting()),
            ("local-policy", self.local_policy()),
            ("output", self.output()),
            (TO_EXTERNAL, self.external()),
            ("services", self.services()),
            ("postrouting", self.postrouting()),
            (TO_TUNNELLED, self.hide_clients()),
            (CLAMP, self.clamp()),
            (REFUSE, [vec![self.note(NO_SERVICE, Address::Source)], refuse()].concat()),
            ("forward-filter", self.forward_filter()),
            ("input-filter", self.input_filter()),
            ("output-filter", self.output_filter()),
        ]
    }

    /// Pod links accept loopback destinations (for node ports on 127.0.0.1), but no pod may send there. A confined pod may send only
    /// to pods and Services. IPv6 needs neither rule, since the node responds to neighbour discovery for no pod.
    fn guard(&self) -> Vec<Vec<Expr>> {
        if self.family == Family::Ip6 {
            return Vec::new();
        }
        let to_loopback = [within(Address::Destination, LOOPBACK, true), from_pod(true), vec![Expr::Drop]].concat();
        let mut leaving = from_pod(true);
        leaving.extend([Expr::Address(Address::Source, 0), Expr::InSet(0, Map::Confined.name().into())]);
        for range in self.cluster_cidr.into_iter().chain(self.service_cidr) {
            leaving.extend(within(Address::Destination, range, false));
        }
        leaving.push(Expr::Drop);
        vec![to_loopback, leaving]
    }

    /// Before the destination is rewritten: `loadBalancerSourceRanges`.
    fn firewall(&self) -> Vec<Vec<Expr>> {
        let mut rule = state(STATE_NEW);
        rule.extend(address_key(self.family).0);
        rule.push(Expr::VerdictMap(0, Map::Firewall.name().into()));
        vec![rule]
    }

    /// Clients outside of the cluster meet `externalTrafficPolicy: Local` first.
    fn prerouting(&self) -> Vec<Vec<Expr>> {
        let mut outside = from_pod(false);
        if let Some(cidr) = self.cluster_cidr {
            outside.extend(within(Address::Source, cidr, false));
        }
        outside.push(Expr::Jump("local-policy".into()));
        let mut rules = vec![outside, vec![Expr::Jump("services".into())]];
        if let Some(pods) = self.cluster_cidr {
            let rule = |action| [within(Address::Source, pods, true), action].concat();
            rules.extend([self.to_external(), self.translate(Map::OtherProxies)].map(rule));
        }
        rules.extend(self.redirects.iter().flat_map(|redirects| redirects.rules(self)));
        if let Some(pods) = self.cluster_cidr
            && !self.has_cni
        {
            rules.extend(self.detours().into_iter().map(|rule| [within(Address::Source, pods, true), rule].concat()));
        }
        rules
    }

    /// Another node's proxy would take a connection of this node's proxy for one of the node, and admit it past allowlists.
    fn output(&self) -> Vec<Vec<Expr>> {
        let not_ingress =
            vec![Expr::SocketUser(0), Expr::NotEqual(0, coracle_common::ingress::USER_ID.to_ne_bytes().to_vec())];
        let other_proxies = [not_ingress, self.translate(Map::OtherProxies)].concat();
        vec![vec![Expr::Jump("services".into())], self.to_external(), other_proxies]
    }

    fn to_external(&self) -> Vec<Expr> {
        [destination_in(Map::ExternalAddresses), vec![Expr::Jump(TO_EXTERNAL.into())]].concat()
    }

    fn external(&self) -> Vec<Vec<Expr>> {
        vec![self.translate(Map::OwnProxy), node_ports()]
    }

    /// Rewrites the destination by a map of address, protocol and port.
    fn translate(&self, map: Map) -> Vec<Expr> {
        let rewrite = vec![Expr::Map(0, map.name().into(), 0), Expr::Dnat(0, address_registers(self.family))];
        [address_key(self.family).0, rewrite].concat()
    }

    /// Both ends of a detour. At the far end, a process may listen on the node's own address only.
    fn detours(&self) -> Vec<Vec<Expr>> {
        let mut rules = vec![self.translate(Map::Detours), [destination_in(Map::DetouredNodes), node_ports()].concat()];
        if let Some((gateway, node)) = self.gateway.zip(self.node_ip.filter(|ip| !ip.is_loopback())) {
            let mut arriving = [from_pod(false), within(Address::Destination, gateway.into(), true)].concat();
            arriving.extend(destination_in(Map::DetouredNodes));
            arriving.extend([Expr::L4Proto(0), Expr::Equal(0, vec![libc::IPPROTO_TCP as u8])]);
            arriving.extend([Expr::Immediate(0, crate::netlink::route::octets(node)), Expr::DnatAddress(0)]);
            rules.push(arriving);
        }
        rules
    }

    fn local_policy(&self) -> Vec<Vec<Expr>> {
        let (mut by_address, _) = address_key(self.family);
        by_address.push(Expr::VerdictMap(0, Map::LocalServices.name().into()));
        let mut by_port = self.to_node();
        by_port.extend(port_key().0);
        by_port.push(Expr::VerdictMap(0, Map::LocalNodePorts.name().into()));
        vec![by_address, by_port]
    }

    fn services(&self) -> Vec<Vec<Expr>> {
        let (mut frontends, _) = address_key(self.family);
        frontends.push(Expr::VerdictMap(0, Map::Services.name().into()));
        let node_ports = [self.to_node(), node_ports()].concat();
        let rewrite = |map: Map| [Expr::Map(0, map.name().into(), 0), Expr::Dnat(0, address_registers(self.family))];
        // A pod chooses its `hostIP` freely: it must not take an address that is not the node's.
        let mut host_address = self.to_node();
        host_address.extend(address_key(self.family).0);
        host_address.extend(rewrite(Map::HostPortsByAddress));
        let mut host_port = self.to_node();
        host_port.extend(port_key().0);
        host_port.extend(rewrite(Map::HostPorts));
        [self.to_responder(), vec![frontends, node_ports, host_address, host_port]].concat()
    }

    /// Port 53 of the cluster DNS address leads to the port that the responder listens on.
    fn to_responder(&self) -> Vec<Vec<Expr>> {
        let Some(address) = self.cluster_dns else { return Vec::new() };
        let rule = |protocol| redirect(protocol, (address, dns::PORT), (address, dns::LISTEN_PORT));
        vec![rule(libc::IPPROTO_UDP), rule(libc::IPPROTO_TCP)]
    }

    /// The packet is for an address of this node that is not the DNS responder's.
    fn to_node(&self) -> Vec<Expr> {
        let mut exprs = vec![Expr::DestinationIsLocal];
        if let Some(dns) = self.cluster_dns {
            exprs.push(Expr::Address(Address::Destination, 0));
            exprs.push(Expr::NotEqual(0, super::super::netlink::route::octets(dns)));
        }
        exprs
    }

    /// Matches the packets whose source a pod could not respond to: its own address, and a loopback address.
    fn useless_sources(&self) -> Vec<Vec<Expr>> {
        let mut matches = vec![vec![
            Expr::Address(Address::Source, 0),
            Expr::Address(Address::Destination, address_registers(self.family)),
            Expr::InSet(0, Map::Hairpin.name().into()),
        ]];
        if self.family == Family::Ip {
            matches.push([to_pod(true), within(Address::Source, LOOPBACK, true)].concat());
        }
        matches
    }

    /// As under Flannel, a pod with a tunnel sees its gateway in place of the node and of outside clients. Those of host ports and
    /// of `externalTrafficPolicy: Local` keep their addresses.
    fn hide_clients(&self) -> Vec<Vec<Expr>> {
        let Some((gateway, pods)) = self.gateway.zip(self.cluster_cidr) else { return Vec::new() };
        let mut matches = self.useless_sources();
        matches.extend(self.node_ip.into_iter().chain([gateway]).map(|ip| within(Address::Source, ip.into(), true)));
        matches.push([within(Address::Source, pods, false), marked_for_masquerade()].concat());
        let rewrite = vec![Expr::Immediate(0, crate::netlink::route::octets(gateway)), Expr::Snat(0)];
        matches.into_iter().map(|rule| [rule, rewrite.clone()].concat()).collect()
    }

    fn postrouting(&self) -> Vec<Vec<Expr>> {
        let family = self.family;
        let stand_in = || vec![Expr::Immediate(0, self.stand_in()), Expr::Snat(0)];
        let mut rules = vec![vec![
            Expr::Address(Address::Destination, 0),
            Expr::InSet(0, Map::Tunnelled.name().into()),
            Expr::Jump(TO_TUNNELLED.into()),
        ]];
        rules.extend(self.useless_sources().into_iter().map(|rule| [rule, stand_in()].concat()));
        // A route that leads back to the proxy comes from the external address, as through a router, and passes no allowlist as the node.
        let external = vec![Expr::OriginalDestination(0), Expr::InSet(0, Map::ExternalAddresses.name().into())];
        rules.push([to_self(), from_ingress(), external, vec![Expr::OriginalDestination(0), Expr::Snat(0)]].concat());
        // The route to a pod would give the ingress proxy the gateway's address.
        if let Some((pods, source)) = self.cluster_cidr.zip(self.ingress_source).filter(|_| !self.has_cni) {
            rules.push(translate_ingress(pods, source));
            // For `hostNetwork` pods. Their responses are routed before they are translated, so the address must be the node's.
            if let Some((node, overlay)) = self.node_ip.zip(self.overlay_ip) {
                let not_to_itself = [80_u16, 443].map(|port| Expr::NotEqual(0, port.to_be_bytes().to_vec()));
                rules.push(
                    [vec![Expr::DestinationPort(0)], not_to_itself.into(), translate_ingress(node.into(), overlay)]
                        .concat(),
                );
            }
        }
        rules.push([to_pod(true), vec![Expr::Return]].concat());
        rules.push([to_self(), vec![Expr::Return]].concat());
        if self.has_cni {
            // The plug-in masquerades what leaves the cluster. As with kube-proxy, only clients of Services that are no pods remain.
            if let Some((pods, services)) = self.cluster_cidr.zip(self.service_cidr) {
                let mut to_service = within(Address::Destination, services, true);
                to_service[0] = Expr::OriginalDestination(0);
                rules.push([within(Address::Source, pods, false), to_service, vec![Expr::Masquerade]].concat());
            }
        } else if let Some(cidr) = self.cluster_cidr {
            let mut inside = within(Address::Source, cidr, true);
            inside.extend(within(Address::Destination, cidr, true));
            inside.push(Expr::Return);
            rules.push(inside);
            // Pods of other nodes answer to an address that leads back the way that the packet came.
            let mut entering = within(Address::Source, cidr, false);
            entering.extend(within(Address::Destination, cidr, true));
            match self.overlay_ip.map(super::super::netlink::route::octets) {
                // The kernel ends a masqueraded connection when its route moves to another link.
                Some(source) => entering.extend([Expr::Immediate(0, source), Expr::Snat(0)]),
                None => entering.push(Expr::Masquerade),
            }
            rules.push(entering);
            let multicast = if family == Family::Ip { MULTICAST_V4 } else { MULTICAST_V6 };
            let mut many = within(Address::Destination, multicast, true);
            many.push(Expr::Return);
            rules.push(many);
            let mut leaving = within(Address::Source, cidr, true);
            leaving.push(Expr::Masquerade);
            rules.push(leaving);
        }
        rules.push([marked_for_masquerade(), vec![Expr::Masquerade]].concat());
        rules
    }

    /// Without it, and with ICMP filtered on the way, connections that leave by a smaller link hang.
    fn clamp(&self) -> Vec<Vec<Expr>> {
        let pods = match self.cluster_cidr {
            Some(cidr) => [within(Address::Source, cidr, true), within(Address::Destination, cidr, true)],
            None => [from_pod(true), to_pod(true)],
        };
        pods.into_iter().map(|rule| [rule, vec![Expr::ClampMss]].concat()).collect()
    }

    /// Nearly all packets belong to established connections, and leave after the second rule.
    fn forward_filter(&self) -> Vec<Vec<Expr>> {
        let mut opening = vec![Expr::L4Proto(0), Expr::Equal(0, vec![libc::IPPROTO_TCP as u8])];
        // SYN set, RST not.
        opening.extend([Expr::TcpFlags(0), Expr::Bitwise(0, vec![0x06], vec![0]), Expr::Equal(0, vec![0x02])]);
        opening.push(Expr::Jump(CLAMP.into()));
        let mut rules = vec![opening, [state(STATE_ESTABLISHED), vec![Expr::Accept]].concat()];
        rules
            .extend([from_pod(true), to_pod(true)].map(|link| [link, state(STATE_INVALID), vec![Expr::Drop]].concat()));
        rules.extend(self.unanswered(None));
        rules.extend(self.note_unused_address());
        rules
    }

    /// Notes a packet in a log if that address of it belongs to a pod of this node.
    fn note(&self, log: Log, pod: Address) -> Vec<Expr> {
        let pair = [Expr::Address(pod, 0), Expr::Address(pod, address_registers(self.family))];
        [pair, [Expr::InSet(0, Map::Hairpin.name().into()), Expr::Jump(log.name(self.family))]].concat()
    }

    /// Only the node that owns an address of the pod range knows that no pod has it. Its route to nowhere sends an ICMP error, which
    /// passes the client's node.
    fn note_unused_address(&self) -> Option<Vec<Expr>> {
        // These are "host unreachable" of RFC 792 and "no route to destination" of RFC 4443.
        let kind = if self.family == Family::Ip { vec![3, 1] } else { vec![1, 0] };
        let mut to_pods = within(Address::Destination, self.cluster_cidr?, true);
        to_pods[0] = Expr::OriginalDestination(0);
        let is_error = [is_icmp(self.family), vec![Expr::IcmpKind(0), Expr::Equal(0, kind)], state(STATE_RELATED)];
        Some([is_error.concat(), to_pods, self.note(NO_POD, Address::Destination)].concat())
    }

    /// What still goes to the service range after the lookup has nobody to answer it.
    fn unanswered(&self, except: Option<IpAddr>) -> Vec<Vec<Expr>> {
        let mut rules = Vec::new();
        if let Some(cidr) = self.service_cidr {
            let mut rule = state(STATE_NEW);
            rule.extend(within(Address::Destination, cidr, true));
            if let Some(ip) = except {
                rule.push(Expr::Address(Address::Destination, 0));
                rule.push(Expr::NotEqual(0, super::super::netlink::route::octets(ip)));
            }
            rule.push(Expr::Goto(REFUSE.into()));
            rules.push(rule);
        }
        let mut rule = state(STATE_NEW);
        rule.extend(address_key(self.family).0);
        rule.push(Expr::InSet(0, Map::NoEndpoints.name().into()));
        rule.push(Expr::Goto(REFUSE.into()));
        rules.push(rule);
        rules
    }

    fn input_filter(&self) -> Vec<Vec<Expr>> {
        let mut by_address = state(STATE_NEW);
        by_address.extend(address_key(self.family).0);
        by_address.push(Expr::InSet(0, Map::NoEndpoints.name().into()));
        by_address.push(Expr::Goto(REFUSE.into()));
        let mut by_port = state(STATE_NEW);
        by_port.extend(port_key().0);
        by_port.push(Expr::InSet(0, Map::NoEndpointNodePorts.name().into()));
        by_port.push(Expr::Goto(REFUSE.into()));
        vec![by_address, by_port]
    }

    fn output_filter(&self) -> Vec<Vec<Expr>> {
        let mut rules = vec![[state(STATE_ESTABLISHED), vec![Expr::Accept]].concat()];
        rules.extend(self.unanswered(self.cluster_dns));
        rules.extend(self.note_unused_address());
        rules
    }
}

/// Tests that an address is in, or not in, a range.
pub fn within(which: Address, range: IpNet, inside: bool) -> Vec<Expr> {
    let octets = super::super::netlink::route::octets;
    let (mask, network) = (octets(range.netmask()), octets(range.network()));
    let flip = vec![0; mask.len()];
    let test = if inside { Expr::Equal(0, network) } else { Expr::NotEqual(0, network) };
    vec![Expr::Address(which, 0), Expr::Bitwise(0, mask, flip), test]
}

const TO_TUNNELLED: &str = "to-tunnelled";
const TO_EXTERNAL: &str = "to-external";
const CLAMP: &str = "clamp";
const REFUSE: &str = "refuse";

pub(crate) const NF_PREROUTING: u32 = 0;
pub(crate) const NF_INPUT: u32 = 1;
pub(crate) const NF_FORWARD: u32 = 2;
pub(crate) const NF_OUTPUT: u32 = 3;
pub(crate) const NF_POSTROUTING: u32 = 4;

const LOOPBACK: IpNet = net4([127, 0, 0, 0], 8);
const MULTICAST_V4: IpNet = net4([224, 0, 0, 0], 4);
const MULTICAST_V6: IpNet =
    IpNet::V6(ipnet::Ipv6Net::new_assert(std::net::Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0), 8));

const fn net4(octets: [u8; 4], prefix: u8) -> IpNet {
    let [a, b, c, d] = octets;
    IpNet::V4(ipnet::Ipv4Net::new_assert(std::net::Ipv4Addr::new(a, b, c, d), prefix))
}

/// `iifname "cv*"`.
pub(crate) fn from_pod(yes: bool) -> Vec<Expr> {
    vec![Expr::InName(0), name_test(yes)]
}

/// `oifname "cv*"`.
fn to_pod(yes: bool) -> Vec<Expr> {
    vec![Expr::OutName(0), name_test(yes)]
}

/// `oifname "lo"`.
fn to_self() -> Vec<Expr> {
    vec![Expr::OutName(0), Expr::Equal(0, b"lo\0".to_vec())]
}

fn name_test(yes: bool) -> Expr {
    let prefix = LINK_PREFIX.as_bytes().to_vec();
    if yes { Expr::Equal(0, prefix) } else { Expr::NotEqual(0, prefix) }
}

/// `ct state …`: whether any of these bits is set.
pub(crate) fn state(bit: u32) -> Vec<Expr> {
    vec![Expr::CtState(0), Expr::Bitwise(0, bit.to_ne_bytes().to_vec(), vec![0; 4]), Expr::NotEqual(0, vec![0; 4])]
}

/// A reset ends a connection of the node itself at once; an ICMP error finds its socket in use and only the second one,
/// a second later, is received (`tcp_v4_err`).
fn refuse() -> Vec<Vec<Expr>> {
    let tcp = vec![Expr::L4Proto(0), Expr::Equal(0, vec![libc::IPPROTO_TCP as u8]), Expr::RejectReset];
    vec![tcp, vec![Expr::RejectPort]]
}
