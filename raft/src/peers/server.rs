//! What peers ask of this member, on connections that they made.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_http::Io;
use coracle_http::server::{self, Service};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::{Request, Response, StatusCode};
use openraft::async_runtime::WatchReceiver;
use openraft::raft::AppendEntriesRequest;
use tokio::sync::watch;

use super::window::Window;
use super::wire::{self, Forwarded, answer_frame, append_request, frames};
use super::{Hello, NOT_A_MEMBER, Peers, RefusalBody, SUPERSEDED, heartbeat, keep_alive, transfer};
use crate::elections::Contacts;
use crate::entry::TypeConfig;
use crate::failover;
use crate::forward::Forwards;
use crate::holder::gate::{Fenced, Summary};
use crate::holder::{self, claim};
use crate::lease::Voter;
use crate::log::WeakLog;
use crate::members::{Change, Members};
use crate::membership::Peer;
use crate::node::Engine;
use crate::read::read_index;
use crate::snapshot::IncomingSnapshot;
use crate::state_hash::{self, StateHashes};

/// A silent peer is asked for a sign of life this often, and given so long to send one. This only frees the connections that
/// the peer has abandoned, and its response may wait behind its data.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(60);
const STREAM_WINDOW: u32 = 2 << 20;
const CONNECTION_WINDOW: u32 = 4 << 20;
/// Longest request that is read whole: a batch of commands.
const MAX_REQUEST: usize = 16 << 20;

/// Everything that answers peers; cheap to share.
pub(crate) struct Serving {
    pub raft: Engine,
    pub peers: Arc<Peers>,
    pub log: WeakLog,
    pub forwards: Forwards,
    pub contacts: Arc<Contacts>,
    pub members: Arc<Members>,
    pub snapshot_dir: PathBuf,
    pub state_hashes: StateHashes,
}

/// Why a request is refused.
struct Refusal {
    status: StatusCode,
    message: String,
}

fn refuse(status: StatusCode, message: impl std::fmt::Display) -> Refusal {
    Refusal { status, message: message.to_string() }
}

fn malformed(error: io::Error) -> Refusal {
    refuse(StatusCode::BAD_REQUEST, error)
}

fn unavailable(error: impl std::fmt::Display) -> Refusal {
    refuse(StatusCode::SERVICE_UNAVAILABLE, error)
}

/// The epoch of a connection's handshake, once that has succeeded.
type Greeted = watch::Sender<Option<u64>>;

/// Counts a connection of a peer until it is dropped.
struct OpenConnection<'a> {
    contacts: &'a Contacts,
    peer: u64,
}

impl Drop for OpenConnection<'_> {
    fn drop(&mut self) {
        self.contacts.disconnected(self.peer);
    }
}

/// Serves one connection until it ends.
pub(crate) async fn serve(serving: Arc<Serving>, stream: Io, peer: u64) {
    let (greeted, mut handshake) = watch::channel(None);
    let fenced = async {
        let epoch = (*handshake.wait_for(Option::is_some).await.ok()?)?;
        serving.peers.holders.epoch_ended(epoch).await;
        Some(())
    };
    serving.contacts.connected(peer);
    let _open = OpenConnection { contacts: &serving.contacts, peer };
    let service = {
        let serving = serving.clone();
        Service::new(move |request| {
            let (serving, greeted) = (serving.clone(), greeted.clone());
            async move { answer(&serving, peer, &greeted, request).await }
        })
    };
    let mut options = server::http2_options();
    options
        .keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);
    tokio::select! {
        served = server::http2(&options, stream, service) => if let Err(error) = served {
            tracing::debug!(peer, %error, "a peer connection closed");
        },
        Some(()) = fenced => tracing::debug!(peer, "closed a peer connection after a change of holder"),
    }
}

async fn answer(serving: &Serving, peer: u64, greeted: &Greeted, request: Request<Incoming>) -> Response<Body> {
    let holders = &serving.peers.holders;
    let epoch = holders.epoch();
    let is_greeted = *greeted.borrow() == Some(epoch);
    let path = request.uri().path_and_query().map(|target| target.as_str().to_owned()).unwrap_or_default();
    let handled = match path.as_str() {
        "/hello" => serving.hello(peer, greeted, request.into_body()).await,
        claim::PATH => serving.claim(peer, request.into_body()).await,
        _ if !is_greeted => Err(refuse(StatusCode::PRECONDITION_REQUIRED, "the handshake must come first")),
        path => serving.handle(peer, epoch, path, request.into_body()).await,
    };
    match handled {
        Ok(body) => {
            let mut response = Response::new(body);
            serving.peers.write_report(response.headers_mut());
            response
        }
        Err(refusal) => {
            tracing::debug!(peer, path, status = refusal.status.as_u16(), reason = refusal.message, "refused a peer");
            let membership = serving.membership_index();
            let inactive = (!holders.is_active()).then(|| holders.describe(serving.peers.own()));
            let body =
                serde_json::to_vec(&RefusalBody { message: refusal.message, membership, inactive }).unwrap_or_default();
            let mut response = Response::new(Body::full(body));
            *response.status_mut() = refusal.status;
            response
        }
    }
}

async fn whole(body: Incoming) -> Result<Bytes, Refusal> {
    let limited = http_body_util::Limited::new(body, MAX_REQUEST).collect().await;
    Ok(limited.map_err(|error| refuse(StatusCode::BAD_REQUEST, error))?.to_bytes())
}

impl Serving {
    fn membership_index(&self) -> u64 {
        let metrics = self.raft.server_metrics();
        let membership = metrics.borrow_watched().membership_config.clone();
        membership.log_id().map_or(0, |id| id.index)
    }

    /// The first request of a connection: both ends must belong to the same incarnation of the cluster.
    async fn hello(&self, peer: u64, greeted: &Greeted, body: Incoming) -> Result<Body, Refusal> {
        let hello: Hello = serde_json::from_slice(&whole(body).await?).map_err(|e| malformed(e.into()))?;
        let identity = &self.peers.identity;
        if hello.to != identity.id {
            return Err(refuse(StatusCode::MISDIRECTED_REQUEST, format!("this is member {:016x}", identity.id)));
        }
        match (hello.cluster, identity.cluster()) {
            (Some(theirs), Some(own)) if theirs == own => {}
            (Some(theirs), _) if identity.replaces(theirs) => {
                return Err(self.supersede(peer, hello.address, theirs).await);
            }
            (Some(_), Some(_)) => return Err(refuse(StatusCode::CONFLICT, "this member belongs to another cluster")),
            (Some(theirs), None) => {
                let peers = self.peers.clone();
                let adopted = coracle_tasks::spawn_blocking(move || peers.identity.adopt(theirs)).await;
                if !adopted.map_err(unavailable)?.map_err(unavailable)? {
                    return Err(refuse(StatusCode::CONFLICT, "this member belongs to another cluster"));
                }
            }
            (None, _) => {
                return Err(refuse(NOT_A_MEMBER, "the caller is not in a cluster yet and must wait to be added"));
            }
        }
        let holders = &self.peers.holders;
        let summary = hello.summary.unverified(peer);
        // The first check may begin an epoch. The second one holds for the epoch that is read between them.
        let check = || holders.check_peer(peer, &summary);
        match check().map(|()| holders.epoch()).and_then(|epoch| check().map(|()| epoch)) {
            Ok(epoch) => {
                self.peers.announce(peer, &hello.address);
                holders.note_active(peer, &hello.address);
                greeted.send_replace(Some(epoch));
            }
            // The summary shows the caller that it is retired.
            Err(Fenced::HolderChanged) => {}
            Err(error) => return Err(unavailable(error)),
        }
        Ok(Body::full(serde_json::to_vec(&holders.summary()).map_err(unavailable)?))
    }

    /// The refusal for a member of a replaced incarnation. A copy of this member only learns from it that the original runs.
    async fn supersede(&self, id: u64, address: String, incarnation: u64) -> Refusal {
        let check = self.peers.supersession_check.lock().clone();
        if let Some(check) = check
            && id != self.peers.identity.id
            && !check(Peer { id, address, ..Peer::default() }, incarnation).await
        {
            return unavailable("this member has left the caller's cluster, and it is undecided which state prevails");
        }
        refuse(SUPERSEDED, "the cluster was restored or reset; discard the local data and join again")
    }

    async fn claim(&self, peer: u64, body: Incoming) -> Result<Body, Refusal> {
        let request: claim::Request = serde_json::from_slice(&whole(body).await?).map_err(|e| malformed(e.into()))?;
        let identity = &self.peers.identity;
        if identity.cluster() != Some(request.cluster) {
            if identity.replaces(request.cluster) {
                return Err(self.supersede(peer, request.holder.peer.address, request.cluster).await);
            }
            return Err(refuse(StatusCode::CONFLICT, "this member belongs to another incarnation of the cluster"));
        }
        let response = claim::respond(&self.raft, &self.peers, peer, request).await.map_err(unavailable)?;
        Ok(Body::full(serde_json::to_vec(&response).map_err(unavailable)?))
    }

    async fn handle(&self, peer: u64, epoch: u64, path: &str, body: Incoming) -> Result<Body, Refusal> {
        self.peers.record_contact(peer);
        match path {
            // A leader that this member does not know may be legitimate: members were replaced while this one was
            // away. As long as another one leads it isn't.
            "/raft/append" | heartbeat::PATH | "/raft/snapshot"
                if !self.is_member(peer) && self.contacts.has_leader_besides(peer, Duration::ZERO) =>
            {
                return Err(refuse(NOT_A_MEMBER, "the caller is not a member of this cluster"));
            }
            "/raft/append" => return Ok(self.append(peer, epoch, body)),
            heartbeat::PATH => return Ok(self.heartbeat(peer, epoch, body)),
            keep_alive::PATH => return Ok(keep_alive::response()),
            "/raft/snapshot" => return self.snapshot(peer, epoch, body).await,
            _ => {}
        }
        if !self.is_member(peer) {
            return Err(refuse(NOT_A_MEMBER, "the caller is not a member of this cluster"));
        }
        let body = whole(body).await?;
        let voter = Voter { raft: &self.raft, peers: &self.peers, contacts: &self.contacts };
        let answer = match path {
            "/raft/vote" => {
                let (request, is_transfer) = wire::decode_vote_request(body).map_err(malformed)?;
                self.peers.holders.check_vote(&request, false).map_err(unavailable)?;
                wire::encode_vote_response(&voter.vote(request, is_transfer).await.map_err(unavailable)?)
            }
            "/raft/pre-vote" => {
                let (request, _) = wire::decode_vote_request(body).map_err(malformed)?;
                self.peers.holders.check_vote(&request, true).map_err(unavailable)?;
                wire::encode_vote_response(&voter.pre_vote(&request))
            }
            "/raft/transfer" => {
                let request = wire::decode_transfer(body).map_err(malformed)?;
                // Whether it takes over shows by itself.
                let _ = self.raft.handle_transfer_leader(request).await.map_err(unavailable)?;
                Bytes::new()
            }
            failover::POLL_PATH => wire::encode_vote_response(&failover::report(&self.raft, &self.contacts)),
            "/propose" => {
                let forwarded = Forwarded::decode(body).map_err(malformed)?;
                self.forwards
                    .propose(&self.raft, self.peers.clone(), peer, forwarded)
                    .await
                    .map_err(|e| refuse(e.status(), e))?;
                Bytes::new()
            }
            "/read" => {
                let position = read_index(&self.raft, &self.peers).await.map_err(unavailable)?;
                let mut out = bytes::BytesMut::new();
                wire::put_position(&mut out, Some(position));
                out.freeze()
            }
            holder::task::SUMMARY_PATH => {
                let summary: Summary = serde_json::from_slice(&body).map_err(|e| malformed(e.into()))?;
                self.peers.holders.check_peer(peer, &summary).map_err(unavailable)?;
                Bytes::new()
            }
            "/peers" => {
                serde_json::to_vec(&self.peers.addresses()).map_err(|e| unavailable(io::Error::from(e)))?.into()
            }
            state_hash::PATH => {
                let request = serde_json::from_slice(&body).map_err(|e| malformed(e.into()))?;
                serde_json::to_vec(&self.state_hashes.respond(&request).await).map_err(unavailable)?.into()
            }
            "/members" => {
                let change: Change = serde_json::from_slice(&body).map_err(|e| malformed(e.into()))?;
                let result = self.members.change_as_leader(change).await;
                serde_json::to_vec(&result).map_err(|e| unavailable(io::Error::from(e)))?.into()
            }
            _ => return Err(refuse(StatusCode::NOT_FOUND, "unknown RPC")),
        };
        Ok(Body::full(answer))
    }

    fn is_member(&self, peer: u64) -> bool {
        let metrics = self.raft.server_metrics();
        let membership = metrics.borrow_watched().membership_config.clone();
        membership.membership().get_node(&peer).is_some()
    }

    /// The requests in the frames, for as long as this member may follow their sender.
    fn requests(
        &self,
        peer: u64,
        epoch: u64,
        frames: BoxStream<'static, io::Result<Bytes>>,
    ) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + use<> {
        let (contacts, peers) = (self.contacts.clone(), self.peers.clone());
        let requests = frames.map(|frame| frame.and_then(append_request));
        let requests = requests.take_while(move |request| {
            match request {
                Ok(request) if !peers.holders.may_follow(epoch, request.vote.leader_id.term) => {
                    return futures::future::ready(false);
                }
                Ok(request) => contacts.record_leader(peer, request.vote.leader_id.term),
                Err(error) => tracing::debug!(peer, %error, "a stream of entries ended"),
            }
            futures::future::ready(request.is_ok())
        });
        requests.filter_map(|request| futures::future::ready(request.ok()))
    }

    fn heartbeat(&self, peer: u64, epoch: u64, body: Incoming) -> Body {
        let raft = self.raft.clone();
        let log = self.log.clone();
        let requests = self.requests(peer, epoch, frames(Body::new(body)).boxed());
        let responses = requests.filter_map(move |request| heartbeat::respond(raft.clone(), log.clone(), request));
        Body::stream(responses.map(|result| Ok(answer_frame(&result))))
    }

    /// A stream of requests, answered in order.
    fn append(&self, peer: u64, epoch: u64, body: Incoming) -> Body {
        let contacts = self.contacts.clone();
        let peers = self.peers.clone();
        let body = body.map_frame(move |frame| {
            peers.received.fetch_add(1, Ordering::Relaxed);
            contacts.record_data(peer);
            frame
        });
        let (mut window, frames) = Window::over(frames(Body::new(body)));
        let answers = self.raft.stream_append(self.requests(peer, epoch, frames.boxed()));
        let answers = answers.inspect(move |_| window.advance()).map(|result| match result {
            Ok(result) => Ok(Frame::data(answer_frame(&result))),
            Err(fatal) => Err(io::Error::other(fatal)),
        });
        Body::new(StreamBody::new(answers))
    }

    async fn snapshot(&self, peer: u64, epoch: u64, body: Incoming) -> Result<Body, Refusal> {
        let arriving = IncomingSnapshot::new(&self.snapshot_dir, peer);
        let (vote, file) = transfer::receive(peer, body, arriving.path()).await.map_err(malformed)?;
        // That the sender is of our incarnation was said with the request; its file may be of one before, which a reset keeps.
        if file.applied.last.is_none_or(|last| last.term > vote.leader_id.term) {
            return Err(refuse(StatusCode::BAD_REQUEST, "the snapshot does not belong to this cluster"));
        }
        if !self.peers.holders.may_follow(epoch, vote.leader_id.term) {
            return Err(unavailable(Fenced::BelowFloor));
        }
        self.contacts.record_leader(peer, vote.leader_id.term);
        let snapshot = crate::machine::to_raft(file);
        let raft = self.raft.clone();
        // Once begun it goes on, and needs the file, also when the sender has timed out.
        let installing = coracle_tasks::spawn(async move {
            let installed = raft.install_full_snapshot(vote, snapshot).await;
            drop(arriving);
            installed
        });
        let response = installing.await.map_err(unavailable)?.map_err(unavailable)?;
        let mut out = bytes::BytesMut::new();
        wire::put_vote(&mut out, &response.vote);
        Ok(Body::full(out.freeze()))
    }
}
