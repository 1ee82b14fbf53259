//! tokio compiles its task machinery for each type of future or closure, about 10 KiB each time. Boxed, they share one copy for
//! each type of result.

use std::panic::{AssertUnwindSafe, Location, catch_unwind, resume_unwind};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::task::JoinHandle;

use crate::budget::{Account, Exceeded};
use crate::supervisor::message;
use crate::{Task, failures, workers};

/// [`tokio::spawn`] of the boxed future.
#[track_caller]
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(workers::named(Location::caller().file(), boxed(future)))
}

/// [`tokio::task::spawn_blocking`] of the boxed closure. A panic is also recorded, since many callers continue without the result.
/// The work counts against the budget of the caller's unit.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    spawn_recorded(Box::new(work))
}

fn spawn_recorded<T: Send + 'static>(work: Box<dyn FnOnce() -> T + Send>) -> JoinHandle<T> {
    let account = Account::inherited();
    tokio::task::spawn_blocking(|| {
        let _frame = account.map(Account::enter);
        catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
            if !panic.is::<Exceeded>() {
                failures::record(Task::BlockingWork, "", message(&panic), Duration::ZERO);
            }
            resume_unwind(panic)
        })
    })
}

/// Erases the type of a future, for the `spawn` of a tracker, a set or a runtime.
pub fn boxed<'a, T>(future: impl Future<Output = T> + Send + 'a) -> BoxFuture<'a, T> {
    Box::pin(future)
}
