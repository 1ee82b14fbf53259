//! An election without waiting for the lease, when the leader's process is gone.
//!
//! A follower suspects the leader when all of the leader's connections are closed and a new one is refused. A firewall or a proxy
//! looks the same, so the follower first polls the other voters. It campaigns only if a majority shares the suspicion, no voter that
//! responds contradicts it, and none of them ranks higher by log and id; the ranking keeps survivors from splitting the vote. A poll
//! changes no state, so a false alarm leaves every lease intact. In every other case the ordinary election follows.
//!
//! The campaign is that of a leadership transfer, for which voters disregard the lease. This is safe even if the leader lives: the
//! lease only prevents needless elections, and reads never rely on it ([`crate::read`]).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::ordering::Gather;
use futures::future::join_all;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{TransferLeaderRequest, VoteResponse};

use crate::elections::Contacts;
use crate::entry::{RaftVote, TypeConfig, from_raft_vote};
use crate::node::Engine;
use crate::peers::{Peers, wire};

/// The request for a member's [`Report`].
pub(crate) const POLL_PATH: &str = "/raft/suspicion";
/// Bounds the delay that an unreachable voter causes.
const POLL_TIMEOUT: Duration = Duration::from_millis(200);
/// A dying process closes its sockets one by one, and followers notice at different times.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A member's vote, whether it suspects the leader of that vote (`vote_granted`), and the end of its log.
pub(crate) type Report = VoteResponse<TypeConfig>;

/// This member's report.
pub(crate) fn report(raft: &Engine, contacts: &Contacts) -> Report {
    let mut report = crate::lease::refusal(raft);
    report.vote_granted = contacts.suspects(from_raft_vote(&report.vote).member);
    report
}

/// The task that reacts to closed connections.
pub(crate) struct Failover {
    pub raft: Engine,
    pub peers: Arc<Peers>,
    pub contacts: Arc<Contacts>,
}

impl Failover {
    pub async fn run(self) {
        loop {
            self.contacts.closed().await;
            let vote = self.raft.server_metrics().borrow_watched().vote;
            // From then on the ordinary election runs, and a second campaign would only compete with it.
            let deadline = tokio::time::Instant::from_std(self.contacts.deadline(self.peers.slack()));
            if tokio::time::timeout_at(deadline, self.should_campaign(vote)).await != Ok(true) {
                continue;
            }
            tracing::info!("the leader refuses connections from a majority; starting an election");
            self.contacts.called(vote.leader_id.term, self.peers.slack());
            // The engine ignores the request if its vote has changed meanwhile.
            let request = TransferLeaderRequest::new(vote, self.peers.identity.id, None);
            if self.raft.handle_transfer_leader(request).await.is_err() {
                return;
            }
        }
    }

    /// Returns false as soon as the leader of `vote` is reachable or replaced.
    async fn should_campaign(&self, vote: RaftVote) -> bool {
        let (own, leader) = (self.peers.identity.id, from_raft_vote(&vote).member);
        loop {
            let now = self.raft.server_metrics().borrow_watched().clone();
            let follows = now.vote == vote && now.current_leader == Some(leader) && leader != own;
            if !follows || self.contacts.is_connected(leader) {
                return false;
            }
            if !self.contacts.suspects(leader) {
                match self.peers.dial(leader).await {
                    Ok(_) => return false,
                    Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => self.contacts.refused(leader),
                    Err(error) => tracing::debug!(leader, %error, "failed to probe the leader"),
                }
            }
            if self.contacts.suspects(leader) {
                let membership = now.membership_config.membership();
                let mut reports =
                    self.poll(membership.voter_ids().filter(|id| *id != own && *id != leader).collect()).await;
                reports.insert(own, report(&self.raft, &self.contacts));
                if successor(vote, membership.get_joint_config(), &reports) == Some(own) {
                    return true;
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// The reports of the voters that respond in time.
    async fn poll(&self, voters: Vec<u64>) -> BTreeMap<u64, Report> {
        let requests = voters.into_iter().map(|id| async move {
            let response = tokio::time::timeout(POLL_TIMEOUT, self.peers.call(id, POLL_PATH, Bytes::new())).await;
            Some((id, wire::decode_vote_response(response.ok()?.ok()?).ok()?))
        });
        join_all(requests).await.into_iter().flatten().gather()
    }
}

/// The voter that should replace the leader of `vote`, if the reports justify an election. During a change of membership there are
/// two sets of voters, and each needs a majority.
fn successor(vote: RaftVote, voter_sets: &[BTreeSet<u64>], reports: &BTreeMap<u64, Report>) -> Option<u64> {
    let is_unanimous = reports.values().all(|report| report.vote == vote && report.vote_granted);
    let has_majority = |set: &BTreeSet<u64>| 2 * set.iter().filter(|id| reports.contains_key(id)).count() > set.len();
    if !is_unanimous || !voter_sets.iter().all(has_majority) {
        return None;
    }
    let voters = reports.iter().filter(|(id, _)| voter_sets.iter().any(|set| set.contains(id)));
    voters.max_by_key(|(id, report)| (report.last_log_id, **id)).map(|(id, _)| *id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::{to_raft_id, to_raft_vote};
    use crate::wal::{LogId, Vote};

    /// Member 1 led term 7. A report is member, term, suspicion and last index.
    fn chosen(voter_sets: &[&[u64]], reports: &[(u64, u64, bool, u64)]) -> Option<u64> {
        let vote = |term| to_raft_vote(Vote { term, member: 1, committed: true });
        let sets: Vec<BTreeSet<u64>> = voter_sets.iter().map(|set| set.iter().copied().collect()).collect();
        let reports = reports.iter().map(|&(id, term, suspects, index)| {
            (id, Report::new(vote(term), Some(to_raft_id(LogId { term: 7, index })), suspects))
        });
        successor(vote(7), &sets, &reports.collect())
    }

    #[test]
    fn the_longest_log_campaigns_and_the_id_breaks_a_tie() {
        assert_eq!(chosen(&[&[1, 2, 3]], &[(2, 7, true, 11), (3, 7, true, 10)]), Some(2));
        assert_eq!(chosen(&[&[1, 2, 3]], &[(2, 7, true, 10), (3, 7, true, 10)]), Some(3));
        assert_eq!(
            chosen(&[&[1, 2, 3]], &[(2, 7, true, 10), (3, 7, true, 10), (9, 7, true, 12)]),
            Some(3),
            "a learner"
        );
    }

    #[test]
    fn one_voter_that_disagrees_prevents_the_election() {
        let five: &[&[u64]] = &[&[1, 2, 3, 4, 5]];
        let with = |last| chosen(five, &[(2, 7, true, 1), (3, 7, true, 1), (4, 7, true, 1), last]);
        assert_eq!(with((5, 7, true, 1)), Some(5));
        assert_eq!(with((5, 7, false, 1)), None, "it reaches the leader");
        assert_eq!(with((5, 8, true, 1)), None, "it is in another term");
    }

    #[test]
    fn every_set_of_voters_needs_a_majority() {
        let two = [(2, 7, true, 1), (3, 7, true, 1)];
        assert_eq!(chosen(&[&[1, 2, 3]], &two[..1]), None);
        assert_eq!(chosen(&[&[1, 2, 3, 4]], &two), None);
        assert_eq!(chosen(&[&[1, 2, 3], &[1, 2, 4]], &two), None);
    }
}
