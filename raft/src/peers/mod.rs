//! The other members: how they are reached, and what is said on the connections.
//!
//! A connection is a byte stream that somebody else made and authenticated ([`Dial`], [`crate::Node::serve_peer`]);
//! HTTP/2 runs on it. Each member has up to three to every peer, one for each [`Lane`], so that a heartbeat never waits behind data.
//!
//! | file | what |
//! | --- | --- |
//! | [`wire`] | requests and answers in bytes |
//! | [`link`] | one outgoing connection |
//! | [`keep_alive`] | whether that connection is alive |
//! | [`latency`] | longer timeouts on a slow network |
//! | [`client`] | openraft's calls to a peer |
//! | [`shortcut`] | the first of those calls after an election |
//! | [`server`] | what peers ask of this member |
//! | [`window`] | how many bytes of entries may wait for the disk |
//! | [`heartbeat`] | the response to a heartbeat |
//! | [`transfer`] | snapshots on their way |

pub(crate) mod client;
mod heartbeat;
mod keep_alive;
mod latency;
pub(crate) mod link;
pub(crate) mod server;
mod shortcut;
pub(crate) mod transfer;
mod window;
pub(crate) mod wire;

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_http::Io;
use futures::future::{BoxFuture, FutureExt};
use hyper::body::Incoming;
use hyper::{HeaderMap, Response, StatusCode};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinSet;

pub use self::latency::Latency;
use self::latency::RoundTrips;
use self::link::{CallError, Link, read_all};
use self::transfer::Transfer;
use crate::entry::Membership;
use crate::holder::gate::Summary;
use crate::holder::{Holder, Holders};
use crate::member::Identity;
use crate::membership::{Contact, Peer};
use crate::wal::{MAX_WRITE_TIME, WriteTimes};

/// Makes connections to peers.
pub trait Dial: Send + Sync {
    /// Connects to exactly this member: the caller relies on the other end being who `peer.id` says, not only on the
    /// address.
    ///
    /// # Errors
    /// It can't be reached, or somebody else answers. The caller sets no deadline, so the implementation must.
    fn dial(&self, peer: &Peer) -> BoxFuture<'static, io::Result<Io>>;
}

/// Decides whether a caller, which is in the given replaced incarnation, is told that it is [`MembershipStatus::Superseded`].
pub type SupersessionCheck = Arc<dyn Fn(Peer, u64) -> BoxFuture<'static, bool> + Send + Sync>;

/// What the others think of this member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MembershipStatus {
    /// Nothing else is known.
    #[default]
    Member,
    /// It was removed from the cluster: it serves no purpose any more and should be stopped, or forget its data
    /// ([`crate::forget`]) and join anew.
    Removed,
    /// The cluster was restored or reset meanwhile; what this member has belongs to the past. It should forget its data
    /// ([`crate::forget`]) and join anew.
    Superseded,
}

/// A successful response reports how many milliseconds a write of the log takes.
const DISK_HEADER: &str = "log-write-ms";
/// It also reports [`Peers::received`].
const RECEIVED_HEADER: &str = "log-frames";
/// In one of so many rounds all peers are pinged, so that a follower measures the link to its leader too.
const FULL_ROUND: u64 = 10;
/// A peer that was silent for this time is asked for a sign of life.
const PING_INTERVAL: Duration = Duration::from_millis(1500);

/// Which of the connections to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    /// Carries heartbeats, votes and all other small requests.
    Control,
    /// Carries entries and forwarded commands.
    Log,
    /// Carries snapshots.
    Bulk,
}

/// Every peer that this member knows.
pub(crate) struct Peers {
    pub identity: Arc<Identity>,
    pub holders: Holders,
    /// The times of this member's own disk.
    pub disk: Arc<WriteTimes>,
    voters: Mutex<Vec<u64>>,
    /// Counts the HTTP/2 frames of entries that have arrived, which shows the leader that a long transfer makes progress.
    received: AtomicU64,
    dial: Option<Arc<dyn Dial>>,
    own: watch::Sender<Contact>,
    known: Mutex<HashMap<u64, Arc<Known>>>,
    /// While set, nothing that keeps this member's leadership alive is sent: its disk doesn't answer.
    pub muted: AtomicBool,
    /// While set, heartbeats are not sent, so that followers whose responses do not arrive can elect another leader.
    pub withholds_heartbeats: AtomicBool,
    standing: watch::Sender<MembershipStatus>,
    pub supersession_check: Mutex<Option<SupersessionCheck>>,
    /// Log index of the membership that this member knows.
    membership: AtomicU64,
    /// Whether that membership includes this member.
    is_inside: AtomicBool,
    started: Instant,
}

struct Known {
    peer: Mutex<Peer>,
    /// The address that the peer itself announced since.
    announced: Mutex<Option<String>>,
    /// The index is the [`Lane`].
    links: [Link; 3],
    /// Milliseconds from the start to its last sign of life, plus one; 0 is never.
    last_contact: AtomicU64,
    round_trips: Mutex<RoundTrips>,
    disk: Mutex<Duration>,
    received: AtomicU64,
    transfer: Mutex<Option<Transfer>>,
}

/// The first words on a connection.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Hello {
    /// The incarnation of the cluster; null from a member that is in none yet.
    pub cluster: Option<u64>,
    /// Who the caller takes the other end for.
    pub to: u64,
    /// Where the caller is reached now.
    pub address: String,
    /// The response is the summary of the other end.
    pub summary: Summary,
}

/// A refusal as it is sent.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct RefusalBody {
    pub message: String,
    /// Log index of the membership by which it was refused.
    #[serde(default)]
    pub membership: u64,
    /// The refusing process, if it may not act as its member.
    pub inactive: Option<Holder>,
}

/// A refusal that came back.
#[derive(Debug)]
pub(crate) struct Refused {
    pub status: StatusCode,
    pub text: String,
    pub membership: u64,
    pub inactive: Option<Holder>,
}

impl Refused {
    async fn read(answer: Response<Incoming>) -> Refused {
        let status = answer.status();
        let body = read_all(answer.into_body()).await.unwrap_or_default();
        match serde_json::from_slice::<RefusalBody>(&body) {
            Ok(refusal) => {
                Refused { status, text: refusal.message, membership: refusal.membership, inactive: refusal.inactive }
            }
            Err(_) => {
                Refused { status, text: String::from_utf8_lossy(&body).into_owned(), membership: 0, inactive: None }
            }
        }
    }
}

/// The cluster was restored or reset; the caller's data belongs to the past.
pub(crate) const SUPERSEDED: StatusCode = StatusCode::GONE;
/// The caller is no member.
pub(crate) const NOT_A_MEMBER: StatusCode = StatusCode::FORBIDDEN;

impl Peers {
    pub fn new(
        identity: Arc<Identity>,
        holders: Holders,
        own: Contact,
        dial: Option<Arc<dyn Dial>>,
        disk: Arc<WriteTimes>,
    ) -> Peers {
        Peers {
            identity,
            holders,
            disk,
            voters: Mutex::default(),
            received: AtomicU64::new(0),
            dial,
            own: watch::Sender::new(own),
            known: Mutex::default(),
            muted: AtomicBool::new(false),
            withholds_heartbeats: AtomicBool::new(false),
            standing: watch::Sender::new(MembershipStatus::Member),
            supersession_check: Mutex::default(),
            membership: AtomicU64::new(0),
            is_inside: AtomicBool::new(true),
            started: Instant::now(),
        }
    }

    pub fn own(&self) -> Peer {
        Peer::new(self.identity.id, &self.own.borrow())
    }

    /// This member's name and address, and their changes.
    pub fn own_contact(&self) -> watch::Receiver<Contact> {
        self.own.subscribe()
    }

    /// This member is reached elsewhere from now on.
    pub fn set_own_address(&self, address: &str) {
        self.own.send_if_modified(|own| {
            let differs = own.address != address;
            if differs {
                address.clone_into(&mut own.address);
            }
            differs
        });
    }

    pub fn standing(&self) -> watch::Receiver<MembershipStatus> {
        self.standing.subscribe()
    }

    fn known(&self, id: u64, contact: Option<&Contact>) -> Arc<Known> {
        let mut known = self.known.lock();
        let entry = known.entry(id).or_insert_with(|| {
            Arc::new(Known {
                peer: Mutex::new(Peer { id, ..Peer::default() }),
                announced: Mutex::default(),
                links: std::array::from_fn(|_| Link::new(id)),
                disk: Mutex::default(),
                received: AtomicU64::new(0),
                last_contact: AtomicU64::new(0),
                round_trips: Mutex::default(),
                transfer: Mutex::default(),
            })
        });
        if let Some(contact) = contact {
            let mut peer = entry.peer.lock();
            if peer.address != contact.address {
                // What the membership says now is newer than what the peer said before.
                *entry.announced.lock() = None;
            }
            *peer = Peer::new(id, contact);
        }
        entry.clone()
    }

    /// Follows the membership: new addresses are used from the next connection on, former members are forgotten.
    pub fn update(&self, membership: &Membership, index: u64) {
        self.membership.store(index, Ordering::Relaxed);
        *self.voters.lock() = membership.voter_ids().collect();
        for (id, contact) in membership.nodes().filter(|(id, _)| **id != self.identity.id) {
            self.known(*id, Some(contact));
        }
        self.known.lock().retain(|id, _| membership.get_node(id).is_some());
        let inside = membership.get_node(&self.identity.id).is_some();
        self.is_inside.store(inside, Ordering::Relaxed);
        let removed = *self.standing.borrow() == MembershipStatus::Removed;
        if inside && removed {
            self.standing.send_replace(MembershipStatus::Member);
        }
    }

    /// Where a peer says it is now; used until the membership says otherwise.
    pub fn announce(&self, id: u64, address: &str) {
        let known = self.known(id, None);
        let differs = known.peer.lock().address != address;
        *known.announced.lock() = (differs && !address.is_empty()).then(|| address.to_owned());
    }

    /// An address from an unconfirmed source, which must not divert a member that is reachable.
    pub fn suggest(&self, id: u64, address: &str) {
        if id != self.identity.id && !self.is_reachable(id) {
            self.announce(id, address);
        }
    }

    /// A peer belongs to a later incarnation of the cluster.
    pub fn supersede(&self) {
        self.standing.send_replace(MembershipStatus::Superseded);
    }

    /// See [`crate::Node::note_barred`].
    pub fn note_barred(&self) {
        if self.identity.cluster().is_none() {
            let removed = MembershipStatus::Removed;
            self.standing.send_if_modified(|standing| std::mem::replace(standing, removed) != removed);
        }
    }

    /// A new connection, regardless of the links and their backoff.
    pub async fn dial(&self, id: u64) -> io::Result<Io> {
        let known = self.known(id, None);
        let mut peer = known.peer.lock().clone();
        if let Some(address) = &*known.announced.lock() {
            peer.address.clone_from(address);
        }
        self.dial_at(&peer).await
    }

    async fn dial_at(&self, peer: &Peer) -> io::Result<Io> {
        let Some(dial) = &self.dial else { return Err(io::Error::other("this member has no peer transport")) };
        dial.dial(peer).await
    }

    fn hello_to(&self, id: u64, cluster: Option<u64>) -> Vec<u8> {
        let summary = self.holders.summary();
        let hello = Hello { cluster, to: id, address: self.own.borrow().address.clone(), summary };
        serde_json::to_vec(&hello).unwrap_or_default()
    }

    /// A peer gave a sign of life.
    pub fn record_contact(&self, id: u64) {
        let now = self.started.elapsed().as_millis() as u64 + 1;
        self.known(id, None).last_contact.store(now, Ordering::Relaxed);
    }

    fn record_round_trip(&self, id: u64, duration: Duration) {
        self.known(id, None).round_trips.lock().record(duration);
    }

    fn write_report(&self, headers: &mut HeaderMap) {
        headers.insert(DISK_HEADER, u32::try_from(self.disk.latency().as_millis()).unwrap_or(u32::MAX).into());
        headers.insert(RECEIVED_HEADER, self.received.load(Ordering::Relaxed).into());
    }

    fn read_report(&self, id: u64, headers: &HeaderMap) {
        let number = |name: &str| headers.get(name)?.to_str().ok()?.parse::<u64>().ok();
        let known = self.known(id, None);
        *known.disk.lock() = Duration::from_millis(number(DISK_HEADER).unwrap_or(0));
        known.received.store(number(RECEIVED_HEADER).unwrap_or(0), Ordering::Relaxed);
    }

    /// A number that changes while entries reach any peer. It is None while a snapshot is sent, which may take any time to install.
    pub fn progress(&self) -> Option<u64> {
        self.known.lock().values().try_fold(0, |sum: u64, known| {
            known.transfer.lock().is_none().then(|| sum.wrapping_add(known.received.load(Ordering::Relaxed)))
        })
    }

    /// The measurements of a member, if it is reachable.
    pub fn latency(&self, id: u64) -> Option<Latency> {
        if id == self.identity.id {
            return Some(Latency { round_trip: Duration::ZERO, disk: self.disk.latency() });
        }
        if !self.is_reachable(id) {
            return None;
        }
        let known = self.known(id, None);
        let round_trip = known.round_trips.lock().shortest().unwrap_or_default();
        Some(Latency { round_trip, disk: *known.disk.lock() })
    }

    /// What a slow network adds to the lease and the timeouts that depend on it.
    pub fn slack(&self) -> Duration {
        self.of_majority(|known| known.round_trips.lock().slack())
    }

    /// The slack for an operation that also waits for so many writes, here and on a majority.
    pub fn slack_with_writes(&self, writes: u32) -> Duration {
        let slowest = self.of_majority(|known| Some(*known.disk.lock())).max(self.disk.latency());
        self.slack() + (writes * slowest).min(MAX_WRITE_TIME)
    }

    fn of_majority(&self, measure: fn(&Known) -> Option<Duration>) -> Duration {
        let voters = self.voters.lock();
        let known = self.known.lock();
        let is_recent = |known: &&Arc<Known>| {
            let round_trips = known.round_trips.lock();
            let limit = round_trips.timeout() + round_trips.slack().unwrap_or_default();
            self.silence_of(known).is_some_and(|silence| silence < limit)
        };
        let recent = voters.iter().filter_map(|id| known.get(id)).filter(is_recent);
        latency::of_majority(recent.filter_map(|known| measure(known)).collect(), voters.len() / 2)
    }

    /// How long a peer or one of its connections may be silent.
    pub fn timeout(&self, id: u64) -> Duration {
        let measured = self.known.lock().get(&id).map(|known| known.round_trips.lock().timeout());
        measured.unwrap_or(latency::timeout(Duration::ZERO))
    }

    /// Whether a peer gave a sign of life lately.
    pub fn is_reachable(&self, id: u64) -> bool {
        self.silence(id).is_some_and(|silence| silence < self.timeout(id))
    }

    /// Time since the last sign of life of a peer; None when there was none.
    fn silence(&self, id: u64) -> Option<Duration> {
        self.silence_of(self.known.lock().get(&id)?)
    }

    fn silence_of(&self, known: &Known) -> Option<Duration> {
        let last_contact = known.last_contact.load(Ordering::Relaxed).checked_sub(1)?;
        Some(self.started.elapsed().saturating_sub(Duration::from_millis(last_contact)))
    }

    /// Draws conclusions from a refusal. `had_cluster` is as of the [`Hello`]: this member may have been added since.
    fn note_refusal(&self, id: u64, refused: &Refused, had_cluster: bool) {
        if let Some(holder) = &refused.inactive {
            self.holders.note_inactive(holder.clone());
        }
        let (own, is_inside) = (self.membership.load(Ordering::Relaxed), self.is_inside.load(Ordering::Relaxed));
        let is_informed = knows_of_removal(refused.membership, own, is_inside);
        let standing = match refused.status {
            SUPERSEDED => MembershipStatus::Superseded,
            // A member without a cluster gets this refusal until it is added.
            NOT_A_MEMBER if is_informed && had_cluster => MembershipStatus::Removed,
            _ => return,
        };
        if self.standing.send_replace(standing) != standing {
            tracing::warn!(
                peer = id,
                reason = refused.text,
                ?standing,
                "the other members do not recognize this member"
            );
        }
    }

    /// Sends a short request, reads all of the answer.
    pub async fn call(self: &Arc<Self>, id: u64, path: &'static str, body: Bytes) -> Result<Bytes, CallError> {
        self.call_on(id, Lane::Control, path, body).await
    }

    /// Does the same on any of the connections.
    pub async fn call_on(
        self: &Arc<Self>,
        id: u64,
        lane: Lane,
        path: &'static str,
        body: Bytes,
    ) -> Result<Bytes, CallError> {
        self.known(id, None).links[lane as usize].call(self, path, body).await
    }

    /// Sends a request on one of the connections.
    pub async fn send(
        self: &Arc<Self>,
        id: u64,
        lane: Lane,
        path: &'static str,
        body: Body,
    ) -> Result<Response<Incoming>, CallError> {
        self.known(id, None).links[lane as usize].send(self, path, body).await
    }

    /// The snapshot that is on its way to the peer: bytes done, and of how many.
    pub fn transfer_to(&self, id: u64) -> Option<(u64, u64)> {
        self.known(id, None).transfer.lock().as_ref().map(Transfer::progress)
    }

    fn set_transfer(&self, id: u64, transfer: Option<Transfer>) {
        *self.known(id, None).transfer.lock() = transfer;
    }

    /// Where this member reaches the others, itself included.
    pub fn addresses(&self) -> HashMap<u64, String> {
        let known = self.known.lock();
        let of = |known: &Known| known.announced.lock().clone().unwrap_or_else(|| known.peer.lock().address.clone());
        let mut addresses: HashMap<u64, String> = known.iter().map(|(id, known)| (*id, of(known))).collect();
        addresses.insert(self.identity.id, self.own.borrow().address.clone());
        addresses
    }

    /// Exchanges a word with everyone who was silent for a while, so that it is known who is there. While somebody can't be
    /// reached it asks all: members may have moved while this one was away, and what is received is believed of those who
    /// can't be reached. Runs until it is dropped.
    pub async fn keep_in_touch(self: Arc<Self>) {
        // Each peer has at most one request, which ends with its connection. A slow peer thus delays no other, and is measured.
        let mut requests = JoinSet::new();
        let mut pending: Vec<u64> = Vec::new();
        for round in 0..=u64::MAX {
            tokio::time::sleep(PING_INTERVAL.mul_f64(rand::random_range(0.8..1.2))).await;
            let ids: Vec<u64> = self.known.lock().keys().copied().collect();
            if ids.is_empty() {
                tokio::time::sleep(3 * PING_INTERVAL).await;
            }
            let missed = ids.iter().any(|id| !self.is_reachable(*id));
            while let Some(Ok(finished)) = requests.try_join_next() {
                pending.retain(|id| *id != finished);
            }
            for id in ids {
                let is_silent = self.silence(id).is_none_or(|silence| silence > PING_INTERVAL);
                if (missed || is_silent || round.is_multiple_of(FULL_ROUND)) && !pending.contains(&id) {
                    pending.push(id);
                    requests.spawn(self.clone().ping(id).map(move |()| id));
                }
            }
        }
    }

    async fn ping(self: Arc<Self>, from: u64) {
        let Ok(response) = self.call(from, "/peers", Bytes::new()).await else { return };
        let received: HashMap<u64, String> = serde_json::from_slice(&response).unwrap_or_default();
        for (id, address) in received {
            let is_known = self.known.lock().contains_key(&id);
            if is_known {
                self.suggest(id, &address);
            }
        }
        // Either member may be the next leader, whose first entry should not wait for a handshake. The link logs a failure.
        let _ = self.known(from, None).links[Lane::Log as usize].requests(&self).await;
    }

    /// Closes every connection.
    pub async fn close(&self) {
        let all: Vec<_> = self.known.lock().values().cloned().collect();
        for known in all {
            for link in &known.links {
                link.reset().await;
            }
        }
    }
}

/// Whether a peer that refuses this member is not merely behind. The indexes are those of their memberships. They are equal if the
/// entry that removes this member has still reached it.
fn knows_of_removal(peer_index: u64, own_index: u64, is_inside: bool) -> bool {
    peer_index > own_index || (peer_index == own_index && !is_inside)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_has_received_its_own_removal_believes_a_refusal() {
        assert!(knows_of_removal(7, 7, false) && knows_of_removal(8, 7, true));
        assert!(!knows_of_removal(7, 7, true) && !knows_of_removal(6, 7, false));
    }
}
