//! The leader's lease, which keeps a member that has lost contact from deposing a healthy leader.
//!
//! openraft has a lease too, but its length is fixed and also bounds each vote and heartbeat, so a slow disk or link would stop
//! the cluster. The engine therefore gets [`ENGINE_TIMEOUT`], and this module applies a lease that follows the network.
//! Safety rests on neither: the engine still checks the term and the log of every vote, and a majority confirms every read.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::{Fatal, RaftError};
use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};
use openraft::{Instant as _, ServerState};

use crate::elections::Contacts;
use crate::entry::{RaftVote, TypeConfig, from_raft_vote};
use crate::node::Engine;
use crate::peers::Peers;
use crate::wal::MAX_WRITE_TIME;

/// For this time after its last contact with a leader, a member votes for no other; and a leader that reached no majority for this
/// time doesn't act as one. On a slow network, members wait for [`Peers::slack`] longer before they act on its end.
pub(crate) const LEASE: Duration = Duration::from_millis(1100);
/// A member waits this long for the response to a vote or a heartbeat. A broken connection ends the wait earlier.
pub(crate) const ENGINE_TIMEOUT: Duration = MAX_WRITE_TIME;

/// This member's lease as the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OwnLease {
    NotLeader,
    Valid,
    /// No majority has responded lately, so a new entry would have an unknown outcome.
    Expired,
}

pub(crate) fn own(raft: &Engine, peers: &Peers) -> OwnLease {
    let age = {
        let metrics = raft.metrics();
        let now = metrics.borrow_watched();
        if now.state != ServerState::Leader {
            return OwnLease::NotLeader;
        }
        if now.membership_config.membership().get_joint_config().iter().flatten().all(|id| *id == now.id) {
            return OwnLease::Valid;
        }
        now.last_quorum_acked.as_ref().map(|at| at.elapsed())
    };
    match age {
        // The first comparison spares each write a lock.
        Some(age) if age < LEASE || age < LEASE + peers.slack() => OwnLease::Valid,
        _ => OwnLease::Expired,
    }
}

/// Starts an election with a pre-vote. The caller has seen the lease of `vote` expire.
pub(crate) async fn campaign(raft: &Engine, vote: RaftVote, own: u64) -> Result<(), Fatal<TypeConfig>> {
    // A transfer to any other member has one local effect, which is to end the engine's lease. It is never refused.
    let _ = raft.handle_transfer_leader(TransferLeaderRequest::new(vote, own.wrapping_add(1), None)).await?;
    raft.trigger().elect(true).await
}

/// Responds to candidates.
pub(crate) struct Voter<'a> {
    pub raft: &'a Engine,
    pub peers: &'a Peers,
    pub contacts: &'a Contacts,
}

impl Voter<'_> {
    /// A pre-vote changes nothing, so it need not wait for an engine that is writing.
    pub fn pre_vote(&self, request: &VoteRequest<TypeConfig>) -> VoteResponse<TypeConfig> {
        let refusal = refusal(self.raft);
        // A stopped engine cannot vote. Its pre-vote would let a member with a short log disrupt the one that can win.
        let has_stopped = self.raft.metrics().borrow_watched().running_state.is_err();
        if has_stopped || self.has_leader(&refusal.vote) || self.peers.disk.is_election_pending() {
            return refusal;
        }
        let is_granted = request.last_log_id >= refusal.last_log_id && request.vote >= refusal.vote;
        VoteResponse::new(refusal.vote, refusal.last_log_id, is_granted)
    }

    pub async fn vote(
        &self,
        mut request: VoteRequest<TypeConfig>,
        is_transfer: bool,
    ) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
        let refusal = refusal(self.raft);
        if !is_transfer && self.has_leader(&refusal.vote) {
            return Ok(refusal);
        }
        // The engine disregards its own lease if the request names its current vote. The metrics lag while a vote is written.
        request.leadership_transfer_from = Some(self.raft.with_raft_state(|state| *state.vote_ref()).await?);
        self.raft.vote(request).await
    }

    fn has_leader(&self, vote: &RaftVote) -> bool {
        let vote = from_raft_vote(vote);
        let round_trip = self.peers.latency(vote.member).unwrap_or_default().round_trip;
        self.contacts.has_lease(vote.member, vote.term, round_trip) || own(self.raft, self.peers) == OwnLease::Valid
    }
}

/// This member's vote and the end of its log, in a response that grants nothing.
pub(crate) fn refusal(raft: &Engine) -> VoteResponse<TypeConfig> {
    let vote = raft.server_metrics().borrow_watched().vote;
    let last_log = raft.data_metrics().borrow_watched().last_log;
    VoteResponse::new(vote, last_log, false)
}
