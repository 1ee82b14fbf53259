//! Decides which handshakes, votes and appends pass, and collects the records that they carry.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use coracle_common::hardware::{Fingerprint, Match};
use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::raft::VoteRequest;
use openraft::type_config::alias::WatchReceiverOf;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};

use super::ledger::{Extent, Ledger, Machine, Position, Record};
use super::{Holder, HolderState, Refusal, Takeover};
use crate::entry::{StoredMembership, TypeConfig, from_raft_id};
use crate::log::WeakLog;
use crate::member::{self, Identity};
use crate::node::Engine;
use crate::{Options, Peer};

/// Beyond this number, the records of former members are dropped.
const MAX_RECORDS: usize = 32;
const MAX_INACTIVE: usize = 16;
/// An inactive holder is reported for this long after its last message.
const INACTIVE_TIMEOUT: Duration = Duration::from_secs(15);

/// What members exchange in a handshake, and afterwards as their logs grow.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Summary {
    /// Includes the sender's own record while it is active.
    pub records: BTreeMap<u64, Record>,
    pub extent: Extent,
    pub leads: bool,
}

impl Summary {
    /// Drops what the sender reports of its own log. It must first compare itself with the records that its report would replace.
    pub fn unverified(mut self, sender: u64) -> Summary {
        self.records.entry(sender).and_modify(|own| *own = Record { tenure: own.tenure, ..Record::default() });
        self
    }
}

/// Why two members may not exchange Raft messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Fenced {
    #[error("this machine is not the confirmed holder of its member")]
    Inactive,
    #[error("the holder of a member has changed")]
    HolderChanged,
    #[error("a previous holder of this member may have reached a later term or entry")]
    BelowFloor,
}

pub(crate) struct Holders {
    pub(super) dir: PathBuf,
    pub(super) hardware: Fingerprint,
    pub(super) new_hardware: bool,
    /// Distinguishes this process from a copy.
    pub(super) process: u64,
    pub(super) ledger: Mutex<Ledger>,
    /// Locked during a save.
    pub(super) saved: tokio::sync::Mutex<Ledger>,
    pub(super) connected: Notify,
    pub state: watch::Sender<HolderState>,
    identity: Arc<Identity>,
    log: WeakLog,
    metrics: OnceLock<WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>>,
    fence: watch::Sender<Fence>,
    inactive: Mutex<Vec<(Instant, Holder)>>,
}

#[derive(Default)]
struct Fence {
    /// A connection is valid only in the epoch of its handshake.
    epoch: u64,
    /// A campaign up to this term may have counted a retired holder.
    term: u64,
}

impl Holders {
    /// Nothing passes before [`Holders::attach`].
    pub fn new(identity: Arc<Identity>, log: WeakLog, options: &Options) -> Holders {
        let ledger = Ledger::load(&options.data_dir, identity.id, identity.cluster());
        let previous = ledger.machine.as_ref();
        Holders {
            dir: options.data_dir.clone(),
            hardware: options.hardware.clone(),
            new_hardware: previous.is_some_and(|it| it.hardware.compare(&options.hardware) == Match::Different),
            process: member::random(),
            saved: tokio::sync::Mutex::new(ledger.clone()),
            ledger: Mutex::new(ledger),
            connected: Notify::new(),
            state: watch::Sender::new(HolderState::Checking),
            identity,
            log,
            metrics: OnceLock::new(),
            fence: watch::Sender::default(),
            inactive: Mutex::default(),
        }
    }

    /// Decides the initial state, once the engine has published its membership.
    pub fn attach(&self, raft: &Engine, own: &Peer) {
        self.metrics.get_or_init(|| raft.server_metrics());
        if let Some(known) = self.membership().membership().get_node(&own.id).filter(|_| !self.is_sole()).cloned() {
            let listed = Machine { name: known.name, address: known.address, hardware: Fingerprint::default() };
            self.ledger.lock().machine.get_or_insert(listed);
        }
        let is_empty = self.membership().nodes().next().is_none();
        let refusal = self.ledger.lock().refusal.clone();
        self.set_state(match refusal {
            Some(refusal) => HolderState::Refused(refusal),
            None if is_empty || (self.is_unchanged(own) && self.order().is_none()) => HolderState::Active,
            None => HolderState::Checking,
        });
        if self.is_active() && Takeover::is_pending(&self.dir) {
            // An order from before a rejoin must not apply to a later start.
            Takeover::remove(&self.dir);
        }
    }

    pub(super) fn order(&self) -> Option<Takeover> {
        Takeover::read(&self.dir, &self.hardware)
    }

    /// Whether this process continues the previous holder without a claim.
    pub(super) fn is_unchanged(&self, own: &Peer) -> bool {
        let ledger = self.ledger.lock();
        let same_address = ledger.machine.as_ref().is_none_or(|machine| machine.address == own.address);
        same_address && !self.new_hardware && !ledger.claiming && ledger.refusal.is_none()
    }

    pub fn describe(&self, own: Peer) -> Holder {
        let previous = self.ledger.lock().machine.as_ref().map(|machine| machine.address.clone());
        let previous_address = previous.filter(|address| *address != own.address);
        Holder { peer: own, state: self.state.borrow().clone(), new_hardware: self.new_hardware, previous_address }
    }

    pub fn is_active(&self) -> bool {
        *self.state.borrow() == HolderState::Active
    }

    pub(super) fn set_state(&self, state: HolderState) {
        let was_active = self.is_active();
        if self.state.send_if_modified(|known| std::mem::replace(known, state.clone()) != state) && was_active {
            self.close_connections();
        }
    }

    /// The refusal outlasts a restart, or a copy would take over while its original reboots.
    pub(super) fn refuse(&self, refusal: Refusal) {
        self.ledger.lock().refusal = Some(refusal.clone());
        self.set_state(HolderState::Refused(refusal));
    }

    fn close_connections(&self) {
        let term = self.extent().term;
        self.fence.send_modify(|fence| *fence = Fence { epoch: fence.epoch + 1, term });
    }

    pub fn epoch(&self) -> u64 {
        self.fence.borrow().epoch
    }

    pub async fn epoch_ended(&self, epoch: u64) {
        // `self` is the sender, so the channel stays open.
        let _ = self.fence.subscribe().wait_for(|fence| fence.epoch != epoch).await;
    }

    pub(super) fn membership(&self) -> Arc<StoredMembership> {
        self.metrics.get().map(|metrics| metrics.borrow_watched().membership_config.clone()).unwrap_or_default()
    }

    pub(super) fn is_sole(&self) -> bool {
        self.membership().voter_ids().eq([self.identity.id])
    }

    /// Includes writes that are not synced yet. None after the member has stopped.
    fn try_extent(&self) -> Option<Extent> {
        let log = self.log.upgrade()?;
        // In this order, since the term rises before a truncation.
        let last = log.wal().last().map_or((0, 0), |id| (id.term, id.index));
        Some(Extent { term: log.wal().vote().map_or(0, |vote| vote.term).max(last.0), last })
    }

    fn extent(&self) -> Extent {
        self.try_extent().unwrap_or_default()
    }

    /// A leader can commit an entry before its own disk has it.
    fn synced(&self) -> Option<Position> {
        let log = self.log.upgrade()?;
        log.wal().committed().filter(|id| log.wal().is_placed(id.index)).map(|id| (id.term, id.index))
    }

    pub fn summary(&self) -> Summary {
        let Some(metrics) = self.metrics.get() else { return Summary::default() };
        let (leads, membership) = {
            let now = metrics.borrow_watched();
            (now.state.is_leader(), now.committed_membership_config.log_id().map_or(0, |id| id.index))
        };
        let (synced, extent, is_active) = (self.synced().unwrap_or_default(), self.extent(), self.is_active());
        let ledger = self.ledger.lock();
        let mut records = ledger.peers.clone();
        if is_active {
            let membership = if membership <= synced.1 { membership } else { 0 };
            records.insert(ledger.id, Record { tenure: ledger.tenure.unwrap_or_default(), synced, membership });
        }
        Summary { records, extent, leads: leads && is_active }
    }

    /// Compares this member with a peer's record of it. The record is older than the comparison, so no race can cause a refusal.
    pub(super) fn contradiction(&self, record: &Record) -> Option<Refusal> {
        let (tenure, extent) = (self.ledger.lock().tenure, self.try_extent()?);
        match tenure {
            Some(own) if own > record.tenure => None,
            _ if self.is_sole() && self.lacks_membership(record.membership) => Some(Refusal::PredatesPeers),
            Some(own) if own < record.tenure => Some(Refusal::Retired),
            _ if (extent.term, extent.last.1) >= record.synced => None,
            _ if self.is_sole() => Some(Refusal::PredatesPeers),
            _ => Some(Refusal::Outdated),
        }
    }

    /// An image that has run alone may have written past the index, even a membership of its own.
    fn lacks_membership(&self, index: u64) -> bool {
        self.membership().log_id().is_some_and(|id| id.index < index)
            || self.log.upgrade().and_then(|log| log.is_membership(index)) == Some(false)
    }

    pub(super) async fn flush_log(&self) -> io::Result<()> {
        self.log.upgrade().ok_or_else(|| io::Error::other("this member has stopped"))?.flush().await
    }

    /// The sender counts as a member, since this log may not have reached its admission yet.
    pub(super) fn merge(&self, sender: u64, records: &BTreeMap<u64, Record>) {
        let membership = self.membership();
        let is_member = |id: &u64| *id == sender || membership.membership().get_node(id).is_some();
        let mut ledger = self.ledger.lock();
        for (id, record) in records.iter().filter(|(id, _)| **id != self.identity.id && is_member(id)) {
            let known = ledger.peers.entry(*id).or_default();
            if record.tenure > known.tenure {
                self.close_connections();
            }
            known.merge(*record);
        }
        if ledger.peers.len() > MAX_RECORDS {
            ledger.peers.retain(|id, _| is_member(id));
        }
    }

    /// Checks both ends of a connection.
    pub fn check_peer(&self, peer: u64, summary: &Summary) -> Result<(), Fenced> {
        if !self.is_active() {
            return Err(Fenced::Inactive);
        }
        self.check_own(summary)?;
        self.merge(peer, &summary.records);
        let tenure = |records: &BTreeMap<u64, Record>| records.get(&peer).map(|record| record.tenure);
        if tenure(&summary.records) < tenure(&self.ledger.lock().peers) { Err(Fenced::HolderChanged) } else { Ok(()) }
    }

    fn check_own(&self, summary: &Summary) -> Result<(), Fenced> {
        let record = summary.records.get(&self.identity.id).copied().unwrap_or_default();
        let is_empty = self.extent().last == (0, 0);
        let mut ledger = self.ledger.lock();
        if is_empty && ledger.tenure.is_none() && record != Record::default() {
            // It rejoins after a restore or reset, under an id that was used since. Only the leader knows the floor.
            if !summary.leads {
                return Err(Fenced::Inactive);
            }
            (ledger.tenure, ledger.floor) = (Some(record.tenure.next(self.process)), summary.extent);
        }
        drop(ledger);
        if let Some(refusal) = self.contradiction(&record) {
            self.refuse(refusal);
            return Err(Fenced::Inactive);
        }
        let mut ledger = self.ledger.lock();
        if *ledger.tenure.get_or_insert_default() < record.tenure {
            // The file was lost, so the recorded tenure may be that of another machine.
            (ledger.tenure, ledger.claiming) = (Some(record.tenure), true);
            self.set_state(HolderState::Checking);
            return Err(Fenced::Inactive);
        }
        Ok(())
    }

    /// A handshake has succeeded.
    pub fn note_connection(&self) {
        self.connected.notify_one();
    }

    /// Whether this member may grant or make the request.
    pub fn check_vote(&self, request: &VoteRequest<TypeConfig>, is_pre_vote: bool) -> Result<(), Fenced> {
        let floor = self.ledger.lock().floor;
        let last = request.last_log_id.map(from_raft_id).map_or((0, 0), |id| (id.term, id.index));
        let passes = last >= floor.last && (is_pre_vote || request.vote.leader_id.term > floor.term);
        if passes { Ok(()) } else { Err(Fenced::BelowFloor) }
    }

    /// Whether a vote for this member in `term` may be counted.
    pub fn check_campaign(&self, term: u64) -> Result<(), Fenced> {
        if term > self.fence.borrow().term { Ok(()) } else { Err(Fenced::HolderChanged) }
    }

    /// Whether this member may follow the leader of `term` on a connection of `epoch`.
    pub fn may_follow(&self, epoch: u64, term: u64) -> bool {
        epoch == self.epoch() && term >= self.ledger.lock().floor.term
    }

    /// Records a vote or an acknowledgement that was requested in `epoch`. On an error it must not be counted.
    pub fn acknowledged(&self, epoch: u64, peer: u64, synced: Position) -> Result<(), Fenced> {
        let mut ledger = self.ledger.lock();
        if epoch != self.epoch() {
            return Err(Fenced::HolderChanged);
        }
        let record = ledger.peers.entry(peer).or_default();
        record.synced = record.synced.max(synced);
        Ok(())
    }

    /// Keeps the latest message of each inactive holder.
    pub fn note_inactive(&self, holder: Holder) {
        self.note_active(holder.peer.id, &holder.peer.address);
        let mut inactive = self.inactive.lock();
        inactive.insert(0, (Instant::now(), holder));
        inactive.truncate(MAX_INACTIVE);
    }

    pub fn note_active(&self, id: u64, address: &str) {
        self.inactive.lock().retain(|(_, known)| known.peer.id != id || known.peer.address != address);
    }

    pub fn inactive(&self) -> Vec<Holder> {
        let inactive = self.inactive.lock();
        inactive.iter().filter(|(at, _)| at.elapsed() < INACTIVE_TIMEOUT).map(|(_, holder)| holder.clone()).collect()
    }

    pub(super) fn current(&self) -> Ledger {
        let cluster = self.identity.cluster();
        Ledger { cluster, ..self.ledger.lock().clone() }
    }

    /// Makes the ledger durable, if it has changed.
    pub async fn save(&self) -> io::Result<()> {
        let mut saved = self.saved.lock().await;
        let (ledger, dir) = (self.current(), self.dir.clone());
        if *saved != ledger {
            // The log keeps the directory locked, even if the caller is cancelled.
            let log = self.log.upgrade();
            let write = move || {
                let _log = log;
                ledger.save(&dir).map(|()| ledger)
            };
            *saved = coracle_tasks::spawn_blocking(write).await.map_err(io::Error::other)??;
        }
        Ok(())
    }
}
