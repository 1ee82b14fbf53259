//! openraft's calls to a peer, as requests on its connections.

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::body::Body;
use futures::{Stream, StreamExt};
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};

use super::link::{CallError, read_all};
use super::shortcut::{self, Shortcut};
use super::wire::{self, append_answer, append_frame, frames};
use super::{Lane, Peers, heartbeat, transfer};
use crate::entry::{RaftVote, TypeConfig};
use crate::holder::gate::Fenced;
use crate::log::WeakLog;
use crate::membership::Contact;
use crate::snapshot::SnapshotFile;

/// Makes [`Network`]s.
pub(crate) struct Factory {
    pub peers: Arc<Peers>,
    pub log: WeakLog,
}

/// The way to one peer.
pub(crate) struct Network {
    peers: Arc<Peers>,
    target: u64,
    is_for_heartbeats: bool,
    shortcut: Shortcut,
}

impl RaftNetworkFactory<TypeConfig> for Factory {
    type Network = Network;

    async fn new_client(&mut self, target: u64, contact: &Contact) -> Network {
        self.peers.known(target, Some(contact));
        Network {
            peers: self.peers.clone(),
            target,
            is_for_heartbeats: false,
            shortcut: Shortcut::new(self.log.clone()),
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, contact: &Contact) -> Network {
        Network { is_for_heartbeats: true, ..self.new_client(target, contact).await }
    }
}

type Result<T> = std::result::Result<T, RPCError<TypeConfig>>;

fn failed(error: CallError) -> RPCError<TypeConfig> {
    match error {
        CallError::Lost(_) => RPCError::Network(NetworkError::from_string(error)),
        CallError::NotSent(_) | CallError::Refused { .. } => RPCError::Unreachable(Unreachable::from_string(error)),
    }
}

fn malformed(error: io::Error) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::from_string(error))
}

fn fenced(error: Fenced) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string(error))
}

fn muted() -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string("this member's disk is unresponsive, so it must not be the leader"))
}

impl Network {
    fn is_muted(&self) -> bool {
        self.peers.muted.load(Ordering::Relaxed)
    }

    /// The engine never cancels a request, so its time is limited here.
    async fn call(&self, path: &'static str, body: Bytes, option: &RPCOption) -> Result<Bytes> {
        let response = tokio::time::timeout(option.hard_ttl(), self.peers.call(self.target, path, body)).await;
        response.unwrap_or_else(|elapsed| Err(CallError::Lost(elapsed.to_string()))).map_err(failed)
    }
}

/// Reports a snapshot transfer until it is dropped. The engine drops a transfer that it cancels.
struct ReportedTransfer<'a> {
    peers: &'a Peers,
    target: u64,
}

impl Drop for ReportedTransfer<'_> {
    fn drop(&mut self) {
        self.peers.set_transfer(self.target, None);
    }
}

impl RaftNetworkV2<TypeConfig> for Network {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>> {
        let input = Box::pin(futures::stream::once(async { rpc }));
        let mut answers = self.stream_append(input, option).await?;
        let answer = answers.next().await;
        answer.ok_or_else(|| malformed(crate::entry::cut_short()))?
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            if self.is_muted() {
                return Err(muted());
            }
            if self.is_for_heartbeats && self.peers.withholds_heartbeats.load(Ordering::Relaxed) {
                return Err(RPCError::Unreachable(Unreachable::from_string("no majority responds to this leader")));
            }
            let Some(first) = input.next().await else {
                return Ok(Box::pin(futures::stream::empty()) as BoxStream<'s, _>);
            };
            let (epoch, term) = (self.peers.holders.epoch(), first.vote.leader_id.term);
            let guess = self.shortcut.replace(&first);
            let is_guess = guess.is_some();
            let is_search = shortcut::has_earlier_entries(&first);
            // Further requests would build on the entries that a guess omits.
            let rest = input.take(if is_guess { 0 } else { usize::MAX });
            let input = futures::stream::once(futures::future::ready(guess.unwrap_or(first))).chain(rest);
            let peers = self.peers.clone();
            let input = input.take_while(move |_| futures::future::ready(!peers.muted.load(Ordering::Relaxed)));
            let body = Body::stream(input.map(|request| Ok(append_frame(&request))));
            let (lane, path) =
                if self.is_for_heartbeats { (Lane::Control, heartbeat::PATH) } else { (Lane::Log, "/raft/append") };
            // The engine sends no further heartbeat until this one has ended. Entries may take any time on a thin link.
            let limit = if self.is_for_heartbeats { option.hard_ttl() } else { Duration::MAX };
            let mut expired = Box::pin(tokio::time::sleep(limit));
            let answer = tokio::select! {
                answer = self.peers.send(self.target, lane, path, body) => answer.map_err(failed)?,
                () = &mut expired => return Err(failed(CallError::Lost("timed out".to_owned()))),
            };
            if is_search {
                self.shortcut.sent(is_guess);
            }
            let (peers, target) = (self.peers.clone(), self.target);
            let answers = frames(answer.into_body()).take_until(expired).map(move |frame| {
                let result = frame.and_then(append_answer).map_err(malformed)?;
                let synced = result.as_ref().map_or((0, 0), |matching| (term, matching.map_or(0, |id| id.index)));
                peers.holders.acknowledged(epoch, target, synced).map_err(fenced)?;
                peers.record_contact(target);
                Ok(result)
            });
            Ok(Box::pin(answers) as BoxStream<'s, _>)
        })
    }

    async fn vote(&mut self, rpc: VoteRequest<TypeConfig>, option: RPCOption) -> Result<VoteResponse<TypeConfig>> {
        let holders = &self.peers.holders;
        let (epoch, term) = (holders.epoch(), rpc.vote.leader_id.term);
        holders.check_vote(&rpc, false).map_err(fenced)?;
        let answer = self.call("/raft/vote", wire::encode_vote_request(&rpc), &option).await?;
        let response = wire::decode_vote_response(answer).map_err(malformed)?;
        if response.vote_granted {
            holders.acknowledged(epoch, self.target, (term, 0)).and(holders.check_campaign(term)).map_err(fenced)?;
        }
        Ok(response)
    }

    async fn pre_vote(&mut self, rpc: VoteRequest<TypeConfig>, option: RPCOption) -> Result<VoteResponse<TypeConfig>> {
        self.peers.holders.check_vote(&rpc, true).map_err(fenced)?;
        let answer = self.call("/raft/pre-vote", wire::encode_vote_request(&rpc), &option).await?;
        wire::decode_vote_response(answer).map_err(malformed)
    }

    async fn full_snapshot(
        &mut self,
        vote: RaftVote,
        snapshot: openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> std::result::Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        if self.is_muted() {
            return Err(muted().into());
        }
        let (body, progress) =
            transfer::outgoing(self.target, &vote, &snapshot.snapshot.path).await.map_err(malformed)?;
        tracing::info!(peer = self.target, bytes = progress.progress().1, "sending a snapshot");
        self.peers.set_transfer(self.target, Some(progress));
        let _reported = ReportedTransfer { peers: &self.peers, target: self.target };
        let sending = async {
            let answer = self.peers.send(self.target, Lane::Bulk, "/raft/snapshot", body).await.map_err(failed)?;
            let mut answer = read_all(answer.into_body()).await.map_err(malformed)?;
            wire::take_vote(&mut answer).map_err(malformed)
        };
        let sent = tokio::select! {
            sent = sending => sent,
            closed = cancel => return Err(StreamingError::Closed(closed)),
        };
        tracing::info!(peer = self.target, succeeded = sent.is_ok(), "snapshot transfer finished");
        Ok(SnapshotResponse::new(sent?))
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>> {
        self.call("/raft/transfer", wire::encode_transfer(&rpc), &option).await?;
        Ok(Ok(()))
    }
}
