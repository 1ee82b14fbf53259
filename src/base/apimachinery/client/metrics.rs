//! Requests of a component to the API, under the names of client-go.

use std::time::Duration;

use http::{Method, StatusCode};

use crate::metrics::{Counter, Histogram, SECONDS, Text};

/// The requests of one component; see [`Client::with_metrics`](super::Client::with_metrics).
pub struct ClientMetrics {
    requests: Counter,
    duration: Histogram,
}

impl ClientMetrics {
    /// No requests yet.
    #[must_use]
    pub const fn empty() -> ClientMetrics {
        ClientMetrics {
            requests: Counter::new("rest_client_requests_total", "Requests to the API.", &["code", "method"]),
            duration: Histogram::new(
                "rest_client_request_duration_seconds",
                "Time to the first byte of the API response.",
                &["verb"],
                SECONDS,
            ),
        }
    }

    /// `code` is `None` without a response.
    pub(super) fn observe(&self, method: &Method, code: Option<StatusCode>, took: Duration) {
        self.requests.add(&[code.as_ref().map_or("<error>", StatusCode::as_str), method.as_str()]);
        self.duration.observe(&[method.as_str()], took);
    }

    /// Writes both metrics.
    pub fn write(&self, text: &mut Text) {
        self.requests.write(text);
        self.duration.write(text);
    }
}
