//! Announces addresses of load balancers on the network segments of this node: answers requests for them by ARP and NDP, and sends
//! announcements when it takes one over.
//!
//! No link has these addresses. What arrives for them is rewritten by the service proxy, and when this process ends nobody answers
//! for them any more, so that another node can take over.
//!
//! The leading server says which ones, again and again. A node that it does not reach goes on, but gives an address up when it
//! receives another machine's announcement; one that it does reach defends the address.
//!
//! | module | what it holds |
//! | --- | --- |
//! | [`arp`], [`ndp`] | packets for IPv4 and IPv6 (pure) |
//! | [`packet`] | sockets that receive and send them |
//! | [`segment`] | the links and their networks |

pub mod arp;
pub mod ndp;
pub mod packet;
pub mod segment;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv6Addr, UdpSocket};
use std::time::Duration;

use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::load_balancer::Announcements;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::netlink::route::Mac;
use super::network::on_thread;
use arp::Arp;
use packet::PacketSocket;
use segment::Segment;

/// When an address is announced after it was taken over: some receivers drop what comes too early or too often.
const REPEATS: [Duration; 4] =
    [Duration::ZERO, Duration::from_millis(200), Duration::from_secs(1), Duration::from_secs(3)];
/// From then on: a node that was cut off and still answers for the address learns that it has moved.
const PERIOD: Duration = Duration::from_secs(15);
/// The leading server's word counts for so long: until then an address is defended.
const CONFIRMATION_TTL: Duration = Duration::from_secs(2);
/// At most so often (RFC 5227, 2.4, has 10 s; that is for hosts with other addresses to go on with).
const DEFEND_INTERVAL: Duration = Duration::from_secs(1);
/// Orders that may wait.
const BACKLOG: usize = 16;

/// The way to the announcing task. Clones lead to one.
#[derive(Debug, Clone)]
pub struct Announcer {
    orders: mpsc::Sender<Order>,
}

#[derive(Debug)]
struct Order {
    /// What to announce; `None` changes nothing.
    addresses: Option<BTreeSet<IpAddr>>,
    answer: oneshot::Sender<Announcements>,
}

impl Announcer {
    /// Starts the task, in the network namespace of the calling thread's runtime. It announces nothing yet. `node_ips` are the
    /// addresses of this node.
    pub fn start(node_ips: watch::Receiver<Vec<IpAddr>>, shutdown: CancellationToken) -> Self {
        let (orders, received) = mpsc::channel(BACKLOG);
        let worker = Worker { node_ips, held: BTreeMap::new(), confirmed: None, arp: None, ndp: None };
        tokio::spawn(shutdown.run_until_cancelled_owned(worker.run(received)));
        Self { orders }
    }

    /// Announces these addresses and no others, when they are given. Returns what is announced then; `None` after the end.
    pub async fn announce(&self, addresses: Option<BTreeSet<IpAddr>>) -> Option<Announcements> {
        let (answer, answered) = oneshot::channel();
        self.orders.send(Order { addresses, answer }).await.ok()?;
        answered.await.ok()
    }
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

#[derive(Debug)]
struct Worker {
    node_ips: watch::Receiver<Vec<IpAddr>>,
    held: BTreeMap<IpAddr, Held>,
    /// When the leading server spoke last.
    confirmed: Option<Instant>,
    /// Open while there are addresses of the family.
    arp: Option<PacketSocket>,
    ndp: Option<PacketSocket>,
}

impl Worker {
    async fn run(mut self, mut orders: mpsc::Receiver<Order>) {
        let (mut arp, mut ndp) = ([0; arp::LENGTH], [0; ndp::MAX_LENGTH]);
        loop {
            let next = self.held.values().map(|held| held.next).min();
            tokio::select! {
                order = orders.recv() => match order {
                    Some(order) => self.obey(order).await,
                    None => return,
                },
                () = sleep_until(next) => self.announce_due(Instant::now()),
                (length, link) = receive(self.arp.as_ref(), &mut arp) => {
                    if let Some(packet) = arp.get(..length).and_then(Arp::parse) {
                        self.take_arp(&packet, link);
                    }
                }
                (length, link) = receive(self.ndp.as_ref(), &mut ndp) => {
                    if let Some(message) = ndp.get(..length).and_then(ndp::parse) {
                        self.take_ndp(&message, link);
                    }
                }
            }
        }
    }

    async fn obey(&mut self, order: Order) {
        let segments = match on_thread(segment::list).await {
            Ok(segments) => segments,
            Err(error) => {
                // What is announced stays; without an answer the leading server tries another node.
                return tracing::warn!(error = explain(&error), "failed to list the links of this node");
            }
        };
        if let Some(addresses) = order.addresses {
            self.confirmed = Some(Instant::now());
            self.hold(&addresses, &segments);
        }
        let networks = segments.iter().flat_map(|segment| segment.networks.iter().map(|own| own.trunc().to_string()));
        let report = Announcements { addresses: self.held.keys().copied().collect(), networks: networks.collect() };
        // Who asked may have given up.
        let _ = order.answer.send(report);
    }

    fn hold(&mut self, addresses: &BTreeSet<IpAddr>, segments: &[Segment]) {
        let node_ips = self.node_ips.borrow().clone();
        self.held.retain(|ip, held| {
            let is_link = |segment: &Segment| (segment.link, segment.mac) == (held.link, held.mac);
            addresses.contains(ip) && segment::of(segments, &node_ips, *ip).is_some_and(is_link)
        });
        for ip in addresses {
            if self.held.contains_key(ip) {
                continue;
            }
            let Some(segment) = segment::of(segments, &node_ips, *ip) else { continue };
            let opened = match ip {
                IpAddr::V4(_) => open(&mut self.arp, || PacketSocket::open(arp::PROTOCOL, &[])).map(|()| None),
                IpAddr::V6(ip) => open(&mut self.ndp, || PacketSocket::open(ndp::PROTOCOL, &ndp::FILTER))
                    .and_then(|()| join(*ip, segment.link).map(Some)),
            };
            match opened {
                Ok(group) => {
                    tracing::info!(%ip, link = segment.name, "announcing a load balancer address");
                    let held = Held {
                        link: segment.link,
                        mac: segment.mac,
                        announced: 0,
                        next: Instant::now(),
                        defended: None,
                        _group: group,
                    };
                    self.held.insert(*ip, held);
                }
                Err(error) => tracing::error!(%ip, %error, "cannot announce a load balancer address"),
            }
        }
        self.close_unused();
        // At once: clients wait for it.
        self.announce_due(Instant::now());
    }

    fn close_unused(&mut self) {
        if !self.held.keys().any(IpAddr::is_ipv4) {
            self.arp = None;
        }
        if !self.held.keys().any(IpAddr::is_ipv6) {
            self.ndp = None;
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

    fn take_arp(&mut self, packet: &Arp, link: u32) {
        let (mac, sender) = packet.sender;
        if !sender.is_unspecified() {
            self.contest(sender.into(), mac, link);
        }
        if packet.operation != arp::REQUEST {
            return;
        }
        let asked = self.held.get(&IpAddr::V4(packet.target.1)).filter(|held| held.link == link);
        if let (Some(held), Some(socket)) = (asked, &self.arp) {
            let reply = Arp { operation: arp::REPLY, sender: (held.mac, packet.target.1), target: packet.sender };
            log_failure(socket.send(link, mac, &reply.encode()));
        }
    }

    fn take_ndp(&mut self, message: &ndp::Message, link: u32) {
        match message {
            ndp::Message::Advertisement { target, mac } => {
                if let Some(mac) = mac {
                    self.contest((*target).into(), *mac, link);
                }
            }
            ndp::Message::Solicitation { target, sender, mac } => {
                let asked = self.held.get(&IpAddr::V6(*target)).filter(|held| held.link == link);
                let (Some(held), Some(socket)) = (asked, &self.ndp) else { return };
                let (to, reply) = ndp::advertisement(*target, held.mac, mac.map(|mac| (mac, *sender)));
                log_failure(socket.send(link, to, &reply));
            }
        }
    }

    /// Another machine speaks for an address.
    fn contest(&mut self, ip: IpAddr, by: Mac, link: u32) {
        let now = Instant::now();
        let Some(held) = self.held.get_mut(&ip).filter(|held| held.link == link && held.mac != by) else { return };
        if self.confirmed.is_none_or(|at| now.duration_since(at) > CONFIRMATION_TTL) {
            tracing::info!(%ip, "another node is announcing a load balancer address; releasing it");
            self.held.remove(&ip);
            self.close_unused();
            return;
        }
        if held.defended.is_some_and(|at| now.duration_since(at) < DEFEND_INTERVAL) {
            return;
        }
        if held.defended.is_none() {
            let by = by.map(|byte| format!("{byte:02x}")).join(":");
            tracing::warn!(%ip, by, "another machine claims an address of --loadbalancer-pool");
        }
        held.defended = Some(now);
        announce(self.arp.as_ref(), self.ndp.as_ref(), ip, held);
    }
}

/// Notifies everybody on the segment.
fn announce(arp: Option<&PacketSocket>, ndp: Option<&PacketSocket>, ip: IpAddr, held: &Held) {
    match (ip, arp, ndp) {
        (IpAddr::V4(ip), Some(socket), _) => {
            // Some receivers believe the one, some the other.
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

fn open(socket: &mut Option<PacketSocket>, make: impl FnOnce() -> io::Result<PacketSocket>) -> io::Result<()> {
    if socket.is_none() {
        *socket = Some(make()?);
    }
    Ok(())
}

/// Solicitations for an address go to a multicast group, which switches may bring to those only that are in it.
fn join(ip: Ipv6Addr, link: u32) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?;
    socket.join_multicast_v6(&ndp::solicited_node(ip), link)?;
    Ok(socket)
}

async fn sleep_until(at: Option<Instant>) {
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
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}
