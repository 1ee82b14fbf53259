//! Prometheus metrics. Labels name objects of the table, never anything that a client sent.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::metrics::{SECONDS, Text};
use coracle_apimachinery::ordering::Order;
use coracle_common::evidence::responses::Responses;
use coracle_routes::Kind;
use coracle_routes::table::{Name, Origin, Target};
use parking_lot::Mutex;

use crate::health::Health;

/// A failure that repeats with each request must not fill the log.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// By the first digit of the status. TLS streams have none.
const CODES: [&str; 6] = ["stream", "1xx", "2xx", "3xx", "4xx", "5xx"];

/// What is counted for the whole proxy.
#[derive(Clone, Copy)]
pub(crate) enum Event {
    ConnectionLimit,
    HandshakeFailed,
    ClientTimeout,
    Retry,
    MirrorSkipped,
}

/// In the order of [`Event`].
const EVENTS: [(&str, &str); 5] = [
    ("coracle_ingress_refused_connections_total", "Connections beyond the limits."),
    ("coracle_ingress_failed_handshakes_total", "Connections that failed before their first request."),
    ("coracle_ingress_client_timeouts_total", "Connections that were closed because the client stalled."),
    ("coracle_ingress_retries_total", "Repeated attempts to reach a backend."),
    ("coracle_ingress_skipped_mirrors_total", "Requests that were too large or too many to be mirrored."),
];

/// The counters of one object's routes. Atomic, because a lock shared by all threads would be taken for each request.
#[derive(Default)]
pub(crate) struct Stats {
    pub origin: Option<Arc<Origin>>,
    requests: [AtomicU64; CODES.len()],
    durations: [AtomicU64; SECONDS.len() + 1],
    microseconds: AtomicU64,
    /// From clients, and to them.
    bytes: [AtomicU64; 2],
    /// Of its authentication servers.
    pub authentication: OnceLock<Box<Health>>,
}

/// An object with routes, and a Service that they lead to. Its other backends share the key without a Service.
type BackendKey = (Arc<Origin>, Option<Name>);

#[derive(Default)]
pub(crate) struct Metrics {
    by_origin: Mutex<BTreeMap<Arc<Origin>, Arc<Stats>>>,
    by_backend: Mutex<BTreeMap<BackendKey, Arc<Health>>>,
    /// Requests without a route.
    pub unrouted: Stats,
    events: [AtomicU64; EVENTS.len()],
    last_warning: Mutex<Option<Instant>>,
}

impl Stats {
    pub(crate) fn kind(&self) -> Option<Kind> {
        self.origin.as_ref().map(|origin| origin.kind)
    }

    /// Counts a request, or with status 0 a stream. The life of a tunnel is not a latency.
    pub(crate) fn count(&self, status: u16, duration: Duration, bytes: [u64; 2]) {
        self.requests[usize::from(status / 100).min(CODES.len() - 1)].fetch_add(1, Relaxed);
        for (counter, bytes) in self.bytes.iter().zip(bytes) {
            counter.fetch_add(bytes, Relaxed);
        }
        if status >= 200 {
            let seconds = duration.as_secs_f64();
            self.durations[SECONDS.iter().take_while(|bound| seconds > **bound).count()].fetch_add(1, Relaxed);
            self.microseconds.fetch_add(u64::try_from(duration.as_micros()).unwrap_or(0), Relaxed);
        }
    }

    fn sample(&self, text: &mut Text, name: &str, label: Option<(&str, &str)>, value: &dyn std::fmt::Display) {
        let (kind, namespace, object) = self.origin.as_deref().map_or(("", "", ""), |origin| {
            (origin.kind.names().1, origin.name.namespace.as_str(), origin.name.name.as_str())
        });
        let labels = [("kind", kind), ("namespace", namespace), ("name", object)].into_iter().chain(label);
        text.sample(name, &labels.collect::<Vec<_>>(), value);
    }

    fn write_durations(&self, text: &mut Text, name: &str) {
        let bounds = SECONDS.iter().map(ToString::to_string).chain(["+Inf".to_owned()]);
        let mut total = 0;
        for (bound, count) in bounds.zip(&self.durations) {
            total += count.load(Relaxed);
            self.sample(text, &format!("{name}_bucket"), Some(("le", &bound)), &total);
        }
        let sum = Duration::from_micros(self.microseconds.load(Relaxed)).as_secs_f64();
        self.sample(text, &format!("{name}_sum"), None, &sum);
        self.sample(text, &format!("{name}_count"), None, &total);
    }
}

impl Metrics {
    /// The counters of an object, which continue from table to table.
    pub(crate) fn of(&self, origin: &Arc<Origin>) -> Arc<Stats> {
        let new = || Arc::new(Stats { origin: Some(origin.clone()), ..Stats::default() });
        self.by_origin.lock().entry(origin.clone()).or_insert_with(new).clone()
    }

    /// The responses of an object's backend, which continue from table to table.
    pub(crate) fn health(&self, origin: &Arc<Origin>, target: Option<&Target>) -> Arc<Health> {
        let service = match target {
            Some(Target::Service { service, .. }) => Some(service.clone()),
            Some(Target::External { .. }) | None => None,
        };
        self.by_backend.lock().entry((origin.clone(), service)).or_default().clone()
    }

    /// The backends that have had requests. Those that fail come first, so that a limit keeps them.
    pub(crate) fn responses(&self) -> Vec<Responses> {
        self.prune();
        let mut all = Vec::new();
        for ((origin, service), health) in self.by_backend.lock().iter() {
            all.extend(health.responses().map(|responses| named(responses, origin, service.as_ref())));
        }
        for (origin, stats) in self.by_origin.lock().iter() {
            let responses = stats.authentication.get().and_then(|health| health.responses());
            all.extend(responses.map(|it| named(Responses { is_authentication: true, ..it }, origin, None)));
        }
        all.order_by_key(|responses| responses.failures.is_none());
        all
    }

    /// Forgets the objects that no route or request refers to.
    pub(crate) fn prune(&self) {
        self.by_origin.lock().retain(|_, stats| Arc::strong_count(stats) > 1);
        self.by_backend.lock().retain(|_, health| Arc::strong_count(health) > 1);
    }

    pub(crate) fn count(&self, event: Event) {
        self.events[event as usize].fetch_add(1, Relaxed);
    }

    /// Logs a failure unless another one was logged recently.
    pub(crate) fn warn(&self, message: &str, origin: Option<&Origin>, error: &dyn std::error::Error) {
        let mut last = self.last_warning.lock();
        if last.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
            *last = Some(Instant::now());
            let route = origin.map(|origin| format!("{} {}", origin.kind.names().1, origin.name));
            tracing::warn!(route, error = explain(error), "{message}");
        }
    }

    pub(crate) fn text(&self, connections: usize) -> String {
        const REQUESTS: &str = "coracle_ingress_requests_total";
        const DURATION: &str = "coracle_ingress_request_duration_seconds";
        const BYTES: &str = "coracle_ingress_body_bytes_total";
        self.prune();
        let routed: Vec<_> = self.by_origin.lock().values().cloned().collect();
        let all = routed.iter().map(Arc::as_ref).chain([&self.unrouted]);
        let used: Vec<_> = all.filter(|stats| stats.requests.iter().any(|count| count.load(Relaxed) > 0)).collect();
        let mut text = Text::default();
        text.gauge("coracle_ingress_connections", "Open connections of clients.", &[], connections as u64);
        for ((name, help), count) in EVENTS.iter().zip(&self.events) {
            text.metric(name, "counter", help);
            text.sample(name, &[], count.load(Relaxed));
        }
        text.metric(REQUESTS, "counter", "Finished requests and TLS streams by route and class of status.");
        for stats in &used {
            for (code, count) in CODES.into_iter().zip(&stats.requests).filter(|(_, count)| count.load(Relaxed) > 0) {
                stats.sample(&mut text, REQUESTS, Some(("code", code)), &count.load(Relaxed));
            }
        }
        text.metric(BYTES, "counter", "Bytes of bodies and tunnels that were received from clients and sent to them.");
        for stats in &used {
            for (direction, bytes) in ["received", "sent"].into_iter().zip(&stats.bytes) {
                stats.sample(&mut text, BYTES, Some(("direction", direction)), &bytes.load(Relaxed));
            }
        }
        text.metric(DURATION, "histogram", "Time from a request's headers to the end of its response.");
        for stats in &used {
            stats.write_durations(&mut text, DURATION);
        }
        text.finish()
    }
}

/// The entry belongs to the namespace of the Service, whose users must not learn the name of a route elsewhere.
fn named(mut responses: Responses, origin: &Origin, service: Option<&Name>) -> Responses {
    responses.namespace.clone_from(&service.unwrap_or(&origin.name).namespace);
    responses.service = service.map(|service| service.name.clone()).unwrap_or_default();
    if responses.namespace == origin.name.namespace {
        origin.kind.names().1.clone_into(&mut responses.route_kind);
        responses.route.clone_from(&origin.name.name);
    }
    responses
}
