//! Accounts for one request or stream when it ends, however it ends.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::printable;
use http::StatusCode;
use http::header::{HOST, REFERER, USER_AGENT};
use http::request::Parts;
use http_body::Frame;
use serde_json::{Map, Value};
use tokio::time::Instant;

use crate::filters::Permit;
use crate::metrics::Stats;
use crate::server::Connection;
use crate::traefik::{Line, Trace};
use crate::upload::Upload;
use crate::upstream::Failure;
use crate::work::Overload;

/// nginx's status for a client that left before the response.
const CLIENT_CLOSED: u16 = 499;
/// Characters of one field of the access log.
const MAX_FIELD: usize = 1024;
/// Bytes of a response that fit into the buffers of any client.
const SMALL: u64 = 32 << 10;

pub(crate) struct Record {
    pub connection: Arc<Connection>,
    pub started: Instant,
    pub client: IpAddr,
    pub stats: Option<Arc<Stats>>,
    pub backend: Option<SocketAddr>,
    /// Zero for a stream.
    pub status: u16,
    pub upload: Option<Arc<Upload>>,
    pub received: u64,
    pub sent: u64,
    /// Of concurrency limits.
    pub permits: Vec<Permit>,
    pub trace: Option<Box<Trace>>,
    is_busy: bool,
    is_counted: bool,
    /// Only with an access log.
    fields: Option<Map<String, Value>>,
}

impl Record {
    fn new(connection: Arc<Connection>, status: u16) -> Self {
        let (started, client) = (Instant::now(), connection.peer);
        let fields = connection.shared().options.access_log.as_ref().map(|_| Map::new());
        connection.progress(false, true, started);
        let (stats, backend, upload) = (None, None, None);
        Self {
            connection,
            started,
            client,
            stats,
            backend,
            status,
            upload,
            received: 0,
            sent: 0,
            permits: Vec::new(),
            trace: None,
            is_busy: true,
            is_counted: true,
            fields,
        }
    }

    /// Queries are not logged, also not that of the referrer: they carry tokens.
    pub(crate) fn of_request(connection: Arc<Connection>, request: &Parts) -> Self {
        let mut record = Self::new(connection, CLIENT_CLOSED);
        record.trace = Trace::begin(&record.connection, request);
        if record.fields.is_some() {
            let header = |name: http::HeaderName| request.headers.get(name).map(|value| text(value.as_bytes()));
            record.set("method", Some(request.method.as_str()));
            record.set("host", request.uri.host().or(header(HOST).as_deref()));
            record.set("path", Some(request.uri.path()));
            record.set("protocol", Some(&format!("{:?}", request.version)));
            record.set("user_agent", header(USER_AGENT).as_deref());
            record.set("referer", header(REFERER).as_deref().and_then(|url| url.split('?').next()));
        }
        record
    }

    pub(crate) fn of_stream(connection: Arc<Connection>, stats: Arc<Stats>) -> Self {
        let mut record = Self::new(connection.clone(), 0);
        record.stats = Some(stats);
        record.set("host", connection.server_name.as_deref());
        record.set("protocol", Some("TLS"));
        record
    }

    /// For what another node serves. Only that node counts it for its route.
    pub(crate) fn of_passing(connection: Arc<Connection>) -> Self {
        let mut record = Self::new(connection.clone(), 0);
        record.set("host", connection.server_name.as_deref());
        record.set("protocol", Some("passed-on"));
        record
    }

    /// For routing a request ahead of its real record.
    pub(crate) fn uncounted(connection: Arc<Connection>) -> Self {
        let mut record = Self::new(connection, 0);
        record.is_counted = false;
        record
    }

    pub(crate) fn count_sent(&mut self, frame: &Frame<Bytes>) {
        self.sent += frame.data_ref().map_or(0, Bytes::len) as u64;
        if self.sent > SMALL {
            self.connection.has_download.store(true, std::sync::atomic::Ordering::Relaxed);
        }
    }

    pub(crate) fn fail_to_pass(&mut self, error: &dyn std::error::Error) {
        self.set("error", Some(&explain(error)));
        self.connection.shared().metrics.warn("failed to pass a client on to another node", None, error);
    }

    fn set(&mut self, name: &str, value: Option<&str>) {
        if let (Some(fields), Some(value)) = (&mut self.fields, value) {
            fields.insert(name.to_owned(), value.chars().take(MAX_FIELD).collect::<String>().into());
        }
    }

    /// Its entry in Traefik's access log.
    pub(crate) fn line(&mut self) -> Option<&mut Line> {
        self.trace.as_mut()?.line.as_mut()
    }

    pub(crate) fn fail(&mut self, failure: &Failure) {
        if self.fields.is_some() {
            self.set("error", Some(&explain(failure)));
        }
        if !matches!(failure, Failure::Upload(_)) {
            let origin = self.stats.as_ref().and_then(|stats| stats.origin.as_deref());
            self.connection.shared().metrics.warn("failed to forward to a backend", origin, failure);
        }
    }

    /// Returns the status of the refusal.
    pub(crate) fn overload(&mut self, overload: &Overload) -> StatusCode {
        self.set("error", Some(&overload.to_string()));
        let origin = self.stats.as_ref().and_then(|stats| stats.origin.as_deref());
        self.connection.shared().metrics.warn("refused an expensive request", origin, overload);
        StatusCode::SERVICE_UNAVAILABLE
    }

    /// That of the route.
    pub(crate) fn namespace(&self) -> &str {
        self.stats.as_ref().and_then(|stats| stats.origin.as_deref()).map_or("", |origin| &origin.name.namespace)
    }

    /// Reports progress, after which the request waits for the backend (busy) or for the client to read.
    pub(crate) fn progress(&mut self, is_busy: bool) {
        if !(self.is_busy && is_busy) {
            self.connection.progress(std::mem::replace(&mut self.is_busy, is_busy), is_busy, Instant::now());
        }
    }
}

/// The start of a header value, with `\xNN` for each byte that is not UTF-8.
pub(crate) fn text(value: &[u8]) -> String {
    let mut text = String::new();
    for chunk in value[..value.len().min(MAX_FIELD * size_of::<char>())].utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

impl Drop for Record {
    fn drop(&mut self) {
        let now = Instant::now();
        self.connection.progress(self.is_busy, false, now);
        if !self.is_counted {
            return;
        }
        let trace = self.trace.take();
        let (shared, duration) = (self.connection.shared(), now - self.started);
        let received = self.received + self.upload.as_ref().map_or(0, |upload| upload.received());
        if let Some(mut trace) = trace {
            trace.finish(self, received);
        }
        let stats = self.stats.as_deref().unwrap_or(&shared.metrics.unrouted);
        stats.count(self.status, duration, [received, self.sent]);
        let (Some(mut fields), Some(log)) = (self.fields.take(), &shared.options.access_log) else { return };
        let route = stats.origin.as_ref().map(|origin| format!("{} {}", origin.kind.names().1, origin.name));
        let more = [
            ("time", Value::from(format!("{:.3}", jiff::Timestamp::now()))),
            ("client", self.client.to_string().into()),
            ("port", self.connection.port().into()),
            ("status", (self.status > 0).then_some(self.status).into()),
            ("received", received.into()),
            ("sent", self.sent.into()),
            ("duration_ms", (f64::trunc(duration.as_secs_f64() * 1e6) / 1e3).into()),
            ("route", route.into()),
            ("backend", self.backend.map(|address| address.to_string()).into()),
        ];
        fields.extend(
            more.into_iter().filter(|(_, value)| !value.is_null()).map(|(name, value)| (name.to_owned(), value)),
        );
        log(&printable::json(Value::Object(fields).to_string()));
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn bytes_that_are_not_utf8_are_escaped() {
        assert_eq!(super::text(b"caf\xe9 \xc3\xa9\x9b"), "caf\\xe9 \u{e9}\\x9b");
    }
}
