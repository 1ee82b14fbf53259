//! Follows who leads, sends the leader's heartbeats, and gives up leadership when this member's disk is too slow.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use coracle_store::Store;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;

use crate::lease::{self, LEASE, OwnLease};
use crate::log::Log;
use crate::node::Engine;
use crate::peers::Peers;
use crate::pending::Pending;
use crate::server_watch::ServerWatch;
use crate::wal::LogId;

/// A leader checks its disk and its lease this often; one that is about to act as such, more often.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
const NEW_LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Between two heartbeats; the lease outlasts two of them and some delay.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(400);
/// For this long, a leader that gets no responses withholds its heartbeats, and then sends them again. It suffices for an election.
const WITHHOLDING: Duration = Duration::from_millis(2700);
/// It does the same when no part of its entries has reached a peer for this long, as when its link drops only large packets.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(10);
/// A leader whose write takes longer yields to peers whose disks are faster by [`FASTER_BY`].
const DISK_STALL_TIMEOUT: Duration = Duration::from_millis(1000);
/// Equal disks differ by less, also when one write needs two syncs.
const FASTER_BY: u32 = 4;
/// From the attempt to hand leadership over because of a stall until nothing is said as leader any more.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(300);

/// Who leads, as far as this member knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Leader {
    pub term: u64,
    pub id: Option<u64>,
}

/// What is reported about leadership.
pub(crate) struct Watches {
    /// This member leads, with a majority behind it, and has applied everything that was acknowledged before.
    pub leads: watch::Sender<bool>,
    pub leader: watch::Sender<Leader>,
    pub leader_id: watch::Sender<Option<u64>>,
    /// It has a vote by a membership that is committed.
    pub voter: watch::Sender<bool>,
    /// True while this member leads and is the only voter: then everything acknowledged anywhere is applied here.
    pub sole: Arc<AtomicBool>,
    /// Why the member has stopped for good.
    pub stopped: watch::Sender<Option<String>>,
}

/// Follows openraft's metrics; ends when it has ended, and says why.
pub(crate) struct Follower {
    pub raft: Engine,
    pub store: Store,
    pub peers: Arc<Peers>,
    pub pending: Arc<Pending>,
    pub log: Log,
    pub watches: Watches,
}

/// What one check of the metrics found.
pub(crate) struct Seen {
    leading: bool,
    alone: bool,
    with_others: bool,
    term: u64,
}

/// A value, and since when it has stayed the same.
struct LastChange<T>(Option<(T, Instant)>);

impl<T: PartialEq> LastChange<T> {
    /// For how long the value has been this one. None always counts as a change.
    fn age(&mut self, value: Option<T>) -> Duration {
        if self.0.as_ref().map(|(known, _)| known) != value.as_ref() {
            self.0 = value.map(|value| (value, Instant::now()));
        }
        self.0.as_ref().map_or(Duration::ZERO, |(_, since)| since.elapsed())
    }
}

impl Follower {
    pub async fn run(self) {
        let mut metrics = ServerWatch::new(&self.raft);
        let mut applied = self.pending.applied();
        let mut stalled_since = None;
        let mut beaten: Option<Instant> = None;
        let mut responses = LastChange(None);
        let mut replication = LastChange(None);
        let mut slack = Duration::ZERO;
        loop {
            let seen = self.observe();
            let age = (seen.leading && !seen.alone).then(|| {
                // The engine records when an acknowledged request was sent. What counts here is when the response arrived.
                let silent_for =
                    responses.age(Some((seen.term, self.raft.metrics().borrow_watched().last_quorum_acked)));
                let stuck_for = replication.age(self.replication().map(|progress| (seen.term, progress)));
                silent_for.max(stuck_for.saturating_sub(REPLICATION_TIMEOUT + self.peers.slack_with_writes(3)))
            });
            // Silent peers lose their measurements here, but keep their own.
            if age.is_some_and(|age| age < LEASE) {
                slack = self.peers.slack();
            }
            let withholds = age.is_some_and(|age| withholds_heartbeats(age, slack));
            self.peers.withholds_heartbeats.store(withholds, Ordering::Relaxed);
            let acts = seen.leading && (seen.alone || self.has_majority(seen.term));
            let busy = seen.leading && seen.with_others;
            if busy || self.peers.muted.load(Ordering::Relaxed) {
                self.watch_disk(&mut stalled_since, seen.leading).await;
            }
            if busy && !withholds && beaten.is_none_or(|at| at.elapsed() >= HEARTBEAT_INTERVAL) {
                beaten = Some(Instant::now());
                if self.raft.trigger().heartbeat().await.is_err() {
                    break;
                }
            }
            if self.watches.leads.send_replace(acts) != acts && acts {
                self.store.renew_leases();
            }
            let muted = self.peers.muted.load(Ordering::Relaxed);
            let pause = if busy && !acts && !muted { NEW_LEADER_CHECK_INTERVAL } else { CHECK_INTERVAL };
            tokio::select! {
                changed = metrics.changed() => if changed.is_err() { break },
                _ = applied.changed(), if busy && !acts => {}
                () = tokio::time::sleep(pause), if busy || muted => {}
            }
        }
        self.end();
    }

    pub fn observe(&self) -> Seen {
        let metrics = self.raft.server_metrics();
        let now = metrics.borrow_watched();
        let membership = now.membership_config.membership();
        let leading = now.state == ServerState::Leader;
        let alone = membership.voter_ids().all(|id| id == now.id);
        let with_others = membership.nodes().any(|(id, _)| *id != now.id);
        let term = now.vote.leader_id.term;
        let id = now.current_leader.filter(|id| *id != now.id || leading);
        let leader = Leader { term, id };
        self.watches.leader.send_if_modified(|known| std::mem::replace(known, leader) != leader);
        if self.watches.leader_id.send_if_modified(|known| std::mem::replace(known, id) != id) && id.is_some() {
            crate::metrics::LEADER_CHANGES.fetch_add(1, Ordering::Relaxed);
        }
        // Not before the change that gave the vote is through: until then the others may not do without it.
        let settled = now.committed_membership_config.membership();
        let voter = settled.get_joint_config().len() == 1 && settled.voter_ids().any(|id| id == now.id);
        self.watches.voter.send_if_modified(|known| std::mem::replace(known, voter) != voter);
        self.peers.update(membership, now.membership_config.log_id().map_or(0, |id| id.index));
        self.watches.sole.store(leading && alone, Ordering::Release);
        Seen { leading, alone, with_others, term }
    }

    /// The commit index and the peers' progress, while an entry waits to be committed.
    fn replication(&self) -> Option<(Option<LogId>, u64)> {
        let committed = self.log.wal().committed();
        if committed == self.log.wal().last() {
            return None;
        }
        Some((committed, self.peers.progress()?))
    }

    /// As the leader of `term`: whether a majority was in contact lately and the state is up to date.
    fn has_majority(&self, term: u64) -> bool {
        let applied = *self.pending.applied().borrow();
        lease::own(&self.raft, &self.peers) == OwnLease::Valid
            && applied.is_some_and(|id| id.term == term)
            && !self.peers.muted.load(Ordering::Relaxed)
    }

    /// The peers that have synced what this leader's disk has been writing for `stall`, and whose writes take much less time.
    /// They are returned only if they are a majority, because any other leader would have to wait for a slow disk too.
    fn faster_majority(&self, stall: Duration) -> Option<Vec<u64>> {
        let now = self.raft.metrics().borrow_watched().clone();
        let wal = self.log.wal();
        let (first, end) = wal.bounds();
        let is_ahead = |index: u64| index + 1 >= end || (index >= first && !wal.is_placed(index));
        let ahead = now.replication?.into_iter().filter(|(_, matched)| matched.is_some_and(|id| is_ahead(id.index)));
        let is_faster = |id: &u64| self.peers.latency(*id).is_some_and(|latency| FASTER_BY * latency.disk < stall);
        let faster: Vec<u64> = ahead.map(|(id, _)| id).filter(|id| *id != now.id).filter(is_faster).collect();
        let mut voter_sets = now.membership_config.membership().get_joint_config().iter();
        let is_majority = voter_sets.all(|set| 2 * faster.iter().filter(|id| set.contains(id)).count() > set.len());
        is_majority.then_some(faster)
    }

    /// A leader whose disk is dead or much slower than its peers' hands over, and then falls silent in case that has failed.
    async fn watch_disk(&self, stalled_since: &mut Option<Instant>, leading: bool) {
        let stall = self.peers.disk.stalled();
        match (stall > DISK_STALL_TIMEOUT, *stalled_since) {
            (true, None) if leading => {
                let faster = self.faster_majority(stall);
                if faster.is_none() && !self.peers.disk.is_dead() {
                    return;
                }
                tracing::warn!("the log disk is unresponsive; giving up leadership");
                *stalled_since = Some(Instant::now());
                let is_eligible = |id: u64| faster.as_ref().is_none_or(|faster| faster.contains(&id));
                if let Some(to) = successor(&self.raft, &self.peers, &is_eligible) {
                    // An error means that the engine has stopped, which shows by itself.
                    let _ = self.raft.trigger().transfer_leader(to).await;
                }
            }
            (true, Some(since)) if since.elapsed() > HANDOVER_TIMEOUT => {
                self.peers.muted.store(true, Ordering::Relaxed)
            }
            (true, _) => {}
            (false, Some(since)) => {
                let seconds = since.elapsed().as_secs_f64();
                tracing::warn!(seconds, "the log disk is responsive again");
                *stalled_since = None;
                self.peers.muted.store(false, Ordering::Relaxed);
            }
            (false, None) => {}
        }
    }

    fn end(&self) {
        self.watches.sole.store(false, Ordering::Release);
        self.watches.leads.send_replace(false);
        self.watches.leader.send_modify(|leader| leader.id = None);
        self.watches.leader_id.send_replace(None);
        let reason = self.raft.metrics().borrow_watched().running_state.as_ref().err().map(ToString::to_string);
        let reason = reason.unwrap_or_else(|| "the consensus engine stopped".to_owned());
        // Whoever runs the member learns it from `stopped`; after a shutdown nobody needs to.
        tracing::debug!(reason, "this member has stopped");
        self.watches.stopped.send_replace(Some(reason));
    }
}

/// A leader whose heartbeats arrive while no response returns must not prevent elections for ever. `age` is the time since a
/// majority has responded. A pause on a network that is merely slow would stall all writes, so the slack counts twice.
fn withholds_heartbeats(age: Duration, slack: Duration) -> bool {
    let overdue = age.checked_sub(LEASE + 2 * slack);
    overdue.is_some_and(|overdue| (overdue.as_millis() / (WITHHOLDING + slack).as_millis()).is_multiple_of(2))
}

/// Which members may take over, by id.
pub(crate) type Eligibility<'a> = dyn Fn(u64) -> bool + Sync + 'a;

/// The voter that could take over from this leader with the least delay.
pub(crate) fn successor(raft: &Engine, peers: &Peers, is_eligible: &Eligibility<'_>) -> Option<u64> {
    let metrics = raft.metrics();
    let now = metrics.borrow_watched();
    let replication = now.replication.as_ref()?;
    let voters =
        now.membership_config.voter_ids().filter(|id| *id != now.id && peers.is_reachable(*id) && is_eligible(*id));
    voters.max_by_key(|id| replication.get(id).copied().flatten())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_without_responses_pauses_its_heartbeats_in_turns() {
        let at = |slack| {
            [1, 2, 4, 7, 8].map(|age| withholds_heartbeats(Duration::from_secs(age), Duration::from_secs(slack)))
        };
        assert_eq!([at(0), at(3)], [[false, true, false, true, true], [false, false, false, false, true]]);
    }
}
