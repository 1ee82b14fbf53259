//! Removes chains and rules of other programs from both kinds of iptables.
//!
//! No iptables program is involved: the host may have none, or one that misreads what another version has written. Each table changes
//! in one step, and what stays keeps its bytes and counters.

use std::collections::BTreeSet;

use super::legacy;
use crate::NetworkError;
use crate::netlink::{NetlinkError, Socket};
use crate::nft::chains::ChainInfo;
use crate::nft::{Family, Transaction, foreign};

/// The content of a table.
#[derive(Debug, Default)]
pub struct Listing {
    /// The names of its chains.
    pub chains: Vec<String>,
    /// In iptables-legacy, also the entries that begin and end a chain.
    pub rules: Vec<Rule>,
}

/// A rule of either kind of iptables.
#[derive(Debug)]
pub struct Rule {
    /// Its handle or offset.
    pub id: u64,
    /// The chain that it is in.
    pub chain: String,
    /// The chain that it jumps or goes to.
    pub target: Option<String>,
    pub(super) bytes: Vec<u8>,
}

impl Rule {
    /// Whether the rule, which includes its comment, contains this text.
    pub fn mentions(&self, text: &str) -> bool {
        !text.is_empty() && self.bytes.windows(text.len()).any(|window| window == text.as_bytes())
    }
}

/// What to remove from a table.
#[derive(Debug, Default)]
pub struct Selection {
    /// These go with their rules, and with all rules that lead to them.
    pub chains: BTreeSet<String>,
    /// Further rules.
    pub rules: BTreeSet<u64>,
}

impl Selection {
    /// Whether the rule is removed.
    pub fn includes(&self, rule: &Rule) -> bool {
        self.rules.contains(&rule.id) || rule.target.iter().chain([&rule.chain]).any(|name| self.chains.contains(name))
    }
}

/// Chooses what to remove.
pub type Select<'a> = &'a dyn Fn(&Listing) -> Selection;

/// Purges the existing tables of this name, in the namespace of the calling thread.
///
/// # Errors
/// The first refusal of the kernel; the other tables are purged all the same.
pub fn table(name: &str, select: Select<'_>) -> Result<(), NetworkError> {
    let failed = |source| NetworkError::Kernel { step: format!("update the table {name} of iptables-legacy"), source };
    let mut result = Ok(());
    for family in [Family::Ip, Family::Ip6] {
        result = result.and(of_nftables(family, name, select).map_err(NetworkError::from));
        result = result.and(legacy::purge(family, name, select).map_err(failed));
    }
    result
}

/// The handles of the rules that [`table`] would remove from the table of a chain.
pub(super) fn selected(socket: &mut Socket, chain: &ChainInfo, select: Select<'_>) -> BTreeSet<u64> {
    let family = [Family::Ip, Family::Ip6].into_iter().find(|family| family.number() == chain.family);
    let listing = family.and_then(|family| list(socket, family, &chain.table).ok()).unwrap_or_default();
    let selection = select(&listing);
    listing.rules.iter().filter(|rule| selection.includes(rule)).map(|rule| rule.id).collect()
}

fn list(socket: &mut Socket, family: Family, table: &str) -> Result<Listing, NetlinkError> {
    let mut listing = Listing::default();
    for chain in socket.chains()?.into_iter().filter(|chain| chain.family == family.number() && chain.table == table) {
        socket.rules(family, table, &chain.name, |id, rule| {
            let (chain, target) = (chain.name.clone(), foreign::target(rule));
            listing.rules.push(Rule { id, chain, target, bytes: rule.to_vec() });
        })?;
        listing.chains.push(chain.name);
    }
    Ok(listing)
}

fn of_nftables(family: Family, table: &str, select: Select<'_>) -> Result<(), NetlinkError> {
    let mut socket = Socket::netfilter()?;
    let listing = list(&mut socket, family, table)?;
    let (selection, mut transaction) = (select(&listing), Transaction::new(table));
    for rule in listing.rules.iter().filter(|rule| selection.includes(rule)) {
        transaction.delete_rule(family, &rule.chain, rule.id);
    }
    for chain in listing.chains.iter().filter(|chain| selection.chains.contains(*chain)) {
        transaction.delete_chain(family, chain);
    }
    transaction.commit(&mut socket)
}
