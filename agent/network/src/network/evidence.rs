//! What the kernel knows about the connections of pods, read when a diagnosis requests it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use coracle_apimachinery::error_chain::explain;
use coracle_common::evidence::connection::{Connection, Outcome, Peer};
use coracle_common::evidence::{Evidence, Source};
use ipnet::IpNet;
use parking_lot::Mutex;

use super::pods::attachments;
use super::{Network, on_thread};
use crate::attempts::Attempt;
use crate::ipam::{Attachment, Handovers};
use crate::netlink::{NetlinkError, Socket};
use crate::nft::Family;
use crate::overlay::plan::overlay_address;
use crate::policy::{Drops, Enforcer};
use crate::proxy::model::Key;
use crate::proxy::tables::{NO_POD, NO_SERVICE};
use crate::{NetworkConfig, ipam, names};

/// Finding the calls walks through all tracked connections. Its result is reused for so many times as long as that took, which
/// limits the cost on a busy node to half a percent of one core.
const REUSE_FACTOR: u32 = 200;
const REUSE_MAX: Duration = Duration::from_secs(300);
/// Entries that are kept of one pod for each outcome.
const ENTRIES_MAX: usize = 16;

/// One entry of a pod. Of too many, the first in this order are kept.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    rank: Rank,
    age: u64,
    address: IpAddr,
    protocol: &'static str,
    port: u16,
}

/// A pod that scrapes all others still has its calls of Services listed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Service,
    Of(Peer),
}

/// The entries of one reading.
struct Reading<'a> {
    config: &'a NetworkConfig,
    /// The pod ranges of this node.
    ranges: &'a [IpNet],
    /// The pods of this node by address, also those that have ended.
    local: &'a BTreeMap<IpAddr, Key>,
    handovers: &'a Handovers,
    drops: &'a Drops,
    entries: BTreeMap<(&'a Key, Outcome), BTreeSet<Entry>>,
}

impl Network {
    /// The source of evidence about connections.
    pub fn evidence(&self) -> Source {
        let network = self.clone();
        let calls = Arc::new(Mutex::new((Instant::now(), Vec::new())));
        Arc::new(move |_namespace| {
            let network = network.clone();
            let calls = calls.clone();
            let read = move || {
                let (expiry, known) = &mut *calls.lock();
                let start = Instant::now();
                let is_due = start >= *expiry;
                let mut evidence = network.read_evidence(is_due);
                if is_due {
                    *expiry = start + (start.elapsed() * REUSE_FACTOR).min(REUSE_MAX);
                    known.clone_from(&evidence.calls);
                } else {
                    evidence.calls.clone_from(known);
                }
                Ok(evidence)
            };
            Box::pin(async { on_thread(read).await.unwrap_or_default() })
        })
    }

    /// Reads the kernel of the calling thread's network namespace. Blocking.
    pub(crate) fn read_evidence(&self, with_calls: bool) -> Evidence {
        let config = &self.inner.config;
        let attached = attachments(&self.inner.ipam.lock(), self.inner.threads.cni.as_deref());
        let handovers = self.inner.ipam.lock().handovers().clone();
        // The attached pods come last, because one of them may have the address of a pod that has ended.
        let pods = ipam::former_attachments(&config.agent_dir, SystemTime::now()).into_iter().chain(attached);
        let local = by_address(pods, &handovers);
        if local.is_empty() {
            return Evidence::default();
        }
        let drops = self.inner.threads.policy.as_ref().and_then(Enforcer::drops).unwrap_or_default();
        let ranges = self.inner.ranges.borrow().clone();
        let mut reading = Reading {
            config,
            ranges: &ranges,
            local: &local,
            handovers: &handovers,
            drops: &drops,
            entries: BTreeMap::new(),
        };
        reading.add_drops();
        if let Err(error) = reading.add_connections(with_calls) {
            tracing::debug!(error = explain(&error), "failed to read the connections of pods");
        }
        reading.into_evidence()
    }
}

impl<'a> Reading<'a> {
    fn pod_at(&self, ip: IpAddr) -> Option<&'a Key> {
        self.drops.pods.get(&ip).or_else(|| self.local.get(&ip))
    }

    /// A node connects from the first address of its range. The ranges of all nodes have one size, unless that setting was changed.
    fn may_be_of_pod(&self, ip: IpAddr) -> bool {
        let is_of_node = |own: &IpNet| IpNet::new(ip, own.prefix_len()).is_ok_and(|range| overlay_address(range) == ip);
        let mut of_family = self.ranges.iter().filter(|own| own.addr().is_ipv4() == ip.is_ipv4());
        contains(&self.config.cluster_cidrs, ip) && !of_family.any(is_of_node)
    }

    fn add_drops(&mut self) {
        let drops = self.drops;
        let is_current = |isolated: &Key, attempt: &Attempt| {
            drops.edited.get(&isolated.namespace).is_none_or(|edited| attempt.age <= edited.elapsed())
        };
        for attempt in &drops.egress {
            if let Some(client) = self.pod_at(attempt.source).filter(|client| is_current(client, attempt)) {
                self.add(client, Outcome::EgressDropped, attempt.destination, attempt);
            }
        }
        for attempt in &drops.ingress {
            let Some(server) = self.pod_at(attempt.destination).filter(|server| is_current(server, attempt)) else {
                continue;
            };
            let client = self.pod_at(attempt.source);
            if let Some(client) = client {
                self.add(client, Outcome::DroppedAtDestination, attempt.destination, attempt);
            }
            if client.is_none_or(|client| client.namespace != server.namespace) {
                self.add(server, Outcome::IngressDropped, attempt.source, attempt);
            }
        }
    }

    /// Adds the connections that the service proxy has seen fail, and those that the kernel tracks.
    fn add_connections(&mut self, with_calls: bool) -> Result<(), NetlinkError> {
        let (config, local) = (self.config, self.local);
        let mut socket = Socket::netfilter()?;
        let table = names::table(&config.instance_id);
        for pods in &config.cluster_cidrs {
            for (log, outcome) in [(NO_SERVICE, Outcome::NoService), (NO_POD, Outcome::NoPod)] {
                for attempt in log.read(&mut socket, Family::of(pods.addr()), &table)? {
                    if let Some(client) = local.get(&attempt.source) {
                        self.add(client, outcome, attempt.destination, &attempt);
                    }
                }
            }
            if !with_calls {
                continue;
            }
            socket.each_flow(pods.addr(), &mut |flow| {
                let (source, destination) = (flow.original.source, flow.original.destination);
                let Some(client) = local.get(&source) else { return };
                // Datagrams to a Service, such as metrics, need no reply.
                let is_to_service = contains(&config.service_cidrs, destination);
                let is_call = is_to_service || (flow.has_reply && pods.contains(&destination));
                if is_call && !config.cluster_dns.contains(&destination) {
                    let (protocol, port) = (flow.original.protocol, flow.original.destination_port);
                    let attempt = Attempt { source, destination, protocol, port, age: Duration::ZERO };
                    self.add(client, Outcome::Connected, destination, &attempt);
                }
            })?;
        }
        Ok(())
    }

    /// `address` is the end of the attempt that is not `pod`.
    fn add(&mut self, pod: &'a Key, outcome: Outcome, address: IpAddr, attempt: &Attempt) {
        // An attempt of an address's previous pod is that of another application, and perhaps of another tenant.
        let is_inherited = |ip| self.handovers.get(&ip).is_some_and(|(_, time)| attempt.age > time.elapsed());
        if is_inherited(attempt.source) || is_inherited(attempt.destination) {
            return;
        }
        let protocol = match i32::from(attempt.protocol) {
            libc::IPPROTO_TCP => "TCP",
            libc::IPPROTO_UDP => "UDP",
            libc::IPPROTO_SCTP => "SCTP",
            _ if outcome == Outcome::NoPod => "",
            _ => return,
        };
        let rank = if self.config.cluster_dns.contains(&address) {
            Rank::Of(Peer::Dns)
        } else if contains(&self.config.service_cidrs, address) {
            Rank::Service
        } else if self.pod_at(address).is_some() {
            Rank::Of(Peer::Pod)
        } else if self.drops.proxies.contains(&address) {
            Rank::Of(Peer::IngressProxy)
        } else if outcome == Outcome::IngressDropped && self.may_be_of_pod(address) {
            // The client has been deleted since, and no rule should name its address.
            Rank::Of(Peer::Pod)
        } else {
            Rank::Of(Peer::Other)
        };
        let entries = self.entries.entry((pod, outcome)).or_default();
        entries.insert(Entry { rank, age: attempt.age.as_secs(), address, protocol, port: attempt.port });
        if entries.len() > ENTRIES_MAX {
            entries.pop_last();
        }
    }

    fn into_evidence(self) -> Evidence {
        let mut evidence = Evidence::default();
        for ((pod, outcome), entries) in self.entries {
            // Others decide how many connections a pod refuses, so those must not displace its own.
            let list = match outcome {
                Outcome::Connected => &mut evidence.calls,
                Outcome::IngressDropped => &mut evidence.dropped_clients,
                _ => &mut evidence.failed_connections,
            };
            list.extend(entries.into_iter().map(|entry| Connection {
                namespace: pod.namespace.clone(),
                pod: pod.name.clone(),
                address: entry.address.to_string(),
                peer: if let Rank::Of(peer) = entry.rank { peer } else { Peer::Other },
                protocol: entry.protocol.to_owned(),
                port: entry.port,
                outcome,
                age: entry.age,
            }));
        }
        evidence
    }
}

/// Leaves out the addresses that another pod has got since.
fn by_address(pods: impl Iterator<Item = Attachment>, handovers: &Handovers) -> BTreeMap<IpAddr, Key> {
    let mut local = BTreeMap::new();
    for pod in pods {
        let key = Key { namespace: pod.namespace, name: pod.name };
        let own = pod.ips.into_iter().filter(|ip| handovers.get(ip).is_none_or(|(uid, _)| *uid == pod.uid));
        local.extend(own.map(|ip| (ip, key.clone())));
    }
    local
}

fn contains(ranges: &[IpNet], ip: IpAddr) -> bool {
    ranges.iter().any(|range| range.contains(&ip))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_gets_no_attempt_of_another_pod_that_has_had_its_address() {
        let source = IpAddr::from([10, 42, 0, 2]);
        let pod =
            |name: &str| Attachment { uid: name.into(), name: name.into(), ips: vec![source], ..Attachment::default() };
        let handovers = Handovers::from([(source, ("new".to_owned(), Instant::now()))]);
        let failures = |pod: Attachment| {
            let config = crate::tests::config("0", "n1", "/nonexistent".as_ref());
            let local = by_address([pod].into_iter(), &handovers);
            let destination = IpAddr::from([192, 0, 2, 1]);
            let attempt = |port, age| Attempt { source, destination, protocol: 6, port, age };
            let egress = vec![attempt(1, Duration::from_secs(300)), attempt(2, Duration::ZERO)];
            let drops = Drops { egress, ..Drops::default() };
            let mut reading = Reading {
                config: &config,
                ranges: &[],
                local: &local,
                handovers: &handovers,
                drops: &drops,
                entries: BTreeMap::new(),
            };
            reading.add_drops();
            Vec::from_iter(reading.into_evidence().failed_connections.iter().map(|connection| connection.port))
        };
        assert_eq!(failures(pod("new")), [2]);
        assert_eq!(failures(pod("ended")), [0_u16; 0]);
    }

    #[test]
    fn another_node_is_not_taken_for_a_deleted_pod() {
        let config = crate::tests::config("0", "n1", "/nonexistent".as_ref());
        let destination = IpAddr::from([10, 42, 1, 5]);
        let local = BTreeMap::from([(destination, Key { namespace: "shop".into(), name: "web".into() })]);
        for (last, peer) in [(1, Peer::Other), (5, Peer::Pod)] {
            let source = IpAddr::from([10, 42, 0, last]);
            let ingress = vec![Attempt { source, destination, protocol: 6, port: 80, age: Duration::ZERO }];
            let mut reading = Reading {
                config: &config,
                ranges: &["10.42.1.0/24".parse().unwrap()],
                local: &local,
                handovers: &Handovers::new(),
                drops: &Drops { ingress, ..Drops::default() },
                entries: BTreeMap::new(),
            };
            reading.add_drops();
            assert_eq!(reading.into_evidence().dropped_clients[0].peer, peer);
        }
    }
}
