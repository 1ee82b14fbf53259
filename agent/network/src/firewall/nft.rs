//! The table `filter` of `iptables-nft`.
//!
//! iptables, and with it Docker, refuses to work on a table with an expression that it would not have written itself. So addresses, links
//! and protocols are native expressions, and everything else is an xtables match.

use super::rules::{Chain, Found, Rule, Rules};
use crate::netlink::{NetlinkError, Socket};
use crate::nft::expr::{Address, Expr};
use crate::nft::foreign::{self, IptablesRule};
use crate::nft::{Family, Transaction};
use crate::proxy::tables::within;

const TABLE: &str = "filter";

/// Whether a notification is about one of the chains.
pub fn is_relevant(kind: u16, payload: &[u8]) -> bool {
    foreign::changed_chain(kind, payload, TABLE).is_some_and(|name| Chain::ALL.iter().any(|chain| chain.name() == name))
}

/// Brings the chains that exist in line with `rules`.
pub fn apply(rules: &Rules, family: Family) -> Result<(), NetlinkError> {
    let mut socket = Socket::netfilter()?;
    let mut transaction = Transaction::new(TABLE);
    for chain in Chain::ALL {
        let Some(drops) = socket.policy_drops(family, TABLE, chain.name())? else { continue };
        let (mut found, mut handles) = (Found { may_drop: drops, own: Vec::new() }, Vec::new());
        socket.rules(family, TABLE, chain.name(), |handle, rule| match rules.comment_in(rule) {
            Some(comment) => {
                found.own.push(comment);
                handles.push(handle);
            }
            None => found.may_drop = true,
        })?;
        let Some(wanted) = rules.replacement(family, chain, &found) else { continue };
        handles.into_iter().for_each(|handle| transaction.delete_rule(family, chain.name(), handle));
        wanted.iter().rev().for_each(|rule| transaction.insert_accept(family, chain.name(), &encode(rule)));
        tracing::info!(
            chain = chain.name(),
            ?family,
            rules = wanted.len(),
            "updating Coracle's rules in the host's firewall"
        );
    }
    transaction.commit(&mut socket)
}

fn encode(rule: &Rule) -> IptablesRule<'_> {
    let mut tests = Vec::new();
    if let Some(prefix) = rule.link {
        tests.extend([Expr::InName(0), Expr::Equal(0, prefix.as_bytes().to_vec())]);
    }
    if let Some(protocol) = rule.protocol {
        tests.extend([Expr::L4Proto(0), Expr::Equal(0, vec![protocol])]);
    }
    for (which, range) in [(Address::Source, rule.source), (Address::Destination, rule.destination)] {
        tests.extend(range.into_iter().flat_map(|range| within(which, range, true)));
    }
    let matches = rule.matches.iter().map(|test| test.extension()).collect();
    IptablesRule { tests, matches, protocol: rule.protocol, comment: &rule.comment }
}
