//! What the API server counts of its requests, under upstream's names.

use crate::kinds::registry::Snapshot;
use crate::routing::request::RequestInfo;
use coracle_apimachinery::metrics::{Counter, Histogram, Text};
use http::StatusCode;
use std::time::{Instant, SystemTime};

const COMPONENT: &str = "apiserver";

static REQUESTS: Counter = Counter::new(
    "apiserver_request_total",
    "Counter of apiserver requests broken out for each verb, dry run value, group, version, resource, scope, component, and HTTP response code.",
    &["verb", "dry_run", "group", "version", "resource", "subresource", "scope", "component", "code"],
);

static DURATION: Histogram = Histogram::new(
    "apiserver_request_duration_seconds",
    "Response latency distribution in seconds for each verb, dry run value, group, version, resource, subresource, scope and component.",
    &["verb", "dry_run", "group", "version", "resource", "subresource", "scope", "component"],
    // The availability rules of kube-prometheus select the buckets 1, 5 and 30; without one, its requests all count as slow.
    &[0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 15.0, 30.0, 60.0],
);

static TERMINATIONS: Counter = Counter::new(
    "apiserver_request_terminations_total",
    "Requests that were rejected because of overload or that timed out.",
    &["verb", "group", "version", "resource", "subresource", "scope", "component", "code"],
);

const DAY: f64 = 86_400.0;

static CERTIFICATE_LIFETIME: Histogram = Histogram::new(
    "apiserver_client_certificate_expiration_seconds",
    "Remaining validity of the client certificates of requests.",
    &[],
    &[0.0, DAY / 24.0, DAY / 4.0, DAY, 2.0 * DAY, 7.0 * DAY, 30.0 * DAY, 90.0 * DAY, 180.0 * DAY, 360.0 * DAY],
);

/// Counts a request whose client certificate expires at `not_after`.
pub fn observe_certificate(not_after: SystemTime, now: SystemTime) {
    CERTIFICATE_LIFETIME.observe(&[], not_after.duration_since(now).unwrap_or_default());
}

/// A request to a resource that is served, until its answer begins.
pub struct Observed<'a> {
    begin: Instant,
    verb: &'static str,
    dry_run: &'static str,
    info: &'a RequestInfo<'a>,
    scope: &'static str,
    /// Streams last as long as the client likes.
    is_long: bool,
}

impl<'a> Observed<'a> {
    /// Begins to measure.
    pub fn begin(info: &'a RequestInfo<'a>, begin: Instant, is_dry_run: bool) -> Observed<'a> {
        let is_long = info.is_long_running();
        let verb = match info.verb {
            "watch" => "WATCH",
            _ if is_long => "CONNECT",
            "get" => "GET",
            "list" => "LIST",
            "create" => "POST",
            "update" => "PUT",
            "patch" => "PATCH",
            "delete" => "DELETE",
            "deletecollection" => "DELETECOLLECTION",
            _ => "other",
        };
        let scope = match (info.name.is_empty() && info.verb != "create", info.namespace.is_empty()) {
            (false, _) => "resource",
            (true, false) => "namespace",
            (true, true) => "cluster",
        };
        Observed { begin, verb, dry_run: if is_dry_run { "All" } else { "" }, info, scope, is_long }
    }

    /// The answer has this code.
    pub fn end(self, code: StatusCode) {
        let labels: [&str; 9] = [
            self.verb,
            self.dry_run,
            self.info.group,
            self.info.version,
            self.info.resource,
            self.info.subresource,
            self.scope,
            COMPONENT,
            code.as_str(),
        ];
        REQUESTS.add(&labels);
        // To an eviction 429 is the answer of a disruption budget.
        let is_overload = code == StatusCode::TOO_MANY_REQUESTS && self.info.subresource != "eviction";
        if !self.is_long && (is_overload || code == StatusCode::GATEWAY_TIMEOUT) {
            TERMINATIONS.add(&[&labels[..1], &labels[2..]].concat());
        }
        if !self.is_long {
            DURATION.observe(&labels[..8], self.begin.elapsed());
        }
    }
}

/// Writes all of it.
pub fn write(text: &mut Text, registry: &Snapshot) {
    let unavailable = "aggregator_unavailable_apiservice";
    text.metric(unavailable, "gauge", "1 if the server behind an APIService is unavailable.");
    for (service, remote) in registry.remote() {
        let name = format!("{}.{}", service.version, service.group);
        text.sample(unavailable, &[("name", &name)], u64::from(!remote.is_available));
    }
    CERTIFICATE_LIFETIME.write(text);
    TERMINATIONS.write(text);
    REQUESTS.write(text);
    DURATION.write(text);
    DURATION.write_as(
        text,
        "apiserver_request_sli_duration_seconds",
        "Response latency distribution (not counting webhook duration and priority & fairness queue wait times) in seconds.",
    );
}
