//! Commands of a follower on their way to the leader.
//!
//! The request names the term it is meant for, so that a message that was held up never gets into the log of a later
//! leader; and the leader remembers the tickets of its term, so that a request may be repeated when its connection broke
//! and is still done once.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::entry::{Proposal, Ticket};
use crate::leadership::Leader;
use crate::node::Engine;
use crate::peers::link::CallError;
use crate::peers::wire::Forwarded;
use crate::peers::{Lane, Peers};
use crate::propose::{Submitted, submit};

/// Tickets that a leader remembers: many times what its peers can have under way.
const REMEMBERED: usize = 1024;
/// Before a request is repeated on a new connection.
const RETRY_DELAY: Duration = Duration::from_millis(30);

/// Commands to forward.
pub(crate) struct Forward {
    pub term: u64,
    pub leader: u64,
    pub ticket: u64,
    pub commands: Arc<[Bytes]>,
}

/// Hands commands to the leader of a term. Returns true when they are (or may be) in its log, false when they certainly
/// aren't and never will be by this call.
pub(crate) async fn forward(peers: Arc<Peers>, request: Forward, mut leader: watch::Receiver<Leader>) -> bool {
    let body = Forwarded::encode(request.term, request.ticket, &request.commands);
    let mut sent = false;
    loop {
        match peers.call_on(request.leader, Lane::Log, "/propose", body.clone()).await {
            Ok(_) => return true,
            Err(CallError::Refused { status, .. }) if status == StatusCode::INTERNAL_SERVER_ERROR => return true,
            Err(error) => {
                tracing::debug!(%error, leader = request.leader, "forwarding commands failed");
                sent |= matches!(error, CallError::Lost(_));
                // Even a refusal is no proof once a request is on a connection that broke: it may still arrive.
                if !sent {
                    return false;
                }
            }
        }
        // The leader of this very term distinguishes a repeated request from a new one.
        let changed = leader.wait_for(|now| now.term != request.term || now.id != Some(request.leader));
        if tokio::time::timeout(RETRY_DELAY, changed).await.is_ok() {
            return true;
        }
    }
}

/// The commands are not in the log and will not be.
const NOT_DONE: StatusCode = StatusCode::CONFLICT;

/// Forwarded commands were not done, or it is unknown.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum ForwardError {
    #[error("this member is not the leader in that term")]
    NotDone,
    #[error("leadership was lost after the commands were appended to the log")]
    Unknown,
    #[error("this member has stopped: {0}")]
    Stopped(String),
}

impl ForwardError {
    pub fn status(&self) -> StatusCode {
        match self {
            ForwardError::NotDone => NOT_DONE,
            // The caller waits for what it applies itself.
            ForwardError::Unknown | ForwardError::Stopped(_) => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ForwardState {
    UnderWay,
    Taken,
    NotDone,
}

/// The leader's memory of what was forwarded to it.
#[derive(Default)]
pub(crate) struct Forwards {
    seen: Arc<Mutex<Seen>>,
}

#[derive(Default)]
struct Seen {
    term: u64,
    fates: HashMap<Ticket, watch::Receiver<ForwardState>>,
    order: VecDeque<Ticket>,
}

impl Seen {
    /// The fate of a ticket that is known already; else it is noted, with the means to report its fate.
    fn note(
        &mut self,
        term: u64,
        ticket: Ticket,
    ) -> Result<watch::Sender<ForwardState>, watch::Receiver<ForwardState>> {
        if term < self.term {
            // A late request must not erase the tickets of the current term. A caller that repeats one distrusts a refusal.
            return Err(watch::channel(ForwardState::NotDone).1);
        }
        if term > self.term {
            *self = Seen { term, ..Seen::default() };
        }
        if let Some(fate) = self.fates.get(&ticket)
            && *fate.borrow() != ForwardState::NotDone
        {
            return Err(fate.clone());
        }
        let (sender, fate) = watch::channel(ForwardState::UnderWay);
        if self.fates.insert(ticket, fate).is_none() {
            self.order.push_back(ticket);
        }
        if self.order.len() > REMEMBERED
            && let Some(oldest) = self.order.pop_front()
        {
            self.fates.remove(&oldest);
        }
        Ok(sender)
    }
}

impl Forwards {
    /// Proposes commands of another member; returns when they are committed and applied.
    pub async fn propose(
        &self,
        raft: &Engine,
        peers: Arc<Peers>,
        origin: u64,
        forwarded: Forwarded,
    ) -> Result<(), ForwardError> {
        let Forwarded { term, ticket, commands } = forwarded;
        let ticket = Ticket { origin, number: ticket };
        let proposal = Proposal::decode(Some(ticket), commands).map_err(|_| ForwardError::NotDone)?;
        let noted = self.seen.lock().note(term, ticket);
        let sender = match noted {
            Ok(sender) => sender,
            Err(mut known) => {
                let fate = known.wait_for(|fate| *fate != ForwardState::UnderWay).await.map(|fate| *fate);
                return if matches!(fate, Ok(ForwardState::NotDone)) { Err(ForwardError::NotDone) } else { Ok(()) };
            }
        };
        let raft = raft.clone();
        // Goes on when the connection of the caller breaks: its fate must be reported to whoever asks again.
        let submitting = coracle_tasks::spawn(async move {
            let submitted = submit(&raft, &peers, term, proposal).await;
            sender.send_replace(if matches!(submitted, Submitted::NotDone) {
                ForwardState::NotDone
            } else {
                ForwardState::Taken
            });
            submitted
        });
        match submitting.await {
            Ok(Submitted::Applied) => Ok(()),
            Ok(Submitted::NotDone) => Err(ForwardError::NotDone),
            Ok(Submitted::Unknown) | Err(_) => Err(ForwardError::Unknown),
            Ok(Submitted::Stopped(reason)) => Err(ForwardError::Stopped(reason)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ticket_is_taken_once_in_a_term() {
        let mut seen = Seen::default();
        let ticket = Ticket { origin: 1, number: 2 };
        let sender = seen.note(5, ticket).unwrap();
        assert!(seen.note(5, ticket).is_err());
        sender.send_replace(ForwardState::Taken);
        assert!(seen.note(5, ticket).is_err());
        let again = seen.note(6, ticket).expect("another term has another log");
        again.send_replace(ForwardState::NotDone);
        assert!(seen.note(6, ticket).is_ok(), "what was not done may be asked for again");
    }

    #[test]
    fn a_request_of_an_earlier_term_is_refused_and_erases_nothing() {
        let (mut seen, ticket) = (Seen::default(), Ticket { origin: 1, number: 2 });
        let _under_way = seen.note(6, ticket).unwrap();
        assert_eq!(*seen.note(5, Ticket { number: 1, ..ticket }).unwrap_err().borrow(), ForwardState::NotDone);
        assert!(seen.note(6, ticket).is_err());
    }

    #[test]
    fn the_memory_is_bounded() {
        let mut seen = Seen::default();
        for number in 0..3 * REMEMBERED as u64 {
            assert!(seen.note(5, Ticket { origin: 1, number }).is_ok());
        }
        assert_eq!(seen.fates.len(), REMEMBERED);
    }
}
