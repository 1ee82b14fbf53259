//! The part of the policy table that does not depend on policies: base chains, and the sets that say which pods are isolated.
//!
//! Pods are recognized by their link, so no choice of source address or address family gets around their rules. Each direction
//! has a base chain of its own: `accept` ends only that one. All run after destination NAT and before source NAT, except that
//! queries to the cluster DNS are filtered before their port is rewritten. What the node itself sends passes none of them;
//! `proxies` has the exception.

use super::drops;
use super::model::Direction;
use super::ruleset::{ANY, Chain, Ruleset, Set, Statement, link_key, of_family};
use crate::NetworkConfig;
use crate::dns::PORT as DNS_PORT;
use crate::netlink::route::octets;
use crate::nft::expr::{Address, Expr, STATE_ESTABLISHED, STATE_RELATED};
use crate::nft::{ElementData, Family, Hook, KeyType, SetData, SetSpec};
use crate::proxy::tables::{NF_FORWARD, NF_INPUT, NF_PREROUTING, from_pod, state, within};

/// Links of isolated pods, each paired with itself: a pod that reaches itself through a Service.
const HAIRPIN: &str = "hairpin";
/// Before connection tracking, so that a forged packet cannot pass as part of another pod's connection.
const RAW_PRIORITY: i32 = -300;
/// After connection tracking, before destination NAT.
const BEFORE_NAT_PRIORITY: i32 = -110;
/// The egress filter, for queries to the cluster DNS.
const DNS_EGRESS: &str = "dns-egress";
/// After the filter chains of the service proxy, which reject connections to Services without endpoints.
const FILTER_PRIORITY: i32 = 10;

/// A table in which no pod is isolated.
pub fn ruleset(config: &NetworkConfig) -> Ruleset {
    let families = config.cluster_cidrs.iter().map(|cidr| Family::of(cidr.addr())).collect();
    let mut ruleset = Ruleset { families, ..Ruleset::default() };
    let mut add_set = |name, key, data| {
        ruleset.sets.insert(name, Set { family: ANY, spec: SetSpec { key, data }, elements: [].into() });
    };
    add_set(HAIRPIN.to_owned(), &[KeyType::Link, KeyType::Link][..], SetData::None);
    for direction in Direction::ALL {
        add_set(dispatch_map(direction), &[KeyType::Link], SetData::Verdict);
        add_set(isolated_set(direction), &[KeyType::Link], SetData::None);
    }
    let hairpin = vec![(ANY, vec![Expr::InName(0), Expr::OutName(4), Expr::InSet(0, HAIRPIN.into()), Expr::Accept])];
    let to_node = filter(Direction::Egress, [rewritten_dns(config), only_dns(config)].concat());
    let egress = filter(Direction::Egress, hairpin.clone());
    ruleset.chains.extend([source_check()]);
    ruleset.chains.extend(drops::empty_chains());
    ruleset.chains.insert(DNS_EGRESS.into(), Chain { hook: None, rules: filter(Direction::Egress, Vec::new()) });
    for (name, number, priority, rules) in [
        ("prerouting-egress", NF_PREROUTING, BEFORE_NAT_PRIORITY, to_dns(config)),
        ("input-egress", NF_INPUT, FILTER_PRIORITY, to_node),
        ("forward-egress", NF_FORWARD, FILTER_PRIORITY, egress),
        ("forward-ingress", NF_FORWARD, FILTER_PRIORITY + 1, filter(Direction::Ingress, hairpin)),
    ] {
        ruleset.chains.insert(name.into(), Chain { hook: Some(Hook { kind: "filter", number, priority }), rules });
    }
    ruleset
}

/// Drops what pods send from addresses that are not theirs. `rp_filter` does not suffice: IPv6 has none.
pub fn source_check() -> (String, Chain) {
    let hook = Some(Hook { kind: "filter", number: NF_PREROUTING, priority: RAW_PRIORITY });
    let rules = vec![(ANY, [from_pod(true), vec![Expr::NoReversePath, Expr::Drop]].concat())];
    ("source-check".into(), Chain { hook, rules })
}

/// Drops the new connections of the pod behind `link` that `chain` does not accept.
pub fn isolate(ruleset: &mut Ruleset, direction: Direction, link: &str, chain: String) {
    let key = link_key(link);
    for (set, key, data) in [
        (HAIRPIN.to_owned(), key.repeat(2), ElementData::None),
        (dispatch_map(direction), key.clone(), ElementData::Jump(chain)),
        (isolated_set(direction), key, ElementData::None),
    ] {
        ruleset.sets.entry(set).and_modify(|set| drop(set.elements.insert(key, data)));
    }
}

/// The map from the links of isolated pods to their chains.
pub fn dispatch_map(direction: Direction) -> String {
    format!("{}-policies", direction.name())
}

fn isolated_set(direction: Direction) -> String {
    format!("{}-isolated", direction.name())
}

/// The drop is here and not at the end of a pod's chain: a packet in flight during a commit can find a new chain still empty.
pub fn filter(direction: Direction, exceptions: Vec<Statement>) -> Vec<Statement> {
    let link = if direction == Direction::Ingress { Expr::OutName(0) } else { Expr::InName(0) };
    let mut rules = vec![(ANY, [state(STATE_ESTABLISHED | STATE_RELATED), vec![Expr::Accept]].concat())];
    rules.extend(exceptions);
    rules.push((ANY, vec![link.clone(), Expr::VerdictMap(0, dispatch_map(direction))]));
    for verdict in [drops::note(direction), Expr::Drop] {
        rules.push((ANY, vec![link.clone(), Expr::InSet(0, isolated_set(direction)), verdict]));
    }
    rules
}

/// Policies name port 53, which a query no longer has when it reaches the node's sockets.
fn to_dns(config: &NetworkConfig) -> Vec<Statement> {
    let rule =
        |ip| vec![Expr::Address(Address::Destination, 0), Expr::Equal(0, octets(ip)), Expr::Jump(DNS_EGRESS.into())];
    config.cluster_dns.iter().map(|&ip| of_family(Family::of(ip), rule(ip))).collect()
}

/// Queries whose port was rewritten have passed [`to_dns`].
fn rewritten_dns(config: &NetworkConfig) -> Vec<Statement> {
    let rule = |ip| {
        let address = [Expr::Address(Address::Destination, 0), Expr::Equal(0, octets(ip))];
        let port = [Expr::DestinationPort(0), Expr::Equal(0, crate::dns::LISTEN_PORT.to_be_bytes().to_vec())];
        let origin = [Expr::OriginalDestination(0), Expr::Equal(0, octets(ip)), Expr::WasDnat, Expr::Accept];
        [&address[..], &port, &origin].concat()
    };
    config.cluster_dns.iter().map(|&ip| of_family(Family::of(ip), rule(ip))).collect()
}

/// The cluster DNS address is one of the node's: a rule that allows all ports of `kube-dns` must not open those of the node.
fn only_dns(config: &NetworkConfig) -> Vec<Statement> {
    let rules = config.cluster_dns.iter().map(|&ip| {
        let mut rule = within(Address::Destination, ip.into(), true);
        rule.extend([Expr::DestinationPort(0), Expr::NotEqual(0, DNS_PORT.to_be_bytes().to_vec())]);
        rule.extend([Expr::InName(0), Expr::InSet(0, isolated_set(Direction::Egress)), Expr::Drop]);
        of_family(Family::of(ip), rule)
    });
    rules.collect()
}
