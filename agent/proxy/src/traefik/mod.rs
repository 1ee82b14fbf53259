//! Traefik's metrics and access log. While neither is on, a request pays one atomic load for them.
//!
//! | module | content |
//! | --- | --- |
//! | here | the settings, and what both need to know of a request |
//! | `series` | the counters, and their port |
//! | `line` | one entry of the log |

mod line;
mod series;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed};

use coracle_routes::cluster::telemetry::{self, Prometheus, RouteLabel};
use http::StatusCode;
use http::header::{ACCEPT, CONTENT_TYPE, HeaderName, UPGRADE};
use http::request::Parts;
use parking_lot::RwLock;
use tokio::time::Instant;

pub(crate) use self::line::Line;
use self::series::Registry;
pub(crate) use self::series::scrape;
use crate::record::Record;
use crate::response::Response;
use crate::router::Backend;
use crate::server::Connection;
use crate::upstream::Policy;
use crate::{AccessLog, Proxy, headers};

const METHODS: [&str; 9] = ["GET", "HEAD", "POST", "PUT", "DELETE", "CONNECT", "OPTIONS", "TRACE", "PATCH"];
/// Traefik reads no trailers, and counts this gRPC status for a response that has none in its head.
const GRPC_UNKNOWN: u16 = 2;

#[derive(Default)]
pub(crate) struct Telemetry {
    is_on: AtomicBool,
    registry: RwLock<Option<Arc<Registry>>>,
    log: RwLock<Option<Arc<telemetry::AccessLog>>>,
    sink: RwLock<Option<AccessLog>>,
    requests: AtomicU64,
    reloads: AtomicU64,
    last_reload: AtomicI64,
}

/// What is observed of one request beyond its [`Record`].
pub(crate) struct Trace {
    registry: Option<Arc<Registry>>,
    pub line: Option<Line>,
    method: &'static str,
    protocol: &'static str,
    grpc_status: Option<u16>,
    pub route: Option<Arc<RouteLabel>>,
    forwarding: Option<Forwarding>,
}

/// The part of a request behind its filters.
struct Forwarding {
    /// If it differs from that of the route.
    service: Option<Arc<str>>,
    started: Instant,
    is_tls: bool,
    /// `None` if the client left before the response.
    status: Option<u16>,
    retries: u32,
}

impl Proxy {
    /// Replaces the options of Traefik's metrics and access log. Counters continue unless their options differ.
    pub fn set_telemetry(&self, prometheus: Option<&Prometheus>, log: &telemetry::AccessLog) {
        let state = &self.0.telemetry;
        *state.log.write() = log.file().map(|_| Arc::new(log.clone()));
        let mut registry = state.registry.write();
        if registry.as_ref().map(|it| &it.options) != prometheus {
            *registry = prometheus.map(|options| Arc::new(Registry::new(options.clone())));
        }
        state.is_on.store(prometheus.is_some() || log.file().is_some(), Relaxed);
    }

    /// Replaces what receives the lines of that log.
    pub fn set_traefik_log(&self, sink: Option<AccessLog>) {
        *self.0.telemetry.sink.write() = sink;
    }
}

impl Telemetry {
    pub(crate) fn count_reload(&self) {
        self.reloads.fetch_add(1, Relaxed);
        self.last_reload.store(jiff::Timestamp::now().as_second(), Relaxed);
    }
}

impl Trace {
    /// `None` also on a port that is no entry point.
    pub(crate) fn begin(connection: &Connection, request: &Parts) -> Option<Box<Self>> {
        let state = &connection.shared().telemetry;
        if !state.is_on.load(Relaxed) || connection.entrance().entry.name.is_empty() {
            return None;
        }
        let has = |name: HeaderName, start: &str| {
            let mut starts = headers::list(&request.headers, &name).filter_map(|item| item.get(..start.len()));
            starts.any(|other| other.eq_ignore_ascii_case(start.as_bytes()))
        };
        let protocols = [
            ("websocket", has(UPGRADE, "websocket")),
            ("sse", has(ACCEPT, "text/event-stream")),
            ("grpc-web", has(CONTENT_TYPE, "application/grpc-web")),
            ("grpc", has(CONTENT_TYPE, "application/grpc")),
        ];
        let registry = state.registry.read().clone();
        let log = state.log.read().clone();
        Some(Box::new(Self {
            registry,
            line: log.map(|options| Line::begin(options, connection, request)),
            method: METHODS.into_iter().find(|it| *it == request.method.as_str()).unwrap_or("EXTENSION_METHOD"),
            protocol: protocols.into_iter().find(|(_, is_used)| *is_used).map_or("http", |(name, _)| name),
            grpc_status: None,
            route: None,
            forwarding: None,
        }))
    }

    pub(crate) fn forward(&mut self, backend: &Backend) {
        let (service, is_tls) = (backend.label.clone(), backend.upstream.has_tls());
        self.forwarding = Some(Forwarding { service, started: Instant::now(), is_tls, status: None, retries: 0 });
    }

    pub(crate) fn receive(&mut self, status: StatusCode, policy: &Policy<'_>) {
        if let Some(forwarding) = &mut self.forwarding {
            (forwarding.status, forwarding.retries) = (Some(status.as_u16()), policy.retries.load(Relaxed));
        }
    }

    pub(crate) fn respond(&mut self, response: &Response) {
        let status =
            || response.headers().get("grpc-status")?.to_str().ok()?.parse::<u16>().ok().filter(|it| *it <= 16);
        self.grpc_status = self.protocol.starts_with("grpc").then(|| status().unwrap_or(GRPC_UNKNOWN));
        if let Some(line) = &mut self.line {
            line.headers("downstream", response.headers());
        }
    }

    pub(crate) fn finish(&mut self, record: &Record, received: u64) {
        if let Some(registry) = &self.registry {
            registry.count(self, record, received);
        }
        if let Some(text) = self.line.take().and_then(|line| line.finish(self, record, received))
            && let Some(sink) = &*record.connection.shared().telemetry.sink.read()
        {
            sink(&text);
        }
    }

    fn router(&self, connection: &Connection) -> Option<String> {
        let (route, entry) = (self.route.as_ref()?, &connection.entrance().entry);
        let is_copy = route.is_shared && (entry.tls || !entry.middlewares.is_empty());
        Some(if is_copy { format!("{}-{}", entry.name, route.router) } else { route.router.to_string() })
    }

    fn service(&self) -> Option<&str> {
        self.forwarding.as_ref()?.service.as_deref().or(self.route.as_ref().map(|route| &*route.service))
    }
}

/// The version and the cipher suite, as Go spells them.
fn tls_names(connection: &Connection) -> Option<(&'static str, String)> {
    let suite = connection.session.as_ref()?.suite?.as_str()?;
    Some((if suite.starts_with("TLS13") { "1.3" } else { "1.2" }, suite.replace("TLS13", "TLS")))
}
