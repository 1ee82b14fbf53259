//! Bounds the bytes on their way from the watches to their reader.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use coracle_apimachinery::client::watch::Event;
use coracle_routes::table::Name;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, mpsc};

use crate::watch::Subject;

/// Updates that wait for the reader, and so the most that one batch adds to those of the lists in progress.
pub(crate) const QUEUE_LENGTH: usize = 256;
const QUEUE_BYTES: u32 = 4 << 20;
/// The Secrets and ConfigMaps of one namespace that are listed at once.
pub(crate) const TURNS: usize = 8;
/// The same for all namespaces together.
const COMMON_TURNS: usize = 32;

/// What a task sends.
pub(crate) enum Update {
    Event(Event),
    /// This Secret or ConfigMap has been created, changed or deleted.
    Changed(Name),
    /// The API has no readable version of the kind.
    NotServed,
    /// The first list has not ended in time.
    Overdue,
}

impl Update {
    /// The bytes that it takes of the queue.
    pub(crate) fn size(&self) -> u32 {
        match self {
            Self::Event(Event::Applied(object) | Event::Deleted(object)) => {
                object.json.len().min(QUEUE_BYTES as usize) as u32
            }
            _ => 0,
        }
    }
}

pub(crate) struct Message {
    pub subject: Subject,
    /// Distinguishes the task from earlier ones of the same subject.
    pub number: u64,
    pub update: Update,
    _room: OwnedSemaphorePermit,
}

pub(crate) struct Queue {
    pub receiver: mpsc::Receiver<Message>,
    sender: mpsc::Sender<Message>,
    room: Arc<Semaphore>,
    turns: BTreeMap<String, Weak<Semaphore>>,
    common_turns: Arc<Semaphore>,
}

impl Queue {
    pub(crate) fn new() -> Self {
        let (sender, receiver) = mpsc::channel(QUEUE_LENGTH);
        Self {
            receiver,
            sender,
            room: Arc::new(Semaphore::new(QUEUE_BYTES as usize)),
            turns: BTreeMap::new(),
            common_turns: Arc::new(Semaphore::new(COMMON_TURNS)),
        }
    }

    pub(crate) fn sender(&mut self, subject: Subject, number: u64) -> Sender {
        let turns = match &subject {
            Subject::One(_, name) => {
                Some(Turns { own: self.turns_of(&name.namespace), common: self.common_turns.clone() })
            }
            _ => None,
        };
        Sender { subject, number, turns, channel: self.sender.clone(), room: self.room.clone() }
    }

    fn turns_of(&mut self, namespace: &str) -> Arc<Semaphore> {
        self.turns.get(namespace).and_then(Weak::upgrade).unwrap_or_else(|| {
            self.turns.retain(|_, turns| turns.strong_count() > 0);
            let turns = Arc::new(Semaphore::new(TURNS));
            self.turns.insert(namespace.to_owned(), Arc::downgrade(&turns));
            turns
        })
    }
}

/// The turns to list an object of one namespace.
#[derive(Clone)]
pub(crate) struct Turns {
    own: Arc<Semaphore>,
    common: Arc<Semaphore>,
}

impl Turns {
    /// Waits for a turn, which ends when the result is dropped.
    pub(crate) async fn acquire(&self) -> Option<[SemaphorePermit<'_>; 2]> {
        let own = self.own.acquire().await.ok()?;
        let common = self.common.acquire().await.ok()?;
        Some([own, common])
    }
}

/// One task's end of the queue.
#[derive(Clone)]
pub(crate) struct Sender {
    pub subject: Subject,
    /// Only a single object needs a turn for its list.
    pub turns: Option<Turns>,
    number: u64,
    channel: mpsc::Sender<Message>,
    room: Arc<Semaphore>,
}

impl Sender {
    /// Waits for room. Returns false if the reader is gone.
    pub(crate) async fn send(&self, update: Update) -> bool {
        let Ok(room) = self.room.clone().acquire_many_owned(update.size()).await else { return false };
        self.channel
            .send(Message { subject: self.subject.clone(), number: self.number, update, _room: room })
            .await
            .is_ok()
    }
}
