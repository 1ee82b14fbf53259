//! API Priority and Fairness (KEP-1040): which requests are worked on now, which wait, which are refused.
//!
//! FlowSchemas sort requests into flows and priority levels. A level has seats, of which a request takes one or more; when all are
//! taken, its flows wait in fair queues. Levels lend each other what they don't use.
//!
//! # Layout
//! In the order a request flows through it:
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`maintenance`] | how the objects that every cluster has stay as they should be |
//! | [`config`] | FlowSchemas and priority levels (see [`coracle_strategy::flow`]) put together |
//! | [`bodies`] | receives a request's body before it takes a seat |
//! | [`work`] | how many seats a request needs |
//! | [`queues`] | seats and fair queues of a level |
//! | [`level`] | the same on the real clock: [`Seat`] |
//! | [`refusals`] | when refused callers should come again |
//! | [`demand`], [`allocation`] | what levels want, and the seats they get |
//! | [`view`] | `/debug/api_priority_and_fairness/` and the metrics |
//!
//! # Tasks
//! | task | owns | starts | ends |
//! | --- | --- | --- | --- |
//! | [`FlowControl::run`] | the configuration in force | with the listener | with the server |

pub mod allocation;
pub mod bodies;
pub mod config;
pub mod demand;
pub mod level;
pub mod maintenance;
pub mod queues;
pub mod refusals;
#[cfg(test)]
mod rules_tests;
pub mod view;
pub mod work;

pub use level::Seat;

use self::bodies::{Bodies, Reserved};
use self::config::{Config, Schema};
use self::queues::Refusal;
use self::work::{Estimator, Work};
use crate::routing::call::plain_error;
use crate::routing::request::RequestInfo;
use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::{ServerFailure, Status};
use coracle_auth::Identity;
use coracle_storage::objects::{ObjectError, Objects};
use coracle_store::{Store, WatchRequest, prefix_end};
use coracle_strategy::flow::rules::Distinguisher;
use http::{HeaderName, HeaderValue, Response, StatusCode, header};
use parking_lot::RwLock;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The API group of the objects that decide.
pub const GROUP: &str = "flowcontrol.apiserver.k8s.io";
/// Key prefix of all of them.
pub const PREFIX: &str = "/registry/flowcontrol.apiserver.k8s.io/";
/// Seats of a server until it is configured otherwise: upstream's defaults of `--max-requests-inflight` and
/// `--max-mutating-requests-inflight`.
const SEATS: u32 = 400 + 200;
/// How often levels borrow anew.
const ADJUSTMENT_PERIOD: Duration = Duration::from_secs(10);
/// Pause before objects that could not be read are read again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The longest that a request waits for a seat; less when its own time is short.
const MAX_QUEUE_TIMEOUT: Duration = Duration::from_secs(60);

/// The longest that an answer which is still being sent keeps its seat. Callers that do not read what they asked for can take all
/// seats of a level; others then wait for so long at most.
pub const SEAT_SEND_TIMEOUT: Duration = Duration::from_millis(500);

static SCHEMA_UID: HeaderName = HeaderName::from_static("x-kubernetes-pf-flowschema-uid");
static LEVEL_UID: HeaderName = HeaderName::from_static("x-kubernetes-pf-prioritylevel-uid");

/// What is remembered of a request while it waits or has a seat.
pub struct RequestRecord {
    pub schema: Arc<Schema>,
    pub caller: Identity,
    /// Empty unless it tells the flow apart.
    pub namespace: String,
}

impl RequestRecord {
    /// What distinguishes its flow from others of the same schema.
    pub fn flow(&self) -> &str {
        match self.schema.distinguisher {
            Some(Distinguisher::ByUser) => &self.caller.user().name,
            Some(Distinguisher::ByNamespace) => &self.namespace,
            None => "",
        }
    }
}

/// The flow control of one server.
pub struct FlowControl {
    store: Store,
    seats: AtomicU32,
    config: RwLock<Arc<Config>>,
    estimator: Estimator,
    bodies: Arc<Bodies>,
    /// Keyed, so that nobody can choose names that share another flow's queues.
    hasher: RandomState,
}

impl FlowControl {
    /// With the mandatory objects in force, until [`FlowControl::run`] has read the others.
    pub fn new(store: Store) -> FlowControl {
        FlowControl {
            seats: AtomicU32::new(SEATS),
            config: RwLock::new(Arc::new(Config::new(&[], &[], SEATS, None))),
            estimator: Estimator::new(store.clone()),
            bodies: Arc::default(),
            hasher: RandomState::new(),
            store,
        }
    }

    /// Changes how many seats this server has.
    pub fn set_seats(&self, seats: u32) {
        self.seats.store(seats, Ordering::Relaxed);
        self.reload();
    }

    /// What is in force.
    pub fn config(&self) -> Arc<Config> {
        self.config.read().clone()
    }

    /// The schema of a request; none for one that takes no seat, because it stays open. Watches take one until they have begun.
    pub fn classify(&self, caller: &Identity, info: &RequestInfo<'_>) -> Option<Arc<Schema>> {
        if info.stays_open() { None } else { self.config.read().classify(caller.user(), info).cloned() }
    }

    /// How many seats a request needs.
    pub fn estimator(&self) -> &Estimator {
        &self.estimator
    }

    /// Receives a body that comes over the network.
    ///
    /// # Errors
    /// 413, 429 or 504: see [`Bodies::receive`].
    pub async fn receive(
        &self,
        schema: &Schema,
        caller: &Identity,
        declared: Option<u64>,
        body: Body,
    ) -> Result<(Body, Reserved), Status> {
        self.bodies.receive(&caller.user().name, schema.is_exempt, declared, body).await
    }

    /// Waits for seats.
    ///
    /// # Errors
    /// The answer for a caller that gets none.
    pub async fn enter(
        &self,
        schema: &Arc<Schema>,
        caller: &Identity,
        info: &RequestInfo<'_>,
        work: Work,
        timeout: Duration,
    ) -> Result<Seat, Response<Body>> {
        let namespace = match schema.distinguisher {
            Some(Distinguisher::ByNamespace) => info.namespace.to_owned(),
            _ => String::new(),
        };
        let note = RequestRecord { schema: schema.clone(), caller: caller.clone(), namespace };
        let hash = self.hasher.hash_one((&schema.name, note.flow()));
        let why = match schema.level.enter(hash, work, note, timeout.min(MAX_QUEUE_TIMEOUT)).await {
            Ok(seat) => {
                schema.counts.dispatched.fetch_add(1, Ordering::Relaxed);
                return Ok(seat);
            }
            Err(why) => why,
        };
        let count = match why {
            Refusal::QueueFull => &schema.counts.queue_full,
            Refusal::ConcurrencyLimit => &schema.counts.concurrency_limit,
            Refusal::TimeOut => &schema.counts.time_out,
        };
        count.fetch_add(1, Ordering::Relaxed);
        Err(too_many_requests(schema.level.refuse()))
    }

    /// Keeps the configuration up to date and lets levels borrow, until `shutdown`.
    pub async fn run(self: Arc<Self>, shutdown: CancellationToken) {
        shutdown.run_until_cancelled(self.follow()).await;
    }

    async fn follow(&self) {
        let (start, end) = (Bytes::from_static(PREFIX.as_bytes()), prefix_end(PREFIX.as_bytes()));
        loop {
            // The watch begins before the objects are read, so that no change falls between them.
            let watcher =
                self.store.watch(WatchRequest { start: start.clone(), end: end.clone(), from_revision: None });
            self.reload();
            let Ok(mut watcher) = watcher else {
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            };
            let mut adjustment = tokio::time::interval(ADJUSTMENT_PERIOD);
            loop {
                tokio::select! {
                    batch = watcher.next() => match batch {
                        Ok(_) => self.reload(),
                        Err(_) => break,
                    },
                    _ = adjustment.tick() => self.config().adjust(),
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    fn reload(&self) {
        let objects = Objects::new(self.store.clone());
        let read = || -> Result<_, ObjectError> {
            let all = |plural| objects.scan(GROUP, plural, "").project(Some::<serde_json::Value>);
            Ok((all("flowschemas")?.skip_unreadable(), all("prioritylevelconfigurations")?.skip_unreadable()))
        };
        match read() {
            Ok((schemas, levels)) => {
                let config = Config::new(&schemas, &levels, self.seats.load(Ordering::Relaxed), Some(&self.config()));
                *self.config.write() = Arc::new(config);
            }
            Err(error) => {
                tracing::warn!(%error, "failed to read FlowSchemas and priority levels; keeping the previous configuration")
            }
        }
    }
}

/// The answer for a caller that gets no seat.
fn too_many_requests(seconds: u64) -> Response<Body> {
    let mut response = plain_error(StatusCode::TOO_MANY_REQUESTS, "Too many requests, please try again later.");
    response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    response
        .extensions_mut()
        .insert(ServerFailure("its priority level has no free seat and its queue is full".to_owned()));
    response
}

/// Says in an answer what the request was taken for. Uids, because names would show callers how they rank.
pub fn mark(response: &mut Response<Body>, schema: &Schema) {
    response.headers_mut().insert(SCHEMA_UID.clone(), schema.uid.clone());
    response.headers_mut().insert(LEVEL_UID.clone(), schema.level_uid.clone());
}
