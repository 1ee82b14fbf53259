//! Isolation of pods that CNI plug-ins have attached. They may share a bridge, so they are recognized by address, not by link.

use std::net::IpAddr;

use super::base;
use super::drops;
use super::model::Direction;
use super::ruleset::{Ruleset, Set, Statement, of_family, set_name};
use crate::NetworkConfig;
use crate::dns::PORT as DNS_PORT;
use crate::netlink::route::octets;
use crate::nft::expr::{Address, Expr};
use crate::nft::{ElementData, Family, KeyType, SetData, SetSpec};
use crate::proxy::tables::{address_registers, state, within};

/// The bit of `ct state` that neighbour discovery has.
const STATE_UNTRACKED: u32 = 1 << 6;

/// Drops the new connections of the pod with this address that `chain` does not accept.
pub fn isolate(ruleset: &mut Ruleset, config: &NetworkConfig, direction: Direction, ip: IpAddr, chain: &str) {
    let (family, key) = (Family::of(ip), octets(ip));
    let [hairpin, dispatch, isolated] = names(direction, family);
    if !ruleset.sets.contains_key(&dispatch) {
        let by_link = Expr::VerdictMap(0, base::dispatch_map(direction));
        let filters =
            ruleset.chains.values_mut().filter(|one| one.rules.iter().any(|(_, rule)| rule.contains(&by_link)));
        filters.for_each(|filter| filter.rules.extend(rules(config, direction, family)));
    }
    let one: &[KeyType] = &[KeyType::Address];
    for (name, spec, key, data) in [
        (
            hairpin,
            SetSpec { key: &[KeyType::Address, KeyType::Address], data: SetData::None },
            key.repeat(2),
            ElementData::None,
        ),
        (dispatch, SetSpec { key: one, data: SetData::Verdict }, key.clone(), ElementData::Jump(chain.to_owned())),
        (isolated, SetSpec { key: one, data: SetData::None }, key, ElementData::None),
    ] {
        ruleset.sets.entry(name).or_insert(Set { family, spec, elements: [].into() }).elements.insert(key, data);
    }
}

fn names(direction: Direction, family: Family) -> [String; 3] {
    ["hairpin", "policies", "isolated"].map(|stem| set_name(&format!("{}-{stem}", direction.name()), family))
}

/// What [`base::filter`] and its exceptions do for links.
fn rules(config: &NetworkConfig, direction: Direction, family: Family) -> Vec<Statement> {
    let [hairpin, dispatch, isolated] = names(direction, family);
    let pod = || Expr::Address(if direction == Direction::Ingress { Address::Destination } else { Address::Source }, 0);
    let drop_isolated = || vec![pod(), Expr::InSet(0, isolated.clone()), Expr::Drop];
    let destination = Expr::Address(Address::Destination, address_registers(family));
    let mut rules = vec![vec![Expr::Address(Address::Source, 0), destination, Expr::InSet(0, hairpin), Expr::Accept]];
    if family == Family::Ip6 {
        let is_icmp = vec![Expr::L4Proto(0), Expr::Equal(0, vec![libc::IPPROTO_ICMPV6 as u8])];
        rules.push([is_icmp, state(STATE_UNTRACKED), vec![Expr::Accept]].concat());
    }
    for &dns in config.cluster_dns.iter().filter(|ip| direction == Direction::Egress && Family::of(**ip) == family) {
        let other_port = vec![Expr::DestinationPort(0), Expr::NotEqual(0, DNS_PORT.to_be_bytes().to_vec())];
        rules.push([within(Address::Destination, dns.into(), true), other_port, drop_isolated()].concat());
    }
    let note = vec![pod(), Expr::InSet(0, isolated.clone()), drops::note(direction)];
    rules.extend([vec![pod(), Expr::VerdictMap(0, dispatch)], note, drop_isolated()]);
    rules.into_iter().map(|rule| of_family(family, rule)).collect()
}
