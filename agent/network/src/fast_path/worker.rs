//! The thread that attaches the program to busy links, admits the connections that it samples, and checks them.

use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use nix::time::{ClockId, clock_gettime};

use super::host::{Host, Plan};
use super::program::{self, CONNECTIONS_MAX, Entry, Key, Maps, SAMPLES_MAX};
use super::{Settings, Unavailable, is_busy};
use crate::bpf;
use crate::names::LINK_PREFIX;
use crate::netlink::NetlinkError;
use crate::netlink::forwarding::Port;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// A change of routes, rules or conntrack reaches the fast path within this time.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const LEASE: Duration = Duration::from_secs(5);
const CONNECTION_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// With fewer packets in that time, the checks of a connection would cost more than the fast path saves.
const CONNECTION_PACKETS_MIN: u32 = 200;
const LINK_IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// To detach the program from a link takes a grace period of RCU, by which each link delays the exit of the process.
const LINKS_MAX: usize = 32;
/// How many samples are remembered between two checks.
const CANDIDATES_MAX: usize = 1024;
const LOOPBACK: u32 = 1;

/// A link that has the program.
struct Attachment {
    link: u32,
    used: Instant,
    _handle: OwnedFd,
}

/// A connection that has entries.
struct Admitted {
    plan: Plan,
    /// The packets of both directions until `used`.
    packets: u32,
    used: Instant,
    /// The connection has not been checked since the program has activated it.
    is_new: bool,
}

struct Worker {
    host: Host,
    program: OwnedFd,
    maps: Maps,
    attachments: Vec<Attachment>,
    admitted: Vec<Admitted>,
    /// The directions that were sampled since the last check, and how often.
    candidates: Vec<(Key, usize)>,
    checked: Instant,
}

/// Returns when no link needs the program any more, or it is no longer wanted.
pub fn run(settings: Settings, is_wanted: &dyn Fn() -> bool) -> Result<(), Unavailable> {
    bpf::attached_programs(LOOPBACK).map_err(Unavailable::Kernel)?;
    let pods = settings.pods;
    let mut host = Host::open(settings)?;
    host.refresh()?;
    if host.ports.iter().any(is_pod) {
        let (program, maps) = program::load(pods).map_err(Unavailable::Kernel)?;
        let (attachments, admitted, candidates) = Default::default();
        let mut worker = Worker { host, program, maps, attachments, admitted, candidates, checked: Instant::now() };
        let outcome = worker.serve(is_wanted);
        // Nothing else would clear the flags of the latest connections, and none may begin after that.
        worker.attachments.clear();
        outcome.and(worker.check_connections(Admitted::has_just_begun))?;
        host = worker.host;
    }
    host.filter.map_or(Ok(()), |filter| Err(filter.into()))
}

impl Worker {
    fn serve(&mut self, is_wanted: &dyn Fn() -> bool) -> Result<(), NetlinkError> {
        while is_wanted() {
            self.take_samples()?;
            std::thread::sleep(SAMPLE_INTERVAL);
            if self.checked.elapsed() < CHECK_INTERVAL {
                self.check_connections(Admitted::has_just_begun)?;
                continue;
            }
            self.check()?;
            if self.attachments.is_empty() {
                break;
            }
        }
        Ok(())
    }

    fn check(&mut self) -> Result<(), NetlinkError> {
        let elapsed = std::mem::replace(&mut self.checked, Instant::now()).elapsed();
        let before = std::mem::take(&mut self.host.ports);
        self.host.refresh()?;
        // Another program on a link would miss the packets that ours takes.
        self.host.ports.retain(|port| {
            let ours = self.attachments.iter().filter(|attachment| attachment.link == port.link.index).count();
            bpf::attached_programs(port.link.index).is_ok_and(|all| all == ours)
        });
        self.check_connections(|_, _| true)?;
        let now = Duration::from(clock_gettime(ClockId::CLOCK_MONOTONIC).map_err(io::Error::from)?);
        self.maps.lease.insert(&0, (now + LEASE).as_nanos() as u64)?;
        self.candidates.clear();

        let has_been_busy = |port: &&Port| {
            let old = before.iter().find(|old| old.link.index == port.link.index);
            is_pod(port) && old.is_some_and(|old| is_busy(old.received, port.received, elapsed))
        };
        let mut needed: Vec<u32> = self.host.ports.iter().filter(has_been_busy).map(|port| port.link.index).collect();
        needed.extend(self.admitted.iter().flat_map(|connection| connection.plan.map(|(key, _)| key.link)));
        for link in needed {
            self.attach(link)?;
        }
        self.attachments.retain(|attachment| {
            let is_allowed = self.host.ports.iter().any(|port| port.link.index == attachment.link);
            is_allowed && attachment.used.elapsed() < LINK_IDLE_TIMEOUT
        });
        Ok(())
    }

    /// Returns whether the link has the program.
    fn attach(&mut self, link: u32) -> io::Result<bool> {
        if let Some(attachment) = self.attachments.iter_mut().find(|attachment| attachment.link == link) {
            attachment.used = Instant::now();
            return Ok(true);
        }
        // The last places are for the links to other nodes, without which those of the pods would gain little.
        let is_of_pod = self.host.ports.iter().any(|port| port.link.index == link && is_pod(port));
        let limit = if is_of_pod { LINKS_MAX - 2 } else { LINKS_MAX };
        if self.attachments.len() >= limit {
            return Ok(false);
        }
        match bpf::attach(&self.program, link) {
            Ok(handle) => self.attachments.push(Attachment { link, used: Instant::now(), _handle: handle }),
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => return Ok(false),
            Err(error) => return Err(error),
        }
        Ok(true)
    }

    /// A direction gets one attempt between two checks, at its second sample. Short connections therefore cost no request.
    fn take_samples(&mut self) -> Result<(), NetlinkError> {
        for _ in 0..SAMPLES_MAX {
            let Some(key) = self.maps.samples.pop() else { break };
            if let Some((_, count)) = self.candidates.iter_mut().find(|(known, _)| *known == key) {
                *count += 1;
                if *count == 2 {
                    self.admit(&key)?;
                }
            } else if self.candidates.len() < CANDIDATES_MAX {
                self.candidates.push((key, 1));
            }
        }
        Ok(())
    }

    fn admit(&mut self, key: &Key) -> Result<(), NetlinkError> {
        let is_admitted = self.admitted.iter().any(|connection| connection.plan.iter().any(|(own, _)| own == key));
        if is_admitted || self.admitted.len() >= CONNECTIONS_MAX {
            return Ok(());
        }
        let Some(connection) = self.host.connection(key)? else { return Ok(()) };
        let Some(plan) = self.host.plan(key, &connection)? else { return Ok(()) };
        for (key, _) in &plan {
            if !self.attach(key.link)? {
                return Ok(());
            }
        }
        // An attachment takes long enough for the connection to end.
        let Some(connection) = self.host.connection(key)? else { return Ok(()) };
        // This comes before the entries, so that conntrack accepts the packets whenever the process ends.
        self.host.loosen(&connection)?;
        for (key, action) in plan {
            self.maps.entries.insert(&key, Entry { action, ..Entry::default() })?;
        }
        self.admitted.push(Admitted { plan, packets: 0, used: Instant::now(), is_new: true });
        Ok(())
    }

    /// Returns those of the `due` connections to the ordinary path that have ended, are idle, or would be treated differently there.
    fn check_connections(&mut self, due: fn(&Admitted, &Maps) -> bool) -> Result<(), NetlinkError> {
        for index in (0..self.admitted.len()).rev() {
            let admitted = &mut self.admitted[index];
            if due(admitted, &self.maps) && !admitted.check(&mut self.host, &self.maps)? {
                let removed = self.admitted.swap_remove(index);
                removed.plan.iter().for_each(|(key, _)| self.maps.entries.remove(key));
            }
        }
        Ok(())
    }
}

impl Admitted {
    /// The packet that activates a connection leaves unacknowledged data in conntrack's record, which shortens its timeout.
    fn has_just_begun(&self, maps: &Maps) -> bool {
        let [(key, _), _] = self.plan;
        self.is_new && maps.entries.get(&key).is_none_or(|entry| entry.is_active != 0)
    }

    /// Returns whether the connection stays.
    fn check(&mut self, host: &mut Host, maps: &Maps) -> Result<bool, NetlinkError> {
        let entries = self.plan.map(|(key, _)| maps.entries.get(&key));
        let [(key, _), _] = self.plan;
        let Some(connection) = host.connection(&key)? else { return Ok(false) };
        host.loosen(&connection)?;
        let [Some(there), Some(back)] = entries else { return Ok(false) };
        self.is_new = there.is_active == 0;
        let packets = there.packets.wrapping_add(back.packets);
        if packets.wrapping_sub(self.packets) >= CONNECTION_PACKETS_MIN {
            self.packets = packets;
            self.used = Instant::now();
        }
        Ok(self.used.elapsed() < CONNECTION_IDLE_TIMEOUT && host.plan(&key, &connection)? == Some(self.plan))
    }
}

fn is_pod(port: &Port) -> bool {
    port.link.name.starts_with(LINK_PREFIX)
}
