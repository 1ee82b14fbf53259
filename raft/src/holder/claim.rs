//! How a process becomes the holder of its member.
//!
//! It first polls the other members, which changes nothing, so a claim that cannot succeed leaves the previous holder alone. A
//! second request has them record the new tenure. Members that are waiting themselves respond too, so all may move at once.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use coracle_apimachinery::ordering::Gather;
use futures::future::join_all;
use serde::{Deserialize, Serialize};

use super::gate::Summary;
use super::ledger::{Machine, Record, Tenure};
use super::{Holder, HolderState, Refusal, Takeover};
use crate::Peer;
use crate::node::Engine;
use crate::peers::link::{self, CallError};
use crate::peers::{Peers, SUPERSEDED};

/// The only request that needs no handshake.
pub(crate) const PATH: &str = "/holder/claim";
/// Bounds the delay that a member causes that accepts connections but hangs.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// Includes three syncs. Only members that have just responded are awaited for so long.
const RECORD_TIMEOUT: Duration = Duration::from_secs(30);
/// Further polls, of the addresses that responses name.
const MAX_REFERRALS: usize = 2;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Request {
    pub cluster: u64,
    process: u64,
    pub holder: Holder,
    /// The tenure to record; None in a poll.
    tenure: Option<Tenure>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Response {
    holder: Holder,
    summary: Summary,
    /// The previous holder was in contact within the last seconds.
    in_use: bool,
    roster: Roster,
}

/// A membership, with the latest known addresses.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Roster {
    index: u64,
    voter_sets: Vec<BTreeSet<u64>>,
    members: Vec<Peer>,
}

impl Roster {
    fn of(peers: &Peers) -> Roster {
        let (stored, mut addresses) = (peers.holders.membership(), peers.addresses());
        let members = stored.nodes().map(|(id, contact)| Peer {
            address: addresses.remove(id).unwrap_or_else(|| contact.address.clone()),
            ..Peer::new(*id, contact)
        });
        Roster {
            index: stored.log_id().map_or(0, |id| id.index),
            voter_sets: stored.membership().get_joint_config().clone(),
            members: members.collect(),
        }
    }

    fn other_voters(&self, own: u64) -> impl Iterator<Item = &Peer> {
        self.members.iter().filter(move |it| it.id != own && self.voter_sets.iter().any(|set| set.contains(&it.id)))
    }
}

/// The witness's side.
pub(crate) async fn respond(raft: &Engine, peers: &Peers, id: u64, mut request: Request) -> io::Result<Response> {
    let (holders, in_use) = (&peers.holders, peers.is_reachable(id));
    if let Some(tenure) = request.tenure {
        holders.merge(id, &BTreeMap::from([(id, Record { tenure, ..Record::default() })]));
        // Messages that passed before the fence must be part of the floor.
        raft.with_raft_state(|_| ()).await.map_err(io::Error::other)?;
        holders.save().await?;
    }
    let summary = holders.summary();
    if request.tenure.is_some() {
        // No candidate could reach a floor whose last entry a crash has erased.
        holders.flush_log().await?;
    }
    if request.process != holders.process {
        if !is_copy(&request.holder) && holders.membership().membership().get_node(&id).is_some() {
            peers.suggest(id, &request.holder.peer.address);
        }
        request.holder.peer.id = id;
        holders.note_inactive(request.holder);
    }
    Ok(Response { holder: holders.describe(peers.own()), summary, in_use, roster: Roster::of(peers) })
}

/// An old image on the member's own machine is still its only holder.
fn is_copy(holder: &Holder) -> bool {
    match &holder.state {
        HolderState::Refused(Refusal::Outdated) => holder.new_hardware,
        state => matches!(state, HolderState::Refused(_)),
    }
}

/// The responses to one kind of request.
struct Round {
    own: Holder,
    /// The newest one.
    roster: Roster,
    responses: Vec<(Peer, Response)>,
    /// The address of a running holder of this member.
    original: Option<String>,
    superseded: bool,
}

impl Round {
    fn new(peers: &Peers, roster: Roster) -> Round {
        let own = peers.holders.describe(peers.own());
        Round { own, roster, responses: Vec::new(), original: None, superseded: false }
    }

    async fn poll(peers: &Peers) -> Round {
        let mut round = Round::new(peers, Roster::of(peers));
        let own = round.own.peer.clone();
        let mut candidates = round.roster.members.clone();
        candidates.extend(peers.holders.membership().nodes().map(|(id, contact)| Peer::new(*id, contact)));
        candidates.extend(round.own.previous_address.clone().map(|address| Peer { address, ..own.clone() }));
        let mut polled = BTreeSet::from([(own.id, own.address)]);
        for _ in 0..=MAX_REFERRALS {
            candidates.retain(|peer| polled.insert((peer.id, peer.address.clone())));
            round.send(peers, candidates, None).await;
            candidates = round.details().flat_map(|response| response.roster.members.clone()).collect();
        }
        round
    }

    async fn send(&mut self, peers: &Peers, targets: Vec<Peer>, tenure: Option<Tenure>) {
        let (cluster, process) = (peers.identity.cluster().unwrap_or_default(), peers.holders.process);
        let request = Request { cluster, process, holder: self.own.clone(), tenure };
        let body = serde_json::to_vec(&request).unwrap_or_default();
        let timeout = if tenure.is_some() { RECORD_TIMEOUT } else { POLL_TIMEOUT };
        let calls = targets.iter().map(|to| link::call_once(peers, to, PATH, &body, timeout));
        let results = join_all(calls).await;
        for (target, result) in targets.into_iter().zip(results) {
            let is_own = target.id == self.own.peer.id;
            match result.map(|bytes| serde_json::from_slice::<Response>(&bytes)) {
                Ok(Ok(response)) if is_own && response.holder.state == HolderState::Active => {
                    self.original = Some(target.address);
                }
                Ok(Ok(response)) if !is_own && !is_copy(&response.holder) => {
                    if response.roster.index > self.roster.index {
                        self.roster = response.roster.clone();
                    }
                    peers.holders.merge(target.id, &response.summary.records);
                    peers.suggest(target.id, &target.address);
                    self.responses.push((target, response));
                }
                Err(CallError::Refused { status, .. }) => match status {
                    SUPERSEDED if is_own => self.original = Some(target.address),
                    SUPERSEDED => self.superseded = true,
                    _ => tracing::debug!(peer = target.id, %status, "a claim was refused"),
                },
                _ => {}
            }
        }
    }

    fn details(&self) -> impl Iterator<Item = &Response> {
        self.responses.iter().map(|(_, response)| response)
    }

    /// What the members remember of this one.
    fn record(&self) -> Record {
        let mut merged = Record::default();
        self.details().filter_map(|it| it.summary.records.get(&self.own.peer.id)).for_each(|it| merged.merge(*it));
        merged
    }

    /// The names of the voters whose consent is lacking; empty if the witnesses suffice.
    fn missing(&self, needed: Needed) -> Vec<String> {
        let own = self.own.peer.id;
        // Two copies must not confirm each other. If no member kept its hardware, the cluster has moved as a whole.
        let has_moved = |id| self.details().any(|it| it.holder.peer.id == id && it.holder.new_hardware);
        let trusts_all = needed == Needed::Quorum || self.roster.other_voters(own).all(|voter| has_moved(voter.id));
        let counts = |it: &Response| trusts_all || !it.holder.new_hardware || it.holder.state == HolderState::Active;
        let witnesses = self.responses.iter().filter(|(_, response)| counts(response));
        let witnesses: BTreeSet<u64> = witnesses.map(|(peer, _)| peer.id).gather();
        let term = self.details().map(|it| it.summary.extent.term).max();
        let has_leader = self.details().any(|it| it.summary.leads && Some(it.summary.extent.term) == term);
        if self.roster.voter_sets.iter().all(|voters| needed.is_met(voters, own, &witnesses, has_leader)) {
            return Vec::new();
        }
        self.roster.other_voters(own).filter(|it| !witnesses.contains(&it.id)).map(|it| it.name.clone()).collect()
    }
}

/// The witnesses that a claim needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Needed {
    /// Those that exclude the previous holder from every quorum.
    Fence,
    /// Those that form a quorum with the new holder.
    Quorum,
}

impl Needed {
    fn is_met(self, voters: &BTreeSet<u64>, own: u64, witnesses: &BTreeSet<u64>, has_leader: bool) -> bool {
        let (present, own_vote) = (voters.intersection(witnesses).count(), usize::from(voters.contains(&own)));
        let others = voters.len() - own_vote;
        match self {
            Needed::Fence => present == others || (has_leader && 2 * present > others),
            Needed::Quorum => 2 * (present + own_vote) > voters.len(),
        }
    }
}

/// One attempt. For a refused process it only keeps the members informed.
pub(super) async fn attempt(peers: &Peers) -> io::Result<()> {
    let (holders, order) = (&peers.holders, peers.holders.order());
    if order.is_none() && holders.is_unchanged(&peers.own()) {
        // The previous address is back, as after a boot with a late DHCP lease.
        return activate(peers).await;
    }
    let poll = Round::poll(peers).await;
    // Copies of a sole voter share no quorum, and may have been separate clusters for long.
    let may_coexist = holders.is_sole() && order.as_ref().is_some_and(|order| order.force);
    if let Some(address) = poll.original.clone().filter(|_| !may_coexist) {
        holders.refuse(Refusal::Duplicate(address));
        Takeover::reject(order.as_ref(), &holders.dir);
        return Ok(());
    }
    let is_member = poll.roster.members.iter().any(|member| member.id == peers.identity.id);
    let refusal = review(peers, &poll, is_member);
    if poll.superseded && (order.is_some() || !is_copy(&holders.describe(peers.own()))) {
        peers.supersede();
        return Ok(());
    }
    let needed = match (&order, &refusal) {
        (None, None) => Needed::Fence,
        (None, Some(_)) => return Ok(()),
        (Some(Takeover { force: true, .. }), _) => Needed::Quorum,
        (Some(_), Some(Refusal::PredatesPeers)) => {
            Takeover::reject(order.as_ref(), &holders.dir);
            return Ok(());
        }
        // Another holder has run since this disk was written, and only a fence yields a complete floor.
        (Some(_), Some(Refusal::Outdated | Refusal::Retired | Refusal::Duplicate(_))) => Needed::Fence,
        (Some(_), Some(Refusal::Renamed(_)) | None) => Needed::Quorum,
    };
    // A sole voter has no witness, and a removed member learns of its removal by ordinary requests.
    if !is_member || poll.roster.other_voters(peers.identity.id).next().is_none() {
        return activate(peers).await;
    }
    let mut missing = poll.missing(needed);
    if missing.is_empty() {
        missing.extend(poll.details().filter(|it| it.in_use).map(|it| it.holder.peer.name.clone()));
    }
    if missing.is_empty() {
        return retire(peers, poll, needed, order.as_ref()).await;
    }
    if refusal.is_none() {
        holders.set_state(HolderState::Waiting(missing));
    }
    Ok(())
}

/// Refuses this process if there is a reason to.
fn review(peers: &Peers, poll: &Round, is_member: bool) -> Option<Refusal> {
    let (holders, ledger) = (&peers.holders, peers.holders.current());
    let replaced = (!is_member && holders.new_hardware).then_some(Refusal::Retired);
    if let Some(refusal) = ledger.refusal.or_else(|| holders.contradiction(&poll.record())).or(replaced) {
        holders.refuse(refusal.clone());
        return Some(refusal);
    }
    // Not saved, so that a start with the previous name continues as a move.
    let previous = ledger.machine.filter(|it| holders.new_hardware && it.name != poll.own.peer.name);
    let renamed = Refusal::Renamed(previous.filter(|_| !holders.is_sole())?.name);
    holders.set_state(HolderState::Refused(renamed.clone()));
    Some(renamed)
}

/// The tenure is saved before a witness sees it, so that an interrupted claim is not taken for that of another machine.
async fn retire(peers: &Peers, poll: Round, needed: Needed, order: Option<&Takeover>) -> io::Result<()> {
    let holders = &peers.holders;
    let tenure = {
        let mut ledger = holders.ledger.lock();
        let latest = ledger.tenure.unwrap_or_default().max(poll.record().tenure);
        // A retry keeps its tenure, because each new one interrupts the connections and campaigns of the witnesses.
        let is_retry = ledger.claiming && latest.is_of(holders.process);
        let tenure = if is_retry { latest } else { latest.next(holders.process) };
        (ledger.tenure, ledger.claiming) = (Some(tenure), true);
        tenure
    };
    holders.save().await?;
    let mut round = Round::new(peers, poll.roster);
    round.send(peers, poll.responses.into_iter().map(|(peer, _)| peer).collect(), Some(tenure)).await;
    if round.record().tenure > tenure {
        holders.refuse(Refusal::Retired);
        Takeover::reject(order, &holders.dir);
        return Ok(());
    }
    let missing = round.missing(needed);
    if !missing.is_empty() {
        holders.set_state(HolderState::Waiting(missing));
        return Ok(());
    }
    let floor = round.details().fold(holders.current().floor, |floor, it| floor.union(it.summary.extent));
    holders.ledger.lock().floor = floor;
    holders.save().await?;
    tracing::info!("the previous holder of this member is retired");
    activate(peers).await
}

/// If the save fails, the next start repeats the claim.
async fn activate(peers: &Peers) -> io::Result<()> {
    let holders = &peers.holders;
    note_machine(peers);
    {
        let mut ledger = holders.ledger.lock();
        (ledger.claiming, ledger.refusal) = (false, None);
    }
    let saved = holders.save().await;
    holders.set_state(HolderState::Active);
    Takeover::remove(&holders.dir);
    saved
}

/// A process whose address changes while it runs remains the holder.
pub(super) fn note_machine(peers: &Peers) {
    let Peer { name, address, .. } = peers.own();
    peers.holders.ledger.lock().machine = Some(Machine { name, address, hardware: peers.holders.hardware.clone() });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fence_meets_every_quorum_and_every_other_fence() {
        for count in 2..=6 {
            let set = |bits: u64| (0..count).filter(|id| bits >> id & 1 == 1).collect::<BTreeSet<u64>>();
            let (voters, subsets) = (set(u64::MAX), (0..1 << count).map(set));
            let is_fence = |it: &BTreeSet<u64>| !it.contains(&0) && Needed::Fence.is_met(&voters, 0, it, true);
            let fences: Vec<_> = subsets.clone().filter(is_fence).collect();
            assert!(!fences.is_empty());
            for other in subsets.filter(|it| 2 * it.len() > voters.len() || is_fence(it)) {
                assert!(fences.iter().all(|fence| !fence.is_disjoint(&other)), "{other:?} of {count}");
            }
        }
    }
}
