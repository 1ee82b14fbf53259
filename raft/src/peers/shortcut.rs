//! Finds the end of a follower's log after an election in few round trips.
//!
//! The engine first sends the entry that begins its term. If the follower lacks the one before it, the engine bisects the whole log,
//! because our responses carry no conflict hint. That takes a dozen round trips and on a slow link stalls all writes for seconds. So
//! the first probes of that search are replaced by empty requests at the committed entry and ever further before it. The follower
//! checks their position like any other, so a wrong guess costs only a round trip.
//!
//! A match may lie beyond the replaced probe. The pinned version of openraft records it like any other, but has a debug assertion
//! against it (`Inflight::ack`), which `Cargo.toml` turns off. Check both before you raise that version.

use openraft::raft::AppendEntriesRequest;

use crate::entry::{TypeConfig, to_raft_id};
use crate::log::WeakLog;

/// Of the guesses from the committed entry.
const DISTANCES: [u64; 4] = [0, 16, 256, 4096];

/// For one follower in one term.
pub(super) struct Shortcut {
    log: WeakLog,
    guesses: usize,
}

impl Shortcut {
    pub fn new(log: WeakLog) -> Shortcut {
        Shortcut { log, guesses: 0 }
    }

    /// What to send instead of a request, if anything. A guess lies beyond the request's own position, so a match is progress.
    pub fn replace(&self, request: &AppendEntriesRequest<TypeConfig>) -> Option<AppendEntriesRequest<TypeConfig>> {
        let distance = DISTANCES.get(self.guesses).filter(|_| has_earlier_entries(request))?;
        let log = self.log.upgrade()?;
        let guess = log.wal().id(log.wal().committed()?.index.checked_sub(*distance)?)?;
        request.prev_log_id.is_none_or(|previous| previous.index < guess.index).then(|| AppendEntriesRequest {
            vote: request.vote,
            prev_log_id: Some(to_raft_id(guess)),
            entries: Vec::new(),
            leader_commit: request.leader_commit,
        })
    }

    /// The follower has received a guess, or entries of an earlier term, which ends the guessing.
    pub fn sent(&mut self, was_guess: bool) {
        self.guesses = if was_guess { self.guesses + 1 } else { DISTANCES.len() };
    }
}

/// Whether the request begins with an entry from before the leader's term.
pub(super) fn has_earlier_entries(request: &AppendEntriesRequest<TypeConfig>) -> bool {
    request.entries.first().is_some_and(|entry| entry.log_id.leader_id.term < request.vote.leader_id.term)
}
