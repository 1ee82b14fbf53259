//! The content of the policy table, and the transaction that leads from one content to another. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::directory::{Member, Membership};
use super::model::{Group, Query};
use crate::netlink::route::octets;
use crate::nft::expr::Expr;
use crate::nft::{ElementData, Family, Hook, KeyType, SetData, SetSpec, Transaction};

/// The family given for chains, rules and sets that contain no address, where it has no effect.
pub const ANY: Family = Family::Ip;

/// Expressions, and the family of the addresses in them.
pub type Statement = (Family, Vec<Expr>);

/// A chain with its rules.
#[derive(Debug, Clone, PartialEq)]
pub struct Chain {
    pub hook: Option<Hook>,
    pub rules: Vec<Statement>,
}

/// A set or map other than that of a group. Interval sets are named by their content and so never change.
#[derive(Debug, Clone)]
pub struct Set {
    pub family: Family,
    pub spec: SetSpec,
    pub elements: BTreeMap<Vec<u8>, ElementData>,
}

/// Everything in the table, by name.
#[derive(Debug, Clone, Default)]
pub struct Ruleset {
    /// The families of pods: each group has a set for each.
    pub families: Vec<Family>,
    pub chains: BTreeMap<String, Chain>,
    pub sets: BTreeMap<String, Set>,
    pub groups: BTreeMap<String, Membership>,
}

impl Ruleset {
    /// Takes over the current members of its groups, and writes the difference.
    pub fn update_members(&mut self, groups: &BTreeMap<String, Membership>, out: &mut Transaction) {
        for (name, old) in &mut self.groups {
            let Some(new) = groups.get(name) else { continue };
            self.families.iter().for_each(|family| write_group(new, Some(&*old), *family, out));
            old.clone_from(new);
        }
    }

    /// Writes the difference to `old`. Objects are created before anything refers to them and deleted after nothing does.
    pub fn write(&self, old: &Self, out: &mut Transaction) {
        for (name, chain) in self.chains.iter().filter(|(name, _)| !old.chains.contains_key(*name)) {
            out.add_chain(ANY, name, chain.hook);
        }
        for (name, set) in &self.sets {
            set.write(name, old.sets.get(name), out);
        }
        for (name, membership) in &self.groups {
            self.families.iter().for_each(|family| write_group(membership, old.groups.get(name), *family, out));
        }
        for (name, _) in old.chains.iter().filter(|(name, chain)| self.chains.get(*name) != Some(chain)) {
            out.flush_chain(ANY, name);
        }
        for (name, chain) in self.chains.iter().filter(|(name, chain)| old.chains.get(*name) != Some(chain)) {
            chain.rules.iter().for_each(|(family, rule)| out.add_rule(*family, name, rule));
        }
        old.chains.keys().filter(|name| !self.chains.contains_key(*name)).for_each(|name| out.delete_chain(ANY, name));
        old.sets.keys().filter(|name| !self.sets.contains_key(*name)).for_each(|name| out.delete_set(ANY, name));
        for name in old.groups.keys().filter(|name| !self.groups.contains_key(*name)) {
            old.families.iter().for_each(|family| out.delete_set(*family, &set_name(name, *family)));
        }
    }
}

impl Set {
    fn write(&self, name: &str, old: Option<&Self>, out: &mut Transaction) {
        match old {
            None => out.add_set(self.family, name, &self.spec),
            Some(old) => out.delete_elements(self.family, name, old.not_in(Some(self)).map(|(key, _)| key)),
        }
        out.add_elements(self.family, name, self.not_in(old));
    }

    fn not_in<'a>(&'a self, other: Option<&'a Self>) -> impl Iterator<Item = (&'a [u8], &'a ElementData)> {
        let all = self.elements.iter().map(|(key, data)| (key.as_slice(), data));
        all.filter(move |(key, data)| other.and_then(|other| other.elements.get(*key)) != Some(data))
    }
}

fn write_group(new: &Membership, old: Option<&Membership>, family: Family, out: &mut Transaction) {
    if old.is_some_and(|old| Arc::ptr_eq(&old.members, &new.members)) {
        return;
    }
    let name = set_name(&new.group.name, family);
    if old.is_none() {
        let key: &[KeyType] = match new.group.query {
            Query::Pods(_) => &[KeyType::Address],
            Query::Ports(..) => &[KeyType::Address, KeyType::Protocol, KeyType::Port],
        };
        out.add_set(family, &name, &SetSpec { key, data: SetData::None });
    }
    let keys = |of: &BTreeSet<Member>, without| -> Vec<Vec<u8>> {
        let members = of.difference(without).filter(|(ip, ..)| Family::of(*ip) == family);
        members.map(|member| encode(&new.group, *member)).collect()
    };
    let before = old.map(|old| old.members.clone()).unwrap_or_default();
    out.delete_elements(family, &name, keys(&before, &new.members).iter().map(Vec::as_slice));
    out.add_elements(family, &name, keys(&new.members, &before).iter().map(|key| (key.as_slice(), &ElementData::None)));
}

/// A rule for the packets of one family.
pub fn of_family(family: Family, rule: Vec<Expr>) -> Statement {
    (family, [vec![Expr::Family(0), Expr::Equal(0, vec![family.number()])], rule].concat())
}

/// The name of a link as a key.
pub fn link_key(link: &str) -> Vec<u8> {
    let mut key = link.as_bytes().to_vec();
    key.resize(libc::IFNAMSIZ, 0);
    key
}

/// The name of a set that exists once for each family.
pub fn set_name(stem: &str, family: Family) -> String {
    format!("{stem}-{}", if family == Family::Ip { "v4" } else { "v6" })
}

/// A member as a key, in which each part is padded to four bytes.
fn encode(group: &Group, (ip, protocol, port): Member) -> Vec<u8> {
    let mut key = octets(ip);
    if let Query::Ports(..) = group.query {
        let [high, low] = port.to_be_bytes();
        key.extend([protocol, 0, 0, 0, high, low, 0, 0]);
    }
    key
}

/// The member that a key of a group's set stands for.
pub fn decode(family: Family, key: &[u8]) -> Option<Member> {
    let (ip, rest) = family.split_address(key)?;
    match *rest {
        [] => Some((ip, 0, 0)),
        [protocol, _, _, _, high, low, _, _] => Some((ip, protocol, u16::from_be_bytes([high, low]))),
        _ => None,
    }
}
