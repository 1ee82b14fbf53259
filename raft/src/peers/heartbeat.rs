//! A follower's response to a heartbeat, which must not wait for a slow disk.
//!
//! The engine responds to nothing while it waits for the log to be truncated or purged. A heartbeat only asks whether the member
//! still has the leader's vote, and an entry that it has already acknowledged. The log can confirm both. It has a newer vote before
//! the engine sends or grants that vote, so a read that this response confirms began before this member helped to elect another leader.

use std::time::Duration;

use futures::StreamExt;
use openraft::raft::{AppendEntriesRequest, AppendResult};

use crate::entry::{RaftLogId, RaftVote, TypeConfig, from_raft_id, from_raft_vote};
use crate::log::WeakLog;
use crate::node::Engine;
use crate::wal::Wal;

pub(super) const PATH: &str = "/raft/append?heartbeat";
/// The engine has this long to respond before the log is consulted, and again after each time.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Returns None if the engine has stopped or the disk is dead.
pub(super) async fn respond(
    raft: Engine,
    log: WeakLog,
    request: AppendEntriesRequest<TypeConfig>,
) -> Option<AppendResult<TypeConfig>> {
    let AppendEntriesRequest { vote, prev_log_id, .. } = request;
    let is_heartbeat = request.entries.is_empty();
    // The engine receives the request in any case, because it carries the commit index.
    let mut responses = std::pin::pin!(raft.stream_append(futures::stream::iter([request])));
    loop {
        if let Ok(response) = tokio::time::timeout(CHECK_INTERVAL, responses.next()).await {
            // The engine would confirm old entries, but a member that cannot write must not count towards a majority.
            let is_dead = log.upgrade()?.wal().times().is_dead();
            return response?.ok().filter(|result| result.is_err() || !is_dead);
        }
        if is_heartbeat && confirms(log.upgrade()?.wal(), &vote, prev_log_id) {
            return Some(Ok(prev_log_id));
        }
    }
}

fn confirms(wal: &Wal, vote: &RaftVote, matching: Option<RaftLogId>) -> bool {
    let has_entry = |id: RaftLogId| wal.has_synced(from_raft_id(id)) || wal.purged() == Some(from_raft_id(id));
    // The leader records the term as synced here. In this order, the two checks of the vote prove that it is.
    matching.is_none_or(has_entry)
        && wal.vote() == Some(from_raft_vote(vote))
        && !wal.times().is_writing_vote()
        && !wal.times().is_dead()
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;
    use openraft::storage::{IOFlushed, RaftLogStorage};

    use super::*;
    use crate::entry::{Entry, to_raft_id, to_raft_vote};
    use crate::log::Log;
    use crate::wal::{LogId, Vote, WalOptions};

    #[tokio::test]
    async fn the_log_confirms_only_its_synced_vote_and_entries() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = Log::new(Wal::open(dir.path(), WalOptions::new(1 << 20)).unwrap(), Default::default(), None);
        let vote = |term, committed| to_raft_vote(Vote { term, member: 1, committed });
        let id = |term, index| to_raft_id(LogId { term, index });
        log.append([Entry { log_id: id(2, 0), payload: EntryPayload::Blank }], IOFlushed::noop()).await.unwrap();
        log.save_vote(&vote(2, true)).await.unwrap();
        let entries = [None, Some(id(2, 0)), Some(id(1, 0)), Some(id(2, 1))];
        assert_eq!(entries.map(|entry| confirms(log.wal(), &vote(2, true), entry)), [true, true, false, false]);

        log.wal().times().begin_vote();
        assert!(!confirms(log.wal(), &vote(2, true), None), "a vote is being written");
        log.save_vote(&vote(3, false)).await.unwrap();
        assert!(!confirms(log.wal(), &vote(2, true), None), "the leader may be deposed");
    }
}
