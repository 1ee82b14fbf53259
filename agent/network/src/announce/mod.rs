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
//! | `responder` | responses, announcements and probes for a set of addresses |
//! | `assigned` | the addresses of this node on disk |
//! | (here) | the addresses of load balancers |
//! | [`floating`] | the API address, which servers announce under a lease |
//! | [`placement`], `redirect` | its link, and the nftables table that leads it to the listener |

pub mod arp;
mod assigned;
pub mod floating;
pub mod ndp;
pub mod packet;
pub mod placement;
pub(crate) mod redirect;
mod responder;
pub mod segment;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::load_balancer::Announcements;
use coracle_tasks::Task;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::network::on_thread;
use assigned::Assigned;
use responder::{Claim, Responder, mac_text};
use segment::Segment;

/// The leading server's word counts for so long: until then an address is defended.
const CONFIRMATION_TTL: Duration = Duration::from_secs(2);
/// Orders that may wait.
const BACKLOG: usize = 16;

/// The way to the announcing task. Clones lead to one.
#[derive(Debug, Clone)]
pub struct Announcer {
    orders: mpsc::Sender<Input>,
}

#[derive(Debug)]
enum Input {
    Order(Order),
    Resume,
    Freeze,
}

#[derive(Debug)]
struct Order {
    /// What to announce; `None` changes nothing.
    addresses: Option<BTreeSet<IpAddr>>,
    answer: oneshot::Sender<Announcements>,
}

impl Announcer {
    /// Starts the task, in the network namespace of the calling thread's runtime. It announces nothing yet. `node_ips` are the
    /// addresses of this node, and `file` records what it is to announce.
    pub fn start(node_ips: watch::Receiver<Vec<IpAddr>>, file: Option<PathBuf>, shutdown: CancellationToken) -> Self {
        let (orders, received) = mpsc::channel(BACKLOG);
        let task = Task::Announcer.until(&shutdown).may_return();
        coracle_tasks::spawn(task.run_with((node_ips, file, received), |(node_ips, file, received)| {
            let worker = Worker {
                node_ips: node_ips.clone(),
                responder: Responder::default(),
                confirmed: None,
                assigned: Assigned::load(file.clone()),
                unclaimed: BTreeSet::new(),
            };
            Box::pin(worker.run(received))
        }));
        Self { orders }
    }

    /// For a node that is alone: probes for the addresses that it was last given, and announces those that no other machine has
    /// claimed since the previous call.
    pub async fn resume(&self) {
        let _ = self.orders.send(Input::Resume).await;
    }

    /// The machine shuts down: the record stays as it is for its next boot.
    pub async fn freeze(&self) {
        let _ = self.orders.send(Input::Freeze).await;
    }

    /// Announces these addresses and no others, when they are given. Returns what is announced then; `None` after the end.
    pub async fn announce(&self, addresses: Option<BTreeSet<IpAddr>>) -> Option<Announcements> {
        let (answer, answered) = oneshot::channel();
        self.orders.send(Input::Order(Order { addresses, answer })).await.ok()?;
        answered.await.ok()
    }
}

#[derive(Debug)]
struct Worker {
    node_ips: watch::Receiver<Vec<IpAddr>>,
    responder: Responder,
    /// When the leading server spoke last.
    confirmed: Option<Instant>,
    assigned: Assigned,
    /// Addresses that were probed without a response.
    unclaimed: BTreeSet<IpAddr>,
}

impl Worker {
    async fn run(mut self, orders: &mut mpsc::Receiver<Input>) {
        loop {
            tokio::select! {
                order = orders.recv() => match order {
                    Some(Input::Order(order)) => self.obey(order).await,
                    Some(Input::Resume) => self.resume().await,
                    Some(Input::Freeze) => self.assigned.file = None,
                    None => return,
                },
                claim = self.responder.next_claim(None) => self.contest(&claim),
            }
        }
    }

    async fn obey(&mut self, order: Order) {
        self.unclaimed.clear();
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
            self.assigned.set(addresses);
        }
        let networks = segments.iter().flat_map(|segment| segment.networks.iter().map(|own| own.trunc().to_string()));
        let report = Announcements { addresses: self.responder.addresses().collect(), networks: networks.collect() };
        // Who asked may have given up.
        let _ = order.answer.send(report);
    }

    async fn resume(&mut self) {
        if self.assigned.addresses.iter().all(|ip| self.responder.holds(*ip)) {
            return;
        }
        let Ok(segments) = on_thread(segment::list).await else { return };
        let mut held = std::mem::take(&mut self.unclaimed);
        held.extend(self.responder.addresses());
        self.hold(&held, &segments);
        let node_ips = self.node_ips.borrow().clone();
        for &ip in self.assigned.addresses.difference(&held) {
            if let Some(segment) = segment::of(&segments, &node_ips, ip).filter(|segment| segment.has_carrier)
                && let Some(own) = segment.networks.iter().find(|own| own.addr().is_ipv4() == ip.is_ipv4())
                && self.responder.probe(ip, segment, own.addr()).is_ok()
            {
                self.unclaimed.insert(ip);
            }
        }
    }

    fn hold(&mut self, addresses: &BTreeSet<IpAddr>, segments: &[Segment]) {
        let node_ips = self.node_ips.borrow().clone();
        self.responder.retain(|ip, link, mac| {
            let is_link = |segment: &Segment| (segment.link, segment.mac) == (link, mac);
            addresses.contains(&ip) && segment::of(segments, &node_ips, ip).is_some_and(is_link)
        });
        for ip in addresses {
            if self.responder.holds(*ip) {
                continue;
            }
            let Some(segment) = segment::of(segments, &node_ips, *ip) else { continue };
            match self.responder.hold(*ip, segment) {
                Ok(()) => tracing::info!(%ip, link = segment.name, "announcing a load balancer address"),
                Err(error) => tracing::error!(%ip, %error, "cannot announce a load balancer address"),
            }
        }
        self.responder.close_unused();
    }

    /// Yields or defends an address that another machine claims.
    fn contest(&mut self, claim: &Claim) {
        self.unclaimed.remove(&claim.ip);
        if !self.responder.is_contested_by(claim) {
            return;
        }
        let ip = claim.ip;
        if self.confirmed.is_none_or(|at| at.elapsed() > CONFIRMATION_TTL) {
            tracing::info!(%ip, "another node is announcing a load balancer address; releasing it");
            self.responder.retain(|held, _, _| held != ip);
            self.responder.close_unused();
        } else if self.responder.defend(ip) {
            tracing::warn!(%ip, by = mac_text(claim.by), "another machine claims an address of --loadbalancer-pool");
        }
    }
}
