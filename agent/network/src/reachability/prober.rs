//! The thread that sends the echo requests.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use coracle_tasks::Task;

use super::health::{Health, Path};
use super::{Addresses, Peers, Report, Silence, Silent};
use crate::mailbox::{Inbox, Mailbox, Nothing, mailbox};
use crate::overlay::probe::Echo;

#[derive(Default)]
struct Prober {
    peers: BTreeMap<String, (Addresses, Health)>,
    /// For IPv4 and IPv6, once they are needed.
    sockets: [Option<Echo>; 2],
    reported: Silent,
}

/// It ends when the mailbox is gone.
pub(super) fn start(report: Report) -> io::Result<Mailbox<Peers>> {
    let (sender, inbox) = mailbox();
    let (mut prober, begun) = (Prober::default(), Instant::now());
    std::thread::Builder::new()
        .name("reachability".into())
        .spawn(move || Task::Overlay.run_blocking("reachability", &mut |_| prober.run(&inbox, begun, &report)))?;
    Ok(sender)
}

impl Addresses {
    fn on(&self, path: Path) -> Option<IpAddr> {
        if path == Path::Machine { Some(self.machine) } else { self.overlay }
    }
}

impl Prober {
    fn run(&mut self, inbox: &Inbox<Peers>, begun: Instant, report: &Report) {
        loop {
            let due = self.peers.values().map(|(_, health)| Duration::from_millis(health.due)).min();
            match inbox.receive(due.map(|due| due.saturating_sub(begun.elapsed()))) {
                Ok(peers) => self.set_peers(peers),
                Err(Nothing::Yet) => self.probe(u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX)),
                Err(Nothing::Ever) => return,
            }
            self.publish(report);
        }
    }

    fn set_peers(&mut self, peers: Peers) {
        self.peers.retain(|name, (addresses, _)| peers.get(name) == Some(addresses));
        for (name, addresses) in peers {
            self.peers.entry(name).or_insert_with(|| (addresses, Health::default()));
        }
    }

    fn probe(&mut self, now: u64) {
        for source in self.sockets.iter().flatten().flat_map(Echo::responders) {
            for (addresses, health) in self.peers.values_mut() {
                let path = [Path::Overlay, Path::Machine].into_iter().find(|path| addresses.on(*path) == Some(source));
                path.inspect(|path| health.hear(*path, now));
            }
        }
        let mut send = |to: IpAddr| {
            let socket = &mut self.sockets[usize::from(to.is_ipv6())];
            if socket.is_none() {
                *socket = Echo::open_lasting(to.is_ipv6())
                    .inspect_err(|error| tracing::debug!(%error, "cannot send echo requests"))
                    .ok();
            }
            // Other errors, such as a missing route, would hit any packet to that node.
            let is_full = |error: io::Error| matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::ENOBUFS));
            socket.as_ref().is_some_and(|socket| !socket.send(to, 0, 0).is_err_and(is_full))
        };
        for (addresses, health) in self.peers.values_mut().filter(|(_, health)| health.due <= now) {
            health.step(now, |paths| {
                paths.iter().filter_map(|path| addresses.on(*path)).filter(|to| send(*to)).count() > 0
            });
        }
    }

    fn publish(&mut self, report: &Report) {
        let mut silent = Silent::new();
        silent
            .extend(self.peers.iter().filter_map(|(name, (_, health))| health.silence().map(|it| (name.clone(), it))));
        if silent == self.reported {
            return;
        }
        for node in self.peers.keys() {
            match [&self.reported, &silent].map(|all| all.get(node) == Some(&Silence::Lost)) {
                [false, true] => tracing::warn!(node, "a node does not respond; new connections avoid its endpoints"),
                [true, false] => tracing::info!(node, "a node responds again"),
                _ => {}
            }
        }
        report(&silent);
        self.reported = silent;
    }
}
