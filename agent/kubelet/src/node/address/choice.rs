//! Decides which address of its machine a node uses, without I/O.
//!
//! The evidence for an address is an authenticated connection with another machine of the cluster that has it as its local
//! address. A node that has ever had such a connection changes to another link only on evidence. A new address of the same link
//! needs none, because nobody connects to the only server at an address that it does not publish. For the same
//! reason, the only server may guess, and returns when its address is back.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// How long an address may be lost before one of another link replaces it.
const GRACE: Duration = Duration::from_secs(10);
/// How long an address that was confirmed before a restart may lack new evidence. It exceeds the longest retry delay of agents.
const RECONNECT_GRACE: Duration = Duration::from_secs(60);
/// How long a node without a saved choice waits for the subnet in which the cluster knows it.
const LEASE_GRACE: Duration = Duration::from_secs(120);
/// How many former addresses of a family are remembered.
const MAX_FORMER: usize = 4;

/// How long an address will last, the best first (RFC 4862, RFC 8981).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lifetime {
    Stable,
    Deprecated,
    Temporary,
}

/// A global address of the machine.
#[derive(Debug, Clone)]
pub(super) struct Candidate {
    pub ip: IpAddr,
    pub network: IpNet,
    pub link: String,
    pub lifetime: Lifetime,
    pub has_carrier: bool,
    /// Its link has no Ethernet address, as with most VPNs.
    pub is_tunnel: bool,
    /// The default route uses it.
    pub is_default: bool,
    pub evidence: Option<Evidence>,
}

/// When connections with other machines were established at an address.
#[derive(Debug, Clone, Copy)]
pub(super) struct Evidence {
    pub first: Instant,
    pub last: Instant,
}

/// What a decision rests on.
pub(super) struct Observed<'a> {
    pub machine: &'a [Candidate],
    /// Whether each family of the cluster is IPv6, the primary one first.
    pub families: &'a [bool],
    pub is_only_server: bool,
    pub now: Instant,
}

/// The result of the last decision. Its serialized part survives a restart.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Choice {
    /// The node has had a connection with another machine.
    pub has_peers: bool,
    /// It is saved because the first decision precedes the opening of the store.
    pub is_only_server: bool,
    pub addresses: Vec<Chosen>,
    #[serde(skip)]
    expected: Option<Expected>,
}

/// Where the cluster knows a node that has no saved choice, as after an upgrade.
#[derive(Debug, Clone, Copy)]
struct Expected {
    ip: IpAddr,
    /// Since when the machine has no address in that subnet.
    missing: Option<Instant>,
}

/// The node's address of one family.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Chosen {
    pub ip: IpAddr,
    pub link: String,
    /// There has been evidence for it, in this process or an earlier one.
    is_confirmed: bool,
    #[serde(default)]
    has_subnet: bool,
    /// The addresses to return to, the oldest and best first.
    former: Vec<Former>,
    /// It needs no further evidence in this process.
    #[serde(skip)]
    is_settled: bool,
    /// Its link has had the default route during this process.
    #[serde(skip)]
    was_default: bool,
    /// The machine has had it during this process. Otherwise it may belong to the machine that this disk was copied from.
    #[serde(skip)]
    is_published: bool,
    /// Since when it is missing, or its link has no carrier.
    #[serde(skip)]
    lost: Option<Instant>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Former {
    ip: IpAddr,
    link: String,
    is_confirmed: bool,
    #[serde(default)]
    has_subnet: bool,
    was_lost: bool,
}

/// The decision for one family.
struct Family<'a> {
    observed: &'a Observed<'a>,
    is_ipv6: bool,
    has_peers: bool,
}

impl Candidate {
    fn has_subnet(&self) -> bool {
        self.network.prefix_len() < self.network.max_prefix_len()
    }
}

impl Choice {
    /// The state before the first decision, given the address at which other machines know the node.
    pub fn expecting(known: Option<IpAddr>) -> Choice {
        Choice { expected: known.map(|ip| Expected { ip, missing: None }), ..Choice::default() }
    }

    /// The choice that follows this one.
    pub fn next(&self, observed: &Observed<'_>) -> Choice {
        let machine: Vec<Candidate> = observed.machine.iter().filter(|own| !self.is_floating(own)).cloned().collect();
        // The pods of the only server need some address for the API.
        let needs_any = observed.is_only_server && machine.is_empty();
        let observed = Observed { machine: if needs_any { observed.machine } else { &machine }, ..*observed };
        match self.expected {
            Some(expected) => self.await_lease(expected, &observed),
            None => self.decide(&observed),
        }
    }

    /// Whether other machines know the node, and it has no address for them yet.
    pub fn is_pending(&self) -> bool {
        (self.has_peers || self.expected.is_some()) && self.published().is_empty()
    }

    /// A single address on a link where the node has had a subnet is like those of keepalived and kube-vip, which move to other
    /// machines. Clients connect to it, so evidence counts only together with the default route.
    fn is_floating(&self, own: &Candidate) -> bool {
        if !self.has_peers || own.has_subnet() || (own.is_default && own.evidence.is_some()) {
            return false;
        }
        let mut others = self.addresses.iter().filter(|it| it.ip.is_ipv6() == own.ip.is_ipv6() && it.ip != own.ip);
        others.any(|chosen| {
            let had_subnet = chosen.former.iter().any(|old| old.has_subnet && old.link == own.link);
            let was_own = chosen.former.iter().any(|old| old.ip == own.ip);
            !was_own && if chosen.link == own.link { chosen.has_subnet } else { had_subnet }
        })
    }

    /// Postpones the first guess while the expected subnet is missing. If it is there from the start, it is not preferred, because
    /// an earlier version may have chosen a bridge.
    fn await_lease(&self, expected: Expected, observed: &Observed<'_>) -> Choice {
        let in_subnet = observed.machine.iter().filter(|own| own.network.contains(&expected.ip));
        let leased = in_subnet.min_by_key(|own| (own.lifetime, distance(own.ip, expected.ip)));
        let found = leased.or_else(|| observed.machine.iter().find(|own| own.evidence.is_some()));
        let since = expected.missing.unwrap_or(observed.now);
        match found {
            Some(own) if expected.missing.is_some() => {
                let addresses = vec![Chosen::new(own, Vec::new())];
                Choice { has_peers: true, addresses, ..Choice::default() }.decide(observed)
            }
            None if !observed.is_only_server && observed.now.duration_since(since) < LEASE_GRACE => {
                Choice { expected: Some(Expected { missing: Some(since), ..expected }), ..Choice::default() }
            }
            _ => self.decide(observed),
        }
    }

    fn decide(&self, observed: &Observed<'_>) -> Choice {
        let has_peers = self.has_peers || observed.machine.iter().any(|own| own.evidence.is_some());
        let choose = |&is_ipv6: &bool| {
            let family = Family { observed, is_ipv6, has_peers };
            let before = self.addresses.iter().find(|old| old.ip.is_ipv6() == is_ipv6).cloned();
            let before = before.or_else(|| family.guess().map(|own| Chosen::new(own, Vec::new())))?;
            Some(family.step(before))
        };
        Choice {
            has_peers,
            is_only_server: observed.is_only_server,
            addresses: observed.families.iter().filter_map(choose).collect(),
            expected: None,
        }
    }

    /// The address at which other machines last reached the node, and its link, if it is lost and has no confirmed successor.
    pub fn awaited(&self) -> Option<(IpAddr, String)> {
        let primary = self.addresses.first().filter(|_| self.has_peers)?;
        let is_awaited = |old: &&Former| old.was_lost && old.is_confirmed && old.link != primary.link;
        match primary.former.iter().rfind(is_awaited) {
            Some(old) if !primary.is_confirmed => Some((old.ip, old.link.clone())),
            _ => primary.lost.map(|_| (primary.ip, primary.link.clone())),
        }
    }

    /// The addresses of the node.
    pub fn published(&self) -> Vec<IpAddr> {
        self.addresses.iter().filter(|chosen| chosen.is_published).map(|chosen| chosen.ip).collect()
    }
}

impl Chosen {
    fn new(own: &Candidate, former: Vec<Former>) -> Chosen {
        Chosen {
            ip: own.ip,
            link: own.link.clone(),
            is_confirmed: false,
            has_subnet: own.has_subnet(),
            former,
            is_settled: false,
            was_default: false,
            is_published: true,
            lost: None,
        }
    }

    fn move_to(self, own: &Candidate) -> Chosen {
        let Chosen { ip, link, is_confirmed, has_subnet, mut former, lost, .. } = self;
        let is_return = |old: &Former| old.ip == own.ip || (old.link == own.link && old.link != link);
        if let Some(index) = former.iter().position(is_return) {
            // Connections may have survived the outage, and then no new evidence comes.
            let is_confirmed = former[index].is_confirmed && former[index].ip == own.ip;
            former.truncate(index);
            return Chosen { is_confirmed, is_settled: is_confirmed, ..Chosen::new(own, former) };
        }
        if former.len() >= MAX_FORMER {
            former.remove(0);
        }
        former.push(Former { ip, link, is_confirmed, has_subnet, was_lost: lost.is_some() });
        Chosen::new(own, former)
    }
}

impl Family<'_> {
    fn step(&self, before: Chosen) -> Chosen {
        let chosen = self.refresh(before);
        let better = if self.has_peers { self.better_in_cluster(&chosen) } else { self.better_alone(&chosen) };
        // The pods of the only server need an address for the API even if no agent ever confirms one.
        let may_guess = self.observed.is_only_server && (!chosen.is_confirmed || self.find(chosen.ip).is_none());
        let better = if better.is_none() && may_guess { self.better_alone(&chosen) } else { better };
        match better {
            Some(own) if own.ip != chosen.ip => self.refresh(chosen.move_to(own)),
            _ => chosen,
        }
    }

    fn refresh(&self, mut chosen: Chosen) -> Chosen {
        let own = self.find(chosen.ip);
        if let Some(own) = own {
            chosen.link.clone_from(&own.link);
            chosen.has_subnet = own.has_subnet();
            chosen.is_published = true;
            chosen.was_default |= self.default_route().is_some_and(|default| default.link == own.link);
            chosen.is_settled |= self.reached().any(|(reached, _)| reached.ip == own.ip);
            chosen.is_confirmed |= chosen.is_settled;
        }
        let works = own.is_some_and(|own| own.has_carrier);
        chosen.lost = if works { None } else { chosen.lost.or(Some(self.observed.now)) };
        chosen
    }

    /// No other machine depends on the address, but pods need one that exists to reach the API.
    fn better_alone(&self, chosen: &Chosen) -> Option<&Candidate> {
        let is_missing = self.find(chosen.ip).is_none();
        let may_leave = match chosen.lost {
            Some(lost) => !chosen.is_published || self.has_passed(lost, GRACE),
            None => !chosen.was_default,
        };
        match self.default_route() {
            Some(own) if own.link == chosen.link => self.successor(chosen),
            Some(own) if may_leave && own.has_carrier && !own.is_tunnel => Some(own),
            _ => {
                let guess = if is_missing && may_leave { self.guess() } else { None };
                self.returned(chosen).or_else(|| self.successor(chosen)).or(guess)
            }
        }
    }

    fn better_in_cluster(&self, chosen: &Chosen) -> Option<&Candidate> {
        self.returned(chosen).or_else(|| self.successor(chosen)).or_else(|| match chosen.lost {
            Some(lost) => self.instead_of_lost(chosen, lost),
            None if chosen.is_settled => None,
            None => self.instead_of_unreached(chosen),
        })
    }

    /// A former address that is back, or a new one of its link. A mere guess, such as that of a bridge, is not returned to.
    fn returned(&self, chosen: &Chosen) -> Option<&Candidate> {
        let default = self.default_route().filter(|own| own.has_carrier);
        let is_isolated = !self.has_peers && default.is_none();
        // No agent confirms an address that the only server does not publish.
        let is_stranded = self.observed.is_only_server && !chosen.is_confirmed && default.is_none();
        chosen.former.iter().find_map(|old| {
            let regained_route =
                old.was_lost && old.link != chosen.link && default.is_some_and(|own| own.link == old.link);
            let has_worked = regained_route || (old.was_lost && (old.is_confirmed || is_isolated));
            match self.find(old.ip) {
                Some(own) if has_worked && own.has_carrier && own.lifetime == Lifetime::Stable => Some(own),
                _ if regained_route && !chosen.is_confirmed => default,
                _ if is_stranded && old.was_lost && old.link != chosen.link => {
                    self.nearest(&old.link, old.ip).filter(|own| own.has_carrier)
                }
                _ if old.link == chosen.link || !(old.is_confirmed || regained_route) => None,
                _ => self.reached().map(|(own, _)| own).find(|own| own.link == old.link),
            }
        })
    }

    /// The address of the same link that replaces a missing or a temporary one.
    fn successor(&self, chosen: &Chosen) -> Option<&Candidate> {
        let best = self.nearest(&chosen.link, chosen.ip)?;
        let is_due = |own: &Candidate| own.lifetime == Lifetime::Temporary && best.lifetime == Lifetime::Stable;
        self.find(chosen.ip).is_none_or(is_due).then_some(best)
    }

    fn instead_of_lost(&self, chosen: &Chosen, lost: Instant) -> Option<&Candidate> {
        if chosen.is_published && !self.has_passed(lost, GRACE) {
            return None;
        }
        // Earlier evidence may have depended on the lost link, as that of a VPN does.
        self.reached().find(|(_, evidence)| evidence.last >= lost).map(|(own, _)| own)
    }

    /// An address without evidence may still carry the traffic of pods, so only that of the default route replaces it.
    fn instead_of_unreached(&self, chosen: &Chosen) -> Option<&Candidate> {
        let grace = if chosen.is_confirmed { RECONNECT_GRACE } else { Duration::ZERO };
        let default = self.default_route().filter(|own| !own.is_tunnel)?;
        let is_due =
            self.reached().any(|(own, evidence)| own.ip == default.ip && self.has_passed(evidence.first, grace));
        is_due.then_some(default)
    }

    /// The addresses with evidence. That of a temporary address, or of the other family, counts for the best one of its link.
    fn reached(&self) -> impl Iterator<Item = (&Candidate, Evidence)> {
        self.observed.machine.iter().filter_map(move |own| {
            let evidence = own.evidence?;
            let is_direct = own.ip.is_ipv6() == self.is_ipv6 && own.lifetime != Lifetime::Temporary;
            Some((if is_direct { own } else { self.nearest(&own.link, own.ip)? }, evidence))
        })
    }

    fn guess(&self) -> Option<&Candidate> {
        self.default_route().or_else(|| self.all().min_by_key(|own| (!own.has_carrier, own.lifetime)))
    }

    fn default_route(&self) -> Option<&Candidate> {
        let source = self.all().find(|own| own.is_default)?;
        self.nearest(&source.link, source.ip)
    }

    /// The most lasting address of a link: that of the default route, or else the one that shares the longest prefix with `ip`.
    fn nearest(&self, link: &str, ip: IpAddr) -> Option<&Candidate> {
        self.all()
            .filter(|own| own.link == link)
            .min_by_key(|own| (own.lifetime, !own.is_default, distance(own.ip, ip)))
    }

    fn find(&self, ip: IpAddr) -> Option<&Candidate> {
        self.all().filter(|own| own.ip == ip).min_by_key(|own| !own.has_carrier)
    }

    fn all(&self) -> impl Iterator<Item = &Candidate> {
        self.observed.machine.iter().filter(move |own| own.ip.is_ipv6() == self.is_ipv6)
    }

    fn has_passed(&self, since: Instant, period: Duration) -> bool {
        self.observed.now.duration_since(since) >= period
    }
}

/// The longer the common prefix of two addresses of one family, the smaller their distance.
fn distance(one: IpAddr, other: IpAddr) -> u128 {
    match (one, other) {
        (IpAddr::V4(one), IpAddr::V4(other)) => u128::from(one.to_bits() ^ other.to_bits()),
        (IpAddr::V6(one), IpAddr::V6(other)) => one.to_bits() ^ other.to_bits(),
        _ => 0,
    }
}
