//! The thread that sends the echo requests.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use coracle_common::findings::{Code, Finding, Findings};
use coracle_tasks::Task;

use super::health::{Health, Path};
use super::{Addresses, Loss, Losses, Peers, Report, Silence, Silent};
use crate::mailbox::{Inbox, Mailbox, Nothing, mailbox};
use crate::overlay::paths::Paths;
use crate::overlay::probe::{Echo, Token};

/// Milliseconds of silence after which the cluster should have noticed too.
const FINDING_DELAY: u64 = 120_000;
/// Those for which a node stays lost without its Node, whose endpoints are removed later.
const DELETED_KEPT: u64 = 300_000;
const FINDING: Code = Code::PeerUnreachable;

struct Peer {
    addresses: Addresses,
    /// `None` without its Node.
    is_ready: Option<bool>,
    /// When it last had its Node.
    listed: u64,
    health: Health,
}

#[derive(Default)]
struct Prober {
    peers: BTreeMap<String, Peer>,
    /// For IPv4 and IPv6, once they are needed.
    sockets: [Option<Echo>; 2],
    /// Anyone can send confirming requests, so they have their own sockets and displace no response.
    listeners: [Option<Echo>; 2],
    reported: (Silent, Losses),
    findings: Findings,
    paths: Paths,
    /// The node that the finding names.
    disputed: Option<String>,
}

/// It ends when the mailbox is gone.
pub(super) fn start(report: Report, findings: Findings, paths: Paths) -> io::Result<Mailbox<Peers>> {
    let (sender, inbox) = mailbox();
    let (mut prober, begun) = (Prober { findings, paths, ..Prober::default() }, Instant::now());
    std::thread::Builder::new()
        .name("reachability".into())
        .spawn(move || Task::Overlay.run_blocking("reachability", &mut |_| prober.run(&inbox, begun, &report)))?;
    Ok(sender)
}

impl Addresses {
    fn path_of(&self, source: IpAddr) -> Option<Path> {
        [Path::Overlay, Path::Machine].into_iter().find(|path| self.on(*path) == Some(source))
    }

    fn on(&self, path: Path) -> Option<IpAddr> {
        if path == Path::Machine { self.machine } else { self.overlay }
    }
}

impl Prober {
    fn run(&mut self, inbox: &Inbox<Peers>, begun: Instant, report: &Report) {
        let mut read_at = 0;
        loop {
            let due = self.peers.values().map(|peer| Duration::from_millis(peer.health.wake(read_at))).min();
            let received = inbox.receive(due.map(|due| due.saturating_sub(begun.elapsed())));
            let now = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
            match received {
                Ok(peers) => self.set_peers(&peers, now),
                Err(Nothing::Yet) => {
                    self.probe(now);
                    read_at = now;
                }
                Err(Nothing::Ever) => return,
            }
            self.review(now);
            self.publish(report, begun, now);
        }
    }

    fn set_peers(&mut self, peers: &Peers, now: u64) {
        self.peers.values_mut().filter(|peer| peer.is_ready.is_some()).for_each(|peer| peer.listed = now);
        self.peers.retain(|name, peer| peers.get(name).is_none_or(|(addresses, _)| *addresses == peer.addresses));
        for (name, &(addresses, _)) in peers {
            self.peers.entry(name.clone()).or_insert(Peer {
                addresses,
                is_ready: None,
                listed: 0,
                health: Health::new(rand::random::<u16>().to_be_bytes()),
            });
        }
        for (name, peer) in &mut self.peers {
            let traits = peers.get(name).map(|(_, traits)| traits);
            let is_ready = traits.map(|traits| traits.is_ready);
            let pace = traits.map_or(peer.health.pace, |traits| traits.pace);
            if is_ready != peer.is_ready || pace != peer.health.pace {
                peer.health.hurry(now);
            }
            peer.is_ready = is_ready;
            peer.health.pace = pace;
        }
    }

    /// Forgets deleted nodes, and reports one that only this node misses.
    fn review(&mut self, now: u64) {
        let is_lost = |peer: &Peer| peer.health.silence() == Some(Silence::Lost);
        self.peers.retain(|_, it| it.is_ready.is_some() || (is_lost(it) && now - it.listed < DELETED_KEPT));
        let is_disputed = |it: &Peer| it.is_ready == Some(true) && is_lost(it) && it.health.quiet(now) > FINDING_DELAY;
        let disputed = self.peers.iter().find(|(_, peer)| is_disputed(peer)).map(|(name, _)| name);
        if disputed != self.disputed.as_ref() {
            let remedy = "start it, repair the network between the two, or let echo requests pass";
            let what = |name| {
                format!("node {name} was last known as ready but no longer responds, so its endpoints are avoided")
            };
            self.findings.set(FINDING, disputed.map(|name| Finding::new(what(name), remedy)));
            self.disputed = disputed.cloned();
        }
    }

    fn probe(&mut self, now: u64) {
        for source in self.sockets.iter().flatten().flat_map(Echo::responders) {
            for Peer { addresses, health, .. } in self.peers.values_mut() {
                addresses.path_of(source).inspect(|path| health.record_response(*path, now));
            }
        }
        for (source, token) in self.listeners.iter().flatten().flat_map(Echo::confirmers) {
            for Peer { addresses, health, .. } in self.peers.values_mut() {
                addresses.path_of(source).inspect(|path| health.record_confirmation(*path, token, now));
            }
        }
        for (name, peer) in self.peers.iter_mut().filter(|(_, peer)| peer.addresses.overlay.is_some()) {
            if peer.health.overlay.take_change(now) {
                self.paths.retry(name);
            }
        }
        let mut send = |to: IpAddr, token: Option<Token>| {
            let socket = &mut self.sockets[usize::from(to.is_ipv6())];
            if socket.is_none() {
                // Without it, this node sends its own probes.
                self.listeners[usize::from(to.is_ipv6())] = Echo::open_listener(to.is_ipv6()).ok();
                *socket = Echo::open_lasting(to.is_ipv6())
                    .inspect_err(|error| tracing::debug!(%error, "cannot send echo requests"))
                    .ok();
            }
            // Other errors, such as a missing route, would hit any packet to that node.
            let is_full = |error: io::Error| matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::ENOBUFS));
            let Some(socket) = socket.as_ref() else { return false };
            let sent = match token {
                Some(token) => socket.send_confirming(to, token),
                None => socket.send(to, 0, 0),
            };
            !sent.is_err_and(is_full)
        };
        for Peer { addresses, health, .. } in self.peers.values_mut().filter(|peer| peer.health.due <= now) {
            let token = health.confirms().then_some(health.token);
            health.step(now, |paths| {
                paths.iter().filter_map(|path| addresses.on(*path)).filter(|to| send(*to, token)).count() > 0
            });
        }
    }

    fn publish(&mut self, report: &Report, begun: Instant, now: u64) {
        let (mut silent, mut losses) = (Silent::new(), Losses::new());
        for (name, Peer { addresses, is_ready, health, .. }) in &self.peers {
            silent.extend(health.silence().map(|silence| (name.clone(), silence)));
            if health.silence() == Some(Silence::Lost) {
                let last_response = begun + Duration::from_millis(now - health.quiet(now));
                let loss = Loss { addresses: *addresses, last_response, is_abandoned: *is_ready != Some(true) };
                losses.insert(name.clone(), loss);
            }
        }
        if (&silent, &losses) == (&self.reported.0, &self.reported.1) {
            return;
        }
        for node in self.peers.keys() {
            match [&self.reported.1, &losses].map(|all| all.contains_key(node)) {
                [false, true] => tracing::warn!(node, "a node does not respond; new connections avoid its endpoints"),
                [true, false] => tracing::info!(node, "a node responds again"),
                _ => {}
            }
        }
        report(&silent, &losses);
        self.reported = (silent, losses);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reachability::Traits;

    #[test]
    fn a_lost_node_is_a_finding_while_it_is_ready_and_outlasts_its_deletion() {
        let (mut prober, addresses) =
            (Prober::default(), Addresses { machine: Some([10, 0, 0, 1].into()), overlay: None, pods: [None; 2] });
        let peers = |is_ready| Peers::from([("a".to_owned(), (addresses, Traits { is_ready, ..Traits::default() }))]);
        prober.set_peers(&peers(true), 0);
        let health = &mut prober.peers.get_mut("a").unwrap().health;
        health.record_response(Path::Machine, 0);
        (0..20).for_each(|_| health.step(0, |_| true));
        let mut state = |peers: Peers, now| {
            prober.set_peers(&peers, now);
            prober.review(now);
            (prober.peers.len(), prober.findings.list().len())
        };
        assert_eq!([state(peers(true), FINDING_DELAY), state(peers(true), FINDING_DELAY + 1)], [(1, 0), (1, 1)]);
        assert_eq!(state(peers(false), FINDING_DELAY + 1), (1, 0));
        assert_eq!([state(Peers::new(), 2 * DELETED_KEPT), state(Peers::new(), 3 * DELETED_KEPT)], [(1, 0), (0, 0)]);
    }
}
