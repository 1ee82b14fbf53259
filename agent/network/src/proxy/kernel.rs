//! The proxy's hand on the kernel: the tables of one instance.
//!
//! They stay when this process ends. After another program has changed them they are rebuilt, and a guard table keeps established
//! connections alive meanwhile.

use std::io;
use std::net::IpAddr;

use coracle_apimachinery::ordering::Order;

use super::super::netlink::{NetlinkError, Socket, conntrack};
use super::super::nft::{self, Family, TABLE_OWNER, Transaction};
use super::desired::{Frontend, FrontendAddress, protocol_number};
use super::plan::Diff;
use super::stranded::{Fate, Fates};
use super::tables::Settings;
use crate::nodes::Addresses;

/// Largest transaction that is sent as one; the kernel copies it whole.
const LARGE: usize = 32 << 20;
/// From this many clients on, a rebuild reads no further set of them.
const READ_CLIENTS_MAX: usize = 1_000_000;
/// How many of them it carries over.
const RESTORED_CLIENTS_MAX: usize = 200_000;

/// A set, and its keys with the milliseconds left to them.
type Clients = (Family, String, Vec<(Vec<u8>, u64)>);

/// The tables of one instance, and the socket that writes them.
#[derive(Debug)]
pub struct Kernel {
    socket: Socket,
    table: String,
    families: Vec<Settings>,
    has_guard: bool,
}

impl Kernel {
    /// Opens the socket; touches nothing.
    pub fn open(table: String, families: Vec<Settings>) -> io::Result<Self> {
        Ok(Self { socket: nft::writer()?, table, families, has_guard: false })
    }

    /// The same tables by another socket.
    pub fn reopened(&self) -> io::Result<Self> {
        Self::open(self.table.clone(), self.families.clone())
    }

    /// Name of the tables.
    pub fn table(&self) -> &str {
        &self.table
    }

    /// Whether tables of this name exist in all families, e.g. from before a restart.
    pub fn exists(&mut self) -> Result<bool, NetlinkError> {
        let mut all = true;
        for settings in &self.families {
            all &= self.socket.table(settings.family, &self.table)?.is_some();
        }
        Ok(all)
    }

    /// Creates the guard tables, unless they exist.
    pub fn guard(&mut self) -> Result<(), NetlinkError> {
        if !self.has_guard {
            let mut transaction = Transaction::new(&nft::guard_name(&self.table));
            for settings in &self.families {
                transaction.add_table(settings.family, TABLE_OWNER);
                settings.write_guard(&mut transaction);
            }
            transaction.commit(&mut self.socket)?;
            self.has_guard = true;
        }
        Ok(())
    }

    /// Replaces whatever is there by the fixed rules and `diff`, in one transaction.
    pub fn rebuild(&mut self, diff: &Diff) -> Result<(), NetlinkError> {
        let clients = self.clients(diff).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to read the clients of session affinity");
            Vec::new()
        });
        match self.replace(diff, &clients) {
            Err(error) if !clients.is_empty() => {
                tracing::warn!(%error, "failed to replace the service tables; retrying without remembered clients");
                self.replace(diff, &[])
            }
            result => result,
        }
    }

    /// The clients that session affinity has assigned to endpoints that stay.
    fn clients(&mut self, diff: &Diff) -> Result<Vec<Clients>, NetlinkError> {
        let (mut clients, mut count) = (Vec::new(), 0);
        for settings in &self.families {
            for (set, seconds) in diff.dynamic_sets(settings.family) {
                if count >= READ_CLIENTS_MAX {
                    tracing::warn!(count, "further clients of session affinity are assigned anew");
                    return Ok(clients);
                }
                let mut found = self.socket.elements(settings.family, &self.table, set)?;
                // The kernel refuses more time than the set's timeout, which the Service may have lowered.
                for (_, left) in &mut found {
                    *left = (*left).min(u64::from(seconds) * 1000);
                }
                count += found.len();
                if !found.is_empty() {
                    clients.push((settings.family, set.clone(), found));
                    if count > RESTORED_CLIENTS_MAX {
                        trim(&mut clients, RESTORED_CLIENTS_MAX);
                    }
                }
            }
        }
        Ok(clients)
    }

    fn replace(&mut self, diff: &Diff, clients: &[Clients]) -> Result<(), NetlinkError> {
        let mut transaction = Transaction::new(&self.table);
        for settings in &self.families {
            transaction.replace_table(settings.family, 0);
            settings.write(&mut transaction);
        }
        diff.write(&mut transaction);
        for (family, set, elements) in clients {
            transaction.add_timed_elements(*family, set, elements);
        }
        if transaction.size() > LARGE {
            tracing::warn!(bytes = transaction.size(), "large nftables transaction");
        }
        transaction.commit(&mut self.socket)?;
        let mut logs = Transaction::new(&self.table);
        self.families.iter().for_each(|settings| settings.write_logs(&mut logs));
        crate::attempts::commit(logs, &mut self.socket);
        Ok(())
    }

    /// Applies changes, in one transaction.
    pub fn apply(&mut self, diff: &Diff) -> Result<(), NetlinkError> {
        let mut transaction = Transaction::new(&self.table);
        diff.write(&mut transaction);
        transaction.commit(&mut self.socket)
    }

    /// Forgets flows for UDP whose endpoint is gone, and those that began before there was one: nothing ends them
    /// otherwise as long as the client keeps sending.
    pub fn forget_datagrams(&mut self, diff: &Diff, nodes: &Addresses) -> Result<usize, NetlinkError> {
        if diff.datagrams.is_empty() {
            return Ok(0);
        }
        let udp = protocol_number(super::super::Protocol::Udp);
        let addresses = Socket::route()?.addresses()?;
        let mut count = 0;
        for settings in &self.families {
            let any = match settings.family {
                Family::Ip => std::net::Ipv4Addr::UNSPECIFIED.into(),
                Family::Ip6 => std::net::Ipv6Addr::UNSPECIFIED.into(),
            };
            let flows = self.socket.flows(any, udp)?;
            let is_node = |ip: IpAddr| {
                let is_own = ip.is_loopback() || addresses.iter().any(|(_, own)| *own == ip);
                Some(ip) != settings.cluster_dns && (is_own || nodes.all.contains(&ip) && !nodes.internal.contains(&ip))
            };
            let stale: Vec<_> = flows.iter().filter(|flow| is_stale(flow, is_node, diff)).collect();
            count += stale.len();
            self.socket.delete_flows(stale.into_iter())?;
        }
        Ok(count)
    }

    /// What pods see as source where their own address would be useless follows from the node's. Returns the addresses that are
    /// no longer used; the tables have to be rebuilt.
    pub fn set_node_ips(&mut self, ips: &[IpAddr]) -> Vec<IpAddr> {
        let mut gone = Vec::new();
        for settings in &mut self.families {
            let ip = ips.iter().copied().find(|ip| Family::of(*ip) == settings.family);
            gone.extend(std::mem::replace(&mut settings.node_ip, ip).filter(|old| Some(*old) != ip));
        }
        gone
    }

    /// Takes the node's pod ranges for the next rebuild; returns whether they have changed.
    pub fn set_pod_ranges(&mut self, ranges: &[ipnet::IpNet], routes_can_move: bool) -> bool {
        let mut changed = false;
        for settings in &mut self.families {
            let range = ranges.iter().copied().find(|range| Family::of(range.addr()) == settings.family);
            let source = range.map(|range| range.network());
            let ip = range.filter(|_| routes_can_move).map(crate::overlay::plan::overlay_address);
            changed |= std::mem::replace(&mut settings.ingress_source, source) != source;
            changed |= std::mem::replace(&mut settings.overlay_ip, ip) != ip;
            settings.gateway = range.map(crate::gateway::address);
        }
        changed
    }

    /// Sets [`Settings::redirects`] for the next rebuild; returns whether that is a change.
    pub fn set_redirects(&mut self, redirects: Option<&crate::migration::Redirects>) -> bool {
        let changed = self.families.iter().any(|settings| settings.redirects.as_ref() != redirects);
        self.families.iter_mut().for_each(|settings| settings.redirects = redirects.cloned());
        changed
    }

    /// Has the next rebuild write the rules for pods of CNI plug-ins; returns whether that is a change.
    pub fn set_cni(&mut self) -> bool {
        let changed = self.families.iter().any(|settings| !settings.has_cni);
        self.families.iter_mut().for_each(|settings| settings.has_cni = true);
        changed
    }

    /// Forgets connections over TCP that were led to these addresses and ranges, so that their next packet goes to another endpoint. That
    /// accepts a repeated SYN, and resets an established connection.
    pub fn forget_streams(&mut self, fates: &Fates, ranges: &[(ipnet::IpNet, Fate)]) -> Result<(), NetlinkError> {
        let tcp = protocol_number(super::super::Protocol::Tcp);
        let is_stale = |flow: &conntrack::Flow| {
            let to = flow.reply.source;
            let is_led_there = flow.original.protocol == tcp && flow.original.destination != to;
            let of_ranges = ranges.iter().filter(|(range, _)| range.contains(&to)).map(|(_, fate)| fate);
            is_led_there && of_ranges.chain(fates.get(&to)).any(|fate| *fate == Fate::Withdrawn || !flow.has_reply)
        };
        let addresses = || fates.keys().copied().chain(ranges.iter().map(|(range, _)| range.addr()));
        for any in [IpAddr::is_ipv4, IpAddr::is_ipv6].into_iter().filter_map(|is| addresses().find(is)) {
            let flows = self.socket.flows_where(any, &is_stale)?;
            self.socket.delete_flows(flows.iter())?;
        }
        Ok(())
    }

    /// Deletes the tables; those that are not there are fine.
    pub fn delete(&mut self) -> Result<(), NetlinkError> {
        for family in [Family::Ip, Family::Ip6] {
            if self.socket.table(family, &self.table)?.is_none() {
                continue;
            }
            let mut transaction = Transaction::new(&self.table);
            transaction.delete_table(family);
            transaction.commit(&mut self.socket)?;
        }
        Ok(())
    }
}

/// Drops the oldest clients of the largest sets, so that a busy Service does not cost the others theirs.
fn trim(sets: &mut [Clients], max: usize) {
    while sets.iter().map(|set| set.2.len()).sum::<usize>() > max
        && let Some((_, _, largest)) = sets.iter_mut().max_by_key(|set| set.2.len())
    {
        largest.order_by_key(|(_, left)| std::cmp::Reverse(*left));
        largest.truncate(largest.len() / 2);
        largest.shrink_to_fit();
    }
}

/// A port of the node concerns only flows to the node: others to the same port, such as 53, only pass through.
fn is_stale(flow: &conntrack::Flow, is_node: impl Fn(IpAddr) -> bool, diff: &Diff) -> bool {
    let (ip, port) = (flow.original.destination, flow.original.destination_port);
    let node = is_node(ip).then(|| FrontendAddress::Node(Family::of(ip)));
    [FrontendAddress::Cluster(ip), FrontendAddress::External(ip)].into_iter().chain(node).any(|at| {
        let frontend = Frontend { at, protocol: super::super::Protocol::Udp, port };
        let to = (flow.reply.source, flow.reply.source_port);
        diff.datagrams.get(&frontend).is_some_and(|endpoints| !endpoints.contains(&to))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_largest_sets_lose_clients_and_keep_the_latest() {
        let set = |size: u64| (Family::Ip, String::new(), Vec::from_iter((1..=size).map(|left| (Vec::new(), left))));
        let mut sets = [set(12), set(2)];
        trim(&mut sets, 5);
        assert_eq!(sets.map(|set| Vec::from_iter(set.2.iter().map(|client| client.1))), [vec![12, 11, 10], vec![1, 2]]);
    }
}
