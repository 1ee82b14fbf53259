//! Single rules in chains that iptables-nft owns.

use super::*;
use crate::netlink::message::{ACK, DUMP, attribute, attributes, text};

const GETCHAIN: u16 = SUBSYSTEM | 4;
const GETRULE: u16 = SUBSYSTEM | 7;
const NFTA_CHAIN_POLICY: u16 = 5;
const NFTA_RULE_HANDLE: u16 = 3;
const NFTA_RULE_COMPAT: u16 = 5;
const NFTA_RULE_USERDATA: u16 = 7;
const NFTA_RULE_COMPAT_PROTO: u16 = 1;
const NFTA_RULE_COMPAT_FLAGS: u16 = 2;
const NFTA_EXPR_NAME: u16 = 1;
const NFTA_EXPR_DATA: u16 = 2;
const NFTA_IMMEDIATE_DATA: u16 = 2;
const NFTA_MATCH_NAME: u16 = 1;
const NFTA_MATCH_REV: u16 = 2;
const NFTA_MATCH_INFO: u16 = 3;
/// `NFTNL_UDATA_RULE_COMMENT`.
const UDATA_COMMENT: u8 = 0;

/// An xtables match.
#[derive(Debug)]
pub struct Extension {
    /// As in `-m NAME`.
    pub name: &'static str,
    /// Which layout `data` has.
    pub revision: u8,
    /// The module's structure.
    pub data: Vec<u8>,
}

/// A rule without its verdict, as iptables-nft lays it out.
#[derive(Debug)]
pub struct IptablesRule<'a> {
    /// What is tested natively.
    pub tests: Vec<Expr>,
    /// What is tested after that.
    pub matches: Vec<Extension>,
    /// The protocol that `tests` select, which matches on ports require.
    pub protocol: Option<u8>,
    /// At most 127 bytes.
    pub comment: &'a str,
}

impl Transaction {
    /// Inserts a rule that counts and accepts at the head of a chain.
    pub fn insert_accept(&mut self, family: Family, chain: &str, rule: &IptablesRule<'_>) {
        self.push("add a rule to the host's iptables", NEWRULE, CREATE, family, |message, table| {
            message.attr_str(NFTA_RULE_TABLE, table);
            message.attr_str(NFTA_RULE_CHAIN, chain);
            message.nest(NFTA_RULE_EXPRESSIONS, |list| {
                rule.tests.iter().for_each(|test| test.write(list, family));
                for extension in &rule.matches {
                    expr::expression(list, "match", |data| {
                        data.attr_str(NFTA_MATCH_NAME, extension.name);
                        data.attr_be32(NFTA_MATCH_REV, extension.revision.into());
                        data.attr(NFTA_MATCH_INFO, &extension.data);
                    });
                }
                expr::expression(list, "counter", |_| ());
                Expr::Accept.write(list, family);
            });
            if let Some(protocol) = rule.protocol {
                message.nest(NFTA_RULE_COMPAT, |compat| {
                    compat.attr_be32(NFTA_RULE_COMPAT_PROTO, protocol.into());
                    compat.attr_be32(NFTA_RULE_COMPAT_FLAGS, 0);
                });
            }
            let header = [UDATA_COMMENT, rule.comment.len() as u8 + 1];
            message.attr(NFTA_RULE_USERDATA, &[&header, rule.comment.as_bytes(), &[0]].concat());
        });
    }

    /// Deletes one rule.
    pub fn delete_rule(&mut self, family: Family, chain: &str, handle: u64) {
        self.push("delete a rule from the host's iptables", DELRULE, 0, family, |message, table| {
            message.attr_str(NFTA_RULE_TABLE, table);
            message.attr_str(NFTA_RULE_CHAIN, chain);
            message.attr(NFTA_RULE_HANDLE, &handle.to_be_bytes());
        });
    }
}

impl Socket {
    /// Whether the policy of a base chain is to drop; none when there is no such chain.
    pub fn policy_drops(&mut self, family: Family, table: &str, chain: &str) -> Result<Option<bool>, NetlinkError> {
        let mut batch = Batch::new();
        batch.push("read a chain", &[libc::ENOENT, libc::EAFNOSUPPORT], GETCHAIN, ACK, |message| {
            generic(message, family.number(), 0);
            message.attr_str(NFTA_CHAIN_TABLE, table);
            message.attr_str(NFTA_CHAIN_NAME, chain);
        });
        let mut drops = None;
        self.dump(&mut batch, |_, payload| {
            let policy = attribute(payload.get(4..).unwrap_or_default(), NFTA_CHAIN_POLICY);
            drops = policy.map(|policy| policy == libc::NF_DROP.to_be_bytes());
        })?;
        Ok(drops)
    }

    /// Hands the rules of a chain to `each`, encoded, with their handles.
    pub fn rules(
        &mut self,
        family: Family,
        table: &str,
        chain: &str,
        mut each: impl FnMut(u64, &[u8]),
    ) -> Result<(), NetlinkError> {
        let mut batch = Batch::new();
        batch.push("list rules", &[libc::ENOENT], GETRULE, DUMP, |message| {
            generic(message, family.number(), 0);
            message.attr_str(NFTA_RULE_TABLE, table);
            message.attr_str(NFTA_RULE_CHAIN, chain);
        });
        let listed = self.dump(&mut batch, |_, payload| {
            let rule = payload.get(4..).unwrap_or_default();
            if let Some(handle) = handle(rule) {
                each(handle, rule);
            }
        });
        listed.map(drop)
    }
}

/// The chain of `table` whose rules or policy have changed by a notification.
pub fn changed_chain(kind: u16, payload: &[u8], table: &str) -> Option<String> {
    let name = match kind {
        NEWCHAIN => NFTA_CHAIN_NAME,
        NEWRULE | DELRULE => NFTA_RULE_CHAIN,
        _ => return None,
    };
    let attributes = payload.get(4..)?;
    // The table's name is the first attribute of all of them.
    attribute(attributes, NFTA_TABLE_NAME).filter(|found| text(found) == table)?;
    attribute(attributes, name).map(text)
}

/// The chain that an encoded rule jumps or goes to.
pub fn target(rule: &[u8]) -> Option<String> {
    attributes(attribute(rule, NFTA_RULE_EXPRESSIONS)?).find_map(|(_, expression)| {
        attribute(expression, NFTA_EXPR_NAME).filter(|name| text(name) == "immediate")?;
        let path = [NFTA_EXPR_DATA, NFTA_IMMEDIATE_DATA, NFTA_DATA_VERDICT, NFTA_VERDICT_CHAIN];
        path.into_iter().try_fold(expression, attribute).map(text)
    })
}

/// The handle among the attributes of a rule.
pub fn handle(rule: &[u8]) -> Option<u64> {
    attribute(rule, NFTA_RULE_HANDLE)?.try_into().ok().map(u64::from_be_bytes)
}
