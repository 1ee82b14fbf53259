//! When a member calls an election. Only monotonic time counts.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use openraft::ServerState;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::entry::from_raft_vote;
use crate::lease::{self, LEASE};
use crate::node::Engine;
use crate::peers::Peers;
use crate::server_watch::ServerWatch;

/// When the lease is over, a member waits a random time of this range before it calls an election, so that few do at
/// once; less when the leader's connections broke, which is what a dead process looks like.
const SPREAD: (f64, f64) = (0.05, 0.4);
const SPREAD_LOST: (f64, f64) = (0.0, 0.15);
/// A witness waits this much longer, so that it seldom has to hand over.
pub(crate) const WITNESS_DELAY: Duration = Duration::from_millis(600);
/// Before the next election when one brought no leader; doubled with each new term up to [`MAX_DOUBLINGS`], for a disk that takes
/// long to keep a vote must not be asked for the next one meanwhile. A pre-vote writes nothing, so it is doubled only once.
const ELECTION_DELAY_SECONDS: (f64, f64) = (0.5, 1.0);
const MAX_DOUBLINGS: u32 = 3;

/// When the last message of the leader arrived.
pub(crate) struct Contacts {
    state: Mutex<Contact>,
    changed: Notify,
    closed: Notify,
}

struct Contact {
    leader: Option<u64>,
    term: u64,
    last_contact: Instant,
    /// A connection of the leader broke since its last message.
    lost: bool,
    /// Part of the spread that this member waits; drawn anew for each election.
    jitter: f64,
    /// Elections since a leader was in contact.
    attempts: u32,
    /// This member's term when it last called one.
    called_in: u64,
    /// No election before this.
    not_before: Instant,
    connections: HashMap<u64, usize>,
    /// The leader that refused a connection, until it connects again.
    suspect: Option<u64>,
}

fn draw((from, to): (f64, f64), part: f64) -> Duration {
    Duration::from_secs_f64(from + (to - from) * part)
}

impl Contacts {
    pub fn new() -> Contacts {
        let now = Instant::now();
        let state = Contact {
            leader: None,
            term: 0,
            last_contact: now,
            lost: false,
            jitter: rand::random(),
            attempts: 0,
            called_in: 0,
            not_before: now,
            connections: HashMap::new(),
            suspect: None,
        };
        Contacts { state: Mutex::new(state), changed: Notify::new(), closed: Notify::new() }
    }

    /// A peer spoke as the leader of a term.
    pub fn record_leader(&self, peer: u64, term: u64) {
        let mut state = self.state.lock();
        if term < state.term {
            return;
        }
        state.leader = Some(peer);
        state.term = term;
        state.last_contact = Instant::now();
        state.lost = false;
        state.attempts = 0;
    }

    /// A part of an entry has arrived from a peer. On a thin link, the leader's heartbeats can be lost beside its own data.
    pub fn record_data(&self, peer: u64) {
        let mut state = self.state.lock();
        if state.leader == Some(peer) {
            state.last_contact = Instant::now();
        }
    }

    /// Whether this leader of this term was in contact within the lease. Its heartbeats are at least a round trip apart.
    pub fn has_lease(&self, leader: u64, term: u64, round_trip: Duration) -> bool {
        let state = self.state.lock();
        state.leader == Some(leader) && state.term == term && state.last_contact.elapsed() < LEASE.max(2 * round_trip)
    }

    pub fn connected(&self, peer: u64) {
        let mut state = self.state.lock();
        *state.connections.entry(peer).or_default() += 1;
        state.suspect.take_if(|suspect| *suspect == peer);
    }

    pub fn disconnected(&self, peer: u64) {
        let mut state = self.state.lock();
        if let Some(count) = state.connections.get_mut(&peer) {
            *count -= 1;
            if *count == 0 {
                state.connections.remove(&peer);
            }
        }
        if state.leader == Some(peer) && !state.connections.contains_key(&peer) {
            state.lost = true;
            drop(state);
            self.changed.notify_one();
            self.closed.notify_one();
        }
    }

    /// Resolves when the last connection of the leader has closed.
    pub async fn closed(&self) {
        self.closed.notified().await;
    }

    pub fn is_connected(&self, peer: u64) -> bool {
        self.state.lock().connections.contains_key(&peer)
    }

    /// The leader refused a connection.
    pub fn refused(&self, leader: u64) {
        let mut state = self.state.lock();
        if !state.connections.contains_key(&leader) {
            state.suspect = Some(leader);
        }
    }

    /// Whether the process of this leader appears to be gone.
    pub fn suspects(&self, leader: u64) -> bool {
        self.state.lock().suspect == Some(leader)
    }

    #[cfg(test)]
    pub fn suspend_elections(&self) {
        self.state.lock().not_before = Instant::now() + Duration::from_secs(3600);
    }

    /// Whether a leader other than this peer was in contact within the lease.
    pub fn has_leader_besides(&self, peer: u64, slack: Duration) -> bool {
        let state = self.state.lock();
        state.leader.is_some_and(|leader| leader != peer) && state.last_contact.elapsed() < LEASE + slack
    }

    /// From now on a leader should make contact.
    fn begin(&self) {
        let mut state = self.state.lock();
        state.last_contact = Instant::now();
        state.lost = false;
    }

    /// When this member should call an election if no leader makes contact until then.
    pub fn deadline(&self, slack: Duration) -> Instant {
        let state = self.state.lock();
        let wait = if state.lost { draw(SPREAD_LOST, state.jitter) } else { draw(SPREAD, state.jitter) + slack };
        (state.last_contact + LEASE + wait).max(state.not_before)
    }

    /// The same on a slow network, while an election that began at `since` has no result. There is no leader to wait for then. A
    /// voter leaves the retry to its candidate, and candidates are spread over some round trips.
    fn retry_deadline(&self, since: Instant, is_candidate: bool, slack: Duration) -> Instant {
        let state = self.state.lock();
        let wait = slack.mul_f64(state.jitter / 3.0 + if is_candidate { 0.0 } else { 0.5 });
        (since + LEASE + wait).max(state.not_before)
    }

    /// An election has begun: the next one must leave it time.
    pub fn called(&self, term: u64, slack: Duration) {
        let mut state = self.state.lock();
        if std::mem::replace(&mut state.called_in, term) < term && state.attempts > 0 {
            state.attempts = (state.attempts + 1).min(MAX_DOUBLINGS);
        }
        let delay = draw(ELECTION_DELAY_SECONDS, rand::random()) * (1 << state.attempts);
        // An election takes about three round trips.
        state.not_before = Instant::now() + delay.max(slack.mul_f64(rand::random_range(0.4..0.6)));
        state.attempts = state.attempts.max(1);
        state.jitter = rand::random();
    }
}

/// Calls elections. openraft's own timer is off, because it would not follow the network or the disk.
pub(crate) async fn elections(raft: Engine, contacts: Arc<Contacts>, peers: Arc<Peers>, delay: Duration) {
    let mut metrics = ServerWatch::new(&raft);
    let mut stood = false;
    let mut voted = (metrics.current().vote, Instant::now());
    loop {
        let stands = {
            let now = metrics.current();
            // A voter whose removal is not committed may have the only log that can commit it.
            let mut voters = now.membership_config.voter_ids().chain(now.committed_membership_config.voter_ids());
            now.state != ServerState::Leader && voters.any(|id| id == now.id)
        };
        if !stands {
            stood = false;
            if metrics.changed().await.is_err() {
                return;
            }
            continue;
        }
        if !stood {
            // Whoever took leadership from this member will make contact.
            stood = true;
            contacts.begin();
        }
        let (vote, slack) = (metrics.current().vote, peers.slack());
        if voted.0 != vote {
            voted = (vote, Instant::now());
        }
        let deadline = if vote.committed || slack.is_zero() {
            contacts.deadline(slack)
        } else {
            contacts.retry_deadline(voted.1, from_raft_vote(&vote).member == peers.identity.id, slack)
        } + delay;
        if Instant::now() < deadline {
            tokio::select! {
                () = tokio::time::sleep_until(deadline.into()) => {}
                () = contacts.changed.notified() => {}
                changed = metrics.changed() => if changed.is_err() { return },
            }
            continue;
        }
        contacts.called(vote.leader_id.term, slack);
        if !peers.muted.load(Ordering::Relaxed) && !peers.disk.is_election_pending() {
            tracing::debug!("no contact with a leader; starting an election");
            if lease::campaign(&raft, vote, peers.identity.id).await.is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_connection_shortens_the_wait_and_a_word_restarts_it() {
        let contacts = Contacts::new();
        contacts.connected(3);
        contacts.connected(3);
        contacts.record_leader(3, 7);
        let calm = contacts.deadline(Duration::ZERO);
        contacts.disconnected(3);
        assert_eq!(contacts.deadline(Duration::ZERO), calm, "one connection is left");
        contacts.disconnected(3);
        assert!(contacts.deadline(Duration::ZERO) < calm);
        assert!(
            contacts.deadline(Duration::ZERO) >= contacts.state.lock().last_contact + LEASE,
            "the lease is always waited out"
        );
        contacts.record_leader(3, 7);
        assert!(contacts.deadline(Duration::ZERO) >= calm);
        assert!(contacts.has_leader_besides(9, Duration::ZERO) && !contacts.has_leader_besides(3, Duration::ZERO));
        contacts.record_leader(9, 6);
        assert_eq!(contacts.state.lock().leader, Some(3), "an old leader is none");
    }

    #[test]
    fn only_elections_that_begin_a_term_keep_doubling_the_delay() {
        let contacts = Contacts::new();
        let attempts = [7, 7, 7, 8, 9, 10].map(|term| {
            contacts.called(term, Duration::ZERO);
            contacts.state.lock().attempts
        });
        assert_eq!(attempts, [1, 1, 1, 2, 3, 3]);
    }
}
