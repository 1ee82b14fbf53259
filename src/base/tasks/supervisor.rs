//! Catches the failure of a task, records it, and starts the task again. The generic functions only box their arguments.

use std::any::Any;
use std::fmt::Display;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt, select};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::budget::{Account, Exceeded};
use crate::workers::{Polling, TaskScope};
use crate::{Critical, Task, failures, injection};

/// First and longest delay before a restart.
const RESTART_DELAY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(30));
/// After a run of this length the delays begin anew.
const STABLE_TIME: Duration = Duration::from_secs(60);

type Panic = Box<dyn Any + Send>;
type Factory = Box<dyn FnMut() -> BoxFuture<'static, ()> + Send>;

/// Supervises one instance of a task.
#[must_use]
pub struct Supervisor {
    task: Task,
    subject: String,
    stop: CancellationToken,
    stops_itself: bool,
    may_return: bool,
}

impl Task {
    /// For a task that is dropped at `stop`. To return earlier is a failure.
    pub fn until(self, stop: &CancellationToken) -> Supervisor {
        Supervisor { task: self, subject: String::new(), stop: stop.clone(), stops_itself: false, may_return: false }
    }

    /// For a task that observes `stop` itself, and may clean up after it. To return earlier is a failure.
    pub fn observing(self, stop: &CancellationToken) -> Supervisor {
        Supervisor { stops_itself: true, ..self.until(stop) }
    }

    /// For a task that ends with its owner, which aborts it or closes its channel.
    pub fn owned(self) -> Supervisor {
        self.observing(&CancellationToken::new()).may_return()
    }

    /// Runs the body of a thread until it returns. Its argument is true after a panic: it must then distrust what was being changed.
    pub fn run_blocking(self, subject: &str, body: &mut dyn FnMut(bool)) {
        let _scope = TaskScope::enter(self);
        let mut delay = Duration::ZERO;
        loop {
            let begin = Instant::now();
            let Err(panic) = catch(self.name(), &mut || body(!delay.is_zero())) else { return };
            delay = next_delay(delay, begin.elapsed());
            failures::record(self, subject, message(&panic), delay);
            std::thread::sleep(delay);
        }
    }

    /// Runs one unit of work whose caller has its own way to retry. `None`: it panicked, which is recorded.
    pub fn contain<T>(self, subject: &dyn Display, work: impl FnOnce() -> T) -> Option<T> {
        let _scope = TaskScope::enter(self);
        let (mut work, mut output) = (Some(work), None);
        self.record(subject, catch(self.name(), &mut || output = work.take().map(|work| work())));
        output
    }

    /// As [`Task::contain`], for a future.
    pub async fn contain_future<T: Send>(self, subject: &(dyn Display + Sync), work: BoxFuture<'_, T>) -> Option<T> {
        let mut output = None;
        let outcome = self.catch_metered(pin!(async { output = Some(work.await) })).await;
        self.record(subject, outcome);
        output
    }

    async fn catch_metered(self, mut work: Pin<&mut (dyn Future<Output = ()> + Send + '_)>) -> Result<(), Panic> {
        let metered = poll_fn(|context| {
            let (_scope, _polling) = (TaskScope::enter(self), Polling::begin(self.name()));
            let _frame = Account::for_poll(self.poll_budget()).enter();
            work.as_mut().poll(context)
        });
        catch_future(self.name(), pin!(metered)).await
    }

    fn record(self, subject: &dyn Display, outcome: Result<(), Panic>) {
        if let Err(panic) = outcome {
            failures::record(self, &subject.to_string(), message(&panic), Duration::ZERO);
        }
    }
}

impl Supervisor {
    /// Distinguishes this instance from others in the log and the finding.
    pub fn about(self, subject: &str) -> Self {
        Self { subject: subject.to_owned(), ..self }
    }

    /// A return is no failure: the task's feature is unused, its work is done, or it has reported its own error.
    pub fn may_return(self) -> Self {
        Self { may_return: true, ..self }
    }

    /// Each run starts from a clone of `arguments`. The first call of `start` happens before this returns.
    pub fn run<A, F>(self, arguments: A, start: fn(A) -> F) -> BoxFuture<'static, ()>
    where
        A: Clone + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        self.run_factory(Box::new(move || Box::pin(start(arguments.clone()))))
    }

    fn run_factory(self, mut start: Factory) -> BoxFuture<'static, ()> {
        self.run_with((Some(start()), start), |(first, start)| first.take().unwrap_or_else(start))
    }

    /// All runs share `state`, such as the receiver of a channel. A panic may leave it half changed.
    pub fn run_with<S: Send + 'static>(
        self,
        state: S,
        start: fn(&mut S) -> BoxFuture<'_, ()>,
    ) -> BoxFuture<'static, ()> {
        self.supervise(Box::new(Stateful { state, start }))
    }

    fn supervise(self, mut body: Box<dyn Body>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut delay = Duration::ZERO;
            loop {
                let begin = Instant::now();
                let run = async {
                    if self.stops_itself {
                        body.start().await;
                    } else {
                        select(pin!(self.stop.cancelled()), body.start()).await;
                    }
                };
                let outcome = self.task.catch_metered(pin!(run)).await;
                let cause = match outcome {
                    Ok(()) if self.may_return => return,
                    // What it depends on may observe the same shutdown a moment earlier, through another token.
                    Ok(()) if self.stops_within(RESTART_DELAY.0).await => return,
                    Ok(()) => "it returned unexpectedly".to_owned(),
                    Err(panic) => message(&panic).to_owned(),
                };
                delay = next_delay(delay, begin.elapsed());
                failures::record(self.task, &self.subject, &cause, delay);
                if self.stops_within(delay).await {
                    return;
                }
            }
        })
    }

    async fn stops_within(&self, delay: Duration) -> bool {
        self.stop.is_cancelled() || Box::pin(tokio::time::timeout(delay, self.stop.cancelled())).await.is_ok()
    }
}

impl Critical {
    /// A panic of `task` ends the process. It may return, because these tasks end with the part that they serve.
    pub fn run(self, mut task: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            if let Err(panic) = catch_future(self.name(), task.as_mut()).await {
                failures::fatal(self, message(&panic));
            }
        })
    }

    /// As [`Critical::run`], for the body of a thread.
    pub fn run_blocking(self, body: Box<dyn FnOnce()>) {
        let mut body = Some(body);
        if let Err(panic) = catch(self.name(), &mut || body.take().map_or((), |body| body())) {
            failures::fatal(self, message(&panic));
        }
    }
}

trait Body: Send {
    fn start(&mut self) -> BoxFuture<'_, ()>;
}

struct Stateful<S> {
    state: S,
    start: fn(&mut S) -> BoxFuture<'_, ()>,
}

impl<S: Send> Body for Stateful<S> {
    fn start(&mut self) -> BoxFuture<'_, ()> {
        (self.start)(&mut self.state)
    }
}

fn catch(name: &'static str, work: &mut dyn FnMut()) -> Result<(), Panic> {
    catch_unwind(AssertUnwindSafe(|| {
        injection::panic_if_pending(name);
        work();
    }))
}

async fn catch_future(name: &'static str, work: Pin<&mut (dyn Future<Output = ()> + Send + '_)>) -> Result<(), Panic> {
    if cfg!(debug_assertions) {
        return AssertUnwindSafe(select(Box::pin(injection::panic_on_request(name)), work))
            .catch_unwind()
            .await
            .map(drop);
    }
    AssertUnwindSafe(work).catch_unwind().await
}

fn next_delay(last: Duration, run_time: Duration) -> Duration {
    if run_time >= STABLE_TIME { RESTART_DELAY.0 } else { (last * 2).clamp(RESTART_DELAY.0, RESTART_DELAY.1) }
}

pub(crate) fn message(panic: &Panic) -> &str {
    let text = match panic.downcast_ref() {
        Some(Exceeded::Memory(_) | Exceeded::Pool) => Some("it exceeded its memory budget"),
        Some(Exceeded::Cpu(_)) => Some("it exceeded its CPU budget"),
        None => panic.downcast_ref::<&str>().copied(),
    };
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("a panic without a message")
}
