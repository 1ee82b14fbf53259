//! The log entries at which this member pins its state.
//!
//! A marker is a transaction that only reads, so every release can apply it. One that is not expected, as in a replay, costs nothing.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_store::{Command, Op, Pinned, Txn};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::entry::{Proposal, frame_command};

/// Rounds that may wait for their marker at once.
const MAX_EXPECTED: usize = 16;
/// A round whose coordinator is lost releases its pin after this time.
const EXPIRY: Duration = Duration::from_secs(30);
/// A member that is further behind takes no part.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// The markers that this member expects; clones share them.
#[derive(Clone, Default)]
pub(crate) struct Markers(Arc<Mutex<Vec<Expected>>>);

struct Expected {
    round: u64,
    command: Bytes,
    sender: Option<oneshot::Sender<Pinned>>,
    receiver: Option<oneshot::Receiver<Pinned>>,
}

impl Markers {
    /// False if too many rounds are open.
    pub(super) fn expect(&self, round: u64) -> bool {
        let mut all = self.0.lock();
        if all.len() >= MAX_EXPECTED {
            return false;
        }
        let (sender, receiver) = oneshot::channel();
        let command = frame_command(&marker(round));
        all.push(Expected { round, command, sender: Some(sender), receiver: Some(receiver) });
        let markers = Arc::downgrade(&self.0);
        coracle_tasks::spawn(async move {
            tokio::time::sleep(EXPIRY).await;
            if let Some(markers) = markers.upgrade() {
                Markers(markers).remove(round);
            }
        });
        true
    }

    /// The rounds that need the state exactly after this entry.
    pub fn reached(&self, entry: &Proposal) -> Vec<oneshot::Sender<Pinned>> {
        let mut all = self.0.lock();
        let marked = all.iter_mut().filter(|expected| entry.commands.contains(&expected.command));
        marked.filter_map(|expected| expected.sender.take()).collect()
    }

    /// The state at the marker; none if that is not applied in time, or arrives inside a snapshot.
    pub(super) async fn state(&self, round: u64) -> Option<Pinned> {
        let receiver = self.0.lock().iter_mut().find(|expected| expected.round == round)?.receiver.take()?;
        let pinned = tokio::time::timeout(CATCH_UP_TIMEOUT, receiver).await;
        self.remove(round);
        pinned.ok()?.ok()
    }

    fn remove(&self, round: u64) {
        self.0.lock().retain(|expected| expected.round != round);
    }
}

pub(super) fn marker(round: u64) -> Command {
    let key = format!("/coracle/state-hash/{round:016x}").into();
    Command::Txn(Txn { then: vec![Op::Get { key }], ..Txn::default() })
}
