//! Which accept rules a chain of the host needs, in terms that both kinds of iptables have.

use std::path::Path;

use ipnet::IpNet;

use crate::NetworkConfig;
use crate::names::{self, LINK_PREFIX, OVERLAY_PREFIX};
use crate::nft::Family;
use crate::nft::foreign::Extension;
use crate::overlay::probe::CLOSED_PORT;
use crate::proxy::tables::MASQUERADE_MARK;
use crate::replication::{self, PORTS};

/// Bits of `--ctstate` (`linux/netfilter/xt_conntrack.h`).
const ESTABLISHED_OR_RELATED: u16 = 0b110;
const SNAT: u16 = 1 << 6;
const DNAT: u16 = 1 << 7;

/// A built-in chain of the table `filter`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Chain {
    Input,
    Forward,
}

impl Chain {
    pub const ALL: [Chain; 2] = [Chain::Input, Chain::Forward];

    pub fn name(self) -> &'static str {
        match self {
            Chain::Input => "INPUT",
            Chain::Forward => "FORWARD",
        }
    }

    /// `NF_INET_*`.
    pub fn hook(self) -> usize {
        match self {
            Chain::Input => 1,
            Chain::Forward => 2,
        }
    }
}

/// A test that iptables leaves to a module.
#[derive(Debug, Clone, Copy)]
pub enum Match {
    /// The connection is in one of these states.
    State(u16),
    /// The packet's mark has this bit.
    Mark(u32),
    /// The UDP destination port.
    UdpPort(u16),
    /// The TCP destination port is between these two.
    TcpPorts(u16, u16),
}

impl Match {
    /// As the kernel takes it: `xt_conntrack_mtinfo3`, `xt_mark_mtinfo1`, `xt_udp` and `xt_tcp`, padded to eight bytes.
    pub fn extension(self) -> Extension {
        let (name, revision, size, fields): (_, _, _, &[(usize, &[u8])]) = match self {
            Match::State(states) => ("conntrack", 3, 168, &[(146, &1_u16.to_ne_bytes()), (150, &states.to_ne_bytes())]),
            Match::Mark(bit) => ("mark", 1, 16, &[(0, &bit.to_ne_bytes()), (4, &bit.to_ne_bytes())]),
            Match::UdpPort(port) => {
                ("udp", 0, 16, &[(2, &[0xff; 2]), (4, &port.to_ne_bytes()), (6, &port.to_ne_bytes())])
            }
            Match::TcpPorts(first, last) => {
                ("tcp", 0, 16, &[(2, &[0xff; 2]), (4, &first.to_ne_bytes()), (6, &last.to_ne_bytes())])
            }
        };
        let mut data = vec![0; size];
        for (offset, value) in fields {
            data[*offset..][..value.len()].copy_from_slice(value);
        }
        Extension { name, revision, data }
    }
}

/// Accepts the packets that pass all its tests.
#[derive(Debug, Clone, Default)]
pub struct Rule {
    /// How the name of the incoming link begins.
    pub link: Option<&'static str>,
    pub source: Option<IpNet>,
    pub destination: Option<IpNet>,
    pub protocol: Option<u8>,
    pub matches: Vec<Match>,
    /// The instance, the purpose and a hash of the tests.
    pub comment: String,
}

/// What a chain holds.
#[derive(Debug, Default)]
pub struct Found {
    /// Its policy is to drop, or it has rules of others.
    pub may_drop: bool,
    /// Comments of the instance's rules.
    pub own: Vec<String>,
}

/// The rules of an instance.
#[derive(Debug)]
pub struct Rules {
    /// What their comments begin with.
    tag: String,
    pod_ranges: Vec<IpNet>,
    has_overlay: bool,
    /// Probes of other nodes also arrive on the machine's own links.
    routes_directly: bool,
    /// The ranges are those of a guest, which only opens connections through the host.
    is_guest: bool,
    /// The node has peers for replicated volumes. The perimeter decides who reaches their ports.
    replicates: bool,
}

impl Rules {
    pub fn of(config: &NetworkConfig) -> Rules {
        let (pod_ranges, has_overlay) = (config.cluster_cidrs.clone(), config.backend.port().is_some());
        Rules { pod_ranges, has_overlay, routes_directly: config.routes_directly(), ..Rules::none(&config.instance_id) }
    }

    pub fn of_guest(id: &str, source: IpNet) -> Rules {
        Rules { pod_ranges: vec![source], is_guest: true, ..Rules::none(id) }
    }

    /// Those of an instance that wants none.
    pub fn none(instance_id: &str) -> Rules {
        Rules {
            tag: format!("{} ", names::table(instance_id)),
            pod_ranges: Vec::new(),
            has_overlay: false,
            routes_directly: false,
            is_guest: false,
            replicates: false,
        }
    }

    /// Notes whether the node has peers for replicated volumes, and returns whether that has changed.
    pub fn follow_replication(&mut self, agent_dir: &Path) -> bool {
        let replicates = replication::is_active(agent_dir);
        std::mem::replace(&mut self.replicates, replicates) != replicates
    }

    /// The comment in an encoded rule, if the rule is the instance's. Versions of iptables and nft put it in different places, all
    /// with a final zero byte.
    pub fn comment_in(&self, rule: &[u8]) -> Option<String> {
        let start = rule.windows(self.tag.len()).position(|window| window == self.tag.as_bytes())?;
        let comment = rule[start..].split(|byte| *byte == 0).next()?;
        Some(String::from_utf8_lossy(comment).into_owned())
    }

    /// The rules that replace the instance's present ones, at the head of the chain; none when it is right as it is.
    pub fn replacement(&self, family: Family, chain: Chain, found: &Found) -> Option<Vec<Rule>> {
        let pods = self.pod_ranges.iter().find(|range| found.may_drop && Family::of(range.addr()) == family);
        let wanted = pods.map(|pods| self.wanted(chain, *pods)).unwrap_or_default();
        (!wanted.iter().map(|rule| &rule.comment).eq(&found.own)).then_some(wanted)
    }

    fn wanted(&self, chain: Chain, pods: IpNet) -> Vec<Rule> {
        let rules = if self.is_guest { for_guest(chain, pods) } else { self.for_pods(chain, pods) };
        let named = |(purpose, rule): (&str, Rule)| {
            let hash = names::content_hash(&format!("{rule:?}"));
            Rule { comment: format!("{}{purpose} {hash:.8}", self.tag), ..rule }
        };
        rules.into_iter().map(named).collect()
    }

    fn for_pods(&self, chain: Chain, pods: IpNet) -> Vec<(&'static str, Rule)> {
        let any = Rule::default;
        let from_pod = Rule { link: Some(LINK_PREFIX), source: Some(pods), ..any() };
        let replies = Rule { source: Some(pods), matches: vec![Match::State(ESTABLISHED_OR_RELATED)], ..any() };
        let mut rules = vec![("replies of pods", replies)];
        match chain {
            Chain::Forward => rules.extend([
                ("from pods", from_pod),
                ("to pods", Rule { destination: Some(pods), ..any() }),
                // Endpoints that are no pods. Only the first packet is marked; the others belong to a connection that was
                // translated both ways, which those to Docker's published ports are not.
                ("to Services", Rule { matches: vec![Match::Mark(MASQUERADE_MARK), Match::State(DNAT)], ..any() }),
                ("connections of Services", Rule { matches: vec![Match::State(DNAT), Match::State(SNAT)], ..any() }),
            ]),
            // The API and the cluster DNS. Other ports of the host stay as closed to pods as its firewall has them.
            Chain::Input => rules.push(("pods to Services", Rule { matches: vec![Match::State(DNAT)], ..from_pod })),
        }
        if chain == Chain::Input && self.has_overlay {
            let link = (!self.routes_directly).then_some(OVERLAY_PREFIX);
            let probe = Rule { link, source: Some(pods), destination: Some(pods), ..any() };
            let icmp = if pods.addr().is_ipv4() { libc::IPPROTO_ICMP } else { libc::IPPROTO_ICMPV6 };
            let (udp, matches) = (libc::IPPROTO_UDP as u8, vec![Match::UdpPort(CLOSED_PORT)]);
            rules.push(("overlay probe", Rule { protocol: Some(icmp as u8), ..probe.clone() }));
            rules.push(("overlay probe", Rule { protocol: Some(udp), matches, ..probe }));
        }
        if chain == Chain::Input && self.replicates {
            let (protocol, matches) =
                (Some(libc::IPPROTO_TCP as u8), vec![Match::TcpPorts(*PORTS.start(), *PORTS.end())]);
            rules.push((
                "replicated volumes",
                Rule { source: Some(pods), destination: Some(pods), protocol, matches, ..any() },
            ));
        }
        rules
    }
}

/// The guest's own table drops its address on any other link.
fn for_guest(chain: Chain, guest: IpNet) -> Vec<(&'static str, Rule)> {
    let is_reply = vec![Match::State(ESTABLISHED_OR_RELATED)];
    match chain {
        Chain::Forward => vec![
            ("from the cluster", Rule { source: Some(guest), ..Rule::default() }),
            ("replies to the cluster", Rule { destination: Some(guest), matches: is_reply, ..Rule::default() }),
        ],
        Chain::Input => Vec::new(),
    }
}
