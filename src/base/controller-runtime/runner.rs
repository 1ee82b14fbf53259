//! Runs a loop: takes keys from its queue, reconciles several at once, retries what failed and contains what panics.

use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_apimachinery::client::{ApiError, Informer, Key, Subscription};
use coracle_apimachinery::quarantine::{self, SetAside, Unfinished, Work};
use coracle_tasks::Task;
use coracle_tasks::budget::{Budget, Exceeded};
use coracle_tasks::workers;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{FuturesUnordered, StreamExt};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::event::{EventType, Events};
use super::isolation::Isolation;
use super::metrics;
use super::queue::Queue;
use super::undecodable;

/// How often a key that is set aside is compared with its object: not every change enqueues it.
const SET_ASIDE_POLL: Duration = Duration::from_secs(15);

/// How long a controller works on its backlog before it yields. A new pod passes through many tasks, and each waits for its turn.
const BACKLOG_SLICE: Duration = Duration::from_micros(500);

/// What a loop wants next for a key that went well.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Nothing until something changes.
    Done,
    /// A check after this time.
    After(Duration),
}

/// Why a reconcile failed. The key is retried with backoff.
#[derive(Debug, thiserror::Error)]
pub enum ReconcileError {
    /// The API refused or did not answer.
    #[error("calling the API")]
    Api(#[from] ApiError),
    /// An object in the cache cannot be decoded.
    #[error("decoding a cached object")]
    Decode(#[from] serde_json::Error),
    /// The world is not ready yet; said in the loop's own words.
    #[error("{0}")]
    NotYet(String),
}

/// How a reconcile ended; none after a panic.
pub(crate) type Outcome = Option<Result<Next, ReconcileError>>;

/// A control loop: works on one key at a time of each object.
pub trait Reconcile: Send + Sync + 'static {
    /// Brings the world nearer to what the object with this key asks for.
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>>;
}

/// A loop with its inputs.
pub struct Controller {
    /// Name in logs.
    pub name: &'static str,
    /// What is to be done.
    pub queue: Arc<Queue>,
    /// How many keys are worked on at once.
    pub concurrency: usize,
    /// Caches that must be filled before the first key is taken. The first that has a key holds the object it stands for.
    pub needs: Vec<Arc<Informer>>,
    /// Kept as long as the loop runs.
    pub subscriptions: Vec<Subscription>,
    /// The work.
    pub reconcile: Arc<dyn Reconcile>,
}

impl Controller {
    /// Runs until cancelled.
    pub async fn run(&self, events: &Events, cancel: CancellationToken) {
        for informer in &self.needs {
            tokio::select! {
                () = cancel.cancelled() => return,
                () = informer.synced() => {}
            }
        }
        // A run that panicked left keys behind.
        self.queue.recover();
        let _reports = quarantine::Reports(self.name);
        quarantine::set_aside(self.name).iter().for_each(|key| self.queue.add(Key::new("", key)));
        self.queue.defer_ready();
        let mut slice = Instant::now();
        let isolation = &Isolation::new();
        let mut running = FuturesUnordered::new();
        // Long passes of one namespace can hold every worker, so others get spare ones. A loop with one worker relies on that.
        let spare = if self.concurrency > 1 { self.concurrency } else { 0 };
        loop {
            if slice.elapsed() > BACKLOG_SLICE && self.queue.has_backlog() {
                tokio::task::yield_now().await;
                slice = Instant::now();
            }
            let is_full = running.len() >= self.concurrency;
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                Some((outcome, key)) = running.next(), if !running.is_empty() => self.finish(&key, outcome),
                (key, waited) = self.queue.next_of(is_full), if running.len() < self.concurrency + spare => {
                    metrics::WAIT.observe(&[self.name], waited);
                    let work = self.work(key.clone(), events.clone());
                    running.push(async move { (isolation.run(&key, work).await, key) });
                }
            }
        }
    }

    fn work(&self, key: Key, events: Events) -> BoxFuture<'static, Outcome> {
        let reconcile = self.reconcile.clone();
        let needs = self.needs.clone();
        let cached = self.needs.iter().find_map(|informer| informer.get(&key).map(|object| (informer.clone(), object)));
        let span = tracing::debug_span!("reconcile", controller = self.name, key = %key);
        let labels = [self.name];
        metrics::ADDS.add(&labels);
        metrics::DEPTH.set(&labels, i64::try_from(self.queue.len()).unwrap_or(i64::MAX));
        async move {
            let begin = Instant::now();
            let [component] = labels;
            let version = || cached.as_ref().map(|(_, object)| quarantine::version_of(object)).unwrap_or_default();
            let work = async {
                let result = reconcile.reconcile(&key).await;
                if matches!(result, Err(ReconcileError::Decode(_) | ReconcileError::Api(ApiError::Json(_)))) {
                    undecodable::report(&needs, &key).await;
                }
                result
            };
            let work = workers::named(component, work.boxed());
            let unit =
                Work { component, key: key.as_str() }.attempt_future(Budget::OBJECT.with_cluster(), &version, work);
            let subject = std::fmt::from_fn(|f| write!(f, "{component} of {key}"));
            let outcome = Task::Reconcile.contain_future(&subject, unit.boxed()).await;
            metrics::WORK.observe(&labels, begin.elapsed());
            if let (Some(Ok(Err(ReconcileError::Api(error)))), Some((informer, object))) = (&outcome, &cached)
                && error.is_namespace_full()
            {
                events.record(
                    informer.resource(),
                    object,
                    EventType::Warning,
                    ApiError::NAMESPACE_FULL,
                    error.to_string(),
                );
            }
            Some(outcome?.unwrap_or_else(|unfinished| {
                let Unfinished::SetAside(SetAside { message }) = unfinished else {
                    return Err(ReconcileError::NotYet(format!("it needs {}", Exceeded::Pool)));
                };
                if let Some((message, (informer, object))) = message.zip(cached.as_ref()) {
                    events.record(informer.resource(), object, EventType::Warning, quarantine::REASON, message);
                }
                Ok(Next::After(SET_ASIDE_POLL))
            }))
        }
        .instrument(span)
        .boxed()
    }

    fn finish(&self, key: &Key, outcome: Outcome) {
        if !matches!(outcome, Some(Ok(_))) {
            metrics::RETRIES.add(&[self.name]);
        }
        if matches!(&outcome, Some(Err(ReconcileError::Api(error))) if error.is_namespace_full()) {
            self.queue.park(key);
            return self.queue.done(key);
        }
        self.queue.unpark(key);
        match outcome {
            Some(Ok(next)) => {
                self.queue.succeeded(key);
                if let Next::After(delay) = next {
                    self.queue.add_after(key.clone(), delay);
                }
            }
            Some(Err(error)) => {
                match &error {
                    // Someone was faster, or what it was about has gone: the next pass sees it.
                    ReconcileError::Api(api)
                        if api.is_conflict() || api.is_not_found() || api.is_namespace_terminating() =>
                    {
                        tracing::debug!(controller = self.name, %key, %api, "retrying reconcile");
                    }
                    _ => tracing::warn!(
                        controller = self.name,
                        %key,
                        error = &error as &dyn std::error::Error,
                        "reconcile failed; retrying"
                    ),
                }
                self.queue.retry(key.clone());
            }
            None => self.queue.retry(key.clone()),
        }
        self.queue.done(key);
    }
}

#[cfg(test)]
mod tests {
    use coracle_apimachinery::client::resource::{DEPLOYMENTS, REPLICA_SETS};
    use coracle_apimachinery::client::{Api, Informers, testing};
    use coracle_apimachinery::reading::unreadable;
    use serde_json::json;

    use super::*;
    use crate::Recorder;

    struct FailsToDecode;

    impl Reconcile for FailsToDecode {
        fn reconcile<'a>(&'a self, _: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
            let error = serde_json::from_str::<u8>("true").unwrap_err();
            std::future::ready(Err(ReconcileError::Decode(error))).boxed()
        }
    }

    #[tokio::test]
    async fn a_failure_to_decode_reports_the_object_at_fault_and_not_its_owner() {
        let client = testing::scripted(Vec::new()).0;
        let informers = Informers::new(client.clone(), Default::default(), Default::default());
        let needs = vec![informers.of(&DEPLOYMENTS), informers.of(&REPLICA_SETS)];
        for (resource, name, owner, host_network) in [
            (&DEPLOYMENTS, "bad", "other", json!("yes")),
            (&DEPLOYMENTS, "owner", "other", json!(true)),
            (&REPLICA_SETS, "good", "owner", json!(true)),
            (&REPLICA_SETS, "part", "owner", json!("yes")),
        ] {
            let owners = json!([{"uid": owner, "controller": true}]);
            let metadata = json!({"namespace": "runner", "name": name, "uid": name, "resourceVersion": "1", "ownerReferences": owners});
            let object = json!({"metadata": metadata, "spec": {"template": {"spec": {"hostNetwork": host_network}}}});
            informers.observe(resource, object.to_string().as_bytes());
        }
        let events = Recorder::new().0.events(&Api::new(client, informers), "test");
        let controller = Controller {
            name: "test",
            queue: Arc::new(Queue::default()),
            concurrency: 1,
            needs,
            subscriptions: Vec::new(),
            reconcile: Arc::new(FailsToDecode),
        };
        for name in ["bad", "owner"] {
            let outcome = controller.work(Key::new("runner", name), events.clone()).await;
            assert!(matches!(outcome, Some(Err(ReconcileError::Decode(_)))));
        }
        let own = unreadable::recorded().into_iter().filter(|object| object.namespace == "runner");
        let named: Vec<String> = own.map(|object| format!("{} {}", object.resource, object.name)).collect();
        assert_eq!(named, ["deployments.apps bad", "replicasets.apps part"]);
    }
}
