//! Routes without VXLAN between nodes that prove to be on one segment.
//!
//! A shared subnet is no proof: clouds and hypervisors drop packets whose source is not the machine's. So two nodes exchange packets
//! between their pod ranges, addressed to each other's machine. The source is the last address of the range, which has a direct route of
//! its own from the start, so these packets pass a strict `rp_filter` while the pods still use VXLAN. Both nodes then switch
//! together, because such a filter accepts only the path that the node itself would take.
//!
//! The repeated proof is a datagram that the peer, or its kernel, must answer over the segment. It holds while the peer's agent is down,
//! and fails when the segment starts to filter, a machine starts to masquerade, or the peer returns to VXLAN.
//!
//! | module | what it holds |
//! | --- | --- |
//! | `session` | what is known of one neighbour, and what to send next (pure) |
//! | `wire` | the packets and their sockets |

mod session;
mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use coracle_apimachinery::ordering::Gather;
use coracle_tasks::Task;
use ipnet::IpNet;

use super::Input;
use crate::firewall::advice::Firewalls;
use crate::mailbox::{Inbox, Informer, Mailbox, Nothing, mailbox};
use session::{Message, Session};
use wire::Wire;

/// The thread waits for packets, so it reads its mailbox at least so often.
const MAILBOX_INTERVAL: Duration = Duration::from_secs(1);
const FIREWALL_INTERVAL: Duration = Duration::from_secs(10);

/// A pod range of a node that has an address in the subnet of this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Neighbour {
    /// Its pods.
    pub range: IpNet,
    /// Its address in the subnet.
    pub machine: IpAddr,
    /// The link of the subnet.
    pub link: u32,
    /// This node's pods of the same family.
    pub own_range: IpNet,
    /// One of the two nodes is metered.
    pub is_metered: bool,
}

/// All neighbours, each with whether the kernel routes to it directly.
pub type Neighbours = BTreeMap<Neighbour, bool>;

/// The source of a node's probes: the last address of its range, if no pod can get it.
pub fn probe_source(range: IpNet) -> Option<IpAddr> {
    (range.addr().is_ipv4() || range.prefix_len() <= 96).then(|| range.broadcast())
}

/// Starts the thread; it ends when the mailbox is gone. `has_firewall_rules`: the host's iptables accept pods on every link.
pub(super) fn start(overlay: Informer<Input>, has_firewall_rules: bool) -> io::Result<Mailbox<Neighbours>> {
    let (sender, inbox) = mailbox();
    let (sessions, wires, reported) = Default::default();
    let mut prober = Prober { overlay, has_firewall_rules, sessions, wires, reported, firewall: None };
    std::thread::Builder::new()
        .name("overlay-direct".into())
        .spawn(move || Task::Overlay.run_blocking("direct routes", &mut |_| prober.run(&inbox)))?;
    Ok(sender)
}

struct Prober {
    overlay: Informer<Input>,
    has_firewall_rules: bool,
    sessions: BTreeMap<Neighbour, Session>,
    /// By link and whether it is IPv6.
    wires: BTreeMap<(u32, bool), Wire>,
    reported: BTreeSet<(IpNet, IpAddr)>,
    /// When the host's firewall was read, and whether it may drop what is forwarded from the segment.
    firewall: Option<(Instant, bool)>,
}

impl Neighbour {
    fn wire(&self) -> (u32, bool) {
        (self.link, self.machine.is_ipv6())
    }
}

impl Prober {
    fn run(&mut self, inbox: &Inbox<Neighbours>) {
        loop {
            match inbox.receive((!self.sessions.is_empty()).then_some(Duration::ZERO)) {
                Ok(neighbours) => {
                    self.set_neighbours(&neighbours);
                    continue;
                }
                Err(Nothing::Yet) => {}
                Err(Nothing::Ever) => return,
            }
            self.turn();
            let next = self.sessions.values().map(Session::due).min();
            let wait = next.map_or(MAILBOX_INTERVAL, |next| next.saturating_duration_since(Instant::now()));
            wire::wait(self.wires.values(), wait.min(MAILBOX_INTERVAL));
        }
    }

    fn set_neighbours(&mut self, neighbours: &Neighbours) {
        self.sessions.retain(|neighbour, _| neighbours.contains_key(neighbour));
        self.wires.retain(|key, _| neighbours.keys().any(|neighbour| neighbour.wire() == *key));
        for (neighbour, is_direct) in neighbours {
            if !self.sessions.contains_key(neighbour) {
                let mut session = Session::new(*is_direct, rand::random(), Instant::now());
                session.is_metered = neighbour.is_metered;
                self.sessions.insert(*neighbour, session);
                self.reported.extend(is_direct.then_some((neighbour.range, neighbour.machine)));
            }
            if let std::collections::btree_map::Entry::Vacant(place) = self.wires.entry(neighbour.wire()) {
                match Wire::open(neighbour.link, neighbour.machine.is_ipv6()) {
                    Ok(wire) => drop(place.insert(wire)),
                    Err(error) => tracing::warn!(%error, "cannot probe for direct routes; using VXLAN"),
                }
            }
        }
    }

    /// Packets come before timeouts, so that a process that was suspended finds the responses.
    fn turn(&mut self) {
        let (is_filtered, now) = (self.is_filtered(), Instant::now());
        let mut outgoing: Vec<(Neighbour, Message)> = Vec::new();
        for (key, wire) in &self.wires {
            for (source, message) in wire.receive().into_iter().filter(|_| !is_filtered) {
                let is_sender = |one: &Neighbour| one.range.contains(&source) || one.machine == source;
                let mut all = self.sessions.iter_mut();
                let Some((from, session)) = all.find(|(one, _)| one.wire() == *key && is_sender(one)) else { continue };
                let response = if from.machine == source {
                    session.receive_masqueraded(message, now)
                } else {
                    session.receive(message, now)
                };
                outgoing.extend(response.map(|response| (*from, response)));
            }
        }
        for (neighbour, session) in &mut self.sessions {
            let message = if is_filtered { session.suspend(now) } else { session.poll(now) };
            outgoing.extend(message.map(|message| (*neighbour, message)));
        }
        self.report();
        for (to, message) in outgoing {
            if let Some(Err(error)) = self.wires.get(&to.wire()).map(|wire| wire.send(&to, message)) {
                tracing::debug!(machine = %to.machine, %error, "failed to send a probe");
            }
        }
    }

    /// The probes end at the node, so they cannot show what its firewall forwards to pods.
    fn is_filtered(&mut self) -> bool {
        if let Some((_, is_filtered)) = self.firewall.filter(|(at, _)| at.elapsed() < FIREWALL_INTERVAL) {
            return is_filtered;
        }
        let is_filtered = Firewalls::detect().may_drop_forwarded(self.has_firewall_rules);
        let before = self.firewall.replace((Instant::now(), is_filtered));
        if is_filtered && before.is_none_or(|(_, was_filtered)| !was_filtered) {
            tracing::info!("the host's firewall filters forwarded packets; using VXLAN for all nodes");
        }
        is_filtered
    }

    fn report(&mut self) {
        let direct = self.sessions.iter().filter(|(_, session)| session.is_direct());
        let direct: BTreeSet<_> = direct.map(|(neighbour, _)| (neighbour.range, neighbour.machine)).gather();
        if direct == self.reported {
            return;
        }
        for (range, machine) in direct.difference(&self.reported) {
            tracing::info!(%range, %machine, "routing directly to a node on this segment");
        }
        for (range, machine) in self.reported.difference(&direct) {
            tracing::info!(%range, %machine, "no longer routing directly to a node");
        }
        self.overlay.send(Input::Direct(direct.clone()));
        self.reported = direct;
    }
}
