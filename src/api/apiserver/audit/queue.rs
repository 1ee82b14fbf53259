//! The bounded way from requests to a backend, and what happens when the backend is slower than they are.
//!
//! | mode | a request | when the queue is full, or the backend fails |
//! | --- | --- | --- |
//! | `batch` | goes on at once | events are lost; how many is logged |
//! | `blocking` | waits until its events are written or sent | waits; events that could not be written are lost and logged |
//! | `blocking-strict` | likewise | likewise, and requests are refused whose arrival could not be recorded |

use super::event::Event;
use coracle_common::findings::{Code, Finding, Findings};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};

/// Most that the events of one queue may weigh, in bytes; those that carry objects are up to two thousand times as large as others.
const WEIGHT_MAX: usize = 32 << 20;
/// Losses are logged at most this often.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Whether requests wait for their events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Mode {
    Batch,
    Blocking,
    BlockingStrict,
}

/// What a backend receives.
pub enum Message {
    Event(Entry),
    /// Answered once everything before it is written or given up.
    Flush(oneshot::Sender<()>),
}

/// An event and who waits for it.
pub struct Entry {
    pub event: Arc<Event>,
    done: Option<oneshot::Sender<bool>>,
    weight: Option<Weight>,
}

impl Entry {
    /// Says whether the event is where it belongs, and makes room.
    pub fn settle(self, is_recorded: bool) {
        if let Some(done) = self.done {
            // Whoever waited may have left.
            let _ = done.send(is_recorded);
        }
        drop(self.weight);
    }
}

/// A part of [`WEIGHT_MAX`], given back when dropped.
struct Weight {
    amount: usize,
    held: Arc<AtomicUsize>,
}

impl Drop for Weight {
    fn drop(&mut self) {
        self.held.fetch_sub(self.amount, Ordering::Relaxed);
    }
}

/// The sending end.
#[derive(Clone)]
pub struct Queue {
    sender: mpsc::Sender<Message>,
    mode: Mode,
    held: Arc<AtomicUsize>,
    losses: Arc<DroppedEvents>,
}

impl Queue {
    /// A queue of up to `length` events for the named backend.
    pub fn new(
        backend: &'static str,
        mode: Mode,
        length: usize,
    ) -> (Queue, mpsc::Receiver<Message>, Arc<DroppedEvents>) {
        let (sender, receiver) = mpsc::channel(length);
        let losses = Arc::new(DroppedEvents {
            backend,
            count: AtomicU64::new(0),
            reported: Mutex::new(None),
            findings: OnceLock::new(),
        });
        (Queue { sender, mode, held: Arc::default(), losses: losses.clone() }, receiver, losses)
    }

    /// From now on a backend that fails is a finding.
    pub fn report_to(&self, findings: &Findings) {
        self.losses.findings.get_or_init(|| findings.clone());
    }

    /// Hands an event over as the mode says. False when the request may not go on.
    pub async fn put(&self, event: Arc<Event>) -> bool {
        if self.mode == Mode::Batch {
            self.offer(event);
            return true;
        }
        let (done, outcome) = oneshot::channel();
        let entry = Entry { event, done: Some(done), weight: None };
        let is_recorded = self.sender.send(Message::Event(entry)).await.is_ok() && outcome.await.unwrap_or(false);
        is_recorded || self.mode == Mode::Blocking
    }

    /// Hands an event over without waiting; it is lost when there is no room.
    pub fn offer(&self, event: Arc<Event>) {
        let weight = Weight { amount: event.weight(), held: self.held.clone() };
        if self.held.fetch_add(weight.amount, Ordering::Relaxed) > WEIGHT_MAX {
            return self.losses.add(1, &"the backend is too slow, the queue is full");
        }
        let entry = Entry { event, done: None, weight: Some(weight) };
        if let Err(error) = self.sender.try_send(Message::Event(entry)) {
            let why = match error {
                mpsc::error::TrySendError::Full(_) => "the backend is too slow, the queue is full",
                mpsc::error::TrySendError::Closed(_) => "the backend has stopped",
            };
            self.losses.add(1, &why);
        }
    }

    /// Waits until everything handed over so far is written or given up.
    pub async fn flush(&self) {
        let (done, flushed) = oneshot::channel();
        if self.sender.send(Message::Flush(done)).await.is_ok() {
            let _ = flushed.await;
        }
    }
}

/// Counts events that did not get through, and says so in the server's log.
pub struct DroppedEvents {
    backend: &'static str,
    /// Not reported yet.
    count: AtomicU64,
    reported: Mutex<Option<Instant>>,
    findings: OnceLock<Findings>,
}

impl DroppedEvents {
    pub fn add(&self, events: usize, why: &dyn std::fmt::Display) {
        self.count.fetch_add(events as u64, Ordering::Relaxed);
        let mut reported = self.reported.lock();
        if reported.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL) {
            *reported = Some(Instant::now());
            let events = self.count.swap(0, Ordering::Relaxed);
            tracing::error!(backend = self.backend, events, %why, "audit events were lost");
        }
    }

    /// The backend takes no events. Whoever reads Nodes reads the finding, so `why` must hold no credential.
    pub fn failing(&self, why: &dyn std::fmt::Display) {
        let what = format!("the audit {} records no events: {why}", self.backend);
        self.set_finding(Some(Finding::new(what, "repair the audit backend; see the server's log for details")));
    }

    fn set_finding(&self, finding: Option<Finding>) {
        if let Some(findings) = self.findings.get() {
            findings.set_for(Code::Audit, self.backend, finding);
        }
    }

    /// Reports what was lost since the last report, once the backend works again.
    pub fn recovered(&self) {
        self.set_finding(None);
        if self.reported.lock().take().is_some() {
            let events = self.count.swap(0, Ordering::Relaxed);
            tracing::info!(backend = self.backend, more_lost = events, "audit events are being recorded again");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::audit::testing::event;

    fn settle(message: Option<Message>, is_recorded: bool) {
        let Some(Message::Event(entry)) = message else { panic!("no event") };
        entry.settle(is_recorded);
    }

    #[tokio::test]
    async fn a_full_queue_loses_events_but_holds_nobody_up() {
        let (queue, mut receiver, losses) = Queue::new("log", Mode::Batch, 2);
        for _ in 0..5 {
            assert!(queue.put(event("a")).await);
        }
        // The first loss is reported at once, the others with the next report.
        assert_eq!(losses.count.load(Ordering::Relaxed), 2);
        settle(receiver.recv().await, true);
        settle(receiver.recv().await, true);
        assert_eq!(queue.held.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn blocking_waits_for_the_backend_and_strict_refuses_when_it_fails() {
        for (mode, is_recorded, may_go_on) in
            [(Mode::Blocking, false, true), (Mode::BlockingStrict, true, true), (Mode::BlockingStrict, false, false)]
        {
            let (queue, mut receiver, _) = Queue::new("log", mode, 1);
            let mut put = std::pin::pin!(queue.put(event("a")));
            assert!(futures::poll!(put.as_mut()).is_pending());
            settle(receiver.recv().await, is_recorded);
            assert_eq!(put.await, may_go_on, "{mode:?}");
            drop(receiver);
            assert_eq!(queue.put(event("a")).await, mode == Mode::Blocking);
        }
    }
}
