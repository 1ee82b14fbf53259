//! Whether this member is part of a majority that has a leader.
//!
//! The engine's own idea of the leader does not tell: a leader that is cut off stays one, and a follower keeps its last leader until
//! an election succeeds. While the usual traffic shows a majority, nothing is sent. Otherwise the leader is probed for a read
//! position, which it can only return with a majority behind it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::elections::Contacts;
use crate::read::Rounds;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Longer than an election, so that a change of leader does not count as a loss.
const LOSS_TIMEOUT: Duration = Duration::from_secs(3);
/// Longer than it takes to detect a loss.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(8);
/// The candidate and a voter each write the vote, its confirmation and the first entry.
const ELECTION_WRITES: u32 = 6;

pub(crate) struct Majority {
    pub rounds: Rounds,
    pub contacts: Arc<Contacts>,
    pub leads: watch::Receiver<bool>,
    pub sole: Arc<AtomicBool>,
    /// When it was found to be lost.
    pub lost: Mutex<Option<Instant>>,
}

impl Majority {
    /// False once no majority has been seen for [`LOSS_TIMEOUT`].
    pub fn holds(&self) -> bool {
        self.lost_for().is_none()
    }

    /// Whether a committed entry can be expected to arrive and be applied here. A member that has stopped knows no leader.
    pub fn can_apply(&self) -> bool {
        let has_leader = self.rounds.leader.borrow().id.is_some();
        has_leader && self.holds() && !self.rounds.peers.disk.is_dead()
    }

    /// For how long [`Majority::holds`] has been false.
    pub fn lost_for(&self) -> Option<Duration> {
        let since = *self.lost.lock();
        since.filter(|_| !self.is_evident()).map(|since| since.elapsed())
    }

    /// Probes until a majority responds or counts as lost.
    pub async fn confirm(&self) -> bool {
        let probes = async {
            while self.holds() {
                if self.probe().await {
                    return true;
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
            false
        };
        let limit = CONFIRM_TIMEOUT + self.rounds.peers.slack_with_writes(ELECTION_WRITES);
        tokio::time::timeout(limit, probes).await.unwrap_or(false)
    }

    /// Keeps [`Majority::holds`] current. A sole voter has no timer.
    pub async fn run(self: Arc<Self>) {
        let mut leads = self.leads.clone();
        loop {
            // `leads` is signalled after every change of `sole`.
            while self.sole.load(Ordering::Acquire) {
                if leads.changed().await.is_err() {
                    return;
                }
            }
            let is_lost = tokio::select! {
                biased;
                () = self.seen() => false,
                () = self.overdue() => true,
            };
            if is_lost {
                tracing::warn!("no majority of the servers is reachable");
                *self.lost.lock() = Some(Instant::now());
                self.seen().await;
                *self.lost.lock() = None;
                tracing::info!("a majority of the servers is reachable");
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns when an election would be over. Slow disks count only while enough voters are in contact to hold one.
    async fn overdue(&self) {
        let peers = &self.rounds.peers;
        let begun = tokio::time::Instant::now();
        tokio::time::sleep(LOSS_TIMEOUT + peers.slack()).await;
        while self.reaches_voters() && begun.elapsed() < LOSS_TIMEOUT + peers.slack_with_writes(ELECTION_WRITES) {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn seen(&self) {
        while !self.is_evident() && !self.probe().await {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn probe(&self) -> bool {
        let leader = *self.rounds.leader.borrow();
        self.sole.load(Ordering::Acquire) || self.rounds.position(leader).await.is_ok()
    }

    /// A leader without a majority still sends heartbeats, so a follower also counts the voters that it reaches.
    fn is_evident(&self) -> bool {
        if *self.leads.borrow() {
            return true;
        }
        let peers = &self.rounds.peers;
        self.reaches_voters() && self.contacts.has_leader_besides(peers.identity.id, peers.slack())
    }

    fn reaches_voters(&self) -> bool {
        let peers = &self.rounds.peers;
        let own = peers.identity.id;
        let metrics = self.rounds.raft.server_metrics();
        let voters: Vec<u64> = metrics.borrow_watched().membership_config.voter_ids().collect();
        let reached = voters.iter().filter(|id| **id == own || peers.is_reachable(**id)).count();
        reached * 2 > voters.len()
    }
}
