//! Compares the states of all members at one log index.
//!
//! Any member can coordinate a round. It announces a marker to all members, proposes it, collects the hashes of the states that they
//! pinned at that entry, and sends them the result. Acting on it is left to the caller.
//!
//! | file | what |
//! | --- | --- |
//! | `markers` | the entries at which the state is pinned |
//! | `digest` | the versioned algorithm |
//! | `comparison` | the result, and which members differ from a majority |

mod comparison;
mod digest;
mod markers;

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::error_chain::explain;
use coracle_store::{Pinned, StoreError};
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::sync::{oneshot, watch};

pub use self::comparison::{Comparison, MemberHash, Outcome, Verdict};
use self::digest::{ALGORITHM, digest};
pub(crate) use self::markers::Markers;
use crate::applied::Applied;
use crate::id_text::to_text;
use crate::peers::Peers;
use crate::{MemberState, Node, ProposeError};

/// The peer RPC.
pub(crate) const PATH: &str = "/state-hash";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// For a large state on a slow disk. The connection's keep-alive detects a lost peer much sooner.
const HASH_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    Prepare { round: u64, algorithm: String },
    Hash { round: u64 },
    Publish(Comparison),
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Response {
    Accepted,
    Hashed { index: u64, outcome: Outcome },
    Unavailable(String),
}

/// This member's part in comparisons.
pub(crate) struct StateHashes {
    peers: Arc<Peers>,
    markers: Markers,
    pub latest: watch::Sender<Option<Comparison>>,
}

impl StateHashes {
    pub fn new(peers: Arc<Peers>, markers: Markers) -> Self {
        StateHashes { peers, markers, latest: watch::Sender::new(None) }
    }

    /// Coordinates one round.
    pub async fn compare(&self, node: &Node) -> Result<Comparison, ProposeError> {
        // The membership must be current, since it defines the majority.
        node.read_barrier().await?;
        let (round, members) = (rand::random(), node.members());
        let mut responses: Vec<_> = members.iter().map(|_| Response::Accepted).collect();
        self.advance(&members, &mut responses, &Request::Prepare { round, algorithm: ALGORITHM.to_owned() }).await;
        node.propose(markers::marker(round)).await?;
        self.advance(&members, &mut responses, &Request::Hash { round }).await;
        let comparison = gather(&members, &responses);
        self.advance(&members, &mut responses, &Request::Publish(comparison.clone())).await;
        Ok(comparison)
    }

    /// Sends the next request to the members that have not dropped out.
    async fn advance(&self, members: &[MemberState], responses: &mut [Response], request: &Request) {
        let remaining = members.iter().zip(responses).filter(|(_, last)| !matches!(last, Response::Unavailable(_)));
        let mut calls = Vec::new();
        for (member, last) in remaining {
            calls.push(coracle_tasks::boxed(async move { *last = self.call(member.id, request).await }));
        }
        join_all(calls).await;
    }

    async fn call(&self, id: u64, request: &Request) -> Response {
        if id == self.peers.identity.id {
            return self.respond(request).await;
        }
        let timeout = if matches!(request, Request::Hash { .. }) { HASH_TIMEOUT } else { REQUEST_TIMEOUT };
        let timeout = timeout + coracle_http::progress::slack(self.peers.latency(id).unwrap_or_default().round_trip);
        let body = serde_json::to_vec(request).unwrap_or_default();
        match tokio::time::timeout(timeout, self.peers.call(id, PATH, body.into())).await {
            Ok(Ok(body)) => serde_json::from_slice(&body).unwrap_or_else(unavailable),
            Ok(Err(error)) => unavailable(error),
            Err(_) => unavailable("the request timed out"),
        }
    }

    pub async fn respond(&self, request: &Request) -> Response {
        match request {
            Request::Prepare { algorithm, .. } if algorithm != ALGORITHM => {
                unavailable(format!("its version supports only {ALGORITHM}"))
            }
            Request::Prepare { round, .. } => match self.markers.expect(*round) {
                true => Response::Accepted,
                false => unavailable("too many comparisons are running"),
            },
            Request::Hash { round } => {
                let Some(state) = self.markers.state(*round).await else { return unavailable("it is catching up") };
                let (sender, receiver) = oneshot::channel();
                coracle_tasks::spawn_blocking(move || {
                    let response = hash(&state, &|| sender.is_closed());
                    drop(state);
                    drop(sender.send(response));
                });
                receiver.await.unwrap_or_else(|_| unavailable("hashing failed"))
            }
            Request::Publish(comparison) => {
                self.latest.send_if_modified(|latest| {
                    let is_newer = latest.as_ref().is_none_or(|latest| latest.index < comparison.index);
                    if is_newer {
                        *latest = Some(comparison.clone());
                    }
                    is_newer
                });
                Response::Accepted
            }
        }
    }
}

fn hash(state: &Pinned, is_cancelled: &dyn Fn() -> bool) -> Response {
    let Some(last) = Applied::decode(state.meta().meta.clone()).ok().and_then(|applied| applied.last) else {
        return unavailable("its state has no log position");
    };
    let outcome = match digest(state, is_cancelled) {
        Ok(Some(hash)) => Outcome::Hash(hash),
        Ok(None) => return unavailable("the comparison was cancelled"),
        Err(StoreError::Restoring) => return unavailable("it is installing a snapshot"),
        Err(error) => Outcome::Unreadable(explain(&error)),
    };
    Response::Hashed { index: last.index, outcome }
}

fn gather(members: &[MemberState], responses: &[Response]) -> Comparison {
    let index = responses.iter().find_map(|response| match response {
        Response::Hashed { index, .. } => Some(*index),
        _ => None,
    });
    let members = members.iter().zip(responses).map(|(member, response)| MemberHash {
        name: member.name.clone(),
        id: to_text(member.id),
        learner: member.learner,
        outcome: match response {
            Response::Hashed { index: at, outcome } if Some(*at) == index => outcome.clone(),
            Response::Unavailable(why) => Outcome::Unavailable(why.clone()),
            _ => Outcome::Unavailable("it has no hash at this index".to_owned()),
        },
    });
    Comparison { index: index.unwrap_or(0), algorithm: ALGORITHM.to_owned(), members: members.collect() }
}

fn unavailable(why: impl std::fmt::Display) -> Response {
    Response::Unavailable(why.to_string())
}
