//! The runtime of control loops: the scheduler and all controllers are built from it.
//!
//! Everything here acts only while this server leads: gaining leadership starts a [`Term`] (informers, controllers,
//! scheduler), losing it ends the term. All reads come from informers' caches, all writes go through the
//! API under the controller's own service account.
//!
//! Even a brief lapse of the leader's lease ends the term, because controllers must not judge nodes without a majority.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`Term`] | one period of leadership: what controllers are built from |
//! | [`standby`] | the term that a follower of a large cluster prepares |
//! | [`queue`], [`runner`] | keys to work on, who works on them |
//! | `parked` | keys that wait for room in their namespace |
//! | `isolation` | keeps the long reconciles of one namespace from delaying others |
//! | `undecodable` | finds and reports the object that a reconcile could not decode |
//! | [`pass_writer`] | the writes of a pass over all namespaces |
//! | [`enqueue`] | which keys a change concerns |
//! | [`event`] | events for people |
//! | [`metrics`] | what queues count |
//! | [`discovery`] | what the API serves, custom resources included |
//!
//! | task | owns | starts | ends |
//! | --- | --- | --- | --- |
//! | leadership | the term | [`run`] | shutdown |
//! | informer, one per resource | its cache | first use in a term | end of the term, unless [`standby`] keeps it |
//! | controller | keys in work | begin of a term | end of the term |
//! | event recorder | counts of known events | begin of a term | end of the term |
#![forbid(unsafe_code)]

pub mod discovery;
pub mod enqueue;
pub mod event;
mod isolation;
pub mod metrics;
mod parked;
pub mod pass_writer;
pub mod queue;
pub mod runner;
pub mod standby;
mod undecodable;

use std::future::Future;
use std::sync::Arc;

use coracle_apimachinery::client::{Api, Client, Informers};
use coracle_tasks::{Critical, Task};
use futures::future::{BoxFuture, FutureExt};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use self::discovery::{Discovery, Served};
pub use self::enqueue::{enqueue_owner, enqueue_self, enqueue_self_for, same_group};
pub use self::event::{EventType, Events, Recorder};
pub use self::queue::Queue;
pub use self::runner::{Controller, Next, Reconcile, ReconcileError};
pub use self::standby::Standby;

/// The user that informers list and watch as.
pub const INFORMER_USER: &str = "system:kube-controller-manager";

/// What controllers get from the server they run in.
#[derive(Clone)]
pub struct Context {
    /// A client for a user name: `system:kube-controller-manager`, `system:kube-scheduler` or
    /// `system:serviceaccount:kube-system:<controller>` (which belongs to the groups of service accounts).
    pub client_for: Arc<dyn Fn(&str) -> Client + Send + Sync>,
    /// Whether this server leads.
    pub leadership: watch::Receiver<bool>,
    /// Ends everything.
    pub shutdown: CancellationToken,
}

impl Context {
    /// Waits until this server leads, or does not. Returns false at shutdown.
    async fn leadership_is(&self, leads: bool) -> bool {
        let mut leadership = self.leadership.clone();
        let reached = async { leadership.wait_for(|now| *now == leads).await.is_ok() };
        self.shutdown.run_until_cancelled(reached).await == Some(true) && !self.shutdown.is_cancelled()
    }
}

/// One period of leadership: what controllers are built from. It may be set up before it begins ([`standby`]).
pub struct Term {
    /// The server's context.
    pub context: Context,
    /// The shared caches.
    pub informers: Arc<Informers>,
    /// The event recorder.
    pub recorder: Recorder,
    /// Ends with the term.
    pub cancel: CancellationToken,
    /// A latch: cancelled when this server leads and the caches are current.
    active: CancellationToken,
    tasks: TaskTracker,
    queues: Mutex<Vec<Arc<Queue>>>,
}

impl Term {
    fn new(context: &Context, informers: Arc<Informers>) -> Term {
        let cancel = context.shutdown.child_token();
        let tasks = TaskTracker::new();
        let (recorder, write_events) = Recorder::new();
        let (active, queues) = (CancellationToken::new(), Mutex::default());
        let term = Term { context: context.clone(), informers, recorder, cancel, active, tasks, queues };
        term.spawn_when_active(term.cancel.clone().run_until_cancelled_owned(write_events));
        term
    }

    /// Ends everything but the caches.
    async fn stop(self) -> Arc<Informers> {
        self.cancel.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        self.informers
    }

    /// The first poll cancels the tasks and the caches, so neither outlives a call that is dropped while it waits.
    async fn end(self) {
        let informers = self.informers.clone();
        futures::future::join(self.stop(), informers.end()).await;
    }

    /// Resolves when this server leads and no cache is older than the start of its leadership.
    pub fn activated(&self) -> impl Future<Output = ()> + Clone + Send + use<> {
        self.active.clone().cancelled_owned().shared()
    }

    fn spawn_when_active(&self, task: impl Future + Send + 'static) {
        let activated = self.cancel.clone().run_until_cancelled_owned(self.active.clone().cancelled_owned());
        // Boxed, or the wrapper would hold room for it twice.
        let task = task.map(drop).boxed();
        self.tasks.spawn(coracle_tasks::boxed(async move {
            if activated.await.is_some() {
                task.await;
            }
        }));
    }

    /// The API as the service account of a controller sees it.
    pub fn api(&self, controller: &str) -> Api {
        self.api_as(&format!("system:serviceaccount:kube-system:{controller}"))
    }

    /// The API as a user sees it.
    pub fn api_as(&self, user: &str) -> Api {
        Api::new((self.context.client_for)(user), self.informers.clone())
    }

    /// Runs a controller until the term ends; a panic ends only the reconcile it happened in.
    pub fn start(&self, controller: Controller) {
        let events = self.recorder.events(&self.api_as(INFORMER_USER), controller.name);
        self.queues.lock().push(controller.queue.clone());
        let controller = Arc::new(controller);
        let cancel = self.cancel.clone();
        self.start_task(controller.name, move || {
            let (controller, events, cancel) = (controller.clone(), events.clone(), cancel.clone());
            async move { controller.run(&events, cancel).await }
        });
    }

    /// Runs a task until the term ends, again if it ends or panics before.
    pub fn start_task<F>(&self, name: &'static str, start: impl FnMut() -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.spawn_when_active(self.supervise(name, start));
    }

    /// As [`Term::start_task`], but also while the term is only prepared. The task must not write before [`Term::activated`].
    pub fn start_standby_task<F>(&self, name: &'static str, start: impl FnMut() -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.tasks.spawn(self.supervise(name, start));
    }

    fn supervise<F>(&self, name: &str, start: impl FnMut() -> F + Send + 'static) -> BoxFuture<'static, ()>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        Task::Controller.until(&self.cancel).about(name).run_with(start, |start| Box::pin(start()))
    }
}

/// Calls `start` at the begin of every period in which this server leads; what it starts ends with the period.
pub fn run(context: Context, start: impl Fn(&Term) + Send + 'static) -> JoinHandle<()> {
    run_with_standby(context, Standby::never(), start)
}

/// As [`run`], with terms that `standby` has prepared.
pub fn run_with_standby(context: Context, standby: Standby, start: impl Fn(&Term) + Send + 'static) -> JoinHandle<()> {
    coracle_tasks::spawn(Critical::Leadership.run(Box::pin(async move {
        let mut prepared = None;
        loop {
            let leads = tokio::select! {
                biased;
                leads = context.leadership_is(true) => leads,
                never = standby.maintain(&context, &mut prepared) => match never {},
            };
            let mut has_ended = !leads;
            if let Some(term) = prepared.take() {
                let is_current = leads
                    && tokio::select! {
                        biased;
                        _ = context.leadership_is(false) => {
                            has_ended = true;
                            false
                        }
                        is_current = standby::catch_up(&term) => is_current,
                    };
                // A term that was never active can still serve the next leadership.
                if is_current || (leads && has_ended) { prepared = Some(term) } else { term.end().await }
            }
            if !leads {
                return;
            }
            if has_ended {
                continue;
            }
            let term = prepared.take().unwrap_or_else(|| standby.new_term(&context));
            start(&term);
            term.active.cancel();
            context.leadership_is(false).await;
            tracing::info!("stopping the controllers: this server no longer leads");
            prepared = standby.succeed(term).await;
        }
    })))
}
