//! CoreDNS's main metrics, under its names and labels. Each node reports its own responder.

use std::net::SocketAddr;
use std::sync::Weak;
use std::time::Duration;

use coracle_apimachinery::metrics::{Counter, Histogram, Text};
use coracle_common::dns::wire::{self, code_label};
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::RecordType;
use parking_lot::Mutex;

use super::server::Shared;

const SERVER: &str = "dns://:53";
const SECONDS: &[f64] = &[
    0.00025, 0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096, 8.192,
];
const BYTES: &[f64] = &[0., 100., 200., 300., 400., 511., 1023., 2047., 4095., 8291., 16e3, 32e3, 48e3, 64e3];

static REQUESTS: Counter =
    Counter::new("coredns_dns_requests_total", "DNS queries.", &["server", "zone", "proto", "family", "type"]);
static DO_REQUESTS: Counter =
    Counter::new("coredns_dns_do_requests_total", "DNS queries with the DO bit.", &["server", "zone"]);
static RESPONSES: Counter =
    Counter::new("coredns_dns_responses_total", "DNS responses.", &["server", "zone", "rcode", "plugin"]);
static DURATION: Histogram =
    Histogram::new("coredns_dns_request_duration_seconds", "Time to a DNS response.", &["server", "zone"], SECONDS);
static REQUEST_SIZE: Histogram =
    Histogram::new("coredns_dns_request_size_bytes", "Size of DNS queries.", &["server", "zone", "proto"], BYTES);
static RESPONSE_SIZE: Histogram =
    Histogram::new("coredns_dns_response_size_bytes", "Size of DNS responses.", &["server", "zone", "proto"], BYTES);
static CACHE_REQUESTS: Counter =
    Counter::new("coredns_cache_requests_total", "Lookups in the DNS cache.", &["server", "zones"]);
static CACHE_HITS: Counter =
    Counter::new("coredns_cache_hits_total", "Responses from the DNS cache.", &["server", "zones", "type"]);
static CACHE_MISSES: Counter =
    Counter::new("coredns_cache_misses_total", "Lookups that the DNS cache could not serve.", &["server", "zones"]);
static EXCHANGES: Histogram = Histogram::new(
    "coredns_proxy_request_duration_seconds",
    "Time to the response of an upstream DNS server.",
    &["proxy_name", "to", "rcode"],
    SECONDS,
);
/// By `forward` and the server's address.
pub static HEALTH_CHECK_FAILURES: Counter = Counter::new(
    "coredns_proxy_healthcheck_failures_total",
    "Failed health checks of upstream DNS servers.",
    &["proxy_name", "to"],
);
/// Without labels.
pub static ALL_DOWN: Counter =
    Counter::new("coredns_forward_healthcheck_broken_total", "Queries while all upstream DNS servers were down.", &[]);
/// Without labels.
pub static REJECTS: Counter = Counter::new(
    "coredns_forward_max_concurrent_rejects_total",
    "Queries rejected because too many were pending.",
    &[],
);

/// The responder whose cache is reported.
pub static RESPONDER: Mutex<Weak<Shared>> = Mutex::new(Weak::new());

/// A query and its response.
pub struct Served<'a> {
    /// The response.
    pub response: &'a Message,
    /// Of the server block.
    pub zone: &'a str,
    /// The source of the response.
    pub plugin: &'a str,
    /// `udp` or `tcp`.
    pub transport: &'a str,
    /// The client.
    pub peer: SocketAddr,
    /// Bytes of the query and of the response.
    pub sizes: (usize, usize),
    /// Time between them.
    pub took: Duration,
}

/// Counts a query.
pub fn count(served: &Served<'_>) {
    let Served { response, zone, transport, .. } = *served;
    let family = if served.peer.is_ipv4() { "1" } else { "2" };
    let record_type = response.queries.first().map_or("other", |question| type_label(question.query_type));
    REQUESTS.add(&[SERVER, zone, transport, family, record_type]);
    if wire::dnssec_ok(response) {
        DO_REQUESTS.add(&[SERVER, zone]);
    }
    RESPONSES.add(&[SERVER, zone, code_label(response.metadata.response_code), served.plugin]);
    DURATION.observe(&[SERVER, zone], served.took);
    // A histogram counts seconds; here they stand for bytes.
    REQUEST_SIZE.observe(&[SERVER, zone, transport], Duration::from_secs(served.sizes.0 as u64));
    RESPONSE_SIZE.observe(&[SERVER, zone, transport], Duration::from_secs(served.sizes.1 as u64));
}

/// Counts a lookup in the cache: `None` for a miss, otherwise whether it found a denial.
pub fn count_cache(hit: Option<bool>) {
    CACHE_REQUESTS.add(&[SERVER, "."]);
    match hit {
        Some(denial) => CACHE_HITS.add(&[SERVER, ".", if denial { "denial" } else { "success" }]),
        None => CACHE_MISSES.add(&[SERVER, "."]),
    }
}

/// Counts a response from upstream.
pub fn count_exchange(server: SocketAddr, code: ResponseCode, took: Duration) {
    EXCHANGES.observe(&["forward", &server.to_string(), code_label(code)], took);
}

/// Writes all metrics; nothing on a node without the responder.
pub fn write(text: &mut Text) {
    let Some(responder) = RESPONDER.lock().upgrade() else { return };
    let cache = [&CACHE_REQUESTS, &CACHE_HITS, &CACHE_MISSES];
    for counter in
        [&REQUESTS, &DO_REQUESTS, &RESPONSES, &HEALTH_CHECK_FAILURES, &ALL_DOWN, &REJECTS].into_iter().chain(cache)
    {
        counter.write(text);
    }
    for histogram in [&DURATION, &REQUEST_SIZE, &RESPONSE_SIZE, &EXCHANGES] {
        histogram.write(text);
    }
    let (successes, denials) = responder.relay.cache_counts();
    text.metric("coredns_cache_entries", "gauge", "Responses in the DNS cache.");
    for (kind, count) in [("success", successes), ("denial", denials)] {
        text.sample("coredns_cache_entries", &[("server", SERVER), ("zones", "."), ("type", kind)], count);
    }
}

/// Clients choose the type, so only CoreDNS's selection gets labels.
fn type_label(record_type: RecordType) -> &'static str {
    use RecordType::{
        A, AAAA, ANY, AXFR, CNAME, DNSKEY, DS, HTTPS, IXFR, MX, NS, NSEC, NSEC3, PTR, RRSIG, SOA, SRV, SVCB, TXT,
    };
    match record_type {
        A | AAAA | ANY | AXFR | CNAME | DNSKEY | DS | HTTPS | IXFR | MX | NS | NSEC | NSEC3 | PTR | RRSIG | SOA
        | SRV | SVCB | TXT => record_type.into(),
        _ => "other",
    }
}
