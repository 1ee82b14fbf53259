//! The content of the perimeter's table. Pure.
//!
//! The packets of pods and tunnels leave `prerouting` within its first two rules, and only the first packet of a connection is
//! looked up by its destination. The other two base chains test for the tunnel's port first.

use std::net::IpAddr;

use coracle_apimachinery::address::PRIVATE_RANGES;
use coracle_common::overlay::OverlayBackend;
use ipnet::IpNet;

use super::admission::{Admission, Machine, Uplink};
use crate::netlink::route::octets;
use crate::nft::expr::{Address, Expr, STATE_ESTABLISHED, STATE_NEW, STATE_RELATED};
use crate::nft::{ElementData, Family, Hook, KeyType, SetData, SetSpec};
use crate::overlay::plan::PORT;
use crate::policy::ranges::Ranges;
use crate::policy::ruleset::{ANY, Chain, Ruleset, Set, Statement, link_key, of_family, set_name};
use crate::proxy::tables::{
    NF_FORWARD, NF_INPUT, NF_OUTPUT, NF_PREROUTING, address_registers, from_pod, state, within,
};
use crate::replication::{PORTS, Peers};
use crate::{NetworkConfig, names};

/// After connection tracking, and before destination NAT, so that node ports and external addresses are not taken for pods.
const PRIORITY: i32 = -140;
/// The bytes of the IPv6 and TCP headers.
const TCP_V6_HEADERS: u32 = 60;
const FAMILIES: [Family; 2] = [Family::Ip, Family::Ip6];
/// The chain for packets that claim a pod's address on an uplink.
const POD_SOURCE: &str = "pod-source";
/// The chain for new connections from an uplink to protected addresses.
const ENTERING: &str = "entering";
/// The chain for the tunnel packets that this machine receives.
const TUNNEL: &str = "tunnel";
/// The chain that drops what a public link has delivered, unless it comes from a private network behind that link or by IPsec.
const PUBLIC_LINK: &str = "public-link";
/// The chain for packets to this node's ports for replication.
const FROM_REPLICA: &str = "from-replica";
/// The chain for packets to a peer that only tunnels may carry.
const TO_REPLICA: &str = "to-replica";

/// The whole table.
pub fn ruleset(
    config: &NetworkConfig,
    machine: &Machine,
    admission: &Admission,
    has_cni: bool,
    replication: Option<&Peers>,
) -> Ruleset {
    let mut table = Table { ruleset: Ruleset::default(), machine, admission };
    table.connections(config, has_cni);
    if !admission.vnis.is_empty() {
        table.tunnels(config);
    }
    if let Some(rules) = table.segment_limits(config) {
        table.chain("wireguard-segments", Some(NF_FORWARD), rules.into());
    }
    if let Some(peers) = replication {
        table.replication(config, peers);
    }
    let mut rules =
        table.ranges("behind-routers", Address::Source, &machine.behind_routers, &admission.protected, &Expr::Return);
    rules.extend(machine.has_ipsec.then(|| (ANY, vec![Expr::WasDecrypted, Expr::Return])));
    rules.push((ANY, vec![Expr::Drop]));
    table.chain(PUBLIC_LINK, None, rules);
    table.ruleset
}

struct Table<'a> {
    ruleset: Ruleset,
    machine: &'a Machine,
    admission: &'a Admission,
}

impl Table<'_> {
    fn connections(&mut self, config: &NetworkConfig, has_cni: bool) {
        let (machine, admission) = (self.machine, self.admission);
        let lans: Vec<IpNet> = machine.uplinks.iter().flat_map(Uplink::private_ipv6_subnets).collect();
        let lans = self.ranges("lans", Address::Source, &lans, &[], &Expr::Accept);
        let lans = self.on_uplinks("lan-links", |link| !link.has_public_ipv4(), lans);
        let mut members = vec![self.close_unused_links()];
        members.extend(self.ranges("routed", Address::Source, &admission.routed, &[], &Expr::Accept));
        let public = self.uplinks("public-links", Uplink::is_public);
        let public = vec![(ANY, [public, vec![Expr::Jump(PUBLIC_LINK.into())]].concat())];
        let private = self.ranges("private", Address::Source, &PRIVATE_RANGES, &[], &Expr::Accept);
        let rest = vec![(ANY, vec![Expr::Drop])];
        self.chain(ENTERING, None, [lans, members.clone(), public.clone(), private, rest].concat());

        let own: Vec<IpNet> = machine.node_ips.iter().map(|ip| IpNet::from(*ip)).collect();
        let enter = Expr::Goto(ENTERING.into());
        let mut entering = self.ranges("protected", Address::Destination, &admission.protected, &own, &enter);
        let mut rules = Vec::new();
        if has_cni {
            // The links of a plug-in have no known names, and its pods may have addresses outside the cluster's range.
            let is_outer = |link: &Uplink| link.has_any(&machine.node_ips) || link.has_public_ipv4();
            entering = self.on_uplinks("outer-links", is_outer, entering);
        } else {
            let inside = self.links("inside-links", names::inside_links(&config.instance_id).iter());
            rules.extend([from_pod(true), inside].map(|link| (ANY, [link, vec![Expr::Accept]].concat())));
            let forged = self.ranges("tunnelled", Address::Source, &admission.tunnelled, &[], &Expr::Drop);
            self.chain(POD_SOURCE, None, [members, forged, public].concat());
            rules.extend(config.cluster_cidrs.iter().map(|pods| {
                let rule = [within(Address::Source, *pods, true), vec![Expr::Jump(POD_SOURCE.into())]].concat();
                of_family(Family::of(pods.addr()), rule)
            }));
        }
        rules.push((ANY, [state(STATE_ESTABLISHED | STATE_RELATED), vec![Expr::Accept]].concat()));
        self.chain("prerouting", Some(NF_PREROUTING), [rules, entering].concat());
    }

    fn tunnels(&mut self, config: &NetworkConfig) {
        let admission = self.admission;
        let is_tunnel = |vni: &u32| {
            vec![
                Expr::L4Proto(0),
                Expr::Equal(0, vec![libc::IPPROTO_UDP as u8]),
                Expr::DestinationPort(0),
                Expr::Equal(0, PORT.to_be_bytes().to_vec()),
                Expr::VxlanId(0),
                Expr::Equal(0, vni.to_be_bytes()[1..].to_vec()),
            ]
        };
        let to = |chain: &str| -> Vec<Statement> {
            admission.vnis.iter().map(|vni| (ANY, [is_tunnel(vni), vec![Expr::Goto(chain.into())]].concat())).collect()
        };
        self.chain("input", Some(NF_INPUT), to(TUNNEL));
        self.chain("forward", Some(NF_FORWARD), to("forwarded-tunnel"));

        // What a pod or a Service's client sends to another machine gets the node's address, which that machine would trust.
        // If a Service of that machine leads to this port, only that machine can tell.
        let disguised = [from_pod(true), vec![Expr::WasDnat]].map(|origin| (ANY, [origin, vec![Expr::Drop]].concat()));
        let mut rules = [&disguised[..], &[self.close_unused_links()]].concat();
        for family in FAMILIES {
            let peers = admission.peers.iter().filter(|ip| Family::of(**ip) == family);
            let elements = peers.map(|ip| (octets(*ip), ElementData::None));
            let test = self.set(set_name("peers", family), family, &[KeyType::Address], SetData::None, elements);
            rules.push(of_family(family, vec![Expr::Address(Address::Source, 0), test, Expr::Accept]));
        }
        rules.push((ANY, vec![Expr::Drop]));
        self.chain(TUNNEL, None, rules);

        let to_pods = config.cluster_cidrs.iter().map(|pods| {
            of_family(Family::of(pods.addr()), [within(Address::Destination, *pods, true), vec![Expr::Accept]].concat())
        });
        self.chain("forwarded-tunnel", None, to_pods.chain(disguised).collect());
    }

    /// Pods keep the MTU of VXLAN, whose largest packets need IP fragments in WireGuard. Smaller segments spare TCP those.
    fn segment_limits(&self, config: &NetworkConfig) -> Option<[Statement; 2]> {
        let mtu = self.machine.wireguard_mtu.filter(|_| config.backend == OverlayBackend::Vxlan)?;
        let link = names::wireguard_link(&config.instance_id);
        let extra = OverlayBackend::WireguardNative.overhead(false) - OverlayBackend::Vxlan.overhead(false);
        let size = u16::try_from(mtu.saturating_sub(extra + TCP_V6_HEADERS)).unwrap_or(u16::MAX);
        let is_tcp = [Expr::L4Proto(0), Expr::Equal(0, vec![libc::IPPROTO_TCP as u8])];
        Some([Expr::InName(0), Expr::OutName(0)].map(|name| {
            (ANY, [&[name, Expr::Equal(0, link_key(&link))], &is_tcp[..], &[Expr::LimitMss(size)]].concat())
        }))
    }

    /// Keeps the ports of replicated volumes to their peers, and their traffic on the path of pods.
    fn replication(&mut self, config: &NetworkConfig, peers: &Peers) {
        let (family, admission) = (Family::of(peers.own), self.admission);
        let rule = |parts: &[&[Expr]]| of_family(family, parts.concat());
        let is_routed = |peer: IpAddr| admission.routed.iter().any(|range| range.contains(&peer));
        let is_tcp = [Expr::L4Proto(0), Expr::Equal(0, vec![libc::IPPROTO_TCP as u8])];
        let range = Ranges::new(vec![(u128::from(*PORTS.start()), u128::from(*PORTS.end()))]);
        let ports = range.elements(size_of::<u16>());
        let ports = self.set("replication-ports".into(), ANY, &[KeyType::Port], SetData::Intervals, ports);
        let to_ports = [&is_tcp[..], &[Expr::DestinationPort(0), ports]].concat();
        let to_own = [Expr::Address(Address::Destination, 0), Expr::Equal(0, octets(peers.own))];
        let inside = self.links("inside-links", names::inside_links(&config.instance_id).iter());

        // A translation that changes nothing keeps the later ones away: host ports, node ports and the far end of detours.
        let unchanged = [Expr::Immediate(0, octets(peers.own)), Expr::DnatAddress(0)];
        let from_peer = self.replica_ports("replica-ports", peers, |_| true);
        let hook = Some(Hook { kind: "nat", number: NF_PREROUTING, priority: PRIORITY });
        let rules = vec![rule(&[&to_own, &is_tcp, &from_peer, &unchanged])];
        self.ruleset.chains.insert("replication-nat".into(), Chain { hook, rules });

        let from_routed_peer = self.replica_ports("routed-replica-ports", peers, is_routed);
        let rules = vec![
            (ANY, [state(STATE_ESTABLISHED | STATE_RELATED), vec![Expr::Accept]].concat()),
            (ANY, [from_pod(true), vec![Expr::Drop]].concat()),
            (ANY, vec![Expr::WasDnat, Expr::Drop]),
            rule(&[&inside, &is_tcp, &from_peer, &[Expr::Accept]]),
            rule(&[&is_tcp, &from_routed_peer, &[Expr::Accept]]),
            (ANY, vec![Expr::Drop]),
        ];
        self.chain(FROM_REPLICA, None, rules);
        let arriving = rule(&[&to_own, &to_ports, &[Expr::Goto(FROM_REPLICA.into())]]);
        self.chain("replication-input", Some(NF_INPUT), vec![arriving]);

        // The clients of Services would get this node's address, which the peer trusts.
        let opening = [self.replicas("replicas", peers, |_| true), to_ports, state(STATE_NEW)].concat();
        self.chain("replication-forward", Some(NF_FORWARD), vec![rule(&[&opening, &[Expr::Drop]])]);
        // The node's own connections have their final destination only after destination NAT.
        let hook = Some(Hook { kind: "filter", number: NF_OUTPUT, priority: libc::NF_IP_PRI_FILTER });
        let rules = vec![rule(&[&opening, &[Expr::WasDnat, Expr::Drop]])];
        self.ruleset.chains.insert("replication-services".into(), Chain { hook, rules });
        let mut leaving = Vec::from_iter(self.segment_limits(config).map(|[_, outgoing]| outgoing));
        // Without the route to the peer's range, the default route would take these packets in clear.
        let to_tunnelled = self.replicas("tunnelled-replicas", peers, |peer| !is_routed(peer));
        leaving.push(rule(&[&to_tunnelled, &is_tcp, &[Expr::Goto(TO_REPLICA.into())]]));
        self.chain("replication-output", Some(NF_OUTPUT), leaving);
        let by_tunnel = vec![Expr::OutName(0), Expr::InSet(0, "inside-links".into()), Expr::Accept];
        self.chain(TO_REPLICA, None, vec![(ANY, by_tunnel), (ANY, vec![Expr::Drop])]);
    }

    /// Matches what some peers send to their ports on this node.
    fn replica_ports(&mut self, stem: &str, peers: &Peers, is_wanted: impl Fn(IpAddr) -> bool) -> Vec<Expr> {
        let family = Family::of(peers.own);
        let wanted = peers.admitted.iter().filter(|(_, peer)| is_wanted(*peer));
        let keys = wanted.map(|(port, peer)| [octets(*peer), port.to_be_bytes().to_vec(), vec![0; 2]].concat());
        let elements = keys.map(|key| (key, ElementData::None));
        let test =
            self.set(set_name(stem, family), family, &[KeyType::Address, KeyType::Port], SetData::None, elements);
        vec![Expr::Address(Address::Source, 0), Expr::DestinationPort(address_registers(family)), test]
    }

    /// Matches what goes to some peers.
    fn replicas(&mut self, stem: &str, peers: &Peers, is_wanted: impl Fn(IpAddr) -> bool) -> Vec<Expr> {
        let family = Family::of(peers.own);
        let wanted = peers.admitted.iter().filter(|(_, peer)| is_wanted(*peer));
        let elements = wanted.map(|(_, peer)| (octets(*peer), ElementData::None));
        let test = self.set(set_name(stem, family), family, &[KeyType::Address], SetData::None, elements);
        vec![Expr::Address(Address::Destination, 0), test]
    }

    /// No member sends on a public link that lacks the node's address, so the address of one is forged there.
    fn close_unused_links(&mut self) -> Statement {
        let own_ends = &self.admission.own_ends;
        let unused = self.uplinks("unused-links", |link| link.is_public() && !link.has_any(own_ends));
        (ANY, [unused, vec![Expr::Jump(PUBLIC_LINK.into())]].concat())
    }

    fn chain(&mut self, name: &str, hook: Option<u32>, rules: Vec<Statement>) {
        let hook = hook.map(|number| Hook { kind: "filter", number, priority: PRIORITY });
        self.ruleset.chains.insert(name.into(), Chain { hook, rules });
    }

    /// Adds a set, and returns the test for it.
    fn set(
        &mut self,
        name: String,
        family: Family,
        key: &'static [KeyType],
        data: SetData,
        elements: impl Iterator<Item = (Vec<u8>, ElementData)>,
    ) -> Expr {
        let set = Set { family, spec: SetSpec { key, data }, elements: elements.collect() };
        self.ruleset.sets.insert(name.clone(), set);
        Expr::InSet(0, name)
    }

    /// Matches what arrives on one of these links.
    fn links<'n>(&mut self, name: &str, links: impl Iterator<Item = &'n String>) -> Vec<Expr> {
        let elements = links.map(|link| (link_key(link), ElementData::None));
        vec![Expr::InName(0), self.set(name.into(), ANY, &[KeyType::Link], SetData::None, elements)]
    }

    fn uplinks(&mut self, name: &str, is_wanted: impl Fn(&Uplink) -> bool) -> Vec<Expr> {
        let machine = self.machine;
        self.links(name, machine.uplinks.iter().filter(|link| is_wanted(link)).map(|link| &link.name))
    }

    /// Limits rules to what arrives on some uplinks.
    fn on_uplinks(&mut self, name: &str, is_wanted: impl Fn(&Uplink) -> bool, rules: Vec<Statement>) -> Vec<Statement> {
        let links = self.uplinks(name, is_wanted);
        rules.into_iter().map(|(family, rule)| (family, [links.clone(), rule].concat())).collect()
    }

    /// The rules that give a verdict to an address in `ranges` but not in `except`.
    fn ranges(
        &mut self,
        stem: &str,
        which: Address,
        ranges: &[IpNet],
        except: &[IpNet],
        verdict: &Expr,
    ) -> Vec<Statement> {
        let rule = |family: Family| {
            let bounds = |all: &[IpNet]| -> Vec<_> {
                all.iter().filter(|range| Family::of(range.addr()) == family).copied().map(Ranges::bounds).collect()
            };
            let except = Ranges::new(bounds(except));
            let ranges = Ranges::new(bounds(ranges).into_iter().flat_map(|range| except.gaps(range)).collect());
            ranges.as_slice().first()?;
            let name = set_name(&format!("{stem}-{}", names::content_hash(&format!("{ranges:?}"))), family);
            let elements = ranges.elements(family.address_len());
            let test = self.set(name, family, &[KeyType::Address], SetData::Intervals, elements);
            Some(of_family(family, vec![Expr::Address(which, 0), test, verdict.clone()]))
        };
        FAMILIES.into_iter().filter_map(rule).collect()
    }
}
