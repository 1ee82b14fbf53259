//! One entry of the access log, with Traefik's fields and formats.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use coracle_apimachinery::printable;
use coracle_routes::cluster::telemetry::{AccessLog, Format, Mode};
use http::HeaderMap;
use http::request::Parts;
use jiff::Timestamp;
use serde_json::{Map, Value};

use super::{Trace, tls_names};
use crate::headers::{self, X_FORWARDED_FOR};
use crate::record::{Record, text};
use crate::server::Connection;

/// Bytes of the headers in one line. Thousands of lines may wait for the disk.
const HEADER_BYTES: usize = 8 << 10;

pub(crate) struct Line {
    options: Arc<AccessLog>,
    start: Timestamp,
    fields: Map<String, Value>,
    header_bytes: usize,
}

impl Line {
    pub(super) fn begin(options: Arc<AccessLog>, connection: &Connection, request: &Parts) -> Self {
        let (start, peer) = (Timestamp::now(), connection.peer);
        let target = request.uri.path_and_query().filter(|_| !options.drops_queries);
        let authority =
            crate::request::authority(connection, request).map(|it| text(it.as_bytes())).unwrap_or_default();
        let (host, port) = headers::split_authority(&authority).unwrap_or((authority.as_str(), None));
        let forwarded = request.headers.get(X_FORWARDED_FOR).filter(|_| connection.is_trusted);
        let or_dash = |port: Option<u16>| port.map_or_else(|| "-".to_owned(), |port| port.to_string());
        let mut line = Self { options, start, fields: Map::new(), header_bytes: 0 };
        for (name, value) in [
            ("ClientAddr", SocketAddr::new(peer, connection.peer_port).to_string()),
            ("ClientHost", text(forwarded.unwrap_or(&connection.peer_header).as_bytes())),
            ("ClientPort", connection.peer_port.to_string()),
            ("ClientUsername", "-".to_owned()),
            ("RequestAddr", authority.clone()),
            ("RequestHost", host.to_owned()),
            ("RequestPort", or_dash(port)),
            ("RequestMethod", text(request.method.as_str().as_bytes())),
            ("RequestPath", text(target.map_or(request.uri.path(), |it| it.as_str()).as_bytes())),
            ("RequestProtocol", format!("{:?}", request.version)),
            ("RequestScheme", if connection.is_tls { "https" } else { "http" }.to_owned()),
            ("StartLocal", start.to_string()),
            ("StartUTC", start.to_string()),
            ("entryPointName", connection.entrance().entry.name.clone()),
        ] {
            line.set(name, value.into());
        }
        line.set("RequestCount", (connection.shared().telemetry.requests.fetch_add(1, Relaxed) + 1).into());
        line
    }

    fn set(&mut self, name: &str, value: Value) {
        if !value.is_null() && self.options.fields.of(name) != Some(Mode::Drop) {
            self.fields.insert(name.to_owned(), value);
        }
    }

    /// The name that a client has given to basic authentication.
    pub(crate) fn user(&mut self, name: &[u8]) {
        self.set("ClientUsername", text(name).into());
    }

    /// `side` is `request`, `origin` or `downstream`.
    pub(crate) fn headers(&mut self, side: &str, all: &HeaderMap) {
        for name in all.keys().filter(|name| name.as_str() != "host") {
            let value = match self.options.headers.of(name.as_str()) {
                Some(Mode::Keep) => {
                    headers::join(all, name, ",", None).map(|it| text(it.as_bytes())).unwrap_or_default()
                }
                Some(Mode::Redact) => "REDACTED".to_owned(),
                Some(Mode::Drop) | None => continue,
            };
            let (mut key, mut previous) = (format!("{side}_"), '-');
            for letter in name.as_str().chars() {
                key.push(if previous == '-' { letter.to_ascii_uppercase() } else { letter });
                previous = letter;
            }
            if self.header_bytes + key.len() + value.len() <= HEADER_BYTES {
                self.header_bytes += key.len() + value.len();
                self.fields.insert(key, value.into());
            }
        }
    }

    /// `None` if the filters drop it.
    pub(super) fn finish(mut self, trace: &Trace, record: &Record, received: u64) -> Option<String> {
        let forwarding = trace.forwarding.as_ref();
        let origin = forwarding.map_or(Duration::ZERO, |it| it.started.elapsed());
        let (duration, retries) = (record.started.elapsed(), forwarding.map_or(0, |it| it.retries));
        self.options.keeps(record.status, retries, duration).then_some(())?;
        let nanoseconds = |time: Duration| Value::from(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX));
        let scheme = if forwarding.is_some_and(|it| it.is_tls) { "https" } else { "http" };
        let (version, cipher) = tls_names(&record.connection).unzip();
        for (name, value) in [
            ("Duration", nanoseconds(duration)),
            ("OriginDuration", nanoseconds(origin)),
            ("Overhead", nanoseconds(duration.saturating_sub(origin))),
            ("DownstreamStatus", record.status.into()),
            ("DownstreamContentSize", record.sent.into()),
            ("OriginStatus", forwarding.map_or(0, |it| it.status.unwrap_or(record.status)).into()),
            ("RequestContentSize", received.into()),
            ("RetryAttempts", retries.into()),
            ("RouterName", trace.router(&record.connection).into()),
            ("ServiceName", trace.service().into()),
            ("ServiceAddr", record.backend.map(|address| address.to_string()).into()),
            ("ServiceURL", record.backend.map(|address| format!("{scheme}://{address}")).into()),
            ("TLSVersion", version.into()),
            ("TLSCipher", cipher.into()),
        ] {
            self.set(name, value);
        }
        if self.options.format != Format::Json {
            return Some(printable::json(self.common(duration)));
        }
        let time = format!("{:.0}", Timestamp::now());
        for (name, value) in [("level", "info"), ("msg", ""), ("time", time.as_str())] {
            self.fields.insert(name.to_owned(), value.into());
        }
        Some(printable::json(Value::Object(self.fields).to_string()))
    }

    /// Quotes and line ends are escaped as in JSON, so that a client cannot forge a field or an entry.
    fn common(&self, duration: Duration) -> String {
        let field = |name: &str| match self.fields.get(name).map(Value::to_string) {
            Some(json) => json.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(&json).to_owned(),
            None => "-".to_owned(),
        };
        let client = ["ClientHost", "ClientUsername"].map(|name| field(name).replace(' ', "")).join(" - ");
        let request = ["RequestMethod", "RequestPath", "RequestProtocol"].map(field).join(" ");
        let response = ["DownstreamStatus", "DownstreamContentSize"].map(field).join(" ");
        let (referer, agent) = (field("request_Referer"), field("request_User-Agent"));
        let time = self.start.strftime("%d/%b/%Y:%H:%M:%S +0000");
        let line = format!(r#"{client} [{time}] "{request}" {response} "{referer}" "{agent}""#);
        let [count, router, url] = ["RequestCount", "RouterName", "ServiceURL"].map(field);
        match self.options.format {
            Format::Common => format!(r#"{line} {count} "{router}" "{url}" {}ms"#, duration.as_millis()),
            _ => line,
        }
    }
}
