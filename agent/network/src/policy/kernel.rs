//! The table of policies or of the perimeter in the kernel. It outlives this process; a guard table with the same content outlives a flush of the ruleset.

use coracle_apimachinery::error_chain::explain;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use super::directory::{Member, Membership};
use super::drops;
use super::model::Group;
use super::ruleset::{ANY, Ruleset, decode, set_name};
use crate::Protocol;
use crate::attempts::{self, Attempt, Log};
use crate::netlink::conntrack::Flow;
use crate::netlink::{NetlinkError, Socket};
use crate::nft::{self, Family, TABLE_OWNER, Transaction};
use crate::proxy::desired::protocol_number;

/// The table of one instance, and the socket that writes it.
#[derive(Debug)]
pub struct Kernel {
    socket: Socket,
    pub(super) table: String,
    /// Filters while `table` is replaced, and is deleted afterwards.
    interim: String,
    /// Those of the table; 0 when others can flush it.
    flags: u32,
    guard: Option<Box<Kernel>>,
    /// False for the guard itself, and on kernels without owned tables.
    pub(super) wants_guard: bool,
    /// What the table holds; `None` when that is not known or there is no table.
    pub(super) applied: Option<Ruleset>,
    /// The rules that note drops. They are added to each new table, and are no part of `applied`.
    pub(super) logs: Option<Ruleset>,
}

impl Kernel {
    /// Opens the socket; changes nothing.
    pub fn open(table: String) -> io::Result<Self> {
        let interim = format!("{table}-interim");
        Self::of_table(table, interim, 0)
    }

    fn of_table(table: String, interim: String, flags: u32) -> io::Result<Self> {
        let socket = nft::writer()?;
        Ok(Self { socket, table, interim, flags, guard: None, wants_guard: flags == 0, applied: None, logs: None })
    }

    /// Whether the kernel has the table, with whatever content.
    pub fn exists(&mut self) -> Result<bool, NetlinkError> {
        Ok(self.socket.inet_table(&self.table)?.is_some())
    }

    /// Has the next [`Self::apply`] rebuild the table.
    pub fn forget(&mut self) {
        self.applied = None;
    }

    /// Makes the table hold `ruleset`. After an error it holds what it held before.
    pub fn apply(&mut self, ruleset: Ruleset) -> Result<(), NetlinkError> {
        let Some(copy) = self.wants_guard.then(|| ruleset.clone()) else { return self.write(ruleset) };
        self.write(ruleset)?;
        let mut guard = match self.guard.take() {
            Some(guard) => guard,
            None => {
                let guard = Self::of_table(nft::guard_name(&self.table), nft::guard_name(&self.interim), TABLE_OWNER)?;
                Box::new(Self { logs: self.logs.clone(), ..guard })
            }
        };
        match guard.write(copy) {
            Ok(()) => self.guard = Some(guard),
            Err(error) if nft::is_unknown_flag(&error) => self.wants_guard = false,
            Err(error) => {
                tracing::warn!(error = explain(&error), "failed to write the guard table of network policies")
            }
        }
        Ok(())
    }

    fn write(&mut self, ruleset: Ruleset) -> Result<(), NetlinkError> {
        let updated = self.applied.take().is_some_and(|applied| {
            let mut transaction = Transaction::inet(&self.table);
            ruleset.write(&applied, &mut transaction);
            let result = transaction.commit(&mut self.socket);
            result
                .inspect_err(|error| {
                    tracing::warn!(error = explain(error), "the kernel rejected a policy update; rebuilding")
                })
                .is_ok()
        });
        if !updated {
            self.rebuild(&ruleset)?;
        }
        self.applied = Some(ruleset);
        Ok(())
    }

    /// Changes only the members of groups. After an error the next [`Self::apply`] rebuilds the table.
    pub fn update_members(&mut self, groups: &BTreeMap<String, Membership>) -> Result<(), NetlinkError> {
        let Some(applied) = &mut self.applied else { return Ok(()) };
        let mut transaction = Transaction::inet(&self.table);
        applied.update_members(groups, &mut transaction);
        transaction.commit(&mut self.socket).inspect_err(|_| self.applied = None)?;
        self.guard.as_mut().map_or(Ok(()), |guard| guard.update_members(groups))
    }

    /// Replacing a table is not atomic for a packet in flight: it can pass the new base chain before the commit and the old one
    /// after it, and find both empty. A copy of the table filters meanwhile.
    fn rebuild(&mut self, ruleset: &Ruleset) -> Result<(), NetlinkError> {
        let copy = self.interim.clone();
        if self.exists()? {
            // An owned copy ends with the process, so that a release which does not know its name never meets it.
            match self.replace(Transaction::inet(&copy), TABLE_OWNER, ruleset) {
                Err(error) if nft::is_unknown_flag(&error) => self.replace(Transaction::inet(&copy), 0, ruleset)?,
                result => result?,
            }
        }
        self.replace(Transaction::inet(&self.table), self.flags, ruleset)?;
        if let Some(logs) = &self.logs {
            let mut transaction = Transaction::inet(&self.table);
            logs.write(&Ruleset { chains: drops::empty_chains(), ..Ruleset::default() }, &mut transaction);
            attempts::commit(transaction, &mut self.socket);
        }
        self.delete_table(&copy)
    }

    fn replace(&mut self, mut transaction: Transaction, flags: u32, ruleset: &Ruleset) -> Result<(), NetlinkError> {
        transaction.replace_table(ANY, flags);
        ruleset.write(&Ruleset::default(), &mut transaction);
        transaction.commit(&mut self.socket)
    }

    /// Deletes the table if it exists.
    pub fn delete(&mut self) -> Result<(), NetlinkError> {
        (self.applied, self.guard) = (None, None);
        [self.interim.clone(), self.table.clone()].iter().try_for_each(|table| self.delete_table(table))
    }

    fn delete_table(&mut self, table: &str) -> Result<(), NetlinkError> {
        if self.socket.inet_table(table)?.is_none() {
            return Ok(());
        }
        let mut transaction = Transaction::inet(table);
        transaction.delete_table(ANY);
        transaction.commit(&mut self.socket)
    }

    /// The members that the table has for a group; none when they cannot be read.
    pub fn members(&mut self, group: &Group) -> Vec<Member> {
        let of_family = |family| {
            let elements = self.socket.inet_elements(&self.table, &set_name(&group.name, family));
            elements.unwrap_or_default().into_iter().filter_map(move |(key, _)| decode(family, &key))
        };
        [Family::Ip, Family::Ip6].into_iter().flat_map(of_family).collect()
    }

    /// The attempts of a log. Of the table and its guard, only the one that a packet reaches first has noted it.
    pub fn attempts(&mut self, log: Log) -> Result<Vec<Attempt>, NetlinkError> {
        let mut found = self.guard.as_mut().map_or(Ok(Vec::new()), |guard| guard.attempts(log))?;
        for family in self.applied.iter().flat_map(|applied| &applied.families) {
            found.extend(log.read_inet(&mut self.socket, *family, &self.table)?);
        }
        Ok(found)
    }

    /// Deletes the tracked connections of addresses, so that their next owners do not inherit what was allowed.
    pub fn forget_connections(&mut self, ips: &BTreeSet<IpAddr>) -> Result<(), NetlinkError> {
        let protocols = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp].map(protocol_number);
        let is_stale = |flow: &Flow| {
            protocols.contains(&flow.original.protocol)
                && (ips.contains(&flow.original.source) || ips.contains(&flow.reply.source))
        };
        for any in [ips.first().filter(|ip| ip.is_ipv4()), ips.last().filter(|ip| ip.is_ipv6())].into_iter().flatten() {
            let flows = self.socket.flows_where(*any, &is_stale)?;
            self.socket.delete_flows(flows.iter())?;
        }
        Ok(())
    }
}
