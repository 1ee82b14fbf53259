//! The runtime of control loops: the scheduler and all controllers are built from it.
//!
//! Everything here runs only while this server leads: gaining leadership starts a [`Term`] (informers, controllers,
//! scheduler), losing it ends the term and drops its caches. All reads come from informers' caches, all writes go through the
//! API under the controller's own service account.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`Term`] | one period of leadership: what controllers are built from |
//! | [`queue`], [`runner`] | keys to work on, who works on them |
//! | [`enqueue`] | which keys a change concerns |
//! | [`event`] | events for people |
//! | [`metrics`] | what queues count |
//! | [`discovery`] | what the API serves, custom resources included |
//!
//! | task | owns | starts | ends |
//! | --- | --- | --- | --- |
//! | leadership | the term | [`run`] | shutdown |
//! | informer, one per resource | its cache | first use in a term | end of the term |
//! | controller | keys in work | begin of a term | end of the term |
//! | event recorder | counts of known events | begin of a term | end of the term |
#![forbid(unsafe_code)]

pub mod discovery;
pub mod enqueue;
pub mod event;
pub mod metrics;
pub mod queue;
pub mod runner;

use std::future::Future;
use std::sync::Arc;

use coracle_apimachinery::client::{Api, Client, Informers};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use self::discovery::{Discovery, Served};
pub use self::enqueue::{enqueue_owner, enqueue_self, same_group};
pub use self::event::{EventType, Events, Recorder};
pub use self::queue::Queue;
pub use self::runner::{Controller, Next, Reconcile, ReconcileError};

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

/// One period of leadership: what controllers are built from.
pub struct Term {
    /// The server's context.
    pub context: Context,
    /// The shared caches.
    pub informers: Arc<Informers>,
    /// The event recorder.
    pub recorder: Recorder,
    /// Ends with the term.
    pub cancel: CancellationToken,
    tasks: TaskTracker,
}

impl Term {
    fn begin(context: &Context) -> Term {
        let cancel = context.shutdown.child_token();
        let tasks = TaskTracker::new();
        let informers = Informers::new((context.client_for)(INFORMER_USER), cancel.clone(), tasks.clone());
        let (recorder, write_events) = Recorder::new();
        tasks.spawn(cancel.clone().run_until_cancelled_owned(write_events));
        Term { context: context.clone(), informers, recorder, cancel, tasks }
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
        let controller = Arc::new(controller);
        let cancel = self.cancel.clone();
        self.tasks.spawn(runner::supervise(controller.name, cancel.clone(), move || {
            let (controller, events, cancel) = (controller.clone(), events.clone(), cancel.clone());
            async move { controller.run(&events, cancel).await }
        }));
    }

    /// Runs a task until the term ends, again if it ends or panics before.
    pub fn start_task<F>(&self, name: &'static str, start: impl FnMut() -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.tasks.spawn(runner::supervise(name, self.cancel.clone(), start));
    }
}

/// Calls `start` at the begin of every period in which this server leads; what it starts ends with the period.
pub fn run(context: Context, start: impl Fn(&Term) + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(async move {
        let mut leadership = context.leadership.clone();
        loop {
            tokio::select! {
                () = context.shutdown.cancelled() => return,
                led = leadership.wait_for(|leads| *leads) => if led.is_err() { return },
            }
            let term = Term::begin(&context);
            start(&term);
            tokio::select! {
                () = context.shutdown.cancelled() => {}
                _over = leadership.wait_for(|leads| !*leads) => {}
            }
            term.cancel.cancel();
            term.tasks.close();
            term.tasks.wait().await;
        }
    })
}
