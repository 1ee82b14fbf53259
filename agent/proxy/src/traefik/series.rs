//! The series `traefik_*`, and the entry point that serves them.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use coracle_apimachinery::metrics::{MEDIA_TYPE, Text};
use coracle_routes::cluster::telemetry::Prometheus;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, StatusCode};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::{Trace, tls_names};
use crate::metrics::Stats;
use crate::proxy::Shared;
use crate::record::Record;
use crate::response::{self, Response};

/// What the series of one level may add to a scrape, in bytes. Further combinations of labels wait for room.
const LEVEL_BYTES: usize = 4 << 20;
/// Of a line besides its labels.
const LINE_BYTES: usize = 80;
/// Responses that are held in memory. Their clients are anonymous.
const SCRAPES_MAX: usize = 3;

pub(super) struct Registry {
    pub options: Prometheus,
    entry_points: Mutex<Level>,
    routers: Mutex<Level>,
    services: Mutex<Level>,
    scrapes: Arc<Semaphore>,
}

#[derive(Default)]
struct Level {
    /// By their labels, as they are written.
    all: BTreeMap<String, Series>,
    bytes: usize,
    /// Whether a series has found no room since the last scrape.
    is_full: bool,
}

#[derive(Default)]
struct Series {
    /// It ends with the object whose route has used it last.
    user: Option<Weak<Stats>>,
    /// Whether it has counted since the last scrape.
    is_active: bool,
    requests: u64,
    received: u64,
    sent: u64,
    seconds: f64,
    /// Cumulative. Empty for a series of TLS, which only counts.
    buckets: Vec<u64>,
}

/// Keeps its place until the last byte has been sent.
struct Page {
    text: String,
    _place: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Page {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}

impl Registry {
    pub(super) fn new(options: Prometheus) -> Self {
        let (entry_points, routers, services) = Default::default();
        Self { options, entry_points, routers, services, scrapes: Arc::new(Semaphore::new(SCRAPES_MAX)) }
    }

    pub(super) fn count(&self, trace: &Trace, record: &Record, received: u64) {
        let (tls, bounds) = (tls_names(&record.connection), self.options.buckets());
        let count = |level: &Mutex<Level>, names: String, user: Option<&Arc<Stats>>, status: u16, started: Instant| {
            let (code, seconds) = (trace.grpc_status.unwrap_or(status), started.elapsed().as_secs_f64());
            let labels = format!(r#"code="{code}",method="{}",protocol="{}",{names}"#, trace.method, trace.protocol);
            let mut level = level.lock();
            if let Some(series) = level.count(labels, bounds.len(), user) {
                series.received += received;
                series.sent += record.sent;
                series.seconds += seconds;
                series.buckets.iter_mut().zip(bounds).for_each(|(count, bound)| *count += u64::from(seconds <= *bound));
            }
            if let Some((version, cipher)) = &tls {
                level.count(format!(r#"{names},tls_cipher="{cipher}",tls_version="{version}""#), 0, user);
            }
        };
        if !self.options.omits_entry_points {
            let names = format!("entrypoint={:?}", record.connection.entrance().entry.name);
            count(&self.entry_points, names, None, record.status, record.started);
        }
        // These names have only letters, digits and dashes.
        if self.options.has_routers
            && let (Some(router), Some(route)) = (trace.router(&record.connection), &trace.route)
        {
            let names = format!(r#"router="{router}",service="{}""#, route.service);
            count(&self.routers, names, record.stats.as_ref(), record.status, record.started);
        }
        if !self.options.omits_services
            && let (Some(service), Some(forwarding)) = (trace.service(), &trace.forwarding)
        {
            let (names, status) = (format!(r#"service="{service}""#), forwarding.status.unwrap_or(record.status));
            count(&self.services, names, record.stats.as_ref(), status, forwarding.started);
        }
    }
}

impl Level {
    fn count(&mut self, labels: String, buckets: usize, user: Option<&Arc<Stats>>) -> Option<&mut Series> {
        if !self.all.contains_key(&labels) {
            let bytes = Some(self.bytes + size(&labels, buckets)).filter(|bytes| *bytes <= LEVEL_BYTES);
            self.is_full |= bytes.is_none();
            self.bytes = bytes?;
        }
        let series = self.all.entry(labels).or_default();
        series.buckets.resize(buckets, 0);
        series.user = user.map(Arc::downgrade);
        series.is_active = true;
        series.requests += 1;
        Some(series)
    }

    fn write(&mut self, out: &mut String, level: &str, bounds: &[f64]) -> std::fmt::Result {
        for family in ["requests", "requests_tls", "requests_bytes", "responses_bytes"] {
            writeln!(out, "# TYPE traefik_{level}_{family}_total counter")?;
            for (labels, series) in &self.all {
                let value = match (family, series.buckets.is_empty()) {
                    ("requests", false) | ("requests_tls", true) => series.requests,
                    ("requests_bytes", false) => series.received,
                    ("responses_bytes", false) => series.sent,
                    _ => continue,
                };
                writeln!(out, "traefik_{level}_{family}_total{{{labels}}} {value}")?;
            }
        }
        let name = format!("traefik_{level}_request_duration_seconds");
        writeln!(out, "# TYPE {name} histogram")?;
        for (labels, series) in self.all.iter().filter(|(_, series)| !series.buckets.is_empty()) {
            for (bound, count) in bounds.iter().zip(&series.buckets) {
                writeln!(out, r#"{name}_bucket{{{labels},le="{bound}"}} {count}"#)?;
            }
            writeln!(out, r#"{name}_bucket{{{labels},le="+Inf"}} {}"#, series.requests)?;
            writeln!(out, "{name}_sum{{{labels}}} {}\n{name}_count{{{labels}}} {}", series.seconds, series.requests)?;
        }
        // Only now, so that their last values are seen once.
        self.all.retain(|_, series| series.user.as_ref().is_none_or(|user| user.strong_count() > 0));
        // Clients choose methods and backends statuses, so one burst could otherwise keep all later series out.
        let is_full = std::mem::take(&mut self.is_full);
        self.all.retain(|_, series| std::mem::take(&mut series.is_active) || !is_full);
        self.bytes = self.all.iter().map(|(labels, series)| size(labels, series.buckets.len())).sum();
        Ok(())
    }
}

/// A series has six lines besides those of its buckets.
fn size(labels: &str, buckets: usize) -> usize {
    (labels.len() + LINE_BYTES) * (buckets + 6)
}

/// The response of the entry point `metrics`.
pub(crate) fn scrape(shared: &Shared, path: &str) -> Response {
    const RELOADS: &str = "traefik_config_reloads_total";
    const CONNECTIONS: &str = "traefik_open_connections";
    let state = &shared.telemetry;
    let registry = state.registry.read().clone().filter(|_| path.starts_with("/metrics"));
    let Some(registry) = registry else { return response::status(StatusCode::NOT_FOUND) };
    let Ok(_place) = registry.scrapes.clone().try_acquire_owned() else {
        return response::status(StatusCode::SERVICE_UNAVAILABLE);
    };
    let mut text = Text::default();
    text.metric(RELOADS, "counter", "Updates of the routing table.");
    text.sample(RELOADS, &[], state.reloads.load(Relaxed));
    let last = state.last_reload.load(Relaxed).unsigned_abs();
    text.gauge("traefik_config_last_reload_success", "Time of the last update.", &[], last);
    text.metric(CONNECTIONS, "gauge", "Open connections of clients.");
    for entrance in shared.entrances.read().iter() {
        let labels = [("entrypoint", entrance.entry.name.as_str()), ("protocol", "TCP")];
        text.sample(CONNECTIONS, &labels, entrance.connections.load(Relaxed));
    }
    let mut text = text.finish();
    shared.metrics.prune();
    for (name, level) in
        [("entrypoint", &registry.entry_points), ("router", &registry.routers), ("service", &registry.services)]
    {
        // Writing to a string does not fail.
        let _ = level.lock().write(&mut text, name, registry.options.buckets());
    }
    let mut response = response::bytes(Bytes::from_owner(Page { text, _place }));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(MEDIA_TYPE));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_level_has_room_again_when_its_routes_are_gone() {
        let (mut level, route) = (Level::default(), Arc::new(Stats::default()));
        assert!((0..LEVEL_BYTES / LINE_BYTES).any(|code| level.count(code.to_string(), 4, Some(&route)).is_none()));
        assert_eq!(level.count("0".to_owned(), 4, Some(&route)).unwrap().requests, 2);
        drop(route);
        level.write(&mut String::new(), "service", &[]).unwrap();
        assert_eq!(level.bytes, 0);
    }

    #[test]
    fn idle_series_end_only_when_others_need_their_room() {
        let mut level = Level::default();
        let refused = (0..LEVEL_BYTES).find(|code| level.count(code.to_string(), 4, None).is_none()).unwrap();
        for (codes, kept) in [([0, 1], refused), ([0, 1], refused), ([0, refused], 1), ([0, refused], 2)] {
            for code in codes {
                level.count(code.to_string(), 4, None);
            }
            level.write(&mut String::new(), "entrypoint", &[]).unwrap();
            assert_eq!(level.all.len(), kept);
        }
        assert_eq!(level.all["0"].requests, 5);
    }
}
