//! The next term of a follower, prepared in advance.
//!
//! Reading all pods of a large cluster takes many seconds, so its followers keep a [`Term`] that is not active: informers fill caches
//! and queues, but no controller runs and nothing is written. The term becomes active only after every cache has reached a revision
//! that was read after this server became the leader.

use std::convert::Infallible;
use std::time::Duration;

use coracle_apimachinery::client::Informers;
use coracle_apimachinery::client::resource::PODS;
use coracle_tasks::workers::off_workers;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio_util::task::TaskTracker;

use crate::{Context, INFORMER_USER, Term};

/// From this many pods on, a faster takeover is worth the memory of the caches on every server.
pub const STANDBY_PODS: usize = 5000;
/// Lower, so that a cluster near the threshold does not list all pods again and again.
const RELEASE_PODS: usize = STANDBY_PODS * 4 / 5;
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Caches that take longer to catch up are discarded.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a new leader checks whether the remaining caches have been filled.
const FILL_INTERVAL: Duration = Duration::from_millis(20);

/// When and how a follower prepares its next term.
pub struct Standby {
    /// Resolves once the cluster has [`STANDBY_PODS`] pods.
    pub needed: Box<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>,
    /// Sets up the loops whose caches are worth keeping; called once for every term, in advance or at its start. It must write only
    /// from what it passes to [`Term::start`] and [`Term::start_task`], or after [`Term::activated`].
    pub prepare: Box<dyn Fn(&Term) + Send + Sync>,
}

impl Standby {
    /// Prepares nothing.
    pub(crate) fn never() -> Standby {
        Standby { needed: Box::new(|| Box::pin(std::future::pending())), prepare: Box::new(|_| ()) }
    }

    pub(crate) fn new_term(&self, context: &Context) -> Term {
        let client = (context.client_for)(INFORMER_USER);
        let term = Term::new(context, Informers::new(client, context.shutdown.child_token(), TaskTracker::new()));
        (self.prepare)(&term);
        term
    }

    /// Ends an active term. In a large cluster, it prepares the next one with the same caches, because the clients of a lost server
    /// reconnect all at once, and that load can interrupt the new leader's lease several times.
    pub(crate) async fn succeed(&self, term: Term) -> Option<Term> {
        let context = term.context.clone();
        let informers = term.stop().await;
        informers.keep_only_filled();
        let is_large = informers.existing(&PODS).is_some_and(|pods| pods.read().len() >= STANDBY_PODS);
        if !is_large || context.shutdown.is_cancelled() {
            informers.end().await;
            return None;
        }
        let next = Term::new(&context, informers);
        // Each subscriber receives all cached objects at once.
        off_workers(|| (self.prepare)(&next));
        Some(next)
    }

    /// Keeps a term in `prepared` while the cluster is large. Cancel safe.
    pub(crate) async fn maintain(&self, context: &Context, prepared: &mut Option<Term>) -> Infallible {
        loop {
            if prepared.is_none() {
                (self.needed)().await;
                tracing::info!("loading standby caches for controllers and scheduler");
            }
            let term = prepared.get_or_insert_with(|| self.new_term(context));
            tokio::time::sleep(CHECK_INTERVAL).await;
            while is_worth_keeping(term) {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
            if let Some(term) = prepared.take() {
                term.end().await;
            }
        }
    }
}

/// No worker drains the queues of a prepared term, so the keys of deleted objects accumulate until it is rebuilt.
fn is_worth_keeping(term: &Term) -> bool {
    let has_shrunk = term.informers.are_synced() && term.informers.of(&PODS).read().len() < RELEASE_PODS;
    let most_keys = 2 * term.informers.object_count().max(STANDBY_PODS);
    !has_shrunk && term.queues.lock().iter().all(|queue| queue.key_count() <= most_keys)
}

/// Whether the caches of a prepared term now hold everything that was written before this call.
pub(crate) async fn catch_up(term: &Term) -> bool {
    let pods = term.informers.of(&PODS);
    // An exhausted task budget would make a filled cache look unfilled.
    if tokio::task::coop::unconstrained(pods.synced()).now_or_never().is_none() {
        return false;
    }
    let caught_up = async {
        // After a brief lapse of the lease, the caches of metadata have only begun to list.
        while !term.informers.are_synced() {
            tokio::time::sleep(FILL_INTERVAL).await;
        }
        term.informers.catch_up().await;
    };
    let is_current = tokio::time::timeout(CATCH_UP_TIMEOUT, caught_up).await.is_ok();
    if is_current {
        tracing::info!("taking over with standby caches");
    } else {
        tracing::warn!("the standby caches did not catch up; listing all objects again");
    }
    is_current
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coracle_apimachinery::body::{Body, BoxError};
    use coracle_apimachinery::client::resource::CONFIG_MAPS;
    use coracle_apimachinery::client::{Client, Informer, Key};
    use futures::StreamExt;
    use parking_lot::Mutex;
    use serde_json::{Value, json};
    use tokio::sync::{broadcast, watch};
    use tokio::time::sleep;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::{Controller, Next, Queue, Reconcile, ReconcileError, enqueue_self, run_with_standby};

    /// A follower whose API has `pods` pods at revision 5, and is at revision 9 when it becomes the leader.
    struct Follower {
        leadership: watch::Sender<bool>,
        events: broadcast::Sender<String>,
        /// The queue of each term.
        queues: Arc<Mutex<Vec<Arc<Queue>>>>,
        /// The size of the cache at each reconcile.
        reconciled: Arc<Mutex<Vec<usize>>>,
    }

    struct Census(Arc<Informer>, Arc<Mutex<Vec<usize>>>);

    impl Reconcile for Census {
        fn reconcile<'a>(&'a self, _: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
            self.1.lock().push(self.0.read().len());
            async { Ok(Next::Done) }.boxed()
        }
    }

    fn pod(number: usize, revision: u64) -> Value {
        json!({"metadata": {"name": number.to_string(), "uid": number.to_string(), "resourceVersion": revision.to_string()}})
    }

    fn api(pods: usize, events: broadcast::Sender<String>) -> Client {
        Client::new(tower::service_fn(move |request: http::Request<Body>| {
            let uri = request.uri().to_string();
            let body = if uri.contains("watch=true") {
                let lines = futures::stream::unfold(events.subscribe(), |mut lines| async move {
                    Some((lines.recv().await.ok()?, lines))
                });
                Body::stream(lines.map(|line| Ok(line.into())))
            } else if uri.contains("/pods") {
                let items: Vec<Value> = (0..pods).map(|number| pod(number, 5)).collect();
                Body::full(json!({"metadata": {"resourceVersion": "5"}, "items": items}).to_string())
            } else {
                Body::full(json!({"metadata": {"resourceVersion": "9"}, "items": []}).to_string())
            };
            std::future::ready(Ok::<_, BoxError>(http::Response::new(body)))
        }))
    }

    impl Follower {
        async fn start(pods: usize, is_large: bool) -> Follower {
            let (leadership, leads) = watch::channel(false);
            let events = broadcast::Sender::new(8);
            let client = api(pods, events.clone());
            let follower = Follower { leadership, events, queues: Arc::default(), reconciled: Arc::default() };
            let (queues, reconciled) = (follower.queues.clone(), follower.reconciled.clone());
            let prepare = move |term: &Term| {
                let (queue, pods) = (Arc::new(Queue::default()), term.informers.of(&PODS));
                queues.lock().push(queue.clone());
                let subscriptions = vec![enqueue_self(&queue, &pods)];
                let reconcile = Arc::new(Census(pods.clone(), reconciled.clone()));
                term.start(Controller {
                    name: "census",
                    queue,
                    concurrency: 1,
                    needs: vec![pods],
                    subscriptions,
                    reconcile,
                });
            };
            let mut standby = Standby { prepare: Box::new(prepare), ..Standby::never() };
            if is_large {
                standby.needed = Box::new(|| async {}.boxed());
            }
            let client_for = Arc::new(move |_: &str| client.clone());
            run_with_standby(
                Context { client_for, leadership: leads, shutdown: CancellationToken::new() },
                standby,
                |_| (),
            );
            sleep(Duration::from_secs(1)).await;
            follower
        }

        async fn lead(&self) {
            self.leadership.send_replace(true);
            sleep(Duration::from_secs(1)).await;
        }

        async fn send(&self, kind: &str, object: Value) {
            self.events.send(json!({"type": kind, "object": object}).to_string() + "\n").unwrap();
            sleep(Duration::from_secs(1)).await;
        }

        fn terms(&self) -> usize {
            self.queues.lock().len()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn controllers_wait_until_the_standby_cache_has_reached_the_start_of_the_term() {
        let follower = Follower::start(1, true).await;
        assert_eq!(follower.queues.lock()[0].len(), 1, "the follower has listed");
        follower.lead().await;
        follower.send("ADDED", pod(1, 7)).await;
        follower.send("BOOKMARK", pod(0, 8)).await;
        // Another object may have changed in the same revision.
        follower.send("ADDED", pod(2, 9)).await;
        assert!(follower.reconciled.lock().is_empty());
        follower.send("BOOKMARK", pod(0, 9)).await;
        assert_eq!((follower.reconciled.lock().clone(), follower.terms()), (vec![3, 3, 3], 1));
    }

    #[tokio::test(start_paused = true)]
    async fn a_cache_that_has_just_started_does_not_cost_the_cache_of_pods() {
        let events = broadcast::Sender::new(8);
        let client = api(1, events.clone());
        let client_for = Arc::new(move |_: &str| client.clone());
        let context = Context { client_for, leadership: watch::channel(true).1, shutdown: CancellationToken::new() };
        let term = Standby::never().new_term(&context);
        term.informers.of(&PODS);
        assert!(!catch_up(&term).await, "the pods are not listed yet");
        sleep(Duration::from_secs(1)).await;
        events.send(json!({"type": "BOOKMARK", "object": pod(0, 9)}).to_string() + "\n").unwrap();
        term.informers.metadata_of(&CONFIG_MAPS);
        assert!(catch_up(&term).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_cache_that_does_not_catch_up_is_replaced() {
        let follower = Follower::start(1, true).await;
        follower.lead().await;
        sleep(CATCH_UP_TIMEOUT).await;
        assert_eq!((follower.reconciled.lock().len(), follower.terms()), (1, 2));
    }

    #[tokio::test(start_paused = true)]
    async fn leadership_that_ends_while_caches_catch_up_starts_no_controller() {
        let follower = Follower::start(1, true).await;
        follower.lead().await;
        follower.leadership.send_replace(false);
        sleep(2 * CATCH_UP_TIMEOUT).await;
        follower.send("BOOKMARK", pod(0, 9)).await;
        assert!(follower.reconciled.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_cluster_keeps_its_caches_while_the_lease_lapses() {
        let follower = Follower::start(STANDBY_PODS, true).await;
        follower.lead().await;
        // A new list would lack this pod.
        follower.send("ADDED", pod(STANDBY_PODS, 7)).await;
        follower.send("BOOKMARK", pod(0, 9)).await;
        follower.leadership.send_replace(false);
        sleep(Duration::from_secs(1)).await;
        follower.reconciled.lock().clear();
        follower.send("ADDED", pod(STANDBY_PODS + 1, 10)).await;
        assert!(follower.reconciled.lock().is_empty());
        follower.lead().await;
        assert_eq!(*follower.reconciled.lock(), [STANDBY_PODS + 2; STANDBY_PODS + 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_of_a_small_cluster_prepares_nothing() {
        let follower = Follower::start(1, false).await;
        assert_eq!(follower.terms(), 0);
        follower.lead().await;
        assert_eq!((follower.reconciled.lock().len(), follower.terms()), (1, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn a_prepared_term_ends_when_its_queues_outgrow_the_caches_or_the_cluster_shrinks() {
        let follower = Follower::start(RELEASE_PODS, true).await;
        sleep(CHECK_INTERVAL).await;
        assert_eq!(follower.terms(), 1);
        (0..2 * STANDBY_PODS).for_each(|number| follower.queues.lock()[0].add(Key::new("gone", &number.to_string())));
        sleep(CHECK_INTERVAL).await;
        assert_eq!(follower.terms(), 2);
        follower.send("DELETED", pod(0, 6)).await;
        sleep(CHECK_INTERVAL).await;
        assert_eq!(follower.terms(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn the_caches_stop_although_an_election_interrupts_the_end_of_their_term() {
        let events = broadcast::Sender::new(8);
        let client = api(1, events.clone());
        let client_for = Arc::new(move |_: &str| client.clone());
        let context = Context { client_for, leadership: watch::channel(false).1, shutdown: CancellationToken::new() };
        let term = Standby::never().new_term(&context);
        term.informers.of(&PODS);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(events.receiver_count(), 1, "the pods are watched");
        assert!(term.end().now_or_never().is_none());
        sleep(Duration::from_secs(1)).await;
        assert_eq!(events.receiver_count(), 0);
    }
}
