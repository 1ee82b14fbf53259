//! Responds to ARP and NDP requests for addresses that no link has, announces them, and notices other machines that use them.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::time::Duration;

use tokio::time::Instant;

use super::arp::{self, Arp};
use super::ndp;
use super::packet::{self, PacketSocket};
use super::segment::Segment;
use crate::netlink::route::Mac;

/// When an address is announced after it was taken over: some receivers drop what comes too early or too often.
const REPEATS: [Duration; 4] =
    [Duration::ZERO, Duration::from_millis(200), Duration::from_secs(1), Duration::from_secs(3)];
/// From then on: a node that was cut off and still responds for the address learns that it has moved.
const PERIOD: Duration = Duration::from_secs(15);
/// At most so often (RFC 5227, 2.4, has 10 s; that is for hosts with other addresses to go on with).
const DEFEND_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a failed receive.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A packet in which another machine uses an address as its own.
#[derive(Debug, Clone, Copy)]
pub(super) struct Claim {
    pub ip: IpAddr,
    pub by: Mac,
    pub link: u32,
}

/// An address that is announced.
#[derive(Debug)]
struct Held {
    link: u32,
    mac: Mac,
    /// How often it was announced, and when it will be again.
    announced: usize,
    next: Instant,
    /// When it was defended last.
    defended: Option<Instant>,
    /// Keeps the link in the multicast group of its solicitations.
    _group: Option<UdpSocket>,
}

/// The addresses and the sockets of their families. It responds only while [`Responder::next_claim`] is polled.
#[derive(Debug, Default)]
pub(super) struct Responder {
    held: BTreeMap<IpAddr, Held>,
    arp: Option<PacketSocket>,
    ndp: Option<PacketSocket>,
}

impl Responder {
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.held.keys().copied()
    }

    pub fn holds(&self, ip: IpAddr) -> bool {
        self.held.contains_key(&ip)
    }

    /// Whether the claim is for a held address, on its link.
    pub fn is_contested_by(&self, claim: &Claim) -> bool {
        self.held.get(&claim.ip).is_some_and(|held| held.link == claim.link && held.mac != claim.by)
    }

    /// Keeps the addresses for which `keep`, given the link and its hardware address, returns true. The sockets stay open.
    pub fn retain(&mut self, keep: impl Fn(IpAddr, u32, Mac) -> bool) {
        self.held.retain(|ip, held| keep(*ip, held.link, held.mac));
    }

    /// Opens the socket for the family of `ip`.
    pub fn open(&mut self, ip: IpAddr) -> io::Result<&PacketSocket> {
        let (socket, protocol, filter) = match ip {
            IpAddr::V4(_) => (&mut self.arp, arp::PROTOCOL, &[][..]),
            IpAddr::V6(_) => (&mut self.ndp, ndp::PROTOCOL, &ndp::FILTER[..]),
        };
        let opened = socket.take().map_or_else(|| PacketSocket::open(protocol, filter), Ok)?;
        Ok(socket.insert(opened))
    }

    pub fn close_unused(&mut self) {
        if !self.held.keys().any(IpAddr::is_ipv4) {
            self.arp = None;
        }
        if !self.held.keys().any(IpAddr::is_ipv6) {
            self.ndp = None;
        }
    }

    /// Takes an address over and announces it at once.
    pub fn hold(&mut self, ip: IpAddr, segment: &Segment) -> io::Result<()> {
        self.open(ip)?;
        let group = match ip {
            IpAddr::V4(_) => None,
            IpAddr::V6(ip) => Some(join(ip, segment.link)?),
        };
        let now = Instant::now();
        let held =
            Held { link: segment.link, mac: segment.mac, announced: 0, next: now, defended: None, _group: group };
        self.held.insert(ip, held);
        self.announce_due(now);
        Ok(())
    }

    /// Requests a response from any machine that uses `ip`; it arrives as a [`Claim`]. `own` is an address of the link.
    pub fn probe(&mut self, ip: IpAddr, segment: &Segment, own: IpAddr) -> io::Result<()> {
        let (to, request) = match (ip, own) {
            // Not from the unspecified address, to which the response would be a multicast that redirects every client.
            (IpAddr::V6(ip), IpAddr::V6(own)) => ndp::solicitation(ip, (segment.mac, own)),
            (IpAddr::V4(ip), _) => {
                // RFC 5227, 2.1.1: without a sender address it changes no cache.
                let sender = (segment.mac, Ipv4Addr::UNSPECIFIED);
                (packet::BROADCAST, Arp { operation: arp::REQUEST, sender, target: ([0; 6], ip) }.encode())
            }
            (IpAddr::V6(_), IpAddr::V4(_)) => return Err(io::ErrorKind::InvalidInput.into()),
        };
        self.open(ip)?.send(segment.link, to, &request)
    }

    /// Announces a contested address again. Returns true the first time.
    pub fn defend(&mut self, ip: IpAddr) -> bool {
        let now = Instant::now();
        let Some(held) = self.held.get_mut(&ip) else { return false };
        if held.defended.is_some_and(|at| now.duration_since(at) < DEFEND_INTERVAL) {
            return false;
        }
        let is_first = held.defended.replace(now).is_none();
        announce(self.arp.as_ref(), self.ndp.as_ref(), ip, held);
        is_first
    }

    /// Responds and announces until another machine claims any address. Cancel safe.
    ///
    /// Nothing is sent from `silent_from` on. A timer of the caller could not ensure that: a process that was suspended finds
    /// its timers and the queued requests ready together.
    pub async fn next_claim(&mut self, silent_from: Option<Instant>) -> Claim {
        let (mut arp, mut ndp) = ([0; arp::LENGTH], [0; ndp::MAX_LENGTH]);
        let may_send = || silent_from.is_none_or(|end| Instant::now() < end);
        loop {
            let next = self.held.values().map(|held| held.next).min().filter(|_| may_send());
            let claim = tokio::select! {
                () = sleep_until(next) => {
                    if may_send() {
                        self.announce_due(Instant::now());
                    }
                    None
                }
                (length, link) = receive(self.arp.as_ref(), &mut arp) => {
                    arp.get(..length).and_then(Arp::parse).and_then(|packet| self.take_arp(&packet, link, may_send()))
                }
                (length, link) = receive(self.ndp.as_ref(), &mut ndp) => {
                    ndp.get(..length).and_then(ndp::parse).and_then(|message| self.take_ndp(message, link, may_send()))
                }
            };
            if let Some(claim) = claim {
                return claim;
            }
        }
    }

    fn announce_due(&mut self, now: Instant) {
        for (ip, held) in self.held.iter_mut().filter(|(_, held)| held.next <= now) {
            held.announced += 1;
            let pause = match (REPEATS.get(held.announced), REPEATS.get(held.announced - 1)) {
                (Some(next), Some(last)) => next.saturating_sub(*last),
                _ => PERIOD,
            };
            held.next = now + pause;
            announce(self.arp.as_ref(), self.ndp.as_ref(), *ip, held);
        }
    }

    fn take_arp(&self, packet: &Arp, link: u32, may_send: bool) -> Option<Claim> {
        let (by, sender) = packet.sender;
        // A request for the sender's own address is an announcement, which is contested instead of responded to.
        let is_request = packet.operation == arp::REQUEST && sender != packet.target.1;
        let held = self.held.get(&IpAddr::V4(packet.target.1)).filter(|held| held.link == link);
        if let (Some(held), Some(socket), true) = (held, &self.arp, is_request && may_send) {
            let reply = Arp { operation: arp::REPLY, sender: (held.mac, packet.target.1), target: packet.sender };
            log_failure(socket.send(link, by, &reply.encode()));
        }
        (!sender.is_unspecified()).then_some(Claim { ip: sender.into(), by, link })
    }

    fn take_ndp(&self, message: ndp::Message, link: u32, may_send: bool) -> Option<Claim> {
        match message {
            ndp::Message::Advertisement { target, mac } => Some(Claim { ip: target.into(), by: mac?, link }),
            ndp::Message::Solicitation { target, sender, mac } => {
                let held = self.held.get(&IpAddr::V6(target)).filter(|held| held.link == link && may_send)?;
                let (to, reply) = ndp::advertisement(target, held.mac, mac.map(|mac| (mac, sender)));
                log_failure(self.ndp.as_ref()?.send(link, to, &reply));
                None
            }
        }
    }
}

/// A hardware address as `ip neighbour` prints it.
pub(super) fn mac_text(mac: Mac) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// Notifies every machine on the segment.
fn announce(arp: Option<&PacketSocket>, ndp: Option<&PacketSocket>, ip: IpAddr, held: &Held) {
    match (ip, arp, ndp) {
        (IpAddr::V4(ip), Some(socket), _) => {
            // Some receivers accept only the request, some only the reply.
            for packet in Arp::announcements(held.mac, ip) {
                log_failure(socket.send(held.link, packet::BROADCAST, &packet.encode()));
            }
        }
        (IpAddr::V6(ip), _, Some(socket)) => {
            let (to, packet) = ndp::advertisement(ip, held.mac, None);
            log_failure(socket.send(held.link, to, &packet));
        }
        _ => {}
    }
}

/// A link that went down a moment ago is no fault, and the next announcement comes by itself.
fn log_failure(result: io::Result<()>) {
    if let Err(error) = result {
        tracing::debug!(%error, "failed to send an address announcement");
    }
}

/// Solicitations for an address go to a multicast group, which switches may forward only to its members.
fn join(ip: Ipv6Addr, link: u32) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?;
    socket.join_multicast_v6(&ndp::solicited_node(ip), link)?;
    Ok(socket)
}

/// Never returns without a time.
pub(super) async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

/// The length of the next packet and the link that it came by; never, without a socket.
async fn receive(socket: Option<&PacketSocket>, buffer: &mut [u8]) -> (usize, u32) {
    let Some(socket) = socket else { return std::future::pending().await };
    loop {
        match socket.receive(buffer).await {
            Ok(received) => return received,
            Err(error) => {
                // The link went down, for example; others go on.
                tracing::debug!(%error, "cannot receive address resolution requests");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}
