//! Follows who leads, sends the leader's heartbeats, and gives up leadership when this member's disk is too slow.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use coracle_store::Store;
use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, ServerState};
use tokio::sync::watch;

use crate::log::Log;
use crate::node::Engine;
use crate::peers::Peers;
use crate::pending::Pending;

/// For this time after its last contact with a leader, a member votes for no other; and a leader that reached no majority for this
/// time doesn't act as one. On a slow network, members wait for [`Peers::slack`] longer before they act on its end.
pub(crate) const LEASE: Duration = Duration::from_millis(1100);
/// A leader checks its disk and its lease this often; one that is about to act as such, more often.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
const NEW_LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Between two heartbeats; the lease outlasts two of them and some delay.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(400);
/// For this long, a leader that gets no responses withholds its heartbeats, and then sends them again. It suffices for an election.
const WITHHOLDING: Duration = Duration::from_millis(2700);
/// A disk that takes longer for one write stalls.
const DISK_STALL_TIMEOUT: Duration = Duration::from_millis(1000);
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

impl Follower {
    pub async fn run(self) {
        let mut metrics = self.raft.server_metrics();
        let mut applied = self.pending.applied();
        let mut stalled_since = None;
        let mut beaten: Option<Instant> = None;
        let (mut elected, mut slack) = (None, Duration::ZERO);
        loop {
            let seen = self.observe();
            elected = elected.filter(|(term, _)| *term == seen.term);
            let age = (seen.leading && !seen.alone).then(|| {
                let (_, since) = elected.get_or_insert((seen.term, Instant::now()));
                self.acknowledged().unwrap_or_else(|| since.elapsed())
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
        // A sole leader has nobody to send heartbeats to, and nobody who could take its place.
        self.raft.runtime_config().tick(!(leading && alone && !with_others));
        Seen { leading, alone, with_others, term }
    }

    /// The time since a majority was last in contact with this leader.
    fn acknowledged(&self) -> Option<Duration> {
        self.raft.metrics().borrow_watched().last_quorum_acked.as_ref().map(|at| at.elapsed())
    }

    /// As the leader of `term`: whether a majority was in contact lately and the state is up to date.
    fn has_majority(&self, term: u64) -> bool {
        let applied = *self.pending.applied().borrow();
        self.acknowledged().is_some_and(|age| age < LEASE + self.peers.slack())
            && applied.is_some_and(|id| id.term == term)
            && !self.peers.muted.load(Ordering::Relaxed)
    }

    /// A leader whose disk doesn't answer hands over, and then falls silent: heartbeats must not hide a dead disk.
    async fn watch_disk(&self, stalled_since: &mut Option<Instant>, leading: bool) {
        let stalled = self.log.wal().stalled() > DISK_STALL_TIMEOUT;
        match (stalled, *stalled_since) {
            (true, None) if leading => {
                tracing::warn!("the log disk is unresponsive; giving up leadership");
                *stalled_since = Some(Instant::now());
                if let Some(to) = successor(&self.raft, &self.peers, &|_| true) {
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
