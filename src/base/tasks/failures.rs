//! The failures of this process: at most one record for each [`Task`].

use std::sync::{Arc, LazyLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::{Critical, Task};

/// Ends the process.
pub type FatalHandler = dyn Fn(Critical) + Send + Sync;

static FAILURES: LazyLock<watch::Sender<Vec<Failure>>> = LazyLock::new(watch::Sender::default);
static HANDLER: Mutex<Option<Weak<FatalHandler>>> = Mutex::new(None);

/// The last failure of a task. It omits the panic's message, which may quote a Secret.
#[derive(Clone, Debug)]
pub struct Failure {
    /// What failed.
    pub task: Task,
    /// Which instance of it, such as a pod or a controller; may be empty.
    pub subject: String,
    /// The end of its back-off.
    pub restart_at: Instant,
    /// Failures of all instances since the process started.
    pub count: u64,
}

/// The tasks that have failed, and each change of them.
#[must_use]
pub fn subscribe() -> watch::Receiver<Vec<Failure>> {
    FAILURES.subscribe()
}

/// Calls `handler`, for as long as the caller keeps it, on the thread on which a critical task has panicked.
pub fn on_fatal(handler: &Arc<FatalHandler>) {
    *HANDLER.lock() = Some(Arc::downgrade(handler));
}

/// Logs and counts a failure after which the task pauses for `delay`.
pub fn record(task: Task, subject: &str, cause: &str, delay: Duration) {
    tracing::error!(task = task.name(), subject, cause, backoff = ?delay, "a task failed");
    let failure = Failure { task, subject: subject.to_owned(), restart_at: Instant::now() + delay, count: 1 };
    FAILURES.send_modify(|all| match all.iter_mut().find(|last| last.task == task) {
        Some(last) => *last = Failure { count: last.count + 1, ..failure },
        None => all.push(failure),
    });
}

pub(crate) fn fatal(task: Critical, cause: &str) {
    // Held throughout, so that tasks which fail in consequence do not compete with the first.
    let handler = HANDLER.lock();
    tracing::error!(task = task.name(), cause, "a critical task failed");
    if let Some(handler) = handler.as_ref().and_then(Weak::upgrade) {
        handler(task);
    }
}
