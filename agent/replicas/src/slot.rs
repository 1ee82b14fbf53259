//! What the agent remembers of one copy: its ticket, and its work in the background.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use coracle_apimachinery::error_chain::explain;
use coracle_tasks::Task;
use coracle_volume_types::replicated::{Progress, Transfer};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::Error;
use crate::machine::{Lock, Machine, Scope};

/// How long an order waits for slow work. The leader repeats an order whose work is still running.
pub(crate) const WORK_TIMEOUT: Duration = Duration::from_secs(2);
/// A copy without a transfer is forgotten after so long without a request.
const LIFETIME: Duration = Duration::from_mins(10);

/// The slots by the IDs of their copies.
#[derive(Default)]
pub(crate) struct Slots {
    all: Mutex<BTreeMap<String, (Arc<Slot>, Instant)>>,
    /// It is sent whenever a copy may have changed.
    pub changes: watch::Sender<()>,
}

/// Only the holder of the copy's lock uses the ticket and the work.
pub(crate) struct Slot {
    id: String,
    ticket: Mutex<Option<u64>>,
    /// The latest work, until an order has taken its result.
    work: Mutex<Option<Work>>,
    pub transfer: Mutex<Option<Transfer>>,
    changes: watch::Sender<()>,
}

struct Work {
    name: &'static str,
    result: Receiver<Result<(), Error>>,
}

impl Slots {
    pub fn get(&self, id: &str) -> Arc<Slot> {
        let mut all = self.all.lock();
        all.retain(|_, (slot, used)| {
            used.elapsed() < LIFETIME || Arc::strong_count(slot) > 1 || slot.transfer.lock().is_some()
        });
        let (slot, used) = all.entry(id.to_owned()).or_insert_with(|| {
            let (id, changes) = (id.to_owned(), self.changes.clone());
            let slot =
                Slot { id, ticket: Mutex::default(), work: Mutex::default(), transfer: Mutex::default(), changes };
            (Arc::new(slot), Instant::now())
        });
        *used = Instant::now();
        slot.clone()
    }

    pub fn transfer(&self, id: &str) -> Option<Transfer> {
        self.all.lock().get(id).and_then(|(slot, _)| slot.transfer.lock().clone())
    }
}

impl Slot {
    /// Makes all earlier tickets void.
    pub fn issue_ticket(&self) -> u64 {
        *self.ticket.lock().insert(rand::random())
    }

    /// A ticket serves for one order.
    pub fn redeem(&self, ticket: u64) -> Result<(), Error> {
        if self.ticket.lock().take() == Some(ticket) { Ok(()) } else { Err(Error::StaleTicket) }
    }

    /// Whether no order has taken the result of this work yet.
    pub fn is_pending(&self, name: &str) -> bool {
        self.work.lock().as_ref().is_some_and(|work| work.name == name)
    }

    /// Runs work that may block on another thread, and waits a short time for it. If the same work has failed since the last order,
    /// this returns that failure.
    pub fn run(
        self: &Arc<Self>,
        machine: &Machine,
        name: &'static str,
        work: impl FnOnce(&Lock) -> Result<(), Error> + Send + 'static,
    ) -> Result<(), Error> {
        let is_repeated = self.is_pending(name);
        match self.finish() {
            Err(error) if is_repeated || matches!(error, Error::Running(_)) => return Err(error),
            _ => {}
        }
        self.start(machine, name, work)?;
        self.finish()
    }

    /// Begins a transfer, whose work returns the path of the data.
    pub fn begin_transfer(
        self: &Arc<Self>,
        machine: &Machine,
        name: &str,
        work: impl FnOnce(&Lock) -> Result<String, Error> + Send + 'static,
    ) -> Result<(), Error> {
        if let Err(error @ Error::Running(_)) = self.finish() {
            return Err(error);
        }
        let (slot, own) = (self.clone(), name.to_owned());
        // It is held until the start is recorded, so that the end is recorded later.
        let mut transfer = self.transfer.lock();
        self.start(machine, "a transfer", move |lock| {
            let progress = match Task::BlockingWork.contain(&slot.id, || work(lock)).unwrap_or(Err(Error::Internal)) {
                Ok(path) => Progress::Done { path },
                Err(error) => Progress::Failed { message: explain(&error) },
            };
            if let Some(transfer) = slot.transfer.lock().as_mut().filter(|transfer| transfer.name == own) {
                transfer.progress = progress;
            }
            Ok(())
        })?;
        *transfer = Some(Transfer { name: name.to_owned(), progress: Progress::Running });
        Ok(())
    }

    fn start(
        self: &Arc<Self>,
        machine: &Machine,
        name: &'static str,
        work: impl FnOnce(&Lock) -> Result<(), Error> + Send + 'static,
    ) -> Result<(), Error> {
        let lock = machine.lock(Scope::Work(&self.id), WORK_TIMEOUT)?;
        let (slot, (sender, result)) = (self.clone(), mpsc::channel());
        let run = move || {
            let result = work(&lock);
            drop(lock);
            drop(sender.send(result));
            slot.changes.send_replace(());
        };
        std::thread::Builder::new()
            .name("replica-work".into())
            .spawn(run)
            .map_err(Error::io("start a thread for", name))?;
        *self.work.lock() = Some(Work { name, result });
        Ok(())
    }

    /// Takes the result of the latest work.
    fn finish(&self) -> Result<(), Error> {
        let Some(work) = self.work.lock().take() else { return Ok(()) };
        match work.result.recv_timeout(WORK_TIMEOUT) {
            Ok(result) => result,
            Err(RecvTimeoutError::Disconnected) => Err(Error::Internal),
            Err(RecvTimeoutError::Timeout) => Err(Error::Running(self.work.lock().insert(work).name)),
        }
    }
}
