//! What a member does unasked: compaction and, as leader, the end of leases (both through the log), snapshots when the log
//! has grown (each for itself). An idle cluster proposes nothing.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_store::{Command, Compare, Op, Response, Store, Txn};
use openraft::async_runtime::WatchReceiver;
use tokio::sync::{Notify, watch};

use crate::log::Log;
use crate::machine::Snapshots;
use crate::node::Engine;
use crate::propose::{ProposeError, Proposer};

/// With leases about, their deadlines are checked this often at least.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Passes over the keys of an expired lease. A group is left to the next pass if one of its keys has changed its lease.
const OVERFLOW_PASSES: usize = 8;
/// Parts of the time between two compactions after which the newest revision is noted.
const NOTES: u32 = 10;

/// Every `interval`, forgets the history before the revision that was the newest one interval ago. Only a member that has
/// run for that long knows this revision, and the leader may not have. So every member proposes, unless it has seen a
/// compaction within the interval that left less than two intervals of history.
pub(crate) async fn compact(store: Store, proposer: Proposer, interval: Duration) {
    let mut schedule = CompactionSchedule::new(store.revision(), store.compacted_revision());
    loop {
        tokio::time::sleep(interval / NOTES).await;
        let Some(revision) = schedule.tick(store.revision(), store.compacted_revision()) else { continue };
        match proposer.propose(&Command::Compact { revision }).await {
            // Another member was first, or the cluster has no leader, which is reported elsewhere.
            Ok(Response::Refused(_)) | Err(ProposeError::NotLeader { .. }) => {}
            Ok(_) => tracing::debug!(revision, "compacted"),
            Err(error) => tracing::warn!(%error, "compaction failed; the next one will cover it"),
        }
    }
}

struct CompactionSchedule {
    /// The revision at each tick of the last two intervals, newest first.
    notes: VecDeque<u64>,
    compacted: u64,
    /// Since `compacted` changed.
    ticks: u32,
}

impl CompactionSchedule {
    fn new(revision: u64, compacted: u64) -> Self {
        Self { notes: VecDeque::from([revision]), compacted, ticks: 0 }
    }

    /// Returns the revision to compact at, if a compaction is due.
    fn tick(&mut self, revision: u64, compacted: u64) -> Option<u64> {
        const KEPT: usize = 2 * NOTES as usize;
        self.ticks = if compacted == self.compacted { self.ticks + 1 } else { 1 };
        self.compacted = compacted;
        self.notes.push_front(revision);
        self.notes.truncate(KEPT);
        let due = *self.notes.get(NOTES as usize)?;
        // A member that was cut off compacts at a stale revision, which must not postpone the rest.
        let is_overdue = self.notes.get(KEPT - 1).is_some_and(|oldest| *oldest > compacted);
        ((self.ticks >= NOTES || is_overdue) && due > compacted).then_some(due)
    }
}

/// Ends leases whose time is up, with the keys bound to them.
pub(crate) async fn expire_leases(
    store: Store,
    proposer: Proposer,
    mut leader: watch::Receiver<bool>,
    granted: Arc<Notify>,
) {
    loop {
        if leader.wait_for(|leads| *leads).await.is_err() {
            return;
        }
        let now = Instant::now();
        for id in store.expired_leases(now) {
            if let Err(error) = revoke(&store, &proposer, id).await {
                tracing::warn!(%error, lease = id, "failed to expire a lease; retrying");
                tokio::time::sleep(LEASE_CHECK_INTERVAL).await;
                break;
            }
        }
        match store.next_lease_deadline() {
            None => granted.notified().await,
            Some(deadline) => {
                let wait = deadline.saturating_duration_since(now).min(LEASE_CHECK_INTERVAL);
                tokio::time::sleep(wait.max(Duration::from_millis(10))).await;
            }
        }
    }
}

/// Ends a lease in steps whose values fit into memory. The next leader continues an interrupted one.
async fn revoke(store: &Store, proposer: &Proposer, id: u64) -> Result<(), ProposeError> {
    for _ in 0..OVERFLOW_PASSES {
        let store = store.clone();
        // The revocation also removes the keys that could not be read here.
        let Ok(Ok(groups)) = coracle_tasks::spawn_blocking(move || store.lease_overflow(id)).await else { break };
        if groups.is_empty() {
            break;
        }
        for keys in groups {
            let compare = keys.iter().map(|key| Compare::Lease { key: key.clone(), equals: id }).collect();
            let then = keys.into_iter().map(|key| Op::Delete { key }).collect();
            proposer.propose(&Command::Txn(Txn { compare, then, or_else: Vec::new() })).await?;
        }
    }
    proposer.propose(&Command::LeaseRevoke { id }).await.map(drop)
}

/// Writes a snapshot whenever the log has grown enough, and then purges the log behind it; with peers, all but the last
/// `kept` bytes of it.
pub(crate) async fn snapshots(raft: Engine, log: Log, snapshots: Arc<Snapshots>, kept: u64) {
    let growth = snapshots.growth.clone();
    loop {
        tokio::select! {
            // Also one that was asked for, or came from the leader.
            () = growth.taken.notified() => {}
            () = tokio::time::sleep(coracle_store::idle::INTERVAL) => {
                log.trim_cache();
                continue;
            }
            () = growth.due.notified(), if !growth.is_due() => continue,
            () = std::future::ready(()), if growth.is_due() => {
                if raft.trigger().snapshot().await.is_err() {
                    return; // the engine has stopped
                }
                growth.taken.notified().await;
            }
        }
        let Some(covered) = snapshots.covered() else { continue };
        let alone = raft.server_metrics().borrow_watched().membership_config.membership().nodes().count() <= 1;
        let upto = if alone { Some(covered) } else { log.wal().purgeable(covered, kept) };
        if let Some(upto) = upto
            && raft.trigger().purge_log(upto).await.is_err()
        {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_compaction_in_each_interval_also_after_a_stale_one() {
        let (mut schedule, mut compacted, mut proposed) = (CompactionSchedule::new(100, 0), 0, Vec::new());
        for revision in 101..=140 {
            if revision == 129 {
                compacted += 1;
            }
            if let Some(due) = schedule.tick(revision, compacted) {
                compacted = due;
                proposed.push((revision, due));
            }
        }
        assert_eq!(proposed, [(110, 100), (120, 110), (131, 121)]);
    }
}
